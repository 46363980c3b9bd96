"""Explores a scenario: checks every interleaving against the invariants."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, Final, NamedTuple

from kvpoll.sim.explorer import native, offers, proof
from kvpoll.sim.explorer.clock import ClockedCluster, check_clock
from kvpoll.sim.explorer.faults import ALWAYS_TRIED, AT_START, add_faults
from kvpoll.sim.explorer.judges import NOT_JUDGED, judges
from kvpoll.sim.explorer.moves import Cluster
from kvpoll.sim.explorer.properties import broken_promises
from kvpoll.sim.explorer.pull import PullCluster, check_pull
from kvpoll.sim.explorer.reductions import ALL, OF_PROOFS, WITH_CLOCK, reuses_rooms
from kvpoll.sim.explorer.search import Broken, Progress, Search, Witnessed
from kvpoll.sim.inputs.scenario import Scenario
from kvpoll.sim.inputs.topology import SERIALS
from kvpoll.sim.simulator.ordered import asks_of
from kvpoll.spec.invariants import INVARIANTS, Invariant
from kvpoll.spec.invariants.coverage import Coverage, unchecked
from kvpoll.spec.protocol import Profile, Protocol
from kvpoll.spec.trace import Admitted, FaultBegan, FaultEnded, NodeStarted, NodeStopped, Stepped

COMMONPLACE: Final = frozenset(
    {Stepped, Admitted, NodeStarted, NodeStopped, FaultBegan, FaultEnded}
)
"""Events that every cluster emits. If a monitor handles others too, these alone do not count as
checking it.
"""

UNENDED: Final = "the search did not end, so that nothing can be said of what must come true"
"""The reason for which liveness is left unchecked in an incomplete search."""


@dataclass(frozen=True)
class Limits:
    """The limits of a search.

    liveness: also check liveness, which needs a complete search.
    first: stop at the first depth with a violation.
    only: the invariants to check; None is all.
    breadth_first: after this many states without a violation, the depth-first search takes over.
    """

    states: int = 2_000_000
    memory_bytes: int = 8 << 30
    liveness: bool = True
    depth: float = math.inf
    first: bool = False
    only: tuple[str, ...] | None = None
    breadth_first: float = 3_000


@dataclass(frozen=True)
class Explored:
    """The result of a search.

    broken: invariant id -> the shortest behaviour that violates it.
    unjudged: invariant id -> why it could not be checked.
    coverage: invariant id -> the requests that it checked or exempted in some interleaving.
    unfired: the fault kinds that never had an effect.
    stopped: why the search is incomplete ("limit", "depth", "memory", "interrupted"), or "".
    depth: that of the breadth-first search, or the longest path of the depth-first one.
    """

    scenario: Scenario
    profile: Profile
    states: int
    edges: int
    depth: int
    seconds: float
    bytes: int
    stopped: str
    broken: Mapping[str, Broken]
    unjudged: Mapping[str, str]
    unfired: tuple[str, ...]
    marks: frozenset[str] = field(default_factory=frozenset)
    coverage: Mapping[str, Coverage] = field(default_factory=dict)

    @property
    def holds(self) -> bool:
        """Whether no invariant was violated in the explored states."""
        return not self.broken


def explore(
    scenario: Scenario,
    protocol: Protocol,
    profile: Profile,
    limits: Limits = Limits(),
    progress: Callable[[Progress, Search], None] = lambda progress, search: None,
    reductions: frozenset[str] = ALL,
) -> Explored:
    """Search every interleaving. ``progress`` may set ``search.stop``. Raises BadInput for an
    unsupported scenario.
    """
    profile = scenario.tuned(profile)
    scenario = replace(scenario, topology=replace(scenario.topology, **SERIALS))
    scenario.require_plain(profile, "the explorer", has_pull=True)
    scenario.check_topology(profile, scenario.faults)
    if scenario.requests is None:
        problem = (
            'only requests that are listed one by one can be explored: write kind = "requests"'
        )
        raise scenario.source.error(("workload", "kind"), problem)
    asks = asks_of(scenario.requests, scenario.timing.probes, scenario.timing.hostile_s)
    kind, has_clock = _kind_of(scenario, profile), scenario.timing.tick_s > 0
    known = protocol.invariants
    wanted = known.keys() & (limits.only or known)
    shares = reuses_rooms(asks, scenario.budget) and not scenario.topology.counts_attempts
    bounds = protocol.bounds_of(profile)._replace(reuses_rooms=shares, has_clock=has_clock)
    if has_clock:
        bounds, reductions = scenario.topology.bounds(bounds), reductions & WITH_CLOCK
    judged = judges(bounds, tuple(wanted), known)
    if known.keys() - INVARIANTS.keys():  # a user's invariant may depend on the cause
        reductions -= {"causes"}
    began = time.monotonic()

    def search_with(chosen: frozenset[str]) -> Search:
        cluster = kind(protocol, profile, scenario.topology, asks, dict(scenario.budget), chosen)
        offers.add_moves(cluster)
        system = replace(cluster.system(scenario.name, add_faults), has_clock=has_clock)
        return Search(system, judged, limits.liveness, limits.memory_bytes)

    search = search_with(reductions - OF_PROOFS)
    reached, stopped, broken, seen = _searched(
        search, lambda: search_with(reductions), limits, progress
    )
    coverage = {each.invariant: each.coverage for each in judged}
    idle = {name: why for name, why in unchecked(coverage).items() if name not in broken}
    heard = seen.kinds | set(map(type, search.system.start))
    unjudged = _unjudged(heard, idle, limits.liveness and not stopped, known)
    unjudged |= {name: "it was not asked for" for name in known if name not in wanted}
    fired = {
        "total",
        *AT_START,
        *ALWAYS_TRIED,
        *(mark.removeprefix("fault ") for mark in seen.marks),
    }
    return Explored(
        scenario,
        profile,
        reached.states,
        reached.edges,
        reached.depth,
        time.monotonic() - began,
        reached.bytes,
        stopped,
        broken,
        unjudged,
        tuple(sorted(scenario.budget.keys() - fired)),
        frozenset(seen.marks),
        coverage,
    )


def _kind_of(scenario: Scenario, profile: Profile) -> Callable[..., Cluster]:
    if scenario.timing.tick_s:
        check_clock(scenario, profile)
        return partial(ClockedCluster, scenario)
    if profile["transfer"] == "pull":
        check_pull(scenario, profile)
        return PullCluster
    return Cluster


class _Searched(NamedTuple):
    reached: Progress
    stopped: str
    broken: dict[str, Broken]
    witnessed: Witnessed


def _searched(
    search: Search,
    reduced: Callable[[], Search],
    limits: Limits,
    progress: Callable[[Progress, Search], None],
) -> _Searched:
    """Run the breadth-first search and, if needed, the depth-first one.

    Breadth first comes first, since most defects show early. If none does, the depth-first search
    of a more reduced system proves that there is none. If that finds a violation or reaches the
    limit, the breadth-first search resumes, to find the shortest counterexamples.
    """
    deep = None
    if (
        native.compiled is not None
        and limits.depth == math.inf
        and limits.breadth_first < limits.states
    ):
        search.run(lambda now: progress(now, search), limits.breadth_first, until_first=True)
        if search.stopped == "limit" and not search.found and search.visited.count < limits.states:
            deep = proof.Proof(reduced(), progress, limits.states)
            deep.run(limits.only)
            if deep.stopped not in (proof.FOUND, "limit"):
                return _Searched(deep.reached, deep.stopped, {}, deep.witnessed)
            if not deep.found:
                limits = replace(limits, states=min(limits.states, Limits.states))
    if search.stopped in ("", "limit", "depth"):
        search.run(lambda now: progress(now, search), limits.states, limits.depth, limits.first)
    promises = (
        broken_promises(search, limits.only) if limits.liveness and not search.stopped else {}
    )
    reached = Progress(
        search.visited.count, search.edge_count, search.depth, 0, search.seconds, search.bytes()
    )
    broken = search.found | promises
    # any violation is too deep for breadth first
    if deep is not None and search.stopped and not broken:
        broken, reached = deep.found, max(reached, deep.reached)
    return _Searched(reached, search.stopped, broken, search.witnessed())


def _unjudged(
    heard: set[type[Any]], idle: Mapping[str, str], is_whole: bool, known: Mapping[str, Invariant]
) -> dict[str, str]:
    """The invariants that this search could not check, with the reason.

    heard: the types of all emitted events. idle: the invariants that have counted nothing, with the
    reason.
    """
    reasons: dict[str, str] = {}
    for name, invariant in known.items():
        if invariant.monitor is None:
            reasons[name] = f"not judged yet: it waits for {invariant.waits_for}"
            continue
        listens = frozenset(invariant.monitor.handles)
        wanted = listens - COMMONPLACE or listens
        if name in NOT_JUDGED:
            reasons[name] = NOT_JUDGED[name]
        elif not heard & wanted and name not in INVARIANTS:
            reasons[name] = (
                "nothing that it judges happens here "
                f"({', '.join(sorted(e.__name__ for e in wanted))})"
            )
        elif invariant.klass == "liveness" and not is_whole:
            reasons[name] = UNENDED
        elif name in idle:
            reasons[name] = idle[name]
    return reasons
