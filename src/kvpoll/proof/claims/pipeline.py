"""States that all pipeline stages apply one decision, and that none keeps a failed request.

It follows one request on stage 0 and on *this rank*, which is any rank of any stage. All *other
ranks* appear as their merged report. That is one of ``VERDICTS`` and advances in their order,
because each rank's own report is proved to, and the group's claim says what a merge is.

    this rank  --- reports --->  stage 0  <--- merged report ---  other ranks
               <--- turns -----
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, Final, NamedTuple

from kvpoll.proof.claims.claim import (
    Assumption,
    Claim,
    Duty,
    Move,
    Property,
    Situation,
    comes,
    eventually,
)
from kvpoll.proof.claims.group import ALL_FREE, LEAST_POLL, REQUEST, VERDICTS
from kvpoll.proof.claims.progress import PAGES_RETURN
from kvpoll.proof.claims.rooms import POLL_ORDER
from kvpoll.proof.steps import Step
from kvpoll.spec.vocabulary import POLL_NUMBERS
from kvpoll.statemachine.agreement import FAILED, SUCCESS, Report, decide_transfer, stage0_decisions
from kvpoll.statemachine.scheduling.verdicts import UNDECIDED, Verdict, Verdicts, own_verdict

ONE_DECISION: Final = Property(
    "one-decision",
    "All stages admit, conclude or drop a request alike, and only as every rank's state allows.",
)
NO_ORPHAN: Final = Property(
    "no-orphan",
    "No stage keeps a request that has failed on some rank, or succeeded on all.",
)
STAGE_MESSAGES: Final = Assumption(
    "stage-messages",
    "A rank's reports reach stage 0, and stage 0's verdicts reach every rank, in order. "
    "A scheduler acts only on those verdicts.",
    ("S7", "R1"),
)

QUEUED: Final = "queued"
"""A request has this status on a stage until a decision gives it that decision's outcome."""

_NEXT_POLLS: Final = {
    "Bootstrapping": ("WaitingForInput", "Failed"),
    "WaitingForInput": ("Transferring", "Failed"),
    "Transferring": ("Success", "Failed"),
}

Changes = tuple[tuple[str, Verdict], ...]


class Stage(NamedTuple):
    """Holds a request's status in one scheduler, and its last verdict there."""

    status: str = QUEUED
    verdict: Verdict = UNDECIDED
    is_open: bool = True
    is_given_up: bool = False


class Pipeline(NamedTuple):
    """Holds one request on stage 0, on this rank, and on the way between them.

    On stage 0: ``status``, ``first``, and the last reports that it has, ``received`` from this rank
    and from the ``others``.
    On this rank: ``own``, its ``poll``, ``holds_pages``, and what it has last ``reported``.
    Under way: its ``reports``, and the ``turns``, which pair stage 0's changes with its new status.
    """

    status: str = QUEUED
    first: Stage = Stage()
    own: Stage = Stage()
    poll: str = "Bootstrapping"
    holds_pages: bool = False
    reported: Verdict = UNDECIDED
    reports: tuple[Verdict, ...] = ()
    received: Verdict | None = None
    others: Verdict = UNDECIDED
    turns: tuple[tuple[Changes, str], ...] = ()

    @property
    def own_verdict(self) -> Verdict:
        """Return what this rank has to report."""
        return own_verdict(POLL_NUMBERS[self.poll], self.own.is_given_up, not self.holds_pages)

    @property
    def has_news(self) -> bool:
        """Return whether this rank has a report to send."""
        return self.own.is_open and self.own_verdict != self.reported


class PipelineHistory(NamedTuple):
    """Records whether this rank has ever been ready for the transfer."""

    was_ready: bool = False


class _Transfer:
    """Is this rank's part of the transfer, as ``Verdicts`` sees it."""

    def __init__(self, stage: Stage) -> None:
        self.verdict: Verdict | None = stage.verdict
        self.is_given_up = stage.is_given_up

    def failed_in_pipeline(self, cause: str | None) -> None:
        self.is_given_up = True


def _tracking(stage: Stage) -> Verdicts[str, _Transfer]:
    verdicts = Verdicts[str, _Transfer]()
    if stage.is_open:
        verdicts.open[REQUEST] = _Transfer(stage)
    return verdicts


