"""Draws the steps of a random case for a cache: texts are stored, evicted, and asked for again."""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from kvpoll.fuzzing.case import (
    LIBRARY_FAULTS,
    PAGE_TOKENS,
    PROMPT_MAX,
    Case,
    Fault,
    Request,
    Reset,
    Step,
    Target,
    Wait,
)
from kvpoll.fuzzing.generation.steps import Kind, RandomSteps
from kvpoll.fuzzing.generation.values import Random, Values
from kvpoll.fuzzing.playing.cluster import Cluster

WEIGHTS: Final = {
    "load": 5,
    "abort": 4,
    "retract": 3,
    "reset": 3,
    "burst": 2,
    "flush": 1,
    "crash": 1,
    "pause": 1,
}
"""The kinds of disturbance besides the cache's own faults, which have the weight 2."""

DELAYS_S: Final = (0.03, 0.03, 0.1, 0.1, 0.3, 0.5)
"""A worker may wait for its cache by design, so a longer delay would count as a blocked step."""

TEXTS: Final = 4


class CacheValues(Values):
    """Most requests begin like an earlier one, and the library's faults hit the cache."""

    def __init__(self, driver: type[Cluster], case: Case, rng: Random) -> None:
        super().__init__(driver, case, rng)
        requests = (step for step in case.steps if isinstance(step, Request))
        self._stored = [request for request in requests if request.shared == request.tokens]

    def new_text(self, answer: int) -> Request:
        """Draw a request whose prompt later ones can repeat."""
        request = super().request(is_long=True)
        text = len(self._stored) % TEXTS
        self._stored.append(replace(request, shared=request.tokens, text=text, answer=answer))
        return self._stored[-1]

    def request(self, is_long: bool = False) -> Request:
        """Draw an earlier prompt, a part of it, a longer one, or its conversation's next turn."""
        rng = self.rng
        if not self._stored or rng.chance(0.2):
            return self.new_text(answer=rng.pick(1, 2, 3))
        # The oldest text is the most likely to have left the pool.
        earlier = rng.pick(self._stored[0], *self._stored)
        request = replace(super().request(is_long), text=earlier.text)
        if not self.driver.is_cache and rng.chance(0.2):
            # Otherwise decode would always load through its transfer connector.
            request = replace(request, route="local")
        if earlier.tokens < PROMPT_MAX and rng.chance(0.25):
            question = rng.pick(0, 1, 5, PAGE_TOKENS)
            tokens = min(PROMPT_MAX, earlier.tokens + earlier.answer + question)
            return replace(request, tokens=tokens, shared=earlier.tokens, answered=earlier.answer)
        tokens = rng.pick(earlier.tokens, request.tokens, max(earlier.tokens, request.tokens))
        shared = rng.pick(earlier.tokens, tokens, tokens, PAGE_TOKENS, 40)
        return replace(request, tokens=tokens, shared=min(tokens, shared))

    def fault(self, kind: str, target: Target | None = None) -> Fault:
        fault = super().fault(kind, target)
        if fault.has("in_library") or fault.has("in_call"):
            return replace(fault, part="cache", for_s=self.duration_s())
        return fault

    def delay(self) -> list[Fault]:
        return [self.fault("starve" if self.rng.chance(0.25) else "transfer_slow")]

    def duration_s(self) -> float:
        return self.rng.choice(DELAYS_S)


class RandomCacheSteps(RandomSteps):
    """Draws cases for a cache."""

    def _weighted_kinds(self) -> list[Kind]:
        weights = WEIGHTS | dict.fromkeys(self._driver.cache_faults, 2)
        return [Kind(name) for name, weight in weights.items() for _ in range(weight)]

    def values_for(self, case: Case) -> CacheValues:
        return CacheValues(self._driver, case, self._rng)

    def traffic(self, base: Case) -> Case:
        """Draw one request after another, over more texts than the cache may hold."""
        values = self.values_for(base)
        steps = self._history(values, Kind("load"))
        for _ in range(self._rng.pick(2, 3, 4)):
            steps.append(values.request(is_long=True))
            steps.append(Wait(turns=self._rng.pick(0, 3), until="answer"))
        return replace(base, steps=tuple(steps))

    def _history(self, values: Values, main: Kind) -> list[Step]:
        """Draw texts that leave the pool, perhaps while they are on their way into the cache."""
        assert isinstance(values, CacheValues)
        rng = self._rng
        sides = values.case.topology.sides
        steps: list[Step] = []
        if rng.chance(0.2):
            steps += values.delay()
        for _ in range(rng.pick(0, 1, 1, 1, 1, 2, 2, 3)):
            steps.append(values.new_text(answer=rng.pick(1, 2, 2, 3, 6, 18)))
            steps.append(Wait(turns=rng.pick(0, 1, 4, 4, 8), until="answer"))
        if not steps:
            return []
        if rng.chance(0.5 if main.name in LIBRARY_FAULTS else 0.15):
            # After a reset only a lower tier has the texts, and its transfers are those that fail.
            return [*steps, Wait(for_s=DELAYS_S[-1]), *map(Reset, sides), Wait(turns=2)]
        if rng.chance(0.65):
            return [*steps, *(Fault("flush", side, 0.0) for side in sides)]
        return [*steps, values.new_text(answer=1), Wait(turns=rng.pick(0, 3), until="answer")]
