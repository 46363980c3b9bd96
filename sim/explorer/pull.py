"""The moves of a cluster that runs the pull protocol: reads, timers and the passing of time.

Time passes only when nothing else can happen, up to the next timer. So all messages and reads are
quick, except under a pause, which makes everything that is under way late by one lease.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Iterator
from functools import partial
from typing import Any, Final

from kvpoll.sim.explorer import pull_host
from kvpoll.sim.explorer.host import Lives, State, time_of
from kvpoll.sim.explorer.moves import Cluster
from kvpoll.sim.explorer.pull_host import CLOCK, CalmStage, ExploredHolder, ExploredReader, PullHost
from kvpoll.sim.explorer.system import Outcome
from kvpoll.sim.inputs.model import Model
from kvpoll.sim.inputs.scenario import TOTAL, Scenario
from kvpoll.sim.simulator.engines import Engine, Place
from kvpoll.sim.simulator.mechanisms.pull import HEARTBEATS_PER_LEASE
from kvpoll.sim.simulator.ordered import write_name
from kvpoll.sim.simulator.ordered_world import name_of
from kvpoll.spec.fault_traits import kinds_with
from kvpoll.spec.node_name import NodeName
from kvpoll.spec.protocol import Profile
from kvpoll.spec.source import BadInput
from kvpoll.statemachine.ranks.host import engine_of

PAUSES: Final = kinds_with("runs_pull_clock")
FAULTS: Final = kinds_with("with_pull")


def check_pull(scenario: Scenario, profile: Profile) -> None:
    """Raises BadInput for what cannot be explored under the pull protocol."""
    if others := sorted(scenario.budget.keys() - {TOTAL, *FAULTS}):
        told = f"with transfer=pull the explorer does not support {', '.join(others)}"
        raise scenario.source.error(
            ("faults",), f"{told}; use {', '.join(FAULTS)}, or explore `pull-lease`"
        )
    if profile.number("kv_lease_s") < HEARTBEATS_PER_LEASE:
        raise BadInput(
            "the explorer's clock counts whole seconds; "
            f"set kv_lease_s to {HEARTBEATS_PER_LEASE} or more"
        )


class PullCluster(Cluster):
    """A cluster under the pull protocol: prefill holds the pages, and decode reads them."""

    HOST = PullHost
    CLOCKS = ((CLOCK, True, 0),)

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.host.fleet.prefill_first = True
        self.stage = CalmStage(self.host, Model())  # type: ignore[arg-type]
        self.timers = functools.cache(
            lambda state: [(due_s, name_of(call)) for due_s, call in state.thaw().due]
        )
        first, *others = self.parts
        self.add("time passes", "deadline", first, self._pass_time, *others)

    def make_engine(self, engine: str, place: Place) -> Engine:
        if NodeName.parse(engine).is_prefill:
            return ExploredHolder(self.stage, NodeName.parse(engine).engine_number, place)
        return ExploredReader(self.stage, self.host, NodeName.parse(engine).engine_number, place)

    def of_transfers(self, engine: str) -> None:
        self.add(f"{engine} wakes", "step", engine, self._wake)
        for holder in self._holders(engine):
            ends, is_over = partial(self._end_reads, holder), partial(self._settle_reads, holder)
            self.add(f"a read from {holder} ends", "step", engine, ends, holder, waits="writes")
            self.add(
                f"a failed read from {holder} is over", "step", engine, is_over, waits="writes"
            )

    def add_own_fault(self, kind: str) -> bool:
        if kind in PAUSES:
            self.add("time passes early", kind, "R", self._pause)
        for engine in self.parts if kind == "write_fail" else ():
            for holder in self._holders(engine):
                self.add(
                    f"a read from {holder} fails", kind, engine, partial(self._fail_reads, holder)
                )
        return kind in (*PAUSES, "write_fail")

    def _holders(self, engine: str) -> list[str]:
        return [
            part
            for part in self.parts
            if NodeName.parse(engine).is_decode and NodeName.parse(part).is_prefill
        ]

    # -- time

    def _wake(self, state: State, lives: Lives) -> Iterator[Outcome]:
        """Fire a timer that is due. Timers fire earliest first, and those of the same second in any
        order.
        """
        timers = self.timers(state)
        for place, (due_s, name) in enumerate(timers):
            if due_s == timers[0][0] <= time_of(lives) and (due_s, name) not in timers[:place]:
                yield self.outcome(self.host.step(state, lives, pull_host.wake, place), name)

    def _pass_time(self, state: State, lives: Lives, *others: State) -> Iterator[Outcome]:
        waits_s = [
            due_s - time_of(lives) for each in (state, *others) for due_s, _ in self.timers(each)
        ]
        if waits_s and min(waits_s) > 0:
            yield _later(min(waits_s), state, lives, *others)

    def _pause(self, router: State, lives: Lives) -> Iterator[Outcome]:
        if router.active:
            yield _later(self.host.profile.number("kv_lease_s"), router, lives)

    # -- reads

    def _reads(
        self, holder: str, which: str, state: State, lives: Lives
    ) -> Iterator[tuple[int, str, bool]]:
        """The reads from a holder that are in this state: their number and name, and whether the
        holder is up.
        """
        for number, read in state.writes:
            if read.state == which and self.host.process_of[read.source] == holder:
                yield number, write_name(read), (engine_of(holder), True, read.own.epoch) in lives

    def _end_reads(
        self, holder: str, state: State, lives: Lives, source: State
    ) -> Iterator[Outcome]:
        """A read copies what the holder's pages hold at this moment, whoever owns them."""
        for number, name, is_there in self._reads(holder, "posted", state, lives):
            if is_there:
                read, pages = dict(state.writes)[number], state.thaw().reads[number][1]
                memory = source.thaw().body.workers[read.source].kv
                copied = memory.copy(pages, read.own.pair, read.destination.incarnation.pair)
                step = self.host.step(state, lives, pull_host.end_read, number, copied)
            else:
                step = self.host.step(state, lives, pull_host.drop_read, number)
            yield self.outcome(step, name, source)

    def _settle_reads(self, holder: str, state: State, lives: Lives) -> Iterator[Outcome]:
        for number, name, is_there in self._reads(holder, "over", state, lives):
            act = (pull_host.end_read, number, None) if is_there else (pull_host.drop_read, number)
            yield self.outcome(self.host.step(state, lives, *act), name)

    def _fail_reads(self, holder: str, state: State, lives: Lives) -> Iterator[Outcome]:
        for number, name, is_there in self._reads(holder, "posted", state, lives):
            if is_there:
                yield self.outcome(self.host.step(state, lives, pull_host.fail_read, number), name)


def _later(delay_s: float, state: State, lives: Lives, *others: State) -> Outcome:
    seconds = math.ceil(delay_s)
    after = tuple([(name, up, epoch + seconds * (name == CLOCK)) for name, up, epoch in lives])
    return Outcome((state, after, *others), f"{seconds} s")
