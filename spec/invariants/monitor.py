"""Gives monitors their base classes, with handlers, deadlines and the history of faults."""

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

from kvpoll.spec.evidence.rendering import Evidence, Remark
from kvpoll.spec.fault_traits import kinds_with
from kvpoll.spec.invariants.coverage import Tally
from kvpoll.spec.node_name import NodeName
from kvpoll.spec.source import nearest
from kvpoll.spec.trace import (
    EVENTS,
    Admitted,
    Assigned,
    FaultBegan,
    FaultEnded,
    GivenUp,
    NodeStarted,
    NodeStopped,
    Pair,
    Stepped,
    Violated,
    covers,
    engine_of,
)
from kvpoll.spec.vocabulary import POLL_NUMBERS, REPEATED, TERMINAL_POLLS, Incarnation

LIVE_POLLS: Final[frozenset[str]] = frozenset(POLL_NUMBERS) - TERMINAL_POLLS
"""From these numbered polls, a room still has to come to an end."""

GONE: Final[frozenset[str]] = frozenset({"Absent", "Retired"})
"""In these room states, a node holds nothing that could act for the room."""

OPENING: Final = "RequestOpened"
"""Only this fact gives a room an owner.

Any other fact acts on an existing room or leaves it ownerless.
"""

REJECTION: Final = "RejectRequest"
"""With this action, a machine refuses a room that is in use or has ended."""

PAUSE: Final = "pause"
SCHEDULER_PAUSE: Final = "scheduler_pause"
PAUSES: Final = kinds_with("pauses")
"""These kinds of fault pause a node's processes (SIGSTOP), or one of their activities."""

DRAIN: Final = "drain"
"""In this kind of fault, an engine finishes its requests, exits as planned and starts again."""

DRAIN_EXIT: Final = "exit after a drain"
"""The name under which a monitor records the downtime of a drained rank."""

STALE_RESUME: Final = "stale_resume"
"""In this kind of fault, a paused engine is replaced.

It is reported as stopped, but its writes can still land.
"""

REPAIRED: Final = "repaired"
"""In this kind of fault, an `order` loses or repeats messages, and that excuses no failure."""

HELD_BACK: Final = "held_back"
"""In this kind of fault, an `order` lets time pass while it holds back all that is under way."""

RENEWALS: Final = frozenset({"KeepAliveReceived", "ProgressMade"})
"""These facts renew a timeout."""

REMEMBERED: Final = 16_384
"""A monitor remembers this many past requests, where it must recognize something that is late."""


class Bounds(NamedTuple):
    """Holds the parameters of the invariants, which ``Protocol.bounds_of`` derives from a profile.

    end_s: from admission until a request has ended on every rank (L1).
    propagate_s: until a failure has reached the other side (L2), or a wrong peer is detected (S6).
    recover_s: until a request admitted after the faults has succeeded (L4).
    step_s: the longest wait of one scheduler step (L6).
    repeats_per_s: the most repeated HTTP requests of one node to one server in any second, and
        the most messages of one node to another about one request (R3).
    ownerless_s, ownerless_rooms: how long, and how many at once, rooms may exist without being
        opened (R2).
    limit_s: the overall limit of a request whose timeouts are renewed (L1, L8).
    pulls: the pull protocol is used, which always dispatches to prefill first (S9), and has no
        rooms (L1, R1).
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
    is_real: real processes wrote the trace. A writer traces a landing only when it learns of it
        (S1), and a killed rank may lose its last events (S9).
    failing_s: how long a decode may fail every request of a prefill without reporting it (O2). 0
        sets no limit: the explorer's ranks forget what they would report.
    queue_s: how long prefill may keep a computed request whose waiting decode has stopped (L9).
    router_s: how long the router's health checks may take to show that an engine is down (O2).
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
    is_real: bool = False
    failing_s: float = 15.0
    queue_s: float = 0.0
    router_s: float = 185.0


class Cut(NamedTuple):
    """Names the nodes and links on which a fault acts.

    targets: the nodes or engines that it acts on (see ``covers``).
    peer: it acts only on their links to this node; "*" stands for all links.
    """

    targets: tuple[str, ...]
    peer: str = "*"

    def hits(self, nodes: Collection[str]) -> bool:
        """Return whether the fault acts on a request that needs these nodes and the router."""
        if not any(covers(target, node) for target in self.targets for node in nodes):
            return False
        return self.includes_router or any(covers(self.peer, node) for node in nodes)

    @property
    def includes_router(self) -> bool:
        """Return whether the fault acts on the targets' links to the router."""
        return self.peer in ("*", "R")


def with_servers(ranks: Collection[str]) -> set[str]:
    """Return these ranks, and the bootstrap servers of those that belong to prefill."""
    names = map(NodeName.parse, ranks)
    return {*ranks, *(name.bootstrap_server for name in names if name.is_prefill)}


def dummy_ranks(admitted: Admitted) -> set[str]:
    """Return the prefill ranks that are known to send no KV for a request."""
    if not admitted.writers:
        return set()
    return set(admitted.prefill).difference(*admitted.writers)


