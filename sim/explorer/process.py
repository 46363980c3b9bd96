"""One process of an explored cluster: mutable as a ``Process``, and frozen as a ``State``.

A *process* is a bootstrap server, the router, or the ranks of an engine that take their turns
together. Everything that it waits for is part of it, so the search can choose what happens next.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Hashable, Sequence
from functools import partial
from itertools import compress
from operator import itemgetter
from typing import Any, Final, Literal, NamedTuple, Protocol, TypeVar

from kvpoll.sim.explorer.frozen import Freezer
from kvpoll.sim.schedulers.scheduler import Scheduler
from kvpoll.sim.schedulers.worker import Worker
from kvpoll.sim.simulator.call_names import TURNS, function_of, name_of, repeater
from kvpoll.spec.trace import Pair, WriteSettled
from kvpoll.spec.vocabulary import Incarnation, WriteOutcome
from kvpoll.statemachine.agreement import FAILED, REPORTS, SUCCESS
from kvpoll.statemachine.prefill.sender import Sender
from kvpoll.statemachine.ranks.host import Request, Writer
from kvpoll.statemachine.ranks.messages import Destination

POLL_MAX_S: Final = 0.01
"""Longest interval at which a repeated call counts as a poll, such as that of a device."""

FINAL_POLLS: Final = frozenset(
    poll for poll, report in REPORTS.items() if report.poll in (FAILED, SUCCESS)
)
"""The polls of a room that has ended."""

Queue = Literal["soon", "later", "again", "last"]
"""The name of a list of pending calls in a ``Process``."""

Timer = tuple[Incarnation, str]
"""A room, and the name of one of its timers."""

WriteState = Literal["posted", "late", "failed", "over", "unconfirmed", "cut", "orphan", "dropped"]

T = TypeVar("T")


class Write(NamedTuple):
    """A posted write. Its ``state`` is one of:

    * "posted": in flight.
    * "late": blocked for longer than any deadline.
    * "failed": the writer knows of the failure, and bytes may still land.
    * "over": failed, and no more bytes will land, but it is not yet reported as settled.
    * "unconfirmed", "cut": like "failed" and "over", but that report may never come.
    * "orphan": posted by a process that has since been replaced.
    * "dropped": the writer has destroyed the agent and no longer tracks the write, and bytes may
      still land. Also a read of decode whose offer prefill has given up.

    source, own: the rank that holds the source pages, and its incarnation of the room.
    first, pages: where the write begins within the prompt, and its target pages.
    has_arrived: it is an offer, and has reached decode.
    """

    source: str
    own: Incarnation
    destination: Destination
    chunk: int
    first: int
    pages: tuple[int, ...]
    last: bool
    state: WriteState = "posted"
    request: Pair | None = None
    has_arrived: bool = False


class TimerHost(Protocol):
    """What ``Timers`` need of ``host.Host``."""

    @property
    def process(self) -> Process: ...
    def after(self, delay_s: float, function: Callable[..., None], *arguments: Any) -> None: ...


class Timers:
    """The deadlines of one rank. They have no times, so the search decides which fires first."""

    def __init__(self, host: TimerHost, fire: Callable[[Incarnation, str], None]) -> None:
        self.host = host
        self.fire = fire
        self.running: set[Timer] = set()
        self.stopped = False

    def arm(self, incarnation: Incarnation, name: str) -> None:
        """Start the named timer of a room."""
        self.running.add((incarnation, name))

    def cancel(self, incarnation: Incarnation, name: str) -> None:
        """Stop the named timer of a room."""
        self.running.discard((incarnation, name))

    def renew(self, incarnation: Incarnation, name: str) -> bool:
        """No-op: a timer without a time may already fire as late as any renewal could make it."""
        return False

    def clock_s(self) -> float:
        """Always 0: these timers have no clock."""
        return 0.0

    def repeat(self, interval_s: float, function: Callable[[], bool]) -> None:
        """Let a poll happen at any moment. Other periodic calls happen only with a clock."""
        if interval_s > POLL_MAX_S:
            return
        is_queued = name_of(function) in map(name_of, self.host.process.soon)
        if not is_queued:
            self.host.after(interval_s, self._repeat, interval_s, function)

    @repeater
    def _repeat(self, interval_s: float, function: Callable[[], bool]) -> None:
        if not self.stopped and function():
            self.repeat(interval_s, function)

    def spread(self, function: Callable[[T], object], items: Sequence[T]) -> None:
        """Call a function with each item at once, since an explored cluster has few rooms."""
        for item in items:
            function(item)

    def armed(self) -> int:
        """The number of running timers."""
        return len(self.running)

    def overdue(self) -> int:
        """Always 0: without a clock no timer is overdue."""
        return 0

    def jump(self, offset_s: float) -> None:
        """Cancel all timers: once the wall clock is set back, those that follow it never fire."""
        self.running.clear()


class Process:
    """One process and everything that it waits for.

    * body: the simulator's engine, router or bootstrap server.
    * soon: pending calls that may run at any time.
    * later: pending calls that wait until everything in flight has happened.
    * again: ``later`` calls that were tried before without success (``tried``). If deadlines waited
      for them too, an endless retry would keep every deadline from passing.
    * last: expiries, which wait for everything else.
    * calls: HTTP requests, as (server, its epoch or None, caller, route, detail, reply).
    * writes: its writes and offers, by number.
    * timers: those of each rank.
    """

    def __init__(self) -> None:
        self.body: Any = None
        self.writes: dict[int, Write] = {}
        self.forget()

    def forget(self) -> None:
        """Drop all pending work of a new or dead process.

        A replaced predecessor's writes stay, and so do reads, because other processes perform them.
        """
        self.soon: list[partial[None]] = []
        self.later: list[partial[None]] = []
        self.again: list[partial[None]] = []
        self.last: list[partial[None]] = []
        self.tried: set[str] = set()
        self.calls: list[tuple[str, int | None, str, str, Any, Callable[..., None]]] = []
        self.writes = {
            number: write if write.state == "orphan" else write._replace(state="dropped")
            for number, write in self.writes.items()
            if write.state == "orphan" or write.destination.is_read
        }
        self.timers: list[Timers] = []

    def writer_of(self, write: Write) -> Writer:
        """Return who is notified of a write's end: the holder of its aux row, or else its rank."""
        rank: Sender = self.body.ranks[write.source]
        if write.last:
            for holder in rank.rows.in_use.values():
                if holder.own == write.own and holder.target == write.destination.node:
                    return holder
        return rank

    def end_write(self, number: int, outcome: WriteOutcome) -> None:
        """Report a write as "completed", "settled" or "dropped"."""
        write = self.writes.pop(number)
        is_completed = outcome == "completed"
        # A dropped write gets this event too, although its bytes may still land.
        self.body.host.emit(WriteSettled(t=0.0, node=write.source, write=number, ok=is_completed))
        self.writer_of(write).write_ended(write.own, outcome)

    def end_offer(self, number: int, is_completed: bool = False, may_land: bool = True) -> None:
        """Report an offer as completed, or as failed and settled.

        may_land: decode's read of it has not ended.
        """
        write = self.writes.pop(number)
        # This precedes the report, or a write that the rank posts in response could get its number.
        if may_land:
            self.writes[number] = write._replace(state="dropped")
        if not is_completed:
            self.writer_of(write).write_ended(write.own, "failed")
        self.body.host.emit(WriteSettled(t=0.0, node=write.source, write=number, ok=is_completed))
        self.writer_of(write).write_ended(write.own, "completed" if is_completed else "settled")

    def normalize(self) -> None:
        """Sort the pending calls, so that states which differ only in their order are equal."""
        for waiting in filter(None, (self.soon, self.later, self.again, self.last)):
            if len(waiting) > 1:
                waiting.sort(key=name_of)
        if len(self.calls) > 1:
            self.calls.sort(key=itemgetter(2))  # By caller, so that each one's keep their order.
        if not (self.later or self.again or self.calls):
            self.tried.clear()


