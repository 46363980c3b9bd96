"""Makes a new case from one that has run. Most often, a disturbance is added at one of its turns.

That is the turn in which the case reached a rare branch, or any other, so a request of any age can
be hit.
"""

from __future__ import annotations

import random
from typing import Final

from msgspec.structs import replace

from kvpoll.fuzzing.case import Abort, Case, Request, Retry, Step, Wait, late_starts
from kvpoll.fuzzing.generation.steps import Draw
from kvpoll.fuzzing.guidance.corpus import Parent
from kvpoll.fuzzing.guidance.tracer import Moment

STEPS_MAX: Final = 28
BRISK_TURN_S: Final = 0.016
"""Where turns took less than this on average, a wait counts them. Otherwise it gives the time."""


def inserted(steps: tuple[Step, ...], moment: Moment, new: list[Step]) -> list[Step]:
    """The steps, with new ones after this turn. Later aborts and retries stay with
    their requests.
    """
    at, is_brisk = moment.step or 0, moment.after_s <= moment.turns * BRISK_TURN_S
    wait = Wait(moment.turns) if is_brisk else Wait(for_s=round(moment.after_s, 4))
    rest, since = list(steps[at:]), 0
    if rest and isinstance(cut := rest[0], Wait) and not cut.until:
        rest[0] = Wait(
            max(0, cut.turns - moment.turns), max(0.0, round(cut.for_s - moment.after_s, 4))
        )
    for index, step in enumerate(rest):
        if isinstance(step, Abort | Retry) and step.back >= since:
            rest[index] = replace(
                step, back=step.back + sum(isinstance(each, Request | Retry) for each in new)
            )
        since += isinstance(step, Request | Retry)
    return [*steps[:at], wait, *new, *rest]


class Mutator:
    """Takes its new steps from the generator's draws, so a mutant stays within what a driver
    declares.
    """

    def __init__(self, draws: list[Draw], order: random.Random) -> None:
        self._draws, self._random = draws, order

    def mutate(self, parent: Parent) -> Case:
        """A similar case in the same deployment."""
        case, draw, drawn = (
            parent.entry.case,
            self._random.choice(self._draws),
            self._random.random(),
        )
        steps, interleaving = list(case.steps), case.interleaving
        draw.resume(case)
        if drawn < 0.7:
            moment = self._moment(parent)
            steps = inserted(case.steps, moment, draw.disturbance(case.steps[: moment.step]))
        elif drawn < 0.9:
            for index in self._random.sample(
                range(len(steps)), min(len(steps), self._random.randint(1, 3))
            ):
                steps[index] = draw.varied(steps[index])
        if drawn > 0.85 or self._random.random() < 0.1 or tuple(steps) == case.steps:
            interleaving = self._random.randrange(1, 10_000)
        if self._random.random() < 0.15:
            case = replace(
                case,
                topology=replace(case.topology, router_cancels=not case.topology.router_cancels),
            )
        steps = [each for each in steps if each != Wait()]
        while len(steps) > STEPS_MAX:
            del steps[self._random.randrange(len(steps))]
        return replace(case, steps=tuple(steps), interleaving=interleaving)

    def move(self, parent: Parent, other: Case) -> Case:
        """A parent's steps in the deployment of another case."""
        case, draw = parent.entry.case, self._draws[0]
        draw.resume(other)
        steps = tuple(
            each for each in case.steps if each not in late_starts(case) and draw.allows(each)
        )
        return replace(other, steps=(*late_starts(other), *steps), interleaving=case.interleaving)

    def _moment(self, parent: Parent) -> Moment:
        trail = parent.entry.trail
        if parent.turn is not None and self._random.random() < 0.65:
            near = trail[
                max(
                    0,
                    min(
                        len(trail) - 1, parent.turn + self._random.choice((-2, -1, -1, 0, 0, 0, 1))
                    ),
                )
            ]
            return trail[parent.turn] if near.step is None else near
        return self._random.choice([each for each in trail if each.is_active] or [Moment(0)])
