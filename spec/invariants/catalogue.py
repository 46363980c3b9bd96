"""Declares each invariant, with all that the tools need to know about it."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import KW_ONLY, dataclass
from enum import Enum, IntEnum, auto
from typing import Any, Final, Literal

from kvpoll.spec.invariants.cycles import NoCycle
from kvpoll.spec.invariants.disconnect import ClientLeaves
from kvpoll.spec.invariants.isolation import Isolated, Served
from kvpoll.spec.invariants.leak import BoundedMaps, QuiesceZero
from kvpoll.spec.invariants.liveness import (
    BoundedEnd,
    HonestTimer,
    NonBlocking,
    ReaperFree,
    Recover,
)
from kvpoll.spec.invariants.memory import CompleteSuccess, Conservation, PageLifetime, ProducerReady
from kvpoll.spec.invariants.monitor import Monitor
from kvpoll.spec.invariants.observability import HealthTruth, MetricTruth
from kvpoll.spec.invariants.progress import NoStall
from kvpoll.spec.invariants.propagate import Propagate
from kvpoll.spec.invariants.ranks import RankAgreement, RightPeer
from kvpoll.spec.invariants.rates import RetryBudget
from kvpoll.spec.invariants.result import Containment, TruthfulResult
from kvpoll.spec.invariants.retries import RoomRecovers
from kvpoll.spec.invariants.rooms import Generation, NoResurrection, RoomUnique, StickyTerminal

Klass = Literal["safety", "liveness", "leak", "observability"]


class Severity(IntEnum):
    """Orders what a violation does to a deployment, the worst first."""

    WRONG_KV = auto()
    LATE_WRITE = auto()
    CRASH = auto()
    DIVERGENCE = auto()
    HANG = auto()
    OUTAGE = auto()
    LEAK = auto()
    SLOW_FAILURE = auto()
    NEEDLESS_FAILURE = auto()
    OTHER = auto()


class Observer(Enum):
    """Names a checker that sees only some events. A whole trace shows every invariant."""

    ONE_RANK = auto()
    """The trace of one rank."""
    BOTH_SIDES = auto()
    """The traces of prefill and decode without the router's. They show ONE_RANK's too."""
    SERVING_RANK = auto()
    """A rank in monitored mode, while it serves."""
    PUSH_RECORDING = auto()
    """A watched SGLang. A recording can show no time bound."""
    PULL_RECORDING = auto()
    """A watched vLLM."""
    FUZZED_RANKS = auto()
    """A driver of the fuzzer that is none of the following."""
    FUZZED_BACKEND = auto()
    """The fuzzer's driver for a backend of SGLang, without schedulers."""
    FUZZED_ENGINES = auto()
    """Any of its drivers for whole engines."""
    FUZZED_SGLANG = auto()
    """That for SGLang, in addition."""
    FUZZED_VLLM = auto()
    """That for vLLM, in addition."""


class TimeTrait(Enum):
    """Names a way in which an invariant depends on time, which limits what the explorer shows."""

    BOUNDED = auto()
    """It has a time bound. Without a clock, it only says that something happens in the end."""
    PROMPT = auto()
    """That bound is seconds, so it must hold without any deadline passing, or another fault."""
    STALLS = auto()
    """Where it breaks, a request waits until a retry or a deadline ends it."""
    RETRIES = auto()
    """A rank can miss its bound while it waits for a retry or a heartbeat."""
    TOMBSTONES = auto()
    """It depends on whether an ended room is still remembered."""
    RECENT_FAULTS = auto()
    """It forbids a failure. Without a clock, a fault excuses every failure after it."""
    PROBES = auto()
    """It needs a request on each replica after the faults have ended."""


