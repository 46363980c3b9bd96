"""The parts of the explorer that are written in C, and the reductions of proofs, change
no verdict.
"""

from __future__ import annotations

import functools
import math

import pytest
from support.markers import quick
from tools.unreduced import PROTOCOL, compared, scenario_of

from kvpoll.sim.campaigns.mutants import MUTANTS, made
from kvpoll.sim.explorer import frozen, native
from kvpoll.sim.explorer.counterexample import write
from kvpoll.sim.explorer.explore import Explored, Limits, explore
from kvpoll.sim.explorer.reductions import ALL, INJECTED, INTERCHANGEABLE, OF_PROOFS
from kvpoll.statemachine.decisions import tells_failure
from kvpoll.statemachine.machine import Local

pytestmark = pytest.mark.skipif(
    None in (native.compiled, frozen.compiled), reason="installed without a C compiler"
)

DEEP, BROAD = Limits(breadth_first=0), Limits(breadth_first=math.inf)


def explored(
    cluster: str, limits: Limits, reductions: frozenset[str] = ALL, label: str = "reference"
) -> Explored:
    return explore(
        scenario_of(cluster), PROTOCOL, PROTOCOL.profile(label), limits, reductions=reductions
    )


@functools.cache
def proof(cluster: str, reductions: frozenset[str] = ALL) -> Explored:
    """The depth-first search of unchanged code, which several tests compare with."""
    return explored(cluster, DEEP, reductions)


@pytest.mark.parametrize(
    "cluster", ["a pair", pytest.param("a late server", marks=pytest.mark.slow)]
)
def test_both_searches_visit_the_same_graph(cluster: str) -> None:
    deep, broad = proof(cluster, ALL - OF_PROOFS), explored(cluster, BROAD, ALL - OF_PROOFS)
    assert deep.holds and broad.holds and not deep.stopped
    assert (deep.states, deep.edges, deep.marks) == (broad.states, broad.edges, broad.marks)
    assert (deep.unjudged, deep.unfired) == (broad.unjudged, broad.unfired)


@pytest.mark.slow
def test_without_a_compiler_the_same_graph_is_visited(monkeypatch: pytest.MonkeyPatch) -> None:
    fast = proof("a pair", ALL - OF_PROOFS)
    monkeypatch.setattr(native, "compiled", None)
    monkeypatch.setattr(frozen, "compiled", None)
    monkeypatch.setattr(frozen, "_LASTING", frozen.new_freezer())
    plain = explored("a pair", DEEP)
    assert (plain.states, plain.edges, plain.holds) == (fast.states, fast.edges, True)


@pytest.mark.parametrize("reduction", quick(sorted(OF_PROOFS), "causes"))
def test_a_reduction_of_proofs_leaves_states_out(reduction: str) -> None:
    cluster = "a stage aborts" if reduction == "relays" else "a pair"
    reduced, whole = proof(cluster), explored(cluster, DEEP, ALL - {reduction})
    assert reduced.holds and whole.holds and reduced.states < whole.states
    assert reduced.marks == whole.marks


@pytest.mark.slow
@pytest.mark.parametrize(
    "says", ["messages do not say why", "a failed write keeps its aux row for ever"]
)
def test_a_proof_fails_for_a_mutant_wherever_the_plain_search_does(says: str) -> None:
    with made(next(each for each in MUTANTS if each.description == says)):
        plain, deep, _ = compared(scenario_of("a pair"), "reference")
    assert plain == deep and plain


@pytest.mark.parametrize("invariant", ["S4", "L2", "R1"])
def test_a_violation_beyond_the_breadth_first_search_is_reported_and_replays(
    invariant: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """One of a state, one of a promise and one of an idle node."""
    monkeypatch.setattr(
        "kvpoll.sim.explorer.search.Search.run",
        lambda search, *_, **__: setattr(search, "stopped", "limit"),
    )
    found = explored("a pair", Limits(only=(invariant,), breadth_first=0), label="sglang-0.5.23")
    assert found.stopped == "limit" and found.broken.keys() == {invariant}
    assert write(PROTOCOL, found, found.broken[invariant]) is not None


def test_a_proof_stops_at_its_limits_and_when_it_is_asked_to() -> None:
    assert explored("two stages", Limits(states=600, breadth_first=0)).stopped == "limit"
    assert explored("two stages", Limits(memory_bytes=200_000, breadth_first=0)).stopped == "memory"
    reference = PROTOCOL.profile("reference")
    found = explore(
        scenario_of("two stages"),
        PROTOCOL,
        reference,
        DEEP,
        lambda _, search: setattr(search, "stop", True),
    )
    assert found.stopped == "interrupted" and "did not end" in found.unjudged["L1"]


@pytest.mark.parametrize("cause", quick(sorted(INTERCHANGEABLE), "client_left"))
def test_no_decision_tells_the_causes_apart_that_proofs_merge(
    cause: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Whichever of them stands for all, the same graph is visited."""
    merged = proof("a pair")
    for module in ("reductions", "moves"):
        monkeypatch.setattr(f"kvpoll.sim.explorer.{module}.INJECTED", cause)
    named = explored("a pair", DEEP)
    assert named.holds and (named.states, named.edges, named.marks) == (
        merged.states,
        merged.edges,
        merged.marks,
    )
    reference = PROTOCOL.profile("reference")
    assert all(tells_failure(reference, Local("Failed", cause=each)) for each in (INJECTED, cause))
