"""The list of invariants: the id, name, class, statement and monitor of each."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final, Literal

from kvpoll.spec.invariants.cycles import NoCycle
from kvpoll.spec.invariants.isolation import Isolated, Served
from kvpoll.spec.invariants.leak import BoundedMaps, QuiesceZero, RetryBudget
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
from kvpoll.spec.invariants.result import Containment, TruthfulResult
from kvpoll.spec.invariants.retries import RoomRecovers
from kvpoll.spec.invariants.rooms import Generation, NoResurrection, RoomUnique, StickyTerminal

Klass = Literal["safety", "liveness", "leak", "observability"]


@dataclass(frozen=True, slots=True)
class Invariant:
    """One property that every run must have.

    id, name: such as "S1" and "page-lifetime".
    klass: "safety", "liveness", "leak" or "observability".
    monitor: the class that checks it.
    sentence: what it requires.
    waits_for: what a run needs for the check to apply, or None if it applies to every run.
    origin: for a user's own invariant, the file that defines it.
    """

    id: str
    name: str
    klass: Klass
    monitor: type[Monitor] | None
    sentence: str
    waits_for: str | None = None
    origin: str | None = None


INVARIANTS: Final[dict[str, Invariant]] = {
    invariant.id: invariant
    for invariant in (
        Invariant(
            "S1",
            "page-lifetime",
            "safety",
            PageLifetime,
            "A page is never given to a new owner while a write to it may still be in flight.",
        ),
        Invariant(
            "S2",
            "generation",
            "safety",
            Generation,
            "Every message, timer and completion acts only on the incarnation that caused it.",
        ),
        Invariant(
            "S3",
            "sticky-terminal",
            "safety",
            StickyTerminal,
            "After Success or Failed no event changes a room's state; states never move backwards.",
        ),
        Invariant(
            "S4",
            "no-resurrection",
            "safety",
            NoResurrection,
            "After a room is cleared nothing re-creates its state unless a new incarnation is "
            "opened.",
        ),
        Invariant(
            "S5",
            "complete-success",
            "safety",
            CompleteSuccess,
            "Decode commits a request only if all required ranks have written and the right one "
            "filled the aux row.",
        ),
        Invariant(
            "S6",
            "right-peer",
            "safety",
            RightPeer,
            "Decode does not keep waiting on a prefill rank, or an epoch of it, "
            "that is not running its request.",
        ),
        Invariant(
            "S7",
            "rank-agreement",
            "safety",
            RankAgreement,
            "Ranks of one group apply the same ordered decisions and enter the same collectives.",
        ),
        Invariant(
            "S8",
            "conservation",
            "safety",
            Conservation,
            "In every pool, free plus held pages equal the total; "
            "every holder releases exactly once.",
        ),
        Invariant(
            "S9",
            "truthful-result",
            "safety",
            TruthfulResult,
            "A client gets success only if both sides succeeded; "
            "otherwise it gets the first cause of the failure.",
        ),
        Invariant(
            "S10",
            "containment",
            "safety",
            Containment,
            "One request's error or one bad message changes no other request and stops no loop.",
        ),
        Invariant(
            "S11",
            "producer-ready",
            "safety",
            ProducerReady,
            "The transport reads a chunk only after the computation that writes it has finished.",
        ),
        Invariant(
            "S12",
            "room-unique",
            "safety",
            RoomUnique,
            "At most one incarnation of a room is live on a node; a second one is rejected.",
        ),
        Invariant(
            "L1",
            "bounded-end",
            "liveness",
            BoundedEnd,
            "Every admitted request ends on every rank, and for its client, within a stated bound.",
        ),
        Invariant(
            "L2",
            "propagate",
            "liveness",
            Propagate,
            "If one side fails and the link is up, the other side ends promptly, "
            "not at its own timeout.",
        ),
        Invariant(
            "L3",
            "no-cycle",
            "liveness",
            NoCycle,
            "No cycle of waits for pages, slots, "
            "credits or messages is broken only by a long timer.",
            "optimistic prefill or another engine mechanism; the plain schedulers never hold "
            "pages on one side while they wait for pages on the other, so they trace no waits",
        ),
        Invariant(
            "L4",
            "recover",
            "liveness",
            Recover,
            "After faults have stopped and restarts are done, new requests succeed within a bound.",
        ),
        Invariant(
            "L5",
            "reaper-free",
            "liveness",
            ReaperFree,
            "Cleanup needs neither new traffic nor the resource it frees, "
            "and unexpired entries do not block it.",
        ),
        Invariant(
            "L6",
            "non-blocking",
            "liveness",
            NonBlocking,
            "One scheduler step has a bounded duration whatever a peer does.",
        ),
        Invariant(
            "L7",
            "honest-timer",
            "liveness",
            HonestTimer,
            "A timeout starts only once the peer that it blames is able to act.",
        ),
        Invariant(
            "L8",
            "no-needless-failure",
            "liveness",
            Served,
            "No request fails unless it was aborted, met a fault on its own ranks or links, "
            "or waited out an overload.",
        ),
        Invariant(
            "L9",
            "no-stall",
            "liveness",
            NoStall,
            "A request moves on within seconds unless it waits for memory, computation, "
            "a write or an absent peer.",
        ),
        Invariant(
            "L10",
            "isolation",
            "liveness",
            Isolated,
            "A request whose ranks and links are healthy neither fails nor stalls for an earlier "
            "or distant fault.",
        ),
        Invariant(
            "L11",
            "room-recovers",
            "liveness",
            RoomRecovers,
            "Once both sides have ended a room's earlier attempts and nothing is in flight, "
            "a clean retry succeeds.",
        ),
        Invariant(
            "R1",
            "quiesce-zero",
            "leak",
            QuiesceZero,
            "Pages come back soon after a request has ended; "
            "without traffic every per-room table is empty.",
        ),
        Invariant(
            "R2",
            "bounded-maps",
            "leak",
            BoundedMaps,
            "Orphan or hostile input cannot make per-room state grow without bound.",
        ),
        Invariant(
            "R3",
            "retry-budget",
            "leak",
            RetryBudget,
            "Repeated control-plane requests stay under a stated rate in every fault.",
        ),
        Invariant(
            "O1",
            "metric-truth",
            "observability",
            MetricTruth,
            "Gauges are zero on an idle node and match the actual counts.",
        ),
        Invariant(
            "O2",
            "health-truth",
            "observability",
            HealthTruth,
            "The health check does not report OK while no request can finish.",
        ),
    )
}
"""Every invariant by its id."""
