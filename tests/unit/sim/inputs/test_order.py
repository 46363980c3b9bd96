"""Each kind of step in an order keeps its released line of text, and parses back to itself."""

from __future__ import annotations

import pytest

from kvpoll.sim.explorer.explore import Limits, explore
from kvpoll.sim.inputs import order
from kvpoll.sim.inputs.order import (
    AbortingSide,
    HttpFault,
    HttpRequest,
    PendingCall,
    TimerId,
    Unsettled,
    Urgency,
    WriteId,
)
from kvpoll.sim.inputs.order_text import line_of, parse_line
from kvpoll.sim.inputs.scenario import find, load_scenario, names_available
from kvpoll.sim.simulator import call_names
from kvpoll.sim.simulator.ordered import EXECUTORS
from kvpoll.spec.protocol import load
from kvpoll.statemachine.prefill.registration import Registrar

PROTOCOL = load()
TURN = PendingCall("P0 begin_turn")
TIMER = TimerId("bootstrap", room=1001, attempt=2)
WRITE = WriteId(chunk=3, room=1001, attempt=2, target="D0/tp1")
CHUNK = "chunk 3 of room 1001/2 to D0/tp1"

EXAMPLES = {
    "R dispatches: r0": order.Dispatch("r0"),
    "R dispatches astray: r0 by 1": order.Misroute("r0", shift=1),
    "R reuses a room: r1 in 1001": order.ReuseRoom("r1", room=1001),
    "a client leaves: r0": order.ClientLeaves("r0"),
    "prefill gives up: r0": order.Abort(AbortingSide.PREFILL, "r0"),
    "decode gives up: r0": order.Abort(AbortingSide.DECODE, "r0"),
    "everybody gives up: r0": order.Abort(AbortingSide.BOTH, "r0"),
    "a stage of P0/pp1 gives up: P0/pp1/tp0 r0": order.AbortStage("P0/pp1", "P0/pp1/tp0", "r0"),
    "the engine of D0 calls: abort r0": order.EngineCall("D0", "abort", "r0"),
    "P0 hears R: open r0, abort r0": order.ReceiveCommands("P0", ("open r0", "abort r0")),
    "P0 hears R twice: open r0": order.ReceiveCommands("P0", ("open r0",), is_duplicated=True),
    "P0 hears R: open r0 + P0 begin_turn + P0 begin_turn": order.ReceiveCommands("P0", ("open r0",), then=(TURN, TURN)),
    "R hears D0: first token of r0": order.ReceiveResponse("D0", "r0"),
    "R hears P0: client_left of r0": order.ReceiveResponse("P0", "r0", cause="client_left"),
    "D0 hears P0: Status Success": order.ReceiveMessage("D0", "P0", "Status Success"),
    "P0 hears D0 twice: Metadata": order.ReceiveMessage("P0", "D0", "Metadata", is_duplicated=True),
    "P0 hears D0: a gap": order.ReceiveMessage("P0", "D0", order.GAP),
    "P0 hears D0: link restored": order.ReceiveMessage("P0", "D0", order.LINK_RESTORED),
    "the link from D0 to P0 loses: Metadata": order.LoseMessage("D0", "P0", "Metadata"),
    "P0 and D0 are cut off": order.BreakLink("P0", "D0"),
    "a partition begins": order.BeginPartition(),
    "the partition ends: its messages arrive": order.EndPartition(loses_messages=False),
    "the partition ends: its messages are lost": order.EndPartition(loses_messages=True),
    "D0 falsely suspects P0": order.SuspectFalsely("D0", "P0"),
    "D0 falsely suspects P0 + P0 begin_turn": order.SuspectFalsely("D0", "P0", then=(TURN,)),
    "B0 answers P0: PUT /route": order.AnswerHttp("B0", "P0", HttpRequest("PUT /route")),
    "B0 answers P0: PUT /route #2": order.AnswerHttp("B0", "P0", HttpRequest("PUT /route", index=1)),
    "B0 answers D0: GET /route P0/tp1 for D0/tp0 #3": order.AnswerHttp("B0", "D0", HttpRequest("GET /route", "P0/tp1", "D0/tp0", index=2)),
    "B0 answers D0 with an error: GET /route P0": order.AnswerHttp("B0", "D0", HttpRequest("GET /route", detail="P0"), HttpFault.ERROR),
    "B0 answers D0 too late: GET /route for D0/tp1": order.AnswerHttp("B0", "D0", HttpRequest("GET /route", caller="D0/tp1"), HttpFault.TIMEOUT),
    "P0 goes on: P0 begin_turn": order.RunCall("P0", TURN),
    "P0 goes on later: P0 register #2": order.RunCall("P0", PendingCall("P0 register", index=1), Urgency.LATER),
    "P0 tries again: P0 register": order.RunCall("P0", PendingCall("P0 register"), Urgency.AGAIN),
    "B0 forgets: _expire": order.RunExpiry("B0", PendingCall("_expire")),
    "P0 has no memory: P0 begin_turn": order.RunWithoutMemory("P0", TURN),
    "D0 wakes: D0 _renew": order.Wake("D0", "D0 _renew"),
    "a deadline of P0 passes: bootstrap of room 1001/2": order.FireDeadline("P0", TIMER),
    "a deadline of P0 passes early: bootstrap of room 1001/2": order.FireDeadline("P0", TIMER, is_early=True),
    "a memory of P0 ends: bootstrap of room 1001/2": order.FireExpiry("P0", TIMER),
    "time passes: 0.25 s": order.PassTime(0.25),
    "time passes early: 1000000 s": order.PassTime(1_000_000, is_early=True),
    "the clock of P0 is set back": order.SetClockBack("P0"),
    f"a write of P0 ends: {CHUNK}": order.EndWrite("P0", WRITE),
    f"a late write of P0 ends: {CHUNK}": order.EndWrite("P0", WRITE, is_late=True),
    f"a read from P0 ends: {CHUNK}": order.EndWrite("P0", WRITE, is_read=True),
    f"a write of P0 fails: {CHUNK}": order.FailWrite("P0", WRITE),
    f"a read from P0 fails unconfirmed: {CHUNK}": order.FailWrite("P0", WRITE, is_read=True, is_unconfirmed=True),
    f"a write of P0 stands still: {CHUNK}": order.StallWrite("P0", WRITE),
    f"a failed write of P0 lands: {CHUNK}": order.LandFailedWrite("P0", WRITE),
    f"a failed read from P0 is over: {CHUNK}": order.SettleWrite("P0", WRITE, is_read=True),
    f"an unconfirmed write of P0 is over: {CHUNK}": order.SettleWrite("P0", WRITE, Unsettled.UNCONFIRMED),
    f"a fenced write of P0 is over: {CHUNK}": order.SettleWrite("P0", WRITE, Unsettled.FENCED),
    f"a write of P0 is dropped: {CHUNK}": order.DropWrite("P0", WRITE),
    f"a dropped write of P0 is lost: {CHUNK}": order.LoseDroppedWrite("P0", WRITE),
    f"a write of the former P0 ends: {CHUNK}": order.EndOrphanWrite("P0", WRITE),
    "P0 dies": order.Crash("P0"),
    "P0 starts again": order.Start("P0"),
    "P0 restarts: and is back": order.Restart("P0"),
    "P0 is paused and replaced": order.Replace("P0"),
    "the former P0 exits": order.ExitReplaced("P0"),
    "R drains D0": order.BeginDrain("D0"),
    "D0 has drained": order.ExitDrained("D0"),
    "B0 stops and forgets": order.StopServer("B0", has_amnesia=True),
    "B0 stops and remembers": order.StopServer("B0", has_amnesia=False),
    "a deadline of P0 passes before all others: bootstrap of room 1001/2": order.FireDeadline("P0", TIMER, is_alone=True),
    "the cluster starts": order.StartUp(),
    "the cluster starts without B0, B2": order.StartUp(("B0", "B2")),
    "the faults are over": order.Heal(),
    "idle nodes are looked at": order.Survey(),
}  # fmt: skip


