"""The result objects of ``kvpoll.sim.run``, ``explore`` and ``shrink``."""

from __future__ import annotations

import functools
import os
import shlex
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from kvpoll.sim.campaigns.plan import Plan, Prepared, shown
from kvpoll.sim.campaigns.shrink import (
    DONE,
    Judge,
    New,
    Shrunk,
    Size,
    Tell,
    shrink,
    size_in,
    size_of,
)
from kvpoll.sim.inputs.scenario_text import Document
from kvpoll.sim.outcomes.results import as_object, by_first_violation, deviations, unlisted
from kvpoll.sim.outcomes.run_checks import fault_name
from kvpoll.sim.outcomes.samples import among_examples
from kvpoll.sim.outcomes.shrunk_text import shrunk_text
from kvpoll.sim.outcomes.steps import steps_of
from kvpoll.sim.simulator.run import Outcome
from kvpoll.spec.conclusion import Conclusion
from kvpoll.spec.evidence.rendering import Evidence, Remark
from kvpoll.spec.file_access import create_text
from kvpoll.spec.invariants import Invariant
from kvpoll.spec.invariants.catalogue import symptom_of
from kvpoll.spec.invariants.coverage import Coverage, unchecked
from kvpoll.spec.source import BadInput
from kvpoll.spec.trace import Admitted, Pair

if TYPE_CHECKING:  # The explorer loads SciPy, which takes longer than most runs.
    from kvpoll.sim.explorer.explore import Explored

SAVED: Final = Path(".kvpoll")
"""The folder, below the working directory, for scenario files that a printed command needs."""

SIZE_NAMES: Final = {
    "faults": "faults",
    "departures": "reordered messages",
    "requests": "requests",
    "ranks": "ranks",
    "steps": "steps",
    "story": "steps of the violating request",
}
"""What a user reads for each field of ``Size``."""


@dataclass(frozen=True)
class Violation:
    """The first violation of one invariant.

    * invariant, name: its id, such as "S3", and its name.
    * sentence: what it requires.
    * text: the evidence.
    * t, node: when it broke, in simulated seconds, and where. Both are None in an exploration.
    * times: how often it broke in the run.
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
        """Return the violation of a known invariant.

        evidence: the fields from ``text`` on. The first may be an ``Evidence`` instead.
        """
        seen, *other_fields = evidence
        if not isinstance(seen, Evidence):
            seen = Remark(seen)
        broken = known[invariant]
        violation = cls(invariant, broken.name, broken.sentence, seen.text, *other_fields)
        # This fills the cached property. It is no field, so that ``dataclasses.asdict`` gives plain
        # JSON values.
        vars(violation)["evidence"] = seen
        return violation

    @functools.cached_property
    def evidence(self) -> Evidence:
        """What was seen, as a ``kind`` and typed fields. Unlike ``text``, it is never reworded."""
        return Remark(self.text)

    def __str__(self) -> str:
        return self.describe()

    def describe(self, names: Mapping[Pair, str] | None = None, *, pulls: bool = False) -> str:
        """Describe what was required, and what was seen.

        * names: the id of each request, by room and attempt.
        * pulls: the run used the pull protocol.
        """
        seen = self.evidence.plain(names, pulls=pulls)
        title = self.invariant if self.name == self.invariant else f"{self.invariant} ({self.name})"
        words = symptom_of(self.invariant)
        symptom = f": {words}" if words else ""
        where = "" if self.t is None else f" at {self.t:,.3f} s on {self.node}"
        return f"{title} is violated{symptom}\n  required: {self.sentence}\n  seen{where}: {seen}"


@dataclass(frozen=True, repr=False)
class RunResult:
    """The result of one simulated run.

    ``outcome`` has its counts, failure causes, latencies and faults. ``conclusion`` has its
    ``verdict``, and what is ``missing`` for one. The result is true only if it ``holds``.
    """

    prepared: Prepared
    outcome: Outcome
    conclusion: Conclusion
    has_chosen_seed: bool = False

    @property
    def holds(self) -> bool:
        """Whether all that you asked for took effect, and every invariant held."""
        return bool(among_examples(self.prepared, self.conclusion, self.faults_fired))

    @property
    def interrupted(self) -> bool:
        """Whether Ctrl-C ended the run early."""
        return self.outcome.interrupted

    @property
    def violations(self) -> tuple[Violation, ...]:
        """The first violation of each invariant, in order of time."""
        known = self.prepared.protocol.invariants
        counts = self.outcome.counts
        return tuple(
            Violation.of(known, name, first.evidence, first.t, first.node, counts.get(name, 1))
            for name, first in by_first_violation(self.outcome.violations)
        )

    @property
    def coverage(self) -> Mapping[str, Coverage]:
        """Invariant id -> how many requests it checked and exempted. Your own count their calls."""
        return self.outcome.coverage

    @property
    def unchecked(self) -> Mapping[str, str]:
        """Invariant id -> why it checked nothing in this run. ``holds`` does not cover these."""
        return unchecked(self.coverage)

    @property
    def unfired(self) -> list[str]:
        """The faults that had no effect, such as "rank_crash on D0 at 60 s"."""
        return [
            fault_name(fault.kind.name, fault.target, fault.at_s, fault.trigger)
            for fault in self.outcome.faults
            if fault.id in self.outcome.unfired
        ]

    @property
    def faults_fired(self) -> list[bool]:
        """For each fault, whether it had an effect."""
        return [fault.id not in self.outcome.unfired for fault in self.outcome.faults]

    @property
    def untested(self) -> list[str]:
        """What makes ``require_checked`` fail, one sentence each."""
        return self.conclusion.untested

    @property
    def deviations(self) -> list[str]:
        """How the run differs from the scenario's ``[[expect]]`` for its profile, if it has one."""
        expected = self.prepared.expectation
        return [] if expected is None else deviations(self.outcome, expected)

    @property
    def unlisted(self) -> list[str]:
        """The broken invariants that the scenario's ``[[expect]]`` allows only by its "*"."""
        return unlisted(self.outcome, self.prepared.expectation)

    @property
    def repeat(self) -> str:
        """The command that repeats the run. This saves a scenario that was a dictionary."""
        save_scenario(self.prepared)
        return self.outcome.line

    def as_json(self) -> dict[str, Any]:
        """Return what `kvpoll run --json` prints."""
        played = self.prepared.played
        workload = {} if played is None else {"workload": played.as_json()}
        record = as_object(self.outcome, self.prepared.expectation)
        return record | self.conclusion.as_json() | workload

    def __repr__(self) -> str:
        return f"<RunResult of `{self.outcome.line}`: {_verdict(self)}>"

    def __bool__(self) -> bool:
        return self.holds


