"""Faults as data: the kinds in ``spec/faults.toml``, the entries of a schedule, and how a seed
draws them.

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

from kvpoll.sim.inputs.topology import Topology
from kvpoll.spec import fault_traits
from kvpoll.spec.node_name import NodeName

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
"""The type of each parameter that is not a non-negative number."""

FOR_EVER_S: Final = 1e9
"""The duration of a fault without ``for_s``. Such a fault ends with the fault phase."""

ACTIVITIES: Final = ("scheduler", "listener", "transfer")
"""What can be paused in a process while the rest of it runs."""


CONSULTED: Final = "consulted"
"""The effect of a fault that does nothing by itself: one of the optional mechanisms checks whether
it is active.
"""

TOOLS: Final = {
    "run": "run",
    "explore": "explore",
    "real": "run --real",
    "engine": "run --engine",
    "fuzz": "fuzz",
}
"""The commands that inject faults, by their name in the table."""

FAULTS_PATH = fault_traits.FAULTS_PATH

TARGETS: Final = {
    "server": (("bootstrap",), "a bootstrap server (B0)"),
    "the_router": (("router",), "the router (R)"),
    "any_engine": (("prefill", "decode"), "an engine or rank (P0, D0)"),
    "any_node": (("prefill", "decode", "*"), "an engine or rank (P0, D0)"),
    "any_sender": (
        ("prefill", "decode", "router", "*"),
        "an engine, a rank or the router (P0, D0, R)",
    ),
    "prefill_engine": (("prefill", "router"), "a prefill node (P0)"),
    "prefill_rank": (("prefill", "*"), "a prefill node (P0)"),
    "decode_node": (("decode", "*"), "a decode node (D0)"),
}
"""Each limited class of targets: the roles that it allows, or "*", and its name in errors."""

ACTIVITY_TARGETS: Final = {"scheduler": "any_engine", "transfer": "prefill_rank"}
"""The class of targets for each activity that not every node has."""
FUZZ_KEYS: Final = ("alias", "step", "simpler", "link")


class Need(NamedTuple):
    """Describes something without which a fault cannot happen.

    text: its name in errors.
    is_met: checks a scenario, given its topology and its number of requests.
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

    says: its description.
    effect: a key of ``sim.simulator.effects.EFFECTS``, or ``CONSULTED``.
    parameters: name -> default, or "required".
    severs: it makes its target unreachable.
    draw: the targets and ranges from which a seed draws it.
    tools: those of ``TOOLS`` that can inject it.
    fuzz: its properties in the fuzzer, by ``FUZZ_KEYS``.
    traits: its properties among those that the table's ``[trait]`` explains.
    targets: the key in ``TARGETS`` of its valid targets, if ``draw`` does not imply it.
    needs: the key in ``NEEDS`` of what a scenario must have for it, if anything.
    strike: the sender's fact that shows which requests it has hit, if there is one.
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
    strike: str = ""

    def target_problem(self, target: str, activity: str) -> str | None:
        """Return why this kind cannot act on a node, or None if it can."""
        usual = self.targets or self.draw.get("target", "any_node")
        targets = ACTIVITY_TARGETS.get(activity, usual)
        if targets not in TARGETS:
            return None
        roles, description = TARGETS[targets]
        if (NodeName.parse(target).role or target) in roles:
            return None
        return f"fault {self.name!r} needs {description} as its target, got {target!r}"

    @property
    def forms(self) -> dict[str, type]:
        """The type of each parameter, for ``Source.require_forms``."""
        return {
            name: bool if isinstance(default, bool) else FORMS.get(name, float)
            for name, default in self.parameters.items()
        }


@dataclass(frozen=True)
class Fault:
    """One fault of a schedule. ``trigger`` is a pattern of trace-event fields; ``at_s`` then counts
    from the match.
    """

    id: str
    kind: Kind
    target: str
    at_s: float
    for_s: float
    parameters: Mapping[str, Any]
    trigger: Mapping[str, Any] | None = None

    @property
    def peer(self) -> str:
        """The other end of the links that it cuts; "*" if it is not limited to some."""
        return str(self.parameters.get("peer", "*"))

    @property
    def pauses_scheduler(self) -> bool:
        """Is it ``scheduler_pause``, or the same thing written as an ``activity_pause``?"""
        return (
            self.kind.effect == "pause_activity"
            and self.parameters.get("activity", "scheduler") == "scheduler"
        )


@functools.lru_cache(maxsize=1)
def table() -> dict[str, Kind]:
    """The fault kinds of all tools, by name."""
    source = fault_traits.read_faults(FAULTS_PATH)
    keys = [attribute.name for attribute in fields(Kind) if attribute.name != "name"]
    found = {}
    for name, entry in source.data["fault"].items():
        source.require_known(("fault", name), entry, keys, "key")
        source.require_known(("fault", name, "tools"), entry["tools"], TOOLS, "tool")
        source.require_known(("fault", name, "fuzz"), entry.get("fuzz", ()), FUZZ_KEYS, "key")
        if "targets" in entry:
            source.require_known(("fault", name, "targets"), [entry["targets"]], TARGETS, "target")
        if "needs" in entry:
            source.require_known(("fault", name, "needs"), [entry["needs"]], NEEDS, "need")
        found[name] = Kind(name, **{"effect": CONSULTED, "parameters": {}, **entry})
    return found


