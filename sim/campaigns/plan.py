"""The plan of a run: its scenario, profile and overrides, as a user names them.

A `Plan` is plain text, so it can be sent to worker processes and printed as a command. ``prepare``
reads and checks every file that it names; after that the input cannot cause an error.
"""

from __future__ import annotations

import functools
import hashlib
import itertools
import math
import random
import shlex
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Final

from kvpoll.sim.campaigns.hunt_trials import Trial, draw_trial
from kvpoll.sim.campaigns.swarm import draw_swarm
from kvpoll.sim.hooks import Hooks, loading
from kvpoll.sim.inputs.faults import Fault, draw_faults
from kvpoll.sim.inputs.own_invariants import load_invariants, reference_to
from kvpoll.sim.inputs.scenario import (
    Expectation,
    Scenario,
    find,
    is_toml,
    parse_scenario,
    with_defect_files,
)
from kvpoll.sim.inputs.user_code import imported_files, loaded_files
from kvpoll.sim.inputs.user_files import file_named_by
from kvpoll.sim.inputs.workload import Arrival, Played, WorkloadFile
from kvpoll.sim.inputs.workload_formats import TIME_UNITS
from kvpoll.sim.simulator.run import Run
from kvpoll.spec.adapters import ADAPTERS
from kvpoll.spec.defects import Defect
from kvpoll.spec.file_access import unpacked_name
from kvpoll.spec.invariants import Invariant
from kvpoll.spec.protocol import REFERENCE, Profile, Protocol, base_of, changes_of, labelled, load
from kvpoll.spec.source import BadInput, Source, nearest

ROOT: Final = Path(__file__).resolve().parents[2]
"""The folder of ``spec``, ``statemachine`` and ``sim``: a checkout, or the installed package."""

MAIN: Final = "main"
"""The default scenario of `kvpoll run`. It has ``draws_faults``, which its command leaves out."""

FAULT_MODES: Final = ("all", "none", "scenario")
"""The values of --faults: one drawn fault of every kind, no fault, or those of the file."""

SWARM: Final = "swarm"
"""The fault mode of --swarm, in which the seed also draws which fault kinds occur."""

SEEDS_SAMPLED: Final = 1000
"""How many seeds may be tried in search of one whose workload has a request."""


def shown(path: Path) -> str:
    """Format a path so that it cannot be mistaken for the name of a bundled scenario."""
    return str(path) if path.is_absolute() or path.parts[:1] == ("..",) else f"./{path}"