@dataclass(frozen=True, slots=True)
class Invariant:
    """States one property that every run must have.

    id, name: such as "S1" and "page-lifetime".
    klass: "safety", "liveness", "leak" or "observability".
    monitor: the class that checks it.
    sentence: what it requires.
    waits_for: what a run needs for the check to apply, or None if it applies to every run.
    origin: for a user's own invariant, the file that defines it.
    forbids_event: its events are not meant to occur, so it holds even if it is never called.
    symptom: a clause in plain words that is true of every violation. A user's invariant has none.
    title: what a violation means to an engine's maintainer, if the fuzzer can find one.
    severity: orders the fuzzer's findings.
    observers: those that can check it, although they see only some events.
    time_traits: how it depends on time.
    needs_clock: why the explorer cannot run its monitor, if it cannot.
    needs_run: why the explorer's monitor checks only a part of it, if it does.
    """

    id: str
    name: str
    klass: Klass
    monitor: type[Monitor] | None
    sentence: str
    waits_for: str | None = None
    origin: str | None = None
    forbids_event: bool = False
    _: KW_ONLY
    symptom: str = ""
    title: str = ""
    severity: Severity = Severity.OTHER
    observers: tuple[Observer, ...] = ()
    time_traits: tuple[TimeTrait, ...] = ()
    needs_clock: str = ""
    needs_run: str = ""

    @property
    def label(self) -> str:
        """The id and the name. A user's own invariant has one word for both."""
        return self.id if self.id == self.name else f"{self.id} {self.name}"


def built_in(
    *,
    symptom: str,
    severity: Severity,
    observers: Iterable[Observer],
    time_traits: Iterable[TimeTrait],
    **fields: Any,
) -> Invariant:
    """Declare an invariant. A default for these fields would leave it unchecked somewhere."""
    return Invariant(
        symptom=symptom,
        severity=severity,
        observers=tuple(observers),
        time_traits=tuple(time_traits),
        **fields,
    )


