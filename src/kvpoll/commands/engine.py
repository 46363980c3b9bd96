"""``kvpoll run FILE --engine NAME``: what can be staged on two real servers, their lives, and what is shown of it."""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import signal
import tempfile
from collections.abc import Callable, Iterator, Sequence
from dataclasses import asdict
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from statistics import median
from typing import Any, Final

from kvpoll.commands.incident import LOOKS_S, MOMENT, SIDES, Incident, Inside, Result
from kvpoll.commands.plan import Prepared
from kvpoll.commands.screen import HOLDS, VIOLATED, Screen, hearing, seconds
from kvpoll.engines.servers.server import Pair
from kvpoll.judge import Trace, Traces, judge
from kvpoll.sim.faults import Fault
from kvpoll.sim.scenario import Scenario
from kvpoll.spec.protocol import REFERENCE, Protocol
from kvpoll.spec.source import BadInput

PACKAGES: Final = {
    "nixl": "nixl-cu12==1.5.1, and nixl==1.5.1 with --no-deps",
    "mooncake": "mooncake-transfer-engine-non-cuda==0.3.13.post1",
}
"""What pip installs for a connector that is not kvpoll, by the module that it brings."""

SHOWN: Final = 30
"""So many requests are shown one by one."""

ENGINES: Final = {"vllm": "VLLMPair", "sglang": "SGLangPair"}
STAGEABLE: Final = frozenset({"process_down", "pause", "abort_requests", "reuse_rooms"})
"""Effects of faults that can be staged from outside."""

INSIDE: Final = frozenset({"delay_messages", "duplicate_messages", "sever", "strike_writes", "slow_link"})
"""Effects that kvpoll's own endpoints can have."""


def check(scenario: Scenario, faults: Sequence[Fault], made: type[Pair], connector: str) -> None:
    """Can this be staged on two servers? Raises BadInput."""
    is_ours, source = connector == made.CONNECTORS[0], scenario.source
    if scenario.order:
        raise source.error(("order",), "only the simulator can follow an `order`; remove --engine")
    if any(arrival.room for arrival in scenario.requests or ()) and connector in made.ROOMLESS:
        told = f"requests cannot set a room number with the {connector} connector"
        raise source.error(("workload", "requests"), told)
    for side, shape in (("prefill", scenario.topology.prefill), ("decode", scenario.topology.decode)):
        if (shape.count, *shape.sizes) != (1, 1, 1, 1, 1):
            told = f"{side} has several engines or ranks; --engine runs one engine with one rank on each side"
            raise source.error(("topology", side), told)
    for index, fault in enumerate(faults):
        effect, sided = fault.kind.effect, fault.parameters.get("side", "client") != "client"
        why = (
            "--engine does not support it" if effect not in STAGEABLE | INSIDE
            else f"the {connector} connector has no fault hooks" if effect not in STAGEABLE and not is_ours
            else "this engine cannot abort a request on one side only" if sided and not made.CAN_ABORT
            else None
        )  # fmt: skip
        if why is not None:
            told = f"cannot inject fault {fault.kind.name!r}: {why}"
            raise source.error(("fault", index), f"{told}; remove it, or pass --faults none")
        if effect in ("process_down", "pause") and fault.target not in SIDES:
            raise source.error(
                ("fault", index), f"{fault.target} runs inside the prefill process here; target P0 instead"
            )
        if fault.trigger not in (None, MOMENT) and not (is_ours and fault.trigger.get("node") in SIDES):
            told = f"with the {connector} connector a fault cannot be triggered by {fault.trigger}"
            raise source.error(("fault", index), f"{told}; use {MOMENT}, or at_s")


def pair_class(engine: str) -> type[Pair]:
    """What starts the servers of an engine. Raises BadInput where it is not installed."""
    if find_spec(engine) is None:
        raise BadInput(
            f"--engine {engine}: not installed in this environment; in a checkout, run "
            f"`make .venv-{engine}/.installed` and use .venv-{engine}/bin/kvpoll"
        )
    made: type[Pair] = getattr(import_module(f"kvpoll.engines.servers.{engine}"), ENGINES[engine])
    return made


