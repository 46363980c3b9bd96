"""Faults as data: the kinds in ``spec/faults.toml``, scheduled faults, and how a seed draws them.

A `Fault` begins at a time, or when a trace event matches its trigger, and lasts ``for_s`` seconds.
``sim.simulator.injector`` applies it, and emits the mark ``fault:<kind>`` when it has an effect. A
fault without any effect is a mistake in the scenario, which ``kvpoll run`` reports.
"""

from __future__ import annotations

import functools
import math
import random
from collections.abc import Callable, Container, Mapping, Sequence
from dataclasses import dataclass, field, fields, replace
from typing import Any, Final, NamedTuple

from kvpoll.sim.inputs.scenario_checks import require_choice
from kvpoll.sim.inputs.topology import Topology
from kvpoll.spec import fault_traits
from kvpoll.spec.node_name import NodeName
from kvpoll.spec.source import Source

FORMS: Final[dict[str, type]] = {
    "peer": str,
    "side": str,
    "stage": int,
    "count": int,
    "shift": int,
    "offset_s": complex,
    "message": str,
    "activity": str,
    "field": str,
    "value": object,
}
"""The form of each parameter that is neither a flag nor a non-negative number.

These are the forms of ``Source.require_forms``, where ``complex`` is a number of either sign.
"""

FOR_EVER_S: Final = 1e9
"""The duration of a fault without ``for_s``. Such a fault ends with the fault phase."""

ACTIVITIES: Final = ("scheduler", "listener", "transfer")
"""What can be paused in a process while the rest of it runs."""

REQUIRED: Final = "required"
"""The default of a parameter that a scenario must give."""

CONSULTED: Final = "consulted"
"""The effect of a fault that does nothing by itself. An optional mechanism checks for it."""

TOOLS: Final = {
    "run": "run",
    "explore": "explore",
    "real": "run --real",
    "engine": "run --engine",
    "fuzz": "fuzz",
}
"""The commands that inject faults, by their name in the table."""

IGNORES: Final = "ignores"
USES: Final = ("applies", "any", IGNORES)
"""What a tool can do with a parameter. The head of ``spec/faults.toml`` explains the words."""

FAULTS_PATH = fault_traits.FAULTS_PATH


class TargetClass(NamedTuple):
    """The nodes that a kind of fault can act on.

    * roles: their roles, and "*" if the fault can also act on everyone.
    * description: their name in errors.
    """

    roles: tuple[str, ...]
    description: str


TARGETS: Final = {
    "server": TargetClass(("bootstrap",), "a bootstrap server (B0)"),
    "the_router": TargetClass(("router",), "the router (R)"),
    "any_engine": TargetClass(("prefill", "decode"), "an engine or rank (P0, D0)"),
    "any_node": TargetClass(("prefill", "decode", "*"), "an engine or rank (P0, D0)"),
    "any_sender": TargetClass(
        ("prefill", "decode", "router", "*"), "an engine, a rank or the router (P0, D0, R)"
    ),
    "prefill_engine": TargetClass(("prefill", "router"), "a prefill node (P0)"),
    "prefill_process": TargetClass(("prefill",), "a prefill node (P0)"),
    "prefill_rank": TargetClass(("prefill", "*"), "a prefill node (P0)"),
    "decode_node": TargetClass(("decode", "*"), "a decode node (D0)"),
}
"""The classes of targets, by their name in the table. Any other name there allows every node."""

ACTIVITY_TARGETS: Final = {"scheduler": "any_engine", "transfer": "prefill_rank"}
"""The class of targets for each activity that not every node has."""

FUZZ_KEYS: Final = ("alias", "step", "simpler", "link")
"""The keys of a kind's table ``fuzz``, which the head of ``spec/faults.toml`` explains."""


class Need(NamedTuple):
    """Something without which a fault cannot happen.

    * text: its name in errors.
    * is_met: checks a scenario, given its topology and its number of requests.
    """

    text: str
    is_met: Callable[[Topology, int], bool]


NEEDS: Final = {
    "prefill_dp": Need(
        text="a prefill engine with dp = 2 or more",
        is_met=lambda topology, requests: topology.prefill.sizes.dp > 1,
    ),
    "prefill_pipeline": Need(
        text="a prefill engine with pp = 2 or more",
        is_met=lambda topology, requests: topology.prefill.sizes.pp > 1,
    ),
    "direct_scheduler": Need(
        text='scheduler = "direct" in [topology]',
        is_met=lambda topology, requests: topology.scheduler == "direct",
    ),
    "batch_scheduler": Need(
        text='scheduler = "batch" in [topology]',
        is_met=lambda topology, requests: topology.scheduler == "batch",
    ),
    "two_requests": Need(
        text="two requests or more",
        is_met=lambda topology, requests: requests > 1,
    ),
}


