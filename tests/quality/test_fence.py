"""Generations and grants in every interleaving, and the mistakes in them that the explorer must find."""

import pytest

from kvpoll.sim.explorer.counterexample import write
from kvpoll.sim.explorer.explore import explore
from kvpoll.sim.inputs.scenario import parse_scenario
from kvpoll.spec.protocol import load
from kvpoll.spec.source import Source
from kvpoll.statemachine.ranks.fence import Dropped, Generations
from kvpoll.statemachine.ranks.sender import Sender

PROTOCOL = load()
TWO_REQUESTS_ONE_PAGE = """
title = "two requests want decode's only page"
[topology]
transport = "{transport}"
[topology.prefill]
kv_pages = 2
rows = 2
[topology.decode]
kv_pages = 1
rows = 1
[workload]
kind = "requests"
requests = [
  {{ at_s = 1, input_tokens = 512, output_tokens = 2, room = 1001 }},
  {{ at_s = 1.01, input_tokens = 512, output_tokens = 2, room = 1002 }},
]
[timing]
hostile_s = 20
probes = 0
[faults]
total = 1
{fault} = 1
"""


def explored(transport, fault):
    source = Source("here.toml", TWO_REQUESTS_ONE_PAGE.format(transport=transport, fault=fault))
    return explore(parse_scenario(source, PROTOCOL, "here"), PROTOCOL, PROTOCOL.profile("reference"))


def test_a_fence_returns_the_pages_of_a_write_that_never_settles():
    fenced, unfenced = (explored(transport, "write_unsettled") for transport in ("nixl", "unfenced"))
    assert not fenced.stopped and not fenced.broken and {"generation_closed", "write_dropped"} <= set(fenced.marks)
    assert not unfenced.stopped and unfenced.broken.keys() == {"R1"}, "they leak, and are never reused unsafely"
    assert write(PROTOCOL, unfenced, unfenced.broken["R1"]) is not None, "the simulator leaks in the same order"


def closes_the_wrong_generation(self, is_done):
    self.current, self.is_changing = self.current + 1, True
    self.rank.host.close_generation(self.rank.node, self.rank.epoch, self.current + 1, self._closed)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("transport", "fault", "owner", "method", "mistake"),
    [
        ("nixl", "write_unsettled", Generations, "_opened", closes_the_wrong_generation),
        ("nixl", "write_unsettled", Dropped, "has", lambda self, node, theirs: False),
        ("unfenced", "write_unsettled", Sender, "_has_grants", lambda self, entry: True),
    ],
    ids=["another generation is closed", "a dropped write is acknowledged", "prefill writes without a grant"],
)
def test_a_mistake_lets_bytes_land_in_the_next_request(monkeypatch, transport, fault, owner, method, mistake):
    monkeypatch.setattr(mistake, "__name__", method)
    monkeypatch.setattr(owner, method, mistake)
    found = explored(transport, fault)
    assert "S1" in found.broken and write(PROTOCOL, found, found.broken["S1"]) is not None
