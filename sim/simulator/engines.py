"""Simulated engines: process trees whose ranks start and stop together, and restart at the same
address.

An engine holds one worker per rank (``sim/schedulers``), their heartbeats, and the health that it
reports. The simulator and the explorer run the same engines.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from random import Random
from typing import Any, NamedTuple

from kvpoll.sim.schedulers.cache_groups import CacheGroup
from kvpoll.sim.schedulers.decode import DecodeScheduler
from kvpoll.sim.schedulers.direct import DirectDecode, DirectPrefill
from kvpoll.sim.schedulers.lockstep import Group, separate_stages
from kvpoll.sim.schedulers.prefill import PrefillScheduler
from kvpoll.sim.schedulers.simulated import Simulated
from kvpoll.sim.schedulers.worker import Worker
from kvpoll.sim.simulator.detectors import Detector, ServerDetector
from kvpoll.spec.trace import HealthReported, NodeStarted, NodeStopped, covers, engine_of
from kvpoll.statemachine.decisions import probes_ranks, reports_healthy, watches_server
from kvpoll.statemachine.mapping import Sizes
from kvpoll.statemachine.prefill.sender import Sender
from kvpoll.statemachine.ranks.engine import EngineShape
from kvpoll.statemachine.ranks.host import PeerInstance, Request, rank_name
from kvpoll.statemachine.ranks.rank import Rank


class Place(NamedTuple):
    """The position of a group of ranks in its engine: DP replica and pipeline stage."""

    dp: int
    pp: int


def places_of(sizes: Sizes, engine: str = "P") -> list[Place]:
    """The positions of an engine's groups. The ranks of one group run their scheduler steps
    together.
    """
    return [Place(dp, pp) for dp in range(sizes.dp) for pp in range(separate_stages(engine, sizes))]


def process_name(engine: str, sizes: Sizes, dp: int, pp: int) -> str:
    """The common name of the ranks of one replica and stage: ``P0/pp1``, or ``P0`` if there is only
    one group.
    """
    return rank_name(
        engine, sizes._replace(pp=separate_stages(engine, sizes), tp=1, cp=1), dp, pp, 0
    )


class Tempo(NamedTuple):
    """The timing of one rank until it restarts. rng: its random generator. pace: its slowdown
    factor, from 1.
    """

    rng: Random
    pace: float


class Engine(ABC):
    """The base of prefill and decode engines.

    part: the only group of ranks that this object holds, where the explorer keeps the others
    elsewhere. groups: the names of the ranks, by replica and stage. workers: by rank name.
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
        self.tempos: dict[str, Tempo] = {}
        self.slowdowns: list[tuple[str, float]] = []
        self.detectors: list[Detector] = []
        topology = host.topology
        self.dp_attention, self.follows_room = topology.dp_attention, topology.follows_room
        self.prefill_first, self.counts_attempts = topology.prefill_first, topology.counts_attempts
        self.has_digest = topology.has_digest
        host.alive[self.name] = False
        host.epochs[self.name] = 0

    @property
    def cache_groups(self) -> tuple[CacheGroup, ...]:
        """The model's cache groups beside its attention cache."""
        return self.host.topology.groups

    @property
    def ranks(self) -> dict[str, Rank]:
        """The sender or receiver of each worker."""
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
        for dp, pp in [self.part] if self.part else places_of(self.shape.sizes, self.name):
            group = Group(self, dp, pp)
            self.groups[dp, pp] = group.own
            self.tempos |= {node: self._draw_tempo(node) for node in group.own}
            for index, node in enumerate(group.own):
                self.workers[node] = self.make_worker(
                    group, node, *divmod(index, self.shape.sizes.tp)
                )
        for node in self.workers:
            host.emit(NodeStarted(host.now, node, self.epoch))
        self.ready()

    def crash(self) -> None:
        """The process tree dies: a rank that dies takes its engine with it, as in SGLang."""
        if self.up:
            self._stop()
            self.host.crashed(self.name)

    @property
    def is_drained(self) -> bool:
        """Has every rank finished a drain?"""
        return self.up and all(worker.is_drained for worker in self.workers.values())

    def exit(self) -> None:
        """Send Goodbye from every rank of a drained engine, and stop it."""
        for rank in self.ranks.values():
            rank.say_goodbye()
        self._stop()

    def _stop(self) -> None:
        host, self.up = self.host, False
        host.alive[self.name] = False
        for rank in self.ranks.values():
            rank.stopped = rank.timers.stopped = True
            host.emit(NodeStopped(host.now, rank.node, self.epoch))
        self.detectors = []

    @abstractmethod
    def make_worker(self, group: Group, node: str, cp: int, tp: int) -> Worker:
        """Create the worker of one rank."""

    @abstractmethod
    def ready(self) -> None:
        """Start what runs beside the workers of a new instance."""

    def _draw_tempo(self, node: str) -> Tempo:
        rng = self.host.random_of(node, self.epoch)
        return Tempo(rng, 1.0 + rng.uniform(0.0, self.shape.skew))

    # -- serving

    def accept(self, request: Request, command: tuple[Any, ...]) -> None:
        """Pass a command of the router to the first rank of the request's replica."""
        replica = request.prefill_dp if self.side == "P" else request.decode_dp
        self.workers[self.groups[replica, 0][0]].accept(command)

    def pace(self, node: str) -> float:
        """How much slower than nominal this rank runs now."""
        factor = self.tempos[node].pace
        for prefix, slowdown in self.slowdowns:
            if covers(prefix, node):
                factor *= slowdown
        return factor

    def report_health(self) -> None:
        """Trace what the health endpoint reports."""
        workers = self.workers.values()
        is_ready = all(each.rank.can_serve() and not each.rank.is_draining for each in workers)
        healthy = reports_healthy(
            self.host.profile, self.up, is_ready, all(each.is_running for each in workers)
        )
        self.host.emit(HealthReported(self.host.now, self.process, healthy))

    # -- heartbeats

    def _phase(self, node: str) -> float:
        return self.tempos[node].rng.random()

    def disturb(self, target: str) -> None:
        """Start the heartbeats of the detectors that could notice a change to ``target`` or its
        links.
        """
        for detector in self.detectors:
            seen = (
                covers(target, detector.target)
                or target == "*"
                or covers(target, detector.rank.node)
            )
            if seen or engine_of(target) in (detector.target, self.name):
                detector.disturb()

    def watch_peer(self, node: str, peer: PeerInstance) -> None:
        """Start probing a peer that a rank has just met, but only if it would fail to answer."""
        host, engine = self.host, engine_of(peer.name)
        if (
            not host.alive[engine]
            or host.epochs[engine] != peer.epoch
            or host.is_silent(node, peer.name)
        ):
            for detector in self.detectors:
                if (detector.rank.node, detector.target) == (node, engine):
                    detector.disturb()


