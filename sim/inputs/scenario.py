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
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path
from typing import Any, Final

from kvpoll.sim.inputs.default_pool import with_default_pools
from kvpoll.sim.inputs.faults import Fault, aimed, draw_fault, engine_kinds, kinds
from kvpoll.sim.inputs.model import PULL_SETTINGS, Model
from kvpoll.sim.inputs.order_text import nodes_in, parse_line
from kvpoll.sim.inputs.race_numbers import numbered
from kvpoll.sim.inputs.scenario_checks import Table, scalar_forms
from kvpoll.sim.inputs.scenario_faults import (
    TOTAL,
    read_budget,
    read_schedule,
    require_nodes,
)
from kvpoll.sim.inputs.scenario_topology import read_topology
from kvpoll.sim.inputs.scenario_workload import Workload, read_workload
from kvpoll.sim.inputs.topology import Topology
from kvpoll.sim.inputs.workload import Arrival
from kvpoll.spec.defects import Defect
from kvpoll.spec.file_access import unpacked_name
from kvpoll.spec.protocol import REFERENCE, Profile, Protocol, changes_of, labelled
from kvpoll.spec.source import BadInput, Place, Source, nearest

SCENARIOS: Final = Path(__file__).parents[1] / "scenarios"
"""The folder of the bundled scenarios."""

FORMAT: Final = 6
"""Today's format, in which the default pool fits the workload."""

EARLIER_FORMATS: Final = (3, 4, 5)
"""Those that a file names in ``format``. The first two had no such key."""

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
    "draws_faults": bool,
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
"""The top-level keys of a file, with their forms as ``Source.require_forms`` takes them."""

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
"""The keys of an ``[[expect]]`` table."""

ANY: Final = "*"
"""In an expectation's ``follows``: any other invariant may be violated too."""

_USER_INVARIANT: Final = re.compile(r"[A-Za-z_]\w{3,}")
"""A name that is too long to be a misspelled built-in invariant, such as "L12"."""


@dataclass(frozen=True)
class Expectation:
    """An ``[[expect]]`` table: under ``profile``, exactly the invariants in ``violates`` break.

    * shows: the invariants that the race is about.
    * violates: those, and the file's ``follows``, which break as a consequence. Empty means that
      all invariants hold; ``ANY`` allows any others.
    * marks, causes: the marks and failure causes that must occur.
    * label: a name by which --profile selects this expectation.
    """

    profile: Profile
    shows: tuple[str, ...]
    violates: tuple[str, ...]
    marks: tuple[str, ...]
    causes: tuple[str, ...]
    label: str = ""

    def allows(self, invariant: str) -> bool:
        """Return whether an invariant may break."""
        return invariant in self.violates or ANY in self.violates


@dataclass(frozen=True)
class Timing:
    """The ``[timing]`` table: the phases of a run, in simulated seconds.

    * hostile_s: the duration of traffic and faults.
    * grace_s: the time from the end of the faults to the probes.
    * probes: the number of requests that then check for recovery.
    * quiet_s: the idle time between the last probe and the check for leaks.
    * real_speed: the largest speed-up over wall time at which the race still occurs on real
      processes.
    * tick_s: gives the explorer a clock with this resolution; 0 is none.
    * as_explored: the ``order`` leaves out what the explorer does: a message that equals one in
      flight, one to an engine that is down, and with a clock the time that a step takes.
    """

    hostile_s: float = 30.0
    grace_s: float = 15.0
    probes: int = 4
    quiet_s: float = 450.0
    real_speed: float = 20.0
    tick_s: float = 0.0
    as_explored: bool = False


