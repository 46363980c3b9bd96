"""Says which parts of a scenario real processes cannot run, or run only in part."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final

from kvpoll.sim.inputs.faults import Fault
from kvpoll.sim.inputs.scenario import Scenario
from kvpoll.sim.inputs.topology import TRANSPORTS, WITHOUT_AGENTS, Topology
from kvpoll.sim.outcomes.unapplied import GUARANTEES, changed_keys
from kvpoll.spec.adapters import ADAPTERS
from kvpoll.spec.node_name import NodeName
from kvpoll.spec.trace import engine_of

KV_PAGES_MAX: Final = 2048

BETWEEN_RANKS: Final = ("sever", "delay_messages", "duplicate_messages", "slow_link")
"""These effects act inside a rank, on what it exchanges with other ranks."""


def require_topology(scenario: Scenario) -> None:
    """Raise BadInput unless real processes can form the scenario's cluster."""
    error = scenario.source.error
    topology = scenario.topology
    if scenario.order:
        raise error(("order",), "only the simulator can follow an `order`; remove --real")
    for side, shape in (("prefill", topology.prefill), ("decode", topology.decode)):
        if shape.sizes.cp > 1:
            problem = "--real does not support context parallelism; use cp = 1"
            raise error(("topology", side, "cp"), problem)
    if topology.decode.sizes.pp > 1:
        problem = "--real does not support decode pipelines; use pp = 1"
        raise error(("topology", "decode", "pp"), problem)
    if topology.scheduler != "batch":
        raise error(("topology",), "--real runs the batch scheduler; remove scheduler")
    if topology.fails_over:
        problem = "only the simulated router fails over; remove --real"
        raise error(("topology", "fails_over"), problem)
    if not topology.has_digest:
        problem = "only simulated engines have this setting; remove --real"
        raise error(("topology", "has_digest"), problem)


def require_faults(scenario: Scenario, faults: Sequence[Fault]) -> None:
    """Raise BadInput unless each fault can be injected into real processes."""
    error = scenario.source.error
    unsupported = {  # The name of a kind of fault, and the index of its last use.
        fault.kind.name: index
        for index, fault in enumerate(faults)
        if "real" not in fault.kind.tools
    }
    if unsupported:
        problem = f"{', '.join(sorted(unsupported))} cannot be injected into real processes"
        remedy = "remove them, or pass --faults none"
        raise error(("fault", min(unsupported.values())), f"{problem}; {remedy}")
    for index, fault in enumerate(faults):
        trigger_node = fault.trigger.get("node", "") if fault.trigger else ""
        if trigger_node.startswith("B"):
            problem = (
                "with --real a fault cannot be triggered by a bootstrap server event; use at_s"
            )
            raise error(("fault", index, "trigger"), problem)
        if node := out_of_reach(fault):
            problem = f"with --real, {fault.kind.name} cannot act on {node}"
            raise error(("fault", index), f"{problem}; name an engine or a rank, or remove --real")


def out_of_reach(fault: Fault) -> str | None:
    """Return a node that the fault names, and on which only the simulator can inject it."""
    if fault.kind.effect == "pause" and fault.target in ("R", "*"):
        return fault.target
    if fault.kind.effect in BETWEEN_RANKS:
        for node in (fault.target, fault.peer):
            if node == "R" or NodeName.parse(node).is_bootstrap:
                return node
    return None


def _has_guarantees_of(topology: Topology, transport: str) -> bool:
    """Return whether the topology describes a transport that behaves like this real one."""
    preset = WITHOUT_AGENTS | TRANSPORTS.get(transport, {})
    return all(getattr(topology, key) == value for key, value in preset.items())


def default_transport(topology: Topology) -> str:
    """Return the real transport that the topology describes, or else its adapter's, or shm."""
    for transport in ("shm", "tcp"):
        if _has_guarantees_of(topology, transport):
            return transport
    return ADAPTERS[topology.adapter].transport if topology.adapter else "shm"


def caveats(scenario: Scenario, faults: Sequence[Fault], transport: str) -> Iterator[str]:
    """Describe what real processes do in another way than the scenario asks."""
    topology = scenario.topology
    changed = changed_keys(scenario)
    if set(changed) & set(GUARANTEES) and not _has_guarantees_of(topology, transport):
        yield f"--real used {transport}, not the transport of [topology]; it has only shm and tcp"
    for side, shape in (("prefill", topology.prefill), ("decode", topology.decode)):
        if f"{side}.kv_pages" in changed and shape.kv_pages > KV_PAGES_MAX:
            yield f"--real gives a rank at most {KV_PAGES_MAX:,} pages; lower {side}.kv_pages"
    for fault in faults:
        engine = engine_of(fault.target)
        if fault.kind.effect == "pause" and fault.target != engine:
            yield (
                f"--real paused all of {engine}, whose ranks share a process; "
                f"only the simulator pauses {fault.target} alone"
            )
