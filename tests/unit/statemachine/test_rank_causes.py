"""The side that learns of a failure second reports the original cause."""

from __future__ import annotations

import pytest
from support.sim_stage import A, Played, Stage

from kvpoll.sim.inputs.topology import Topology
from kvpoll.spec.trace import Committed, Resulted, Stepped
from kvpoll.statemachine.ranks import messages
from kvpoll.statemachine.ranks.engine import EngineShape
from kvpoll.statemachine.ranks.host import Request

BUSY = """
[topology.decode]
kv_pages = 12
[timing]
hostile_s = 120
[workload]
kind = "requests"
requests = [
  { at_s = 1.0, input_tokens = 4000, output_tokens = 3000 },
  { at_s = 1.1, input_tokens = 4000, output_tokens = 16 },
]
"""
"""The first request keeps decode's memory for 90 s."""

WRITES_FAIL = """
[workload]
kind = "requests"
requests = [{ at_s = 1.0, input_tokens = 4000, output_tokens = 16 }]
[[fault]]
kind = "write_fail"
target = "P0"
share = 1.0
for_s = 5
"""


@pytest.mark.parametrize(
    ("text", "profile", "rid", "cause"),
    [
        (BUSY, "reference+deadlines-are-fixed", "r1", "admission_timeout"),
        (WRITES_FAIL, "reference", "r0", "transfer_error"),
    ],
)
def test_both_sides_and_the_client_name_the_first_cause(
    text: str, profile: str, rid: str, cause: str
) -> None:
    """The client of an admission timeout, for example, must not get ``aborted_by_decode``."""
    run = Played(text, profile)
    (result,) = run.of(Resulted, rid=rid)
    failed = {step.node: step.cause for step in run.of(Stepped, poll_after="Failed")}
    assert result.cause == cause
    assert failed == {"P0": cause, "D0": cause}


ROOM_COMES_BACK = """
order = [
  "R dispatches: r0", "P0 hears R: open r0", "a deadline of P0 passes early: bootstrap of room 1001/0",
  "D0 hears R: open r0", "B0 answers D0: GET /route", "B0 answers D0: GET /route P0", "D0 goes on: D0 begin_turn",
  "P0 goes on: P0 begin_turn", "R dispatches: r1", "P0 hears R: open r1", "P0 hears D0: Metadata",
  "D0 hears P0: Status Failed + D0 _fence", "D0 goes on: D0 begin_turn", "R hears D0: bootstrap_timeout of r0",
]
[workload]
kind = "requests"
requests = [
  { at_s = 1.0, input_tokens = 512, output_tokens = 2, room = 1001 },
  { at_s = 1.01, input_tokens = 512, output_tokens = 2, room = 1001 },
]
[timing]
probes = 0
"""


def test_a_failure_keeps_its_cause_when_the_room_has_been_taken_again() -> None:
    """If prefill knew only the room's new use, it would answer decode with ``room_lost``."""
    run = Played(ROOM_COMES_BACK)
    assert run.of(Resulted, rid="r0")[0].cause == "bootstrap_timeout"
    assert run.outcome.violations == {}


def test_a_client_is_answered_after_an_abort_between_the_commit_and_the_first_token() -> None:
    stage = Stage(Topology(decode=EngineShape(iteration_s=1.0)))
    cluster = stage.cluster()
    cluster.router.submit("r0", 512, 4)
    while not stage.of(Committed):
        stage.until(stage.world.now + 0.01)
    decode = cluster.worker("D0")
    decode._abort(decode.jobs["r0"], "decode_abort")
    stage.until(stage.world.now + 0.1)
    assert [(event.ok, event.cause) for event in stage.of(Resulted)] == [(False, "decode_abort")]


def test_an_abort_that_was_early_is_remembered_with_its_cause() -> None:
    stage = Stage()
    prefill = stage.cluster().worker("P0")
    prefill.receive(messages.Abort(A, 0, "D0", A, "client_left"))
    prefill._open(Request("r0", A.pair, 1.0, 512, 4, 0, 0, 0, 0))
    (failed,) = stage.of(Stepped, node="P0", poll_after="Failed")
    assert failed.poll_before == "Announced"
    assert failed.cause == "client_left"
