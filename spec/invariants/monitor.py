"""The base classes of monitors: handlers found by name, deadlines, bounded history, and excuses for
dead nodes.
"""

from __future__ import annotations

import math
import re
from abc import ABC, abstractmethod
from bisect import insort
from collections import deque
from collections.abc import Callable, Collection
from itertools import islice
from operator import attrgetter, itemgetter
from typing import Any, ClassVar, Final, NamedTuple, TypeVar

from kvpoll.spec.fault_traits import kinds_with
from kvpoll.spec.invariants.coverage import Tally
from kvpoll.spec.source import nearest
from kvpoll.spec.trace import (
    EVENTS,
    Assigned,
    FaultBegan,
    FaultEnded,
    NodeStarted,
    NodeStopped,
    Pair,
    Stepped,
    Violated,
    covers,
    engine_of,
)
from kvpoll.spec.vocabulary import POLL_NUMBERS, TERMINAL_POLLS, Incarnation

LIVE_POLLS: Final[frozenset[str]] = frozenset(POLL_NUMBERS) - TERMINAL_POLLS
"""The numbered polls from which a room still has to come to an end."""

GONE: Final[frozenset[str]] = frozenset({"Absent", "Retired"})
"""Room states in which a node holds nothing that could act for the room."""

OPENING: Final = "RequestOpened"
"""The only fact that gives a room an owner. Any other fact acts on an existing room or leaves it
ownerless.
"""

REJECTION: Final = "RejectRequest"
"""The action with which a machine refuses a room that is in use or has ended."""

PAUSE: Final = "pause"
SCHEDULER_PAUSE: Final = "scheduler_pause"
PAUSES: Final = kinds_with("pauses")
"""Kinds of the faults that pause the processes of a node (SIGSTOP), or one of their activities, for
a while.
"""

DRAIN: Final = "drain"
"""Kind of the fault in which an engine finishes its requests, exits as planned and starts again."""

STALE_RESUME: Final = "stale_resume"
"""Kind of the fault in which a paused engine is replaced. It is reported as stopped, but its writes
can still land.
"""

HELD_BACK: Final = "held_back"
"""Kind of the fault in which an `order` lets time pass while it holds back everything that is under
way.
"""

RENEWALS: Final = frozenset({"KeepAliveReceived", "ProgressMade"})
"""Facts that renew a timeout."""

REMEMBERED: Final = 16_384
"""How many past requests a monitor remembers where it must recognise something that comes late."""


class Bounds(NamedTuple):
    """The time bounds, in seconds, and other parameters of the invariants. See
    ``Protocol.bounds_of``.

    end_s: from admission until a request has ended on every rank (L1).
    propagate_s: until a failure has reached the other side (L2), or a wrong peer is detected (S6).
    recover_s: until a request admitted after the faults has succeeded (L4).
    step_s: the longest wait of one scheduler step (L6).
    repeats_per_s: the most repeated HTTP requests of one node to one server in any second (R3).
    ownerless_s, ownerless_rooms: how long, and how many at once, rooms may exist without being
        opened (R2).
    limit_s: the overall limit of a request whose timeouts are renewed (L1, L8).
    pulls: the pull protocol is used, which always dispatches to prefill first (S9).
    stall_s: the longest that a request waits only for messages (L9), and keeps pages after its
        response (R1).
    engine_stall_s: how long keep-alives may renew a request whose scheduler is paused (L1); 0 is no
        limit.
    heartbeat_s: how long a lost message may go unnoticed (L2).
    reuses_rooms: two requests may have the same room (S9).
    has_clock: false in the explorer, where no keep-alive is sent and no fault lies far in the past
        (L2, L8).
    isolates: a fault excuses only the requests that it hits (L8). If false, it excuses all later
        ones too.
    failover_s: how long prefill waits for another replica after a draining decode has rejected a
        leg (L2).
    """

    end_s: float
    propagate_s: float
    recover_s: float
    step_s: float
    repeats_per_s: float
    ownerless_s: float
    ownerless_rooms: int
    limit_s: float = 0.0
    pulls: bool = False
    stall_s: float = 10.0
    engine_stall_s: float = 0.0
    heartbeat_s: float = 2.0
    reuses_rooms: bool = True
    has_clock: bool = True
    isolates: bool = True
    failover_s: float = 0.0


class Cut(NamedTuple):
    """Where a fault acts: on these targets (see ``covers``), and with a peer only on their links to
    it.
    """

    targets: tuple[str, ...]
    peer: str = "*"

    def hits(self, nodes: Collection[str]) -> bool:
        """Does it act on a request that needs these nodes, and the router?"""
        ends = [self.targets] if self.peer in ("*", "R") else [self.targets, (self.peer,)]
        return all(any(covers(target, node) for target in end for node in nodes) for end in ends)


def with_servers(ranks: Collection[str]) -> set[str]:
    """These ranks, and the bootstrap servers of those that belong to prefill."""
    return {*ranks, *("B" + engine_of(rank)[1:] for rank in ranks if rank.startswith("P"))}