def may_refuse_room(step: Kind) -> bool:
    """Return whether decode gets a request for a room that another one has, or has had."""
    is_opening = step.fact in (OPENING, "RivalOpened")
    return step.role == "receiver" and is_opening and step.poll_before != "Absent"


def shows_prefill_first(fact: str, poll: str) -> bool:
    """Return whether this step shows prefill computing before decode has published pages.

    The router then calls the two in turn, and relays no failure between them.
    """
    return fact == "ProgressMade" and poll == "Bootstrapping"


def _handler_name(event_name: str) -> str:
    return "on_" + re.sub(r"(?<!^)(?=[A-Z])", "_", event_name).lower()


_EVENT_OF_HANDLER: Final[dict[str, type[Any]]] = {
    _handler_name(name): cls for name, cls in EVENTS.items()
}


class Kind(NamedTuple):
    """Classifies a Stepped event, so that a monitor can select the steps that it receives.

    is_foreign: the step's fact was meant for another incarnation than the room's.
    """

    role: str
    fact: str
    poll_before: str
    poll_after: str
    is_foreign: bool = False

    @property
    def changes_poll(self) -> bool:
        """Return whether the room's poll differs after the step."""
        return self.poll_before != self.poll_after

    @property
    def was_live(self) -> bool:
        """Return whether the room was open, and had not ended, before the step."""
        return self.poll_before in LIVE_POLLS

    @property
    def is_live(self) -> bool:
        """Return whether the room is open, and has not ended, after the step."""
        return self.poll_after in LIVE_POLLS

    @property
    def creates_or_clears(self) -> bool:
        """Return whether the step creates or clears a room.

        The expiry of a tombstone does neither.
        """
        if self.poll_before == "Retired" and self.poll_after == "Absent":
            return False
        return self.changes_poll and (self.poll_before in GONE or self.poll_after in GONE)


_names: Final[Callable[[Stepped], tuple[Any, ...]]] = attrgetter(*Kind._fields[:4])


def kind_of(step: Stepped) -> tuple[Any, ...]:
    """Return the fields of the step's ``Kind`` as a plain tuple, which is quicker to build."""
    addressed = step.fact_incarnation
    if addressed is step.incarnation or addressed == step.incarnation:
        return _names(step)
    return (*_names(step), True)


class Monitor:
    """Checks one invariant, which the docstring of each subclass states exactly.

    Define ``on_write_posted(event)`` to handle WritePosted, and so on, set up state in ``begin``,
    and call ``violate``. ``on_stepped`` receives only the kinds of steps that ``heeds`` accepts.

    due: the earliest deadline, or inf. ``advance(t)`` must be called as soon as t is later.
    """

    invariant: ClassVar[str]
    handles: ClassVar[dict[type[Any], str]] = {}
    due: float = math.inf
    _tally: Tally = Tally()

    def __init_subclass__(cls) -> None:
        """Find the handlers by name. Raises TypeError for a misspelt one, which would not run."""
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
        """Store the callbacks, and call ``begin``.

        report: receives each violation.
        wake: receives the new ``due`` when that has become earlier.
        """
        self.bounds = bounds
        self._report = report
        self._wake = wake
        self.begin()

    def report_to(self, tally: Tally) -> None:
        """Set where a built-in monitor counts what it checks and exempts."""
        self._tally = tally

    def begin(self) -> None:
        """Set up the monitor's own state."""

    @staticmethod
    def heeds(step: Kind) -> bool:
        """Return whether ``on_stepped`` wants steps of this kind. The answer is cached."""
        return True

    @classmethod
    def hears(cls, event: Any) -> bool:
        """Return whether this monitor handles the event."""
        if type(event) not in cls.handles:
            return False
        return type(event) is not Stepped or cls.heeds(Kind(*kind_of(event)))

    def violate(self, t: float, node: str, pair: Pair | None, text: Evidence | str) -> None:
        """Report that the invariant does not hold at ``t`` on ``node``. text: what was observed."""
        evidence = text if isinstance(text, Evidence) else Remark(str(text))
        self._report(Violated(t, node, self.invariant, pair, "").with_evidence(evidence))

    def advance(self, t: float) -> None:
        """Check the deadlines before ``t``. All earlier events have been delivered."""

    def finish(self, t: float) -> None:
        """Check the deadlines up to and including ``t``, where the trace ends."""