def _take_turn(stage: Stage, changes: Changes) -> Stage:
    """Apply changed verdicts on a stage, and let its scheduler decide."""
    if not stage.is_open:
        return stage
    verdicts = _tracking(stage)
    transfer = verdicts.open[REQUEST]
    for key, verdict in changes:
        verdicts.apply(key, verdict)
    verdict = transfer.verdict or UNDECIDED
    return Stage(
        status=status_after(stage.status, Report(verdict.poll)),
        verdict=verdict,
        is_open=REQUEST in verdicts.open,
        is_given_up=transfer.is_given_up,
    )


def status_after(status: str, report: Report) -> str:
    """Return a request's status once its scheduler has decided on a report."""
    decision = None
    if status == QUEUED:
        decision = next(iter(stage0_decisions({REQUEST: report}, [REQUEST], agreed=None)), None)
    elif status == "admit":
        decision = decide_transfer(REQUEST, report)
    return status if decision is None else decision.outcome


def _comes_once(fact: str, condition: Callable[[Pipeline], object]) -> Duty:
    return eventually(
        fact, happens=comes(fact), once=lambda move: bool(condition(move.step.before))
    )


def _others_get_quiet(state: Pipeline) -> bool:
    """Each of the others is a rank like this one, so it gets as far as this one is shown to."""
    return state.received is not None and state.received.is_quiet and not state.others.is_quiet


_DETAILS: Final[dict[str, Sequence[Any]]] = {
    "PollChanged": list(POLL_NUMBERS),
    "PagesTaken": [None],
    "PagesFreed": [None],
    "ReportSent": [None],
    "ReportReceived": [None],
    "OthersReported": VERDICTS,
    "Stage0Turned": [None],
    "StageFollowed": [None],
}


