"""What a search cannot represent, and the invariants that it therefore has not checked.

A violation of such an invariant is still real, and is reported. Only its absence proves nothing.
``make verdicts`` looks for missing gaps, by comparing the explorer with the simulator.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from dataclasses import replace
from typing import Final, NamedTuple

from kvpoll.sim.explorer import clock, pull
from kvpoll.sim.explorer.aims import Aim, FaultPlan
from kvpoll.sim.explorer.schedule import Translation, computing_s
from kvpoll.sim.explorer.waits import patience_of
from kvpoll.sim.inputs import faults
from kvpoll.sim.inputs.scenario import Scenario
from kvpoll.spec.invariants.catalogue import TimeTrait, with_trait
from kvpoll.spec.protocol import Profile, Protocol
from kvpoll.statemachine.decisions import sends_again

ALL: Final = ("*",)
"""In place of a list of invariants: all of them, also the user's."""

OF_TOMBSTONES: Final = with_trait(TimeTrait.TOMBSTONES)
OF_HEALTHY_REQUESTS: Final = with_trait(TimeTrait.RECENT_FAULTS)
OF_RETRIES: Final = with_trait(TimeTrait.RETRIES)
OF_PROBES: Final = with_trait(TimeTrait.PROBES)
TIMED: Final = with_trait(TimeTrait.BOUNDED)
STALLS: Final = frozenset(with_trait(TimeTrait.STALLS))

LOSES_ROUTERS_MESSAGES: Final = "loses messages of the router, which the explorer cannot"


class Gap(NamedTuple):
    """Something that the search leaves out, and the ids of the invariants that depend on it.

    is_of_file: the file asks for it, so it gets a warning. The others are the explorer's limits.
    """

    reason: str
    invariants: tuple[str, ...]
    is_of_file: bool = False


def _is_supported(aim: Aim, scenario: Scenario, profile: Profile) -> bool:
    if scenario.timing.tick_s:
        return aim.kind in clock.FAULTS
    if profile["transfer"] == "pull":
        return aim.kind in pull.FAULTS
    return True


def supported(plan: FaultPlan, scenario: Scenario, profile: Profile) -> FaultPlan:
    """Return a plan without the moves that a cluster with a clock lacks."""
    aims = [aim for aim in plan.aims if _is_supported(aim, scenario, profile)]
    long_outages = frozenset() if _has_time(scenario, profile) else plan.long_outages
    return replace(plan, aims=tuple(aims), long_outages=long_outages)


def _has_time(scenario: Scenario, profile: Profile) -> bool:
    """Return whether time is part of the state. An outage of any length then has no last state."""
    return bool(scenario.timing.tick_s) or profile["transfer"] == "pull"


def gaps_of(
    scenario: Scenario,
    protocol: Protocol,
    profile: Profile,
    plan: FaultPlan,
    broken: Collection[str],
) -> list[Gap]:
    """Return the gaps of a search, each with the invariants that it has not broken anyway.

    plan: with the moves that are not ``supported``.
    """
    gaps = [*_in_moves(scenario, profile, plan), *_in_probes(scenario)]
    if not scenario.faults:
        gaps += _in_budget(scenario, profile)
    for fault in scenario.faults:
        gaps += _in_fault(Translation(fault, scenario, profile))
    if not scenario.timing.tick_s:
        gaps += _in_workload(scenario, profile)
        gaps += _in_time_bounds(scenario, protocol, profile, broken)
    for invariant in protocol.invariants.values():
        if invariant.needs_run:
            gaps.append(Gap(invariant.needs_run, (invariant.id,)))
    found = []
    for gap in dict.fromkeys(gaps):
        names = protocol.invariants if gap.invariants == ALL else gap.invariants
        found.append(gap._replace(invariants=tuple(name for name in names if name not in broken)))
    return [gap for gap in found if gap.invariants]


