"""Explores a scenario: checks every interleaving against the invariants."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, Final, NamedTuple

from kvpoll.sim.explorer import counterexample, depth_first, native, offers
from kvpoll.sim.explorer.aims import FaultPlan
from kvpoll.sim.explorer.budget import fault_mark
from kvpoll.sim.explorer.clock import ClockedCluster, check_clock
from kvpoll.sim.explorer.faults import add_faults
from kvpoll.sim.explorer.gaps import Gap, gaps_of, supported
from kvpoll.sim.explorer.judges import judges
from kvpoll.sim.explorer.moves import Cluster
from kvpoll.sim.explorer.properties import STORM, liveness_violations
from kvpoll.sim.explorer.pull import PullCluster, check_pull
from kvpoll.sim.explorer.reductions import ALL, DEPTH_FIRST_ONLY, WITH_CLOCK, reuses_rooms
from kvpoll.sim.explorer.schedule import plan_faults
from kvpoll.sim.explorer.search import Broken, Progress, Search, Witnessed
from kvpoll.sim.inputs.faults import kinds
from kvpoll.sim.inputs.scenario import Scenario
from kvpoll.sim.inputs.topology import SERIALS
from kvpoll.sim.simulator.defect_errors import blaming_rows
from kvpoll.sim.simulator.ordered import Ask, asks_of
from kvpoll.spec.evidence.liveness import NeverHealed
from kvpoll.spec.invariants import INVARIANTS, Invariant
from kvpoll.spec.invariants.catalogue import TimeTrait, with_trait
from kvpoll.spec.invariants.coverage import Coverage, unchecked
from kvpoll.spec.own_rows import unfired_rows
from kvpoll.spec.protocol import Profile, Protocol
from kvpoll.spec.rows import Row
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
    selected: the invariants that were asked for by name.
    unfired: the fault kinds that never had an effect.
    unfired_rows: the "file:line" of each row of the user's defects that no machine took.
    fired_rows: the rows of defects that some machine took.
    plan: the moves that stood for the scenario's faults.
    gaps: what the search could not represent. The invariants that depend on it are ``unjudged``.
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
    selected: tuple[str, ...] = ()
    plan: FaultPlan = field(default_factory=FaultPlan)
    gaps: tuple[Gap, ...] = ()
    unfired_rows: Sequence[str] = ()
    fired_rows: frozenset[Row] = frozenset()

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
    """Search every interleaving. Raises BadInput for an unsupported scenario.

    progress: is called from time to time, and may set ``search.stop``.
    """
    profile = scenario.tuned(profile)
    scenario = replace(scenario, topology=replace(scenario.topology, **SERIALS))
    _require_explorable(scenario, profile)
    asks = _listed_requests(scenario)
    make_cluster = _cluster_class(scenario, profile)
    has_clock = scenario.timing.tick_s > 0
    known = protocol.invariants
    whole_plan = plan_faults(scenario, protocol, profile)
    plan = supported(whole_plan, scenario, profile)
    shares_rooms = reuses_rooms(asks, plan.by_kind) and not scenario.topology.counts_attempts
    bounds = protocol.bounds_of(profile)._replace(reuses_rooms=shares_rooms, has_clock=has_clock)
    if has_clock:
        bounds = scenario.topology.bounds(bounds)._replace(failing_s=0.0)
        reductions = reductions & WITH_CLOCK
    checkers = judges(bounds, tuple(known.keys() & (limits.only or known)), known)
    if known.keys() - INVARIANTS.keys():
        # A user's invariant may tell the causes apart that this reduction merges.
        reductions -= {"causes"}
    began = time.monotonic()
    machines = []

    def search_with(chosen: frozenset[str], has_endless_retries: bool) -> Search:
        topology = scenario.topology
        cluster = make_cluster(protocol, profile, topology, asks, plan, chosen, has_endless_retries)
        machines.append(cluster.host.machines)
        offers.add_moves(cluster)
        system = replace(cluster.system(scenario.name, add_faults), has_clock=has_clock)
        return Search(
            system, checkers, keep_graph=limits.liveness, memory_bytes=limits.memory_bytes
        )

    with blaming_rows(profile):
        result = _run_fairly(search_with, reductions, limits, progress)

    coverage = {each.invariant: each.coverage for each in checkers}
    gaps = [*gaps_of(scenario, protocol, profile, whole_plan, result.broken), *result.gaps]
    fired = frozenset(row for each in machines for row in each.fired)
    explored = Explored(
        scenario=scenario,
        profile=profile,
        states=result.reached.states,
        edges=result.reached.edges,
        depth=result.reached.depth,
        seconds=time.monotonic() - began,
        bytes=result.reached.bytes,
        stopped=result.stopped,
        broken=result.broken,
        unjudged=_left_unchecked(result, coverage, gaps, limits, known),
        unfired=_unfired(plan, result.witnessed),
        marks=frozenset(result.witnessed.marks),
        coverage=coverage,
        selected=limits.only or (),
        plan=plan,
        gaps=tuple(gaps),
        unfired_rows=unfired_rows(profile, fired),
        fired_rows=fired,
    )
    return explored if has_clock else _without_timed_waits(explored, protocol)


def _without_timed_waits(explored: Explored, protocol: Protocol) -> Explored:
    """List a wait as not checked if a periodic call ends it, such as a keep-alive.

    Without a clock the explorer makes no such calls, so only a replay can tell.
    """
    timed = tuple(
        name
        for name, broken in explored.broken.items()
        if name in with_trait(TimeTrait.PROMPT)
        and counterexample.ends_in_time(protocol, explored, broken)
    )
    reason = "a periodic message ends the wait that was found, and that needs a clock"
    explored = _with_gap(explored, Gap(reason, timed))
    if not explored.profile.declared_timers:
        return explored
    # Without their durations, declared timers expire in orders that no run has.
    untimely = tuple(
        name
        for name, broken in explored.broken.items()
        if not counterexample.is_confirmed(protocol, explored, broken)
    )
    reason = "which of your timers expires first needs a clock (tick_s)"
    return _with_gap(explored, Gap(reason, untimely, is_of_file=True))


def _with_gap(explored: Explored, gap: Gap) -> Explored:
    """Turn the violations that a gap names into invariants that were not checked."""
    timed = gap.invariants
    if not timed:
        return explored
    return replace(
        explored,
        broken={name: broken for name, broken in explored.broken.items() if name not in timed},
        unjudged={**explored.unjudged, **dict.fromkeys(timed, gap.reason)},
        gaps=(*explored.gaps, gap),
    )


def _require_explorable(scenario: Scenario, profile: Profile) -> None:
    scenario.require_plain(profile, "the explorer", has_pull=True)
    scenario.check_topology(profile, scenario.faults)
    for name, kind in kinds().items():
        if name in scenario.budget and "explore" not in kind.tools:
            problem = f"the explorer cannot inject {name}; remove it, or use `kvpoll run`"
            raise scenario.source.error(
                ("fault",) if scenario.faults else ("faults", name), problem
            )


def _listed_requests(scenario: Scenario) -> list[Ask]:
    if scenario.requests is None:
        problem = (
            'only requests that are listed one by one can be explored: write kind = "requests", '
            "or use `kvpoll run --seeds N`"
        )
        raise scenario.source.error(("workload", "kind"), problem)
    return asks_of(scenario.requests, scenario.timing.probes, scenario.timing.hostile_s)


def _unfired(plan: FaultPlan, witnessed: Witnessed) -> tuple[str, ...]:
    """Return the kinds of the scenario's faults that need a move, of which none was ever taken."""
    unfired = {
        kind for kind, keys in plan.must_fire if witnessed.marks.isdisjoint(map(fault_mark, keys))
    }
    return tuple(sorted(unfired))


