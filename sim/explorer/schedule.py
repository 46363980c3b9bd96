"""Translates the faults of a scenario into the explorer's moves.

A ``[[fault]]`` is translated by its effect and its parameters, as in the simulator
(``sim/simulator/effects.py``), and never by its name: a ``bootstrap_crash`` with ``amnesia``
empties the tables. It may begin at any point. ``[parameter]`` in ``spec/faults.toml`` declares what
counts, and ``gaps.py`` names the invariants that depend on what does not.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from typing import Any, Final

from kvpoll.sim.explorer.aims import UNLIMITED, Aim, FaultPlan, total_of
from kvpoll.sim.explorer.builder import are_opposite
from kvpoll.sim.explorer.waits import patience_of, stops_registering
from kvpoll.sim.inputs.faults import Fault
from kvpoll.sim.inputs.scenario import Scenario
from kvpoll.spec.fault_traits import kinds_with
from kvpoll.spec.node_name import NodeName
from kvpoll.spec.protocol import Profile, Protocol
from kvpoll.statemachine.decisions import follows_wall_clock
from kvpoll.statemachine.roles import Machines

ALWAYS_TRIED: Final = kinds_with("always_tried")
"""Fault kinds that need no move, because the search tries every order of delivery anyway."""

AT_START: Final = kinds_with("at_start")
"""Fault kinds that are part of the initial state instead of being moves."""

START_UP_S: Final = 1.0
"""A fault that begins before this time may meet the ranks' first registrations."""

ABORTS: Final = {
    "client": "client_abort",
    "prefill": "prefill_abort",
    "decode": "decode_abort",
    "both": "abort_storm",
}
"""The move for each value of the parameter ``side``."""

DELAYS: Final = (
    "pause", "pause_activity", "server_slow", "delay_messages", "slow_rank", "slow_link",
)  # fmt: skip
"""The effects that hold something back. Every order is tried anyway, so they need no move."""

DEADLINES_OF_A_REQUEST: Final = 3
"""One on each side, and then decode's drain. That restarts itself, so there must be a limit."""

HTTP_FAULTS: Final = ("bootstrap_error", "bootstrap_slow")


def plan_faults(scenario: Scenario, protocol: Protocol, profile: Profile) -> FaultPlan:
    """Return the moves of a scenario's schedule or budget, and of its clients that leave."""
    if scenario.faults:
        plan = _of_schedule(scenario, profile)
    else:
        plan = _of_budget(scenario, protocol, profile)
    if scenario.budget.get("client_abort") and not scenario.faults:
        return plan
    leaving = [
        Aim("client_abort", fault=f"r{number}", rid=f"r{number}")
        for number, request in enumerate(scenario.requests or ())
        if request.leaves_at_s is not None
    ]
    total = min(plan.total + len(leaving), UNLIMITED)
    return replace(plan, aims=(*plan.aims, *leaving), total=total)


def _servers_of(scenario: Scenario) -> tuple[str, ...]:
    return tuple(f"B{number}" for number in range(scenario.topology.prefill.count))


def _of_budget(scenario: Scenario, protocol: Protocol, profile: Profile) -> FaultPlan:
    plan = FaultPlan.anywhere(scenario.budget)
    without_moves = (*AT_START, *ALWAYS_TRIED)
    moving = [aim for aim in plan.aims if aim.strikes and aim.kind not in without_moves]
    moving = [aim for aim in moving if not _changes_no_state(aim.kind, profile)]
    plan = replace(plan, must_fire=tuple((aim.kind, (aim.key,)) for aim in moving))
    if not scenario.budget.get("bootstrap_late"):
        return plan
    servers = _servers_of(scenario)
    plan = replace(plan, late_servers=servers, from_start_up=True)
    # A budget gives no duration. Where ranks retry for ever, a longer one only repeats the retry.
    if stops_registering(Machines(protocol, profile), profile):
        return replace(plan, long_outages=frozenset(servers))
    return plan


def _changes_no_state(kind: str, profile: Profile) -> bool:
    """Return whether a fault fires without a move: a wall clock jumps, and no timer follows it."""
    return kind == "clock_offset" and not follows_wall_clock(profile)