@dataclass(frozen=True)
class Plan:
    """The options of a run, except its seed. None means the scenario's value or the default.

    * scenario, defects: by name or path.
    * changes: "name=value" each.
    * trace: the path of a workload file, whose times are in ``time_unit``.
    * trace_fields: the names of that file's fields, as "TIME,INPUT,OUTPUT".
    * minutes: the duration of traffic and faults.
    * faults: one of ``FAULT_MODES``, or ``SWARM``.
    * checks, hooks: the user's invariants and hook classes, "FILE.py:NAME" each.
    * adapter: the engine adapter whose settings replace the scenario's.
    * hunts: with ``SWARM``, each seed is a trial of a hunt, and draws its traffic too.
    * against: the profile of the baseline, which lacks the defects, changes and hooks.
    * hunted: the ids of the only invariants that end a hunt.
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
    hunts: bool = False
    against: str | None = None
    hunted: Sequence[str] = ()

    @property
    def fault_mode(self) -> str:
        """Where the faults come from: one of ``FAULT_MODES``, or ``SWARM``."""
        return self.faults or self._default_fault_mode

    @property
    def _default_fault_mode(self) -> str:
        return "all" if self.scenario == MAIN else "scenario"

    @property
    def words(self) -> list[str]:
        """The scenario and the options that `kvpoll run` and `kvpoll explore` share."""
        words = [self.scenario]
        if self.profile:
            words += ["--profile", self.profile]
        repeatable = {
            "--defect": self.defects,
            "--set": self.changes,
            "--check": self.checks,
            "--hooks": self.hooks,
        }
        for option, values in repeatable.items():
            for value in values:
                words += [option, value]
        if self.adapter:
            words += ["--adapter", self.adapter]
        return words

    @property
    def filters(self) -> list[str]:
        """The options that select which violations count."""
        words = [] if self.against is None else ["--against", self.against]
        return words + [word for name in self.hunted for word in ("--invariant", name)]

    def line(self, seed: int, *more: str) -> str:
        """Return the command that repeats this run exactly, with ``more`` words at its end.

        It omits defaults, but never the profile or the seed. Only a hunt's has the ``filters``.
        """
        words = ["kvpoll", "run", *self.words]
        workload_options = {
            "--trace": self.trace,
            "--trace-fields": self.trace_fields,
            "--time-unit": self.time_unit,
        }
        for option, value in workload_options.items():
            if value is not None:
                words += [option, value]
        if self.minutes is not None:
            words += ["--minutes", f"{self.minutes:g}"]
        if self.fault_mode == SWARM:
            words += ["--swarm", "--first", *self.filters] if self.hunts else ["--swarm"]
        elif self.fault_mode != self._default_fault_mode:
            words += ["--faults", self.fault_mode]
        return shlex.join([*words, "--seed", str(seed), *more])


@dataclass(frozen=True)
class Prepared:
    """A plan whose files have been read and validated.

    * expectation: the scenario's expectation for this run, if it has one.
    * arrivals: the requests that replace the scenario's, if the plan names a workload file.
    * played: what a workload file has given, whether the plan or the scenario names it.
    * baseline: the same runs under the profile ``plan.against``.
    * is_compared: it has a baseline, or is one.
    """

    plan: Plan
    protocol: Protocol
    scenario: Scenario
    profile: Profile
    expectation: Expectation | None
    arrivals: list[Arrival] | None
    played: Played | None = None
    baseline: Prepared | None = None
    is_compared: bool = False

    def run(self, seed: int, **more: Any) -> Run:
        """Return the run of one seed, with ``more`` fields of ``Run``, such as ``trace``."""
        if self.scenario.has_moves:
            raise self.scenario.source.error(
                ("schedule",),
                "the moves of [schedule] belong to the hand-written models of the first release, "
                f"which are gone; `kvpoll explore {shlex.quote(self.plan.scenario)}` finds this "
                "counterexample again and writes it as a scenario that runs",
            )
        line = self.plan.line(seed)
        if self.plan.hunts:
            trial = self.trial(seed)
            timing = replace(self.scenario.timing, hostile_s=trial.hostile_s)
            scenario = replace(self.scenario, timing=timing)
            fields = {"arrivals": trial.arrivals, "faults": trial.faults, **more}
            return Run(self.protocol, scenario, self.profile, seed, line, **fields)
        fields = {"arrivals": self.arrivals, "faults": self.faults(seed), **more}
        return Run(self.protocol, self.scenario, self.profile, seed, line, **fields)

    def trial(self, seed: int) -> Trial:
        """Return what one seed of a hunt draws."""
        return draw_trial(seed, self.scenario, self.whole_load)

    @functools.cached_property
    def whole_load(self) -> list[Arrival]:
        """The requests that a hunt draws from: those that seed 0 of a plain run has."""
        if self.arrivals is not None:
            return self.arrivals
        scenario = self.scenario
        rng = random.Random(f"{scenario.seed}/workload")
        return scenario.workload(rng, scenario.timing.hostile_s)

    def require_requests(self, seeds: Iterable[int]) -> None:
        """Raise BadInput if the workload is too large, or none of these seeds plays any of it."""
        scenario = self.scenario
        timing = scenario.timing
        # A workload file is checked when it is read. An empty list of requests is deliberate.
        if self.played is not None or scenario.order or scenario.requests == ():
            return
        end_s = timing.hostile_s + timing.grace_s + timing.quiet_s
        for seed in itertools.islice(seeds, SEEDS_SAMPLED):
            rng = random.Random(f"{scenario.seed + seed}/workload")  # As the run will make it.
            arrivals = scenario.workload(rng, timing.hostile_s)
            if arrivals and arrivals[0].t < end_s:
                return
        raise scenario.source.error(
            ("workload",),
            f"no request of the workload arrives in {timing.hostile_s:g} s, "
            "so the run would check nothing; raise the duration (--minutes) or the rate",
        )

    def faults(self, seed: int) -> tuple[Fault, ...]:
        """Return the fault schedule of one seed."""
        mode = self.plan.fault_mode
        if mode == "scenario":
            return self.scenario.schedule(seed)
        if mode == "none":
            return ()
        if self.plan.hunts:
            return self.trial(seed).faults
        if mode == SWARM:
            return draw_swarm(seed, self.scenario).faults
        rng = random.Random(f"{seed}/draw")
        return tuple(draw_faults(rng, self.scenario.topology, self.scenario.timing.hostile_s))

    @property
    def has_own_faults(self) -> bool:
        """Whether the faults are those that the file lists, and not drawn by the seed."""
        return self.plan.fault_mode == "scenario" and bool(self.scenario.faults)

    @property
    def profile_description(self) -> str:
        """A description of the profile, with the scenario's own defects that it leaves out."""
        unused = [
            defect.name for defect in self.scenario.defects if defect not in self.profile.defects
        ]
        if not unused:
            return f"profile {self.name}"
        return f"profile {self.name} (without {', '.join(unused)}, which the file defines)"

    @property
    def name(self) -> str:
        """The profile, with the adapter if there is one: "reference as vLLM"."""
        adapter = self.scenario.topology.adapter
        return f"{self.profile.name} as {ADAPTERS[adapter].title}" if adapter else self.profile.name

    @property
    def pulls(self) -> bool:
        """Whether the run uses the pull protocol."""
        return self.profile["transfer"] == "pull"

    @property
    def identity(self) -> dict[str, Any]:
        """All that determines the outcome of a seed. Results of equal identity can be combined."""
        identity = {
            "spec": self.profile.digest,
            "simulator": simulator_digest(),
            "scenario": f"{self.scenario.name} {self.scenario.digest}",
            # A scenario's own adapter is already part of its digest.
            "profile": self.name if self.plan.adapter else self.profile.name,
            "hostile_s": self.scenario.timing.hostile_s,
            "faults": "hunt" if self.plan.hunts else self.plan.fault_mode,
            "workload": self.played and _digest(repr(self.played.arrivals).encode()),
        }
        if self.baseline:
            identity["against"] = f"{self.baseline.profile.name} {self.baseline.profile.digest}"
        if self.plan.hunted:
            identity["hunted"] = sorted(self.plan.hunted)
        users_code = {
            "checks": sorted(name for name, own in self.protocol.invariants.items() if own.origin),
            "hooks": list(self.protocol.hooks),
        }
        return identity | {
            key: [f"{name} {self._digest_of_users_code}" for name in names]
            for key, names in users_code.items()
            if names
        }

    @functools.cached_property
    def _digest_of_users_code(self) -> str:
        """A hash of the files of the user's invariants and hooks, and of all that they import."""
        files = [file_named_by(each) for each in (*self.plan.checks, *self.plan.hooks)]
        files += [own.origin for own in self.protocol.invariants.values() if own.origin]
        files += map(loading.file_of, self.protocol.hooks.values())
        paths = imported_files(files) | loaded_files()
        return _digest("".join(sorted(_digest(path.read_bytes()) for path in paths)).encode())

    def decision_warnings(self) -> list[str]:
        """Warn of each defect of which the run has only a part.

        Such a run may hold, and seem to show that the defect is harmless.
        """
        return [*self._lone_decisions(), *self._unmet_needs()]

    def _unmet_needs(self) -> list[str]:
        """Warn of each defect that the user has added without those that it needs beside it."""
        added = changes_of(self.profile.name)
        included = {defect.name for defect in self.profile.defects}
        warnings = []
        for defect in self.profile.defects:
            missing = [f"--defect {name}" for name in defect.needs if name not in included]
            if missing and defect.name in added:
                warnings.append(
                    f"other parts of the protocol can hide {defect.name}; to see it break "
                    f"{', '.join(defect.breaks) or 'an invariant'}, add {' '.join(missing)}"
                )
        return warnings

    def _lone_decisions(self) -> list[str]:
        """Warn of each known defect whose decisions the user has set, but not its table rows."""
        known_defects = load().defects
        users_values = dict(self.profile.chosen)
        for defect in self.profile.defects:
            if defect.name not in known_defects and not _has_rows(defect):
                users_values |= defect.values
        included = {defect.name for defect in self.profile.defects}
        warnings = []
        for defect in known_defects.values():
            if defect.name in included or not _has_rows(defect):
                continue
            shared = [
                f"{name}={value}"
                for name, value in defect.entry.get("decisions", {}).items()
                if users_values.get(name) == value
            ]
            if shared:
                warnings.append(
                    f"{', '.join(shared)} is only a part of the known bug {defect.name}, which "
                    "also changes the state machines; to run all of it, "
                    f"add --defect {defect.name}"
                )
        return warnings


