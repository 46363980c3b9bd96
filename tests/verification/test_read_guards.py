"""Every guard of the read path has a mutant that is caught.

The explorer catches those that corrupt or leak pages, with two requests that want the same pages.
The others only change what prefill is answered for a request that has failed, or repeat a fence;
one story of the table catches them.
"""

import os
from dataclasses import replace

import pytest
from support.emulated_cuda.mutants import mutated

from kvpoll.sim.explorer.counterexample import write
from kvpoll.sim.explorer.explore import Limits, explore
from kvpoll.sim.inputs.scenario import parse_scenario
from kvpoll.sim.simulator.run import Run
from kvpoll.spec.protocol import load
from kvpoll.spec.source import Source
from kvpoll.spec.vocabulary import Incarnation
from kvpoll.statemachine.decode.reads import FENCED, REVOKED, Reads, frees_source
from kvpoll.statemachine.decode.receiver import Receiver

PROTOCOL = load()
SCENARIO = """
title = "two requests want all of decode's pages"
timing = {{ hostile_s = 20, probes = 0 }}
faults = {{ {faults} }}
[topology]
transport = "nvlink"
chunk_tokens = 512
prefill = {{ kv_pages = 2, rows = 2 }}
decode = {{ kv_pages = {pages}, rows = 1 }}
[workload]
kind = "requests"
requests = [
  {{ at_s = 1, input_tokens = {tokens}, output_tokens = 2, room = 1001 }},
  {{ at_s = 1.01, input_tokens = {tokens}, output_tokens = 2, room = 1002 }},
]
"""
ABORT = (1, "prefill_abort")
FAILURE = (1, "write_partial")
TWO_READS = (2, "prefill_abort")
EXIT = (1, "prefill_abort", "drain")
"""(chunks of a prompt, faults that may each happen once)."""

EXPLORED = {
    "an offer is answered before its read": (
        Reads.take, "reads[read] = False", "reads[read] = True; self._answer(read, None)", ABORT, "S5"),
    "a failed read is answered as completed": (Reads.ended, "(read, failure)", "(read, None)", FAILURE, "S5"),
    "a late offer opens its room again": (
        Reads.take, "refusal = self", "self.invite(own, 0); refusal = self", ABORT, "S1"),
    "a read that has failed counts as drained": (
        Reads.ended, "if has_drained:", "(room.on_drained or int)()\n    if has_drained:", ABORT, "S1"),
    "the first drained read frees the room": (
        Reads.ended, "del room.reads[read]", "del room.reads[read]; (room.on_drained or int)()", TWO_READS, "S1"),
    "prefill's exit frees pages under a read": (
        Receiver._lose_prefill, "or self._may_be_reading(", "or False and self._may_be_reading(", EXIT, "S1"),
}  # fmt: skip


EXIT_ORDER = """\
R dispatches: r0
R drains P0
prefill gives up: r0
D0 hears R: open r0
B0 answers D0: GET /route
B0 answers D0: GET /route P0
D0 goes on: D0 begin_turn
P0 hears D0: Metadata
P0 hears R: open r0
P0 goes on: P0 begin_turn
P0 goes on: P0 _send_batch
P0 hears R: drain all, abort r0
D0 hears P0: Status Failed
P0 goes on later: the offer of chunk 0 of room 1001/0 from P0 to D0 arrives
D0 goes on: D0 _fence
P0 goes on: P0 begin_turn + P0 begin_turn
B0 answers P0: DELETE /route
R hears P0: prefill_abort of r0
R dispatches: r1
D0 hears P0: Goodbye
P0 has drained
P0 starts again
D0 hears R: abort r0, open r1 + D0 _probe + D0 begin_turn
P0 goes on: P0 register
B0 answers P0: PUT /route
B0 answers D0: GET /route
B0 answers D0: GET /route P0 #2
D0 goes on: D0 begin_turn
a failed write of P0 lands: chunk 0 of room 1001/0 to D0"""


def scenario_of(model):
    pages, *faults = model
    text = SCENARIO.format(
        pages=pages, tokens=512 * pages, faults=", ".join(f"{each} = 1" for each in faults)
    )
    return parse_scenario(Source("here.toml", text), PROTOCOL, "here")


