"""The result objects of ``kvpoll.sim.run``, ``explore`` and ``shrink``."""

from __future__ import annotations

import dataclasses
import functools
import os
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

from kvpoll.sim.campaigns.plan import Plan, Prepared, shown
from kvpoll.sim.campaigns.shrink import DONE, Judge, Shrunk, Size
from kvpoll.sim.explorer import counterexample
from kvpoll.sim.explorer.explore import Explored
from kvpoll.sim.inputs.scenario_text import Document
from kvpoll.sim.outcomes.doubts import unfired_in, untested_in_run, untested_in_search
from kvpoll.sim.outcomes.results import as_object, by_first_violation, deviations
from kvpoll.sim.outcomes.shrunk_text import shrunk_text
from kvpoll.sim.outcomes.steps import steps_of
from kvpoll.sim.outcomes.symptoms import SYMPTOMS
from kvpoll.sim.simulator.run import Outcome
from kvpoll.spec.evidence.rendering import Evidence, Remark
from kvpoll.spec.invariants import Invariant
from kvpoll.spec.invariants.coverage import Coverage, never_called, unchecked
from kvpoll.spec.source import BadInput
from kvpoll.spec.trace import Admitted, Pair

SAVED: Final = Path(".kvpoll")
"""The folder, below the working directory, for scenario files that a printed command needs."""

SIZE_NAMES: Final = {each.name: each.name for each in dataclasses.fields(Size)} | {
    "departures": "reordered messages",
    "story": "steps of the violating request",
}


@dataclass(frozen=True)
class Violation:
    """The first violation of one invariant.

    invariant: its id, such as "S3". sentence: what it requires. text: the evidence. t, node: where
    it broke, in simulated seconds; None in an exploration. times: how often it broke in the run.
    """

    invariant: str
    name: str
    sentence: str
    text: str
    t: float | None = None
    node: str | None = None
    times: int = 1

    @classmethod
    def of(cls, known: Mapping[str, Invariant], invariant: str, *evidence: Any) -> Violation:
        """The violation of a known invariant.

        evidence: the fields from ``text`` on. The first may be an ``Evidence`` instead.
        """
        seen, *place = evidence
        if not isinstance(seen, Evidence):
            seen = Remark(seen)
        broken = known[invariant]
        violation = cls(invariant, broken.name, broken.sentence, seen.text, *place)
        # This is no field, so that ``dataclasses.asdict`` gives plain JSON values.
        vars(violation)["evidence"] = seen
        return violation

    @functools.cached_property
    def evidence(self) -> Evidence:
        """What was seen, as a ``kind`` and typed fields. Unlike ``text``, it is never reworded."""
        return Remark(self.text)

    def __str__(self) -> str:
        return self.describe()

    def describe(self, names: Mapping[Pair, str] | None = None, *, pulls: bool = False) -> str:
        """Say what was required and seen. names: ids of requests. pulls: the protocol was pull."""
        seen = self.evidence.plain(names, pulls=pulls)
        title = self.invariant if self.name == self.invariant else f"{self.invariant} ({self.name})"
        symptom = f": {SYMPTOMS[self.invariant]}" if self.invariant in SYMPTOMS else ""
        where = "" if self.t is None else f" at {self.t:,.3f} s on {self.node}"
        return f"{title} is violated{symptom}\n  required: {self.sentence}\n  seen{where}: {seen}"


