"""The explorer's verdicts on the small scenarios, and the replay of its counterexamples."""

from __future__ import annotations

import dataclasses
import functools
import math
from pathlib import Path
from typing import NamedTuple

import pytest
from support.markers import quick

from kvpoll.sim.explorer.counterexample import write
from kvpoll.sim.explorer.explore import Explored, Limits, explore
from kvpoll.sim.explorer.host import Host
from kvpoll.sim.explorer.reductions import ALL, DEPTH_FIRST_ONLY
from kvpoll.sim.inputs.scenario import find, load_scenario, parse_scenario
from kvpoll.sim.simulator.run import Run
from kvpoll.sim.simulator.world import World
from kvpoll.spec.protocol import load
from kvpoll.spec.source import BadInput, Source

PROTOCOL = load()
BROKEN = (("one-room-small", "before-sglang-24772"), ("shared-room-small", "sglang-0.5.23"))
BROKEN_GROUP = ("tp-small", "sglang-0.5.23+set-up-overwrites-failed")
"""Both ranks ask the bootstrap server: an interleaving must name whose call is answered."""

STATES_MAX = {BROKEN_GROUP[0]: 6_000}


@functools.lru_cache(maxsize=2)
def explored(name: str, profile: str = "reference") -> Explored:
    limits = Limits(states=STATES_MAX.get(name, 100_000))
    return explore(load_scenario(find(name), PROTOCOL), PROTOCOL, PROTOCOL.profile(profile), limits)


@pytest.mark.slow
def test_a_router_that_waits_for_both_legs_gets_the_answer_of_the_successful_one() -> None:
    """Otherwise the client would wait for ever (L1) if decode failed after prefill's success.

    If prefill gives a request up while decode waits for memory, decode learns of it by a
    keep-alive. That takes a clock, so L2 is neither broken nor passed.
    """
    profile = "reference+router-waits-for-both-legs"
    assert explored("one-room-small", profile).broken == {}
    refused = explored("refused-write", profile)
    assert refused.broken == {}
    assert "periodic message" in refused.unjudged["L2"]


@pytest.mark.parametrize(("name", "profile"), quick([*BROKEN, BROKEN_GROUP], BROKEN[0]))
def test_every_counterexample_breaks_the_same_invariant_in_the_simulator(
    name: str, profile: str
) -> None:
    found = explored(name, profile)
    assert len(found.broken) > 4
    for invariant, broken in found.broken.items():
        text = write(PROTOCOL, found, broken)
        assert text is not None, f"{invariant} does not break when it is played"
        scenario = parse_scenario(Source("here.toml", text), PROTOCOL, "here")
        assert scenario.profile == profile
        assert scenario.order
        assert invariant in Run(PROTOCOL, scenario, PROTOCOL.profile(profile))().violations


ONE = "requests = [{ at_s = 1.0, input_tokens = 512, output_tokens = 2 }]"
TWICE = """requests = [
  { at_s = 1.0, input_tokens = 512, output_tokens = 2, room = 1001 },
  { at_s = 1.01, input_tokens = 512, output_tokens = 2, room = 1001 },
]
[timing]
probes = 0"""
FIRST_FILES = {
    "nothing but a request": ONE,
    "a kind of fault that is always tried": f"{ONE}\n[faults]\nmessage_delay = 1",
    "replicas, and a router that picks": f'{ONE}\n[topology]\nload_balance = "total_requests"\n[topology.prefill]\ndp = 2',
    "one request names the room that the other would get": TWICE.replace(", room = 1001", "", 1),
    "one room on two decode engines": f"{TWICE}\n[topology.decode]\ncount = 2",
    "one room on two replicas": f"{TWICE}\n[topology.decode]\ndp = 2",
    "one room on two prefill engines": f"{TWICE}\n[topology.prefill]\ncount = 2",
}
"""Scenarios that a new user might write."""


def first_file(name: str, profile: str) -> Explored:
    text = f'title = "{name}"\n[workload]\nkind = "requests"\n{FIRST_FILES[name]}\n'
    return explore(
        parse_scenario(Source("here.toml", text), PROTOCOL, "here"),
        PROTOCOL,
        PROTOCOL.profile(profile),
    )


