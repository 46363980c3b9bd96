"""The in-process transport, which the package ships because its first release did."""

from kvpoll.runtime.transports.memory import *  # noqa: F403