@contextlib.contextmanager
def serving(
    engine: str, connector: str, folder: Path, tell: Callable[[str], None]
) -> Iterator[tuple[Pair, Inside | None]]:
    """Two servers with a tiny model, and the way into them, until the end of the body. Raises BadInput when they do not
    start.
    """
    made: Any = pair_class(engine)
    if connector not in made.CONNECTORS:
        raise BadInput(f"--connector {connector}: {engine} supports {', '.join(made.CONNECTORS)}")
    if connector in PACKAGES and find_spec(connector) is None:
        raise BadInput(f"--connector {connector}: not installed; pip install {PACKAGES[connector]}")
    model = folder / "model"
    if not model.exists():
        tell("building a tiny model")
        import_module("kvpoll.engines.servers.model").make(model)
    tell("starting the servers")
    inside = Inside() if connector == made.CONNECTORS[0] else None
    pair = made(model, folder, connector, {} if inside is None else {"stage": inside.plane.endpoint})
    try:
        pair.wait_ready(tell)
        yield pair, inside
    except RuntimeError as error:
        raise BadInput(str(error)) from None
    finally:
        pair.close()
        if inside is not None:
            inside.plane.close()


def stage(pair: Pair, prepared: Prepared, seed: int, result: Result, inside: Inside | None = None) -> None:
    """One scenario on two servers that are up. ``result`` is filled as it goes."""
    scenario, faults = prepared.scenario, prepared.faults(seed)
    check(scenario, faults, type(pair), result.connector)
    incident = Incident(pair, scenario, faults, seed, inside)
    arrivals = prepared.arrivals
    if arrivals is None:
        arrivals = scenario.workload(incident.random("workload"), scenario.timing.hostile_s)
    asyncio.run(incident.play(arrivals, result))
    if inside is not None:
        result.broken = broken(sorted(pair.folder.glob("*.jsonl")), prepared.protocol)


def broken(paths: Sequence[Path], protocol: Protocol) -> list[str]:
    """What the endpoints of both sides did that the reference does not, or that breaks an invariant."""
    verdict = judge(Traces([Trace(str(path)) for path in paths]), protocol, protocol.profile(REFERENCE))
    found = [f"{name}: {each.violated.text}" for name, each in sorted(verdict.broken.items())]
    return found + ([] if verdict.first is None else [f"{verdict.trace}:{verdict.line}: {verdict.first.event}"])


def act(prepared: Prepared, arguments: argparse.Namespace, screen: Screen) -> int:
    """``kvpoll run FILE --engine NAME``."""
    scenario, engine = prepared.scenario, arguments.engine
    connector = arguments.connector or "kvpoll"
    if arguments.real or arguments.record is not None:
        raise BadInput("--engine cannot be combined with --real or --record")
    if prepared.profile.name != REFERENCE:
        raise BadInput(f"--engine: the servers can only run profile {REFERENCE}, not {prepared.profile.name}")
    check(scenario, prepared.faults(arguments.seed), pair_class(engine), connector)
    result = Result(scenario.name, engine, connector)
    with contextlib.ExitStack() as stack:
        stack.enter_context(hearing(signal.default_int_handler, signal.SIGTERM))  # else the servers would outlive this
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix=f"kvpoll-{engine}-")))
        tell = stack.enter_context(screen.status(f"{scenario.name} on {engine}"))
        pair, inside = stack.enter_context(serving(engine, connector, folder, tell))
        tell(f"{scenario.name}: sending requests, injecting faults, then checking memory")
        stage(pair, prepared, arguments.seed, result, inside)
    line = prepared.plan.line(arguments.seed, "--engine", engine, "--connector", connector)
    if arguments.json:
        screen.json({**asdict(result), "problems": result.problems, "repeat": line})
    else:
        show(scenario, result, screen)
        screen.say(line)
    return VIOLATED if result.problems else HOLDS


def show(scenario: Scenario, result: Result, screen: Screen) -> None:
    """What the clients got, what memory was held, and what must not be."""
    screen.prose(f"{scenario.name}: {scenario.title}")
    screen.say(f"two {result.engine} servers with the {result.connector} connector")
    screen.say()
    asked = [*result.answers, *result.probes]
    if len(asked) <= SHOWN:
        rows = [[each.rid, seconds(each.asked_s), seconds(each.took_s), each.told] for each in asked]
        screen.table(["request", "sent at", "latency", "result"], rows, right=["sent at", "latency"])
    else:
        waits = {told: sorted(each.took_s for each in asked if each.told == told) for told in {a.told for a in asked}}
        rows = [[f"{len(took):,}", seconds(median(took)), seconds(took[-1]), told] for told, took in waits.items()]
        columns = ["requests", "median latency", "max latency"]
        screen.table([*columns, "result"], sorted(rows, key=lambda row: row[3]), right=columns)
    screen.say()
    looks = [f"after {look_s} s" for look_s in LOOKS_S]
    rows = [
        [SIDES[name], *("no answer" if each is None else f"{each:,}" for each in held)]
        for name, held in result.held.items()
    ]
    screen.table(["KV tokens held after the last response", *looks], rows, right=looks)
    screen.say()
    for problem in result.problems:
        screen.say(problem, "red")
    screen.say(*("FAILED", "red") if result.problems else ("passed", "green"))
