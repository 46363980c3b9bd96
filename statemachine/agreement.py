"""Lets the ranks of a group reach the same decisions.

The functions are pure; the caller exchanges the messages.

Polls merge by minimum: Failed (0) dominates, and Success (4) needs every rank. Ranks exchange one
message of fixed shape per iteration, keyed by request, so neither queue order nor an empty queue
matters. A profile may instead exchange one vector per queue and match it by position (decision
``agreement``).

Pipeline stages share the verdicts of stage 0 (``scheduling/verdicts.py``). The other answers to the
decision ``pp_decision`` are defects, and are modelled here; the ``consensus_*`` are variants of the
ring of sglang#27028.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Final, NamedTuple

from kvpoll.spec.protocol import Profile
from kvpoll.spec.vocabulary import POLL_NUMBERS, UNPOLLED
from kvpoll.statemachine.decisions import (
    stage0_decides_by_id,
    stage0_decides_by_position,
    stages_drop_local_failures,
    stages_follow_seen_failures,
    waits_for_every_rank,
)

FAILED: Final = POLL_NUMBERS["Failed"]
BOOTSTRAPPING: Final = POLL_NUMBERS["Bootstrapping"]
WAITING: Final = POLL_NUMBERS["WaitingForInput"]
TRANSFERRING: Final = POLL_NUMBERS["Transferring"]
SUCCESS: Final = POLL_NUMBERS["Success"]


class Decision(NamedTuple):
    """States what a group does about one request.

    rid: the request's id.
    outcome: "admit", "conclude" (its transfer has succeeded) or "drop".
    cause: why it is dropped.
    """

    rid: str
    outcome: str
    cause: str | None = None


class Report(NamedTuple):
    """Carries one rank's poll number for a request, and its failure cause if it has failed."""

    poll: int
    cause: str | None = None


REPORTS: Final = {
    poll: Report(POLL_NUMBERS.get(poll, FAILED)) for poll in (*POLL_NUMBERS, *UNPOLLED)
}
"""Maps each room state to its report. The states without a poll number count as Failed."""


def merge_by_request(contributions: Sequence[Mapping[str, Report]]) -> dict[str, Report]:
    """Return the minimum poll over all ranks, for each request id that the first rank reports.

    A rank that does not know a request counts as Bootstrapping.
    """
    first, *others = contributions
    merged = dict(first)
    for other in others:
        for rid, least in merged.items():
            report = other.get(rid, UNKNOWN)
            if report.poll < least.poll:
                merged[rid] = report
    return merged


UNKNOWN: Final = Report(BOOTSTRAPPING)
"""A rank or stage reports this for a request that it does not know."""


def free_in_group(profile: Profile, free: Iterable[bool]) -> bool:
    """Return whether a group may reuse a request's pages, given each rank's ``pages_free``.

    The ranks of a group share one page allocator, so a page that one rank still holds is not free
    on any of them.
    """
    return all(free) if waits_for_every_rank(profile) else any(free)


def needs_quarantine(was_given_pages: bool, was_dropped: bool) -> bool:
    """Return whether a scheduler must keep a request's pages until they are ``free_in_group``.

    The answer has to be the same on all ranks, so it depends on the scheduler's own calls and never
    on a transfer.
    """
    return was_given_pages and was_dropped


def merge_by_position(vectors: Sequence[Sequence[int]]) -> list[int]:
    """Merge polls like SGLang's all-reduce MIN: by position, whichever request is there."""
    return [min(column) for column in zip(*vectors, strict=False)]


class Ballot:
    """Merges one iteration's reports by position, queue after queue, as SGLang does.

    mine: this rank's reports.
    queues: the names of the queues still to be agreed on.
    queue: the requests of the current one.
    merged: the results so far.
    """

    def __init__(self, mine: dict[str, Report], queues: Sequence[str]) -> None:
        self.mine = mine
        self.queues = list(queues)
        self.queue: list[str] = []
        self.merged: dict[str, Report] = {}

    def vector(self) -> list[int]:
        """Return this rank's polls for the current queue."""
        return [self.mine[rid].poll for rid in self.queue]

    def count(self, vectors: Sequence[Sequence[int]]) -> None:
        """Merge the vectors of all ranks for the current queue."""
        for rid, poll in zip(self.queue, merge_by_position(vectors), strict=False):
            self.merged[rid] = Report(poll, self.mine[rid].cause)


def decide_bootstrap(rid: str, report: Report) -> Decision | None:
    """Decide on a request in a bootstrap or preallocation queue, from its merged report.

    Returns None if it keeps waiting.
    """
    if report.poll == FAILED:
        return Decision(rid=rid, outcome="drop", cause=report.cause)
    if report.poll >= WAITING:
        return Decision(rid=rid, outcome="admit")
    return None


def decide_transfer(rid: str, report: Report) -> Decision | None:
    """Decide on a request whose transfer may be running, from its merged report.

    Returns None if it keeps waiting.
    """
    if report.poll == FAILED:
        return Decision(rid=rid, outcome="drop", cause=report.cause)
    if report.poll == SUCCESS:
        return Decision(rid=rid, outcome="conclude")
    return None


