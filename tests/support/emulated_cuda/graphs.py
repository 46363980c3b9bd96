"""CUDA's rule for what a process may call while one of its threads captures a graph.

No kernel is recorded. The modes are those of ``cuThreadExchangeStreamCaptureMode``. A forbidden
call raises, and invalidates the capture.
"""

from __future__ import annotations

import ctypes
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

MODES = ("global", "thread_local", "relaxed")
"""In the order of ``CUstreamCaptureMode``."""


class _Thread(threading.local):
    """Each thread's own capture mode."""

    mode = "global"


_thread = _Thread()
_captures: set[Graph] = set()


class Graph:
    """``torch.cuda.CUDAGraph``."""

    def capture_begin(self, pool: Any = None, capture_error_mode: str = "global") -> None:
        self.mode = capture_error_mode
        self.thread = threading.current_thread()
        self.violations: list[str] = []
        _captures.add(self)

    def capture_end(self) -> None:
        _captures.remove(self)
        assert not self.violations, f"the graph capture was invalidated: {self.violations[0]}"

    def restricts_caller(self) -> bool:
        """Return whether this capture forbids the calling thread's potentially unsafe calls."""
        if "relaxed" in (self.mode, _thread.mode):
            return False
        return self.thread is threading.current_thread() or self.mode == _thread.mode == "global"


@contextmanager
def capturing(graph: Graph, capture_error_mode: str = "global") -> Iterator[None]:
    """``torch.cuda.graph``."""
    graph.capture_begin(capture_error_mode=capture_error_mode)
    try:
        yield
    finally:
        graph.capture_end()


def is_capturing() -> bool:
    """``torch.cuda.is_current_stream_capturing``. A capture stays on its thread's stream here."""
    return any(graph.thread is threading.current_thread() for graph in _captures.copy())


def check(call: str, *, in_every_mode: bool = False) -> None:
    """Raise if a capture forbids this potentially unsafe call.

    in_every_mode: any capture forbids it, as it does a wait for the whole device.
    """
    invalidated = [graph for graph in _captures.copy() if in_every_mode or graph.restricts_caller()]
    for graph in invalidated:
        graph.violations.append(f"{threading.current_thread().name} has called {call}")
    if invalidated:
        raise RuntimeError(f"CUDA error: {call}: operation not permitted when stream is capturing")


def check_allocation(call: str) -> None:
    """Like ``check``, except that torch's allocators relax the mode of a thread that captures."""
    if all(graph.thread is not threading.current_thread() for graph in _captures.copy()):
        check(call)


@ctypes.CFUNCTYPE(ctypes.c_int, ctypes.POINTER(ctypes.c_int))
def exchange_mode(mode: Any) -> int:
    """``cuThreadExchangeStreamCaptureMode``."""
    former = MODES.index(_thread.mode)
    _thread.mode = MODES[mode[0]]
    mode[0] = former
    return 0
