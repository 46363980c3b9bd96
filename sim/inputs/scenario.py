"""Reads scenario files, which describe a cluster, a workload, faults and the expected results.

A scenario is validated completely before it runs. An error gives file, line, cause and the nearest
valid name.
"""

from __future__ import annotations

import copy
import dataclasses
import hashlib
import math
import random
import re
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

from kvpoll.sim.inputs.faults import (
    ACTIVITIES,
    FOR_EVER_S,
    NEEDS,
    Fault,
    Kind,
    draw_fault,
    engine_kinds,
    kinds,
)
from kvpoll.sim.inputs.message_fields import FIELDS, problem_with
from kvpoll.sim.inputs.migration import upgraded
from kvpoll.sim.inputs.model import PULL_SETTINGS, Model
from kvpoll.sim.inputs.order_text import parse_line
from kvpoll.sim.inputs.race_numbers import numbered
from kvpoll.sim.inputs.scenario_checks import read_kind, refuse_fuzzer_fault, require_above_0
from kvpoll.sim.inputs.scenario_workload import REQUEST as REQUEST
from kvpoll.sim.inputs.scenario_workload import WORKLOADS as WORKLOADS
from kvpoll.sim.inputs.scenario_workload import read_workload
from kvpoll.sim.inputs.topology import CHOICES, TRANSPORTS, WITHOUT_AGENTS, Topology, settings_of
from kvpoll.sim.inputs.triggers import check_trigger
from kvpoll.sim.inputs.workload import Arrival
from kvpoll.sim.schedulers import cache_groups
from kvpoll.sim.schedulers.cache_groups import CacheGroup
from kvpoll.spec.adapters import ADAPTERS
from kvpoll.spec.defects import Defect
from kvpoll.spec.protocol import REFERENCE, Profile, Protocol, changes_of, labelled
from kvpoll.spec.source import BadInput, Place, Source, nearest
from kvpoll.spec.vocabulary import MESSAGES
from kvpoll.statemachine.mapping import Sizes
from kvpoll.statemachine.ranks.engine import EngineShape

SCENARIOS = Path(__file__).parents[1] / "scenarios"
RANKS_MAX = 1024
PAGES_MAX = 10_000_000

TOTAL = "total"
"""The key of a budget that bounds all kinds together."""

ANY = "*"
"""In an expectation's ``follows``: any other invariant may be violated too."""

SIDES = ("client", "prefill", "decode", "both")

WIDENED: Final = ("S1", "S9", "L8", "L9", "L10", "L11", "L12")
"""The invariants that see more than those of a release did, so that its files could not
list them.
"""


@dataclass(frozen=True)
class Expectation:
    """An ``[[expect]]`` entry: under ``profile``, exactly the invariants in ``violates`` are
    violated.

    shows: the invariants that the race is about.
    violates: those, and the file's ``follows``, which break as a consequence. Empty means that all
        invariants hold; "*" allows any others.
    marks, causes: the marks and failure causes that must occur.
    label: a name by which --profile selects this entry.
    """

    profile: Profile
    shows: tuple[str, ...]
    violates: tuple[str, ...]
    marks: tuple[str, ...]
    causes: tuple[str, ...]
    label: str = ""

    def allows(self, invariant: str) -> bool:
        """Whether this invariant may be violated. Those in ``WIDENED`` may follow any violation."""
        return (
            invariant in self.violates
            or ANY in self.violates
            or (invariant in WIDENED and bool(self.violates))
        )


@dataclass(frozen=True)
class Timing:
    """The ``[timing]`` table: the phases of a run, in simulated seconds.

    hostile_s: the duration of traffic and faults.
    grace_s: the time from the end of the faults to the probes.
    probes: the number of requests that then check for recovery.
    quiet_s: the idle time between the last probe and the check for leaks.
    real_speed: the largest speed-up over wall time at which the race still occurs on real
        processes.
    tick_s: gives the explorer a clock with this resolution; 0 is none.
    """

    hostile_s: float = 30.0
    grace_s: float = 15.0
    probes: int = 4
    quiet_s: float = 450.0
    real_speed: float = 20.0
    tick_s: float = 0.0


