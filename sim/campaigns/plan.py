"""The plan of a run: scenario, profile and overrides as a user names them, and the command that
repeats the run.

A `Plan` is plain text, so it can be sent to worker processes and printed as a command. ``prepare``
reads and checks every file that it names; after that the input cannot cause an error.
"""

from __future__ import annotations

import hashlib
import itertools
import math
import random
import shlex
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from kvpoll.sim.campaigns.swarm import draw_swarm
from kvpoll.sim.hooks import Hooks, loading
from kvpoll.sim.hooks.doubts import doubts
from kvpoll.sim.inputs.faults import Fault, draw_faults
from kvpoll.sim.inputs.own_invariants import load_invariants, reference_to
from kvpoll.sim.inputs.scenario import (
    Expectation,
    Scenario,
    find,
    parse_scenario,
    with_defect_files,
)
from kvpoll.sim.inputs.workload import Arrival, Played, WorkloadFile
from kvpoll.sim.inputs.workload_formats import TIME_UNITS
from kvpoll.sim.simulator.run import Run
from kvpoll.spec.adapters import ADAPTERS
from kvpoll.spec.invariants import Invariant
from kvpoll.spec.protocol import REFERENCE, Profile, Protocol, base_of, changes_of, labelled, load
from kvpoll.spec.source import BadInput, Source, nearest

HOUSE = Path(__file__).resolve().parents[2]
"""The directory that holds ``spec``, ``statemachine`` and ``sim``: a checkout, or the installed
package.
"""

MAIN = "main"
"""The default scenario of `kvpoll run`, and the only one whose faults are drawn from the seed by
default.
"""

FAULT_MODES = ("all", "none", "scenario")

SWARM = "swarm"
"""The fault mode of --swarm, in which the seed also draws which fault kinds occur."""


def shown(path: Path) -> str:
    """Format a path so that it cannot be mistaken for the name of a bundled scenario."""
    return str(path) if path.is_absolute() or path.parts[:1] == ("..",) else f"./{path}"


@dataclass(frozen=True)
class Plan:
    """The options of a run, except its seed, as the user gave them. None means the scenario's value
    or the default.

    scenario, defects: by name or path.
    changes: "name=value" each.
    trace: the path of a workload file, whose times are in ``time_unit``. trace_fields:
        "TIME,INPUT,OUTPUT".
    minutes: the duration of traffic and faults.
    faults: one of FAULT_MODES, or SWARM.
    checks, hooks: the user's invariants and hook classes, "FILE.py:NAME" each.
    adapter: the engine adapter whose settings replace the scenario's.
    """

    scenario: str = MAIN
    profile: str | None = None
    changes: Sequence[str] = ()
    defects: Sequence[str] = ()
    trace: str | None = None
    minutes: float | None = None
    faults: str | None = None
    time_unit: str | None = None
    checks: Sequence[str] = ()
    adapter: str | None = None
    hooks: Sequence[str] = ()
    trace_fields: str | None = None

    @property
    def fault_mode(self) -> str:
        """Where the faults come from: drawn for `main`, from the file for every other scenario."""
        return self.faults or ("all" if self.scenario == MAIN else "scenario")

    @property
    def words(self) -> list[str]:
        """The scenario and the options that `kvpoll run` and `kvpoll explore` share."""
        options = {
            "--profile": filter(None, [self.profile]),
            "--defect": self.defects,
            "--set": self.changes,
            "--check": self.checks,
            "--hooks": self.hooks,
            "--adapter": filter(None, [self.adapter]),
        }
        return [
            self.scenario,
            *(
                word
                for option, given in options.items()
                for each in given
                for word in (option, each)
            ),
        ]

    def line(self, seed: int, *more: str) -> str:
        """The command that repeats this run exactly. It omits defaults, but never the profile or
        the seed.
        """
        words = ["kvpoll", "run", *self.words]
        trace = {
            "--trace": self.trace,
            "--trace-fields": self.trace_fields,
            "--time-unit": self.time_unit,
        }
        for option, value in trace.items():
            words += [] if value is None else [option, value]
        if self.minutes is not None:
            words += ["--minutes", f"{self.minutes:g}"]
        if self.fault_mode != Plan(self.scenario).fault_mode:
            words += ["--swarm"] if self.fault_mode == SWARM else ["--faults", self.fault_mode]
        return shlex.join([*words, "--seed", str(seed), *more])