_BUILT_IN: Final = (
    built_in(
        id="S1",
        name="page-lifetime",
        klass="safety",
        monitor=PageLifetime,
        sentence="A page is never freed or given to a new owner while a write can still reach it.",
        symptom="a KV page was freed while a write or read of it could still be in flight",
        title="a transfer writes to KV memory that has been freed",
        severity=Severity.LATE_WRITE,
        observers=[
            Observer.BOTH_SIDES,
            Observer.SERVING_RANK,
            Observer.PUSH_RECORDING,
            Observer.PULL_RECORDING,
            Observer.FUZZED_ENGINES,
        ],
        time_traits=[],
    ),
    built_in(
        id="S2",
        name="generation",
        klass="safety",
        monitor=Generation,
        sentence="Every message, timer and completion acts only on the incarnation that caused it.",
        symptom="a stale message, timer or completion affected another request",
        severity=Severity.OTHER,
        observers=[Observer.ONE_RANK, Observer.SERVING_RANK],
        time_traits=[TimeTrait.TOMBSTONES],
    ),
    built_in(
        id="S3",
        name="sticky-terminal",
        klass="safety",
        monitor=StickyTerminal,
        sentence=(
            "After Success or Failed no event changes a room's state; states never move backwards."
        ),
        symptom="a request moved backwards or out of a final state",
        title="a request's KVPoll leaves a final state",
        severity=Severity.OTHER,
        observers=[
            Observer.ONE_RANK,
            Observer.SERVING_RANK,
            Observer.FUZZED_RANKS,
            Observer.FUZZED_BACKEND,
            Observer.FUZZED_SGLANG,
        ],
        time_traits=[],
    ),
    built_in(
        id="S4",
        name="no-resurrection",
        klass="safety",
        monitor=NoResurrection,
        sentence="After a room is cleared nothing re-creates its state unless a new incarnation is "
        "opened.",
        symptom="a late event re-created a request that was already cleared",
        title="a late message brings back a room that has been cleared",
        severity=Severity.OTHER,
        observers=[
            Observer.ONE_RANK,
            Observer.SERVING_RANK,
            Observer.PUSH_RECORDING,
            Observer.FUZZED_BACKEND,
            Observer.FUZZED_SGLANG,
        ],
        time_traits=[TimeTrait.TOMBSTONES],
    ),
    built_in(
        id="S5",
        name="complete-success",
        klass="safety",
        monitor=CompleteSuccess,
        sentence="Decode commits a request only if all required ranks have "
        "written and the right one "
        "filled the aux row.",
        symptom="decode accepted a KV cache that was incomplete or not its own",
        title="the model reads wrong KV",
        severity=Severity.WRONG_KV,
        observers=[
            Observer.SERVING_RANK,
            Observer.PULL_RECORDING,
            Observer.FUZZED_BACKEND,
            Observer.FUZZED_ENGINES,
        ],
        time_traits=[],
    ),
    built_in(
        id="S6",
        name="right-peer",
        klass="safety",
        monitor=RightPeer,
        sentence="Decode does not keep waiting on a prefill rank, or an epoch of it, "
        "that is not running its request.",
        symptom="decode waited on a prefill rank that was not running its request",
        title="a room without a request is never removed",
        severity=Severity.OTHER,
        observers=[Observer.FUZZED_BACKEND, Observer.FUZZED_SGLANG],
        time_traits=[TimeTrait.BOUNDED, TimeTrait.PROMPT, TimeTrait.STALLS],
    ),
    built_in(
        id="S7",
        name="rank-agreement",
        klass="safety",
        monitor=RankAgreement,
        sentence=(
            "Ranks of one group apply the same ordered decisions and enter the same collectives."
        ),
        symptom="ranks of one group made different scheduling decisions",
        title="ranks enter different collectives",
        severity=Severity.DIVERGENCE,
        observers=[Observer.FUZZED_SGLANG],
        time_traits=[],
    ),
    built_in(
        id="S8",
        name="conservation",
        klass="safety",
        monitor=Conservation,
        sentence="In every pool, free plus held pages equal the total; "
        "every holder releases exactly once.",
        symptom="pages were lost, double-allocated or released by the wrong owner",
        severity=Severity.OTHER,
        observers=[Observer.ONE_RANK, Observer.SERVING_RANK],
        time_traits=[],
    ),
    built_in(
        id="S9",
        name="truthful-result",
        klass="safety",
        monitor=TruthfulResult,
        sentence="A client gets success only if both sides succeeded; "
        "otherwise it gets the first cause of the failure.",
        symptom="a client got a false success or the wrong failure cause",
        severity=Severity.OTHER,
        observers=[],
        time_traits=[TimeTrait.BOUNDED],
    ),
    built_in(
        id="S10",
        name="containment",
        klass="safety",
        monitor=Containment,
        sentence=(
            "One request's error or one bad message changes no other request and stops no loop."
        ),
        symptom="an illegal event was raised or a scheduler loop stopped",
        title="an exception is not handled",
        severity=Severity.CRASH,
        observers=[
            Observer.ONE_RANK,
            Observer.SERVING_RANK,
            Observer.PUSH_RECORDING,
            Observer.FUZZED_RANKS,
            Observer.FUZZED_BACKEND,
            Observer.FUZZED_ENGINES,
        ],
        time_traits=[],
    ),
    built_in(
        id="S11",
        name="producer-ready",
        klass="safety",
        monitor=ProducerReady,
        sentence=(
            "The transport reads a chunk only after the computation that writes it has finished."
        ),
        symptom="KV pages were sent before they were computed",
        severity=Severity.OTHER,
        observers=[Observer.SERVING_RANK],
        time_traits=[],
    ),
    built_in(
        id="S12",
        name="room-unique",
        klass="safety",
        monitor=RoomUnique,
        sentence="At most one incarnation of a room is live on a node; a second one is rejected.",
        symptom="two live requests shared one room number",
        title="two requests are admitted with one bootstrap_room",
        severity=Severity.OTHER,
        observers=[
            Observer.ONE_RANK,
            Observer.SERVING_RANK,
            Observer.PUSH_RECORDING,
            Observer.FUZZED_BACKEND,
            Observer.FUZZED_SGLANG,
        ],
        time_traits=[TimeTrait.TOMBSTONES],
    ),
    built_in(
        id="L1",
        name="bounded-end",
        klass="liveness",
        monitor=BoundedEnd,
        sentence=(
            "Every admitted request ends on every rank, and for its client, within a stated bound."
        ),
        symptom="a request hung past its time limit",
        title="a request never ends",
        severity=Severity.HANG,
        observers=[Observer.FUZZED_RANKS, Observer.FUZZED_BACKEND, Observer.FUZZED_ENGINES],
        time_traits=[TimeTrait.BOUNDED, TimeTrait.STALLS],
    ),
    built_in(
        id="L2",
        name="propagate",
        klass="liveness",
        monitor=Propagate,
        sentence="If one side fails and the link is up, the other side ends promptly, "
        "not at its own timeout.",
        symptom="one side failed and the other kept waiting",
        title="a failure does not reach the other side",
        severity=Severity.SLOW_FAILURE,
        observers=[
            Observer.BOTH_SIDES,
            Observer.FUZZED_RANKS,
            Observer.FUZZED_BACKEND,
            Observer.FUZZED_SGLANG,
            Observer.FUZZED_VLLM,
        ],
        time_traits=[TimeTrait.BOUNDED, TimeTrait.PROMPT, TimeTrait.STALLS],
    ),
    built_in(
        id="L3",
        name="no-cycle",
        klass="liveness",
        monitor=NoCycle,
        sentence="No cycle of waits for pages, slots, "
        "credits or messages is broken only by a long timer.",
        waits_for="optimistic prefill or another engine mechanism; the plain schedulers never hold "
        "pages on one side while they wait for pages on the other, so they trace no waits",
        symptom="requests deadlocked on each other's resources",
        severity=Severity.OTHER,
        observers=[],
        time_traits=[],
    ),
    built_in(
        id="L4",
        name="recover",
        klass="liveness",
        monitor=Recover,
        sentence="After faults have stopped and restarts are done, new requests succeed within a "
        "bound, with KV from prefill.",
        symptom="new requests still failed, hung or got no KV after the faults had stopped",
        title="later requests keep failing",
        severity=Severity.OUTAGE,
        observers=[Observer.FUZZED_RANKS, Observer.FUZZED_BACKEND, Observer.FUZZED_ENGINES],
        time_traits=[TimeTrait.BOUNDED, TimeTrait.STALLS, TimeTrait.PROBES],
    ),
    built_in(
        id="L5",
        name="reaper-free",
        klass="liveness",
        monitor=ReaperFree,
        sentence="Cleanup needs neither new traffic nor the resource it frees, "
        "and unexpired entries do not block it.",
        symptom="expired entries were not cleaned up",
        severity=Severity.OTHER,
        observers=[Observer.ONE_RANK],
        time_traits=[],
        needs_clock="overdue timers need a clock",
    ),
    built_in(
        id="L6",
        name="non-blocking",
        klass="liveness",
        monitor=NonBlocking,
        sentence="One scheduler step has a bounded duration whatever a peer does.",
        symptom="the scheduler blocked while waiting for a peer",
        title="a scheduler step blocks",
        severity=Severity.OTHER,
        observers=[
            Observer.ONE_RANK,
            Observer.SERVING_RANK,
            Observer.FUZZED_BACKEND,
            Observer.FUZZED_SGLANG,
            Observer.FUZZED_VLLM,
        ],
        time_traits=[],
        needs_clock="how long a step waits needs a clock",
    ),
    built_in(
        id="L7",
        name="honest-timer",
        klass="liveness",
        monitor=HonestTimer,
        sentence="A timeout starts only once the peer that it blames is able to act.",
        symptom="a timeout blamed a peer that could not have acted yet",
        severity=Severity.OTHER,
        observers=[Observer.SERVING_RANK],
        time_traits=[],
        needs_clock="which of two timers is longer needs a clock",
    ),
    built_in(
        id="L8",
        name="no-needless-failure",
        klass="liveness",
        monitor=Served,
        sentence="No request fails unless it was aborted, met a fault on its own ranks or links, "
        "or waited out an overload.",
        symptom="a request failed although nothing had gone wrong",
        title="a request fails without any fault",
        severity=Severity.NEEDLESS_FAILURE,
        observers=[Observer.FUZZED_RANKS, Observer.FUZZED_BACKEND, Observer.FUZZED_ENGINES],
        time_traits=[TimeTrait.BOUNDED, TimeTrait.RECENT_FAULTS],
    ),
    built_in(
        id="L9",
        name="no-stall",
        klass="liveness",
        monitor=NoStall,
        sentence="A request moves on within seconds unless it waits for memory, computation, "
        "a write or an absent peer.",
        symptom="a request stalled although both sides were up and connected",
        severity=Severity.OTHER,
        observers=[],
        time_traits=[TimeTrait.BOUNDED, TimeTrait.PROMPT, TimeTrait.STALLS, TimeTrait.RETRIES],
    ),
    built_in(
        id="L10",
        name="isolation",
        klass="liveness",
        monitor=Isolated,
        sentence="A request whose ranks and links are healthy neither fails nor "
        "stalls for an earlier or "
        "distant fault.",
        symptom="a request failed or stalled because of a fault elsewhere",
        title="a request fails or stalls because of another one's fault",
        severity=Severity.OTHER,
        observers=[Observer.FUZZED_ENGINES],
        time_traits=[],
        needs_clock="how long ago a fault has ended needs a clock",
    ),
    built_in(
        id="L11",
        name="room-recovers",
        klass="liveness",
        monitor=RoomRecovers,
        sentence="Once both sides have ended a room's earlier attempts and nothing is in flight, "
        "a clean retry succeeds.",
        symptom="a retry failed because of an earlier attempt in its room",
        severity=Severity.OTHER,
        observers=[],
        time_traits=[TimeTrait.BOUNDED, TimeTrait.RECENT_FAULTS],
    ),
    built_in(
        id="L12",
        name="client-leaves",
        klass="liveness",
        monitor=ClientLeaves,
        sentence="Within seconds of a client's disconnect, both sides have ended its request "
        "and stopped working on it.",
        symptom="a request kept running after its client had disconnected",
        severity=Severity.OTHER,
        observers=[],
        time_traits=[],
        needs_clock="how long a request outlives its client needs a clock",
    ),
    built_in(
        id="R1",
        name="quiesce-zero",
        klass="leak",
        monitor=QuiesceZero,
        sentence="Pages come back soon after a request has ended; "
        "without traffic every per-room table is empty.",
        symptom="requests or pages were held too long, or leaked on an idle node",
        title="ended requests leak memory",
        severity=Severity.LEAK,
        observers=[Observer.ONE_RANK, Observer.FUZZED_BACKEND, Observer.FUZZED_ENGINES],
        time_traits=[TimeTrait.BOUNDED, TimeTrait.TOMBSTONES],
    ),
    built_in(
        id="R2",
        name="bounded-maps",
        klass="leak",
        monitor=BoundedMaps,
        sentence="Orphan or hostile input cannot make per-room state grow without bound.",
        symptom="state piled up for rooms that no request owns",
        severity=Severity.OTHER,
        observers=[Observer.ONE_RANK, Observer.SERVING_RANK],
        time_traits=[TimeTrait.TOMBSTONES],
    ),
    built_in(
        id="R3",
        name="retry-budget",
        klass="leak",
        monitor=RetryBudget,
        sentence="Repeated HTTP requests, and the control messages about one request, "
        "stay under a stated rate in every fault.",
        symptom="control requests or messages were repeated too often",
        severity=Severity.OTHER,
        observers=[Observer.ONE_RANK, Observer.SERVING_RANK],
        time_traits=[],
        needs_clock="a rate needs a clock; only a storm that never ends is found",
    ),
    built_in(
        id="O1",
        name="metric-truth",
        klass="observability",
        monitor=MetricTruth,
        sentence="Gauges are zero on an idle node and match the actual counts.",
        symptom="a queue gauge was wrong, or not zero on an idle node",
        severity=Severity.OTHER,
        observers=[Observer.ONE_RANK],
        time_traits=[],
    ),
    built_in(
        id="O2",
        name="health-truth",
        klass="observability",
        monitor=HealthTruth,
        sentence="The health check does not report OK while no request can finish, "
        "and names a healthy prefill whose requests all fail.",
        symptom="the health check passed while no request could finish",
        severity=Severity.OTHER,
        observers=[Observer.ONE_RANK],
        time_traits=[TimeTrait.BOUNDED, TimeTrait.RETRIES, TimeTrait.PROBES],
        needs_run="whether decode reports a peer whose requests all fail needs a run",
    ),
)

INVARIANTS: Final[dict[str, Invariant]] = {invariant.id: invariant for invariant in _BUILT_IN}
"""Holds every invariant by its id."""


def observed_by(*observers: Observer) -> tuple[str, ...]:
    """Return the ids of the invariants that one of these observers can check."""
    wanted = set(observers)
    return tuple(each.id for each in INVARIANTS.values() if wanted.intersection(each.observers))


def with_trait(trait: TimeTrait) -> tuple[str, ...]:
    """Return the ids of the invariants that depend on time in this way."""
    return tuple(each.id for each in INVARIANTS.values() if trait in each.time_traits)


def with_severity(*severities: Severity) -> tuple[str, ...]:
    """Return the ids of the invariants that have one of these severities."""
    return tuple(each.id for each in INVARIANTS.values() if each.severity in severities)


def severity_of(invariant_id: str) -> Severity:
    """Return an invariant's severity. A stored file may name one that this release lacks."""
    invariant = INVARIANTS.get(invariant_id)
    return Severity.OTHER if invariant is None else invariant.severity


def symptom_of(invariant_id: str) -> str:
    """Return a built-in invariant's symptom, or "" for any other."""
    invariant = INVARIANTS.get(invariant_id)
    return "" if invariant is None else invariant.symptom