@dataclass(frozen=True)
class Scenario:
    """A parsed and validated scenario file. See ``load_scenario`` and docs/scenarios.md.

    workload: returns the requests, given a random generator and a duration in seconds.
    source: the file, for errors with line numbers.
    profile: the label of the default profile.
    defects: the defects that the file defines.
    seed: added to the seed of every run, so that a file can pin the random draws that it needs.
    requests: the requests, if the file lists them.
    budget: fault kind, or TOTAL -> the most faults that may occur. The explorer tries every
        interleaving of them; a simulated run draws one schedule.
    order: the steps of the run, if they are fixed (``sim/inputs/order.py``).
    analogue: how the scenario differs from its upstream report, if it shares only the symptom.
    has_moves: the file is a counterexample of the first release, which only that release's models
        could execute.
    model: optional behaviour of the engines.
    logs, fixed_in: the messages that its race leaves in an engine's log (``sim/logs``), and the
        release with the fix.
    """

    title: str
    workload: Callable[[random.Random, float], list[Arrival]]
    name: str = ""
    source: Source = field(default_factory=lambda: Source("", ""))
    story: str = ""
    upstream: str | None = None
    race: str | None = None
    topology: Topology = field(default_factory=Topology)
    timing: Timing = field(default_factory=Timing)
    faults: tuple[Fault, ...] = ()
    expectations: tuple[Expectation, ...] = ()
    profile: str = REFERENCE
    defects: tuple[Defect, ...] = ()
    seed: int = 0
    requests: tuple[Arrival, ...] | None = None
    budget: Mapping[str, int] = field(default_factory=dict)
    order: tuple[str, ...] = ()
    has_moves: bool = False
    analogue: str = ""
    model: Model = field(default_factory=Model)
    logs: tuple[str, ...] = ()
    fixed_in: str = ""

    @property
    def digest(self) -> str:
        """A hash of the file's text, which identifies it in traces."""
        text = re.sub(r"(?m)^(logs|fixed_in) = .*\n", "", self.source.text)  # they change no run
        return hashlib.sha256(text.encode()).hexdigest()[:12]

    def as_adapter(self, name: str) -> Scenario:
        """This scenario with the settings of an engine adapter: "vllm" or "sglang". Raises
        BadInput.

        The file's expectations apply only to its own settings. Only one is kept: if all invariants
        hold under the reference protocol, they still must, and the same faults must fire.
        """
        topology = self.topology.as_adapter(name)
        if topology == self.topology:
            return self
        if self.order:
            problem = (
                "an `order` names steps of its own settings, "
                f"so it cannot run with adapter {name!r}"
            )
            raise self.source.error(("order",), f"{problem}; leave the adapter out")
        kept = [
            Expectation(
                expected.profile,
                (),
                (),
                tuple(mark for mark in expected.marks if mark.startswith("fault:")),
                (),
            )
            for expected in self.expectations
            if expected.profile.name == REFERENCE and not expected.violates
        ]
        return dataclasses.replace(self, topology=topology, expectations=tuple(kept))

    def tuned(self, profile: Profile) -> Profile:
        """A profile with the timeouts and limits of this scenario's adapter, if it has one."""
        return profile.with_adapter(self.topology.adapter)

    def schedule(self, seed: int) -> tuple[Fault, ...]:
        """The faults of a run: the file's list or, if it has a budget instead, the most that it
        allows, drawn by seed.
        """
        if self.faults or self.order or not self.budget:
            return self.faults
        rng, known = random.Random(f"{seed}/budget"), kinds()
        left = [
            kind
            for kind, count in sorted(self.budget.items())
            if kind != TOTAL
            for _ in range(count)
        ]
        drawn = rng.sample(left, min(self.budget[TOTAL], len(left)))
        faults = []
        for index, kind in enumerate(drawn):
            fault = draw_fault(rng, known[kind], self.topology, self.timing.hostile_s)
            if kind in drawn[:index]:
                # The injector tells faults apart by their ids.
                fault = dataclasses.replace(fault, id=f"{kind}-{index}")
            faults.append(fault)
        return tuple(faults)

    def profile_named(self, name: str) -> str:
        """The profile that --profile means: that of the expectation with this label, or else
        ``name`` itself.
        """
        is_plain = any(expected.profile.name == name for expected in self.expectations)
        return next(
            (
                expected.profile.name
                for expected in self.expectations
                if expected.label == name and not is_plain
            ),
            name,
        )

    def mechanisms(self, profile: Profile, faults: Iterable[Fault]) -> list[str]:
        """The settings, faults and hooks of a run that need the optional mechanisms. Empty if it
        needs none.
        """
        decided = [f"{name}={profile[name]}" for name in profile.engine_changes]
        engine_faults = [each.kind.name for each in faults if each.kind.name in engine_kinds()]
        return [
            *(f"hooks ({name})" for name in profile.hooks),
            *self.model.in_use,
            *decided,
            *engine_faults,
        ]

    def require_plain(self, profile: Profile, what: str, has_pull: bool = False) -> None:
        """Raise BadInput if the run needs optional mechanisms, which ``what`` lacks. has_pull: it
        does support pull.
        """
        supported = PULL_SETTINGS if has_pull and profile["transfer"] == "pull" else ()
        if used := [
            each
            for each in self.mechanisms(profile, self.faults)
            if each.partition("=")[0] not in supported
        ]:
            problem = f"{what} does not support {', '.join(dict.fromkeys(used))}"
            raise self.source.error(
                (), f"{problem}; only timed simulation does, so use plain `kvpoll run`"
            )

    def check_topology(self, profile: Profile, faults: Iterable[Fault]) -> None:
        """Raises BadInput if the mechanisms in use cannot run on this topology."""
        used = self.mechanisms(profile, faults)
        if used and (problem := self.model.check(self.topology, profile)):
            raise self.source.error(
                ("topology",), f"cannot simulate {used[0]} on this topology: {problem}"
            )

    def expectation(self, profile: str) -> Expectation | None:
        """The file's expectation for the profile with that label, or None."""
        return next(
            (expected for expected in self.expectations if expected.profile.name == profile), None
        )


