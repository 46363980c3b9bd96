"""Makes a new case from one that has run. Most often, a disturbance is added at one of its turns.

That is the turn in which the case reached a rare branch, or any other, so a request of any age can
be hit.
"""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from kvpoll.fuzzing.case import (
    ANSWER_MAX,
    FAULTS,
    PAGE_TOKENS,
    Abort,
    Case,
    Fault,
    Request,
    Retry,
    Step,
    Wait,
    count_requests,
    late_starts,
)
from kvpoll.fuzzing.generation.steps import ROUTING, RandomSteps, action, misrouted
from kvpoll.fuzzing.generation.values import DURATIONS_S, Random, Values
from kvpoll.fuzzing.guidance.corpus import Parent
from kvpoll.fuzzing.guidance.tracer import Moment

STEPS_MAX: Final = 28

RECENT_REQUESTS: Final = 4
"""How far back an added abort or retry reaches."""

BRISK_TURN_S: Final = 0.016
"""Where turns took less than this on average, a wait counts them. Otherwise it gives the time."""


def inserted(steps: tuple[Step, ...], moment: Moment, new: list[Step]) -> list[Step]:
    """Return the steps with new ones at a moment. Aborts and retries stay with their requests."""
    position = moment.step or 0
    if moment.after_s <= moment.turns * BRISK_TURN_S:
        wait = Wait(turns=moment.turns)
    else:
        wait = Wait(for_s=round(moment.after_s, 4))

    rest = list(steps[position:])
    interrupted = rest[0] if rest else None
    if isinstance(interrupted, Wait) and not interrupted.until:
        rest[0] = Wait(
            turns=max(0, interrupted.turns - moment.turns),
            for_s=max(0.0, round(interrupted.for_s - moment.after_s, 4)),
        )
    for index, step in enumerate(rest):
        if isinstance(step, Abort | Retry) and step.back >= count_requests(rest[:index]):
            rest[index] = replace(step, back=step.back + count_requests(new))
    return [*steps[:position], wait, *new, *rest]


class Mutator:
    """Draws new steps as the generator does, so a mutant stays within what a driver declares."""

    def __init__(self, sources: list[RandomSteps], rng: Random) -> None:
        self._sources = sources
        self._rng = rng

    def mutate(self, parent: Parent) -> Case:
        """Return a similar case in the same deployment."""
        rng = self._rng
        case = parent.entry.case
        source = rng.choice(self._sources)
        values = source.values_for(case)
        steps = list(case.steps)
        if rng.chance(0.7):
            moment = self._moment(parent)
            sent = count_requests(case.steps[: moment.step])
            steps = inserted(case.steps, moment, self._new_steps(source, values, sent))
        elif rng.chance(0.67):
            for index in rng.sample(range(len(steps)), min(len(steps), rng.randint(1, 3))):
                steps[index] = _varied(values, steps[index])

        if tuple(steps) == case.steps or rng.chance(0.15):
            case = replace(case, interleaving=rng.randrange(1, 10_000))
        if rng.chance(0.15):
            topology = replace(case.topology, router_cancels=not case.topology.router_cancels)
            case = replace(case, topology=topology)
        steps = [step for step in steps if step != Wait()]
        while len(steps) > STEPS_MAX:
            del steps[rng.randrange(len(steps))]
        return replace(case, steps=tuple(steps))

    def move(self, parent: Parent, other: Case) -> Case:
        """Return a parent's steps in the deployment of another case."""
        case = parent.entry.case
        values = self._sources[0].values_for(other)
        steps = [step for step in case.steps if _can_move(step, values)]
        return replace(other, steps=(*late_starts(other), *steps), interleaving=case.interleaving)

    def _moment(self, parent: Parent) -> Moment:
        trail = parent.entry.trail
        if parent.turn is not None and self._rng.chance(0.65):
            turn = parent.turn + self._rng.pick(-2, -1, -1, 0, 0, 0, 1)
            near = trail[max(0, min(len(trail) - 1, turn))]
            return trail[parent.turn] if near.step is None else near
        active = [moment for moment in trail if moment.is_active]
        return self._rng.choice(active or [Moment(step=0)])

    def _new_steps(self, source: RandomSteps, values: Values, sent: int) -> list[Step]:
        """Draw one or two disturbances, and perhaps a request for what they free."""
        rng = self._rng
        steps: list[Step] = []
        if rng.chance(0.2):
            steps += values.delay()
        if values.may_slow_decode and rng.chance(0.04):
            steps.append(Fault("busy", "decode", DURATIONS_S[-1]))
        steps += self._disturbance(source, values, sent)
        if rng.chance(0.3):
            steps += [Wait(turns=rng.pick(0, 0, 1, 2)), *self._disturbance(source, values, sent)]
        if rng.chance(0.3):
            steps += [Wait(turns=rng.pick(0, 0, 1, 3)), values.request(is_long=rng.chance(0.5))]
        return steps

    def _disturbance(self, source: RandomSteps, values: Values, sent: int) -> list[Step]:
        rng = self._rng
        name, target = rng.choice([kind for kind in source.kinds if kind.name != "late_start"])
        if name in FAULTS:
            return [values.fault(name, target)]
        if name in ROUTING:
            return [misrouted(values, values.request(), name)]
        if name == "load":
            requests = [values.request(is_long=True) for _ in range(rng.pick(1, 2))]
            return [replace(request, answer=rng.pick(6, 18, ANSWER_MAX)) for request in requests]
        return list(action(values, name, max(1, min(sent, RECENT_REQUESTS))))


def _can_move(step: Step, values: Values) -> bool:
    """Return whether a step of another deployment suits that of ``values``."""
    if not isinstance(step, Fault):
        return True
    if step.kind == "busy":
        return values.may_slow_decode
    parts = (None, "cache", *values.driver.parts(values.case.setup))
    return step.kind != "late_start" and step.part in parts


def _varied(values: Values, step: Step) -> Step:
    """Return the same kind of step with other values."""
    rng = values.rng
    if isinstance(step, Request):
        new = values.request()
        return rng.pick(
            replace(step, tokens=new.tokens, shared=min(step.shared, new.tokens)),
            replace(step, shared=rng.pick(min(PAGE_TOKENS, step.tokens), step.tokens), answered=0),
            replace(step, answer=rng.pick(1, 6, 18, ANSWER_MAX), fields=new.fields),
        )
    if isinstance(step, Wait):
        return rng.pick(replace(step, turns=abs(step.turns + rng.pick(-2, -1, 1, 2))), values.gap())
    if not isinstance(step, Fault):
        return replace(step, side=values.side())
    if step.kind in ("late_start", "busy"):
        return step
    other = values.fault(step.kind, step.target if step.target == "bootstrap" else None)
    # A fault of a cache must stay one, because it has to be brief.
    return other if (other.part == "cache") == (step.part == "cache") else step
