"""Implements what the simulator's and the explorer's hosts share."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Container
from functools import partial
from random import Random
from typing import Any, ClassVar, Final

from kvpoll.sim.inputs.topology import Topology
from kvpoll.sim.schedulers.reader import ReadRunner
from kvpoll.sim.schedulers.worker import EngineHost, Worker
from kvpoll.spec.protocol import Profile
from kvpoll.spec.trace import Pair, covers, engine_of
from kvpoll.spec.vocabulary import Incarnation
from kvpoll.statemachine.ranks.fence import write_guard
from kvpoll.statemachine.ranks.host import Path, PeerInstance, Plan
from kvpoll.statemachine.ranks.messages import AnyMessage, Destination, Metadata, Switch
from kvpoll.statemachine.roles import Machines

GENERATION_S: Final = 0.2
"""It takes this long to open or to close a generation."""


def generation_key(node: str, epoch: int, generation: int) -> tuple[str, Incarnation]:
    """Return a closed generation's key among the refused rooms. No request has its room, 0."""
    return node, Incarnation(room=0, attempt=generation, epoch=epoch)


def is_fenced(destination: Destination, refused: Container[tuple[str, Incarnation]]) -> bool:
    """Return whether the generation through which this destination is written is closed."""
    return generation_key(destination.node, destination.epoch, destination.generation) in refused


def is_refused(destination: Destination, refused: Container[tuple[str, Incarnation]]) -> bool:
    """Return whether nothing can be written to this destination any more."""
    return (destination.node, destination.incarnation) in refused or is_fenced(destination, refused)


