"""Draws the steps of a case for a cache: texts are stored, leave the pool, and are asked
for again.
"""

from __future__ import annotations

from typing import Any, Final

from msgspec.structs import replace

from kvpoll.fuzzing.case import (
    CALL_FAULTS,
    LIBRARY_FAULTS,
    PAGE_TOKENS,
    PROMPT_MAX,
    Case,
    Fault,
    Request,
    Reset,
    Step,
    Wait,
)
from kvpoll.fuzzing.generation.steps import Draw, Kind

WEIGHTS: Final = {
    "abort": 4,
    "load": 5,
    "retract": 3,
    "reset": 3,
    "burst": 2,
    "flush": 1,
    "crash": 1,
    "pause": 1,
}

DELAYS_S: Final = (0.03, 0.03, 0.1, 0.1, 0.3, 0.5)
"""Up to fifty steps. A worker may wait for its cache by design, so a longer delay would count as a
blocked step.
"""


class CacheDraw(Draw):
    """Most requests begin like one that has been sent before."""

    def _disturbances(self) -> list[Kind]:
        kinds = [kind for kind, count in WEIGHTS.items() for _ in range(count)]
        return [(kind, None) for kind in (*kinds, *self._driver.cache_faults * 2)]

    def _begin(self, base: Case) -> None:
        super()._begin(base)
        self._stored: list[Request] = []

    def resume(self, case: Case) -> None:
        super().resume(case)
        self._stored = [
            each for each in case.steps if isinstance(each, Request) and each.shared == each.tokens
        ]

    def traffic(self, base: Case) -> Case:
        """No fault: one request after another, over more texts than the cache may hold."""
        self._begin(base)
        steps = self._history(base, "")
        for _ in range(self._pick(2, 3, 4)):
            steps += [self._request(is_long=True), Wait(self._pick(0, 3), until="answer")]
        return replace(base, steps=tuple(steps))

    def _history(self, base: Case, lead: str) -> list[Step]:
        """A flush or other prompts take the texts out of the pool. They may still be on their way
        into the cache.
        """
        pick, steps = self._pick, list[Step]([self._delay()] * self._chance(0.2))
        for _ in range(pick(0, 1, 1, 1, 1, 2, 2, 3)):
            steps += [
                self._new_text(pick(1, 2, 2, 3, 6, 18)),
                Wait(pick(0, 1, 4, 4, 8), until="answer"),
            ]
        # only a lower tier keeps them
        if steps and self._chance(0.5 if lead in LIBRARY_FAULTS else 0.15):
            steps += [Wait(for_s=DELAYS_S[-1]), *map(Reset, self._sides), Wait(2)]
        elif steps and self._chance(0.65):
            steps += [Fault("flush", side, 0.0) for side in self._sides]
        elif steps:
            steps += [self._new_text(1), Wait(pick(0, 3), until="answer")]
        return steps

    def _new_text(self, answer: int) -> Request:
        request = super()._request(is_long=True)
        self._stored.append(
            replace(request, shared=request.tokens, text=len(self._stored) % 4, answer=answer)
        )
        return self._stored[-1]

    def _request(self, is_long: bool = False) -> Request:
        """The same prompt as an earlier one, a part of it, a longer one, or the next turn of its
        conversation.
        """
        if not self._stored or self._chance(0.2):
            return self._new_text(self._pick(1, 2, 3))
        pick, earlier = self._pick, self._pick(self._stored[0], *self._stored)
        request, known = replace(super()._request(is_long), text=earlier.text), earlier.tokens
        if not self._driver.is_cache and self._chance(0.2):
            request = replace(request, route="local")
        if known < PROMPT_MAX and self._chance(0.25):
            tokens = min(PROMPT_MAX, known + earlier.answer + pick(0, 1, 5, PAGE_TOKENS))
            return replace(request, tokens=tokens, shared=known, answered=earlier.answer)
        tokens = pick(known, request.tokens, max(known, request.tokens))
        return replace(
            request, tokens=tokens, shared=min(tokens, pick(known, tokens, tokens, PAGE_TOKENS, 40))
        )

    def _delay(self) -> Fault:
        return self._fault(
            self._pick("transfer_slow", "transfer_slow", "transfer_slow", "starve"), None
        )

    def _fault(self, kind: Any, whom: Any) -> Fault:
        fault = replace(super()._fault(kind, whom), for_s=self._duration() * (kind != "flush"))
        return replace(fault, part="cache") if kind in (*LIBRARY_FAULTS, *CALL_FAULTS) else fault

    def _duration(self, count: int = 0) -> float:
        return float(self._pick(*DELAYS_S))