def _has_rows(defect: Defect) -> bool:
    """Return whether a defect changes the transition tables."""
    return any(defect.lines.values())


def simulator_digest(root: Path = ROOT) -> str:
    """Return a hash of the code that a seed runs. A stored result is valid only for that code."""
    paths: list[Path] = []
    for package in ("spec", "statemachine", "sim"):
        paths += (root / package).rglob("*.py")
    paths += (root / "spec").glob("*.toml")
    paths.sort()
    return _digest(b"".join(path.read_bytes() for path in paths))


def _digest(content: bytes) -> str:
    return hashlib.sha256(content).hexdigest()[:12]


# -- reading what a plan names


def prepare(
    plan: Plan,
    invariants: Sequence[Invariant] = (),
    text: str | None = None,
    hooks: Sequence[type[Hooks]] = (),
) -> Prepared:
    """Read and validate everything that a plan names. Raises BadInput.

    * invariants, hooks: in addition to the plan's. The resulting plan names them too, so that its
      command repeats the run.
    * text: the scenario's text, if its file is not written yet.
    """
    _check_options(plan)
    protocol = _with_users_code(load(), plan, invariants, hooks)
    if invariants:
        plan = replace(plan, checks=[*plan.checks, *map(reference_to, invariants)])
    if hooks:
        plan = replace(plan, hooks=[*plan.hooks, *map(loading.reference_to, hooks)])

    path = find(plan.scenario)
    added = [*plan.defects, *changes_of(plan.profile or "")]
    scenario = parse_scenario(Source(path, text), protocol, unpacked_name(path).stem, added)
    if plan.hunts and scenario.order:
        problem = "an `order` fixes every step, so --first has nothing to draw; leave one out"
        raise scenario.source.error(("order",), problem)
    if scenario.draws_faults and plan.fault_mode == "scenario" and plan.faults is None:
        plan = replace(plan, faults="all")
    if plan.minutes is not None:
        scenario = replace(scenario, timing=replace(scenario.timing, hostile_s=plan.minutes * 60))
    # This comes before the adapter, which drops the expectations and their labels.
    against = plan.against and scenario.profile_named(plan.against)
    changes_baseline = against and (plan.defects or plan.changes or plan.hooks)
    default = against if against and changes_baseline else scenario.profile
    label = scenario.profile_named(plan.profile or default)
    plan = replace(plan, profile=label, against=against)
    for name in plan.hunted:
        require_invariant(name, protocol.invariants)
    if plan.adapter is not None:
        scenario = scenario.as_adapter(plan.adapter)

    protocol = protocol.with_defects(scenario.defects)
    profile = chosen_profile(
        protocol, label, plan.defects, plan.changes, path.parent, scenario.topology.adapter
    )
    protocol = protocol.with_defects(defect for defect in profile.defects if defect.messages)
    played = _read_workload_file(plan, scenario)
    replaces_workload = plan.trace is not None
    prepared = Prepared(
        plan=plan,
        protocol=protocol,
        scenario=scenario,
        profile=profile,
        expectation=_expectation(plan, scenario, profile),
        arrivals=played.arrivals if played and replaces_workload else None,
        played=played,
    )
    return prepared if against is None else _with_baseline(prepared, against, path.parent)


