"""Virtual file descriptors, ``eventfd``, and the calls that wait for several descriptors."""

from __future__ import annotations

import errno
import itertools
import math
import os
import select
import selectors
from collections.abc import Callable, Iterable
from select import POLLERR, POLLHUP, POLLIN, POLLNVAL, POLLOUT
from typing import Final, Protocol, TypeVar

from kvpoll.fuzzing.virtual.kernel import SOON_S, Process, Signal, current, running, wait

FIRST: Final = 1 << 24
"""Virtual descriptors start here, above all real ones, and are never reused."""

_numbers: Final = itertools.count(FIRST)
_real_poll: Final = (select.poll,)  # In a tuple, where ``patches`` does not replace it.


class HasFileno(Protocol):
    """An object that ``select`` accepts in place of a descriptor."""

    def fileno(self) -> int: ...


FileT = TypeVar("FileT", bound=int | HasFileno)


def error(number: int) -> OSError:
    """Return the exception for an ``errno``."""
    return OSError(number, os.strerror(number))


class File:
    """Something that a process has open. changed: notified when ``events`` may have changed."""

    def __init__(self, process: Process | None = None) -> None:
        self.process = process or current()
        self.number = next(_numbers)
        self.changed = Signal()
        self.process.kernel.files[self.number] = self
        self.process.at_exit[self.discard] = None

    @property
    def is_open(self) -> bool:
        return self.number in self.process.kernel.files

    def events(self) -> int:
        """Return what ``poll`` would report now."""
        raise NotImplementedError

    def discard(self) -> None:
        """Close it."""
        self.process.kernel.files.pop(self.number, None)
        self.process.at_exit.pop(self.discard, None)
        self.changed.notify()


def event_mask(is_readable: object, is_writable: object) -> int:
    """Return the events of ``poll`` for a file in this state."""
    return (POLLIN if is_readable else 0) | (POLLOUT if is_writable else 0)


class EventFile(File):
    """An ``eventfd``."""

    def __init__(self, count: int, flags: int) -> None:
        super().__init__()
        self._count = count
        self._flags = flags

    def events(self) -> int:
        return event_mask(is_readable=self._count, is_writable=True)

    def read(self) -> int:
        timeout_s = 0 if self._flags & os.EFD_NONBLOCK else None
        if not wait(lambda: self._count, (self.changed,), timeout_s):
            raise error(errno.EAGAIN)
        taken = 1 if self._flags & os.EFD_SEMAPHORE else self._count
        self._count -= taken
        return taken

    def write(self, count: int) -> None:
        self._count += count
        self.changed.notify()


def eventfd(initval: int, flags: int = 0) -> int:
    """Stand in for ``os.eventfd``."""
    return EventFile(initval, flags).number


def dispatching(real: Callable[..., object], method: str) -> Callable[..., object]:
    """Wrap a function of ``os``, so that for a virtual descriptor it calls the file's method."""
    kept = (real,)  # ``rebind`` would replace it in this closure too, but leaves tuples alone.

    def call(number: int, *args: object) -> object:
        if number < FIRST:
            return kept[0](number, *args)
        if running.kernel is None or number not in running.kernel.files:
            raise error(errno.EBADF)
        return getattr(running.kernel.files[number], method)(*args)

    return staticmethod(call)


def number_of(file: int | HasFileno) -> int:
    """Return the descriptor of a number, or of an object with ``fileno``."""
    return int(file if isinstance(file, int) else file.fileno())


def ready(wanted: dict[int, int], timeout_s: float | None) -> list[tuple[int, int]]:
    """Wait for the wanted events of some descriptors, and return (descriptor, events) of each."""
    files: dict[int, File] = running.kernel.files

    def present_events() -> list[tuple[int, int]]:
        found = []
        for number, mask in wanted.items():
            if number in files:
                events = files[number].events() & (mask | POLLERR | POLLHUP)
            else:
                events = _real_events(number, mask)
            if events:
                found.append((number, events))
        return found

    signals = [files[number].changed for number in wanted if number in files]
    are_all_virtual = len(signals) == len(wanted)
    if are_all_virtual or timeout_s == 0:
        return wait(present_events, signals, timeout_s)
    # A real descriptor has no signal, so check it each time the clock moves.
    clock = running.kernel.clock
    due_t = math.inf if timeout_s is None else clock.now + timeout_s
    while True:
        found = wait(present_events, signals, SOON_S)
        if found or clock.now >= due_t:
            return found


def _real_events(number: int, mask: int) -> int:
    if number >= FIRST:
        return POLLNVAL  # A virtual file that has been closed.
    poller = _real_poll[0]()
    poller.register(number, mask)
    return sum(events for _, events in poller.poll(0))


def seconds(timeout_ms: float | None) -> float | None:
    """Convert a timeout in milliseconds, where a negative one means none."""
    return None if timeout_ms is None or timeout_ms < 0 else timeout_ms / 1000


class Poll:
    """Stands in for ``select.poll``."""

    def __init__(self) -> None:
        self._wanted: dict[int, int] = {}

    def register(self, file: int | HasFileno, mask: int = POLLIN | POLLOUT) -> None:
        self._wanted[number_of(file)] = mask

    modify = register

    def unregister(self, file: int | HasFileno) -> None:
        del self._wanted[number_of(file)]

    def poll(self, timeout_ms: float | None = None) -> list[tuple[int, int]]:
        return ready(self._wanted, seconds(timeout_ms))


class Selector(selectors.PollSelector):
    """Stands in for ``selectors.DefaultSelector``, on which asyncio runs."""

    _selector_cls = Poll


class RealSelector(selectors.PollSelector):
    """The selector for ``subprocess``, whose children run in real time."""

    _selector_cls = staticmethod(lambda: _real_poll[0]())


def select_(
    reads: Iterable[FileT], writes: Iterable[FileT], errors: object, timeout_s: float | None = None
) -> tuple[list[FileT], list[FileT], list[FileT]]:
    """Stand in for ``select.select``. No file has an exceptional condition."""
    reads = list(reads)
    writes = list(writes)
    wanted = dict.fromkeys(map(number_of, reads), POLLIN)
    for number in map(number_of, writes):
        wanted[number] = wanted.get(number, 0) | POLLOUT
    events = dict(ready(wanted, timeout_s))
    readable = [file for file in reads if events.get(number_of(file), 0) & POLLIN]
    writable = [file for file in writes if events.get(number_of(file), 0) & POLLOUT]
    return readable, writable, []