@dataclass(frozen=True)
class Prepared:
    """A plan whose files have been read and validated.

    expectation: the scenario's expectation for this run, if it has one.
    played: the requests of a workload file, whether the plan or the scenario names it.
    """

    plan: Plan
    protocol: Protocol
    scenario: Scenario
    profile: Profile
    expectation: Expectation | None
    arrivals: list[Arrival] | None
    played: Played | None = None

    def run(self, seed: int, **more: Any) -> Run:
        """The run of one seed; ``more`` are further fields of Run (trace, record, collect,
        progress).
        """
        if self.scenario.has_moves:
            problem = (
                "the moves of [schedule] belong to the hand-written models of the first release, "
                "which are gone"
            )
            fix = (
                f"`kvpoll explore {shlex.quote(self.plan.scenario)}` finds this counterexample "
                "again and writes it"
            )
            raise self.scenario.source.error(
                ("schedule",), f"{problem}; {fix} as a scenario that runs"
            )
        line = self.plan.line(seed)
        faults = self.faults(seed)
        given = {"arrivals": self.arrivals, "faults": faults, **more}
        return Run(self.protocol, self.scenario, self.profile, seed, line, **given)

    def require_requests(self, seeds: Iterable[int]) -> None:
        """Raises BadInput if the workload is too large, or if none of these seeds would play any of
        it.
        """
        scenario, timing = self.scenario, self.scenario.timing
        if self.played is not None or scenario.order or scenario.requests == ():
            return
        end_s = timing.hostile_s + timing.grace_s + timing.quiet_s
        for seed in itertools.islice(seeds, 1000):
            arrivals = scenario.workload(
                random.Random(f"{scenario.seed + seed}/workload"), timing.hostile_s
            )
            if arrivals and arrivals[0].t < end_s:
                return
        problem = (
            f"no request of the workload arrives in {timing.hostile_s:g} s, "
            "so the run would check nothing"
        )
        raise scenario.source.error(
            ("workload",), f"{problem}; raise the duration (--minutes) or the rate"
        )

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
        """Describe the profile, and the scenario's own defects that it leaves out."""
        left = [each.name for each in self.scenario.defects if each not in self.profile.defects]
        without = f" (without {', '.join(left)}, which the file defines)" if left else ""
        return f"profile {self.name}{without}"

    @property
    def name(self) -> str:
        """The profile, with the adapter if there is one: "reference as vLLM"."""
        adapter = self.scenario.topology.adapter
        return f"{self.profile.name} as {ADAPTERS[adapter].title}" if adapter else self.profile.name

    @property
    def identity(self) -> dict[str, Any]:
        """Everything except the seed that determines the outcome. Results with equal identity can
        be combined.
        """
        workload = None if self.arrivals is None else _digest(repr(self.arrivals).encode())
        return {
            "spec": self.profile.digest,
            "simulator": simulator_digest(),
            "scenario": f"{self.scenario.name} {self.scenario.digest}",
            "profile": self.name if self.plan.adapter else self.profile.name,
            "hostile_s": self.scenario.timing.hostile_s,
            "faults": self.plan.fault_mode,
            "workload": workload,
        } | {
            key: own
            for key, own in (("checks", self._own_invariants()), ("hooks", self._own_hooks()))
            if own
        }

    @property
    def pulls(self) -> bool:
        """Whether the run uses the pull protocol."""
        return self.profile["transfer"] == "pull"

    def decision_warnings(self) -> list[str]:
        """Name each known defect whose decisions are set by hand, without its table rows."""
        by_hand = dict(self.profile.chosen)
        for defect in self.profile.defects:
            if defect.name not in load().defects and not any(defect.lines.values()):
                by_hand |= defect.values
        included = {defect.name for defect in self.profile.defects}
        found = []
        for defect in load().defects.values():
            if defect.name in included or not any(defect.lines.values()):
                continue
            decisions = defect.entry.get("decisions", {})
            shared = [
                f"{name}={value}" for name, value in decisions.items() if by_hand.get(name) == value
            ]
            if shared:
                found.append(
                    f"{', '.join(shared)} is only a part of the known bug {defect.name}, which "
                    "also changes the state machines; to run all of it, "
                    f"add --defect {defect.name}"
                )
        return found

    def hook_warnings(self, uncalled: Collection[str]) -> list[str]:
        """Why the user's hooks may have had no effect, given the steps that no run has called."""
        return doubts(self.protocol, self.profile.hooks, uncalled)

    def _own_hooks(self) -> list[str]:
        files = {name: Path(loading.file_of(each)) for name, each in self.protocol.hooks.items()}
        return [f"{name} {_digest(file.read_bytes())}" for name, file in files.items()]

    def _own_invariants(self) -> list[str]:
        own = [
            each for each in self.protocol.invariants.values() if each.origin and self.plan.checks
        ]
        return sorted(f"{each.id} {_digest(Path(str(each.origin)).read_bytes())}" for each in own)


def simulator_digest(house: Path = HOUSE) -> str:
    """A hash of the code that a seed runs. Results are valid only for the code that
    produced them.
    """
    paths = sorted(
        path
        for package in ("spec", "statemachine", "sim")
        for path in (house / package).rglob("*.py")
    )
    return _digest(b"".join(path.read_bytes() for path in (*paths, house / "spec" / "faults.toml")))


def _digest(text: bytes) -> str:
    return hashlib.sha256(text).hexdigest()[:12]