def find(name: str) -> Path:
    """Return the path of a scenario. Raises BadInput for an unknown name.

    name: a path, the name of a bundled scenario, or the number of a race's issue or fix.
    """
    path = Path(name)
    if path.suffix == ".toml" or path.is_file():
        return path
    names = {path.stem: path for path in SCENARIOS.rglob("*.toml")}
    dashed = name.replace("#", "-")
    meant = [dashed] if dashed in names else numbered(name, names)
    if not meant:
        raise BadInput(f"unknown scenario {name!r}{nearest(name, names)}")
    if len(meant) > 1:
        raise BadInput(f"{name!r} may be {' or '.join(meant)}; give one of these names")
    return names[meant[0]]


def names_available(kind: str = "") -> list[str]:
    """The sorted names of the bundled scenarios of one ``kind``:

    "": the main scenario and the races of the demo.
    "small": scenarios that are small enough to explore exhaustively.
    "engines": incidents that can be staged on the servers of a real engine.
    "up": clusters to watch with `kvpoll up`.
    "field": further races from public reports.
    "clock": small scenarios that are explored with a clock.
    "pull": small scenarios for the pull protocol.
    "pairing": what happens to a reused room without a digest of the prompt.
    "production": large topologies for campaigns.
    """
    return sorted(path.stem for path in (SCENARIOS / kind).glob("*.toml"))


def load_scenario(path: Path, protocol: Protocol) -> Scenario:
    """Read and validate a scenario file of any release. Raises BadInput with the file and line of a
    mistake.

    protocol: supplies the valid profiles, defects and invariants; see
    ``kvpoll.spec.protocol.load``.
    """
    return parse_scenario(Source(path), protocol, path.stem)