@dataclass(frozen=True)
class Kind:
    """One kind of fault.

    * says: its description.
    * effect: a key of ``sim.simulator.effects.EFFECTS``, or ``CONSULTED``.
    * parameters: name -> default, or ``REQUIRED``.
    * severs: it makes its target unreachable.
    * draw: the targets and ranges from which a seed draws it.
    * hunt: the same for a kind that only ``--first`` draws.
    * tools: those of ``TOOLS`` that can inject it.
    * fuzz: its properties in the fuzzer, by ``FUZZ_KEYS``.
    * traits: its properties among those that the table's ``[trait]`` explains.
    * targets: the key in ``TARGETS`` of its valid targets, if ``draw`` does not imply it.
    * needs: the key in ``NEEDS`` of what a scenario must have for it, if anything.
    * strengths: the keys of which one must be above 0, or as a ``factor`` above 1, for any effect.
    * strike: the sender's fact that shows which requests it has hit, if there is one.
    * uses: for ``target``, ``at_s``, ``for_s`` and each parameter, one of ``USES`` by tool.
    """

    name: str
    says: str
    effect: str
    parameters: Mapping[str, Any]
    severs: bool = False
    draw: Mapping[str, Any] = field(default_factory=dict)
    tools: Sequence[str] = ("run",)
    fuzz: Mapping[str, Any] = field(default_factory=dict)
    traits: Sequence[str] = ()
    targets: str = ""
    needs: str = ""
    strengths: Sequence[str] = ()
    strike: str = ""
    uses: Mapping[str, Mapping[str, str]] = field(default_factory=dict)
    hunt: Mapping[str, Any] = field(default_factory=dict)

    def use(self, parameter: str, tool: str) -> str | None:
        """Return what a tool does with a parameter, or None if it cannot inject this kind."""
        return self.uses[parameter].get(tool)

    def target_problem(self, target: str, activity: str) -> str | None:
        """Return why this kind cannot act on a node, or None if it can."""
        own_class = self.targets or self.draw.get("target", "any_node")
        allowed = TARGETS.get(ACTIVITY_TARGETS.get(activity, own_class))
        if allowed is None:
            return None
        role = NodeName.parse(target).role or target  # "*" has no role.
        if role in allowed.roles:
            return None
        problem = f"fault {self.name!r} needs {allowed.description} as its target, got {target!r}"
        # The fuzzer has one name for the fault of an engine and that of a bootstrap server.
        for twin in table().values():
            is_twin = twin.fuzz.get("alias") == self.name and "on_server" in twin.traits
            if is_twin and role == "bootstrap":
                return f"{problem}; for a bootstrap server, use {twin.name!r}"
        return problem

    @property
    def forms(self) -> dict[str, type]:
        """The type of each parameter, for ``Source.require_forms``."""
        forms = {}
        for name, default in self.parameters.items():
            forms[name] = bool if isinstance(default, bool) else FORMS.get(name, float)
        return forms


@dataclass(frozen=True)
class Fault:
    """One fault of a schedule.

    * at_s, for_s: when it begins, and how long it lasts.
    * trigger: a pattern of trace-event fields. ``at_s`` then counts from the first match.
    * is_drawn: a seed has drawn it, so it may miss.
    """

    id: str
    kind: Kind
    target: str
    at_s: float
    for_s: float
    parameters: Mapping[str, Any]
    trigger: Mapping[str, Any] | None = None
    is_drawn: bool = field(default=False, compare=False, repr=False)

    @property
    def peer(self) -> str:
        """The other end of the links that it cuts; "*" if it is not limited to some."""
        return str(self.parameters.get("peer", "*"))

    @property
    def is_down_from_the_start(self) -> bool:
        """Whether it keeps its target from starting, rather than stopping it."""
        return self.kind.effect == "process_down" and self.trigger is None and self.at_s == 0

    @property
    def fails_writes(self) -> bool:
        """Whether it fails the writes that it hits, and does not only delay them."""
        return "fails_reads" in self.kind.traits

    @property
    def is_void(self) -> bool:
        """Whether its values rule out what it names, as a delay of 0 does. It never fires."""
        values = {**self.parameters, "for_s": self.for_s}
        is_too_weak = [values[name] <= neutral_value(name) for name in self.kind.strengths]
        return bool(is_too_weak) and all(is_too_weak)

    @property
    def pauses_scheduler(self) -> bool:
        """Whether it is ``scheduler_pause``, or the same written as an ``activity_pause``."""
        activity = self.parameters.get("activity", "scheduler")
        return self.kind.effect == "pause_activity" and activity == "scheduler"


def neutral_value(strength: str) -> int:
    """Return the value that one of a kind's ``strengths`` must exceed to have an effect."""
    return 1 if strength == "factor" else 0


