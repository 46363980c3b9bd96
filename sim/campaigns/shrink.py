"""Minimizes a failing run: fewest faults first, then least reordering, then the shortest file.

It edits the data of the run's scenario file (``shrink_edits.py``), by removing entries and moving
numbers towards zero. Any entry is a candidate, so a new key of a fault or topology needs no change
here. A candidate is accepted if it has a lower ``_Complexity``, and still violates the invariant.
"""

from __future__ import annotations

import math
import re
import time
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from kvpoll.sim.campaigns import shrink_edits as edits
from kvpoll.sim.campaigns.behaviour import ViolationKey
from kvpoll.sim.campaigns.shrink_edits import KeyPath, paths_matching, value_at, with_values
from kvpoll.sim.inputs.scenario import Scenario
from kvpoll.sim.inputs.scenario_text import Document, read
from kvpoll.sim.outcomes.run_document import document_of
from kvpoll.sim.simulator.run import Progress, Run
from kvpoll.sim.simulator.world import Enough
from kvpoll.spec.invariants.monitor import GONE
from kvpoll.spec.protocol import Profile
from kvpoll.spec.source import BadInput
from kvpoll.spec.trace import Admitted, Delivered, Pair, Stepped, Stream, Violated

DONE: Final = "done"
BUDGET: Final = "budget"
INTERRUPTED: Final = "interrupted"
"""Why a search has ended: no smaller run fails, the time budget is spent, or Ctrl-C."""

NEUTRAL: Final = {"random": 0.0, "delay_s": 0.0, "late_s": 0.0, "factor": 1.0, "share": 1.0}
"""The fault parameters that reorder or randomize events, and the value at which each does not."""

ONE_BY_ONE_MAX: Final = 8
"""The most requests or faults whose numbers are reduced singly. More is slow, and gains little."""

FEW_FAULTS: Final = 2
"""A single request takes dozens of runs for each fault, so with more faults it is tried last."""

Tell = Callable[[str, int, Document], None]
"""Receives what is being tried, how many runs there have been, and the smallest failure so far."""


class _Failure(NamedTuple):
    violation: Violated
    unfired: set[str]
    victim: Admitted | None


class New(NamedTuple):
    """A kind of violation, and a profile that does not show it."""

    key: ViolationKey
    baseline: Profile


class Judge:
    """Checks whether a candidate still violates the invariant that the original run does.

    Creating it executes the original run. That raises BadInput if the run does not fail. Like every
    later check, it raises KeyboardInterrupt on Ctrl-C.

    * wanted: the invariant to preserve. None selects the first one violated, which must then stay
      the first.
    * new: the violation must be of this kind, and the baseline must not show it in the candidate.
    * collect: receives the events of the original run.
    * document: the original run, as the data of a scenario file.
    * violation: the one in the latest failing run.
    * unfired: the ids of the faults that had no effect before that violation.
    * victim: the request that it concerns, if it names one.
    """

    def __init__(
        self,
        run: Run,
        wanted: str | None = None,
        new: New | None = None,
        collect: list[Any] | None = None,
    ) -> None:
        self.protocol = run.protocol
        self.new = new
        self.profile = run.profile
        self.document = document_of(run)
        self._watched = run.protocol.invariants if wanted is None else (wanted,)
        failure = self._run(read(self.document, self.protocol), self.profile, collect, run.progress)
        if failure is None:
            what = f"{wanted} holds" if wanted else "every invariant holds"
            raise BadInput(
                f"nothing to shrink: {what} in `{run.line}`; "
                "give a run that breaks it (`kvpoll run --seeds` finds some)"
            )
        self.violation, self.unfired, self.victim = failure

    def __call__(
        self, document: Document, collect: list[Any] | None = None, scenario: Scenario | None = None
    ) -> bool:
        """Run a candidate, and return whether it fails too.

        collect: receives its events. scenario: the candidate, if the caller has read it.
        """
        scenario = scenario or read(document, self.protocol)
        failure = self._run(scenario, self.profile, collect)
        if failure is None or failure.violation.invariant != self.violation.invariant:
            return False
        if self.new and self._run(scenario, self.new.baseline):
            return False
        self.violation, self.unfired, self.victim = failure
        return True

    def _run(
        self,
        scenario: Scenario,
        profile: Profile,
        collect: list[Any] | None = None,
        progress: Progress | None = None,
    ) -> _Failure | None:
        """Run a scenario up to its first violation of a watched invariant."""
        violations: list[Violated] = []
        admitted: dict[Pair | None, Admitted] = {}

        def on_violation(violated: Violated) -> None:
            is_of_kind = self.new is None or ViolationKey.of(violated) == self.new.key
            if not violations and violated.invariant in self._watched and is_of_kind:
                violations.append(violated)
                raise Enough

        def listen(stream: Stream) -> None:
            stream.subscribe(Violated, on_violation)
            stream.subscribe(Admitted, lambda event: admitted.update({event.pair: event}))

        run = Run(
            self.protocol, scenario, profile, listen=listen, collect=collect, progress=progress
        )
        outcome = run()
        if outcome.interrupted:
            raise KeyboardInterrupt
        if not violations:
            return None
        return _Failure(violations[0], set(outcome.unfired), admitted.get(violations[0].pair))


