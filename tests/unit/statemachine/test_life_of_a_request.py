"""A request takes the steps that statemachine/README.md lists, through the code that it names."""

from __future__ import annotations

import functools
import re
from importlib import import_module
from pathlib import Path
from typing import Any

from support.sim_stage import Stage

from kvpoll import sim, statemachine
from kvpoll.sim.inputs.topology import Topology
from kvpoll.sim.schedulers.direct import LegalCall
from kvpoll.spec import trace
from kvpoll.statemachine.ranks.host import Request

README = Path(statemachine.__file__).resolve().with_name("README.md")


def milestone(event: Any) -> str | None:
    """Describe an event if it changes the request's poll, pages or result."""
    match event:
        case trace.Stepped() if event.poll_before != event.poll_after:
            return f"{event.node} {event.poll_after}"
        case trace.Reserved() | trace.Released():
            return f"{event.node} {type(event).__name__} {event.pool}"
        case (
            trace.Admitted()
            | trace.Computed()
            | trace.WriteLanded()
            | trace.Committed()
            | trace.Resulted()
        ):
            return f"{event.node} {type(event).__name__}"
    return None


def test_a_request_takes_the_steps_of_the_page_in_its_order() -> None:
    request = {"at_s": 20.0, "input_tokens": 4000, "output_tokens": 16}
    events: list[Any] = []
    result = sim.run(
        {"workload": {"kind": "requests", "requests": [request]}, "timing": {"probes": 0}},
        events=events,
    )
    assert result.holds
    assert result.outcome.succeeded == 1
    steps = [
        ["R Admitted"],
        ["D0 Bootstrapping", "P0 Bootstrapping"],
        ["D0 WaitingForInput", "D0 Reserved kv", "D0 Reserved aux"],
        ["P0 WaitingForInput", "P0 Reserved kv", "P0 Computed", "P0 Transferring"],
        ["D0 WriteLanded", "P0 Success", "P0 Released kv"],
        ["D0 Success", "P0 Retired", "D0 Committed", "D0 Retired"],
        ["R Resulted", "D0 Released kv", "D0 Released aux"],
        ["D0 Absent", "P0 Absent"],
    ]
    taken = [each for each in map(milestone, events) if each]
    assert taken == [each for step in steps for each in step]


def test_a_failure_takes_the_steps_of_the_page() -> None:
    request = {"at_s": 20.0, "input_tokens": 4000, "output_tokens": 16}
    events = []
    scenario = {
        "topology": {"link_bytes_per_s": 1e8},
        "workload": {"kind": "requests", "requests": [request]},
    }
    fault = {"kind": "decode_abort", "share": 1.0, "after_s": 1.0}
    assert sim.run(scenario | {"timing": {"probes": 0}, "fault": [fault]}, events=events).holds
    steps = ["P0 Transferring", "D0 Failed", "P0 Failed", "P0 Released kv", "D0 Released kv"]
    assert [each for each in map(milestone, events) if each in steps] == steps


def test_a_retry_takes_the_steps_of_the_page() -> None:
    stage = Stage(Topology(scheduler="direct", counts_attempts=False))
    cluster = stage.cluster()
    states = []

    def admit(node: str, attempt: int) -> None:
        request = Request(f"r{attempt}", (7, attempt), 1.0, 64, 1, 0, 0, 0, 0)
        cluster.worker(node).accept(("open", request))

    def note_state_after(wait_s: float) -> None:
        stage.until(stage.world.now + wait_s)
        states.append(cluster.rank("P0").attempts.states[7].state)

    admit("D0", attempt=0)
    cluster.worker("D0").call(LegalCall("decline", "r0"))
    note_state_after(0.5)
    admit("P0", attempt=0)
    note_state_after(0.5)
    note_state_after(1)
    admit("D0", attempt=1)
    note_state_after(0.5)
    admit("P0", attempt=1)
    note_state_after(0.5)
    assert states == re.findall(r"[Tt]he room is ([A-Z]\w+)", README.read_text(encoding="utf-8"))
    assert len(stage.of(trace.Committed)) == 1


def test_the_functions_that_the_page_names_exist() -> None:
    _, _, from_first_step = README.read_text(encoding="utf-8").partition("\n1. ")
    listed, _, _ = from_first_step.partition("\nWhen anything")
    module = None
    functions = []
    for word in re.findall(r"`([\w./]+)`", listed):
        if word.endswith(".py"):
            package = "kvpoll" if word.startswith("sim/") else "kvpoll.statemachine"
            module = import_module(f"{package}.{word.removesuffix('.py').replace('/', '.')}")
        else:
            functions.append(functools.reduce(getattr, word.split("."), module))
    assert len(functions) > 20
    assert all(map(callable, functions))
