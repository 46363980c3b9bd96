"""The transport ``shm``: prefill copies into decode's shared memory."""

from kvpoll.runtime.transports.shm.transport import *  # noqa: F403
from kvpoll.runtime.transports.shm.transport import __all__ as __all__
