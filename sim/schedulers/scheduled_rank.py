"""Declares what the batch schedulers need from a rank, wherever they run.

The simulator and the explorer give them a ``Sender`` or a ``Receiver``. A run on real processes
gives them an ``EndpointRank``, which makes the same calls on a real endpoint.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Mapping, Sized
from typing import Protocol

from kvpoll.spec.trace import Pair
from kvpoll.statemachine.agreement import Report
from kvpoll.statemachine.ranks.client import Entry


class RouteLookups(Protocol):
    """Looks up the prefill ranks of decode's requests."""

    def defer_if_blocked(self, resume: Callable[[], None], /) -> bool:
        """Return whether the scheduler must wait for an HTTP call. If so, call ``resume`` later."""


class AuxRows(Protocol):
    """Allocates decode's aux rows."""

    @property
    def free(self) -> Sized:
        """Return the free rows."""


class OverdueTimers(Protocol):
    """Runs a rank's timers."""

    def overdue(self) -> int:
        """Count the timers that should have fired by now."""


class ScheduledRank(Protocol):
    """Takes the calls that the schedulers of both sides make. ``Rank`` documents each of them."""

    epoch: int
    stopped: bool

    @property
    def entries(self) -> Mapping[Pair, Entry]: ...

    @property
    def held(self) -> Container[Pair]: ...

    @property
    def timers(self) -> OverdueTimers: ...

    def abort(self, pair: Pair, cause: str) -> None: ...

    def release(self, pair: Pair) -> None: ...

    def drain(self) -> None: ...

    def poll(self, entry: Entry) -> str: ...

    def report(self, entry: Entry) -> Report: ...

    def can_serve(self) -> bool: ...

    def kept(self) -> dict[str, int]: ...


class ScheduledSender(ScheduledRank, Protocol):
    """Takes the calls of prefill's scheduler. ``Sender`` documents each of them."""

    def admit(self, pair: Pair, is_computing: bool, prefill_dp: int | None, /) -> Entry: ...

    def computed(self, pair: Pair) -> None: ...

    def send(self, pair: Pair, pages: tuple[int, ...], last: bool) -> None: ...


class ScheduledReceiver(ScheduledRank, Protocol):
    """Takes the calls of decode's scheduler. ``Receiver`` documents each of them."""

    @property
    def finder(self) -> RouteLookups: ...

    @property
    def aux(self) -> AuxRows: ...

    def admit(self, pair: Pair, engine: str, prefill_dp: int | None, /) -> Entry: ...

    def publish(self, pair: Pair, pages: tuple[int, ...]) -> None: ...

    def commit(self, pair: Pair) -> None: ...