# -- the size of a run, as it is reported


@dataclass(frozen=True)
class Size:
    """The size of a failing run, up to the violation.

    * departures: the messages that overtook an earlier one to the same node, or were duplicated.
    * steps: the steps of all room state machines.
    * story: the steps of the violating request or, if the violation names none, of all unfinished
      requests.
    """

    faults: int
    departures: int
    requests: int
    ranks: int
    steps: int
    story: int


def size_of(document: Document, judge: Judge) -> Size:
    """Repeat a failing run, and measure it."""
    events: list[Any] = []
    has_failed = judge(document, events)
    assert has_failed, "a run repeats exactly"
    return size_in(events, document, judge)


def size_in(events: Sequence[Any], document: Document, judge: Judge) -> Size:
    """Measure the judge's latest failing run, which has these events."""
    scenario = read(document, judge.protocol)
    steps = [event for event in events if type(event) is Stepped]
    involved = {judge.violation.pair} if judge.violation.pair else _unfinished(steps)
    story = [
        step
        for step in steps
        if step.incarnation.pair in involved or step.fact_incarnation.pair in involved
    ]
    return Size(
        faults=_fault_count(scenario),
        departures=_reordered_count([event for event in events if type(event) is Delivered]),
        requests=sum(1 for event in events if type(event) is Admitted),
        ranks=len(scenario.topology.ranks),
        steps=len(steps),
        story=len(story),
    )


def _unfinished(steps: Sequence[Stepped]) -> set[Pair]:
    """Return the requests that some rank still has after these steps."""
    last_polls = {(step.node, step.incarnation.pair): step.poll_after for step in steps}
    return {pair for (_, pair), poll in last_polls.items() if poll not in GONE}


def _fault_count(scenario: Scenario) -> int:
    """Count the faults, and each client that leaves as one more."""
    leaving = [arrival for arrival in scenario.requests or () if arrival.leaves_at_s is not None]
    return len(scenario.faults) + len(leaving)


def _reordered_count(deliveries: Sequence[Delivered]) -> int:
    """Count the messages after which their node receives the same serial, or an earlier one."""
    lowest_later_serial: dict[str, int] = {}
    count = 0
    for delivery in reversed(deliveries):
        lowest = lowest_later_serial.get(delivery.node)
        if lowest is not None and lowest <= delivery.serial:
            count += 1
        else:
            lowest_later_serial[delivery.node] = delivery.serial
    return count


# -- the search


class _Complexity(NamedTuple):
    """What the search minimizes, the most important first.

    Every accepted candidate lowers it, so the search ends.
    """

    faults: int
    disorder: float
    ranks: int
    requests: int
    duration_s: float
    text_length: int
    sum_of_numbers: float


def _complexity(scenario: Scenario) -> _Complexity:
    text = scenario.source.text
    topology = scenario.topology
    disorder_of_faults = 0.0
    for fault in scenario.faults:
        for name, neutral in NEUTRAL.items():
            disorder_of_faults += abs(fault.parameters.get(name, neutral) - neutral)
    return _Complexity(
        faults=_fault_count(scenario),
        disorder=topology.jitter
        + topology.prefill.skew
        + topology.decode.skew
        + disorder_of_faults,
        ranks=len(topology.ranks),
        requests=len(scenario.requests or ()) + scenario.timing.probes,
        duration_s=scenario.timing.hostile_s,
        text_length=len(text),
        sum_of_numbers=math.fsum(map(float, re.findall(r"\d+\.?\d*", text))),
    )


@dataclass(frozen=True)
class Shrunk:
    """The result of a search.

    * document: the smallest failing scenario that it has found.
    * tried: the number of runs.
    * crashed: how many of them made the simulator raise.
    * ended: ``DONE``, ``BUDGET`` or ``INTERRUPTED``.
    """

    document: Document
    tried: int
    crashed: int
    ended: str


def shrink(
    judge: Judge, report_progress: Tell = lambda what, tried, best: None, budget_s: float = math.inf
) -> Shrunk:
    """Minimize the failing run until no smaller one fails, or for at most ``budget_s`` seconds."""
    shrinker = _Shrinker(judge, report_progress, deadline_s=time.monotonic() + budget_s)
    ended = DONE
    try:
        shrinker.leap()
        while shrinker.try_all_edits():
            pass
    except _OutOfTime:
        ended = BUDGET
    except KeyboardInterrupt:
        ended = INTERRUPTED
    return Shrunk(shrinker.best, shrinker.tried, shrinker.crashed, ended)


class _OutOfTime(BaseException):
    """The budget is spent. As an ``Exception``, it would count as a crash of the candidate."""