class State:
    """A frozen process, with a summary from which moves see what can happen without thawing it.

    Equal states are one object (``Host.intern``), so they are compared by identity.

    * soon, later, again, last: the names of its pending calls.
    * turns: those in ``soon`` that begin a scheduler's turn.
    * calls: (server, its epoch, caller, route, detail) of its HTTP requests.
    * writes: (number, write).
    * timers: (index of the rank, timer).
    * waits: how many calls in ``soon`` and ``later``, HTTP requests and writes it has.
    * nodes: the names of its ranks.
    * ended: (node, room) of every room that has ended.
    * closed: some of those; see ``_closed``.
    * is_in_collective: a rank waits for the others in a collective.
    * admitted, active: how many requests a router has dispatched, and those without a response.
    * draining, is_drained: a router is draining some engine; an engine has finished its drain.
    """

    __slots__ = (
        "_freezer",
        "_frozen",
        "active",
        "admitted",
        "again",
        "calls",
        "closed",
        "draining",
        "ended",
        "is_drained",
        "is_in_collective",
        "last",
        "later",
        "name",
        "nodes",
        "soon",
        "timers",
        "turns",
        "up",
        "waits",
        "writes",
    )

    def __init__(self, process: Process, frozen: Hashable, freezer: Freezer) -> None:
        self._frozen = frozen
        self._freezer = freezer
        self.soon = tuple(map(name_of, process.soon)) if process.soon else ()
        self.turns = _turns(process, self.soon) if process.soon else ()
        self.later = tuple(map(name_of, process.later)) if process.later else ()
        self.again = tuple(map(name_of, process.again)) if process.again else ()
        self.last = tuple(map(name_of, process.last)) if process.last else ()
        self.calls = tuple([call[:5] for call in process.calls]) if process.calls else ()
        self.writes = tuple(process.writes.items())
        running = [
            (index, each)
            for index, timers in enumerate(process.timers)
            if not timers.stopped
            for each in sorted(timers.running)
        ]
        self.timers = _interned(tuple(running))
        self.waits = (
            len(process.soon) + len(process.later) + len(process.calls) + len(process.writes)
        )

        # Each kind of body has only some of the following attributes.
        body = process.body
        self.name = str(getattr(body, "name", "R"))
        self.up = bool(getattr(body, "up", True))
        self.draining = bool(getattr(body, "draining", ()))
        self.admitted = int(getattr(body, "admitted", 0))
        self.active: tuple[Request, ...] = ()
        if hasattr(body, "active"):
            self.active = tuple([request for request, _ in body.active.values()])

        workers = getattr(body, "workers", {})
        self.nodes: tuple[str, ...] = tuple(workers)
        self.is_in_collective = False
        is_draining = False
        ended = []
        for node, worker in workers.items():
            for number, room in worker.rank.rooms.items():
                if room.local.poll in FINAL_POLLS:
                    ended.append((node, number))
            if isinstance(worker, Scheduler) and worker.collectives.is_open:
                self.is_in_collective = True
            if worker.rank.is_draining:
                is_draining = True
        self.is_drained = is_draining and body.is_drained
        self.ended = _interned(frozenset(ended))
        closed = [key for worker in workers.values() for key in _closed(worker)] if ended else ()
        self.closed = _interned(frozenset(closed))

    def thaw(self) -> Any:
        """Return a new, mutable copy of the process."""
        return self._freezer.thaw(self._frozen)


