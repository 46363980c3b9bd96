"""Defines the engines of the pull protocol. The simulator and the explorer run the same."""

from __future__ import annotations

from kvpoll.sim.schedulers.lockstep import LockstepGroup
from kvpoll.sim.schedulers.worker import Worker
from kvpoll.sim.simulator.engines import DecodeEngine, Place, PrefillEngine
from kvpoll.sim.simulator.mechanisms.pull import PullDecode, PullPrefill, Reads
from kvpoll.sim.simulator.mechanisms.stage import MechanismContext


class HolderEngine(PrefillEngine):
    """Simulates a prefill server whose KV is read."""

    def __init__(self, stage: MechanismContext, number: int, part: Place | None = None) -> None:
        super().__init__(stage.world, number, part)
        self.stage = stage

    def make_worker(self, group: LockstepGroup, node: str, cp: int, tp: int) -> Worker:
        return PullPrefill(self.stage, self, group, node)


class ReaderEngine(DecodeEngine):
    """Simulates a decode server that reads its KV from prefill."""

    def __init__(
        self, stage: MechanismContext, transport: Reads, number: int, part: Place | None = None
    ) -> None:
        super().__init__(stage.world, number, part)
        self.stage = stage
        self.transport = transport

    def make_worker(self, group: LockstepGroup, node: str, cp: int, tp: int) -> Worker:
        reader = PullDecode(self.stage, self.transport, self, group, node)
        # The first rank of a replica schedules for the others.
        leader = self.workers.get(group.own[0])
        if isinstance(leader, PullDecode):
            leader.replica.append(reader)
        return reader