def _with_baseline(prepared: Prepared, label: str, folder: Path) -> Prepared:
    """Raises BadInput if the baseline is the same protocol."""
    plan = prepared.plan
    protocol = with_defect_files(prepared.protocol, [label], folder)
    profile = protocol.sound(protocol.profile(label, prepared.scenario.topology.adapter))
    if profile.digest == prepared.profile.digest:
        raise BadInput(
            f"--against: {prepared.profile.name} does not differ from {profile.name}; "
            "give the change with --profile, --defect, --set or --hooks"
        )
    # A defect in a file is known only if the command names that file.
    files = [
        file for file in plan.defects if is_toml(file) and Path(file).stem in changes_of(label)
    ]
    hooks = plan.hooks if profile.hooks else ()
    own = replace(plan, profile=label, changes=(), defects=files, hooks=hooks)
    baseline = replace(
        prepared,
        plan=replace(own, against=None, hunted=()),
        protocol=protocol,
        profile=profile,
        expectation=None,
        is_compared=True,
    )
    return replace(prepared, baseline=baseline, is_compared=True)


def require_invariant(name: str, known: Collection[str]) -> None:
    """Raise BadInput unless this is the id of a known invariant."""
    if name not in known:
        raise BadInput(f"--invariant: unknown invariant {name!r}{nearest(name.upper(), known)}")


def prepare_with_listed_hooks(plan: Plan) -> Prepared:
    """Like ``prepare``, with only those of the plan's hooks that its profile's defects list."""
    without_hooks = replace(plan, hooks=())
    prepared = prepare(without_hooks)
    # A defect file refers to its hooks by the name of their class.
    listed = [hooks for hooks in _load_hooks(plan) if hooks.__name__ in prepared.profile.hooks]
    return prepare(without_hooks, hooks=listed) if listed else prepared


