"""A stand-in for a GPU's streams and events, which runs as far behind its host as they allow.

A forward pass runs only when the host waits for it, or has polled it for ``PASS_S``. A copy takes a
turn, and reads its source when it ends. So a missing event shows as wrong KV. Operations of torch
are not queued: they happen at once.
"""

from __future__ import annotations

import contextlib
from collections import deque
from collections.abc import Callable, Iterator
from importlib import import_module
from typing import Final
from weakref import WeakKeyDictionary

from kvpoll.fuzzing.checks.memory import Ranges
from kvpoll.fuzzing.libraries.fabric import Port, Transfer
from kvpoll.fuzzing.virtual.kernel import (
    Process,
    Signal,
    Task,
    current,
    polled,
    running,
    wait,
)

PASS_S: Final = 0.02

Work = Callable[[bool], bool]
"""Tries to finish an operation, and returns whether it has. It is told whether the host waits."""


class Device:
    """The device of one process.

    * compute: its default stream.
    * streams: all of them, by their ``cuda_stream``.
    * chosen: the current stream of each thread that has chosen one.
    * changed: notified when operations may have finished.
    """

    def __init__(self) -> None:
        self.pass_s = PASS_S
        self.process = current()
        self.changed = Signal()
        self.streams: list[Stream] = []
        self.chosen: dict[Task | None, Stream] = {}
        _devices[self.process] = self  # A new stream looks for its device.
        self.compute = Stream()
        self.port = Port(is_cache=True)

    def advance(self) -> None:
        """Do what has become possible on all streams. One stream's progress may unblock another."""
        has_progressed = True
        while has_progressed and not self.process.is_dead:
            has_progressed = False
            for queue in self.streams:
                has_progressed |= queue.run(queue.queued, is_awaited=False)
        self.changed.notify()


_devices: Final = WeakKeyDictionary[Process, Device]()


def device() -> Device:
    """Return the device of the calling process."""
    return _devices.get(current()) or Device()


class Stream:
    """Stands in for ``torch.cuda.Stream``.

    queued, done: how many operations it has been given, and has finished.
    """

    def __init__(self, *_: object, **kwargs: object) -> None:
        self.owner = device()
        self.queued = 0
        self.done = 0
        self._work: deque[Work] = deque()
        self.cuda_stream = len(self.owner.streams)
        self.owner.streams.append(self)

    # -- for the fuzzer

    def launch(self, kernel: Callable[[], object], lags: bool = False) -> None:
        """Queue a function. lags: it is a forward pass, which runs as late as it can."""
        due_t = running.kernel.clock.now + self.owner.pass_s

        def work(is_awaited: bool) -> bool:
            # A pass reads its process's globals, so only a thread of that process may run it.
            is_in_process = running.task is not None and running.task.process is self.owner.process
            is_overdue = is_in_process and running.kernel.clock.now > due_t
            if lags and not is_awaited and not is_overdue:
                return False
            kernel()
            return True

        self._add(work)

    def copy(self, ranges: Ranges) -> None:
        """Queue copies between device and host, as rows of (source, target, bytes)."""
        transfer: Transfer | None = None

        def work(is_awaited: bool) -> bool:
            nonlocal transfer
            if transfer is None:  # The operations before it have just finished.
                port = self.owner.port
                transfer = port.fabric.copy(port, ranges)
                transfer.changed[self.owner.advance] = None
            transfer.is_ordered |= is_awaited
            return transfer.is_ok is not None

        self._add(work)

    def run(self, count: int, is_awaited: bool) -> bool:
        """Finish as many of the first ``count`` operations as possible. Return whether any did."""
        done_before = self.done
        while self.done < count and self._work[0](is_awaited):
            self._work.popleft()
            self.done += 1
        return self.done > done_before

    def reaches(self, count: int, is_awaited: bool) -> bool:
        """Try to finish the first ``count`` operations, and return whether all have."""
        self.run(count, is_awaited)
        return self.done >= count

    def _add(self, work: Work) -> None:
        self._work.append(work)
        self.queued += 1
        self.run(self.queued, is_awaited=False)

    # -- torch's methods

    @staticmethod
    def priority_range() -> tuple[int, int]:
        return 0, -1

    def wait_event(self, event: Event) -> None:
        # The event may be recorded again later, which must not affect this wait.
        other = event.stream
        count = event.count
        if other is not None and other.done < count:
            self._add(lambda is_awaited: other.reaches(count, is_awaited))

    def wait_stream(self, other: Stream) -> None:
        self.wait_event(other.record_event())

    def record_event(self, event: Event | None = None) -> Event:
        event = event or Event()
        event.record(self)
        return event

    def query(self) -> bool:
        return self.record_event().query()

    def synchronize(self) -> None:
        self.record_event().synchronize()


class Event:
    """Stands in for ``torch.cuda.Event``. It marks the first ``count`` operations of a stream."""

    def __init__(self, *_: object, **kwargs: object) -> None:
        self.stream: Stream | None = None
        self.count = 0

    def record(self, stream: Stream | None = None) -> None:
        self.stream = stream or current_stream()
        self.count = self.stream.queued

    def wait(self, stream: Stream | None = None) -> None:
        (stream or current_stream()).wait_event(self)

    def query(self) -> bool:
        if self.stream is None or self.stream.reaches(self.count, is_awaited=False):
            return True
        polled()
        return False

    def synchronize(self) -> None:
        recorded_on = self.stream
        count = self.count
        if recorded_on is None or recorded_on.done >= count:
            return
        wait(lambda: recorded_on.reaches(count, is_awaited=True), (recorded_on.owner.changed,))
        recorded_on.owner.advance()

    def elapsed_time(self, end: Event) -> float:
        """Return one millisecond. Only metrics use it."""
        return 1.0


def current_stream(*_: object, **kwargs: object) -> Stream:
    """Return the stream of the calling thread."""
    own = device()
    return own.chosen.get(running.task, own.compute)


@contextlib.contextmanager
def stream(chosen: Stream | None) -> Iterator[None]:
    """Make a stream the calling thread's for a block."""
    before = current_stream()
    before.owner.chosen[running.task] = chosen or before
    try:
        yield
    finally:
        before.owner.chosen[running.task] = before


def synchronize(*_: object, **kwargs: object) -> None:
    """Wait for all streams of the calling process."""
    if running.task is None:
        return
    for queue in device().streams:
        queue.synchronize()


INTERFACE: Final = {
    "Stream": Stream,
    "Event": Event,
    "current_stream": current_stream,
    "stream": stream,
    "synchronize": synchronize,
}
"""The stand-ins, by their names in ``torch.cuda``."""


def install() -> None:
    """Replace torch's streams and events."""
    torch = import_module("torch")
    vars(torch)["Event"] = Event
    vars(torch.cuda).update(INTERFACE)
    vars(torch.accelerator).update(current_stream=current_stream, synchronize=synchronize)