@dataclass(frozen=True)
class Counterexample:
    """The shortest interleaving that violates an invariant.

    steps: its moves, as lines of a scenario's ``order``.
    """

    violation: Violation
    steps: tuple[str, ...]


@dataclass(frozen=True, repr=False)
class ExploreResult:
    """The result of an exploration.

    ``counterexamples`` has one for each violated invariant, the shortest first. ``conclusion`` is
    as for a run. The result is true only if it ``holds``.
    """

    prepared: Prepared
    explored: Explored
    counterexamples: tuple[Counterexample, ...]
    _line: str
    conclusion: Conclusion

    @property
    def holds(self) -> bool:
        """Whether the search is complete, all that you asked for took effect, and nothing broke."""
        return bool(among_examples(self.prepared, self.conclusion, faults_fired=()))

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
        return self.conclusion.untested

    @property
    def coverage(self) -> Mapping[str, Coverage]:
        """Invariant id -> how many requests it checked or exempted in some interleaving."""
        return self.explored.coverage

    @property
    def violations(self) -> tuple[Violation, ...]:
        """The violation of each counterexample."""
        return tuple(example.violation for example in self.counterexamples)

    @property
    def repeat(self) -> str:
        """The command that repeats the search. This saves a scenario that was a dictionary."""
        save_scenario(self.prepared)
        return self._line

    def save(self, invariant: str, folder: str | os.PathLike[str] = SAVED) -> Path | None:
        """Write one counterexample as a scenario file, and return its path.

        Returns None if the simulator does not confirm it.
        """
        from kvpoll.sim.explorer import counterexample

        explored = self.explored
        profile, _, _ = explored.profile.name.partition(" ")
        path = Path(folder) / f"{explored.scenario.name}-{profile}-{invariant}.toml"
        remark = f"  {self.command(path)}"  # Indented, it stays on one line.
        text = counterexample.write(
            self.prepared.protocol, explored, explored.broken[invariant], remark
        )
        return None if text is None else _write(path, text)

    def command(self, path: Path) -> str:
        """Return the command that plays a saved counterexample. An order needs no seed."""
        plan = Plan(shown(path), checks=self.prepared.plan.checks)
        return shlex.join(["kvpoll", "run", *plan.words])

    def __repr__(self) -> str:
        return f"<ExploreResult of `{self._line}`: {_verdict(self)}, {self.states:,} states>"

    def __bool__(self) -> bool:
        return self.holds