CHECKS_RECOVERY = {"nothing but a request", "a kind of fault that is always tried"}
"""The others have no probe, or a second replica that the explorer's one probe does not reach."""


@pytest.mark.parametrize("name", quick(FIRST_FILES, *list(FIRST_FILES)[:4]))
def test_whatever_lists_its_requests_can_be_explored_and_the_reference_holds(name: str) -> None:
    found = first_file(name, "reference")
    assert found.holds
    assert not found.stopped
    assert not found.unfired
    if name in CHECKS_RECOVERY:
        assert "L4" not in found.unjudged
    else:
        assert "L4" in found.unjudged


def test_a_counterexample_names_which_of_two_servers_answers() -> None:
    found = first_file("one room on two prefill engines", "sglang-0.5.23")
    assert len(found.broken) > 5
    assert all(write(PROTOCOL, found, broken) is not None for broken in found.broken.values())


SHAPES = {
    "plain": ("", "[faults]\nclient_abort = 1"),
    "tensor ranks": ("[topology.decode]\ntp = 2", ""),
    "pipeline stages": ("[topology.prefill]\npp = 2", ""),
    "a stage aborts": ("[topology.prefill]\npp = 2", "[faults]\npp_abort = 1"),
    "a late server": ("", "[faults]\nbootstrap_late = 1"),
}
"""The topology and the faults of each small cluster."""

# Reduction -> a cluster that has more states without it.
LARGER_WITHOUT = {
    "answered": "plain", "commands": "plain", "repeats": "plain", "retired": "plain", "silent": "plain",
    "unheeded": "plain", "counts": "a late server",
    "rounds": "tensor ranks",
    "statuses": "a stage aborts", "steps": "pipeline stages",
}  # fmt: skip


class Verdict(NamedTuple):
    states: int
    stopped: str
    broken: set[str]


@functools.cache
def of_shape(shape: str, profile: str, reductions: frozenset[str]) -> Verdict:
    """Explore one request on this cluster."""
    topology, faults = SHAPES[shape]
    text = f"""
title = "{shape}"
{topology}
[workload]
kind = "requests"
requests = [{{ at_s = 1, input_tokens = 512, output_tokens = 2 }}]
[timing]
probes = 0
{faults}"""
    scenario = parse_scenario(Source("here.toml", text), PROTOCOL, shape)
    found = explore(
        scenario,
        PROTOCOL,
        PROTOCOL.profile(profile),
        Limits(breadth_first=math.inf),
        reductions=reductions,
    )
    return Verdict(found.states, found.stopped, set(found.broken))


@pytest.mark.parametrize("reduction", quick(sorted(ALL - DEPTH_FIRST_ONLY), "retired", "silent"))
def test_a_reduction_leaves_states_out_and_the_reference_still_holds(reduction: str) -> None:
    shape = LARGER_WITHOUT[reduction]
    reduced = of_shape(shape, "reference", ALL)
    whole = of_shape(shape, "reference", ALL - {reduction})
    assert not whole.stopped
    assert not whole.broken
    assert not reduced.broken
    assert reduced.states < whole.states


@pytest.mark.parametrize("reduction", quick(sorted(ALL - DEPTH_FIRST_ONLY), "retired", "silent"))
def test_a_reduction_changes_no_verdict_on_a_defect(reduction: str) -> None:
    shape = LARGER_WITHOUT[reduction]
    reduced = of_shape(shape, "before-sglang-24772", ALL)
    whole = of_shape(shape, "before-sglang-24772", ALL - {reduction})
    assert not whole.stopped
    assert reduced.broken == whole.broken