def given_up(cause: str, report: Report | None) -> Report:
    """Return the report of a request that this side has aborted. An earlier cause is kept."""
    if report is not None and report.poll == FAILED:
        return report
    return Report(poll=FAILED, cause=cause)


def decide_decode(
    rid: str, state: str, cause: str | None, report: Report | None
) -> Decision | None:
    """Decide on a request in one of decode's queues. ``report`` is the merged one, if any came.

    One that waits for memory is dropped here if it failed; admitting it is a question of memory
    (``fits``).
    """
    merged = given_up(cause, report) if cause else report
    if merged is None or merged.poll == BOOTSTRAPPING:
        return None
    if state == "Transfer":
        return decide_transfer(rid, merged)
    return decide_bootstrap(rid, merged) if merged.poll == FAILED else None


class Ring(NamedTuple):
    """Carries the decisions and candidates of one step down the pipeline.

    decisions: stage 0's decisions, in order.
    queue: stage 0's bootstrap queue when it decided (for by_position).
    candidates: requests that every stage so far found ready.
    agreed: the requests that all stages found ready in the previous round.
    dropped: what the previous stage has dropped from its bootstrap queue.
    """

    decisions: tuple[Decision, ...] = ()
    queue: tuple[str, ...] = ()
    candidates: tuple[str, ...] = ()
    agreed: tuple[str, ...] = ()
    dropped: tuple[str, ...] = ()


def stage_decisions(
    profile: Profile, ring: Ring, queue: Sequence[str], failed: Mapping[str, str | None]
) -> list[Decision]:
    """Decide on a later stage's bootstrap queue, under a profile without verdicts.

    ring: what the previous stage has sent.
    failed: the cause of each request that has failed on this stage.
    """
    if stage0_decides_by_position(profile):
        return _zip_positions(ring, queue)
    droppable: Sequence[str] = ()
    if stages_drop_local_failures(profile):
        droppable = queue
    elif stages_follow_seen_failures(profile):
        droppable = ring.dropped
    dropped = [
        Decision(rid=rid, outcome="drop", cause=failed[rid])
        for rid in queue
        if rid in failed and rid in droppable
    ]
    gone = {decision.rid for decision in dropped}
    remaining = set(queue) - gone
    return dropped + [Decision(rid, "admit") for rid in ring.agreed if rid in remaining]


def _zip_positions(ring: Ring, queue: Sequence[str]) -> list[Decision]:
    """Apply stage 0's decisions to the requests at the same positions in this stage's queue."""
    outcomes = {decision.rid: decision for decision in ring.decisions}
    applied: list[Decision] = []
    for theirs, ours in zip(ring.queue, queue, strict=False):
        decision = outcomes.get(theirs)
        if decision is not None:
            applied.append(Decision(rid=ours, outcome=decision.outcome, cause=decision.cause))
    applied.extend(decision for decision in ring.decisions if decision.rid not in ring.queue)
    return applied


def uses_ring(profile: Profile, stages: int) -> bool:
    """Return whether pipeline stages agree by a ring (sglang#27028), not through stage 0."""
    return (
        stages > 1 and not stage0_decides_by_id(profile) and not stage0_decides_by_position(profile)
    )


def watched_states(profile: Profile, stages: int) -> tuple[str, ...]:
    """Return the scheduler states after bootstrap in which prefill still polls a request.

    With pipeline stages SGLang looks at requests in flight only, so one that fails while it waits
    is computed all the same.
    """
    if stages > 1 and not stage0_decides_by_id(profile):
        return ("Inflight",)
    return ("Waiting", "Inflight")


def stage0_decisions(
    reports: Mapping[str, Report], queue: Sequence[str], agreed: Sequence[str] | None
) -> list[Decision]:
    """Return what stage 0 applies to its bootstrap queue.

    ``agreed`` is None where stage 0 decides from reports that cover every stage; else it is the
    closed result of the ring, and stage 0 drops by its own failures alone (sglang#26912).
    """
    outcomes = [decide_bootstrap(rid, reports[rid]) for rid in queue if rid in reports]
    decisions = [decision for decision in outcomes if decision is not None]
    if agreed is None:
        return decisions
    drops = [
        decision
        for decision in decisions
        if decision.outcome == "drop" and decision.rid not in agreed
    ]
    queued = set(queue)
    return drops + [Decision(rid, "admit") for rid in agreed if rid in queued]


class FreeMemory(NamedTuple):
    """Counts what a decode rank has left: KV pages, aux rows, slots of its running batch."""

    pages: int
    rows: int
    slots: int

    def less(self, pages: int) -> FreeMemory:
        """Return what is left after one more request of this many pages."""
        return FreeMemory(pages=self.pages - pages, rows=self.rows - 1, slots=self.slots - 1)


def tightest(budgets: Iterable[FreeMemory]) -> FreeMemory:
    """Return the minimum over a group's ranks. Granting from it makes all ranks decide alike."""
    # This runs in every scheduler iteration, so it skips the slower constructor.
    return tuple.__new__(FreeMemory, map(min, zip(*budgets, strict=True)))


def fits(needed_pages: int, memory: FreeMemory) -> bool:
    """Return whether the next request can get its pages, an aux row and a batch slot."""
    return needed_pages <= memory.pages and memory.rows >= 1 and memory.slots >= 1
