"""The plan of a run: scenario, profile and overrides as a user names them, and the command that repeats the run.

A `Plan` is plain text, so it can be sent to worker processes and printed as a command. ``prepare`` reads and checks
every file that it names; after that the input cannot cause an error.
"""

from __future__ import annotations

import hashlib
import random
import shlex
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from kvpoll.sim.faults import Fault, draw_faults
from kvpoll.sim.run import Run
from kvpoll.sim.scenario import Expectation, Scenario, find, knowing, load_scenario
from kvpoll.sim.swarm import draw_swarm
from kvpoll.sim.workload import Arrival, read_mooncake
from kvpoll.spec.protocol import Profile, Protocol, labelled, load
from kvpoll.spec.source import BadInput

HOUSE = Path(__file__).resolve().parents[1]
"""Where every room is below its name: a checkout, or the installed package."""

MAIN = "main"
"""The scenario of `kvpoll run` without a name; the only one whose faults are drawn unless told otherwise."""

FAULT_MODES = ("all", "none", "scenario")

SWARM = "swarm"
"""The fault mode of --swarm: the seed draws which kinds there are."""


def shown(path: Path) -> str:
    """A path that is taken for one, not for the name of a scenario."""
    return str(path) if path.is_absolute() or path.parts[:1] == ("..",) else f"./{path}"


@dataclass(frozen=True)
class Plan:
    """One run but for its seed, as given: a scenario by name or path, and a profile.

    changes: "name=value" each. defects: by name or path. trace: path of a workload in the Mooncake format. minutes:
    length of the hostile phase. faults: one of FAULT_MODES, or SWARM. None means the default, or what the file says.
    """

    scenario: str = MAIN
    profile: str | None = None
    changes: Sequence[str] = ()
    defects: Sequence[str] = ()
    trace: str | None = None
    minutes: float | None = None
    faults: str | None = None

    @property
    def fault_mode(self) -> str:
        """Where the faults come from: drawn for `main`, from the file for every other scenario."""
        return self.faults or ("all" if self.scenario == MAIN else "scenario")

    def line(self, seed: int, *more: str) -> str:
        """The command that repeats this run exactly; defaults are left out, profile and seed never."""
        words = ["kvpoll", "run", self.scenario]
        options = {"--profile": filter(None, [self.profile]), "--defect": self.defects, "--set": self.changes}
        words += [word for option, given in options.items() for each in given for word in (option, each)]
        if self.trace is not None:
            words += ["--trace", self.trace]
        if self.minutes is not None:
            words += ["--minutes", f"{self.minutes:g}"]
        if self.fault_mode != Plan(self.scenario).fault_mode:
            words += ["--swarm"] if self.fault_mode == SWARM else ["--faults", self.fault_mode]
        return shlex.join([*words, "--seed", str(seed), *more])


@dataclass(frozen=True)
class Prepared:
    """A plan whose files have been read. ``expectation``: what the scenario says of this run, if so."""

    plan: Plan
    protocol: Protocol
    scenario: Scenario
    profile: Profile
    expectation: Expectation | None
    arrivals: list[Arrival] | None

    def run(self, seed: int, **more: Any) -> Run:
        """The run of one seed; ``more`` are further fields of Run (trace, record, collect, progress)."""
        line = self.plan.line(seed)
        faults = self.faults(seed)
        given = {"arrivals": self.arrivals, "faults": faults, **more}
        return Run(self.protocol, self.scenario, self.profile, seed, line, **given)

    def faults(self, seed: int) -> tuple[Fault, ...]:
        """The fault schedule of one seed."""
        mode = self.plan.fault_mode
        if mode == "scenario":
            return self.scenario.schedule(seed)
        if mode == "none":
            return ()
        if mode == SWARM:
            return draw_swarm(seed, self.scenario).faults
        rng = random.Random(f"{seed}/draw")
        return tuple(draw_faults(rng, self.scenario.topology, self.scenario.timing.hostile_s))

    @property
    def says(self) -> str:
        """Which profile is played, and which defects of the scenario are not in it."""
        left = [each.name for each in self.scenario.defects if each not in self.profile.defects]
        return f"profile {self.profile.name}" + (
            f" (without {', '.join(left)}, which the file defines)" if left else ""
        )

    @property
    def identity(self) -> dict[str, Any]:
        """All that decides the outcome but the seed: do two results belong together?"""
        workload = None if self.arrivals is None else _digest(repr(self.arrivals).encode())
        return {
            "spec": self.profile.digest,
            "simulator": simulator_digest(),
            "scenario": f"{self.scenario.name} {self.scenario.digest}",
            "profile": self.profile.name,
            "hostile_s": self.scenario.timing.hostile_s,
            "faults": self.plan.fault_mode,
            "workload": workload,
        }


def simulator_digest(house: Path = HOUSE) -> str:
    """Digest of the code that a seed runs. A result of other code says nothing about this one."""
    paths = sorted(path for room in ("spec", "statemachine", "sim") for path in (house / room).rglob("*.py"))
    return _digest(b"".join(path.read_bytes() for path in (*paths, house / "spec" / "faults.toml")))


def _digest(text: bytes) -> str:
    return hashlib.sha256(text).hexdigest()[:12]


def prepare(plan: Plan) -> Prepared:
    """Read and check all that a plan names. Raises BadInput."""
    protocol = load()
    path = find(plan.scenario)
    scenario = load_scenario(path, protocol)
    if plan.minutes is not None:
        timing = replace(scenario.timing, hostile_s=plan.minutes * 60)
        scenario = replace(scenario, timing=timing)
    plan = replace(plan, profile=plan.profile or scenario.profile)
    protocol = protocol.with_defects(scenario.defects)
    profile = chosen_profile(protocol, str(plan.profile), plan.defects, plan.changes, path.parent)
    arrivals = None if plan.trace is None else read_mooncake(Path(plan.trace), scenario.timing.hostile_s)
    return Prepared(plan, protocol, scenario, profile, _expectation(plan, scenario, profile), arrivals)


def chosen_profile(
    protocol: Protocol, label: str, defects: Iterable[str] = (), changes: Iterable[str] = (), folder: Path = Path()
) -> Profile:
    """What --profile, --defect and --set say together. A defect is known, a file, or NAME.toml in the folder."""
    for change in changes:
        if "=" not in change:
            raise BadInput(f"--set {change}: expected NAME=VALUE; `kvpoll list decisions numbers` shows the names")
    files = [defect for defect in defects if defect.endswith(".toml")]
    names = [Path(defect).stem if defect in files else defect for defect in defects]
    label = labelled(label, [*names, *changes])
    return protocol.sound(knowing(protocol.with_files(files), [label], folder).profile(label))


def _expectation(plan: Plan, scenario: Scenario, profile: Profile) -> Expectation | None:
    """What the file says of this run; nothing, if workload, length or faults are not the file's own."""
    is_changed = plan.trace is not None or plan.minutes is not None or plan.fault_mode != "scenario"
    return None if is_changed else scenario.expectation(profile.name)
