"""The in-process transport, which the package ships because its first release did."""

from kvpoll.compat.memory_transport import *  # noqa: F403