@dataclass(frozen=True, repr=False)
class RunResult:
    """The result of one simulated run. ``outcome`` has its counts, failure causes, latencies and
    faults.
    """

    prepared: Prepared
    outcome: Outcome

    @property
    def holds(self) -> bool:
        """Whether every invariant held."""
        return self.outcome.holds

    @property
    def interrupted(self) -> bool:
        """Whether Ctrl-C ended the run early."""
        return self.outcome.interrupted

    @property
    def violations(self) -> tuple[Violation, ...]:
        """The first violation of each invariant, in order of time."""
        known, counts = self.prepared.protocol.invariants, self.outcome.counts
        return tuple(
            Violation.of(known, name, found.evidence, found.t, found.node, counts.get(name, 1))
            for name, found in by_first_violation(self.outcome.violations)
        )

    @property
    def coverage(self) -> Mapping[str, Coverage]:
        """Invariant id -> how many requests it checked and exempted. Your own count their calls."""
        return self.outcome.coverage

    @property
    def unchecked(self) -> Mapping[str, str]:
        """Invariant id -> why it checked nothing in this run. ``holds`` says nothing
        about these.
        """
        return unchecked(self.coverage)

    @property
    def unfired(self) -> list[str]:
        """The faults that had no effect, such as "rank_crash on D0 at 60 s"."""
        return unfired_in(self.outcome)

    @property
    def untested(self) -> list[str]:
        """What makes ``require_checked`` fail, one sentence each."""
        return untested_in_run(self.prepared, self.outcome) + self.prepared.hook_warnings(
            self.outcome.uncalled
        )

    @property
    def deviations(self) -> list[str]:
        """How the run differs from the scenario's ``[[expect]]`` entry for its profile, if there is
        one.
        """
        expected = self.prepared.expectation
        return [] if expected is None else deviations(self.outcome, expected)

    @property
    def repeat(self) -> str:
        """The command that repeats the run. A scenario that was given as a dictionary is saved for
        it.
        """
        _save_scenario(self.prepared)
        return self.outcome.line

    def as_json(self) -> dict[str, Any]:
        """What `kvpoll run --json` prints."""
        played = self.prepared.played
        workload = {} if played is None else {"workload": played.as_json()}
        return as_object(self.outcome, self.prepared.expectation) | workload

    def __repr__(self) -> str:
        return f"<RunResult of `{self.outcome.line}`: {_verdict(self)}>"

    def __bool__(self) -> bool:
        return self.holds


@dataclass(frozen=True)
class Counterexample:
    """The shortest interleaving that violates an invariant. steps: its moves, as lines of a
    scenario's ``order``.
    """

    violation: Violation
    steps: tuple[str, ...]


@dataclass(frozen=True, repr=False)
class ExploreResult:
    """The result of an exploration. ``counterexamples`` has one for each violated invariant, the
    shortest first.
    """

    prepared: Prepared
    explored: Explored
    counterexamples: tuple[Counterexample, ...]
    _line: str

    @property
    def holds(self) -> bool:
        """Whether every checked invariant held in the explored states. See ``complete``."""
        return self.explored.holds

    @property
    def complete(self) -> bool:
        """Whether the search covered every interleaving, and was not stopped by a limit."""
        return not self.explored.stopped

    @property
    def states(self) -> int:
        """The number of distinct states."""
        return self.explored.states

    @property
    def unchecked(self) -> Mapping[str, str]:
        """Invariant id -> why this search could not check it."""
        return self.explored.unjudged

    @property
    def unfired(self) -> list[str]:
        """The kinds of fault that had no effect in any explored interleaving."""
        return list(self.explored.unfired)

    @property
    def untested(self) -> list[str]:
        """What makes ``require_checked`` fail, one sentence each."""
        return untested_in_search(self.prepared, self.explored)

    @property
    def coverage(self) -> Mapping[str, Coverage]:
        """Invariant id -> how many requests it checked or exempted in some interleaving."""
        return self.explored.coverage

    @property
    def violations(self) -> tuple[Violation, ...]:
        """The violation of each counterexample."""
        return tuple(each.violation for each in self.counterexamples)

    @property
    def repeat(self) -> str:
        """The command that repeats the search. A scenario that was given as a dictionary is saved
        for it.
        """
        _save_scenario(self.prepared)
        return self._line

    def save(self, invariant: str, folder: str | os.PathLike[str] = SAVED) -> Path | None:
        """Write one counterexample as a scenario file. Returns None if the simulator does not
        confirm it.
        """
        explored, profile = self.explored, self.explored.profile.name.partition(" ")[0]
        path = Path(folder) / f"{explored.scenario.name}-{profile}-{invariant}.toml"
        broken, remark = explored.broken[invariant], f"  {self.command(path)}"
        text = counterexample.write(self.prepared.protocol, explored, broken, remark)
        return None if text is None else _write(path, text)

    def command(self, path: Path) -> str:
        """The command that plays a saved counterexample."""
        return Plan(shown(path), checks=self.prepared.plan.checks).line(0).removesuffix(" --seed 0")

    def __repr__(self) -> str:
        extent = f"{self.states:,} states"
        if self.holds and not self.complete:
            extent += ", incomplete"
        return f"<ExploreResult of `{self._line}`: {_verdict(self)}, {extent}>"

    def __bool__(self) -> bool:
        return self.holds


