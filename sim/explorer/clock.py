"""The moves of a cluster with a clock, for scenarios that set ``tick_s``: keep-alives, renewals and
expiries.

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
from kvpoll.sim.explorer.clock_host import LINKS, ClockedHost
from kvpoll.sim.explorer.host import Lives, State, Write
from kvpoll.sim.explorer.judges import TimePassed
from kvpoll.sim.explorer.moves import LIVES, Cluster
from kvpoll.sim.explorer.system import Move, Outcome
from kvpoll.sim.inputs.scenario import TOTAL, Scenario
from kvpoll.sim.simulator.ordered import Ask
from kvpoll.sim.simulator.ordered_world import partition_began, partition_ended
from kvpoll.spec.fault_traits import kinds_with
from kvpoll.spec.node_name import NodeName
from kvpoll.spec.protocol import Profile
from kvpoll.statemachine.ranks.host import engine_of

FAULTS: Final = kinds_with("with_clock")


def check_clock(scenario: Scenario, profile: Profile) -> None:
    """Raises BadInput for what cannot be explored with a clock."""
    place = "timing", "tick_s"
    if others := sorted(scenario.budget.keys() - {TOTAL, *FAULTS}):
        problem = f"with tick_s the explorer does not support {', '.join(others)}"
        raise scenario.source.error(place, f"{problem}; remove tick_s, or use {', '.join(FAULTS)}")
    if profile["transfer"] == "pull":
        raise scenario.source.error(
            place, "the pull protocol is explored with a clock of its own; remove tick_s"
        )
    if scenario.timing.probes:
        raise scenario.source.error(
            place, "with tick_s every request needs a time; set probes = 0, and list one more"
        )
    if not 0.01 <= scenario.timing.tick_s <= 1:
        raise scenario.source.error(place, "tick_s must be between 0.01 and 1, or 0 for no clock")


class Agenda(NamedTuple):
    """The time of a process, and what it waits for. calls: (when, name). timers: (when, which rank,
    which timer).
    """

    now_s: float
    calls: list[tuple[float, str]]
    timers: list[tuple[float, int, Any]]


def _agenda_of(state: State) -> Agenda:
    process = state.thaw()
    timers = [(process.timers[place].due[timer], place, timer) for place, timer in state.timers]
    return Agenda(process.now_s, [each[:2] for each in process.due], timers)


def _is_cut(lives: Lives) -> bool:
    return (LINKS, False, 0) in lives


def _with_links(lives: Lives, is_up: bool) -> Lives:
    return tuple([(LINKS, is_up, 0) if each[0] == LINKS else each for each in lives])


class ClockedCluster(Cluster):
    """A cluster with a clock. A partition ends by the scenario's ``hostile_s``."""

    HOST = ClockedHost
    CLOCKS = ((LINKS, True, 0),)
    host: ClockedHost

    def __init__(self, scenario: Scenario, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.host.tick_s, self.hostile_s = scenario.timing.tick_s, scenario.timing.hostile_s
        self.asks = [ask._replace(probe=False) for ask in self.asks]
        self.arrivals_s = [*(self.host.due_s(each.t) for each in scenario.requests or ()), math.inf]
        self.agenda = functools.cache(_agenda_of)
        self.add("time passes", "deadline", "R", self._pass_time, *self.servers, *self.parts)
        for name in ("R", *self.servers, *self.parts):
            self.add(f"{name} wakes", "step", name, self._wake)

    def next_asks(self, router: State) -> list[Ask]:
        return (
            super().next_asks(router)
            if self.arrivals_s[router.admitted] <= self.agenda(router).now_s
            else []
        )

    def landed(self, outcome: Outcome, number: int, write: Write) -> Outcome:
        outcome, now_s = super().landed(outcome, number, write), self.agenda(outcome.after[0]).now_s
        return outcome._replace(events=tuple([event._replace(t=now_s) for event in outcome.events]))

    # -- time

    def of_timers(self, part: str) -> None:
        self.add(f"a deadline of {part} passes", "step", part, self._ring_due, waits="timers")

    def _ring_due(self, state: State, lives: Lives) -> Iterator[Outcome]:
        now_s, _, timers = self.agenda(state)
        for due_s, place, (own, name) in timers:
            if due_s <= now_s:
                step = self.host.step(state, lives, acts.ring, place, (own, name))
                yield self.outcome(step, f"{name} of room {own.room}/{own.attempt}")

    def _wake(self, state: State, lives: Lives) -> Iterator[Outcome]:
        """Make a delayed call that is due. Those with the same name keep their order."""
        now_s, calls, _ = self.agenda(state)
        for place, (due_s, name) in enumerate(calls):
            if due_s <= now_s and (due_s, name) not in calls[:place]:
                yield self.outcome(self.host.step(state, lives, clock_host.wake, place), name)

    def _pass_time(self, router: State, lives: Lives, *others: State) -> Iterator[Outcome]:
        states, now_s = (router, *others), self.agenda(router).now_s
        dues_s = [due_s for each in states for due_s, _ in self.agenda(each).calls]
        dues_s += [due_s for each in states for due_s, _, _ in self.agenda(each).timers]
        next_s = min([*dues_s, self.arrivals_s[router.admitted]])
        if now_s < next_s < math.inf and not (_is_cut(lives) and next_s > self.hostile_s):
            first, *rest = [
                self.host.step(each, (), clock_host.set_time, next_s).state for each in states
            ]
            yield Outcome(
                (first, lives, *rest), f"{next_s - now_s:g} s", events=(TimePassed(next_s),)
            )

    # -- partitions

    def add_own_fault(self, kind: str) -> bool:
        if kind == "partition" and self.faults[kind]:
            links = [
                (left, right)
                for left, right in self.links()
                if NodeName.parse(left).role != NodeName.parse(right).role
            ]
            cells = [f"{left} > {right}" for left, right in links]
            self.add("a partition begins", kind, "R", self._cut)
            # not by ``add``, which would wait for a message on the last channel
            ends = partial(self._restore, links)
            self.moves.append(Move("the partition ends", "deadline", ("R", LIVES, *cells), ends))
        return kind == "partition"

    def hear(
        self, to: str, state: State, lives: Lives, channel: tuple[Any, ...]
    ) -> Iterator[Outcome]:
        return iter(()) if _is_cut(lives) else super().hear(to, state, lives, channel)

    def _cut(self, router: State, lives: Lives) -> Iterator[Outcome]:
        now_s = self.agenda(router).now_s
        if router.admitted and not _is_cut(lives) and now_s < self.hostile_s:
            probes = [
                (part, (acts.disturb, each))
                for part in self.parts
                for each in self.engines
                if NodeName.parse(each).role != NodeName.parse(part).role
            ]
            yield Outcome(
                (router, _with_links(lives, False)), "", tuple(probes), (partition_began(now_s),)
            )

    def _restore(
        self, links: list[tuple[str, str]], router: State, lives: Lives, *channels: Any
    ) -> Iterator[Outcome]:
        if _is_cut(lives):
            after, events = (
                (router, _with_links(lives, True)),
                (partition_ended(self.agenda(router).now_s),),
            )
            yield Outcome((*after, *channels), "its messages arrive", events=events)
            if any(channels):
                restored = [((acts.LINK_RESTORED, engine_of(left)),) for left, _ in links]
                yield Outcome((*after, *restored), "its messages are lost", events=events)
