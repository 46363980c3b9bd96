"""The result of a hunt: what it has covered, and the violation that it has found, if any."""

from __future__ import annotations

import dataclasses
import functools
import os
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from kvpoll.sim.campaigns.behaviour import ViolationKey
from kvpoll.sim.campaigns.causes import Cause, find_causes
from kvpoll.sim.campaigns.hunt import SHRINKING_S
from kvpoll.sim.campaigns.plan import Prepared, prepare
from kvpoll.sim.campaigns.seed_store import CRASHED, Record
from kvpoll.sim.campaigns.shrink import New, Tell
from kvpoll.sim.outcomes.findings import ShrinkResult, Violation, save_scenario
from kvpoll.sim.outcomes.offered import not_offered
from kvpoll.sim.outcomes.run_checks import conclude_seeds
from kvpoll.spec.conclusion import Conclusion
from kvpoll.spec.invariants.coverage import total_of, unchecked


@dataclass(frozen=True)
class Covered:
    """What the runs of a hunt have tried.

    * runs, requests: how many there were in all. The requests include probes.
    * load: the number of requests in the scenario's whole workload.
    * runs_with_whole_load: how many runs had all of those.
    * requests_max: the most requests in one run.
    * fired, unfired: the kinds of fault that took effect, and those that were drawn and never did.
    """

    runs: int
    requests: int
    load: int
    runs_with_whole_load: int
    requests_max: int
    fired: tuple[str, ...]
    unfired: tuple[str, ...]


def shrink_first(prepared: Prepared, record: Record, progress: Tell | None = None) -> ShrinkResult:
    """Minimize the run that has ended a hunt."""
    key = ViolationKey.of_json(record["violations"][0])
    new = New(key, prepared.baseline.profile) if prepared.baseline else None
    return ShrinkResult.of(prepared, record["seed"], key.invariant, SHRINKING_S, progress, new)


@dataclass(frozen=True)
class Found:
    """The violation that has ended a hunt.

    * seed: that of the run which broke.
    * shrunk: that run, minimized.
    * path: the scenario file that repeats it.
    * reference_holds: every invariant holds in that file under the reference protocol.
    * causes: the fewest defects of the profile with which it still breaks. Empty if it has none,
      or if the baseline breaks the same invariant there in another way.
    """

    seed: int
    shrunk: ShrinkResult
    path: Path
    reference_holds: bool
    causes: Sequence[Cause]

    @classmethod
    def saved(cls, seed: int, shrunk: ShrinkResult, folder: str | os.PathLike[str]) -> Found:
        """Write a shrunk run into a folder, and find its cause by repeating that file."""
        invariant = shrunk.violation.invariant
        path = Path(folder) / f"found-{shrunk.prepared.scenario.name}-seed{seed}-{invariant}.toml"
        reference_holds = shrunk.save(path)
        written = prepare(shrunk.plan(path))
        outcome = written.run(0)()
        if outcome.interrupted:
            raise KeyboardInterrupt
        if invariant not in outcome.violations:
            raise RuntimeError(f"{path} was written, but {invariant} does not break in it")
        new = shrunk.judge.new
        baseline = new and dataclasses.replace(written, profile=new.baseline).run(0)()
        is_shared = baseline is not None and invariant in baseline.violations
        causes = [] if is_shared else find_causes(written, outcome, [invariant])
        return cls(seed, shrunk, path, reference_holds, causes)

    @property
    def repeat(self) -> str:
        """The command that runs the written scenario."""
        return self.shrunk.command(self.path)


@dataclass(frozen=True, repr=False)
class HuntResult:
    """The result of a hunt. It is true only if it ``holds``.

    * seeds: those that it was given.
    * records: of each seed that has run, in order, as ``kvpoll run --json`` prints it.
    * found: the first violation, or None.
    """

    prepared: Prepared
    seeds: range
    records: Sequence[Record]
    found: Found | None

    @functools.cached_property
    def conclusion(self) -> Conclusion:
        """Its ``verdict``, and what is ``missing`` for one."""
        conclusion = conclude_seeds(self.prepared, self._finished)
        if conclusion.is_broken:  # It was not meant to try everything.
            return Conclusion(is_broken=True)
        if len(self._finished) < len(self.seeds):
            undecided = ["not every seed has ended; run them again"]
            return dataclasses.replace(conclusion, undecided=undecided)
        idle = [
            f"{name} has checked nothing in this hunt; use a scenario that exercises it"
            for name in unchecked(total_of(self._finished))
            if name in self.prepared.plan.hunted
            and not self.prepared.protocol.invariants[name].origin
        ]
        return dataclasses.replace(conclusion, idle=[*conclusion.idle, *idle])

    @property
    def passed(self) -> list[str]:
        """The invariants whose violations it has passed, as the baseline's or as not named."""
        found = (each for record in self._finished for each in record.get("passed", ()))
        return list(dict.fromkeys(violation["invariant"] for violation in found))

    @property
    def _finished(self) -> list[Record]:
        return [record for record in self.records if record["verdict"] != CRASHED]

    @property
    def holds(self) -> bool:
        """Whether every seed has run, all that you asked for took effect, and nothing broke."""
        return bool(self.conclusion)

    @property
    def violations(self) -> tuple[Violation, ...]:
        """The violation in the minimized run, if there is one."""
        return () if self.found is None else (self.found.shrunk.violation,)

    @functools.cached_property
    def covered(self) -> Covered:
        """What its runs have tried."""
        records = self._finished
        faults = [fault for record in records for fault in record["faults"]]
        fired = {fault["kind"] for fault in faults if fault["fired"]}
        requests = [record["requests"] for record in records]
        trials = (self.prepared.trial(record["seed"]) for record in records)
        return Covered(
            runs=len(records),
            requests=sum(requests),
            load=len(self.prepared.whole_load),
            runs_with_whole_load=sum(trial.has_whole_load for trial in trials),
            requests_max=max(requests, default=0),
            fired=tuple(sorted(fired)),
            unfired=tuple(sorted({fault["kind"] for fault in faults} - fired)),
        )

    @property
    def repeat(self) -> str:
        """The command that repeats the violation, or else the hunt."""
        if self.found is not None:
            return self.found.repeat
        save_scenario(self.prepared)
        return self.prepared.plan.line(self.seeds.start, "--seeds", str(len(self.seeds)))

    def as_json(self) -> dict[str, Any]:
        """Return what `kvpoll run --swarm --first --json` prints."""
        found = self.found
        return {
            **self.conclusion.as_json(),
            "wanted": len(self.seeds),
            "covered": dataclasses.asdict(self.covered),
            "found": found
            and {
                "seed": found.seed,
                **found.shrunk.as_json(found.path, found.reference_holds),
                "causes": [cause.as_json() for cause in found.causes],
            },
            "passed": self.passed,
            "not_offered": list(not_offered(self.prepared.protocol, self.prepared.profile)),
            "runs": list(self.records),
            "repeat": self.repeat,
        }

    def __repr__(self) -> str:
        broken = ", ".join(violation.invariant for violation in self.violations)
        verdict = f"violates {broken}" if broken else "holds" if self.holds else "no verdict"
        return f"<HuntResult of {len(self.records):,} runs: {verdict}>"

    def __bool__(self) -> bool:
        return self.holds