def _check_options(plan: Plan) -> None:
    """Validate the options that the command line's parser checks, for a caller in Python."""
    _require_choice("faults", plan.faults, (*FAULT_MODES, SWARM))
    if plan.hunts and plan.faults != SWARM:
        raise BadInput("--first requires --swarm")
    if plan.hunted and not plan.hunts:
        raise BadInput("--invariant limits a hunt; add --swarm --first")
    if plan.against == "":
        raise BadInput("--against is empty; name a profile from `kvpoll list profiles`")
    _require_choice("time_unit", plan.time_unit, TIME_UNITS)
    if plan.minutes is not None and not 0 < plan.minutes < math.inf:
        raise BadInput(f"minutes must be a number above 0, got {plan.minutes!r}")


def _require_choice(option: str, given: str | None, valid: Collection[str]) -> None:
    if given is not None and given not in valid:
        raise BadInput(f"unknown {option} {given!r}{nearest(given, valid)}")


def _with_users_code(
    protocol: Protocol, plan: Plan, invariants: Sequence[Invariant], hooks: Sequence[type[Hooks]]
) -> Protocol:
    """Add the invariants and hooks of the plan's files, and then the given ones."""
    from_files = [invariant for file in plan.checks for invariant in load_invariants(file)]
    protocol = protocol.with_invariants([*from_files, *invariants])
    return loading.with_hooks(protocol, [*_load_hooks(plan), *map(loading.checked, hooks)])


def _load_hooks(plan: Plan) -> list[type[Hooks]]:
    return [hooks for reference in plan.hooks for hooks in loading.load_hooks(reference)]


def _read_workload_file(plan: Plan, scenario: Scenario) -> Played | None:
    """Read the workload file of the plan, or else of the scenario, if there is one."""
    workload = scenario.workload if plan.trace is None else WorkloadFile(plan.trace)
    if not isinstance(workload, WorkloadFile):
        if plan.time_unit or plan.trace_fields:
            option = "--time-unit" if plan.time_unit else "--trace-fields"
            raise BadInput(f"{option} requires --trace FILE")
        return None
    # The scenario's own file is changed in place, since each run takes its requests from that.
    workload.time_unit = plan.time_unit or workload.time_unit
    workload.fields = plan.trace_fields or workload.fields
    return workload.played(scenario.timing.hostile_s)


def _expectation(plan: Plan, scenario: Scenario, profile: Profile) -> Expectation | None:
    """Return the scenario's expectation, unless the plan changes workload, duration or faults."""
    is_changed = plan.trace is not None or plan.minutes is not None or plan.fault_mode != "scenario"
    return None if is_changed else scenario.expectation(profile.name)


# -- profiles


def chosen_profile(
    protocol: Protocol,
    label: str,
    defects: Iterable[str] = (),
    changes: Iterable[str] = (),
    folder: Path = Path(),
    adapter: str = "",
) -> Profile:
    """Return the profile that --profile, --defect and --set select, with the protocol's hooks.

    A defect is a known name, a path, or the NAME of a file NAME.toml in ``folder``. Raises
    BadInput.
    """
    for change in changes:
        if "=" not in change:
            raise BadInput(
                f"--set {change}: expected NAME=VALUE; "
                "`kvpoll list decisions numbers` shows the names"
            )
    files = [defect for defect in defects if is_toml(defect)]
    names = [Path(defect).stem if defect in files else defect for defect in defects]
    label = labelled(label, [*names, *changes])
    protocol = with_defect_files(protocol.with_files(files), [label], folder)
    # Hooks become part of a profile as defects.
    hook_defects = loading.defects_with(
        protocol.hooks.values(), list(protocol.defects.values()), changes_of(label)
    )
    label = labelled(label, [defect.name for defect in hook_defects])
    return protocol.sound(protocol.with_defects(hook_defects).profile(label, adapter))


def recorded_profile(header: Mapping[str, Any]) -> str:
    """Return the label of the profile by which a trace with this header is checked.

    Hooks change no table, so the defects that have nothing else are left out.
    """
    label = str(header.get("profile", REFERENCE))
    hook_defects = header.get("hook_defects")
    if not isinstance(hook_defects, list):
        return label
    changes = [change for change in changes_of(label) if change not in hook_defects]
    return labelled(base_of(label), changes)
