"""The engines of the pull protocol. The simulator and the explorer run the same."""

from __future__ import annotations

from kvpoll.sim.schedulers.lockstep import Group
from kvpoll.sim.schedulers.worker import Worker
from kvpoll.sim.simulator.engines import DecodeEngine, Place, PrefillEngine
from kvpoll.sim.simulator.mechanisms.pull import Holder, Reader, Reads
from kvpoll.sim.simulator.mechanisms.stage import Stage


class HolderEngine(PrefillEngine):
    """A prefill server whose KV is read."""

    def __init__(self, stage: Stage, number: int, part: Place | None = None) -> None:
        super().__init__(stage.world, number, part)
        self.stage = stage

    def make_worker(self, group: Group, node: str, cp: int, tp: int) -> Worker:
        return Holder(self.stage, self, group, node)


class ReaderEngine(DecodeEngine):
    """A decode server that reads."""

    def __init__(
        self, stage: Stage, transport: Reads, number: int, part: Place | None = None
    ) -> None:
        super().__init__(stage.world, number, part)
        self.stage = stage
        self.transport = transport

    def make_worker(self, group: Group, node: str, cp: int, tp: int) -> Worker:
        reader = Reader(self.stage, self.transport, self, group, node)
        # The first rank of a replica schedules for the others.
        leader = self.workers.get(group.own[0])
        if isinstance(leader, Reader):
            leader.replica.append(reader)
        return reader