def _in_moves(scenario: Scenario, profile: Profile, plan: FaultPlan) -> Iterator[Gap]:
    if plan.long_outages and _has_time(scenario, profile):
        yield Gap("with a clock, a process that is down restarts at once", TIMED, is_of_file=True)
    for aim in plan.aims:
        if not _is_supported(aim, scenario, profile):
            reason = f"a fault acts like {aim.kind}, which cannot be explored with a clock"
            yield Gap(reason, ALL, is_of_file=True)
        if aim.kind == "message_loss" and not scenario.topology.numbers_messages:
            yield Gap("the explorer's ranks notice every lost message", ALL)


def _in_budget(scenario: Scenario, profile: Profile) -> Iterator[Gap]:
    for name, kind in faults.kinds().items():
        cuts_router_off = kind.effect == "sever" and kind.parameters["peer"] == "*"
        if scenario.budget.get(name) and cuts_router_off and not sends_again(profile):
            yield Gap(f"{name} {LOSES_ROUTERS_MESSAGES}", TIMED, is_of_file=True)


def _in_probes(scenario: Scenario) -> Iterator[Gap]:
    shapes = (scenario.topology.prefill, scenario.topology.decode)
    has_replicas = any(shape.count * shape.sizes.dp > 1 for shape in shapes)
    if has_replicas and scenario.timing.probes > 1:
        yield Gap("the explorer sends one probe, which reaches only one replica", OF_PROBES)


def _in_fault(translation: Translation) -> Iterator[Gap]:
    fault = translation.fault
    name = fault.kind.name
    patience = translation.patience
    wait_s = translation.wait_s
    if translation.cuts_router_off and not sends_again(translation.profile):
        yield Gap(f"{name} {LOSES_ROUTERS_MESSAGES}", ALL, is_of_file=True)
    if translation.scenario.timing.tick_s:
        takes_time = wait_s >= translation.scenario.timing.tick_s or translation.cuts_links
        if takes_time and not translation.cuts_sides_apart:
            reason = f"{name} takes time, but with a clock only a partition of both sides does"
            yield Gap(reason, ALL, is_of_file=True)
        return
    if wait_s >= patience.tombstone_s:
        yield Gap(f"{name} can outlast the record of an ended room", OF_TOMBSTONES, is_of_file=True)
    if wait_s >= min(patience.retries_s, patience.heartbeats_s):
        yield Gap(f"{name} can outlast a rank's retries or heartbeats", TIMED, is_of_file=True)
    if translation.is_outage or translation.fails_calls:
        yield Gap("how long a rank waits after the fault needs a clock", OF_RETRIES)
        if translation.scenario.topology.prefill_first:
            # Only decode can end prefill's leg, and it may fail before it has found prefill.
            yield Gap("how long prefill holds pages for a lost request needs a clock", ("R1",))


def _in_workload(scenario: Scenario, profile: Profile) -> Iterator[Gap]:
    if computing_s(scenario) >= patience_of(profile).request_s:
        yield Gap("a request can take longer to compute than a deadline", ALL, is_of_file=True)


def _in_time_bounds(
    scenario: Scenario, protocol: Protocol, profile: Profile, broken: Collection[str]
) -> Iterator[Gap]:
    bounds = protocol.bounds_of(profile)
    reason = "a deadline is longer than its bound, and whether that matters needs a clock"
    if patience_of(profile).longest_s > bounds.end_s:
        yield Gap(reason, ("L1", "R1"))
    holding = "kv_lease_s" if profile["transfer"] == "pull" else "drain_timeout_s"
    if profile.number(holding) > bounds.stall_s:
        yield Gap(reason, ("R1",))
    if scenario.faults:
        yield Gap("which requests a fault excuses needs a clock", OF_HEALTHY_REQUESTS)
    if not STALLS.isdisjoint(broken):
        yield Gap("another violation makes requests wait, and for how long needs a clock", TIMED)
