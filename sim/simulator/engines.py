"""Simulates engines, whose ranks start and stop together, and restart at the same address.

An engine holds one worker per rank (``sim/schedulers``), their heartbeats, and the health that it
reports. The simulator and the explorer run the same engines.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from random import Random
from typing import NamedTuple

from kvpoll.sim.schedulers.cache_groups import CacheGroup
from kvpoll.sim.schedulers.decode import DecodeScheduler
from kvpoll.sim.schedulers.direct import DirectDecode, DirectPrefill
from kvpoll.sim.schedulers.lockstep import LockstepGroup, separate_stages
from kvpoll.sim.schedulers.messages import Command
from kvpoll.sim.schedulers.prefill import PrefillScheduler
from kvpoll.sim.schedulers.simulated import Simulated
from kvpoll.sim.schedulers.worker import Worker
from kvpoll.sim.simulator.detectors import Detector, ServerDetector
from kvpoll.spec.trace import HealthReported, NodeStarted, NodeStopped, covers, engine_of
from kvpoll.statemachine.decisions import probes_ranks, reports_healthy, watches_server
from kvpoll.statemachine.mapping import Sizes
from kvpoll.statemachine.prefill.sender import Sender
from kvpoll.statemachine.ranks.engine import EngineShape
from kvpoll.statemachine.ranks.host import PeerInstance, Request, rank_name, replica_names
from kvpoll.statemachine.ranks.rank import Rank


class Place(NamedTuple):
    """Locates a group of ranks in its engine, by DP replica and pipeline stage."""

    dp: int
    pp: int


def places_of(sizes: Sizes, engine: str = "P") -> list[Place]:
    """Return the position of each group of ranks that steps its schedulers together."""
    return [Place(dp, pp) for dp in range(sizes.dp) for pp in range(separate_stages(engine, sizes))]


def process_name(engine: str, sizes: Sizes, dp: int, pp: int) -> str:
    """Return the common name of a group's ranks: ``P0/pp1``, or ``P0`` for the only group."""
    group_sizes = sizes._replace(pp=separate_stages(engine, sizes), tp=1, cp=1)
    return rank_name(engine, group_sizes, dp, pp, 0)


class RankTiming(NamedTuple):
    """Sets the timing of one rank until it restarts.

    rng: its random generator.
    pace: the factor, at least 1, by which it is slower than nominal.
    """

    rng: Random
    pace: float