@dataclass(frozen=True)
class Scenario:
    """A parsed and validated scenario file. See ``load_scenario`` and docs/scenarios.md.

    * workload: returns the requests, given a random generator and a duration in seconds.
    * source: the file, for errors with line numbers.
    * profile: the label of the default profile.
    * defects: the defects that the file defines.
    * seed: added to the seed of every run, so that a file can pin the random draws that it needs.
    * requests: the requests, if the file lists them.
    * budget: fault kind, or "total" -> the most faults that may occur. The explorer tries every
      interleaving of them; a simulated run draws one schedule.
    * order: the steps of the run as lines of text, if they are fixed (``sim/inputs/order.py``).
    * has_moves: the file is a counterexample of the first release, which only that release's models
      could execute.
    * analogue: how the scenario differs from its upstream report, if it shares only the symptom.
    * model: optional behaviour of the engines.
    * logs: the messages that its race leaves in an engine's log (``sim/logs``).
    * fixed_in: the engine release that has fixed the race.
    * draws_faults: unless a run says otherwise, its seed draws one fault of every kind.
    """

    title: str
    workload: Workload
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
    draws_faults: bool = False

    @property
    def digest(self) -> str:
        """A hash of the file's text, which identifies it in traces."""
        # These two keys change no run, so editing them must not invalidate stored traces.
        text = re.sub(r"(?m)^(logs|fixed_in) = .*\n", "", self.source.text)
        return hashlib.sha256(text.encode()).hexdigest()[:12]

    def as_adapter(self, name: str) -> Scenario:
        """Return this scenario with the settings of the adapter "vllm" or "sglang".

        The file's expectations apply only to its own settings. Only one is kept: if all invariants
        hold under the reference protocol, they still must, and the same faults must fire.

        Raises BadInput for an unknown adapter, and for a scenario with an ``order``.
        """
        topology = self.topology.as_adapter(name)
        if topology == self.topology:
            return self
        if self.order:
            raise self.source.error(
                ("order",),
                "an `order` names steps of its own settings, "
                f"so it cannot run with adapter {name!r}; leave the adapter out",
            )
        kept = []
        for expected in self.expectations:
            if expected.profile.name == REFERENCE and not expected.violates:
                fault_marks = tuple(mark for mark in expected.marks if mark.startswith("fault:"))
                kept.append(
                    Expectation(
                        expected.profile, shows=(), violates=(), marks=fault_marks, causes=()
                    )
                )
        return dataclasses.replace(self, topology=topology, expectations=tuple(kept))

    def tuned(self, profile: Profile) -> Profile:
        """Return a profile with the timeouts and limits of this scenario's adapter, if any."""
        return profile.with_adapter(self.topology.adapter)

    def schedule(self, seed: int) -> tuple[Fault, ...]:
        """Return the faults of a run: the file's list, or else as many as its budget allows."""
        if self.faults or self.order or not self.budget:
            return self.faults
        allowed: list[str] = []
        for kind, count in sorted(self.budget.items()):
            if kind != TOTAL:
                allowed += [kind] * count
        rng = random.Random(f"{self.seed + seed}/budget")
        drawn = rng.sample(allowed, min(self.budget[TOTAL], len(allowed)))
        arrivals_s = [each.t for each in self.requests or () if each.t < self.timing.hostile_s]
        faults = []
        for index, kind in enumerate(drawn):
            fault = draw_fault(rng, kinds()[kind], self.topology, self.timing.hostile_s)
            if arrivals_s:
                fault = aimed(rng, fault, rng.choice(arrivals_s))
            if kind in drawn[:index]:
                # The injector tells faults apart by their ids.
                fault = dataclasses.replace(fault, id=f"{kind}-{index}")
            faults.append(fault)
        return tuple(faults)

    def profile_named(self, name: str) -> str:
        """Return the profile that ``--profile`` selects by a name or an expectation's label."""
        if self.expectation(name) is not None:
            return name
        for expected in self.expectations:
            if expected.label == name:
                return expected.profile.name
        return name

    def expectation(self, profile: str) -> Expectation | None:
        """Return the file's expectation for the profile with that label, or None."""
        for expected in self.expectations:
            if expected.profile.name == profile:
                return expected
        return None

    def mechanisms(self, profile: Profile, faults: Iterable[Fault]) -> list[str]:
        """Describe the hooks, settings and faults of a run that need the optional mechanisms."""
        return self._mechanisms(profile, faults, except_settings=())

    def _mechanisms(
        self, profile: Profile, faults: Iterable[Fault], except_settings: tuple[str, ...]
    ) -> list[str]:
        hooks = [f"hooks ({name})" for name in profile.hooks]
        settings = [
            f"{name}={profile[name]}"
            for name in profile.engine_changes
            if name not in except_settings
        ]
        engine_faults = [fault.kind.name for fault in faults if fault.kind.name in engine_kinds()]
        return [*hooks, *self.model.in_use, *settings, *engine_faults]

    def require_plain(self, profile: Profile, what: str, has_pull: bool = False) -> None:
        """Raise BadInput if the run needs mechanisms or faults that the tool ``what`` lacks.

        has_pull: the tool does support the pull protocol.
        """
        supported = PULL_SETTINGS if has_pull and profile["transfer"] == "pull" else ()
        undrawn = [fault.kind.name for fault in self.faults if fault.kind.name not in kinds()]
        unsupported = dict.fromkeys([*self._mechanisms(profile, (), supported), *undrawn])
        if unsupported:
            raise self.source.error(
                (),
                f"{what} does not support {', '.join(unsupported)}; "
                "only timed simulation does, so use plain `kvpoll run`",
            )

    def check_topology(self, profile: Profile, faults: Iterable[Fault]) -> None:
        """Raise BadInput if the mechanisms in use cannot run on this topology."""
        used = self.mechanisms(profile, faults)
        if not used:
            return
        if problem := self.model.check(self.topology, profile):
            raise self.source.error(
                ("topology",), f"cannot simulate {used[0]} on this topology: {problem}"
            )