@functools.lru_cache(maxsize=1)
def table() -> dict[str, Kind]:
    """Return the fault kinds of all tools, by name."""
    source = fault_traits.read_faults(FAULTS_PATH)
    keys = [attribute.name for attribute in fields(Kind) if attribute.name != "name"]
    by_name = {}
    for name, entry in source.data["fault"].items():
        place = ("fault", name)
        source.require_known(place, entry, keys, "key")
        source.require_known((*place, "tools"), entry["tools"], TOOLS, "tool")
        source.require_known((*place, "fuzz"), entry.get("fuzz", ()), FUZZ_KEYS, "key")
        numbers = ("for_s", *entry.get("parameters", ()))
        source.require_known((*place, "strengths"), entry.get("strengths", ()), numbers, "key")
        require_choice(source, place, entry, "targets", TARGETS, "target")
        require_choice(source, place, entry, "needs", NEEDS, "need")
        defaults: dict[str, Any] = {"effect": CONSULTED, "parameters": {}}
        by_name[name] = Kind(name, **(defaults | entry | {"uses": _read_uses(source, name)}))
    return by_name


def _read_uses(source: Source, name: str) -> dict[str, dict[str, str]]:
    """Return ``Kind.uses``. Raises BadInput unless each tool declares each parameter."""
    entry = source.data["fault"][name]
    tools = [tool for tool in entry["tools"] if tool != "fuzz"]  # The fuzzer reads no scenario.
    parameters = ("target", "at_s", "for_s", *entry.get("parameters", ()))
    exceptions = entry.get("uses", {})
    place = ("fault", name, "uses")
    source.require_known(place, exceptions, parameters, "parameter")
    uses = {}
    for parameter in parameters:
        own = exceptions.get(parameter, {})
        source.require_known((*place, parameter), own, tools, "tool")
        declared = source.data["parameter"].get(parameter, {}) | own
        for tool in tools:
            if declared.get(tool) not in USES:
                problem = f"declare in [parameter] what {tool} does with `{parameter}`"
                raise source.error(("fault", name), f"{problem}: {', '.join(USES)}")
        uses[parameter] = {tool: declared[tool] for tool in tools}
    return uses


def require_effects(implemented: Container[str]) -> None:
    """Raise BadInput if the table names an effect that has no handler."""
    source = fault_traits.read_faults(FAULTS_PATH)
    for name, entry in source.data["fault"].items():
        if "effect" in entry and entry["effect"] not in implemented:
            raise source.error(("fault", name, "effect"), f"unknown effect {entry['effect']!r}")


@functools.lru_cache(maxsize=1)
def kinds() -> dict[str, Kind]:
    """Return the fault kinds that every simulated cluster supports, and that a seed can draw."""
    return {name: kind for name, kind in table().items() if kind.draw}


@functools.lru_cache(maxsize=1)
def engine_kinds() -> dict[str, Kind]:
    """Return the kinds that only the simulator's optional mechanisms inject."""
    return {
        name: kind
        for name, kind in simulated_kinds().items()
        if not kind.draw and kind.effect != "process_down"
    }


def simulated_kinds() -> dict[str, Kind]:
    """Return every kind that a scenario may list."""
    return {name: kind for name, kind in table().items() if "run" in kind.tools}


# -- faults that a seed draws; reordering any two draws here changes the run of every seed

AIMED_WITHIN_S: Final = 0.01
"""An aimed fault acts this close to the arrival of its request, about the shortest transfer."""

LATEST_START: Final = 0.95
"""A drawn fault begins within this share of the time for faults."""

AFTER_RESTART: Final = {"bootstrap_slow": "bootstrap_amnesia", "bootstrap_error": "bootstrap_crash"}
"""In ``draw_faults``, each key begins when the fault that is its value has restarted the server.

Ranks cache their routes, so a fault of the server's responses meets no request in steady state.
"""

MOMENTS: Final = ("at_s", "after_s")
"""The parameters that are times and not strengths. They are always drawn from their whole range."""

Part = tuple[float, float]
"""A part of a range, as the shares of the range at which it starts and ends."""

WHOLE: Final[Part] = (0.0, 1.0)


def draw_faults(rng: random.Random, topology: Topology, until_s: float) -> list[Fault]:
    """Draw one fault of every kind, each somewhere in [0, until_s)."""
    faults = {kind.name: draw_fault(rng, kind, topology, until_s) for kind in drawable(topology)}
    for name, restart_name in AFTER_RESTART.items():
        restart = faults[restart_name]
        restarted_s = round(restart.at_s + restart.for_s, 4)
        if restarted_s <= until_s * LATEST_START:
            faults[name] = replace(faults[name], target=restart.target, at_s=restarted_s)
    return list(faults.values())