def shows_prefill_first(fact: str, poll: str) -> bool:
    """Does a prefill compute a prompt before decode has published? Then no router relays failures
    between the two.
    """
    return fact == "ProgressMade" and poll == "Bootstrapping"


def _handler_name(event_name: str) -> str:
    return "on_" + re.sub(r"(?<!^)(?=[A-Z])", "_", event_name).lower()


_EVENT_OF_HANDLER: Final[dict[str, type[Any]]] = {
    _handler_name(name): cls for name, cls in EVENTS.items()
}


class Kind(NamedTuple):
    """The kind of a Stepped event, by which a monitor selects the steps that it receives.

    is_foreign: the step's fact was meant for another incarnation than the room's.
    """

    role: str
    fact: str
    poll_before: str
    poll_after: str
    is_foreign: bool = False


_names: Final[Callable[[Stepped], tuple[Any, ...]]] = attrgetter(*Kind._fields[:4])


def kind_of(step: Stepped) -> tuple[Any, ...]:
    """The fields of its ``Kind``."""
    meant, own = step.fact_incarnation, step.incarnation
    return _names(step) if meant is own or meant == own else (*_names(step), True)


class Monitor:
    """The base class of the checker of one invariant. A subclass's docstring states the invariant
    exactly.

    Define ``on_write_posted(event)`` to handle WritePosted, and so on, set up state in ``begin``,
    and call ``violate``. ``on_stepped`` receives only the kinds of steps that ``heeds`` accepts.

    due: the earliest deadline, or inf. ``advance(t)`` must be called as soon as t is later.
    """

    invariant: ClassVar[str]
    handles: ClassVar[dict[type[Any], str]] = {}
    due: float = math.inf
    _tally: Tally = Tally()

    def __init_subclass__(cls) -> None:
        """Find the handlers by name. Raises TypeError for one that names no event, which would
        never run.
        """
        super().__init_subclass__()
        names = [name for name in dir(cls) if name.startswith("on_")]
        for name in names:
            if name not in _EVENT_OF_HANDLER:
                raise TypeError(
                    f"{cls.__name__}.{name} handles no event{nearest(name, _EVENT_OF_HANDLER)}"
                )
        cls.handles = {_EVENT_OF_HANDLER[name]: name for name in names}

    def __init__(
        self, bounds: Bounds, report: Callable[[Violated], None], wake: Callable[[float], None]
    ) -> None:
        """report: receives each violation. wake: called with the new ``due`` when it has become
        earlier.
        """
        self.bounds = bounds
        self._report = report
        self._wake = wake
        self.begin()

    def report_to(self, tally: Tally) -> None:
        """Report to ``tally`` what is checked and exempted from now on. Only the built-in monitors
        do.
        """
        self._tally = tally

    def begin(self) -> None:
        """Set up the monitor's own state."""

    @staticmethod
    def heeds(step: Kind) -> bool:
        """Can a step of this kind concern the invariant?"""
        return True

    @classmethod
    def hears(cls, event: Any) -> bool:
        """Whether this monitor handles the event."""
        return type(event) in cls.handles and (
            type(event) is not Stepped or cls.heeds(Kind(*kind_of(event)))
        )

    def violate(self, t: float, node: str, pair: Pair | None, text: str) -> None:
        """Report that the invariant does not hold at ``t`` on ``node``."""
        self._report(Violated(t, node, self.invariant, pair, text))

    def advance(self, t: float) -> None:
        """Check the deadlines before ``t``. All earlier events have been delivered."""

    def finish(self, t: float) -> None:
        """Check the deadlines up to and including ``t``, where the trace ends."""


class TimedMonitor(Monitor, ABC):
    """A monitor with one constant bound, so that its deadlines come due in the order in which they
    were made.

    A deadline may be met exactly on time: it lapses when time has passed it, or when the trace ends
    on it.
    """

    def __init__(self, *arguments: Any) -> None:
        self._deadlines: deque[tuple[float, Any]] = deque()
        super().__init__(*arguments)

    def expect(self, deadline: float, expected: Any) -> None:
        """Have ``lapse(deadline, expected)`` called once time has passed ``deadline``."""
        self._deadlines.append((deadline, expected))
        if deadline < self.due:
            self.due = deadline
            self._wake(deadline)

    def expect_sooner(self, deadline: float, expected: Any) -> None:
        """As ``expect``, from ``lapse``, for a deadline that may come before those that were made
        earlier.
        """
        insort(self._deadlines, (deadline, expected), key=itemgetter(0))

    @abstractmethod
    def lapse(self, deadline: float, expected: Any) -> None:
        """Called when a deadline has passed. Report a violation if ``expected`` has
        not happened.
        """

    def advance(self, t: float) -> None:
        """Let every deadline before ``t`` lapse."""
        deadlines = self._deadlines
        while deadlines and deadlines[0][0] < t:
            self.lapse(*deadlines.popleft())
        self.due = deadlines[0][0] if deadlines else math.inf

    def finish(self, t: float) -> None:
        """Let every deadline up to and including ``t`` lapse. Later ones are not violations."""
        self.advance(math.nextafter(t, math.inf))