def explored(model, **limits):
    if model is EXIT and "TWO_FAULTS" not in os.environ:
        pytest.skip("takes a minute; run `make read-guards`")
    return explore(
        scenario_of(model),
        PROTOCOL,
        PROTOCOL.profile("reference"),
        Limits(states=20_000_000, **limits),
    )


@pytest.mark.slow
@pytest.mark.parametrize("model", [FAILURE, TWO_READS, EXIT], ids=str)
def test_the_unchanged_code_holds_with_late_offers_and_late_reads(model):
    found = explored(model)
    assert not found.stopped
    assert not found.broken
    assert not found.unfired
    assert {"late_landing", "offer_refused"} <= found.marks


@pytest.mark.slow
@pytest.mark.parametrize("mistake", EXPLORED)
def test_the_explorer_finds_it_and_the_simulator_repeats_it(mistake):
    *change, model, invariant = EXPLORED[mistake]
    with mutated(*change):
        found = explored(model, first=True, only=(invariant,))
        assert write(PROTOCOL, found, found.broken[invariant]) is not None


def test_the_counterexample_for_prefills_exit_needs_the_mutant():
    def violations(order):
        scenario = replace(scenario_of(EXIT), order=order)
        return Run(PROTOCOL, scenario, PROTOCOL.profile("reference"))().violations

    order = tuple(EXIT_ORDER.splitlines())
    assert not violations(order)
    *change, _model, _invariant = EXPLORED["prefill's exit frees pages under a read"]
    with mutated(*change):
        assert "S1" in violations(order)


def story():
    """Two rooms on two generations, with every call of the table."""
    old = Incarnation(1, 0, 0)
    new = Incarnation(2, 0, 0)
    log = []
    reads = Reads(
        lambda *answer: log.append(answer), lambda read, reason: log.append(f"cancel {read}")
    )

    def assert_logged(*expected):
        assert log == list(expected)
        log.clear()

    reads.invite(old, 0)
    reads.invite(new, 1)
    assert reads.take(old, "a")
    assert reads.take(old, "b")
    assert reads.take(new, "c")
    reads.invite(old, 0)
    assert len(reads.rooms[old].reads) == 2
    reads.ended(new, "c", None, True)
    assert_logged(("c", None))
    reads.close(0)
    assert not reads.take(old, "d")
    assert reads.refusal(new) is None
    assert_logged(("d", FENCED))
    reads.stop(old, lambda: log.append("drained"))
    reads.stop(old)
    assert_logged("cancel a", "cancel b")
    assert not reads.take(old, "e")
    reads.ended(old, "a", "broken", False)
    reads.ended(old, "b", REVOKED, True)
    assert_logged(("e", REVOKED), ("a", "broken"), ("b", REVOKED))
    reads.ended(old, "a", "broken", True)
    assert_logged("drained")
    reads.stop(new)
    reads.stop(new, lambda: log.append("drained"))
    assert_logged("drained")
    assert not reads.rooms
    assert reads.refusal(new) == REVOKED
    assert frees_source(is_offer=True, may_move=True) is True
    assert frees_source(is_offer=False, may_move=True) is False
    assert frees_source(is_offer=False, may_move=False) is True


@pytest.mark.parametrize(
    "change",
    [
        (Reads.invite, "own not in self.rooms", "True"),
        (Reads.refusal, " or room.is_stopped", ""),
        (Reads.refusal, "room.generation < self._closed_below", "False"),
        (Reads.refusal, "generation <", "generation <="),
        (Reads.take, "(read, refusal)", "(read, None)"),
        (Reads.ended, "if has_drained", "if True"),
        (Reads.ended, "if not is_answered", "if True"),
        (Reads.ended, "if not is_answered", "if has_drained"),
        (Reads.stop, "[] if room.is_stopped else ", ""),
        (Reads.stop, "in running", "in ()"),
        (Reads.stop, "then or room.on_drained", "then"),
        (Reads._forget_if_drained, "room.is_stopped and ", ""),
        (Reads._forget_if_drained, " and not room.reads", ""),
        (frees_source, "is_offer or ", ""),
        (frees_source, "not may_move", "True"),
    ],
    ids=lambda change: f"{change[0].__name__}: {change[1]}",
)
def test_the_story_holds_and_notices_each_change(change):
    story()
    with mutated(*change), pytest.raises(AssertionError):
        story()
