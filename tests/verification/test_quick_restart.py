"""A prefill is killed, and ready again before decode has missed a heartbeat."""

import pytest

from kvpoll import sim
from kvpoll.statemachine.ranks.peers import PeerTable


def restarting(**topology):
    requests = [{"at_s": at_s, "input_tokens": 400, "output_tokens": 4} for at_s in (1, 3.5, 4)]
    return {
        "title": "a request comes just after prefill has registered again",
        "topology": topology,
        "workload": {"kind": "requests", "requests": requests},
        "fault": [{"kind": "quick_restart", "target": "P0", "at_s": 3.1, "for_s": 0.3}],
    }


@pytest.mark.parametrize("topology", [{}, {"adapter": "vllm"}, {"adapter": "sglang"}], ids=str)
def test_the_next_request_is_served_only_if_decode_heeds_the_closed_connection(
    topology, monkeypatch
):
    assert sim.run(restarting(**topology))
    monkeypatch.setattr(PeerTable, "disconnected", lambda *arguments: None)
    assert [each.invariant for each in sim.run(restarting(**topology)).violations] == ["L8"]
