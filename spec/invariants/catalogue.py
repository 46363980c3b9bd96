"""Lists the invariants, with the id, name, class, statement and monitor of each."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final, Literal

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
    """

    id: str
    name: str
    klass: Klass
    monitor: type[Monitor] | None
    sentence: str
    waits_for: str | None = None
    origin: str | None = None
    forbids_event: bool = False

    @property
    def label(self) -> str:
        """The id and the name. A user's own invariant has one word for both."""
        return self.id if self.id == self.name else f"{self.id} {self.name}"


_BUILT_IN: Final = (
    Invariant(
        id="S1",
        name="page-lifetime",
        klass="safety",
        monitor=PageLifetime,
        sentence="A page is never freed or given to a new owner while a write can still reach it.",
    ),
    Invariant(
        id="S2",
        name="generation",
        klass="safety",
        monitor=Generation,
        sentence="Every message, timer and completion acts only on the incarnation that caused it.",
    ),
    Invariant(
        id="S3",
        name="sticky-terminal",
        klass="safety",
        monitor=StickyTerminal,
        sentence=(
            "After Success or Failed no event changes a room's state; states never move backwards."
        ),
    ),
    Invariant(
        id="S4",
        name="no-resurrection",
        klass="safety",
        monitor=NoResurrection,
        sentence="After a room is cleared nothing re-creates its state unless a new incarnation is "
        "opened.",
    ),
    Invariant(
        id="S5",
        name="complete-success",
        klass="safety",
        monitor=CompleteSuccess,
        sentence="Decode commits a request only if all required ranks have "
        "written and the right one "
        "filled the aux row.",
    ),
    Invariant(
        id="S6",
        name="right-peer",
        klass="safety",
        monitor=RightPeer,
        sentence="Decode does not keep waiting on a prefill rank, or an epoch of it, "
        "that is not running its request.",
    ),
    Invariant(
        id="S7",
        name="rank-agreement",
        klass="safety",
        monitor=RankAgreement,
        sentence=(
            "Ranks of one group apply the same ordered decisions and enter the same collectives."
        ),
    ),
    Invariant(
        id="S8",
        name="conservation",
        klass="safety",
        monitor=Conservation,
        sentence="In every pool, free plus held pages equal the total; "
        "every holder releases exactly once.",
    ),
    Invariant(
        id="S9",
        name="truthful-result",
        klass="safety",
        monitor=TruthfulResult,
        sentence="A client gets success only if both sides succeeded; "
        "otherwise it gets the first cause of the failure.",
    ),
    Invariant(
        id="S10",
        name="containment",
        klass="safety",
        monitor=Containment,
        sentence=(
            "One request's error or one bad message changes no other request and stops no loop."
        ),
    ),
    Invariant(
        id="S11",
        name="producer-ready",
        klass="safety",
        monitor=ProducerReady,
        sentence=(
            "The transport reads a chunk only after the computation that writes it has finished."
        ),
    ),
    Invariant(
        id="S12",
        name="room-unique",
        klass="safety",
        monitor=RoomUnique,
        sentence="At most one incarnation of a room is live on a node; a second one is rejected.",
    ),
    Invariant(
        id="L1",
        name="bounded-end",
        klass="liveness",
        monitor=BoundedEnd,
        sentence=(
            "Every admitted request ends on every rank, and for its client, within a stated bound."
        ),
    ),
    Invariant(
        id="L2",
        name="propagate",
        klass="liveness",
        monitor=Propagate,
        sentence="If one side fails and the link is up, the other side ends promptly, "
        "not at its own timeout.",
    ),
    Invariant(
        id="L3",
        name="no-cycle",
        klass="liveness",
        monitor=NoCycle,
        sentence="No cycle of waits for pages, slots, "
        "credits or messages is broken only by a long timer.",
        waits_for="optimistic prefill or another engine mechanism; the plain schedulers never hold "
        "pages on one side while they wait for pages on the other, so they trace no waits",
    ),
    Invariant(
        id="L4",
        name="recover",
        klass="liveness",
        monitor=Recover,
        sentence=(
            "After faults have stopped and restarts are done, new requests succeed within a bound."
        ),
    ),
    Invariant(
        id="L5",
        name="reaper-free",
        klass="liveness",
        monitor=ReaperFree,
        sentence="Cleanup needs neither new traffic nor the resource it frees, "
        "and unexpired entries do not block it.",
    ),
    Invariant(
        id="L6",
        name="non-blocking",
        klass="liveness",
        monitor=NonBlocking,
        sentence="One scheduler step has a bounded duration whatever a peer does.",
    ),
    Invariant(
        id="L7",
        name="honest-timer",
        klass="liveness",
        monitor=HonestTimer,
        sentence="A timeout starts only once the peer that it blames is able to act.",
    ),
    Invariant(
        id="L8",
        name="no-needless-failure",
        klass="liveness",
        monitor=Served,
        sentence="No request fails unless it was aborted, met a fault on its own ranks or links, "
        "or waited out an overload.",
    ),
    Invariant(
        id="L9",
        name="no-stall",
        klass="liveness",
        monitor=NoStall,
        sentence="A request moves on within seconds unless it waits for memory, computation, "
        "a write or an absent peer.",
    ),
    Invariant(
        id="L10",
        name="isolation",
        klass="liveness",
        monitor=Isolated,
        sentence="A request whose ranks and links are healthy neither fails nor "
        "stalls for an earlier or "
        "distant fault.",
    ),
    Invariant(
        id="L11",
        name="room-recovers",
        klass="liveness",
        monitor=RoomRecovers,
        sentence="Once both sides have ended a room's earlier attempts and nothing is in flight, "
        "a clean retry succeeds.",
    ),
    Invariant(
        id="L12",
        name="client-leaves",
        klass="liveness",
        monitor=ClientLeaves,
        sentence="Within seconds of a client's disconnect, both sides have ended its request "
        "and stopped working on it.",
    ),
    Invariant(
        id="R1",
        name="quiesce-zero",
        klass="leak",
        monitor=QuiesceZero,
        sentence="Pages come back soon after a request has ended; "
        "without traffic every per-room table is empty.",
    ),
    Invariant(
        id="R2",
        name="bounded-maps",
        klass="leak",
        monitor=BoundedMaps,
        sentence="Orphan or hostile input cannot make per-room state grow without bound.",
    ),
    Invariant(
        id="R3",
        name="retry-budget",
        klass="leak",
        monitor=RetryBudget,
        sentence="Repeated HTTP requests, and the control messages about one request, "
        "stay under a stated rate in every fault.",
    ),
    Invariant(
        id="O1",
        name="metric-truth",
        klass="observability",
        monitor=MetricTruth,
        sentence="Gauges are zero on an idle node and match the actual counts.",
    ),
    Invariant(
        id="O2",
        name="health-truth",
        klass="observability",
        monitor=HealthTruth,
        sentence="The health check does not report OK while no request can finish, "
        "and names a healthy prefill whose requests all fail.",
    ),
)

INVARIANTS: Final[dict[str, Invariant]] = {invariant.id: invariant for invariant in _BUILT_IN}
"""Holds every invariant by its id."""