def parse_scenario(source: Source, protocol: Protocol, name: str) -> Scenario:
    """Check a parsed scenario. Raises BadInput at the offending line."""
    has_moves, source = "schedule" in source.data, copy.copy(source)
    data = source.data = upgraded(source, SCENARIOS / "small")
    source.require_forms((), data, KEYS, ("title", "workload"), "a scenario")
    topology, timing = _topology(source), data.get("timing", {})
    source.require_forms(("timing",), timing, _scalars(Timing))
    shipped = protocol.defects
    protocol = protocol.with_defects(
        [protocol.read_defect(source, ("defect", own)) for own in data.get("defect", {})]
    )
    expected = data.get("expect", ())
    for index, table in enumerate(expected):
        source.require_forms(("expect", index), table, EXPECTATION, ("profile",), "an expectation")
    labels = [data.get("profile", REFERENCE)]
    labels += [labelled(table["profile"], table.get("defects", ())) for table in expected]
    protocol = knowing(protocol, labels, Path(source.name).parent)
    with source.blames(("profile",)):
        profile = protocol.sound(protocol.profile(labels[0], topology.adapter)).name
    faults = tuple(
        _fault(source, n, entry, protocol, topology)
        for n, entry in enumerate(data.get("fault", ()))
    )
    workload, is_listed = (
        read_workload(source, data["workload"]),
        data["workload"]["kind"] == "requests",
    )
    return Scenario(
        name=name,
        source=source,
        title=data["title"],
        story=data.get("story", "").strip(),
        upstream=data.get("upstream"),
        race=data.get("race"),
        analogue=data.get("analogue", ""),
        logs=tuple(data.get("logs", ())),
        fixed_in=data.get("fixed_in", ""),
        model=_model(source),
        topology=topology,
        timing=Timing(**timing),
        workload=workload,
        faults=faults,
        expectations=tuple(
            _expectation(source, ("expect", n), table, protocol, topology.adapter)
            for n, table in enumerate(expected)
        ),
        profile=profile,
        defects=tuple(defect for name, defect in protocol.defects.items() if name not in shipped),
        seed=data.get("seed", 0),
        requests=tuple(workload(random.Random(0), math.inf)) if is_listed else None,
        budget=_budget(
            source, faults, topology, len(data["workload"]["requests"]) if is_listed else 2
        ),
        order=_order(source, topology),
        has_moves=has_moves,
    )


KEYS: Final = {
    "title": str,
    "story": str,
    "upstream": str,
    "race": str,
    "profile": str,
    "seed": int,
    "topology": dict,
    "workload": dict,
    "timing": dict,
    "faults": dict,
    "order": list,
    "fault": tuple,
    "expect": tuple,
    "defect": dict,
    "analogue": str,
    "model": dict,
    "format": int,
    "logs": list,
    "fixed_in": str,
}
FAULT: Final = {"kind": str, "target": str, "at_s": float, "for_s": float, "trigger": dict}
EXPECTATION: Final = {
    "profile": str,
    "defects": list,
    "decisions": dict,
    "numbers": dict,
    "shows": list,
    "follows": list,
    "marks": list,
    "causes": list,
    "label": str,
}


def _scalars(kind: type[Any]) -> dict[str, type]:
    """The scalar fields of a dataclass, each with the type of its default."""
    fields = dataclasses.fields(kind)
    return {
        field.name: type(field.default)
        for field in fields
        if isinstance(field.default, bool | int | float | str)
    }


def _order(source: Source, topology: Topology) -> tuple[str, ...]:
    lines, nodes = tuple(source.data.get("order", ())), _nodes(topology)
    for index, line in enumerate(lines):
        if parse_line(line) is None:
            problem = f"unknown step {line!r}; sim/inputs/order.py lists the valid forms"
            raise source.error(("order", index), problem)
        source.require_known(
            ("order", index), re.findall(r"\b[BDP]\d+(?:/\w+)*", line), nodes, "node"
        )
    return lines


def _budget(
    source: Source, faults: tuple[Fault, ...], topology: Topology, requests: int
) -> dict[str, int]:
    """The table [faults], or without one each listed fault once. Raises BadInput for a fault that
    cannot occur.
    """
    entry = source.data.get("faults")
    if entry is None:
        found = dict(Counter(fault.kind.name for fault in faults))
        return found | ({TOTAL: len(faults)} if faults else {})
    if faults:
        raise source.error(
            ("faults",), "use either [faults] (a fault budget) or [[fault]] (a schedule), not both"
        )
    for name in entry:
        refuse_fuzzer_fault(source, ("faults", name), name)
    source.require_known(("faults",), entry, (TOTAL, *kinds()), "fault")
    source.require_forms(("faults",), entry, dict.fromkeys(entry, int))
    counts = {kind: count for kind, count in entry.items() if kind != TOTAL}
    for kind, count in counts.items():
        need = NEEDS.get(kinds()[kind].needs)
        if count and need and not need.is_met(topology, requests):
            raise source.error(("faults", kind), f"{kind} = {count} needs {need.text}")
    most = sum(counts.values())
    if entry.get(TOTAL, 0) > most:
        raise source.error(
            ("faults", TOTAL),
            f"{TOTAL} = {entry[TOTAL]} needs at least that many faults, "
            f"but the kinds add up to {most}",
        )
    return {TOTAL: most, **entry}