def drawable(topology: Topology) -> list[Kind]:
    """Return the kinds that a seed draws from in this cluster."""
    # A direct engine has no scheduler to pause, and a batch scheduler makes no call early.
    impossible_effect = "pause_activity" if topology.scheduler == "direct" else "call_early"
    return [kind for kind in kinds().values() if kind.effect != impossible_effect]


def hunted(topology: Topology, has_mechanisms: bool) -> list[Kind]:
    """Return the kinds that a hunt draws from, in a cluster that may allow optional mechanisms."""
    further = [
        replace(kind, draw=kind.hunt)
        for kind in table().values()
        if kind.hunt and (has_mechanisms or kind.name not in engine_kinds())
    ]
    return drawable(topology) + further


def draw_fault(
    rng: random.Random, kind: Kind, topology: Topology, until_s: float, part: Part = WHOLE
) -> Fault:
    """Draw one fault of a kind, somewhere in [0, until_s).

    part: its strengths come from this part of the ranges that the kind declares.
    """
    drawn = {}
    for name, declared in kind.draw.items():
        if name != "target":
            drawn[name] = _draw_value(rng, declared, topology, WHOLE if name in MOMENTS else part)
    target = _draw_target(rng, kind.draw["target"], topology)
    parameters = {name: drawn.get(name, default) for name, default in kind.parameters.items()}
    if parameters.get("peer") == REQUIRED:
        target, parameters["peer"] = _draw_link(rng, topology)
    random_start_s = round(rng.uniform(1.0, until_s * LATEST_START), 3)
    return Fault(
        id=kind.name,
        kind=kind,
        target=target,
        at_s=drawn.get("at_s", random_start_s),
        for_s=drawn["for_s"],
        parameters=parameters,
        is_drawn=True,
    )


def aimed(rng: random.Random, fault: Fault, arrival_s: float) -> Fault:
    """Return a drawn fault that meets the request which arrives at this time.

    Among a few short requests, a fault at a random time would nearly always miss.
    """
    if "at_s" in fault.kind.draw:
        return fault
    parameters = dict(fault.parameters)
    if "share" in fault.kind.draw:
        parameters["share"] = 1.0
    if "after_s" in fault.kind.draw:
        parameters["after_s"] = round(rng.uniform(0.0, AIMED_WITHIN_S), 4)
    # Only a peer that is already known can be suspected. The others must see the request arrive.
    offset_s = AIMED_WITHIN_S if fault.kind.name == "false_suspicion" else -AIMED_WITHIN_S
    return replace(fault, at_s=round(max(arrival_s + offset_s, 0.0), 3), parameters=parameters)


def prolonged(rng: random.Random, fault: Fault, until_s: float) -> Fault:
    """Return the fault with a longer duration, which ends at ``until_s`` at the latest.

    Each order of magnitude is equally likely, so that it can outlast any timer.
    """
    factor_max = max(1.0, (until_s - fault.at_s) / fault.for_s)
    factor = factor_max ** rng.random()
    return replace(fault, for_s=round(fault.for_s * factor, 4))


def _draw_value(rng: random.Random, declared: Any, topology: Topology, part: Part) -> Any:
    """Draw a parameter that is declared as "stage", as a range [low, high], or as a constant."""
    if declared == "stage":
        return rng.randrange(topology.prefill.sizes.pp)
    if not isinstance(declared, list):
        return declared
    low, high = declared
    if part != WHOLE and low < 0 < high:
        # In a range that spans zero, the sign is drawn and ``part`` selects the magnitude.
        low = 0.0
        high = rng.choice(declared)
    start = low + (high - low) * part[0]
    end = low + (high - low) * part[1]
    if isinstance(low, int):
        return rng.randint(math.floor(start), math.ceil(end))
    return round(rng.uniform(start, end), 4)


def _draw_link(rng: random.Random, topology: Topology) -> tuple[str, str]:
    """Draw a prefill engine and a decode engine."""
    prefill = f"P{rng.randrange(topology.prefill.count)}"
    decode = f"D{rng.randrange(topology.decode.count)}"
    return prefill, decode


def _draw_target(rng: random.Random, target_class: str, topology: Topology) -> str:
    prefill, decode = _draw_link(rng, topology)
    candidates = {
        "server": [NodeName.parse(prefill).bootstrap_server],
        "prefill_engine": [prefill],
        "decode_engine": [decode],
        "any_engine": [prefill, decode],
        "prefill_rank": [rank for rank in topology.ranks if NodeName.parse(rank).is_prefill],
        "decode_rank": [rank for rank in topology.ranks if NodeName.parse(rank).is_decode],
        "any_rank": topology.ranks,
        "router": ["R"],
        "everyone": ["*"],
        "link": [prefill],
    }
    return rng.choice(candidates[target_class])
