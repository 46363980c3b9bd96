"""Checks that two real servers can run a scenario, starts them, and validates their traces."""

from __future__ import annotations

import asyncio
import contextlib
import re
from collections.abc import Callable, Collection, Iterator, Sequence
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Final

from kvpoll.harness.incident import MOMENT, SIDES, EndpointChannel, Incident
from kvpoll.harness.incident_result import Result
from kvpoll.harness.real_limits import out_of_reach
from kvpoll.harness.servers.server import Pair
from kvpoll.judge import Trace, Traces, judge
from kvpoll.sim.campaigns.plan import Prepared
from kvpoll.sim.inputs.faults import Fault, table
from kvpoll.sim.inputs.scenario import Scenario
from kvpoll.sim.inputs.topology import Topology
from kvpoll.spec.fault_traits import kinds_with
from kvpoll.spec.protocol import REFERENCE, Protocol
from kvpoll.spec.source import BadInput
from kvpoll.statemachine.mapping import Sizes

MARK: Final = re.compile(r'"mark": ?"(\w+)"')

PACKAGES: Final = {
    "nixl": "nixl-cu12==1.5.1, and nixl==1.5.1 with --no-deps",
    "mooncake": "mooncake-transfer-engine-non-cuda==0.3.15",
}
"""What pip installs for a connector that is not kvpoll, by the module that it brings."""


ENGINES: Final = {"vllm": "VLLMPair", "sglang": "SGLangPair"}


OUTSIDE_EFFECTS: Final = frozenset(table()[name].effect for name in kinds_with("from_outside"))
"""The fault effects that can be injected from outside the servers."""


INSIDE_EFFECTS: Final = (
    frozenset(kind.effect for kind in table().values() if "engine" in kind.tools) - OUTSIDE_EFFECTS
)
"""The fault effects that need kvpoll's endpoints inside the servers."""


def check(
    scenario: Scenario, faults: Sequence[Fault], pair_type: type[Pair], connector: str
) -> None:
    """Raise BadInput unless this scenario can run on two servers."""
    error = scenario.source.error
    topology = scenario.topology
    if scenario.order:
        raise error(("order",), "only the simulator can follow an `order`; remove --engine")
    has_rooms = any(arrival.room for arrival in scenario.requests or ())
    if has_rooms and connector in pair_type.ROOMLESS:
        problem = f"requests cannot set a room number with the {connector} connector"
        raise error(("workload", "requests"), problem)
    for side, shape in (("prefill", topology.prefill), ("decode", topology.decode)):
        has_unsupported_ranks = shape.sizes != Sizes() and _arguments(pair_type, topology) is None
        if shape.count > 1 or has_unsupported_ranks:
            raise error(
                ("topology", side),
                f"{side} has several engines or ranks; --engine runs one engine on each side, "
                "and only SGLang with several ranks (TP, and DP or PP)",
            )
    for index, fault in enumerate(faults):
        if problem := _fault_problem(fault, pair_type, connector):
            raise error(("fault", index), problem)


def _fault_problem(fault: Fault, pair_type: type[Pair], connector: str) -> str:
    """Return why a fault's kind, target or trigger does not suit these servers, or ""."""
    if reason := _why_not_injectable(fault, pair_type, connector):
        remedy = "remove it, or pass --faults none"
        return f"cannot inject fault {fault.kind.name!r}: {reason}; {remedy}"

    is_kvpoll = connector == pair_type.CONNECTORS[0]
    unreachable_effects = ["pause"]
    if not (is_kvpoll and pair_type.CAN_DISTURB_BOOTSTRAP):
        unreachable_effects += ["process_down", "server_slow"]
    if fault.target not in SIDES and fault.kind.effect in unreachable_effects:
        return f"{fault.target} runs inside the prefill process here; target P0 instead"

    if fault.trigger is None or fault.trigger == MOMENT:
        return ""
    if is_kvpoll and fault.trigger.get("node") in SIDES:
        return ""
    problem = f"with the {connector} connector a fault cannot be triggered by {fault.trigger}"
    return f"{problem}; use {MOMENT}, or at_s"