@dataclass(frozen=True)
class ShrinkResult:
    """A minimized failure. original: the command of the run that was shrunk. before, after: the
    sizes of both.
    """

    prepared: Prepared = field(repr=False)
    original: str
    judge: Judge = field(repr=False)
    shrunk: Shrunk = field(repr=False)
    before: Size
    after: Size

    @property
    def scenario(self) -> Document:
        """The minimized scenario as a dictionary, which ``run`` accepts."""
        return self.shrunk.document

    @property
    def complete(self) -> bool:
        """Whether the search ended because no smaller run fails, and not at its time budget or by
        Ctrl-C.
        """
        return self.shrunk.ended == DONE

    @property
    def violation(self) -> Violation:
        """The violation in the minimized run."""
        seen = self.judge.seen
        return Violation.of(
            self.prepared.protocol.invariants, seen.invariant, seen.evidence, seen.t, seen.node
        )

    @property
    def steps(self) -> tuple[str, ...]:
        """What happens in the minimized run up to the violation, one line a step."""
        return steps_of(self._events())

    @property
    def names(self) -> Mapping[Pair, str]:
        """The id of each request of the minimized run, by room and attempt."""
        return {event.pair: event.rid for event in self._events() if isinstance(event, Admitted)}

    def _events(self) -> list[Any]:
        events: list[Any] = []
        self.judge(self.scenario, events)
        return events

    @property
    def changes(self) -> str:
        """Both sizes as text: "faults 14 -> 1, ..."."""
        sizes = [
            (words, getattr(self.before, name), getattr(self.after, name))
            for name, words in SIZE_NAMES.items()
        ]
        return ", ".join(f"{words} {old:,} -> {new:,}" for words, old, new in sizes)

    def command(self, path: str | os.PathLike[str]) -> str:
        """The command that runs the scenario once it is saved at ``path``."""
        return self.plan(path).line(0)

    def plan(self, path: str | os.PathLike[str]) -> Plan:
        """The plan of that command."""
        original = self.prepared.plan
        return Plan(
            shown(Path(path)), self.judge.profile.name, checks=original.checks, hooks=original.hooks
        )

    def save(self, path: str | os.PathLike[str]) -> bool:
        """Write the minimized scenario as a file. Returns whether every invariant holds in it under
        ``reference``.
        """
        remarks = [
            "Written by `kvpoll shrink`, from",
            f"  {self.original}",
            f"{self.changes}, all up to the violation",
        ]
        text, holds = shrunk_text(
            self.judge, self.scenario, [*remarks, "To see it break:", f"  {self.command(path)}"]
        )
        _write(Path(path), text)
        return holds


def _verdict(result: RunResult | ExploreResult) -> str:
    names = ", ".join(each.invariant for each in result.violations)
    verdict = f"violates {names}" if names else "holds"
    if result.holds and result.unfired:
        verdict += f" (never fired: {', '.join(result.unfired)})"
    idle = ", ".join(never_called(result.coverage))
    return f"{verdict} (never called: {idle})" if idle else verdict


def _save_scenario(prepared: Prepared) -> None:
    path = Path(prepared.scenario.source.name)
    if path.parent == SAVED and not path.exists():
        _write(path, prepared.scenario.source.text)


def _write(path: Path, text: str) -> Path:
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        # a file name in the text may be undecodable
        path.write_text(text, encoding="utf-8", errors="replace")
    except OSError as error:
        raise BadInput(
            f"{path}: cannot be written: {error.strerror}; choose another path"
        ) from None
    return path