def _cluster_class(scenario: Scenario, profile: Profile) -> Callable[..., Cluster]:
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
    gaps: tuple[Gap, ...] = ()


def _run_fairly(
    search_with: Callable[[frozenset[str], bool], Search],
    reductions: frozenset[str],
    limits: Limits,
    progress: Callable[[Progress, Search], None],
) -> _Searched:
    """Search, and search again if a retry has kept the expiries waiting for ever.

    They wait for retries because those usually end. But decode looks up a failed request's prefill
    until the room expires, so such a cycle need not be a violation.
    """

    def run(has_endless_retries: bool) -> _Searched:
        search = search_with(reductions - DEPTH_FIRST_ONLY, has_endless_retries)
        reduced = partial(search_with, reductions, has_endless_retries)
        result = _run_searches(search, reduced, limits, progress)
        result.witnessed.add((), map(type, search.system.start))
        return result

    result = run(has_endless_retries=False)
    cycles = [taken.move for broken in result.broken.values() for taken in broken.cycle]
    if any(move.retries_again for move in cycles):
        result = run(has_endless_retries=True)
    return _without_doubts(result)


def _without_doubts(result: _Searched) -> _Searched:
    """Turn each cycle that is no violation by itself into a gap."""
    broken = {}
    gaps = []
    for name, found in result.broken.items():
        is_never_probed = isinstance(found.evidence, NeverHealed) and bool(found.cycle)
        if name != STORM and found.is_storm:
            gaps.append(Gap("the explorer's timers wait for a storm of messages to end", (name,)))
        elif found.awaits_retry:
            gaps.append(Gap("whether a retry comes in time needs a clock", (name,)))
        elif is_never_probed and "R1" in result.broken:
            # The heal waits for a cluster that never rests. R1 reports that, and no probe failed.
            gaps.append(Gap("the cluster can stay busy for ever, and then gets no probe", (name,)))
        else:
            broken[name] = found
    return result._replace(broken=broken, gaps=tuple(gaps))