class Simulated(EngineHost, ABC):
    """Tracks which processes are up, but reveals to ranks only what a transport could prove.

    alive: whether each engine and bootstrap server is up.
    epochs: the latest process instance of each.
    survivors: for an engine that was replaced while paused, the epoch of the old process.
    left_down: the engines that an order has killed, and that nothing will start again.
    RUNS_FREELY: neither the explorer nor an order chooses the steps. Only then do answers take
        pages, and does the router check health.
    """

    RUNS_FREELY: ClassVar = False
    profile: Profile
    machines: Machines
    topology: Topology = Topology()
    now: float = 0.0
    alive: dict[str, bool]
    epochs: dict[str, int]
    survivors: dict[str, int]
    left_down: frozenset[str] = frozenset()

    @abstractmethod
    def random(self, purpose: str) -> Random:
        """Return a random generator for one purpose."""

    @abstractmethod
    def random_of(self, node: str, epoch: int) -> Random:
        """Return the random generator of a rank that starts. ``jitter`` draws from it too."""

    @abstractmethod
    def is_silent(self, node: str, other: str) -> bool:
        """Return whether a heartbeat between two nodes would get neither an answer nor a
        refusal.
        """

    def is_refused(self, node: str, other: str) -> bool:
        """Return whether a new connection from one rank to another would be refused."""
        return not self.alive.get(engine_of(other), False) and not self.is_silent(node, other)

    def keeps_address(self, engine: str) -> bool:
        """Return whether an engine restarts at its address, and so answers its predecessor's
        probes.
        """
        return True

    @abstractmethod
    def crashed(self, engine: str) -> None:
        """Drop the connections and writes of an engine that has died."""

    @abstractmethod
    def forget_after(self, delay_s: float, function: Callable[..., None], *arguments: Any) -> None:
        """Call a function that expires a table entry, after every timeout that is running."""

    def confirm_exit(self, peer: PeerInstance, fence: bool) -> bool:
        """Return whether a peer is provably gone.

        That is seen as late as possible: once it has a successor, or will never get one.
        """
        engine = engine_of(peer.name)
        is_former = peer.epoch < self.epochs[engine] or engine in self.left_down
        is_gone = is_former and self.survivors.get(engine) != peer.epoch
        return self.topology.proves_exit and is_gone

    @abstractmethod
    def after(self, delay_s: float, function: Callable[..., None], *arguments: Any) -> None:
        """Call a function later."""

    @abstractmethod
    def refuse_writes(self, key: tuple[str, Incarnation]) -> None:
        """Let no write land any more that is for this room of a rank, or has this
        ``generation_key``.
        """

    @abstractmethod
    def worker_of(self, node: str) -> Worker | None:
        """Return the worker of a rank, or None while its engine is down."""

    def reader_of(self, node: str) -> ReadRunner | None:
        """Return a decode rank's ``ReadRunner``, or None if it is down or does not read."""
        worker = self.worker_of(node) if self.topology.mapped else None
        if worker is None:
            return None
        if worker.reader is None:
            worker.reader = ReadRunner(self, node, self.topology.ends_reads)
        return worker.reader

    def invite_offers(self, message: AnyMessage) -> None:
        """Take offers for the pages that this outgoing message publishes for reading, if any."""
        if isinstance(message, Switch):
            target: Switch | Destination = message
        elif isinstance(message, Metadata) and message.destination and message.destination.pages:
            target = message.destination
        else:
            return
        reader = self.reader_of(target.node) if target.is_read else None
        if reader is not None:
            reader.table.invite(message.sender, target.generation)

    def refuse(self, node: str, own: Incarnation) -> bool:
        reader = self.reader_of(node)
        if reader is not None:
            reader.table.stop(own)
        if self.topology.refuses_writes:
            self.refuse_writes((node, own))
        return self.topology.refuses_writes

    @property
    def write_guard(self) -> str:
        topology = self.topology
        return write_guard(topology.refuses_writes, topology.proves_exit, topology.fences_writes)

    def note_slowed(self, target: str) -> None:
        """Record that a ``slow_rank`` fault has delayed a step. Only a timed run counts that."""

    def path_to(self, peer: str, epoch: int) -> Path:
        return Path(bool(self.topology.mapped) and covers(self.topology.mapped, peer))

    def stop_reads(self, node: str, own: Incarnation, then: Callable[[], None]) -> None:
        reader = self.reader_of(node)
        if reader is not None:
            reader.table.stop(own, partial(reader.report_drained, then))

    def open_generation(self, node: str, generation: int, then: Callable[[bool], None]) -> None:
        self.after(GENERATION_S, then, True)

    def close_generation(
        self, node: str, epoch: int, generation: int, then: Callable[[bool], None]
    ) -> None:
        """Close a generation after a delay. Writes go on landing until it is reported closed."""
        key = generation_key(node, epoch, generation)
        closing = _Closing(self, node, generation)
        self.after(GENERATION_S, closing.close_generation, key, then)

    def plan(self, engine: str) -> Plan:
        return self.topology.plan

    def true_epoch(self, engine: str) -> int:
        return self.epochs[engine]

    def problem(self, destination: Destination) -> str | None:
        """Return None, because every simulated rank can write to every other."""
        return None

    def explain(self, own: Incarnation, reason: str) -> None:
        """No-op: the simulator does not keep failure details."""

    def why(self, pair: Pair, cause: str) -> str:
        return cause

    def log(self, event: str, **fields: Any) -> None:
        """No-op: the trace is the simulator's log."""

    def dropped(self, reason: str, detail: str) -> None:
        """No-op: the simulator has no metrics."""

    def unwatch_peer(self, node: str, peer: PeerInstance) -> None:
        """No-op: a simulated connection costs nothing."""

    def probe_peer(self, node: str, peer: PeerInstance) -> None:
        """No-op: simulated engines never reuse an epoch."""


class _Closing:
    """Completes the closing of a generation.

    The step is named after ``node`` in a counterexample.
    """

    def __init__(self, host: Simulated, node: str, generation: int) -> None:
        self.host = host
        self.node = node
        self.reader = host.reader_of(node)
        self.reads = () if self.reader is None else self.reader.close(generation)

    def close_generation(self, key: tuple[str, Incarnation], then: Callable[[bool], None]) -> None:
        self.host.refuse_writes(key)
        if self.reader is not None:
            self.reader.drain_reads(*self.reads)
        then(True)
