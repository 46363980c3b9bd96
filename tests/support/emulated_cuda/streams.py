"""GPUs, streams and events.

There is no device thread: whoever waits for a kernel runs it, so no timing is involved.
"""

from __future__ import annotations

import ctypes
import itertools
import threading
import time
import traceback
import weakref
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import torch

from support.emulated_cuda import graphs

QUERIES_UNTIL_DONE = 3
POOL_SIZE = 32


class _Thread(threading.local):
    """As with CUDA, a thread starts on GPU 0 and on the default streams."""

    def __init__(self) -> None:
        self.index = 0
        self.is_polling = False
        self.streams: dict[int, Stream] = {}


_thread = _Thread()


def index_of(device: Any = None) -> int:
    """The number of a device in any of torch's spellings; without one, of the current device."""
    if isinstance(device, str | torch.device):
        device = torch.device(device).index
    return _thread.index if device is None else device


class Stream:
    """A stream that is not ordered with the default stream."""

    def __init__(self, device: Any = None, priority: int = 0, *, gpu: Gpu | None = None) -> None:
        self.gpu = gpu or GPUS[index_of(device)].use()
        self.device = torch.device("cuda", self.gpu.index)
        self.launched = self.finished = 0
        self._pending: deque[tuple[Callable[[], Any], int]] = deque()
        self._launching = threading.Lock()
        self._running = threading.Lock()
        self.gpu.streams.append(weakref.ref(self))

    def launch(self, kernel: Callable[[], Any], nbytes: int = 0) -> None:
        """Queue a kernel that moves this many bytes."""
        with self._launching:
            self._pending.append((kernel, nbytes))
            self.launched += 1
        if self is not self.gpu.use().default:
            self.gpu.copiers.add(threading.current_thread().name)

    def finish(self, count: int) -> None:
        """Run the first ``count`` kernels, and no later one."""
        gpu = self.gpu
        if self is gpu.default and gpu.stalls is not None and not _thread.is_polling:
            stack = "".join(traceback.format_stack(limit=8))
            gpu.stalls.append((threading.current_thread().name, stack))
        while self.finished < count:
            # The holder may go on to a later kernel that waits for this thread's stream, so the
            # count is checked again.
            if self._running.acquire(timeout=0.001):
                try:
                    if self.finished < count:
                        self._run_next()
                finally:
                    self._running.release()

    def _run_next(self) -> None:
        self.gpu.running.wait()
        kernel, nbytes = self._pending.popleft()
        try:
            with torch.inference_mode():
                kernel()
            if self.gpu.bytes_per_s and self is not self.gpu.default:
                time.sleep(nbytes / self.gpu.bytes_per_s)
        finally:
            self.finished += 1

    def synchronize(self) -> None:
        graphs.check("cudaStreamSynchronize")
        self.finish(self.launched)

    def record_event(self) -> Event:
        event = Event()
        event.record(self)
        return event

    def wait_stream(self, other: Stream) -> None:
        count = other.launched
        self.launch(lambda: other.finish(count))


class PooledStream:
    """``torch.cuda.Stream``. It returns the next stream of a pool, for each GPU and priority."""

    def __new__(cls, device: Any = None, priority: int = 0) -> Any:
        gpu = GPUS[index_of(device)].use()
        if priority not in gpu.pools:
            gpu.pools[priority] = itertools.cycle([Stream(gpu=gpu) for _ in range(POOL_SIZE)])
        return next(gpu.pools[priority])


_created: list[Stream] = []


@ctypes.CFUNCTYPE(ctypes.c_int, ctypes.POINTER(ctypes.c_void_p), ctypes.c_uint)
def create_with_flags(handle: Any, flags: int) -> int:
    """``cudaStreamCreateWithFlags``. A blocking stream is as bad as the default stream itself."""
    _created.append(Stream() if flags == 1 else current_gpu().default)
    handle[0] = len(_created)
    return 0


class ExternalStream:
    """``torch.cuda.ExternalStream``. It does not own the stream."""

    def __init__(self, handle: int, device: Any = None) -> None:
        self._stream = _created[handle - 1]
        assert self._stream.gpu.index == index_of(device), "the stream is on another GPU"

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)


class Event:
    """``torch.cuda.Event``. Asking it opens a context on the caller's current GPU."""

    def __init__(self, enable_timing: bool = False, blocking: bool = False) -> None:
        self._stream: Stream | None = None
        self._count = 0
        self._queries = 0
        self._reached_s = 0.0
        self._is_timed = enable_timing

    def record(self, stream: Stream | None = None) -> None:
        stream = stream or current_stream()
        if self._stream is not None and self._stream.gpu is not stream.gpu:
            raise RuntimeError("Event device does not match recording stream's device")
        self._stream = stream
        self._stream.gpu.use().events += 1
        self._count = self._stream.launched
        self._queries = 0
        self._reached_s = time.perf_counter()

    def synchronize(self) -> None:
        graphs.check("cudaEventSynchronize")
        current_gpu().use()
        if self._stream is not None:
            self._stream.finish(self._count)
            self._reached_s = time.perf_counter()

    def query(self) -> bool:
        graphs.check("cudaEventQuery")
        current_gpu().use()
        if self._stream is None:
            return True
        self._queries += 1
        if self._queries >= QUERIES_UNTIL_DONE and self._stream.gpu.running.is_set():
            _thread.is_polling = True
            try:
                self._stream.finish(self._count)
            finally:
                _thread.is_polling = False
        return self._stream.finished >= self._count

    def elapsed_time(self, end: Event) -> float:
        if not (self._is_timed and end._is_timed):
            raise ValueError("Both events must be created with argument 'enable_timing=True'.")
        return (end._reached_s - self._reached_s) * 1e3


