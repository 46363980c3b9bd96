"""Creates CUDA streams that nobody else in the process has, and marks the end of the engine's.

``torch.cuda.Stream`` returns one of 32 pooled streams in turn, which may be the model's. A copy on
that one would wait for the forward pass, or end up in a graph that is being captured.
"""

from __future__ import annotations

import ctypes
import logging
import os
import weakref
from collections import defaultdict, deque
from typing import Any, Final

NON_BLOCKING: Final = 1
"""The flag of a stream that does not wait for the default stream."""

# torch's allocators remember the stream of each block, so streams are reused and never destroyed.
_idle: defaultdict[int, deque[int]] = defaultdict(deque)


def own_stream(torch: Any, gpu: int) -> Any:
    """Return a stream on this GPU that only the caller uses, for as long as it keeps it."""
    try:
        handle = _idle[gpu].pop()
    except IndexError:
        handle = _create(torch, gpu)
    if not handle:
        logging.getLogger("kvpoll.runtime").warning(
            "kvpoll cannot create a CUDA stream, so its copies may wait for the model's kernels"
        )
        return torch.cuda.Stream(gpu)
    stream = torch.cuda.ExternalStream(handle, gpu)
    weakref.finalize(stream, _idle[gpu].append, handle)
    return stream


def end_of_queued_work(gpu: int) -> Any:
    """Return an event that follows the work on the calling thread's current stream of this GPU.

    Returns None if that stream is being captured, since the event would become a part of the graph.
    """
    import torch

    cuda: Any = torch.cuda
    with cuda.device(gpu):
        if cuda.is_current_stream_capturing():
            return None
        event = cuda.Event(blocking=True)  # A wait for any other kind spins.
        event.record()
    return event


def _create(torch: Any, gpu: int) -> int:
    """Return the handle of a new stream, or 0. torch binds no function that takes the flag."""
    name = "hipStreamCreateWithFlags" if torch.version.hip else "cudaStreamCreateWithFlags"
    try:
        # A look-up in torch's extension also searches the runtime that it depends on.
        create = getattr(ctypes.CDLL(torch._C.__file__, mode=os.RTLD_NOLOAD), name)
    except (OSError, AttributeError):
        return 0
    handle = ctypes.c_void_p()
    with torch.cuda.device(gpu):
        create(ctypes.pointer(handle), NON_BLOCKING)
    return handle.value or 0