class Engine(ABC):
    """Starts and stops the ranks of a prefill or decode engine.

    part: the only group of ranks in this object, if the explorer keeps the others elsewhere.
    process: the name of that group, or else of the engine.
    groups: the names of the ranks, by replica and stage.
    workers: the worker of each rank, by node name.
    slowdowns: the target and factor of each active ``slow_rank`` fault.
    """

    side = ""

    def __init__(
        self, host: Simulated, number: int, shape: EngineShape, part: Place | None = None
    ) -> None:
        self.host = host
        self.shape = shape
        self.name = f"{self.side}{number}"
        self.part = part
        self.process = process_name(self.name, shape.sizes, *part) if part else self.name
        self.groups: dict[tuple[int, int], tuple[str, ...]] = {}
        self.up = False
        self.epoch = -1
        self.workers: dict[str, Worker] = {}
        self.tempos: dict[str, RankTiming] = {}
        self.slowdowns: list[tuple[str, float]] = []
        self.detectors: list[Detector] = []
        topology = host.topology
        self.dp_attention = topology.dp_attention
        self.follows_room = topology.follows_room
        self.prefill_first = topology.prefill_first
        self.counts_attempts = topology.counts_attempts
        self.has_digest = topology.has_digest
        host.alive[self.name] = False
        host.epochs[self.name] = 0

    @property
    def cache_groups(self) -> tuple[CacheGroup, ...]:
        """Return the model's cache groups beside its attention cache."""
        return self.host.topology.groups

    @property
    def answers_take_pages(self) -> bool:
        """Return whether answers take pages, which only a timed simulation can model."""
        return self.host.RUNS_FREELY and self.host.topology.answers_take_pages

    @property
    def ranks(self) -> dict[str, Rank]:
        """Return the sender or receiver of each worker."""
        return {node: worker.rank for node, worker in self.workers.items()}

    # -- starting and stopping

    def start(self) -> None:
        """Start a new process instance: a new epoch, and empty tables."""
        if self.up:
            return
        self.up = True
        self.epoch += 1
        host = self.host
        host.alive[self.name] = True
        host.epochs[self.name] = self.epoch
        self.workers = {}
        places = [self.part] if self.part else places_of(self.shape.sizes, self.name)
        for dp, pp in places:
            group = LockstepGroup(self, dp, pp)
            self.groups[dp, pp] = group.own
            self.tempos |= {node: self._draw_tempo(node) for node in group.own}
            for index, node in enumerate(group.own):
                cp, tp = divmod(index, self.shape.sizes.tp)
                self.workers[node] = self.make_worker(group, node, cp, tp)
        for node in self.workers:
            host.emit(NodeStarted(t=host.now, node=node, epoch=self.epoch))
        self.ready()

    def stay_down(self) -> None:
        """Trace that no rank is running yet, although the rest of the cluster starts."""
        for dp in range(self.shape.sizes.dp):
            for node in replica_names(self.name, self.shape.sizes, dp):
                self.host.emit(NodeStopped(t=self.host.now, node=node, epoch=self.epoch))

    def crash(self) -> None:
        """Kill the process tree. A rank that dies takes its engine with it, as in SGLang."""
        if self.up:
            self._stop()
            self.host.crashed(self.name)

    @property
    def is_drained(self) -> bool:
        """Return whether every rank has finished a drain."""
        return self.up and all(worker.is_drained for worker in self.workers.values())

    def exit(self) -> None:
        """Send Goodbye from every rank of a drained engine, and stop it."""
        for rank in self.ranks.values():
            rank.say_goodbye()
        self._stop()

    def _stop(self) -> None:
        host = self.host
        self.up = False
        host.alive[self.name] = False
        for rank in self.ranks.values():
            rank.stopped = True
            rank.timers.stopped = True
            host.emit(NodeStopped(t=host.now, node=rank.node, epoch=self.epoch))
        self.detectors = []

    @abstractmethod
    def make_worker(self, group: LockstepGroup, node: str, cp: int, tp: int) -> Worker:
        """Create the worker of one rank."""

    @abstractmethod
    def ready(self) -> None:
        """Start what runs beside the workers of a new instance."""

    def _draw_tempo(self, node: str) -> RankTiming:
        rng = self.host.random_of(node, self.epoch)
        return RankTiming(rng, 1.0 + rng.uniform(0.0, self.shape.skew))

    # -- serving

    def accept(self, request: Request, command: Command) -> None:
        """Pass a command of the router to the first rank of the request's replica."""
        replica = request.prefill_dp if self.side == "P" else request.decode_dp
        leader = self.groups[replica, 0][0]
        self.workers[leader].accept(command)

    def pace(self, node: str) -> float:
        """Return how much slower than nominal this rank runs now."""
        factor = self.tempos[node].pace
        for prefix, slowdown in self.slowdowns:
            if covers(prefix, node):
                self.host.note_slowed(prefix)
                factor *= slowdown
        return factor

    def report_health(self) -> None:
        """Trace what the health endpoint reports."""
        self.host.emit(HealthReported(t=self.host.now, node=self.process, healthy=self.is_healthy))

    @property
    def is_healthy(self) -> bool:
        """Return what the health endpoint reports."""
        workers = self.workers.values()
        is_ready = all(
            worker.rank.can_serve() and not worker.rank.is_draining for worker in workers
        )
        is_running = all(worker.is_running for worker in workers)
        return reports_healthy(self.host.profile, self.up, is_ready, is_running)

    # -- heartbeats

    def _draw_phase(self, node: str) -> float:
        return self.tempos[node].rng.random()

    def disturb(self, target: str) -> None:
        """Start the heartbeats that could notice a change to ``target`` or its links."""
        for detector in self.detectors:
            covers_an_end = covers(target, detector.target) or covers(target, detector.rank.node)
            is_in_either_engine = engine_of(target) in (detector.target, self.name)
            if target == "*" or covers_an_end or is_in_either_engine:
                detector.disturb()

    def watch_peer(self, node: str, peer: PeerInstance) -> None:
        """Start probing a peer that a rank has just met, but only if it would fail to answer."""
        host = self.host
        engine = engine_of(peer.name)
        is_gone = not host.alive[engine] or host.epochs[engine] != peer.epoch
        if is_gone or host.is_silent(node, peer.name):
            for detector in self.detectors:
                if (detector.rank.node, detector.target) == (node, engine):
                    detector.disturb()


class PrefillEngine(Engine):
    """Simulates a prefill server with its DP controller.

    It hosts the bootstrap server named ``server``.
    """

    side = "P"

    def __init__(self, host: Simulated, number: int, part: Place | None = None) -> None:
        super().__init__(host, number, host.topology.prefill, part)
        self.server = f"B{number}"

    def make_worker(self, group: LockstepGroup, node: str, cp: int, tp: int) -> Worker:
        if self.host.topology.scheduler == "direct":
            return DirectPrefill(self, node, group.dp)
        return PrefillScheduler(self, group, node, tp, cp)

    @property
    def is_drained(self) -> bool:
        senders = [rank for rank in self.ranks.values() if isinstance(rank, Sender)]
        return super().is_drained and all(rank.registrar.state == "Left" for rank in senders)

    def ready(self) -> None:
        host = self.host
        for node, rank in self.ranks.items():
            assert isinstance(rank, Sender)
            host.after(self._draw_phase(node) * 0.01, rank.registrar.register, "Started")
            if watches_server(host.profile):
                self.detectors.append(ServerDetector(host, rank, self.name, self._draw_phase(node)))
            if probes_ranks(host.profile):
                for number in range(host.topology.decode.count):
                    self.detectors.append(
                        Detector(host, rank, f"D{number}", self._draw_phase(node))
                    )


class DecodeEngine(Engine):
    """Simulates a decode server."""

    side = "D"

    def __init__(self, host: Simulated, number: int, part: Place | None = None) -> None:
        super().__init__(host, number, host.topology.decode, part)

    def make_worker(self, group: LockstepGroup, node: str, cp: int, tp: int) -> Worker:
        if self.host.topology.scheduler == "direct":
            return DirectDecode(self, node, group.dp)
        return DecodeScheduler(self, group, node, group.own.index(node))

    def ready(self) -> None:
        host = self.host
        for node, rank in self.ranks.items():
            for number in range(host.topology.prefill.count):
                detector_class = Detector if probes_ranks(host.profile) else ServerDetector
                self.detectors.append(
                    detector_class(host, rank, f"P{number}", self._draw_phase(node))
                )