def _of_schedule(scenario: Scenario, profile: Profile) -> FaultPlan:
    aims: list[Aim] = []
    must_fire = []
    translations = [Translation(fault, scenario, profile) for fault in scenario.faults]
    for each in translations:
        own = each.aims()
        aims += own
        is_delay = each.fault.kind.effect in DELAYS or each.cuts_router_off
        needs_move = not _changes_no_state(each.fault.kind.name, profile)
        if needs_move and not is_delay and not each.is_late_server:
            must_fire.append((each.fault.kind.name, tuple(aim.key for aim in own)))
    late_servers = {each.fault.target for each in translations if each.is_late_server}
    long_outages = {each.engine for each in translations if each.is_long_outage}
    return FaultPlan(
        aims=tuple(aims),
        total=total_of(aims),
        late_servers=tuple(sorted(late_servers)),
        from_start_up=any(each.meets_start_up for each in translations),
        long_outages=frozenset(long_outages),
        must_fire=tuple(must_fire),
    )


class Translation:
    """Translates one ``[[fault]]``.

    * engine: the engine or server of its target.
    * for_s: how long it lasts at most, since all faults end at ``hostile_s``.
    """

    def __init__(self, fault: Fault, scenario: Scenario, profile: Profile) -> None:
        self.fault = fault
        self.parameters = fault.parameters
        self.scenario = scenario
        self.profile = profile
        self.patience = patience_of(profile)
        self.engine = NodeName.parse(fault.target).engine
        self.for_s = max(0.0, min(fault.for_s, scenario.timing.hostile_s - fault.at_s))

    def aims(self) -> list[Aim]:
        """Return the fault's moves."""
        if self.parameters.get("share") == 0:
            return []
        own = EFFECTS[self.fault.kind.effect](self)
        return [*own, *self._early_deadlines()]

    def _aim(self, kind: str, strikes: int = 1, **limits: Any) -> Aim:
        return Aim(kind, strikes, self.fault.id, self.fault.target)._replace(**limits)

    # -- time

    @property
    def wait_s(self) -> float:
        """How long it can hold something back that the explorer's deadlines would wait for."""
        parameters = self.parameters
        match self.fault.kind.effect:
            case "pause" | "pause_activity" | "sever" | "refuse_connections":
                return self.for_s
            case "slow_link":
                return min(self.for_s, self._transfers_s * float(parameters["factor"] - 1))
            case "slow_rank":
                return computing_s(self.scenario) * float(parameters["factor"] - 1)
            case "delay_messages":
                return float(parameters["delay_s"])
            case "server_slow":
                return min(float(parameters["slow_s"]), self.patience.http_s)
            case "strike_writes" if self.fault.fails_writes:
                return float(parameters["late_s"] + parameters["settle_s"])
            case "jump_clock" if follows_wall_clock(self.profile):
                return max(0.0, float(parameters["offset_s"]))
        return 0.0

    @property
    def _transfers_s(self) -> float:
        topology = self.scenario.topology
        tokens = sum(request.input_tokens for request in self.scenario.requests or ())
        return tokens * topology.kv_bytes_per_token / topology.link_bytes_per_s

    def _early_deadlines(self) -> Iterator[Aim]:
        """Let the deadlines pass that the fault outlasts, on the ranks that wait for it too."""
        if self.profile["transfer"] == "pull":
            # Under pull, one move makes everything late by a lease.
            if self.wait_s >= 1:
                leases = math.ceil(self.wait_s / self.profile.number("kv_lease_s"))
                yield self._aim("slow_rank", leases)
        elif self.wait_s >= self.patience.deadline_s:
            target = self.fault.target if self.fault.kind.effect == "jump_clock" else "*"
            strikes = DEADLINES_OF_A_REQUEST * len(self.scenario.requests or ())
            yield self._aim("slow_rank", strikes, target=target, wait_s=self.wait_s)

    @property
    def _begins_at_start_up(self) -> bool:
        return self.fault.trigger is not None or self.fault.at_s < START_UP_S

    @property
    def fails_calls(self) -> bool:
        """Whether it can make calls to a bootstrap server fail, although that is up."""
        return any(aim.kind in HTTP_FAULTS for aim in self.aims())

    @property
    def meets_start_up(self) -> bool:
        """Whether it can disturb the ranks' first registrations."""
        stops_server = self.fault.kind.effect == "process_down" and self._is_on_server
        return self._begins_at_start_up and (stops_server or self.fails_calls)

    # -- processes

    @property
    def _is_on_server(self) -> bool:
        return NodeName.parse(self.fault.target).is_bootstrap

    @property
    def is_late_server(self) -> bool:
        """Whether it keeps a bootstrap server down from the start."""
        return self._is_on_server and self.fault.is_down_from_the_start

    @property
    def is_outage(self) -> bool:
        """Whether it keeps a process down."""
        return self.fault.kind.effect in ("process_down", "drain", "replace_process")

    @property
    def is_long_outage(self) -> bool:
        """Whether it keeps a process down until a rank may have given something up."""
        if not self.is_outage:
            return False
        if self._is_on_server:
            return self.for_s >= min(self.patience.retries_s, self.patience.request_s)
        return self.for_s >= min(self.patience.retries_s, self.patience.deadline_s)

    def _process_down(self) -> Iterator[Aim]:
        if self.is_late_server:
            return
        if self._is_on_server:
            has_amnesia = self.parameters["amnesia"]
            yield self._aim("bootstrap_amnesia" if has_amnesia else "bootstrap_crash")
            return
        misses_no_heartbeat = self.for_s < self.profile.number("heartbeat_interval_s")
        is_quick = self.fault.kind.name == "quick_restart" and misses_no_heartbeat
        yield self._aim("quick_restart" if is_quick else "rank_crash", target=self.engine)

    def _on_engine(self) -> Iterator[Aim]:
        yield self._aim(self.fault.kind.name, target=self.engine)

    def _suspect_falsely(self) -> Iterator[Aim]:
        yield self._suspicions(is_mutual=False)

    def _suspicions(self, is_mutual: bool) -> Aim:
        """Return the aim with which every process may suspect the target once."""
        topology = self.scenario.topology
        shapes = (topology.prefill, topology.decode)
        processes = [shape.count * shape.sizes.dp * shape.sizes.pp for shape in shapes]
        return self._aim(
            "false_suspicion", sum(processes), peer=self.fault.peer, is_mutual=is_mutual
        )

    def _jump_clock(self) -> Iterator[Aim]:
        if self.parameters["offset_s"] < 0:
            yield self._aim("clock_offset")

    def _fail_allocations(self) -> Iterator[Aim]:
        aim = self._aim("allocation_failure")
        ranks = sum(map(aim.hits, self.scenario.topology.ranks))
        yield aim._replace(strikes=self.parameters["count"] * ranks)

    # -- requests

    @property
    def _requests(self) -> int:
        """How many requests it can hit: those that are dispatched while it lasts."""
        requests = self.scenario.requests or ()
        if self.fault.trigger is not None:
            return len(requests)
        begin_s = self.fault.at_s
        return max(1, sum(begin_s <= each.t <= begin_s + self.for_s for each in requests))

    def _abort_requests(self) -> Iterator[Aim]:
        yield self._aim(ABORTS[self.parameters["side"]], self._requests)

    def _stage_abort(self) -> Iterator[Aim]:
        engine = self.engine if NodeName.parse(self.engine).is_prefill else "*"
        yield self._aim("pp_abort", self._requests, target=engine, stage=self.parameters["stage"])

    def _override_dp(self) -> Iterator[Aim]:
        yield self._aim("dp_override", self._requests, shift=self.parameters["shift"])

    def _on_requests(self) -> Iterator[Aim]:
        yield self._aim(self.fault.kind.name, self._requests)

    # -- messages and calls

    @property
    def cuts_links(self) -> bool:
        """Whether it cuts the links between its target and its peer."""
        return self.fault.kind.effect in ("sever", "refuse_connections")

    @property
    def cuts_router_off(self) -> bool:
        """Whether one of those is a link of the router, which has no move that loses a message."""
        link = self._aim("partition", peer=self.fault.peer)
        ranks = self.scenario.topology.ranks
        return self.cuts_links and any(link.hits_link("R", rank) for rank in ranks)

    @property
    def cuts_sides_apart(self) -> bool:
        """Whether it cuts every link between prefill and decode, as a clock's partition does."""
        link = self._aim("partition", peer=self.fault.peer)
        pairs = itertools.combinations(self.scenario.topology.ranks, 2)
        between_sides = [pair for pair in pairs if are_opposite(*pair)]
        return self.cuts_links and all(link.hits_link(*pair) for pair in between_sides)

    def _lose_messages(self) -> Iterator[Aim]:
        count = self.parameters["count"]
        yield self._aim("message_loss", count, message=self.parameters["message"])

    def _duplicate_messages(self) -> Iterator[Aim]:
        yield self._aim("message_duplicate", UNLIMITED)

    def _failed_calls(self, kind: str, target: str) -> Aim:
        """Return the aim with which calls to a bootstrap server fail.

        A short fault costs as many attempts as there are ranks, and a long one any number.
        """
        is_long = self.for_s >= self.patience.retries_s
        strikes = UNLIMITED if is_long else len(self.scenario.topology.ranks)
        return self._aim(kind, strikes, target=target, peer=self.fault.peer)

    def _server_errors(self) -> Iterator[Aim]:
        yield self._failed_calls("bootstrap_error", self.fault.target)

    def _server_slow(self) -> Iterator[Aim]:
        round_trip_s = self.parameters["slow_s"] + 2 * self.scenario.topology.http_latency_s
        if round_trip_s > self.patience.http_s:
            yield self._failed_calls("bootstrap_slow", self.fault.target)

    def _delay_messages(self) -> Iterator[Aim]:
        # A call is delayed on its way there and back.
        if 2 * self.wait_s >= self.patience.http_s:
            yield self._failed_calls("bootstrap_slow", self.fault.target)

    def _pause(self) -> Iterator[Aim]:
        if self.for_s >= self.patience.heartbeats_s:
            yield self._suspicions(is_mutual=True)
        if self.for_s >= self.patience.http_s:
            yield self._failed_calls("bootstrap_error", "*")

    def _sever(self) -> Iterator[Aim]:
        peer = self.fault.peer
        if not self.scenario.timing.tick_s:
            yield self._aim("partition", UNLIMITED, peer=peer)
        elif self.cuts_sides_apart:
            # With a clock this move lasts, and silences the heartbeats by itself.
            yield self._aim("partition")
        settles = self.scenario.topology.settles_writes
        failure = "write_fail" if settles else "write_unsettled"
        yield self._aim(failure, UNLIMITED, peer=peer)
        is_refused = self.fault.kind.effect == "refuse_connections"
        is_long = self.for_s >= self.patience.heartbeats_s and not self.scenario.timing.tick_s
        if is_refused or is_long:
            yield self._suspicions(is_mutual=True)
        calls = self._failed_calls("bootstrap_error", self.fault.target)
        links = itertools.product(self.scenario.topology.ranks, _servers_of(self.scenario))
        if any(calls.hits_link(*link) for link in links):
            yield calls

    # -- writes

    def _strike_writes(self) -> Iterator[Aim]:
        parameters = self.parameters
        if not self.fault.fails_writes:
            kind = "write_late"
        elif not parameters.get("confirmed", True):
            kind = "write_unsettled"
        else:
            kind = "write_partial" if parameters["places"] else "write_fail"
        yield self._aim(kind, UNLIMITED, may_land=parameters["places"] > 0)

    def _only_waits(self) -> Iterator[Aim]:
        return iter(())


