"""Checks the pipeline's properties for the profiles in which the stages exchange no verdicts.

Those are SGLang's own schemes (``pp_decision``). This covers the admission of one request on two
stages that take turns, so it can refute a scheme, but ``scope`` never lets it count as a proof.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import Any, Final, NamedTuple

from kvpoll.proof.claims.claim import Claim, Move, Property, Situation, comes, eventually
from kvpoll.proof.claims.group import REQUEST
from kvpoll.proof.claims.pipeline import NO_ORPHAN, ONE_DECISION, QUEUED, describe_stages
from kvpoll.proof.steps import Step
from kvpoll.spec.vocabulary import POLL_NUMBERS
from kvpoll.statemachine import agreement
from kvpoll.statemachine.agreement import Decision, Report, Ring

_NEXT_POLLS: Final = {
    "Bootstrapping": ("WaitingForInput", "Failed"),
    "WaitingForInput": ("Failed",),
}
_DETAILS: Final[dict[str, Sequence[Any]]] = {
    "Stage0PollChanged": _NEXT_POLLS["Bootstrapping"],
    "LaterPollChanged": _NEXT_POLLS["Bootstrapping"],
    "Stage0Turned": [None],
    "StageFollowed": [None],
}


class TwoStages(NamedTuple):
    """Holds one request's status and poll on both stages.

    ring: the message that the later stage has not taken yet.
    agreed: the requests that it has found ready too.
    """

    status: str = QUEUED
    later_status: str = QUEUED
    poll: str = "Bootstrapping"
    later_poll: str = "Bootstrapping"
    ring: Ring | None = None
    agreed: tuple[str, ...] = ()


class RingClaim(Claim):
    """Claims of a ring of stages what ``PipelineClaim`` does of verdicts."""

    role = "pipeline"
    scope = "the admission of one request on two stages"
    goal = "admit"
    properties = (ONE_DECISION, NO_ORPHAN)
    assumptions = ()
    start = Situation(TwoStages(), None)
    duties = (
        eventually(
            "the stages take turns",
            happens=comes("Stage0Turned", "StageFollowed"),
            once=lambda move: True,
        ),
        eventually(
            "the later stage's timeout fails the request",
            happens=comes("LaterPollChanged"),
            once=lambda move: move.step.before.later_poll != "Failed",
        ),
    )

    @classmethod
    def tables(cls) -> tuple[str, ...]:
        return ()

    def facts(self) -> Iterable[str]:
        return _DETAILS

    def details(self, fact: str) -> Sequence[Any]:
        return _DETAILS[fact]

    def can_happen(self, situation: Situation, fact: str, detail: Any) -> bool:
        state: TwoStages = situation.state
        if fact == "Stage0PollChanged":
            return detail in _NEXT_POLLS.get(state.poll, ())
        if fact == "LaterPollChanged":
            return detail in _NEXT_POLLS.get(state.later_poll, ())
        return (fact == "Stage0Turned") == (state.ring is None)

    def take(self, state: TwoStages, fact: str, detail: Any) -> Step:
        if fact == "Stage0PollChanged":
            after = state._replace(poll=detail)
        elif fact == "LaterPollChanged":
            after = state._replace(later_poll=detail)
        else:
            after = self._lead(state) if state.ring is None else self._follow(state, state.ring)
        return Step(state, fact, detail, after)

    def _lead(self, state: TwoStages) -> TwoStages:
        queue = _queue(state.status)
        agreed = tuple(rid for rid in state.agreed if rid in queue)
        uses_ring = agreement.uses_ring(self.profile, stages=2)
        reports = [{REQUEST: Report(POLL_NUMBERS[poll])} for poll in (state.poll, state.later_poll)]
        merged = agreement.merge_by_request(reports)
        decisions = agreement.stage0_decisions(merged, queue, agreed if uses_ring else None)
        status = _status_after(state.status, decisions)
        ring = Ring(
            decisions=() if uses_ring else tuple(decisions),
            queue=queue,
            candidates=queue if state.poll == "WaitingForInput" else (),
            agreed=agreed,
            dropped=queue if status == "drop" else (),
        )
        return state._replace(status=status, ring=ring, agreed=())

    def _follow(self, state: TwoStages, ring: Ring) -> TwoStages:
        queue = _queue(state.later_status)
        failed = dict.fromkeys(queue if state.later_poll == "Failed" else ())
        decisions = agreement.stage_decisions(self.profile, ring, queue, failed)
        return state._replace(
            later_status=_status_after(state.later_status, decisions),
            ring=None,
            agreed=ring.candidates if state.later_poll == "WaitingForInput" else (),
        )

    def violations(self, move: Move) -> Iterator[Property]:
        if {move.step.after.status, move.step.after.later_status} == {"admit", "drop"}:
            yield ONE_DECISION

    def awaited(self, situation: Situation) -> Iterator[Property]:
        if situation.state.status == "drop" and situation.state.later_status == QUEUED:
            yield NO_ORPHAN

    def healthy_run(self, ranks: int) -> Iterator[tuple[str, Any]]:
        yield "Stage0PollChanged", "WaitingForInput"
        yield "LaterPollChanged", "WaitingForInput"
        for fact in ("Stage0Turned", "StageFollowed", "Stage0Turned"):
            yield fact, None

    def describe(self, history: None) -> str:
        return f"pp_decision is {self.profile['pp_decision']}"

    def describe_state(self, state: TwoStages) -> str:
        return describe_stages(state.status, state.later_status)

    def describe_wait(self, situation: Situation) -> str:
        return "the later stage keeps the request"


def _queue(status: str) -> tuple[str, ...]:
    return (REQUEST,) if status == QUEUED else ()


def _status_after(status: str, decisions: Sequence[Decision]) -> str:
    return decisions[0].outcome if decisions else status