def _why_not_injectable(fault: Fault, pair_type: type[Pair], connector: str) -> str:
    effect = fault.kind.effect
    if node := out_of_reach(fault):
        return f"only the simulator can apply it to {node}"
    if effect not in OUTSIDE_EFFECTS | INSIDE_EFFECTS:
        return "--engine does not support it"
    if effect in INSIDE_EFFECTS and connector != pair_type.CONNECTORS[0]:
        return f"the {connector} connector has no fault hooks"
    if fault.parameters.get("side", "client") != "client" and not pair_type.CAN_ABORT:
        return "this engine cannot abort a request on one side only"
    return ""


def _arguments(pair_type: type[Pair], topology: Topology) -> dict[str, list[str]] | None:
    return pair_type.arguments_for(
        topology.prefill.sizes, topology.decode.sizes, topology.load_balance
    )


def pair_class(engine: str) -> type[Pair]:
    """The class that starts an engine's servers. Raises BadInput if the engine is not installed."""
    if find_spec(engine) is None:
        raise BadInput(
            f"--engine {engine}: not installed in this environment; in a checkout, run "
            f"`make .venv-{engine}/.installed` and use .venv-{engine}/bin/kvpoll"
        )
    pair_type: type[Pair] = getattr(
        import_module(f"kvpoll.harness.servers.{engine}"), ENGINES[engine]
    )
    return pair_type


@contextlib.contextmanager
def serving(
    engine: str,
    connector: str,
    folder: Path,
    report: Callable[[str], None],
    topology: Topology | None = None,
    rust: Collection[str] = (),
) -> Iterator[tuple[Pair, EndpointChannel | None]]:
    """Run two servers with a tiny model until the block ends. Raises BadInput if they do not start.

    Yields them with the channel to their endpoints, which is None unless the connector is kvpoll.

    rust: which of "prefill" and "decode" run behind the engine's Rust frontend.
    """
    pair_type: Any = pair_class(engine)
    if connector not in pair_type.CONNECTORS:
        raise BadInput(
            f"--connector {connector}: {engine} supports {', '.join(pair_type.CONNECTORS)}"
        )
    if connector in PACKAGES and find_spec(connector) is None:
        raise BadInput(f"--connector {connector}: not installed; pip install {PACKAGES[connector]}")
    model = folder / "model"
    if not model.exists():
        report("building a tiny model")
        import_module("kvpoll.harness.servers.model").make(model)
    report("starting the servers")
    inside = EndpointChannel() if connector == pair_type.CONNECTORS[0] else None
    options = {} if inside is None else {"stage": inside.plane.endpoint}
    arguments = None if topology is None else _arguments(pair_type, topology)
    pair = pair_type(model, folder, connector, options, arguments=arguments, rust=rust)
    try:
        pair.wait_ready(report)
        yield pair, inside
    except RuntimeError as error:
        raise BadInput(str(error)) from None
    finally:
        pair.close()
        if inside is not None:
            inside.plane.close()


def stage(
    pair: Pair, prepared: Prepared, seed: int, result: Result, inside: EndpointChannel | None = None
) -> None:
    """Run one scenario on two running servers, and fill in ``result`` along the way."""
    scenario = prepared.scenario
    faults = prepared.faults(seed)
    check(scenario, faults, type(pair), result.connector)
    incident = Incident(pair, scenario, faults, seed, inside)
    arrivals = prepared.arrivals
    if arrivals is None:
        arrivals = scenario.workload(incident.random("workload"), scenario.timing.hostile_s)
    asyncio.run(incident.play(arrivals, result))
    if inside is not None:
        paths = sorted(pair.folder.glob("*.jsonl"))
        result.broken = _violations(paths, prepared.protocol)
        texts = [path.read_text(encoding="utf-8") for path in paths]
        result.marks = sorted({mark for text in texts for mark in MARK.findall(text)})


def _violations(paths: Sequence[Path], protocol: Protocol) -> list[str]:
    """Describe the violated invariants, and the first step that the profile does not explain.

    The adapters set their own timeouts, which the traces name with their profile. The invariants'
    bounds follow them.
    """
    traces = [Trace(str(path)) for path in paths]
    labels = [str(trace.header["profile"]) for trace in traces if "profile" in trace.header]
    profile = protocol.profile(labels[0] if labels else REFERENCE)
    verdict = judge(Traces(traces), protocol, profile)
    problems = [f"{name}: {found.violated.text}" for name, found in sorted(verdict.broken.items())]
    if verdict.first is not None:
        problems.append(f"{verdict.trace}:{verdict.line}: {verdict.first.event}")
    return problems
