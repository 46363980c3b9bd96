"""Generations, reads and grants hold in every interleaving, and mistakes in them are found."""

import pytest
from tools.mutation import mutants

from kvpoll import sim
from kvpoll.sim.explorer.counterexample import write
from kvpoll.sim.explorer.explore import explore
from kvpoll.sim.inputs.scenario import parse_scenario
from kvpoll.sim.schedulers.simulated import Simulated
from kvpoll.spec.protocol import load
from kvpoll.spec.source import Source
from kvpoll.statemachine.prefill.chunks import Chunks
from kvpoll.statemachine.ranks.fence import Dropped, Generations
from kvpoll.statemachine.ranks.host import Path

PROTOCOL = load()
TWO_REQUESTS_ONE_PAGE = """
title = "two requests want decode's only page"
[topology]
transport = "{transport}"
{more}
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


def explored(transport, fault, more=""):
    source = Source(
        "here.toml", TWO_REQUESTS_ONE_PAGE.format(transport=transport, fault=fault, more=more)
    )
    return explore(
        parse_scenario(source, PROTOCOL, "here"), PROTOCOL, PROTOCOL.profile("reference")
    )


def test_a_fence_returns_the_pages_of_a_write_that_never_settles():
    found = explored("nixl", "write_unsettled")
    assert not found.stopped
    assert not found.broken
    assert {"generation_closed", "write_dropped"} <= set(found.marks)


def test_without_a_fence_those_pages_leak_but_are_never_reused():
    found = explored("unfenced", "write_unsettled")
    assert not found.stopped
    assert found.broken.keys() == {"R1"}
    assert write(PROTOCOL, found, found.broken["R1"]) is not None, "the simulator leaks too"


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["prefill_abort", "quick_restart"])
@pytest.mark.parametrize(
    ("more", "mark"), [("", "reads_ended"), ("ends_reads = false", "generation_closed")]
)
def test_a_late_read_harms_no_request_and_all_pages_come_back(fault, more, mark):
    found = explored("nvlink", fault, more)
    assert not found.stopped
    assert not found.broken
    assert {"late_landing", mark} <= set(found.marks)


@pytest.mark.slow
@pytest.mark.parametrize(
    "mutant",
    [each for each in mutants.MUTANTS if " read" in each.scenario],
    ids=lambda each: each.description,
)
def test_a_mistake_in_the_read_path_is_found(mutant):
    with mutants.made(mutant):
        found = explored("nvlink", "prefill_abort")
        assert write(PROTOCOL, found, found.broken[mutant.invariant]) is not None


def unsettled(**topology):
    fault = {"kind": "write_unsettled", "target": "P0", "share": 1.0, "for_s": 2}
    workload = {
        "kind": "requests",
        "requests": [{"at_s": 1, "input_tokens": 4000, "output_tokens": 2}],
    }
    return sim.run(
        {"topology": {"transport": "nvlink", **topology}, "workload": workload, "fault": [fault]}
    ).outcome


def test_a_room_with_two_kinds_of_path_waits_for_its_reads_and_for_the_fence():
    outcome = unsettled(mapped="P0/tp0", prefill={"tp": 2})
    assert not outcome.violations
    assert {"reads_ended", "generation_closed"} <= outcome.marks.keys()


def test_a_fence_frees_nothing_that_an_old_prefill_has_mapped(monkeypatch):
    monkeypatch.setattr(
        Simulated, "path_to", lambda self, peer, epoch: Path(may_be_mapped=True, can_offer=False)
    )
    monkeypatch.setattr(
        Simulated,
        "close_generation",
        lambda self, *generation: self.after(0.2, generation[-1], True),
    )
    outcome = unsettled()
    assert outcome.violations.keys() == {"R1"}
    assert outcome.marks["generation_closed"] == 1


def closes_the_wrong_generation(self, is_done):
    self.current = self.current + 1
    self.is_changing = True
    self.rank.host.close_generation(self.rank.node, self.rank.epoch, self.current + 1, self._closed)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("transport", "fault", "owner", "method", "mistake"),
    [
        ("nixl", "write_unsettled", Generations, "_opened", closes_the_wrong_generation),
        ("nixl", "write_unsettled", Dropped, "has", lambda self, node, theirs: False),
        ("unfenced", "write_unsettled", Chunks, "_request_grants", lambda self, entry: None),
    ],
    ids=[
        "another generation is closed",
        "a dropped write is acknowledged",
        "prefill writes without a grant",
    ],
)
def test_a_mistake_lets_bytes_land_in_the_next_request(
    monkeypatch, transport, fault, owner, method, mistake
):
    monkeypatch.setattr(mistake, "__name__", method)
    monkeypatch.setattr(owner, method, mistake)
    found = explored(transport, fault)
    assert "S1" in found.broken
    assert write(PROTOCOL, found, found.broken["S1"]) is not None
