"""The explorer's parts in C, and the reductions of the depth-first search, change no verdict."""

from __future__ import annotations

import functools
import math

import pytest
from support.markers import quick
from tools.mutation.mutants import MUTANTS, made
from tools.unreduced import PROTOCOL, compared, scenario_of

from kvpoll.sim.explorer import frozen, native
from kvpoll.sim.explorer.counterexample import write
from kvpoll.sim.explorer.explore import Explored, Limits, explore
from kvpoll.sim.explorer.reductions import ALL, DEPTH_FIRST_ONLY, INJECTED, INTERCHANGEABLE
from kvpoll.statemachine.decisions import tells_failure
from kvpoll.statemachine.states import Local

pytestmark = pytest.mark.skipif(
    None in (native.compiled, frozen.compiled), reason="installed without a C compiler"
)

DEEP = Limits(breadth_first=0)
BROAD = Limits(breadth_first=math.inf)


def explored(
    cluster: str, limits: Limits, reductions: frozenset[str] = ALL, label: str = "reference"
) -> Explored:
    return explore(
        scenario_of(cluster), PROTOCOL, PROTOCOL.profile(label), limits, reductions=reductions
    )


@functools.cache
def depth_first(cluster: str, reductions: frozenset[str] = ALL) -> Explored:
    """The depth-first search of unchanged code, which several tests compare with."""
    return explored(cluster, DEEP, reductions)


@pytest.mark.parametrize(
    "cluster", ["a pair", pytest.param("a late server", marks=pytest.mark.slow)]
)
def test_both_searches_visit_the_same_graph(cluster: str) -> None:
    deep = depth_first(cluster, ALL - DEPTH_FIRST_ONLY)
    broad = explored(cluster, BROAD, ALL - DEPTH_FIRST_ONLY)
    assert deep.holds
    assert broad.holds
    assert not deep.stopped
    assert deep.states == broad.states
    assert deep.edges == broad.edges
    assert deep.marks == broad.marks
    assert deep.unjudged == broad.unjudged
    assert deep.unfired == broad.unfired


@pytest.mark.slow
def test_without_a_compiler_the_same_graph_is_visited(monkeypatch: pytest.MonkeyPatch) -> None:
    fast = depth_first("a pair", ALL - DEPTH_FIRST_ONLY)
    monkeypatch.setattr(native, "compiled", None)
    monkeypatch.setattr(frozen, "compiled", None)
    monkeypatch.setattr(frozen, "_LASTING", frozen.new_freezer())
    plain = explored("a pair", DEEP)
    assert plain.states == fast.states
    assert plain.edges == fast.edges
    assert plain.holds is True


@pytest.mark.parametrize("reduction", quick(sorted(DEPTH_FIRST_ONLY), "causes"))
def test_a_reduction_of_the_depth_first_search_leaves_states_out(reduction: str) -> None:
    cluster = "a stage aborts" if reduction == "relays" else "a pair"
    reduced = depth_first(cluster)
    whole = explored(cluster, DEEP, ALL - {reduction})
    assert reduced.holds
    assert whole.holds
    assert reduced.states < whole.states
    assert reduced.marks == whole.marks


@pytest.mark.slow
@pytest.mark.parametrize(
    "description", ["messages do not say why", "a failed write keeps its aux row for ever"]
)
def test_the_depth_first_search_catches_a_mutant_wherever_the_plain_search_does(
    description: str,
) -> None:
    with made(next(each for each in MUTANTS if each.description == description)):
        plain, deep, _ = compared(scenario_of("a pair"), "reference")
    assert plain == deep
    assert plain


@pytest.mark.parametrize("invariant", ["S4", "L2", "R1"])
def test_a_violation_beyond_the_breadth_first_search_is_reported_and_replays(
    invariant: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """S4 is checked in a state, L2 on cycles, and R1 on an idle node."""
    monkeypatch.setattr(
        "kvpoll.sim.explorer.search.Search.run",
        lambda search, *_, **__: setattr(search, "stopped", "limit"),
    )
    found = explored("a pair", Limits(only=(invariant,), breadth_first=0), label="sglang-0.5.23")
    assert found.stopped == "limit"
    assert found.broken.keys() == {invariant}
    assert write(PROTOCOL, found, found.broken[invariant]) is not None


def test_the_depth_first_search_stops_at_its_limits() -> None:
    assert explored("two stages", Limits(states=600, breadth_first=0)).stopped == "limit"
    assert explored("two stages", Limits(memory_bytes=200_000, breadth_first=0)).stopped == "memory"


def test_the_depth_first_search_stops_when_it_is_interrupted() -> None:
    reference = PROTOCOL.profile("reference")
    found = explore(
        scenario_of("two stages"),
        PROTOCOL,
        reference,
        DEEP,
        lambda _, search: setattr(search, "stop", True),
    )
    assert found.stopped == "interrupted"
    assert "did not end" in found.unjudged["L1"]


@pytest.mark.parametrize("cause", quick(sorted(INTERCHANGEABLE), "client_left"))
def test_no_decision_distinguishes_the_causes_that_the_depth_first_search_merges(
    cause: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Whichever of them stands for all, the same graph is visited."""
    merged = depth_first("a pair")
    for module in ("reductions", "moves"):
        monkeypatch.setattr(f"kvpoll.sim.explorer.{module}.INJECTED", cause)
    named = explored("a pair", DEEP)
    assert named.holds
    assert named.states == merged.states
    assert named.edges == merged.edges
    assert named.marks == merged.marks
    reference = PROTOCOL.profile("reference")
    assert all(tells_failure(reference, Local("Failed", cause=each)) for each in (INJECTED, cause))