# -- finding a file


def is_toml(name: str) -> bool:
    """Return whether a name ends as that of a TOML file does, in any letter case."""
    return name.lower().endswith(".toml")


def find(name: str) -> Path:
    """Return the path of a scenario. Raises BadInput for an unknown name.

    name: a path, the name of a bundled scenario, or the number of a race's issue or fix.
    """
    path = Path(name)
    if is_toml(name) or path.is_file():
        return path
    bundled = _bundled()
    dashed = name.replace("#", "-")
    if dashed in bundled:
        return bundled[dashed]
    candidates = numbered(name, bundled)
    if not candidates:
        raise BadInput(f"unknown scenario {name!r}{nearest(name, bundled)}")
    if len(candidates) > 1:
        raise BadInput(f"{name!r} may be {' or '.join(candidates)}; give one of these names")
    return bundled[candidates[0]]


@cache
def _bundled() -> dict[str, Path]:
    """Return the bundled scenarios by name. Listing them takes a twentieth of a short run."""
    return {file.stem: file for file in SCENARIOS.rglob("*.toml")}


def names_available(kind: str = "") -> list[str]:
    """Return the sorted names of the bundled scenarios of one ``kind``.

    * "": the main scenario and the races of the demo.
    * "small": scenarios that are small enough to explore exhaustively.
    * "engines": incidents that can be staged on the servers of a real engine.
    * "up": clusters to watch with `kvpoll up`.
    * "field": further races from public reports.
    * "clock": small scenarios that are explored with a clock.
    * "pull": small scenarios for the pull protocol.
    * "pairing": what happens to a reused room without a digest of the prompt.
    * "production": large topologies for campaigns.
    """
    return sorted(path.stem for path in (SCENARIOS / kind).glob("*.toml"))


# -- reading a file


def load_scenario(path: Path, protocol: Protocol) -> Scenario:
    """Read and validate a scenario file of any release.

    protocol: supplies the valid profiles, defects and invariants; see
    ``kvpoll.spec.protocol.load``.

    Raises BadInput with the file and line of a mistake.
    """
    return parse_scenario(Source(path), protocol, unpacked_name(path).stem)


def parse_scenario(
    source: Source, protocol: Protocol, name: str, added: Sequence[str] = ()
) -> Scenario:
    """Validate the parsed TOML of a scenario. Raises BadInput at the offending line.

    added: the defects that a run adds, by name or path. A fault may name their messages.
    """
    has_moves = "schedule" in source.data
    source = copy.copy(source)  # The caller's data stays as it was read.
    source.data = _in_todays_format(source)
    data = source.data
    source.require_forms((), data, KEYS, ("title", "workload"), "a scenario")
    topology = read_topology(source)
    timing = data.get("timing", {})
    source.require_forms(("timing",), timing, scalar_forms(Timing))

    known_defects = protocol.defects
    protocol = _with_defects_of(source, protocol)
    own_defects = [protocol.defects[key] for key in protocol.defects if key not in known_defects]
    with source.blames(("profile",)):
        profile = protocol.sound(protocol.profile(data.get("profile", REFERENCE), topology.adapter))
    faults = read_schedule(source, _with_added(source, protocol, added), topology)
    workload = read_workload(source, data["workload"])
    model = data.get("model", {})
    source.require_forms(("model",), model, scalar_forms(Model))
    expectations = [
        _read_expectation(source, ("expect", index), table, protocol, topology.adapter)
        for index, table in enumerate(data.get("expect", ()))
    ]
    requests = None
    if data["workload"]["kind"] == "requests":
        requests = tuple(workload(random.Random(0), math.inf))
    # A drawn workload is assumed to have the two requests that some faults need.
    request_count = 2 if requests is None else len(requests)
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
        draws_faults=data.get("draws_faults", False),
        model=Model(**model),
        topology=with_default_pools(topology, data),
        timing=Timing(**timing),
        workload=workload,
        faults=faults,
        expectations=tuple(expectations),
        profile=profile.name,
        defects=tuple(own_defects),
        seed=data.get("seed", 0),
        requests=requests,
        budget=read_budget(source, faults, topology, request_count),
        order=_read_order(source, topology),
        has_moves=has_moves,
    )


