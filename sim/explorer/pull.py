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
from kvpoll.sim.explorer.aims import Aim
from kvpoll.sim.explorer.host import Members, time_of
from kvpoll.sim.explorer.moves import Cluster
from kvpoll.sim.explorer.process import State
from kvpoll.sim.explorer.pull_host import CLOCK, CalmStage, ExploredHolder, ExploredReader, PullHost
from kvpoll.sim.explorer.system import Outcome
from kvpoll.sim.inputs import order
from kvpoll.sim.inputs.model import Model
from kvpoll.sim.inputs.scenario import Scenario
from kvpoll.sim.inputs.scenario_faults import TOTAL
from kvpoll.sim.simulator.call_names import name_of
from kvpoll.sim.simulator.engines import Engine, Place
from kvpoll.sim.simulator.mechanisms.pull import HEARTBEATS_PER_LEASE
from kvpoll.sim.simulator.ordered import write_id
from kvpoll.spec.fault_traits import kinds_with
from kvpoll.spec.node_name import NodeName
from kvpoll.spec.protocol import Profile
from kvpoll.spec.source import BadInput
from kvpoll.spec.trace import engine_of

PAUSES: Final = kinds_with("runs_pull_clock")
FAULTS: Final = kinds_with("with_pull")


def check_pull(scenario: Scenario, profile: Profile) -> None:
    """Raise BadInput for what cannot be explored under the pull protocol."""
    if others := sorted(scenario.budget.keys() - {TOTAL, *FAULTS}):
        problem = f"with transfer=pull the explorer does not support {', '.join(others)}"
        raise scenario.source.error(
            ("faults",), f"{problem}; use {', '.join(FAULTS)}, or explore `pull-lease`"
        )
    if profile.number("kv_lease_s") < HEARTBEATS_PER_LEASE:
        raise BadInput(
            "the explorer's clock counts whole seconds; "
            f"set kv_lease_s to {HEARTBEATS_PER_LEASE} or more"
        )


class PullCluster(Cluster):
    """A cluster under the pull protocol: prefill holds the pages, and decode reads them."""

    HOST = PullHost
    EXTRA_MEMBERS = ((CLOCK, True, 0),)

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.host.fleet.prefill_first = True
        self.stage = CalmStage(self.host, Model())  # type: ignore[arg-type]
        self.timers = functools.cache(_timers_of)
        first, *others = self.processes
        self.add("deadline", first, self._pass_time, *others)

    def make_engine(self, engine: str, place: Place) -> Engine:
        name = NodeName.parse(engine)
        if name.is_prefill:
            return ExploredHolder(self.stage, name.engine_number, place)
        return ExploredReader(self.stage, self.host, name.engine_number, place)

    def add_transfer_moves(self, process: str) -> None:
        self.add("step", process, partial(self._wake, process))
        if process not in self.decode_processes:
            return
        for holder in self.prefill_processes:
            end = partial(self._end_reads, holder)
            settle = partial(self._settle_reads, holder)
            self.add("step", process, end, holder, waits="writes")
            self.add("step", process, settle, waits="writes")

    def add_own_fault(self, aim: Aim) -> bool:
        if aim.kind in PAUSES:
            self.add(aim, "R", self._pause)
            return True
        if aim.kind == "write_fail":
            for reader in self.decode_processes:
                for holder in self.prefill_processes:
                    if aim.hits_link(holder, reader):
                        self.add(aim, reader, partial(self._fail_reads, holder))
            return True
        return False

    # -- time

    def _wake(self, process: str, state: State, members: Members) -> Iterator[Outcome]:
        """Fire a timer that is due: the earliest, or any one of the same second."""
        timers = self.timers(state)
        for index, (due_s, name) in enumerate(timers):
            earliest_s, _ = timers[0]
            is_due = due_s == earliest_s and due_s <= time_of(members)
            if is_due and (due_s, name) not in timers[:index]:
                step = self.host.step(state, members, pull_host.wake, index)
                yield self.outcome(step, order.Wake(process, name))

    def _pass_time(self, state: State, members: Members, *others: State) -> Iterator[Outcome]:
        waits_s = [
            due_s - time_of(members) for each in (state, *others) for due_s, _ in self.timers(each)
        ]
        if waits_s and min(waits_s) > 0:
            yield _after_delay(min(waits_s), state, members, *others, is_early=False)

    def _pause(self, router: State, members: Members) -> Iterator[Outcome]:
        if router.active:
            yield _after_delay(
                self.host.profile.number("kv_lease_s"), router, members, is_early=True
            )

    # -- reads

    def _reads(
        self, holder: str, which: str, state: State, members: Members
    ) -> Iterator[tuple[int, order.WriteId, bool]]:
        """Yield number and id of each such read from a holder, and whether the holder is up."""
        for number, read in state.writes:
            if read.state == which and self.host.process_of[read.source] == holder:
                is_holder_up = (engine_of(holder), True, read.own.epoch) in members
                yield number, write_id(read), is_holder_up

    def _end_reads(
        self, holder: str, state: State, members: Members, source: State
    ) -> Iterator[Outcome]:
        """A read copies what the holder's pages hold at this moment, whoever owns them."""
        for number, read_id, is_holder_up in self._reads(holder, "posted", state, members):
            if is_holder_up:
                read = dict(state.writes)[number]
                _reader, pages = state.thaw().reads[number]
                memory = source.thaw().body.workers[read.source].kv
                copied = memory.copy(pages, read.own.pair, read.destination.incarnation.pair)
                step = self.host.step(state, members, pull_host.end_read, number, copied)
            else:
                step = self.host.step(state, members, pull_host.drop_read, number)
            yield self.outcome(step, order.EndWrite(holder, read_id, is_read=True), source)

    def _settle_reads(self, holder: str, state: State, members: Members) -> Iterator[Outcome]:
        for number, read_id, is_holder_up in self._reads(holder, "over", state, members):
            if is_holder_up:
                step = self.host.step(state, members, pull_host.end_read, number, None)
            else:
                step = self.host.step(state, members, pull_host.drop_read, number)
            yield self.outcome(step, order.SettleWrite(holder, read_id, is_read=True))

    def _fail_reads(self, holder: str, state: State, members: Members) -> Iterator[Outcome]:
        for number, read_id, is_holder_up in self._reads(holder, "posted", state, members):
            if is_holder_up:
                step = self.host.step(state, members, pull_host.fail_read, number)
                yield self.outcome(step, order.FailWrite(holder, read_id, is_read=True))


def _timers_of(state: State) -> list[tuple[float, str]]:
    return [(due_s, name_of(call)) for due_s, call in state.thaw().due]


def _after_delay(
    delay_s: float, state: State, members: Members, *others: State, is_early: bool
) -> Outcome:
    """Return the outcome in which only the clock advances."""
    seconds = math.ceil(delay_s)
    after = [(name, up, epoch + seconds if name == CLOCK else epoch) for name, up, epoch in members]
    return Outcome(after=(state, tuple(after), *others), label=order.PassTime(seconds, is_early))
