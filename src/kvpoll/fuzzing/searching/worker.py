"""One process of a search. It runs batches of generated cases, and shrinks the cases that the
search sends back.
"""

from __future__ import annotations

import math
import time
from collections.abc import Iterable, Iterator
from typing import Any, Final, NamedTuple

from msgspec.structs import replace

from kvpoll.fuzzing.case import Case, Request, late_starts
from kvpoll.fuzzing.findings.causes import Cause, causes_of, symptoms
from kvpoll.fuzzing.findings.known import Known
from kvpoll.fuzzing.generation.deployments import plain
from kvpoll.fuzzing.generation.interleavings import Batch
from kvpoll.fuzzing.generation.shrinker import as_it_ran, shrink
from kvpoll.fuzzing.playing.cluster import Cluster
from kvpoll.fuzzing.playing.engine_cluster import EngineCluster
from kvpoll.fuzzing.playing.player import Run
from kvpoll.fuzzing.playing.refusals import Explainer, is_expected
from kvpoll.fuzzing.playing.runner import Runner
from kvpoll.fuzzing.system import namespace
from kvpoll.spec.source import BadInput
from kvpoll.spec.trace import WritePosted

SHRINK_CPU_S: Final = 15.0
"""In a search of an engine that has a budget, one violation is shrunk for at most this long."""

LATER_S: Final = 5.0
"""A simpler case is cut off so long after the time of the violation that it is to show."""


class Suspect(NamedTuple):
    """A violation, with the case and the run that show it."""

    cause: Cause
    case: Case
    run: Run

    def repeats(self, found: Iterable[Cause], known: Known | None) -> bool:
        """Whether it adds nothing to these causes. Without known findings, another way to a mistake
        is of interest.
        """
        return any(
            each.matches(self.cause) and each.is_listed if known else each.explains(self.cause)
            for each in found
        )


class Answer(NamedTuple):
    """what: "ran" or "warmed" with a case and its run; "refused" with the reason, the number of
    cases, the first of them, and whether a declared conflict explains it;
    "shrunk", "unshrunk", "unrepeatable" or "worsened" with a suspect;
    or "idle".
    runs, cpu_s: what this worker has used so far.
    """

    what: str
    value: Any
    runs: int
    cpu_s: float


class Worker:
    """end_t: on the monotonic clock; only a run that completes a finding starts later.

    cases: how many the whole search generates.
    """

    def __init__(self, driver: type[Cluster], end_t: float, cases: float = math.inf) -> None:
        self._cases = cases
        self._driver, self._end_t, self._runs = driver, end_t, 0

    def serve(self, tasks: Iterable[Any]) -> Iterator[Answer]:
        """A task is a list of cases; a suspect with the causes that need no more shrinking; or one
        to confirm.
        """
        namespace.enter()  # cases use fixed ports
        self._runner = Runner(self._driver, cases=self._cases)
        self._explainer = Explainer(self._driver, self._runner.refusal)
        for checked in (*self._runner.warmed, self._check_plain_request()):
            yield self._answer("warmed", checked)
        yield self._answer("idle")
        for task in tasks:
            if isinstance(task, Suspect):
                yield from self._confirm(task)
            else:
                yield from self._explore(task) if isinstance(task, list) else [self._shrink(*task)]
            yield self._answer("idle")

    def _answer(self, what: str, value: Any = None) -> Answer:
        return Answer(what, value, self._runs, self._runner.cpu_s)

    def _play(self, case: Case, end_t: float = math.inf) -> Run:
        self._runs += 1
        return self._runner.play(case, is_traced=False, end_t=end_t)

    def _check_plain_request(self) -> tuple[Case, Run]:
        """A backend that cannot transfer one request is not set up correctly, and its search would
        mean nothing.
        """
        steps = (Request(tokens=40),) * issubclass(self._driver, EngineCluster)
        run = self._play(case := replace(plain(self._driver), steps=steps))
        has_served = run.evidence.missed or any(
            isinstance(event, WritePosted) for event in run.events
        )
        if has_served:  # so its violation is a finding
            return case, run
        for violated in run.violations:
            if violated.invariant in ("L8", "L4", "S10"):
                raise BadInput(
                    f"a request fails without any fault: {violated.node}: {violated.text}"
                )
        if not run.has_loaded and not self._driver.is_cache:
            raise BadInput(
                "no KV was transferred: decode computed a plain request's prompt itself; read its "
                "output with --log FILE. A cache, or a connector with a proxy of its own, "
                "must be declared: see docs/fuzz-own.md"
            )
        return case, run

    def _explore(self, cases: list[Case]) -> Iterator[Answer]:
        """A deployment that the tested code refuses is left out. In a late start, that would look
        like a crash.
        """
        batch = Batch(sorted(cases, key=lambda case: bool(late_starts(case))))
        for done, case in enumerate(batch):
            try:
                if time.monotonic() < self._end_t:
                    batch.overlaps[case] = (run := self._play(case)).overlaps
                    yield self._answer("ran", (case, run))
            except BadInput as error:
                is_declared = is_expected(self._driver, case, str(error))
                reason = self._explainer.explain(case, str(error))
                yield self._answer("refused", (reason, len(cases) - done, case, is_declared))
                return

    def _confirm(self, suspect: Suspect) -> Iterator[Answer]:
        """A harmless edit can move a known race into another case. A regression shows in other
        interleavings too.
        """
        others = (
            replace(suspect.case, interleaving=suspect.case.interleaving + by) for by in (1, 2)
        )
        if all(suspect.cause.key in causes_of(each, self._play(each)) for each in others):
            yield self._answer("worsened", suspect)

    def _shrink(self, suspect: Suspect, found: list[Cause], known: Known | None) -> Answer:
        first, key = suspect, suspect.cause.key
        violated = next(each for each in suspect.run.violations if key in symptoms(each))
        has_limit = issubclass(self._driver, EngineCluster) and self._end_t < math.inf
        limit_s = self._runner.cpu_s + (SHRINK_CPU_S if has_limit else math.inf)

        def is_late() -> bool:
            return time.monotonic() >= self._end_t or self._runner.cpu_s > limit_s

        def shows(candidate: Case, end_t: float = math.inf) -> bool:
            nonlocal suspect
            try:
                run = self._play(candidate, end_t)
            except BadInput:
                return False
            cause = causes_of(candidate, run).get(key)
            if not cause or not cause.is_same(first.cause) or cause.follows > first.cause.follows:
                return False
            suspect = Suspect(cause, candidate, run)
            return True

        def fails(candidate: Case) -> bool:
            is_over = (
                is_late()
                or suspect.repeats(found, known)
                or (known and known.entry_for(suspect.cause, suspect.run))
            )
            return not is_over and shows(
                candidate, violated.t + LATER_S if violated.t else math.inf
            )

        trimmed = as_it_ran(first.case, first.run.fired, first.run.evidence.hit_calls)
        start = trimmed if trimmed != first.case and fails(trimmed) else first.case
        smallest = shrink(start, fails, violated.pair[0] if violated.pair else None)
        outcome = "unshrunk" if is_late() else "shrunk"
        if shows(smallest) or shows(smallest):
            return self._answer(outcome, suspect)
        return self._answer("unrepeatable" if smallest == first.case else "unshrunk", first)