class PipelineClaim(Claim):
    """Claims that the verdicts of stage 0 keep all stages together."""

    role = "pipeline"
    scope = "any number of stages and ranks"
    goal = "conclude"
    properties = (ONE_DECISION, NO_ORPHAN)
    assumptions = (STAGE_MESSAGES,)
    relies_on = (
        (ONE_DECISION, "sender", POLL_ORDER),
        (ONE_DECISION, "receiver", POLL_ORDER),
        (ONE_DECISION, "group", LEAST_POLL),
        (ONE_DECISION, "group", ALL_FREE),
        (NO_ORPHAN, "sender", PAGES_RETURN),
        (NO_ORPHAN, "receiver", PAGES_RETURN),
        (NO_ORPHAN, role, ONE_DECISION),
    )
    start = Situation(Pipeline(), PipelineHistory())
    duties = (
        _comes_once("ReportSent", lambda state: state.has_news),
        _comes_once("ReportReceived", lambda state: state.reports),
        _comes_once("Stage0Turned", lambda state: state.first.is_open),
        _comes_once("StageFollowed", lambda state: state.turns),
        _comes_once("PagesFreed", lambda state: state.holds_pages and state.own.is_given_up),
        _comes_once("OthersReported", _others_get_quiet),
    )

    @classmethod
    def tables(cls) -> tuple[str, ...]:
        return ()

    def facts(self) -> Iterable[str]:
        return _DETAILS

    def details(self, fact: str) -> Sequence[Any]:
        return _DETAILS[fact]

    def can_happen(self, situation: Situation, fact: str, detail: Any) -> bool:
        state: Pipeline = situation.state
        # A rank computes and writes only what its stage has admitted.
        is_computing = state.own.status == "admit"
        match fact:
            case "PollChanged":
                is_next = detail in _NEXT_POLLS.get(state.poll, ())
                return is_next and (is_computing or detail != "Transferring")
            case "OthersReported":
                is_later = VERDICTS.index(detail) > VERDICTS.index(state.others)
                return is_later and (state.status != QUEUED or detail.poll != SUCCESS)
        possible = {
            "PagesTaken": is_computing and not state.own.is_given_up and not state.holds_pages,
            "PagesFreed": state.holds_pages,
            "ReportSent": state.has_news,
            "ReportReceived": bool(state.reports),
            "Stage0Turned": state.first.is_open,
            "StageFollowed": bool(state.turns),
        }
        return possible[fact]

    def take(self, state: Pipeline, fact: str, detail: Any) -> Step:
        return Step(state, fact, detail, self._after(state, fact, detail))

    def _after(self, state: Pipeline, fact: str, detail: Any) -> Pipeline:
        match fact:
            case "PollChanged":
                return state._replace(poll=detail)
            case "PagesTaken" | "PagesFreed":
                return state._replace(holds_pages=fact == "PagesTaken")
            case "ReportSent":
                report = state.own_verdict
                return state._replace(reported=report, reports=(*state.reports, report))
            case "ReportReceived":
                return state._replace(received=state.reports[0], reports=state.reports[1:])
            case "OthersReported":
                return state._replace(others=detail)
            case "Stage0Turned":
                return self._lead(state)
        changes, _status = state.turns[0]
        return state._replace(own=_take_turn(state.own, changes), turns=state.turns[1:])

    def _lead(self, state: Pipeline) -> Pipeline:
        """Take a turn of stage 0. One without effect is not sent on."""
        verdicts = _tracking(state.first)
        merged = verdicts.merge(self.profile, [state.others, state.received])
        changes = verdicts.changes({REQUEST: merged})
        first = _take_turn(state.first, changes)
        if first == state.first:
            return state
        turns = (*state.turns, (changes, first.status))
        return state._replace(status=first.status, first=first, turns=turns)

    def remember(self, history: PipelineHistory, step: Step) -> PipelineHistory:
        return PipelineHistory(history.was_ready or step.after.poll == "WaitingForInput")

    def violations(self, move: Move) -> Iterator[Property]:
        before: Pipeline = move.step.before
        after: Pipeline = move.step.after
        if move.step.fact == "StageFollowed":
            _changes, status = before.turns[0]
            if after.own.status != status or not before.own.is_open:
                yield ONE_DECISION
        if after.reported not in VERDICTS[VERDICTS.index(before.reported) :]:
            yield ONE_DECISION
        if not _is_allowed(after, move.history):
            yield ONE_DECISION

    def next_situation(self, move: Move) -> Situation | None:
        # The order of reports is checked against that list, so there is no going on outside it.
        is_known = move.step.after.reported in VERDICTS
        return super().next_situation(move) if is_known else None

    def awaited(self, situation: Situation) -> Iterator[Property]:
        state: Pipeline = situation.state
        polls = {POLL_NUMBERS[state.poll], state.others.poll}
        has_ended = FAILED in polls or polls == {SUCCESS}
        is_gone = state.own.status in ("conclude", "drop") and not state.own.is_open
        if has_ended and not is_gone:
            yield NO_ORPHAN

    def healthy_run(self, ranks: int) -> Iterator[tuple[str, Any]]:
        for polls in (["WaitingForInput"], ["Transferring", "Success"]):
            for poll in polls:
                yield "PollChanged", poll
            yield "OthersReported", Verdict(POLL_NUMBERS[polls[-1]])
            for fact in ("ReportSent", "ReportReceived", "Stage0Turned", "StageFollowed"):
                yield fact, None

    def describe(self, history: PipelineHistory) -> str:
        return "stage 0 leads one later stage"

    def describe_state(self, state: Pipeline) -> str:
        return describe_stages(state.status, state.own.status)

    def describe_wait(self, situation: Situation) -> str:
        return "the later stage keeps the request"


def describe_stages(first: str, later: str) -> str:
    """Name a request's status on stage 0 and on a later stage."""
    return f"stage 0: {first}, later stage: {later}"


def _is_allowed(state: Pipeline, history: PipelineHistory) -> bool:
    """Return whether stage 0's decision is true of this rank."""
    if state.status == "admit":
        return history.was_ready
    if state.status == "conclude":
        return state.poll == "Success"
    if state.status == "drop" and FAILED not in (POLL_NUMBERS[state.poll], state.others.poll):
        return False
    # A final verdict lets every stage reuse the pages.
    return state.first.is_open or (state.own.is_given_up and not state.holds_pages)
