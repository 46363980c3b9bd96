"""The transport ``shm``: prefill copies into decode's shared memory."""

from kvpoll.runtime.transports.shm import owner, transport, wire, writer
from kvpoll.runtime.transports.shm.transport import *  # noqa: F403
from kvpoll.runtime.transports.shm.transport import __all__ as __all__


def __getattr__(name: str) -> object:
    """Find any other name in the modules of this package, which was one module in 0.1.0."""
    for module in (transport, wire, owner, writer):
        if hasattr(module, name):
            return getattr(module, name)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
