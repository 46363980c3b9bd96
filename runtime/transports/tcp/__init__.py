"""The transport ``tcp``: prefill sends frames, and decode places them."""

from kvpoll.runtime.transports.tcp.transport import *  # noqa: F403