@dataclass(frozen=True)
class ShrinkResult:
    """A minimized failure.

    * original: the command of the run that was shrunk.
    * before, after: the sizes of that run and of the minimized one.
    """

    prepared: Prepared = field(repr=False)
    original: str
    judge: Judge = field(repr=False)
    shrunk: Shrunk = field(repr=False)
    before: Size
    after: Size

    @classmethod
    def of(
        cls,
        prepared: Prepared,
        seed: int,
        wanted: str | None,
        budget_s: float,
        progress: Tell | None,
        new: New | None = None,
    ) -> ShrinkResult:
        """Minimize the run of a seed. ``wanted`` and ``new`` are as for ``Judge``."""
        original = prepared.run(seed)
        events: list[Any] = []
        judge = Judge(original, wanted, new, events)
        before = size_in(events, judge.document, judge)
        events.clear()
        shrunk = shrink(judge, progress or (lambda what, tried, best: None), budget_s)
        return cls(prepared, original.line, judge, shrunk, before, size_of(shrunk.document, judge))

    @property
    def scenario(self) -> Document:
        """The minimized scenario as a dictionary, which ``run`` accepts."""
        return self.shrunk.document

    @property
    def complete(self) -> bool:
        """Whether no smaller run fails. If False, the time budget or Ctrl-C ended the search."""
        return self.shrunk.ended == DONE

    @property
    def violation(self) -> Violation:
        """The violation in the minimized run."""
        found = self.judge.violation
        return Violation.of(
            self.prepared.protocol.invariants, found.invariant, found.evidence, found.t, found.node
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
        """Repeat the minimized run up to the violation, and return its events."""
        events: list[Any] = []
        self.judge(self.scenario, events)
        return events

    @property
    def changes(self) -> str:
        """Both sizes as text: "faults 14 -> 1, ..."."""
        return ", ".join(
            f"{label} {getattr(self.before, name):,} -> {getattr(self.after, name):,}"
            for name, label in SIZE_NAMES.items()
        )

    def command(self, path: str | os.PathLike[str]) -> str:
        """Return the command that runs the scenario once it is saved at ``path``."""
        return self.plan(path).line(0)

    def plan(self, path: str | os.PathLike[str]) -> Plan:
        """Return the plan of that command."""
        original = self.prepared.plan
        return Plan(
            shown(Path(path)), self.judge.profile.name, checks=original.checks, hooks=original.hooks
        )

    def as_json(self, path: Path, reference_holds: bool) -> dict[str, Any]:
        """Return what `kvpoll shrink --json` prints once ``save(path)`` has returned."""
        violated = self.judge.violation
        return {
            "invariant": violated.invariant,
            "t": violated.t,
            "node": violated.node,
            "text": violated.text,
            "before": asdict(self.before),
            "after": asdict(self.after),
            "ended": self.shrunk.ended,
            "runs": self.shrunk.tried,
            "crashed": self.shrunk.crashed,
            "reference_holds": reference_holds,
            "scenario": str(path),
            "repeat": self.command(path),
        }

    def save(self, path: str | os.PathLike[str]) -> bool:
        """Write the minimized scenario as a file. Returns whether it holds under ``reference``."""
        remarks = [
            "Written by `kvpoll shrink`, from",
            f"  {self.original}",
            f"{self.changes}, all up to the violation",
            "To see it break:",
            f"  {self.command(path)}",
        ]
        text, holds = shrunk_text(self.judge, self.scenario, remarks)
        _write(Path(path), text)
        return holds


def _verdict(result: RunResult | ExploreResult) -> str:
    if names := ", ".join(violation.invariant for violation in result.violations):
        return f"violates {names}"
    conclusion = result.conclusion
    return "holds" if conclusion else f"no verdict ({'. '.join(conclusion.missing)})"


def save_scenario(prepared: Prepared) -> None:
    """Write the file of a scenario that was given as a dictionary, which a command needs."""
    path = Path(prepared.scenario.source.name)
    if path.parent == SAVED and not path.exists():
        _write(path, prepared.scenario.source.text)


def _write(path: Path, text: str) -> Path:
    try:
        with create_text(path) as file:
            file.write(text)
    except OSError as error:
        raise BadInput(
            f"{path}: cannot be written: {error.strerror}; choose another path"
        ) from None
    return path