def is_turn(call: partial[None]) -> bool:
    """Return whether a pending call begins a scheduler's turn."""
    return function_of(call.func) in TURNS


def _turns(process: Process, names: tuple[str, ...]) -> tuple[str, ...]:
    """Return those of the ``names`` of a process's calls in ``soon`` that begin a turn."""
    turns = tuple(compress(names, map(is_turn, process.soon)))
    # Mostly all of them do, and then the state needs no second tuple.
    return names if len(turns) == len(names) else turns


def _closed(worker: Worker) -> list[tuple[str, int]]:
    """Return the ended rooms whose last messages cannot interleave with those of another room.

    On prefill, no other room has anything left to report. On decode, the room holds all pages, so
    no other is written.
    """
    rank = worker.rank
    if not isinstance(rank, Sender):
        has_single_holder = len(worker.kv.held) == 1 and not worker.kv.free
        if not has_single_holder:
            return []
        holders = [rank.rooms.get(number) for number, _ in rank.held]
        return [
            (rank.node, room.incarnation.room)
            for room in holders
            if room and room.local.poll == "Failed"
        ]
    unended = {
        number
        for number, (_, local) in rank.rooms.items()
        if local.poll not in FINAL_POLLS or local.outstanding
    }
    with_peers = [key[0] for key in (*rank.decodes.destinations, *rank.decodes.askers)]
    may_report = unended.intersection(with_peers)
    over = [
        number
        for number, (_, local) in rank.rooms.items()
        if local.owned and local.poll in FINAL_POLLS
    ]
    return [(rank.node, number) for number in over if may_report <= {number}]


@functools.lru_cache(maxsize=1 << 14)
def _interned(value: T) -> T:
    """Intern a value, so that states with equal values share one object and save memory."""
    return value