def prepare(
    plan: Plan,
    invariants: Sequence[Invariant] = (),
    text: str | None = None,
    hooks: Sequence[type[Hooks]] = (),
) -> Prepared:
    """Read and validate everything that a plan names. Raises BadInput.

    invariants, hooks: in addition to the plan's. text: the scenario's text, if its file is not
    written yet.
    """
    _check_options(plan)
    protocol = load().with_invariants(
        [*(each for check in plan.checks for each in load_invariants(check)), *invariants]
    )
    plan = (
        replace(plan, checks=[*plan.checks, *map(reference_to, invariants)]) if invariants else plan
    )
    own = [
        *(each for reference in plan.hooks for each in loading.load_hooks(reference)),
        *map(loading.checked, hooks),
    ]
    protocol = loading.with_hooks(protocol, own)
    plan = replace(plan, hooks=[*plan.hooks, *map(loading.reference_to, hooks)]) if hooks else plan
    path = find(plan.scenario)
    scenario = parse_scenario(Source(path, text), protocol, path.stem)
    if plan.minutes is not None:
        timing = replace(scenario.timing, hostile_s=plan.minutes * 60)
        scenario = replace(scenario, timing=timing)
    plan = replace(plan, profile=scenario.profile_named(plan.profile or scenario.profile))
    scenario = scenario if plan.adapter is None else scenario.as_adapter(plan.adapter)
    protocol, adapter = protocol.with_defects(scenario.defects), scenario.topology.adapter
    profile = chosen_profile(
        protocol, str(plan.profile), plan.defects, plan.changes, path.parent, adapter
    )
    file = scenario.workload if plan.trace is None else WorkloadFile(plan.trace)
    played = None
    if isinstance(file, WorkloadFile):
        file.time_unit, file.fields = (
            plan.time_unit or file.time_unit,
            plan.trace_fields or file.fields,
        )
        played = file.played(scenario.timing.hostile_s)
    elif plan.time_unit or plan.trace_fields:
        raise BadInput(
            f"{'--time-unit' if plan.time_unit else '--trace-fields'} requires --trace FILE"
        )
    arrivals = played.arrivals if played is not None and plan.trace is not None else None
    return Prepared(
        plan, protocol, scenario, profile, _expectation(plan, scenario, profile), arrivals, played
    )


def prepare_with_listed_hooks(plan: Plan) -> Prepared:
    """As ``prepare``, with only those of the plan's hooks that the defects of its profile list."""
    bare = replace(plan, hooks=())
    prepared = prepare(bare)
    loaded = [each for reference in plan.hooks for each in loading.load_hooks(reference)]
    listed = [each for each in loaded if each.__name__ in prepared.profile.hooks]
    return prepare(bare, hooks=listed) if listed else prepared


def _check_options(plan: Plan) -> None:
    """Validate the options that only the command line's parser would otherwise check. Raises
    BadInput.
    """
    for name, given, valid in (
        ("faults", plan.faults, (*FAULT_MODES, SWARM)),
        ("time_unit", plan.time_unit, TIME_UNITS),
    ):
        if given is not None and given not in valid:
            raise BadInput(f"unknown {name} {given!r}{nearest(given, valid)}")
    if plan.minutes is not None and not 0 < plan.minutes < math.inf:
        raise BadInput(f"minutes must be a number above 0, got {plan.minutes!r}")


def chosen_profile(
    protocol: Protocol,
    label: str,
    defects: Iterable[str] = (),
    changes: Iterable[str] = (),
    folder: Path = Path(),
    adapter: str = "",
) -> Profile:
    """The profile that --profile, --defect and --set select, with all hooks that the protocol has
    loaded.

    A defect is a known name, a path, or the NAME of a file NAME.toml in ``folder``. Raises
    BadInput.
    """
    for change in changes:
        if "=" not in change:
            raise BadInput(
                f"--set {change}: expected NAME=VALUE; "
                "`kvpoll list decisions numbers` shows the names"
            )
    files = [defect for defect in defects if defect.endswith(".toml")]
    names = [Path(defect).stem if defect in files else defect for defect in defects]
    label = labelled(label, [*names, *changes])
    protocol = with_defect_files(protocol.with_files(files), [label], folder)
    hooked = loading.defects_with(
        protocol.hooks.values(), list(protocol.defects.values()), changes_of(label)
    )
    label = labelled(label, [each.name for each in hooked])
    return protocol.sound(protocol.with_defects(hooked).profile(label, adapter))


def recorded_profile(header: Mapping[str, Any]) -> str:
    """The label by which a trace is checked. Hooks change no table, so defects that have nothing
    else are left out.
    """
    label, hooked = str(header.get("profile", REFERENCE)), header.get("hook_defects")
    if not isinstance(hooked, list):
        return label
    return labelled(base_of(label), [each for each in changes_of(label) if each not in hooked])


def _expectation(plan: Plan, scenario: Scenario, profile: Profile) -> Expectation | None:
    """The scenario's expectation for this run. None if the plan changes the workload, the duration
    or the faults.
    """
    is_changed = plan.trace is not None or plan.minutes is not None or plan.fault_mode != "scenario"
    return None if is_changed else scenario.expectation(profile.name)