class Gpu:
    """One device, with a record of who has used it.

    running: a test may clear it to pause the GPU.
    bytes_per_s: a test may set it to slow down all but the default stream.
    users: the names of the threads that needed its context.
    copiers: the names of the threads that queued kernels outside the default stream.
    events: how many events were recorded.
    pinned: the sizes of the pinned buffers that were allocated in its context.
    launches: the number of blocks of each launch of a Triton kernel.
    reaches_peers: its kernels can read the memory of the other GPUs.
    has_dma_buf: a NIC can reach its memory.
    """

    def __init__(self, index: int) -> None:
        self.index = index
        self.running = threading.Event()
        self.streams: list[weakref.ref[Stream]] = []
        self.default = Stream(gpu=self)
        self.pools: dict[int, Iterator[Stream]] = {}
        self.stalls: list[tuple[str, str]] | None = None
        self.reset()

    def reset(self) -> None:
        """Finish all work, and forget the records and settings."""
        self.events = 0
        self.launches: list[int] = []
        self.reaches_peers = True
        self.has_dma_buf = True
        self.bytes_per_s = 0
        self.running.set()
        self.synchronize()
        self.users: set[str] = set()
        self.copiers: set[str] = set()
        self.pinned: list[int] = []

    def use(self) -> Gpu:
        """Record that the calling thread needs this GPU's context, and return the GPU."""
        self.users.add(threading.current_thread().name)
        return self

    def synchronize(self) -> None:
        graphs.check("cudaDeviceSynchronize", in_every_mode=True)
        streams = [reference() for reference in self.streams]
        for stream in streams:
            if stream is not None:
                stream.synchronize()


GPUS = [Gpu(index) for index in range(3)]


@ctypes.CFUNCTYPE(ctypes.c_int, ctypes.POINTER(ctypes.c_int), ctypes.c_int, ctypes.c_int)
def get_attribute(value: Any, attribute: int, index: int) -> int:
    """``cuDeviceGetAttribute``, which knows only ``CU_DEVICE_ATTRIBUTE_DMA_BUF_SUPPORTED``."""
    value[0] = attribute == 124 and GPUS[index].has_dma_buf
    return 0


def current_gpu() -> Gpu:
    return GPUS[_thread.index]


def current_stream(device: Any = None) -> Stream:
    return _thread.streams.get(index_of(device)) or GPUS[index_of(device)].default


def on_selection(index: int) -> None:
    """A hook for ``driver``, called when a thread selects a GPU."""


def set_device(device: Any) -> None:
    _thread.index = index_of(device)
    on_selection(_thread.index)


@contextmanager
def device_selected(device: Any) -> Iterator[None]:
    """``torch.cuda.device``."""
    before = _thread.index
    set_device(device)
    try:
        yield
    finally:
        set_device(before)


@contextmanager
def stream_selected(stream: Stream) -> Iterator[None]:
    """``torch.cuda.stream``. It also selects the stream's GPU."""
    index_before = _thread.index
    streams_before = _thread.streams
    _thread.index = stream.gpu.index
    _thread.streams = streams_before | {stream.gpu.index: stream}
    try:
        yield
    finally:
        _thread.index = index_before
        _thread.streams = streams_before


@contextmanager
def model_running(may_wait: tuple[str, ...] = ()) -> Iterator[None]:
    """Fail if a thread waits for a default stream inside the block.

    may_wait: the prefixes of the names of exempt threads.
    """
    stalls: list[tuple[str, str]] = []
    for gpu in GPUS:
        gpu.stalls = stalls
    try:
        yield
    finally:
        for gpu in GPUS:
            gpu.stalls = None
    for thread, stack in stalls:
        # That thread exists to wait for the event given as ``after``, and holds up nothing else.
        assert thread.startswith((*may_wait, "kvpoll-device-wait")), (
            f"{thread} has synchronized the model's stream:\n{stack}"
        )


@contextmanager
def gpu_0_unused() -> Iterator[None]:
    """Start with idle GPUs, and fail if a thread uses GPU 0 because it has not selected its own."""
    for gpu in GPUS:
        gpu.reset()
    try:
        yield
    finally:
        for gpu in GPUS:
            gpu.running.set()
    assert not GPUS[0].users, f"wrong device: {sorted(GPUS[0].users)} opened a context on GPU 0"
