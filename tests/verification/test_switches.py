"""A fence waits only for running writes, so no request waits for a fence that waits for it."""

import pytest

from kvpoll import sim
from kvpoll.sim.simulator.transport import Transport
from kvpoll.statemachine.prefill.aux_rows import AuxRows
from kvpoll.statemachine.prefill.switches import Switches
from kvpoll.statemachine.ranks.fence import Generations

STUCK = [
    {"kind": "write_late", "target": "P0", "for_s": 1.4, "share": 1.0, "late_s": 80},
    {"kind": "client_abort", "for_s": 1.4, "share": 1.0, "after_s": 0.5, "random": False},
]
"""The first request's write neither ends nor fails, and its client leaves."""

SCARCE = {
    "pages": {"prefill": {"kv_pages": 12}},
    "aux rows": {"prefill": {"rows": 1}},
    "pages, with more ranks": {"prefill": {"kv_pages": 12, "pp": 2}, "decode": {"tp": 2}},
    "pages, with dummy ranks": {"prefill": {"kv_pages": 12, "tp": 2}, "mla": True},
}
"""What the stuck write holds on prefill, and the second request needs."""


def play(topology, *faults, tokens=(4000, 4000)):
    requests = [
        {"at_s": 1 + index / 2, "input_tokens": count, "output_tokens": 4}
        for index, count in enumerate(tokens)
    ]
    return sim.run(
        {
            "title": "a stuck write",
            "format": 5,
            "topology": {"transport": "nixl", **topology},
            "workload": {"kind": "requests", "requests": requests},
            "timing": {"hostile_s": 90, "probes": 0},
            "fault": list(faults),
        }
    )


@pytest.mark.parametrize("scarce", SCARCE)
def test_a_published_request_gets_what_the_fence_frees(scarce, monkeypatch):
    result = play(SCARCE[scarce], *STUCK)
    assert result.holds and result.outcome.succeeded == 1
    assert 5 < max(result.outcome.ttft_s) < 10

    monkeypatch.setattr(Generations, "_ask", lambda *_: None)
    result = play(SCARCE[scarce], *STUCK)
    assert "R1" in result.outcome.violations and max(result.outcome.ttft_s) > 75


def test_it_is_the_fence_that_frees_prefills_pages(monkeypatch):
    monkeypatch.setattr(Transport, "_end_fenced", lambda *_: None)
    assert max(play(SCARCE["pages"], *STUCK).outcome.ttft_s) > 75


@pytest.mark.parametrize(("target", "message"), [("D0", "Switch"), ("P0", "SwitchAck")])
def test_a_lost_message_is_repeated(target, message):
    loss = {"kind": "message_loss", "target": target, "message": message, "for_s": 9, "count": 1}
    result = play(SCARCE["pages"], *STUCK, loss)
    assert result.holds and result.outcome.succeeded == 1 and max(result.outcome.ttft_s) < 13


def test_a_write_that_waits_for_an_aux_row_takes_the_new_generation(monkeypatch):
    monkeypatch.setattr(AuxRows, "redirect", lambda *_: None)
    assert play(SCARCE["aux rows"], *STUCK).outcome.succeeded == 0


def test_a_running_write_is_not_cut_off(monkeypatch):
    slow = {"kind": "write_late", "target": "P0", "at_s": 1.45, "for_s": 1, "share": 1.0}
    faults = [*STUCK, slow | {"late_s": 25}]
    result = play({}, *faults)
    assert result.holds and result.outcome.succeeded == 1
    assert result.coverage["R1"].relaxed["fence_waits"]

    def answer_at_once(switches, own):
        for node, answer in switches.unanswered.pop(own).items():
            switches.rank.host.send(switches.rank.node, node, answer)

    monkeypatch.setattr(Switches, "answer_if_idle", answer_at_once)
    assert play({}, *faults).outcome.succeeded == 0


@pytest.mark.parametrize("path", [{}, {"transport": "nvlink", "ends_reads": False}], ids=str)
def test_a_room_that_has_switched_needs_the_next_fence(path, monkeypatch):
    """The second request's write keeps the old generation open. Meanwhile the third request
    switches, gets stuck too, and fails.
    """
    faults = [
        *STUCK,
        STUCK[0] | {"at_s": 1.45, "for_s": 1, "late_s": 25},
        STUCK[0] | {"at_s": 9, "for_s": 5, "late_s": 60},
        STUCK[1] | {"at_s": 1.9, "for_s": 1, "after_s": 13},
    ]
    topology = path | {"prefill": {"tokens_per_s": 500.0}}
    result = play(topology, *faults, tokens=(64, 64, 4000))
    assert result.holds and result.outcome.succeeded == 1
    assert result.outcome.marks["generation_closed"] == 2

    def stay_in_the_old_generation(fence, own, ask=Generations._ask):
        ask(fence, own)
        fence.exposed[own] = fence.oldest

    monkeypatch.setattr(Generations, "_ask", stay_in_the_old_generation)
    assert "S1" in play(topology, *faults, tokens=(64, 64, 4000)).outcome.violations