class PrefillEngine(Engine):
    """A prefill server with its DP controller. It hosts the bootstrap server named ``server``."""

    side = "P"

    def __init__(self, host: Simulated, number: int, part: Place | None = None) -> None:
        super().__init__(host, number, host.topology.prefill, part)
        self.server = f"B{number}"

    def make_worker(self, group: Group, node: str, cp: int, tp: int) -> Worker:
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
            host.after(self._phase(node) * 0.01, rank.registrar.register, "Started")
            if watches_server(host.profile):
                self.detectors.append(ServerDetector(host, rank, self.name, self._phase(node)))
            for number in range(host.topology.decode.count) if probes_ranks(host.profile) else ():
                self.detectors.append(Detector(host, rank, f"D{number}", self._phase(node)))


class DecodeEngine(Engine):
    """A decode server."""

    side = "D"

    def __init__(self, host: Simulated, number: int, part: Place | None = None) -> None:
        super().__init__(host, number, host.topology.decode, part)

    def make_worker(self, group: Group, node: str, cp: int, tp: int) -> Worker:
        if self.host.topology.scheduler == "direct":
            return DirectDecode(self, node, group.dp)
        return DecodeScheduler(self, group, node, group.own.index(node))

    def ready(self) -> None:
        host = self.host
        for node, rank in self.ranks.items():
            for number in range(host.topology.prefill.count):
                kind = Detector if probes_ranks(host.profile) else ServerDetector
                self.detectors.append(kind(host, rank, f"P{number}", self._phase(node)))
