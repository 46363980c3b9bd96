"""Keeps kvpoll's threads from invalidating a CUDA graph that the engine captures while it serves.

CUDA has two rules (see ``cuThreadExchangeStreamCaptureMode`` in its driver API):

- During a capture in global mode, which is torch's default, no thread may query an event, wait or
  allocate, unless it has relaxed its own mode. Our threads can do so safely, because none of their
  work belongs in a graph.
- No mode allows a wait for the whole device. So such a wait takes turns with the captures.
"""

from __future__ import annotations

import ctypes
import functools
import os
import sys
import threading
import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, Final

RELAXED: Final = 2
"""The value of ``CU_STREAM_CAPTURE_MODE_RELAXED``, and of ``hipStreamCaptureModeRelaxed``."""


def relax_this_thread() -> bool:
    """Let the calling thread use the GPU during another thread's capture, and return whether that
    has worked.

    It loads no library, so it does nothing in a process that has not started CUDA.
    """
    try:
        exchange_mode = _mode_function()
    except (OSError, AttributeError):
        return False
    return exchange_mode(ctypes.pointer(ctypes.c_int(RELAXED))) == 0


def _mode_function() -> Callable[[object], int]:
    """Return the native function that sets a thread's capture mode, for which torch has
    no binding.
    """
    is_rocm = getattr(sys.modules.get("torch.version"), "hip", None)
    if is_rocm:
        # The file name of HIP's library varies. A look-up in torch's extension also searches what
        # that depends on.
        extension = ctypes.CDLL(sys.modules["torch._C"].__file__, mode=os.RTLD_NOLOAD)
        return extension.hipThreadExchangeStreamCaptureMode
    # Unlike a call of the CUDA runtime, one of the driver never opens a context on the thread's
    # current GPU.
    return ctypes.CDLL("libcuda.so.1", mode=os.RTLD_NOLOAD).cuThreadExchangeStreamCaptureMode


class Captures:
    """The graph captures that are under way in this process.

    CUDA cannot be asked for them, so this wraps two methods of ``graph_class``, which is
    ``torch.cuda.CUDAGraph``.
    """

    def __init__(self, graph_class: Any) -> None:
        self._changed = threading.Condition()
        self._graphs: weakref.WeakSet[object] = weakref.WeakSet()
        begin = graph_class.capture_begin
        end = graph_class.capture_end

        @functools.wraps(begin)
        def capture_begin(graph: object, *arguments: Any, **named: Any) -> Any:
            with self._changed:
                result = begin(graph, *arguments, **named)
                self._graphs.add(graph)
            return result

        @functools.wraps(end)
        def capture_end(graph: object, *arguments: Any, **named: Any) -> Any:
            try:
                return end(graph, *arguments, **named)
            finally:
                with self._changed:
                    self._graphs.discard(graph)
                    self._changed.notify_all()

        graph_class.capture_begin = capture_begin
        graph_class.capture_end = capture_end

    @contextmanager
    def excluded(self, limit_s: float) -> Iterator[None]:
        """Wait until no capture is under way, and hold new ones back during the block. Raises
        TimeoutError.
        """
        with self._changed:
            if not self._changed.wait_for(lambda: not self._graphs, timeout=limit_s):
                raise TimeoutError(f"the engine has been capturing a CUDA graph for {limit_s:g} s")
            yield


@functools.cache
def watch_captures(graph_class: type) -> Captures:
    """Return the process's one ``Captures``. It knows those that begin after the first call."""
    return Captures(graph_class)
