"""Virtual file descriptors, ``eventfd``, and the calls that wait for several descriptors."""

from __future__ import annotations

import errno
import itertools
import os
import select
import selectors
from collections.abc import Callable, Iterable
from select import POLLERR, POLLHUP, POLLIN, POLLNVAL, POLLOUT
from typing import Any, Final

from kvpoll.fuzzing.virtual.kernel import SOON_S, Signal, current, running, wait

FIRST: Final = 1 << 24
"""Virtual descriptors start here, above all real ones, and are never reused."""

_numbers: Final = itertools.count(FIRST)
_real_poll: Final = (select.poll,)  # in a tuple, where ``patches`` does not replace it


def error(number: int) -> OSError:
    """The exception for an ``errno``."""
    return OSError(number, os.strerror(number))


class File:
    """Something that a process has open. changed: notified when ``events`` may have changed."""

    def __init__(self, process: Any = None) -> None:
        self.process, self.number, self.changed = process or current(), next(_numbers), Signal()
        self.process.kernel.files[self.number] = self
        self.process.at_exit[self.discard] = None

    @property
    def is_open(self) -> bool:
        return self.number in self.process.kernel.files

    def events(self) -> int:
        """What ``poll`` would report now."""
        raise NotImplementedError

    def discard(self) -> None:
        """Close it."""
        self.process.kernel.files.pop(self.number, None)
        self.process.at_exit.pop(self.discard, None)
        self.changed.notify()


class EventFile(File):
    """An ``eventfd``."""

    def __init__(self, count: int, flags: int) -> None:
        super().__init__()
        self._count, self._flags = count, flags

    def events(self) -> int:
        return POLLOUT | (POLLIN if self._count else 0)

    def read(self) -> int:
        if not wait(
            lambda: self._count, (self.changed,), 0 if self._flags & os.EFD_NONBLOCK else None
        ):
            raise error(errno.EAGAIN)
        taken = 1 if self._flags & os.EFD_SEMAPHORE else self._count
        self._count -= taken
        return taken

    def write(self, count: int) -> None:
        self._count += count
        self.changed.notify()


def eventfd(initval: int, flags: int = 0) -> int:
    """``os.eventfd``."""
    return EventFile(initval, flags).number


def dispatching(real: Callable[..., Any], method: str) -> Callable[..., Any]:
    """Wrap a function of ``os`` so that it calls a method of the file if the descriptor
    is virtual.
    """
    kept = (real,)

    def call(number: int, *arguments: Any) -> Any:
        if number < FIRST:
            return kept[0](number, *arguments)
        if running.kernel is None or number not in running.kernel.files:
            raise error(errno.EBADF)
        return getattr(running.kernel.files[number], method)(*arguments)

    return staticmethod(call)


def number_of(file: Any) -> int:
    """The descriptor of a number, or of an object with ``fileno``."""
    return int(file if isinstance(file, int) else file.fileno())


def ready(wanted: dict[int, int], timeout_s: float | None) -> list[tuple[int, int]]:
    """Wait for events of some descriptors. Real ones are checked each time the clock moves."""
    files, clock = running.kernel.files, running.kernel.clock

    def look() -> list[tuple[int, int]]:
        return [
            (number, found)
            for number, mask in wanted.items()
            if (
                found := files[number].events() & (mask | POLLERR | POLLHUP)
                if number in files
                else _real(number, mask)
            )
        ]

    signals = [files[number].changed for number in wanted if number in files]
    if len(signals) == len(wanted) or timeout_s == 0:
        return list(wait(look, signals, timeout_s))
    began_t = clock.now
    while not (result := wait(look, signals, SOON_S)) and (
        timeout_s is None or clock.now < began_t + timeout_s
    ):
        pass
    return list(result)


def _real(number: int, mask: int) -> int:
    if number >= FIRST:
        return POLLNVAL
    poll = _real_poll[0]()
    poll.register(number, mask)
    return sum(found for _, found in poll.poll(0))


def seconds(timeout_ms: float | None) -> float | None:
    """Convert a timeout in milliseconds, where a negative one means none."""
    return None if timeout_ms is None or timeout_ms < 0 else timeout_ms / 1000


class Poll:
    """``select.poll``."""

    def __init__(self) -> None:
        self._wanted: dict[int, int] = {}

    def register(self, file: Any, mask: int = POLLIN | POLLOUT) -> None:
        self._wanted[number_of(file)] = mask

    modify = register

    def unregister(self, file: Any) -> None:
        del self._wanted[number_of(file)]

    def poll(self, timeout_ms: float | None = None) -> list[tuple[int, int]]:
        return ready(self._wanted, seconds(timeout_ms))


class Selector(selectors.PollSelector):
    """``selectors.DefaultSelector``, on which asyncio runs."""

    _selector_cls = Poll


class RealSelector(selectors.PollSelector):
    """For ``subprocess``, whose children run in real time."""

    _selector_cls = staticmethod(lambda: _real_poll[0]())


def select_(
    reads: Iterable[Any], writes: Iterable[Any], _: Any, timeout_s: float | None = None
) -> Any:
    """``select.select``."""
    lists, wanted = ((list(reads), POLLIN), (list(writes), POLLOUT)), dict[int, int]()
    for files, mask in lists:
        wanted |= {number: wanted.get(number, 0) | mask for number in map(number_of, files)}
    found = dict(ready(wanted, timeout_s))
    return *(
        [each for each in files if found.get(number_of(each), 0) & mask] for files, mask in lists
    ), []