class _Shrinker:
    """The state of one search. ``best`` is the simplest failing scenario so far."""

    def __init__(self, judge: Judge, report_progress: Tell, deadline_s: float) -> None:
        self._judge = judge
        self._report_progress = report_progress
        self._deadline_s = deadline_s
        self._activity = ""
        self._hashes_of_tried: set[int] = set()
        self.tried = 0
        self.crashed = 0
        self.best = edits.with_defaults(judge.document, read(judge.document, judge.protocol))
        self._best_complexity = _complexity(read(self.best, judge.protocol))

    def leap(self) -> None:
        """Try the large steps that most failures allow, so that the many small ones are cheap.

        A run of a fleet costs a hundred times as much as one of a pair with one request.
        """
        if "order" in self.best:
            return
        judge = self._judge
        self._activity = "ranks"
        fired = edits.without_idle(self.best, judge.violation.t, judge.unfired)
        engines = judge.victim and (*judge.victim.prefill, *judge.victim.decode)
        for candidate in edits.on_small_clusters(fired, engines or ()):
            if self._try(candidate):
                break
        self._thin_out()

    def _thin_out(self) -> None:
        """Chance makes a failure depend on every request, so that goes first."""
        self._repeat("randomness", lambda best: edits.without_chance(best, NEUTRAL))
        self._repeat("requests", lambda best: edits.around(best, self._judge.victim))

    def try_all_edits(self) -> bool:
        """Try each kind of edit, the most important first. Returns whether any has succeeded."""
        before = self._best_complexity
        self._remove("steps of the order", r"order\.\d+")
        self._repeat("the phase after the faults", self._until_violation)
        self._remove("faults", r"fault\.\d+")
        self._remove("leaving clients", r".*leaves_at_s")
        self._repeat("ranks", edits.with_fewer_ranks)
        self._thin_out()
        if self._best_complexity.faults <= FEW_FAULTS:
            self._repeat("one request", edits.with_single_request)
        self._remove("requests", r"workload\.requests\.\d+")
        self._repeat("moments", edits.shifted_earlier)
        self._reduce(
            "numbers", r"seed|timing\.probes|topology\..*(jitter|skew)|(workload|fault)\..*"
        )
        self._remove(
            "optional settings", r"(?!format|order|faults|defect|profile|workload).*[a-z_]"
        )
        if self._best_complexity == before:
            self._repeat("one request", edits.with_single_request)
        return self._best_complexity < before

    def _until_violation(self, document: Document) -> Iterable[Document]:
        return edits.until_violation(document, self._judge.violation.t, self._judge.unfired)

    def _try(self, candidate: Document) -> bool:
        """Make a candidate the best one if it is simpler and still fails. Returns whether it is."""
        key = hash(repr(candidate))
        if key in self._hashes_of_tried:
            return False
        self._hashes_of_tried.add(key)
        try:
            scenario = read(candidate, self._judge.protocol)
            complexity = _complexity(scenario)
            if complexity >= self._best_complexity:
                return False
            if time.monotonic() > self._deadline_s:
                raise _OutOfTime
            self._report_progress(self._activity, self.tried, self.best)
            self.tried += 1
            if not self._judge(candidate, scenario=scenario):
                return False
        except BadInput:  # It is no valid scenario, or its order cannot be executed.
            return False
        except Exception:
            self.crashed += 1
            return False
        self.best = candidate
        self._best_complexity = complexity
        return True

    def _repeat(self, activity: str, candidates: Callable[[Document], Iterable[Document]]) -> None:
        """Accept the first candidate that fails, and start over from it until none does."""
        self._activity = activity
        while any(map(self._try, candidates(self.best))):
            pass

    def _remove(self, activity: str, pattern: str) -> None:
        """Remove the entries that match: all at once, then halves, and finally one by one."""
        self._activity = activity
        count = len(paths_matching(self.best, pattern))
        while count:
            paths = paths_matching(self.best, pattern)
            # From the end, so that a removal leaves the other paths valid.
            for end in range(len(paths), 0, -count):
                removed = paths[max(end - count, 0) : end]
                self._try(with_values(self.best, dict.fromkeys(removed)))
            count //= 2

    def _reduce(self, activity: str, pattern: str) -> None:
        """Move the numbers that match towards zero: all with one key together, then one by one."""
        self._activity = activity
        paths_by_key: dict[str | int, list[KeyPath]] = {}
        for path in paths_matching(self.best, pattern):
            if isinstance(value_at(self.best, path), int | float):
                paths_by_key.setdefault(path[-1], []).append(path)
        for paths in paths_by_key.values():
            self._reduce_together(paths)
            if 1 < len(paths) <= ONE_BY_ONE_MAX:
                for path in paths:
                    self._reduce_together([path])

    def _reduce_together(self, paths: list[KeyPath]) -> None:
        for reduce in edits.REDUCTIONS:
            has_improved = True
            while has_improved:
                reduced = {path: reduce(value_at(self.best, path)) for path in paths}
                is_same = all(value_at(self.best, path) == reduced[path] for path in paths)
                has_improved = not is_same and self._try(with_values(self.best, reduced))
