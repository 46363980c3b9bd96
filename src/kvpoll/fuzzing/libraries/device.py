"""A stand-in for a GPU's streams and events. The device runs behind its host, as far as their order
allows.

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

from kvpoll.fuzzing.libraries.fabric import Port, Ranges, Transfer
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
"""Tries to finish an operation, and returns whether it has. Its argument: the host waits for it."""


class Device:
    """The device of one process. compute: its default stream. streams: all, by their
    ``cuda_stream``.
    """

    def __init__(self) -> None:
        self.pass_s = PASS_S
        self.process, self.changed = current(), Signal()
        self.streams: list[Stream] = []
        self.chosen: dict[Task | None, Stream] = {}
        _devices[self.process] = self
        self.compute = Stream()
        self.port = Port(is_cache=True)

    def advance(self) -> None:
        """Do what has become possible on all streams."""
        while not self.process.is_dead and any(
            [each.run(each.queued, False) for each in self.streams]  # noqa: C419
        ):
            pass
        self.changed.notify()


_devices: Final = WeakKeyDictionary[Process, Device]()


def device() -> Device:
    """That of the calling process."""
    return _devices.get(current()) or Device()


class Stream:
    """``torch.cuda.Stream``. queued, done: how many operations it has been given, and
    has finished.
    """

    def __init__(self, *_: object, **more: object) -> None:
        self.owner, self.queued, self.done, self._work = device(), 0, 0, deque[Work]()
        self.cuda_stream = len(self.owner.streams)
        self.owner.streams.append(self)

    @staticmethod
    def priority_range() -> tuple[int, int]:
        return 0, -1

    def launch(self, kernel: Callable[[], object], lags: bool = False) -> None:
        """Queue a function. lags: it is a forward pass, which runs as late as it can, in a thread
        of its process.
        """
        due_t, process = running.kernel.clock.now + self.owner.pass_s, self.owner.process

        def work(is_awaited: bool) -> bool:
            is_inside = running.task is not None and running.task.process is process
            if is_due := is_awaited or not lags or (is_inside and running.kernel.clock.now > due_t):
                kernel()
            return is_due

        self._add(work)

    def copy(self, ranges: Ranges) -> None:
        """Queue copies between device and host memory, as rows of (source address, target address,
        bytes).
        """
        started, port = list[Transfer](), self.owner.port

        def work(is_awaited: bool) -> bool:
            if not started:
                started.append(port.fabric.copy(port, ranges))
                started[0].changed[self.owner.advance] = None
            started[0].is_ordered |= is_awaited
            return started[0].is_ok is not None

        self._add(work)

    def run(self, count: int, is_awaited: bool) -> bool:
        """Finish what can be finished of the first ``count`` operations. Returns whether there was
        any.
        """
        before = self.done
        while self.done < count and self._work[0](is_awaited):
            self._work.popleft()
            self.done += 1
        return self.done > before

    def reaches(self, count: int, is_awaited: bool) -> bool:
        """Whether the first ``count`` operations have finished."""
        self.run(count, is_awaited)
        return self.done >= count

    def _add(self, work: Work) -> None:
        self._work.append(work)
        self.queued += 1
        self.run(self.queued, False)

    def wait_event(self, event: Event) -> None:
        if (other := event.stream) is not None and other.done < (count := event.count):
            self._add(lambda is_awaited: other.reaches(count, is_awaited))

    def wait_stream(self, other: Stream) -> None:
        self.wait_event(other.record_event())

    def record_event(self, event: Event | None = None) -> Event:
        (event := event or Event()).record(self)
        return event

    def query(self) -> bool:
        return self.record_event().query()

    def synchronize(self) -> None:
        self.record_event().synchronize()


class Event:
    """``torch.cuda.Event``. It stands for the first ``count`` operations of a stream."""

    def __init__(self, *_: object, **more: object) -> None:
        self.stream: Stream | None = None
        self.count = 0

    def record(self, stream: Stream | None = None) -> None:
        self.stream = stream or current_stream()
        self.count = self.stream.queued

    def wait(self, stream: Stream | None = None) -> None:
        (stream or current_stream()).wait_event(self)

    def query(self) -> bool:
        if not (is_done := self.stream is None or self.stream.reaches(self.count, False)):
            polled()
        return is_done

    def synchronize(self) -> None:
        if (own := self.stream) is not None and own.done < (count := self.count):
            wait(lambda: own.reaches(count, True), (own.owner.changed,))
            own.owner.advance()

    def elapsed_time(self, end: Event) -> float:
        """In milliseconds. Only metrics use it."""
        return 1.0


def current_stream(*_: object, **more: object) -> Stream:
    """``torch.cuda.current_stream``."""
    own = device()
    return own.chosen.get(running.task, own.compute)


@contextlib.contextmanager
def stream(chosen: Stream | None) -> Iterator[None]:
    """``torch.cuda.stream``."""
    before = current_stream()
    before.owner.chosen[running.task] = chosen or before
    try:
        yield
    finally:
        before.owner.chosen[running.task] = before


def synchronize(*_: object, **more: object) -> None:
    """``torch.cuda.synchronize``."""
    for each in device().streams if running.task else ():
        each.synchronize()


INTERFACE: Final = {
    each.__name__: each for each in (Stream, Event, current_stream, stream, synchronize)
}


def install() -> None:
    """Put these in the place of torch's."""
    torch = import_module("torch")
    vars(torch)["Event"] = Event
    vars(torch.cuda).update(INTERFACE)
    vars(torch.accelerator).update(current_stream=current_stream, synchronize=synchronize)
