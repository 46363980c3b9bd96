"""Runs a scenario on two real engine servers: checks that they can run it, starts them, and
validates their traces.
"""

from __future__ import annotations

import asyncio
import contextlib
import re
from collections.abc import Callable, Iterator, Sequence
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Final

from kvpoll.harness.incident import MOMENT, SIDES, Incident, Inside, Result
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
    "mooncake": "mooncake-transfer-engine-non-cuda==0.3.13.post1",
}
"""What pip installs for a connector that is not kvpoll, by the module that it brings."""


ENGINES: Final = {"vllm": "VLLMPair", "sglang": "SGLangPair"}


STAGEABLE: Final = frozenset(table()[name].effect for name in kinds_with("from_outside"))
"""The fault effects that can be injected from outside the servers."""


INSIDE: Final = (
    frozenset(kind.effect for kind in table().values() if "engine" in kind.tools) - STAGEABLE
)
"""The fault effects that need kvpoll's endpoints inside the servers."""


def check(scenario: Scenario, faults: Sequence[Fault], made: type[Pair], connector: str) -> None:
    """Raise BadInput unless this scenario can run on two servers."""
    is_ours, source = connector == made.CONNECTORS[0], scenario.source
    if scenario.order:
        raise source.error(("order",), "only the simulator can follow an `order`; remove --engine")
    if any(arrival.room for arrival in scenario.requests or ()) and connector in made.ROOMLESS:
        told = f"requests cannot set a room number with the {connector} connector"
        raise source.error(("workload", "requests"), told)
    for side, shape in (
        ("prefill", scenario.topology.prefill),
        ("decode", scenario.topology.decode),
    ):
        if shape.count > 1 or (
            shape.sizes != Sizes() and _arguments(made, scenario.topology) is None
        ):
            told = (
                f"{side} has several engines or ranks; --engine runs one engine on each side, "
                "and only SGLang with"
            )
            raise source.error(("topology", side), f"{told} several ranks (TP, and DP or PP)")
    for index, fault in enumerate(faults):
        effect, sided = fault.kind.effect, fault.parameters.get("side", "client") != "client"
        why = (
            "--engine does not support it"
            if effect not in STAGEABLE | INSIDE
            else f"the {connector} connector has no fault hooks"
            if effect not in STAGEABLE and not is_ours
            else "this engine cannot abort a request on one side only"
            if sided and not made.CAN_ABORT
            else None
        )
        if node := out_of_reach(fault):
            why = f"only the simulator can apply it to {node}"
        if why is not None:
            told = f"cannot inject fault {fault.kind.name!r}: {why}"
            raise source.error(("fault", index), f"{told}; remove it, or pass --faults none")
        is_of_server = effect in ("server_slow", "process_down")
        is_hooked = is_ours and made.CAN_DISTURB_BOOTSTRAP and is_of_server
        if (
            effect in ("process_down", "pause", "server_slow")
            and fault.target not in SIDES
            and not is_hooked
        ):
            raise source.error(
                ("fault", index),
                f"{fault.target} runs inside the prefill process here; target P0 instead",
            )
        if fault.trigger not in (None, MOMENT) and not (
            is_ours and fault.trigger.get("node") in SIDES
        ):
            told = f"with the {connector} connector a fault cannot be triggered by {fault.trigger}"
            raise source.error(("fault", index), f"{told}; use {MOMENT}, or at_s")


def _arguments(made: type[Pair], topology: Topology) -> dict[str, list[str]] | None:
    return made.arguments_for(topology.prefill.sizes, topology.decode.sizes, topology.load_balance)


def pair_class(engine: str) -> type[Pair]:
    """The class that starts an engine's servers. Raises BadInput if the engine is not installed."""
    if find_spec(engine) is None:
        raise BadInput(
            f"--engine {engine}: not installed in this environment; in a checkout, run "
            f"`make .venv-{engine}/.installed` and use .venv-{engine}/bin/kvpoll"
        )
    made: type[Pair] = getattr(import_module(f"kvpoll.harness.servers.{engine}"), ENGINES[engine])
    return made


@contextlib.contextmanager
def serving(
    engine: str,
    connector: str,
    folder: Path,
    tell: Callable[[str], None],
    topology: Topology | None = None,
) -> Iterator[tuple[Pair, Inside | None]]:
    """Run two servers with a tiny model until the block ends, and yield them with the channel to
    their endpoints.

    Raises BadInput if they do not start.
    """
    made: Any = pair_class(engine)
    if connector not in made.CONNECTORS:
        raise BadInput(f"--connector {connector}: {engine} supports {', '.join(made.CONNECTORS)}")
    if connector in PACKAGES and find_spec(connector) is None:
        raise BadInput(f"--connector {connector}: not installed; pip install {PACKAGES[connector]}")
    model = folder / "model"
    if not model.exists():
        tell("building a tiny model")
        import_module("kvpoll.harness.servers.model").make(model)
    tell("starting the servers")
    inside = Inside() if connector == made.CONNECTORS[0] else None
    options = {} if inside is None else {"stage": inside.plane.endpoint}
    pair = made(
        model, folder, connector, options, arguments=topology and _arguments(made, topology)
    )
    try:
        pair.wait_ready(tell)
        yield pair, inside
    except RuntimeError as error:
        raise BadInput(str(error)) from None
    finally:
        pair.close()
        if inside is not None:
            inside.plane.close()


def stage(
    pair: Pair, prepared: Prepared, seed: int, result: Result, inside: Inside | None = None
) -> None:
    """Run one scenario on two running servers, and fill in ``result`` along the way."""
    scenario, faults = prepared.scenario, prepared.faults(seed)
    check(scenario, faults, type(pair), result.connector)
    incident = Incident(pair, scenario, faults, seed, inside)
    arrivals = prepared.arrivals
    if arrivals is None:
        arrivals = scenario.workload(incident.random("workload"), scenario.timing.hostile_s)
    asyncio.run(incident.play(arrivals, result))
    if inside is not None:
        paths = sorted(pair.folder.glob("*.jsonl"))
        result.broken = broken(paths, prepared.protocol)
        result.marks = sorted(
            {mark for path in paths for mark in MARK.findall(path.read_text(encoding="utf-8"))}
        )


def broken(paths: Sequence[Path], protocol: Protocol) -> list[str]:
    """Validate the traces of both sides: the steps that the reference does not allow, and the
    invariants violated.

    The adapters set their own timeouts, which the traces name with their profile. The invariants'
    bounds follow them.
    """
    traces = [Trace(str(path)) for path in paths]
    label = next(
        (str(each.header["profile"]) for each in traces if "profile" in each.header), REFERENCE
    )
    verdict = judge(Traces(traces), protocol, protocol.profile(label))
    found = [f"{name}: {each.violated.text}" for name, each in sorted(verdict.broken.items())]
    return found + (
        [] if verdict.first is None else [f"{verdict.trace}:{verdict.line}: {verdict.first.event}"]
    )