def _run_searches(
    search: Search,
    reduced: Callable[[], Search],
    limits: Limits,
    progress: Callable[[Progress, Search], None],
) -> _Searched:
    """Run the breadth-first search and, if needed, the depth-first one.

    Breadth first comes first, since most defects show early. If none does, the depth-first search
    of a more reduced system shows that there is none. If that finds a violation or reaches the
    limit, the breadth-first search resumes, to find the shortest counterexamples.
    """
    deep = None
    can_go_deep = native.compiled is not None and limits.depth == math.inf
    if can_go_deep and limits.breadth_first < limits.states:
        search.run(lambda now: progress(now, search), limits.breadth_first, until_first=True)
        if search.stopped == "limit" and not search.found and search.visited.count < limits.states:
            deep = depth_first.DepthFirstSearch(reduced(), progress, limits.states)
            deep.run(limits.only)
            if deep.stopped not in (depth_first.FOUND, "limit"):
                return _Searched(deep.reached, deep.stopped, {}, deep.witnessed)
            if not deep.found:
                # A limit that was raised for the depth-first search would exhaust the memory here.
                limits = replace(limits, states=min(limits.states, Limits.states))
    if search.stopped in ("", "limit", "depth"):
        search.run(lambda now: progress(now, search), limits.states, limits.depth, limits.first)
    broken = dict(search.found)
    if limits.liveness and not search.stopped:
        broken |= liveness_violations(search, limits.only)
    reached = Progress(
        states=search.visited.count,
        edges=search.edge_count,
        depth=search.depth,
        frontier=0,
        seconds=search.seconds,
        bytes=search.bytes(),
    )
    if deep is not None and search.stopped and not broken:
        # If there is a violation, it is too deep for breadth first. A long path has to do.
        broken = deep.found
        reached = max(reached, deep.reached)
    return _Searched(reached, search.stopped, broken, search.witnessed())


def _left_unchecked(
    result: _Searched,
    coverage: Mapping[str, Coverage],
    gaps: list[Gap],
    limits: Limits,
    known: Mapping[str, Invariant],
) -> dict[str, str]:
    """Return ``Explored.unjudged``: also what depends on a gap, or was not asked for."""
    idle = {name: why for name, why in unchecked(coverage).items() if name not in result.broken}
    has_checked_liveness = limits.liveness and not result.stopped
    reasons = _unjudged(result.witnessed.kinds, idle, has_checked_liveness, known)
    for gap in gaps:
        for name in gap.invariants:
            reasons.setdefault(name, gap.reason)
    in_order = {name: reasons[name] for name in known if name in reasons.keys() - result.broken}
    wanted = limits.only or known
    return in_order | {name: "it was not asked for" for name in known if name not in wanted}


def _unjudged(
    emitted: set[type[Any]],
    idle: Mapping[str, str],
    has_checked_liveness: bool,
    known: Mapping[str, Invariant],
) -> dict[str, str]:
    """The invariants that this search could not check, with the reason.

    emitted: the types of all emitted events.
    idle: the invariants that have counted nothing, with the reason.
    """
    reasons: dict[str, str] = {}
    for name, invariant in known.items():
        if invariant.monitor is None:
            reasons[name] = f"not judged yet: it waits for {invariant.waits_for}"
            continue
        handled = frozenset(invariant.monitor.handles)
        wanted = (handled - COMMONPLACE) or handled
        if invariant.needs_clock:
            reasons[name] = invariant.needs_clock
        elif not emitted & wanted and name not in INVARIANTS:
            reasons[name] = (
                "nothing that it judges happens here "
                f"({', '.join(sorted(e.__name__ for e in wanted))})"
            )
        elif invariant.klass == "liveness" and not has_checked_liveness:
            reasons[name] = UNENDED
        elif name in idle:
            reasons[name] = idle[name]
    return reasons
