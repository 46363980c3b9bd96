"""The moves of a cluster with a clock (``tick_s``), which keep-alives and renewals need.

Time passes only when nothing else can happen, up to the next tick in which something is due.
Requests arrive at their ``at_s``, and the invariants check their real time bounds. Only a partition
makes messages take time: it begins between any two steps and ends at any later tick, with its
messages either delivered or lost.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Iterator
from functools import partial
from typing import Any, Final, NamedTuple

from kvpoll.sim.explorer import acts, clock_host
from kvpoll.sim.explorer.aims import Aim
from kvpoll.sim.explorer.builder import MEMBERS, are_opposite, restored_channel
from kvpoll.sim.explorer.clock_host import LINKS, ClockedHost
from kvpoll.sim.explorer.host import Members
from kvpoll.sim.explorer.judges import TimePassed
from kvpoll.sim.explorer.moves import Cluster, timer_id
from kvpoll.sim.explorer.process import State, Timer, Write
from kvpoll.sim.explorer.system import Channel, Move, Outcome, channel_name
from kvpoll.sim.inputs import order
from kvpoll.sim.inputs.scenario import Scenario
from kvpoll.sim.inputs.scenario_faults import TOTAL
from kvpoll.sim.simulator.ordered import Ask
from kvpoll.sim.simulator.ordered_world import partition_began, partition_ended
from kvpoll.spec.fault_traits import kinds_with
from kvpoll.spec.protocol import Profile

FAULTS: Final = kinds_with("with_clock")


def check_clock(scenario: Scenario, profile: Profile) -> None:
    """Raise BadInput for what cannot be explored with a clock."""
    error = partial(scenario.source.error, ("timing", "tick_s"))
    if others := sorted(scenario.budget.keys() - {TOTAL, *FAULTS}):
        problem = f"with tick_s the explorer does not support {', '.join(others)}"
        raise error(f"{problem}; remove tick_s, or use {', '.join(FAULTS)}")
    if profile["transfer"] == "pull":
        raise error("the pull protocol is explored with a clock of its own; remove tick_s")
    if scenario.timing.probes:
        raise error("with tick_s every request needs a time; set probes = 0, and list one more")
    if not 0.01 <= scenario.timing.tick_s <= 1:
        raise error("tick_s must be between 0.01 and 1, or 0 for no clock")


class Agenda(NamedTuple):
    """The time of a process, and what it waits for.

    calls: (when, name) of its delayed calls.
    timers: (when, index of the rank, timer).
    """

    now_s: float
    calls: list[tuple[float, str]]
    timers: list[tuple[float, int, Timer]]


def _agenda_of(state: State) -> Agenda:
    process = state.thaw()
    timers = [(process.timers[index].due[timer], index, timer) for index, timer in state.timers]
    calls = [(due_s, name) for due_s, name, _ in process.due]
    return Agenda(now_s=process.now_s, calls=calls, timers=timers)


def _is_partitioned(members: Members) -> bool:
    return (LINKS, False, 0) in members


def _with_links(members: Members, is_up: bool) -> Members:
    return tuple([(LINKS, is_up, 0) if each[0] == LINKS else each for each in members])


class ClockedCluster(Cluster):
    """A cluster with a clock. A partition ends by the scenario's ``hostile_s``."""

    HOST = ClockedHost
    EXTRA_MEMBERS = ((LINKS, True, 0),)
    host: ClockedHost

    def __init__(self, scenario: Scenario, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.host.tick_s = scenario.timing.tick_s
        self.hostile_s = scenario.timing.hostile_s
        self.asks = [ask._replace(probe=False) for ask in self.asks]
        self.arrivals_s = [*(self.host.due_s(each.t) for each in scenario.requests or ()), math.inf]
        self.agenda = functools.cache(_agenda_of)
        self.add("deadline", "R", self._pass_time, *self.servers, *self.processes)
        for name in ("R", *self.servers, *self.processes):
            self.add("step", name, partial(self._wake, name))

    def next_asks(self, router: State) -> list[Ask]:
        has_arrived = self.arrivals_s[router.admitted] <= self.agenda(router).now_s
        return super().next_asks(router) if has_arrived else []

    def landed(self, outcome: Outcome, number: int, write: Write) -> Outcome:
        now_s = self.agenda(outcome.after[0]).now_s
        outcome = super().landed(outcome, number, write)
        return outcome._replace(events=tuple([event._replace(t=now_s) for event in outcome.events]))

    # -- time

    def add_timer_moves(self, process: str) -> None:
        self.add("step", process, partial(self._fire_due, process), waits="timers")

    def _fire_due(self, process: str, state: State, members: Members) -> Iterator[Outcome]:
        now_s, _, timers = self.agenda(state)
        for due_s, index, timer in timers:
            if due_s <= now_s:
                step = self.host.step(state, members, acts.fire_timer, index, timer)
                owner = self.timer_owner(process, state, index, timer)
                yield self.outcome(step, order.FireDeadline(owner, timer_id(timer)))

    def _wake(self, node: str, state: State, members: Members) -> Iterator[Outcome]:
        """Make a delayed call that is due. Those with the same name keep their order."""
        now_s, calls, _ = self.agenda(state)
        for index, (due_s, name) in enumerate(calls):
            if due_s <= now_s and (due_s, name) not in calls[:index]:
                step = self.host.step(state, members, clock_host.wake, index)
                yield self.outcome(step, order.Wake(node, name))

    def _pass_time(self, router: State, members: Members, *others: State) -> Iterator[Outcome]:
        """Advance the clocks of all processes to the next moment at which something is due."""
        states = (router, *others)
        now_s = self.agenda(router).now_s
        dues_s = [due_s for each in states for due_s, _ in self.agenda(each).calls]
        dues_s += [due_s for each in states for due_s, _, _ in self.agenda(each).timers]
        next_s = min([*dues_s, self.arrivals_s[router.admitted]])
        if not now_s < next_s < math.inf:
            return
        if _is_partitioned(members) and next_s > self.hostile_s:
            return  # The partition has to end first.
        first, *rest = [
            self.host.step(each, (), clock_host.set_time, next_s).state for each in states
        ]
        yield Outcome(
            after=(first, members, *rest),
            label=order.PassTime(next_s - now_s),
            events=(TimePassed(next_s),),
        )

    # -- partitions

    def add_own_fault(self, aim: Aim) -> bool:
        if aim.kind != "partition":
            return False
        if aim.strikes:
            links = self.links_between_sides()
            channels = [channel_name(left, right) for left, right in links]
            self.add(aim, "R", self._begin_partition)
            # ``add`` would enable this move only while the last channel holds a message.
            self.moves.append(
                Move(
                    kind="deadline",
                    scope=("R", MEMBERS, *channels),
                    act=partial(self._end_partition, links),
                )
            )
        return True

    def deliver(
        self, sender: str, to: str, state: State, members: Members, channel: Channel
    ) -> Iterator[Outcome]:
        if _is_partitioned(members):
            return iter(())
        return super().deliver(sender, to, state, members, channel)

    def _begin_partition(self, router: State, members: Members) -> Iterator[Outcome]:
        now_s = self.agenda(router).now_s
        if router.admitted and not _is_partitioned(members) and now_s < self.hostile_s:
            notices = [
                (process, (acts.disturb, engine, False))
                for process in self.processes
                for engine in self.engines
                if are_opposite(process, engine)
            ]
            yield Outcome(
                after=(router, _with_links(members, is_up=False)),
                label=order.BeginPartition(),
                effects=tuple(notices),
                events=(partition_began(now_s),),
            )

    def _end_partition(
        self, links: list[tuple[str, str]], router: State, members: Members, *channels: Channel
    ) -> Iterator[Outcome]:
        if not _is_partitioned(members):
            return
        after = (router, _with_links(members, is_up=True))
        events = (partition_ended(self.agenda(router).now_s),)
        yield Outcome((*after, *channels), order.EndPartition(loses_messages=False), events=events)
        if any(channels):
            restored = [restored_channel(sender) for sender, _ in links]
            yield Outcome(
                (*after, *restored), order.EndPartition(loses_messages=True), events=events
            )
