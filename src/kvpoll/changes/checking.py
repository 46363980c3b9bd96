"""Runs the proof and the trials of a change, until one of them finds a violation."""

from __future__ import annotations

import hashlib
import shlex
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from typing import Final

from kvpoll import sim
from kvpoll.changes.results import ChangeResult, Finding, Part
from kvpoll.changes.trials import Trial, trials_for
from kvpoll.proof.api import prove_profile
from kvpoll.proof.results import TableRow
from kvpoll.sim.campaigns.plan import Plan, Prepared, chosen_profile, prepare, shown
from kvpoll.sim.explorer.search import Progress
from kvpoll.sim.inputs.scenario_text import write
from kvpoll.sim.outcomes.findings import SAVED, save_scenario
from kvpoll.sim.outcomes.results import by_first_violation
from kvpoll.sim.outcomes.symptoms import symptom
from kvpoll.spec.own_rows import own_rows
from kvpoll.spec.protocol import REFERENCE, Profile, load
from kvpoll.spec.rows import Row
from kvpoll.spec.source import BadInput

NO_CHANGE: Final = "the change adds and removes no row, so there is nothing to check; write one"


class Check:
    """Checks one change to the reference.

    * defects, changes: as ``--defect`` and ``--set`` give them.
    * states, seeds: the limit of each search, and the runs of each scenario with drawn faults.
    * on_status: is told what is running.

    Raises BadInput for an invalid file.
    """

    def __init__(
        self,
        defects: Sequence[str],
        changes: Sequence[str],
        states: int,
        seeds: int,
        on_status: Callable[[str], object] = lambda text: None,
    ) -> None:
        self.profile = chosen_profile(load(), REFERENCE, defects, changes)
        self._plan = Plan(defects=tuple(defects), changes=tuple(changes))
        self._states = states
        self._seeds = seeds
        self._on_status = on_status
        roles = self.profile.roles
        self._rows = {row: roles[name] for name in roles for row in own_rows(self.profile, name)}
        self._unreached = set(self._rows)
        _require_checkable(self.profile)

    def run(self, on_part: Callable[[Part], object] = lambda part: None) -> ChangeResult:
        """Return the verdict. ``on_part`` gets the result of each part as it ends."""
        is_changed = any(defect.lines or defect.values for defect in self.profile.defects)
        parts = []
        for part in self._parts() if is_changed else ():
            parts.append(part)
            on_part(part)
            if part.findings:
                self._unreached.clear()  # The remaining trials might have reached them.
                break
        unreached = [
            str(TableRow.of(role, row))
            for row, role in self._rows.items()
            if row in self._unreached
        ]
        idle = () if is_changed else (NO_CHANGE,)
        return ChangeResult(self.profile.name, (*parts,), len(self._rows), (*unreached,), idle)

    def _parts(self) -> Iterable[Part]:
        proof, impossible = self._prove()
        yield proof
        for trial in trials_for(self.profile):
            may_fire = any(row.place not in impossible for row in self._unreached)
            if may_fire or not trial.is_extra:
                self._on_status(f"{trial.tool}: {trial.title}")
                yield self._explore(trial) if trial.tool == "explorer" else self._simulate(trial)

    def _prove(self) -> tuple[Part, set[str]]:
        """Prove the changed tables. Also returns the places of the rows that can never fire."""
        result = prove_profile(
            self.profile, lambda role: self._on_status(f"proving the {role}"), only_changed=True
        )
        findings = [
            Finding(
                name=f"{found.role} {found.name}",
                says=f"the {found.role} breaks {found.name}. It requires: {found.sentence}",
                evidence=tuple(found.explanation()),
            )
            for found in result.failures
            if found.verdict == "violated"
        ]
        reasons = result.obstacles or [
            f"{found.role} {found.name}: {found.reason}" for found in result.failures
        ]
        defects = [word for name in self._plan.defects for word in ("--defect", name)]
        part = Part(
            tool="proof",
            title="each side alone, for any number of ranks and faults",
            size=f"{sum(len(table.properties) for table in result.tables)} properties",
            findings=tuple(sorted(findings, key=lambda finding: len(finding.evidence))),
            undecided=() if findings else tuple(f"not proved: {text}" for text in reasons),
            repeat=shlex.join(["kvpoll", "prove", *defects]),
        )
        return part, {row.place for table in result.tables for row in table.unreached or ()}

    def _prepared(self, trial: Trial, is_changed: bool = True) -> Prepared:
        text = write(trial.scenario)
        name = f"{trial.name}-{hashlib.sha256(text.encode()).hexdigest()[:6]}.toml"
        plan = replace(self._plan if is_changed else Plan(), scenario=shown(SAVED / name))
        return prepare(plan, text=text)

    def _explore(self, trial: Trial) -> Part:
        def progress(now: Progress) -> None:
            self._on_status(f"explorer: {trial.title}: {now.states:,} states")

        result = sim.explore(
            self._prepared(trial), states=self._states, first=True, progress=progress
        )
        explored = result.explored
        self._reached(explored.fired_rows)
        part = Part("explorer", trial.title, f"{result.states:,} states")
        if not result.counterexamples:
            if result.complete or trial.is_extra:
                return part
            problem = f"the search has not ended ({trial.title}); raise --states"
            return replace(part, undecided=(problem,), repeat=result.repeat)

        # As in `kvpoll explore`, a counterexample counts only if the simulator confirms it.
        saved = [(each, result.save(each.violation.invariant)) for each in result.counterexamples]
        confirmed = [(each, path) for each, path in saved if path is not None]
        if not confirmed:
            problem = f"the simulator does not confirm a counterexample ({trial.title}); report it"
            return replace(part, undecided=(problem,), repeat=result.repeat)
        findings = [
            Finding(
                name=each.violation.invariant,
                says=symptom(each.violation.invariant, result.prepared.protocol.invariants),
                evidence=(f"after {len(each.steps)} steps: {each.violation.evidence.plain()}",),
            )
            for each, _ in confirmed
        ]
        return replace(part, findings=tuple(findings), repeat=result.command(confirmed[0][1]))

    def _simulate(self, trial: Trial) -> Part:
        prepared = self._prepared(trial)
        requests = 0
        for seed in range(self._seeds if trial.draws else 1):
            self._on_status(f"simulator: {trial.title}: seed {seed}")
            outcome = prepared.run(seed)()
            if outcome.interrupted:
                raise KeyboardInterrupt
            self._reached(outcome.fired_rows)
            requests += outcome.requests
            if outcome.violations or (trial.is_extra and not self._unreached):
                break
        part = Part("simulator", trial.title, f"{requests:,} request{'s' * (requests != 1)}")
        if not outcome.violations:
            return part

        save_scenario(prepared)
        without = self._prepared(trial, is_changed=False).run(seed)()
        findings = [
            Finding(
                name=name,
                says=symptom(name, prepared.protocol.invariants),
                evidence=(f"at {first.t:,.2f} s: {first.evidence.plain(outcome.names)}",),
            )
            for name, first in by_first_violation(outcome.violations)
            if name not in without.violations
        ]
        problem = f"the reference breaks the same invariants ({trial.title}); report it"
        undecided = () if findings else (problem,)
        return replace(part, findings=tuple(findings), undecided=undecided, repeat=outcome.line)

    def _reached(self, rows: Iterable[Row]) -> None:
        self._unreached.difference_update(rows)


def _require_checkable(profile: Profile) -> None:
    """Raise BadInput for a change that only the simulator can run."""
    if outside := [*profile.hooks, *profile.engine_changes]:
        raise BadInput(
            f"{', '.join(outside)} acts outside the protocol's tables; "
            "check it with `kvpoll run --against reference`"
        )