# -------------------------------------------------------------------------------------- the cluster

MAY_BE_ZERO: Final = ("latency_s", "http_latency_s", "jitter", "skew", "stall_s")


def _topology(source: Source) -> Topology:
    place, entry = ("topology",), dict(source.data.get("topology", {}))
    tables = dict.fromkeys(("prefill", "decode", "groups"), dict)
    source.require_forms(place, entry, {**_scalars(Topology), **tables, "transport": str})
    entry["groups"] = _groups(source, entry.get("groups", {}))
    prefill, decode = (_shape(source, side, entry.pop(side, {})) for side in ("prefill", "decode"))
    for name, choices in (
        *CHOICES.items(),
        ("transport", tuple(TRANSPORTS)),
        ("adapter", ("", *ADAPTERS)),
    ):
        source.require_known((*place, name), [entry.get(name, choices[0])], choices, name)
    proofs = WITHOUT_AGENTS | TRANSPORTS[entry.pop("transport")] if "transport" in entry else {}
    entry = (settings_of(entry["adapter"]) if entry.get("adapter") else {}) | proofs | entry
    require_above_0(source, place, entry, MAY_BE_ZERO)
    topology = Topology(prefill, decode, **entry)
    if problem := topology.check():
        raise source.error(place, f"invalid topology: {problem}")
    return topology


def _groups(source: Source, entries: Mapping[str, Any]) -> tuple[CacheGroup, ...]:
    place, forms = ("topology", "groups"), _scalars(CacheGroup)
    del forms["name"]
    source.require_forms(place, entries, dict.fromkeys(entries, dict))
    if len(entries) > cache_groups.GROUPS_MAX or "" in entries:
        raise source.error(
            place, f"give at most {cache_groups.GROUPS_MAX} cache groups, each with a name"
        )
    for name, entry in entries.items():
        source.require_forms((*place, name), entry, forms)
        source.require_known(
            (*place, name, "on"), [entry.get("on", "both")], cache_groups.SIDES, "side"
        )
    return tuple(CacheGroup(name, **entry) for name, entry in entries.items())


def _model(source: Source) -> Model:
    entry = source.data.get("model", {})
    source.require_forms(("model",), entry, _scalars(Model))
    return Model(**entry)


def _shape(source: Source, side: str, entry: Mapping[str, Any]) -> EngineShape:
    place = ("topology", side)
    source.require_forms(
        place, entry, {**_scalars(EngineShape), **dict.fromkeys(Sizes._fields, int)}
    )
    require_above_0(source, place, entry, MAY_BE_ZERO)
    sizes = {name: value for name, value in entry.items() if name in Sizes._fields}
    shape = EngineShape(
        sizes=Sizes(**sizes), **{name: entry[name] for name in entry.keys() - sizes}
    )
    for name, number, most in (
        ("ranks", shape.count * math.prod(shape.sizes), RANKS_MAX),
        *((name, getattr(shape, name), PAGES_MAX) for name in ("kv_pages", "rows", "slots")),
    ):
        if number > most:
            raise source.error(
                (*place, name), f"{side} has {number} {name}; at most {most} are simulated"
            )
    return shape


# -------------------------------------------------------------------------- faults and expectations


