"""The transport ``nixl``: writes and reads through NIXL."""

from kvpoll.runtime.transports.nixl.transport import *  # noqa: F403
