"""States that the ranks of a group reach one decision on a request.

Both merges add one rank after another to a result. So a step here is one more rank, and what holds
after any number of steps holds for a group of any size.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import Any, Final, NamedTuple

from kvpoll.proof.claims.claim import Assumption, Claim, Move, Property, Situation
from kvpoll.proof.claims.rooms import CONCRETE_STEPS
from kvpoll.proof.steps import Step
from kvpoll.spec.vocabulary import POLL_NAMES, POLL_NUMBERS
from kvpoll.statemachine import agreement
from kvpoll.statemachine.agreement import BOOTSTRAPPING, FAILED, SUCCESS, WAITING, Report
from kvpoll.statemachine.decisions import agrees_by_request_id
from kvpoll.statemachine.scheduling.verdicts import UNDECIDED, Verdict, Verdicts

LEAST_POLL: Final = Property(
    "least-poll",
    "A group acts on the least poll that its ranks have for that request, whatever their queues.",
)
ALL_FREE: Final = Property(
    "all-free",
    "A group reuses a request's pages only when they are free on every rank.",
)
MERGES: Final = Assumption(
    "merges",
    "A merge of many ranks equals one that adds them one by one, "
    "and every rank acts on the merge of all.",
    ("S7", CONCRETE_STEPS),
)

REQUEST: Final = "request"

VERDICTS: Final = (
    UNDECIDED,
    Verdict(WAITING),
    Verdict(SUCCESS),
    Verdict(FAILED),
    Verdict(FAILED, is_quiet=True),
)
"""A rank reports these, and only in this order; the pipeline's claim checks that."""


Queue = tuple[tuple[str, int], ...]
"""Lists the requests of one rank in order, each with its poll."""


def _queues() -> Iterator[Queue]:
    """Yield the queues with or without the request, and with another one before or after it."""
    others: list[Queue] = [(), (("other", FAILED),), (("other", SUCCESS),)]
    yield from others
    for poll in POLL_NAMES:
        for other in others:
            yield ((REQUEST, poll), *other)
        for other in others[1:]:
            yield (*other, (REQUEST, poll))


_DETAILS: Final[dict[str, Sequence[Any]]] = {
    "PollsReported": list(_queues()),
    "VerdictReported": [None, *VERDICTS],
}


class Merged(NamedTuple):
    """Holds the result for the ranks so far. A group exchanges either polls or verdicts."""

    stage: str = "Empty"
    polls: Queue | None = None
    verdict: Verdict | None = None


class GroupHistory(NamedTuple):
    """Records the least poll of the request, and whether its pages are free on all ranks."""

    least: int = SUCCESS
    are_all_quiet: bool = True


class GroupClaim(Claim):
    """Claims that a merged result is true of every rank."""

    role = "group"
    scope = "any number of ranks"
    goal = "Success"
    properties = (LEAST_POLL, ALL_FREE)
    assumptions = (MERGES,)
    start = Situation(Merged(), GroupHistory())

    @classmethod
    def tables(cls) -> tuple[str, ...]:
        return ()

    def facts(self) -> Iterable[str]:
        return _DETAILS

    def details(self, fact: str) -> Sequence[Any]:
        return _DETAILS[fact]

    def can_happen(self, situation: Situation, fact: str, detail: Any) -> bool:
        state: Merged = situation.state
        if fact == "VerdictReported":
            return state.polls is None
        # A group decides on the requests of its first rank.
        return state.verdict is None and (state.polls is not None or REQUEST in dict(detail))

    def take(self, state: Merged, fact: str, detail: Any) -> Step:
        if fact == "VerdictReported":
            reports = [detail] if state.verdict is None else [state.verdict, detail]
            verdict = Verdicts[str, Any]().merge(self.profile, reports)
            return Step(state, fact, detail, Merged(POLL_NAMES[verdict.poll], verdict=verdict))
        polls = self._merge_polls([detail] if state.polls is None else [state.polls, detail])
        poll = dict(polls).get(REQUEST, BOOTSTRAPPING)
        return Step(state, fact, detail, Merged(POLL_NAMES[poll], polls=polls))

    def _merge_polls(self, queues: Sequence[Queue]) -> Queue:
        reports = [{rid: Report(poll) for rid, poll in queue} for queue in queues]
        if agrees_by_request_id(self.profile):
            merged = agreement.merge_by_request(reports)
        else:
            ballot = agreement.Ballot(reports[0], queues=())
            ballot.queue = list(reports[0])
            ballot.count([[poll for _, poll in queue] for queue in queues])
            merged = ballot.merged
        return tuple((rid, report.poll) for rid, report in merged.items())

    def remember(self, history: GroupHistory, step: Step) -> GroupHistory:
        if step.fact == "VerdictReported":
            poll, is_quiet, _cause = step.detail or UNDECIDED
        else:
            poll, is_quiet = dict(step.detail).get(REQUEST, BOOTSTRAPPING), False
        return GroupHistory(min(history.least, poll), history.are_all_quiet and is_quiet)

    def violations(self, move: Move) -> Iterator[Property]:
        _, step, history = move
        merged = Report(POLL_NUMBERS[step.after.stage])
        if merged.poll != history.least or not _is_decided_rightly(merged):
            yield LEAST_POLL
        verdict = step.after.verdict
        if verdict is not None and verdict.is_quiet != history.are_all_quiet:
            yield ALL_FREE

    def healthy_run(self, ranks: int) -> Iterator[tuple[str, Any]]:
        for _ in range(ranks):
            yield "VerdictReported", Verdict(SUCCESS)

    def describe(self, history: GroupHistory) -> str:
        return "each step is the report of one more rank"

    def describe_state(self, state: Merged) -> str:
        is_free = state.verdict is not None and state.verdict.is_quiet
        return f"{state.stage}, pages free" if is_free else state.stage


def _is_decided_rightly(merged: Report) -> bool:
    """Return whether a request is dropped, admitted and concluded at exactly the right polls."""
    decisions = [
        agreement.decide_bootstrap(REQUEST, merged),
        agreement.decide_transfer(REQUEST, merged),
    ]
    outcomes = [decision and decision.outcome for decision in decisions]
    if merged.poll == FAILED:
        return outcomes == ["drop", "drop"]
    admission = "admit" if merged.poll >= WAITING else None
    return outcomes == [admission, "conclude" if merged.poll == SUCCESS else None]
