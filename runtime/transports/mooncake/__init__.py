"""The transport ``mooncake``: writes and reads through Mooncake's transfer engine."""

from kvpoll.runtime.transports.mooncake.transport import *  # noqa: F403