def require_effects(implemented: Container[str]) -> None:
    """Raise BadInput if the table names an effect that has no handler."""
    source = fault_traits.read_faults(FAULTS_PATH)
    for name, entry in source.data["fault"].items():
        if "effect" in entry and entry["effect"] not in implemented:
            raise source.error(("fault", name, "effect"), f"unknown effect {entry['effect']!r}")


@functools.lru_cache(maxsize=1)
def kinds() -> dict[str, Kind]:
    """The fault kinds that every simulated cluster supports, and that a seed can draw."""
    return {name: kind for name, kind in table().items() if kind.draw}


@functools.lru_cache(maxsize=1)
def engine_kinds() -> dict[str, Kind]:
    """The faults that only the optional mechanisms of the simulator can inject. None is
    ever drawn.
    """
    return {name: kind for name, kind in table().items() if "run" in kind.tools and not kind.draw}


# ---------------------------------------------------------------------------------- drawn by a seed

LATEST_START: Final = 0.95
"""A drawn fault begins within this share of the time for faults."""

AFTER_RESTART: Final = {"bootstrap_slow": "bootstrap_amnesia", "bootstrap_error": "bootstrap_crash"}
"""Among one fault of every kind, each of these begins when the other has restarted the server."""


def draw_faults(rng: random.Random, topology: Topology, until_s: float) -> list[Fault]:
    """One fault of every kind, each somewhere in [0, until_s) with drawn strength."""
    faults = {kind.name: draw_fault(rng, kind, topology, until_s) for kind in drawable(topology)}
    # Ranks cache their routes, so a fault of a server's responses meets no request in steady state.
    for name, restart_name in AFTER_RESTART.items():
        restart = faults[restart_name]
        back_s = round(restart.at_s + restart.for_s, 4)
        if back_s <= until_s * LATEST_START:
            faults[name] = replace(faults[name], target=restart.target, at_s=back_s)
    return list(faults.values())


def drawable(topology: Topology) -> list[Kind]:
    """The kinds that a seed draws from in this cluster."""
    impossible = "pause_activity" if topology.scheduler == "direct" else "call_early"
    return [kind for kind in kinds().values() if kind.draw and kind.effect != impossible]


MOMENTS: Final = ("at_s", "after_s")
"""The parameters that are times and not strengths. They are always drawn from their whole range."""

WHOLE: Final = (0.0, 1.0)


def draw_fault(
    rng: random.Random,
    kind: Kind,
    topology: Topology,
    until_s: float,
    part: tuple[float, float] = WHOLE,
) -> Fault:
    """One fault of a kind, somewhere in [0, until_s), with values from this part of the ranges that
    it declares.
    """
    values = {
        name: _value(rng, value, topology, WHOLE if name in MOMENTS else part)
        for name, value in kind.draw.items()
        if name != "target"
    }
    target = _target(rng, kind.draw["target"], topology)
    parameters = {name: values.get(name, default) for name, default in kind.parameters.items()}
    if "peer" in parameters and parameters["peer"] == "required":
        target, parameters["peer"] = _link(rng, topology)
    at_s = values.get("at_s", round(rng.uniform(1.0, until_s * LATEST_START), 3))
    return Fault(kind.name, kind, target, at_s, values["for_s"], parameters)


def prolonged(rng: random.Random, fault: Fault, until_s: float) -> Fault:
    """The same fault, lasting up to ``until_s``. Each order of magnitude is as likely, so it can
    outlast any timer.
    """
    factor = max(1.0, (until_s - fault.at_s) / fault.for_s) ** rng.random()
    return replace(fault, for_s=round(fault.for_s * factor, 4))


def _value(rng: random.Random, value: Any, topology: Topology, part: tuple[float, float]) -> Any:
    """Draw a parameter. In a range that spans zero, the sign is drawn and ``part`` selects the
    magnitude.
    """
    if value == "stage":
        return rng.randrange(topology.prefill.sizes.pp)
    if not isinstance(value, list):
        return value
    low, high = (0.0, rng.choice(value)) if part != WHOLE and value[0] < 0 < value[1] else value
    start, end = (low + (high - low) * edge for edge in part)
    is_whole = isinstance(low, int)
    return (
        rng.randint(math.floor(start), math.ceil(end))
        if is_whole
        else round(rng.uniform(start, end), 4)
    )


def _link(rng: random.Random, topology: Topology) -> tuple[str, str]:
    return f"P{rng.randrange(topology.prefill.count)}", f"D{rng.randrange(topology.decode.count)}"


def _target(rng: random.Random, what: str, topology: Topology) -> str:
    prefill, decode = _link(rng, topology)
    choices = {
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
    return rng.choice(choices[what])