class TimedMonitor(Monitor, ABC):
    """Checks one constant time bound, so its deadlines form a queue.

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
        """Add a deadline that may precede others in the queue. Only ``lapse`` may call this."""
        insort(self._deadlines, (deadline, expected), key=itemgetter(0))

    @abstractmethod
    def lapse(self, deadline: float, expected: Any) -> None:
        """Handle a deadline that has passed, and report it if ``expected`` has not happened."""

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
    """Follows requests across ranks by the router's id, even where each rank counts attempts."""

    _repeated: frozenset[Pair] = frozenset()

    def __init__(self, *arguments: Any) -> None:
        self._requests: Recent[tuple[str, Incarnation], Pair] = Recent()
        super().__init__(*arguments)

    def on_assigned(self, event: Assigned) -> None:
        """Note which request a rank's attempt number stands for."""
        if event.incarnation.pair == event.request:
            self._requests.pop((event.node, event.incarnation), None)
        else:
            self._requests.remember((event.node, event.incarnation), event.request)

    def on_given_up(self, event: GivenUp) -> None:
        """Note a request of which the router has repeated a leg. Both legs have the same id."""
        if event.cause == REPEATED:
            self._repeated |= {event.pair}

    def request_of(self, node: str, incarnation: Incarnation) -> Pair:
        """Return the router's (room, attempt) for what a rank calls ``incarnation``.

        The handlers of the most frequent events skip this call while ``_requests`` is empty, for
        speed.
        """
        if not self._requests:
            return incarnation.pair
        return self._requests.get((node, incarnation), incarnation.pair)


class OutageMonitor(Monitor):
    """Tracks when nodes were down, paused or cut off, so that a monitor can excuse them."""

    def __init__(self, *arguments: Any) -> None:
        self._pauses: set[tuple[str, str]] = set()
        # By node and fault: what the fault cuts off, and when it ended (inf while it lasts).
        self._cut_t: dict[tuple[str, str], tuple[Cut, float]] = {}
        self._resumed_t: dict[str, float] = {}
        self._down: set[str] = set()
        self._stopped_at: dict[str, float] = {}
        self._draining: set[str] = set()
        super().__init__(*arguments)

    def on_node_stopped(self, event: NodeStopped) -> None:
        """Record that a node is down. A drain cuts its ranks off only from their exit on."""
        self._down.add(event.node)
        self._stopped_at[event.node] = event.t
        if engine_of(event.node) in self._draining:
            self._cut_t[event.node, DRAIN_EXIT] = Cut((event.node,)), math.inf

    def on_fault_began(self, event: FaultBegan) -> None:
        """Record a pause or a cut. A paused process receives nothing, and its peers cannot know
        that.
        """
        if event.kind in PAUSES:
            self._pauses.add((event.node, event.fault))
        if event.kind == DRAIN and self.bounds.has_clock:
            self._draining.add(engine_of(event.node))
        if event.severs:
            cut = Cut((event.peer,), "R") if event.node == "R" else Cut(event.severs, event.peer)
            self._cut_t[event.node, event.fault] = cut, math.inf

    def on_fault_ended(self, event: FaultEnded) -> None:
        """Record the end of a pause or a cut, after which the node is late with its work."""
        if (event.node, event.fault) in self._pauses:
            self._pauses.discard((event.node, event.fault))
            self._resumed_t[event.node] = event.t
        self._cut_t = {
            key: (cut, event.t if key == (event.node, event.fault) else end_t)
            for key, (cut, end_t) in self._cut_t.items()
            if end_t > event.t - self.bounds.end_s
        }

    def cut_off_until(self, nodes: Collection[str], from_router: bool = False) -> float:
        """Return when the last fault ended that cut these nodes off from each other.

        The result is inf while such a fault lasts, and -inf if there was none.

        from_router: count only the faults that cut them off from the router.
        """
        latest_t = -math.inf
        for cut, end_t in self._cut_t.values():
            if (cut.includes_router or not from_router) and cut.hits(nodes):
                latest_t = max(latest_t, end_t)
        return latest_t

    def on_node_started(self, event: NodeStarted) -> None:
        """Record that a node is up again."""
        self._down.discard(event.node)
        self._draining.discard(engine_of(event.node))
        if (event.node, DRAIN_EXIT) in self._cut_t:
            cut, end_t = self._cut_t[event.node, DRAIN_EXIT]
            self._cut_t[event.node, DRAIN_EXIT] = cut, min(end_t, event.t)

    def stopped_at(self, node: str) -> float:
        """Return the time at which the node last stopped, or -inf."""
        return self._stopped_at.get(node, -math.inf)

    def was_paused(self, node: str, since: float) -> bool:
        """Return whether ``node``, or a rank of it, has been paused at or after ``since``."""
        paused = [name for name, _ in self._pauses]
        paused += [name for name, t in self._resumed_t.items() if t >= since]
        return any(covers(name, node) or covers(node, name) for name in paused)

    def excuse(self, node: str, since: float) -> bool:
        """Return whether ``node`` is down, or has died at or after ``since``."""
        return node in self._down or self.stopped_at(node) >= since


Key = TypeVar("Key")
Value = TypeVar("Value")


class Recent(dict[Key, Value]):
    """Evicts its oldest eighth when ``remember`` passes the limit, and is otherwise a
    dictionary.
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
    """Return whether a change of poll ends the room. Absent ends only a room that was opened."""
    after = step.poll_after
    if after == "Absent":
        return step.poll_before in POLL_NUMBERS
    return after not in LIVE_POLLS and after != "Announced"
