"""The transport ``shm``: prefill copies into decode's shared memory."""

from functools import partial

from kvpoll.runtime.transports.shm import transport
from kvpoll.runtime.transports.shm.transport import *  # noqa: F403
from kvpoll.runtime.transports.shm.transport import __all__ as __all__

__getattr__ = partial(getattr, transport)  # this was one module in earlier releases