def _fault(
    source: Source, index: int, entry: Mapping[str, Any], protocol: Protocol, topology: Topology
) -> Fault:
    place: Place = ("fault", index)
    known = kinds() | engine_kinds()
    refuse_fuzzer_fault(source, (*place, "kind"), str(entry.get("kind")))
    kind = known[read_kind(source, place, entry, known, "fault")]
    needed = [name for name, default in kind.parameters.items() if default == "required"]
    source.require_forms(place, entry, FAULT | kind.forms, needed, f"fault {kind.name!r}")
    parameters = {name: entry.get(name, default) for name, default in kind.parameters.items()}
    for name, limit in (("share", 1), ("places", 1), ("stage", topology.prefill.sizes.pp - 1)):
        if parameters.get(name, 0) > limit:
            raise source.error(
                (*place, name), f"{name} must be at most {limit}, got {parameters[name]!r}"
            )
    source.require_known((*place, "side"), [parameters.get("side", SIDES[0])], SIDES, "side")
    source.require_known(
        (*place, "activity"), [parameters.get("activity", ACTIVITIES[0])], ACTIVITIES, "activity"
    )
    _check_message(source, place, parameters)
    target, trigger = entry.get("target", "R"), entry.get("trigger")
    for name, node in (("peer", parameters.get("peer", "*")), ("target", target)):
        source.require_known((*place, name), [node], _nodes(topology), "node")
    _require_victim(source, place, kind, target, parameters)
    if trigger is not None:
        check_trigger(source, (*place, "trigger"), trigger, protocol, topology)
    moment = entry.get("at_s", 0.0), entry.get("for_s", FOR_EVER_S)
    return Fault(f"{kind.name}-{index}", kind, target, *moment, parameters, trigger)


def _check_message(source: Source, place: Place, parameters: Mapping[str, Any]) -> None:
    """Raise BadInput unless a fault's ``message``, ``field`` and ``value`` are valid together."""
    known = tuple(FIELDS) if "field" in parameters else MESSAGES
    meant = [name for name in known if name.startswith(parameters.get("message", ""))]
    if not meant:
        source.require_known((*place, "message"), [parameters["message"]], known, "message")
    if "field" in parameters:
        name, value, fields = (
            parameters["field"],
            parameters["value"],
            {f for each in meant for f in FIELDS[each]},
        )
        if not fields:
            raise source.error(
                (*place, "field"), f"{meant[0]} has no fields; use the fault message_loss"
            )
        source.require_known(
            (*place, "field"), [name], sorted(fields), f"field of {parameters['message']}"
        )
        if wanted := problem_with(name, value):
            raise source.error(
                (*place, "value"), f"the value of `{name}` must be {wanted}, got {value!r}"
            )


def _require_victim(
    source: Source, place: Place, kind: Kind, target: str, parameters: Mapping[str, Any]
) -> None:
    """Raise BadInput unless the target is a node of the kind that the fault acts on."""
    problem = kind.target_problem(target, parameters.get("activity", ""))
    if problem is not None:
        raise source.error((*place, "target"), problem)


def _nodes(topology: Topology) -> set[str]:
    """Every name that a fault can target: "*", processes, and prefixes of rank names such as
    P0/dp1.
    """
    above = {rank[:end] for rank in topology.ranks for end in range(len(rank)) if rank[end] == "/"}
    return {"*", *topology.processes, *above}


def knowing(protocol: Protocol, labels: Iterable[str], folder: Path) -> Protocol:
    """The protocol with the unknown defects of these labels loaded from NAME.toml in ``folder``,
    where that exists.
    """
    names = {change for label in labels for change in changes_of(label)} - protocol.defects.keys()
    files = [folder / f"{name}.toml" for name in sorted(names)]
    return protocol.with_files([str(file) for file in files if file.is_file()])


def _expectation(
    source: Source, place: Place, entry: Mapping[str, Any], protocol: Protocol, adapter: str
) -> Expectation:
    with source.blames((*place, "profile")):
        profile = protocol.profile(entry["profile"], adapter)
    source.require_known((*place, "defects"), entry.get("defects", ()), protocol.defects, "defect")
    values = protocol.read_values(source, place)
    with source.blames(place):
        profile = protocol.sound(protocol.changed(profile, entry.get("defects", ()), values))
    for key in ("shows", "follows"):
        others = (ANY,) if key == "follows" else ()
        for name in entry.get(key, ()):
            if name not in protocol.invariants and re.fullmatch(r"[A-Za-z_]\w{3,}", name):
                raise source.error(
                    (*place, key),
                    f"unknown invariant {name!r}; add yours with --check FILE.py:{name}",
                )
        source.require_known(
            (*place, key), entry.get(key, ()), (*protocol.invariants, *others), "invariant"
        )
    shows, follows = tuple(entry.get("shows", ())), tuple(entry.get("follows", ()))
    marks, causes = tuple(entry.get("marks", ())), tuple(entry.get("causes", ()))
    return Expectation(profile, shows, shows + follows, marks, causes, entry.get("label", ""))