class RequestMonitor(Monitor):
    """A monitor that follows requests across ranks by the router's id, even where each rank counts
    attempts itself.
    """

    def __init__(self, *arguments: Any) -> None:
        self._requests: Recent[tuple[str, Incarnation], Pair] = Recent()
        super().__init__(*arguments)

    def on_assigned(self, event: Assigned) -> None:
        """Note which request a rank's attempt number stands for."""
        if event.incarnation.pair == event.request:
            self._requests.pop((event.node, event.incarnation), None)
        else:
            self._requests.remember((event.node, event.incarnation), event.request)

    def request_of(self, node: str, incarnation: Incarnation) -> Pair:
        """The router's (room, attempt) of what a rank calls ``incarnation``.

        The handlers of the most frequent events skip this call while ``_requests`` is empty, for
        speed.
        """
        return (
            self._requests.get((node, incarnation), incarnation.pair)
            if self._requests
            else incarnation.pair
        )


class MortalMonitor(Monitor):
    """A monitor that tracks which nodes were down, paused or cut off, and when, so that it can
    excuse them.
    """

    def __init__(self, *arguments: Any) -> None:
        self._pauses: set[tuple[str, str]] = set()
        # the faults that sever, and when each has ended
        self._cut_t: dict[tuple[str, str], tuple[Cut, float]] = {}
        self._went_on_t: dict[str, float] = {}
        self._down: set[str] = set()
        self._stopped_at: dict[str, float] = {}
        super().__init__(*arguments)

    def on_node_stopped(self, event: NodeStopped) -> None:
        """Record that a node is down."""
        self._down.add(event.node)
        self._stopped_at[event.node] = event.t

    def on_fault_began(self, event: FaultBegan) -> None:
        """Record a pause or a cut. A paused process receives nothing, and its peers cannot know
        that.
        """
        if event.kind in PAUSES:
            self._pauses.add((event.node, event.fault))
        if event.severs:
            cut = Cut((event.peer,), "R") if event.node == "R" else Cut(event.severs, event.peer)
            self._cut_t[event.node, event.fault] = cut, math.inf

    def on_fault_ended(self, event: FaultEnded) -> None:
        """Record the end of a pause or a cut, after which the node is late with its work."""
        if (event.node, event.fault) in self._pauses:
            self._pauses.discard((event.node, event.fault))
            self._went_on_t[event.node] = event.t
        self._cut_t = {
            key: (cut, event.t if key == (event.node, event.fault) else end_t)
            for key, (cut, end_t) in self._cut_t.items()
            if end_t > event.t - self.bounds.end_s
        }

    def cut_off_until(self, nodes: Collection[str], from_router: bool = False) -> float:
        """When a fault has last cut these nodes off from each other, or from the router: inf if it
        still does.
        """
        cuts = [
            each for each in self._cut_t.values() if not from_router or each[0].peer in ("*", "R")
        ]
        return max([end_t for cut, end_t in cuts if cut.hits(nodes)], default=-math.inf)

    def on_node_started(self, event: NodeStarted) -> None:
        """Record that a node is up again."""
        self._down.discard(event.node)

    def stopped_at(self, node: str) -> float:
        """The time at which the node last stopped, or -inf."""
        return self._stopped_at.get(node, -math.inf)

    def stood_still(self, node: str, since: float) -> bool:
        """Has ``node``, or a rank of it, been paused at or after ``since``?"""
        paused = [name for name, _ in self._pauses] + [
            name for name, t in self._went_on_t.items() if t >= since
        ]
        return any(covers(name, node) or covers(node, name) for name in paused)

    def excuse(self, node: str, since: float) -> bool:
        """Is ``node`` down, or has it died at or after ``since``?"""
        return node in self._down or self.stopped_at(node) >= since


Key = TypeVar("Key")
Value = TypeVar("Value")


class Recent(dict[Key, Value]):
    """A bounded dictionary. When ``remember`` exceeds the limit, the oldest eighth of the entries
    is evicted.
    """

    def __init__(self, limit: int = REMEMBERED) -> None:
        super().__init__()
        self._limit = limit

    def remember(self, key: Key, value: Value) -> None:
        """Set an entry, and evict the oldest ones if the limit is exceeded."""
        self[key] = value
        if len(self) > self._limit:
            for oldest in [*islice(self, 1 + self._limit // 8)]:
                del self[oldest]


def ends(step: Stepped | Kind) -> bool:
    """Does this change of poll end the room: Success, Failed, Retired, or Absent once it was
    opened?
    """
    after = step.poll_after
    if after == "Absent":
        return step.poll_before in POLL_NUMBERS
    return after not in LIVE_POLLS and after != "Announced"


SAID: Final = re.compile(r"room (\d+) \(attempt (\d+)\)")
"""Matches what ``said`` returns."""


def pairs_in(text: str) -> list[Pair]:
    """Return the pairs that the text of a violation names."""
    return [(int(room), int(attempt)) for room, attempt in SAID.findall(text)]


def said(pair: Pair) -> str:
    """Format a pair for the text of a violation."""
    return f"room {pair[0]} (attempt {pair[1]})"