def computing_s(scenario: Scenario) -> float:
    """Return how long the engines take at most to compute all requests, one after the other."""
    topology = scenario.topology
    total_s = 0.0
    for request in scenario.requests or ():
        total_s += request.input_tokens / topology.prefill.tokens_per_s
        total_s += request.output_tokens * topology.decode.iteration_s
    return total_s


EFFECTS: Final[Mapping[str, Callable[[Translation], Iterator[Aim]]]] = {
    "process_down": Translation._process_down,
    "pause": Translation._pause,
    "pause_activity": Translation._only_waits,
    "server_slow": Translation._server_slow,
    "server_errors": Translation._server_errors,
    "delay_messages": Translation._delay_messages,
    "duplicate_messages": Translation._duplicate_messages,
    "sever": Translation._sever,
    "refuse_connections": Translation._sever,
    "lose_messages": Translation._lose_messages,
    "strike_writes": Translation._strike_writes,
    "slow_rank": Translation._only_waits,
    "slow_link": Translation._only_waits,
    "fail_allocations": Translation._fail_allocations,
    "abort_requests": Translation._abort_requests,
    "stage_abort": Translation._stage_abort,
    "override_dp": Translation._override_dp,
    "reuse_rooms": Translation._on_requests,
    "jump_clock": Translation._jump_clock,
    "suspect_falsely": Translation._suspect_falsely,
    "replace_process": Translation._on_engine,
    "drain": Translation._on_engine,
    "call_early": Translation._on_requests,
}
"""The moves of each effect, beside the early deadlines that all of them have."""
