"""What exploring the small scenarios says, and that each of its counterexamples is a fact."""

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
from kvpoll.sim.explorer.reductions import ALL, OF_PROOFS
from kvpoll.sim.inputs.scenario import find, load_scenario, parse_scenario
from kvpoll.sim.simulator.run import Run
from kvpoll.sim.simulator.world import World
from kvpoll.spec.protocol import load
from kvpoll.spec.source import BadInput, Source

PROTOCOL = load()
BROKEN = (("one-room-small", "before-sglang-24772"), ("shared-room-small", "sglang-0.5.23"))
BROKEN_GROUP = ("tp-small", "sglang-0.5.23+set-up-overwrites-failed")
"""Both ranks ask the bootstrap server: an order has to say whose request is answered."""

STATES_MAX = {BROKEN_GROUP[0]: 6_000}


@functools.lru_cache(maxsize=2)
def explored(name: str, profile: str = "reference") -> Explored:
    limits = Limits(states=STATES_MAX.get(name, 100_000))
    return explore(load_scenario(find(name), PROTOCOL), PROTOCOL, PROTOCOL.profile(profile), limits)


@pytest.mark.slow
def test_a_router_that_waits_for_both_legs_hears_of_the_one_that_ended_well() -> None:
    """Prefill never said so: where decode failed after that, the client waited for ever (L1) for a
    leg that was over.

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
        assert scenario.profile == profile and scenario.order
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
"""What somebody writes who has no model of kvpoll in mind."""


def first_file(name: str, profile: str) -> Explored:
    text = f'title = "{name}"\n[workload]\nkind = "requests"\n{FIRST_FILES[name]}\n'
    return explore(
        parse_scenario(Source("here.toml", text), PROTOCOL, "here"),
        PROTOCOL,
        PROTOCOL.profile(profile),
    )


@pytest.mark.parametrize("name", quick(FIRST_FILES, *list(FIRST_FILES)[:4]))
def test_whatever_lists_its_requests_can_be_explored_and_the_reference_holds(name: str) -> None:
    """Without faults the probes never came; and an entry was forgotten before it was asked for."""
    found = first_file(name, "reference")
    assert found.holds and not found.stopped and not found.unfired
    # The explorer's one probe says nothing of a second replica.
    probes_every_rank = "probes = 0" not in FIRST_FILES[name] and "dp = 2" not in FIRST_FILES[name]
    assert ("L4" not in found.unjudged) is probes_every_rank


def test_an_order_says_which_of_two_servers_answers() -> None:
    found = first_file("one room on two prefill engines", "sglang-0.5.23")
    assert len(found.broken) > 5
    assert all(write(PROTOCOL, found, broken) is not None for broken in found.broken.values())


SHAPES = {
    "plain": "",
    "tensor ranks": "[topology.decode]\ntp = 2",
    "pipeline stages": "[topology.prefill]\npp = 2",
}
SHAPES |= {"a stage aborts": SHAPES["pipeline stages"], "a late server": ""}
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
    """One request, which a client may leave if each side has a single rank, and a pipeline stage
    may abort.
    """
    faults = {
        "plain": "[faults]\nclient_abort = 1",
        "a stage aborts": "[faults]\npp_abort = 1",
    }.get(shape, "")
    faults = "[faults]\nbootstrap_late = 1" if shape == "a late server" else faults
    text = f"""
title = "{shape}"
{SHAPES[shape]}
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


@pytest.mark.parametrize("reduction", quick(sorted(ALL - OF_PROOFS), "retired", "silent"))
def test_a_reduction_leaves_states_out_and_changes_no_verdict(reduction: str) -> None:
    """Running it found an order that no clock allows: the last token before the first."""
    shape = LARGER_WITHOUT[reduction]
    for profile in ("reference", "before-sglang-24772"):
        reduced, whole = of_shape(shape, profile, ALL), of_shape(shape, profile, ALL - {reduction})
        assert not whole.stopped and reduced.broken == whole.broken
        assert profile != "reference" or (reduced.states < whole.states and not reduced.broken)


@pytest.mark.slow
def test_a_decode_rank_that_refuses_late_writes_needs_no_proof_unless_it_lies(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The fence was neither explored nor simulated: both hosts said that they cannot refuse."""
    scenario, reference = (
        load_scenario(find("refused-write"), PROTOCOL),
        PROTOCOL.profile("reference"),
    )
    scenario = dataclasses.replace(scenario, budget={"write_late": 1, "total": 1})
    honest = explore(scenario, PROTOCOL, reference)
    assert honest.holds and not honest.stopped and "S1" not in honest.unjudged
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
    """The monitors were not told that this is a fault: after 290,000 states L8 said that nothing
    had been done to it.
    """
    scenario = load_scenario(find("bootstrap-late"), PROTOCOL)
    scenario = dataclasses.replace(
        scenario,
        budget={"bootstrap_late": 1, "total": 1},
        timing=dataclasses.replace(scenario.timing, probes=0),
    )
    found = explore(scenario, PROTOCOL, PROTOCOL.profile("reference"))
    assert found.holds and not found.stopped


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
    ("said", "defect"), [(said, each) for said, defects in OPTIONS.items() for each in defects]
)
@pytest.mark.slow
def test_an_option_that_was_not_taken_breaks_what_its_decision_says(
    said: tuple[str, str, str], defect: str
) -> None:
    """The pages had tables of what an earlier explorer had found; some of it was not true
    any more.
    """
    page, name, invariant = said
    text = (Path(__file__).parents[2] / "docs" / "decisions" / f"{page}.md").read_text(
        encoding="utf-8"
    )
    assert f"kvpoll explore {name} " in text and f"`{defect}`" in text and invariant in text
    others = "router-waits-for-both-legs," if name == "notices" else ""
    profile = PROTOCOL.profile(f"reference+{others}{defect}")
    assert (
        invariant
        in explore(
            load_scenario(find(name), PROTOCOL), PROTOCOL, profile, Limits(states=20_000)
        ).broken
    )


def test_what_cannot_be_explored_is_refused() -> None:
    text = 'title = "x"\n[workload]\nkind = "synthetic"\n'
    scenario = parse_scenario(Source("here.toml", text), PROTOCOL, "here")
    with pytest.raises(
        BadInput, match=r"^here\.toml:3: only requests that are listed one by one can be explored"
    ):
        explore(scenario, PROTOCOL, PROTOCOL.profile("reference"))


@pytest.mark.parametrize(
    ("stopped", "limits"),
    [("limit", Limits(states=500)), ("memory", Limits(memory_bytes=1_500_000))],
)
def test_a_search_that_reaches_its_limit_says_so_and_judges_no_promise(
    stopped: str, limits: Limits
) -> None:
    """Where its memory was full, all that it had found was lost."""
    found = explore(
        load_scenario(find("one-room"), PROTOCOL),
        PROTOCOL,
        PROTOCOL.profile("sglang-0.5.23"),
        limits,
    )
    assert found.stopped == stopped and "did not end" in found.unjudged["L1"]
    assert stopped == "limit" or "S4" in found.broken