@pytest.mark.parametrize("line", EXAMPLES)
def test_a_step_and_its_line_convert_into_each_other(line):
    assert line_of(EXAMPLES[line]) == line
    assert parse_line(line) == EXAMPLES[line]


def test_every_kind_of_step_has_an_example_and_an_executor():
    assert {type(step) for step in EXAMPLES.values()} == set(order.STEP_KINDS)
    assert set(EXECUTORS) == set(order.STEP_KINDS)


@pytest.mark.parametrize(
    ("line", "step"),
    [
        ("P0 restarts", order.Restart("P0")),
        ("P0 goes on: P0 _end_announcement", order.RunCall("P0", PendingCall("P0 _request_overdue"))),
        ("P0 goes on: P0 _send_computed #2", order.RunCall("P0", PendingCall("P0 _check_device", may_be_absent=True))),
    ],
)  # fmt: skip
def test_other_released_spellings_are_read(line, step, tmp_path):
    file = tmp_path / "old.toml"
    workload = (
        'workload = { kind = "poisson", rate_per_s = 1, input_tokens = 8, output_tokens = 1 }'
    )
    file.write_text(f'format = 5\ntitle = "old"\norder = ["{line}"]\n{workload}\n')
    assert list(map(parse_line, load_scenario(file, PROTOCOL).order)) == [step]


@pytest.mark.parametrize("line", ["", "P0 dances", "R dies", "P0 dies + ", "time passes: soon s"])
def test_a_line_of_no_form_is_no_step(line):
    assert parse_line(line) is None


def test_renaming_a_function_does_not_change_its_stored_name(monkeypatch):
    monkeypatch.setattr(Registrar.register, "__name__", "renamed")
    assert call_names.name_of(Registrar.register) == "register"


class CompleteNames(dict):
    """Raises for an unlisted function, where the real table falls back on the function's name."""

    def get(self, function):
        return self[function]


@pytest.mark.slow
@pytest.mark.parametrize(
    "name", [name for kind in ("small", "clock", "pull") for name in names_available(kind)]
)
def test_explored_steps_name_only_listed_functions_and_parse_back(name, monkeypatch):
    monkeypatch.setattr(call_names, "STORED_NAMES", CompleteNames(call_names.STORED_NAMES))
    scenario = load_scenario(find(name), PROTOCOL)
    searches = set()
    explore(
        scenario,
        PROTOCOL,
        PROTOCOL.profile(scenario.profile),
        Limits(states=1000),
        lambda progress, search: searches.add(search),
    )
    [search] = searches
    steps = {outcome.label for learned in search.learned for outcome in learned.outcomes}
    assert steps
    for step in steps:
        assert parse_line(line_of(step)) == step