@pytest.mark.slow
def test_a_decode_rank_may_free_pages_early_only_if_it_really_refuses_late_writes(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    scenario = load_scenario(find("refused-write"), PROTOCOL)
    reference = PROTOCOL.profile("reference")
    scenario = dataclasses.replace(scenario, budget={"write_late": 1, "total": 1})
    honest = explore(scenario, PROTOCOL, reference)
    assert honest.holds
    assert not honest.stopped
    assert "S1" not in honest.unjudged
    monkeypatch.setattr(Host, "refuse", lambda host, node, own: True)
    lying = explore(scenario, PROTOCOL, reference, Limits(liveness=False))
    assert "S1" in lying.broken
    assert write(PROTOCOL, lying, lying.broken["S1"]) is None, (
        "the simulator refuses what the explorer let through"
    )
    monkeypatch.setattr(World, "refuse", lambda world, node, own: True)
    assert write(PROTOCOL, lying, lying.broken["S1"]) is not None


@pytest.mark.slow
def test_a_request_may_fail_where_the_bootstrap_server_came_late() -> None:
    """A late server is a fault, so L8 must not count such a failure as needless."""
    scenario = load_scenario(find("bootstrap-late"), PROTOCOL)
    scenario = dataclasses.replace(
        scenario,
        budget={"bootstrap_late": 1, "total": 1},
        timing=dataclasses.replace(scenario.timing, probes=0),
    )
    found = explore(scenario, PROTOCOL, PROTOCOL.profile("reference"))
    assert found.holds
    assert not found.stopped


OPTIONS = {
    ("0002-completion-and-failure-delivery", "notices", "L2"): (
        "lost-messages-stay-lost", "prefill-failures-stay-on-prefill", "early-abort-is-forgotten",
        "prefill-found-late-is-not-told",
    ),
    ("0003-abort-and-quiescence", "late-write", "S1"): (
        "pages-reused-after-timeout", "pages-reused-at-once", "source-pages-reused-at-once",
    ),
    ("0004-room-generation", "shared-room", "S2"): ("room-number-is-the-identity",),
    ("0004-room-generation", "shared-room", "S4"): ("cleared-rooms-are-forgotten",),
    ("0004-room-generation", "shared-room", "S9"): ("two-requests-share-a-room",),
}  # fmt: skip


@pytest.mark.parametrize(
    ("page", "name", "invariant", "defect"),
    [(*claim, defect) for claim, defects in OPTIONS.items() for defect in defects],
)
@pytest.mark.slow
def test_a_rejected_option_breaks_the_invariant_that_its_decision_record_names(
    page: str, name: str, invariant: str, defect: str
) -> None:
    record = Path(__file__).parents[2] / "docs" / "decisions" / f"{page}.md"
    text = record.read_text(encoding="utf-8")
    assert f"kvpoll explore {name} " in text
    assert f"`{defect}`" in text
    assert invariant in text

    others = "router-waits-for-both-legs," if name == "notices" else ""
    profile = PROTOCOL.profile(f"reference+{others}{defect}")
    scenario = load_scenario(find(name), PROTOCOL)
    found = explore(scenario, PROTOCOL, profile, Limits(states=20_000))
    assert invariant in found.broken


def test_what_cannot_be_explored_is_refused() -> None:
    text = 'title = "x"\n[workload]\nkind = "synthetic"\n'
    scenario = parse_scenario(Source("here.toml", text), PROTOCOL, "here")
    with pytest.raises(
        BadInput, match=r"^here\.toml:3: only requests that are listed one by one can be explored"
    ):
        explore(scenario, PROTOCOL, PROTOCOL.profile("reference"))


def explored_within(limits: Limits) -> Explored:
    scenario = load_scenario(find("one-room"), PROTOCOL)
    return explore(scenario, PROTOCOL, PROTOCOL.profile("sglang-0.5.23"), limits)


def test_a_search_that_reaches_its_limit_of_states_leaves_liveness_unchecked() -> None:
    found = explored_within(Limits(states=500))
    assert found.stopped == "limit"
    assert "did not end" in found.unjudged["L1"]


def test_a_search_that_runs_out_of_memory_keeps_what_it_has_found() -> None:
    found = explored_within(Limits(memory_bytes=1_500_000))
    assert found.stopped == "memory"
    assert "did not end" in found.unjudged["L1"]
    assert "S4" in found.broken