def _in_todays_format(source: Source) -> dict[str, Any]:
    """Return the data of a scenario file of any release. Raises BadInput for an unknown format."""
    number = source.data.get("format")
    is_known = number is None or (type(number) is int and number in (*EARLIER_FORMATS, FORMAT))
    if not is_known:
        raise source.error(
            ("format",),
            f"unknown scenario format {number!r}; this kvpoll reads format = "
            f"{EARLIER_FORMATS[0]} to {FORMAT}, and older files without that key",
        )
    if number == FORMAT:
        return source.data
    from kvpoll.sim.migrations.scenarios import upgraded

    return upgraded(source, SCENARIOS / "small") | {"format": FORMAT}


def _with_defects_of(source: Source, protocol: Protocol) -> Protocol:
    """Add the defects that a scenario defines, and those that it names in files beside it."""
    data = source.data
    defined = [protocol.read_defect(source, ("defect", name)) for name in data.get("defect", {})]
    protocol = protocol.with_defects(defined)
    labels = [data.get("profile", REFERENCE)]
    for index, table in enumerate(data.get("expect", ())):
        source.require_forms(("expect", index), table, EXPECTATION, ("profile",), "an expectation")
        labels.append(labelled(table["profile"], table.get("defects", ())))
    return with_defect_files(protocol, labels, Path(source.name).parent)


def _with_added(source: Source, protocol: Protocol, added: Sequence[str]) -> Protocol:
    if "fault" not in source.data:
        return protocol
    label = labelled(REFERENCE, [name for name in added if not is_toml(name)])
    protocol = protocol.with_files(filter(is_toml, added))
    return with_defect_files(protocol, [label], Path(source.name).parent)


def with_defect_files(protocol: Protocol, labels: Iterable[str], folder: Path) -> Protocol:
    """Load each unknown defect of these profile labels from ``folder``/NAME.toml, if it exists."""
    changes = {change for label in labels for change in changes_of(label)}
    files = [folder / f"{name}.toml" for name in sorted(changes - protocol.defects.keys())]
    return protocol.with_files([str(file) for file in files if file.is_file()])


def _read_order(source: Source, topology: Topology) -> tuple[str, ...]:
    lines = tuple(source.data.get("order", ()))
    for index, line in enumerate(lines):
        place = ("order", index)
        if parse_line(line) is None:
            problem = f"unknown step {line!r}; sim/inputs/order.py lists the valid forms"
            raise source.error(place, problem)
        require_nodes(source, place, nodes_in(line), topology)
    return lines


def _read_expectation(
    source: Source, place: Place, table: Table, protocol: Protocol, adapter: str
) -> Expectation:
    with source.blames((*place, "profile")):
        profile = protocol.profile(table["profile"], adapter)
    defects = table.get("defects", ())
    source.require_known((*place, "defects"), defects, protocol.defects, "defect")
    values = protocol.read_values(source, place)
    with source.blames(place):
        profile = protocol.sound(protocol.changed(profile, defects, values))
    shows = tuple(table.get("shows", ()))
    follows = tuple(table.get("follows", ()))
    _require_invariants(source, (*place, "shows"), shows, tuple(protocol.invariants))
    _require_invariants(source, (*place, "follows"), follows, (*protocol.invariants, ANY))
    return Expectation(
        profile=profile,
        shows=shows,
        violates=shows + follows,
        marks=tuple(table.get("marks", ())),
        causes=tuple(table.get("causes", ())),
        label=table.get("label", ""),
    )


def _require_invariants(
    source: Source, place: Place, names: tuple[str, ...], known: tuple[str, ...]
) -> None:
    for name in names:
        if name not in known and _USER_INVARIANT.fullmatch(name):
            problem = f"unknown invariant {name!r}; add yours with --check FILE.py:{name}"
            raise source.error(place, problem)
    source.require_known(place, names, known, "invariant")
