"""Gives simulated ranks virtual time, random numbers, messages, HTTP, writes and events.

Everything runs by SimPy's (time, priority, order), so equal times keep insertion order (``Clock``).
All randomness comes from generators that are derived from the seed, so a repeated run is
byte-identical.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from heapq import heappush
from random import Random
from typing import Any, ClassVar, Final
from typing import Protocol as Interface

from simpy.events import NORMAL

from kvpoll.sim.inputs.topology import Topology
from kvpoll.sim.schedulers.simulated import Simulated
from kvpoll.sim.schedulers.worker import Worker
from kvpoll.sim.simulator.clock import SOON_S, Clock
from kvpoll.sim.simulator.network import Network
from kvpoll.spec.invariants import Watch
from kvpoll.spec.protocol import Profile, Protocol
from kvpoll.spec.trace import Marked, Stream
from kvpoll.spec.vocabulary import Incarnation
from kvpoll.statemachine.ranks.host import HttpDetail, PeerInstance, Reply, Request, Writer
from kvpoll.statemachine.ranks.messages import AnyMessage, Destination, trace_name
from kvpoll.statemachine.ranks.timers import Timers
from kvpoll.statemachine.roles import Machines


class Enough(Exception):
    """A subscriber raises this to end the run at once, without recovery or the leak check."""


class Nodes(Interface):
    """Takes what ranks ask of their world to the simulated processes. ``Cluster`` implements it."""

    def hand(self, node: str, message: AnyMessage) -> None:
        """Deliver a control message."""

    def request(
        self, node: str, engine: str, route: str, detail: HttpDetail, repeat: int, reply: Reply
    ) -> None:
        """Deliver an HTTP request."""

    def post(
        self,
        rank: Writer,
        own: Incarnation,
        destination: Destination,
        chunk: int,
        first: int,
        pages: tuple[int, ...],
        last: bool,
    ) -> None:
        """Start a write."""

    def settle_writes(self, node: str, peer: PeerInstance) -> None:
        """Report the failed writes of a rank to a peer as settled."""

    def withdraw_offers(self, node: str, own: Incarnation) -> None:
        """Stop waiting for decode to read the pages of this room."""

    def worker(self, node: str) -> Worker | None:
        """Return the worker of a rank, or None while its engine is down."""

    def refuse(self, node: str, own: Incarnation) -> None:
        """Place no more bytes for this room."""

    def watch_peer(self, node: str, peer: PeerInstance) -> None:
        """Start the heartbeats of a rank to a peer."""

    def leg_answered(self, request: Request, side: str, cause: str | None) -> None:
        """Deliver an engine's answer to the router."""

    def crashed(self, engine: str) -> None:
        """Reset the connections of an engine that has died."""


EFFECT_MAX_S: Final = 86_400.0
"""A run waits at most this long for what a fault has put off."""


class World(Simulated):
    """Hosts all ranks of one run.

    now: the seconds since the start of the run.
    watch: the monitors of the invariants.
    observers: the subscribers of each event type. Hot paths build no event that has none.
    marks: how often each mark has occurred.
    last_effect_s: when the last thing happens that a fault has put off.
    cluster: the processes, which set this attribute when they are built.
    """

    KEEPS_TIME: ClassVar = True
    RUNS_FREELY: ClassVar = True
    wants: Callable[..., object]
    emit: Callable[..., None]

    def __init__(
        self,
        protocol: Protocol,
        profile: Profile,
        topology: Topology,
        seed: int | str,
        stream: Stream,
        check: bool = True,
    ) -> None:
        self.env = Clock(self)
        self._late = self.env.late
        self._soon = self.env.soon
        self._order = self.env.order
        self.now: float = self.env.now
        self.protocol = protocol
        self.profile = profile
        self.topology = topology
        self.seed = seed
        self.stream = stream
        self.observers = stream.observers
        self.wants = stream.wants
        self.emit = stream.emit
        bounds = topology.bounds(protocol.bounds_of(profile))
        self.bounds = bounds._replace(has_clock=self.KEEPS_TIME)
        self.watch = Watch(stream, self.bounds, None if check else (), protocol.invariants)
        self.machines = Machines(protocol, profile, self.watch.heeds)
        self.network = Network(self)
        self.marks: dict[str, int] = {}
        self.epochs: dict[str, int] = {}
        self.alive: dict[str, bool] = {}
        self.survivors: dict[str, int] = {}
        self.last_effect_s = -math.inf
        self.cluster: Nodes
        self._rank_rngs: dict[str, Random] = {}
        self._publications = 0

    def random(self, purpose: str) -> Random:
        """Return a generator for one purpose, whose draws do not change those of the others."""
        return Random(f"{self.seed}/{purpose}")

    def random_of(self, node: str, epoch: int) -> Random:
        rng = self.random(f"{node}/{epoch}")
        self._rank_rngs[node] = rng
        return rng

    def after(self, delay_s: float, function: Callable[..., object], *arguments: Any) -> None:
        """Schedule a call. Calls that are due together run in the order of their scheduling."""
        call = (self.now + delay_s, NORMAL, next(self._order), function, arguments)
        heappush(self._soon if delay_s < SOON_S else self._late, call)

    later = after
    forget_after = after

    def postpone(self, delay_s: float, function: Callable[..., object], *arguments: Any) -> None:
        """Schedule a call that a fault has put off. One that comes after days stands for none."""
        if delay_s <= EFFECT_MAX_S:
            self.expect_effect(delay_s)
        self.after(delay_s, function, *arguments)

    def expect_effect(self, delay_s: float) -> None:
        """Have the check for leaks wait for an effect of a fault that comes after this delay."""
        self.last_effect_s = max(self.last_effect_s, self.now + delay_s)

    def jitter(self, node: str, delay_s: float, low: float, high: float) -> float:
        rng = self._rank_rngs[node]
        return delay_s * (low + (high - low) * rng.random())

    def timers(
        self, durations_s: dict[str, float], fire: Callable[[Incarnation, str], None]
    ) -> Timers:
        return Timers(self, durations_s, fire)

    # -- what ranks ask of the rest of the cluster, as ``statemachine.ranks.host.Host`` explains it

    def send(self, node: str, to: str, message: AnyMessage) -> None:
        if self.topology.mapped:
            self.invite_offers(message)
        self.network.send(
            node, to, trace_name(message), message.addressed, self.cluster.hand, to, message
        )

    def request(
        self, node: str, engine: str, route: str, detail: HttpDetail, repeat: int, reply: Reply
    ) -> None:
        self.cluster.request(node, engine, route, detail, repeat, reply)

    def publication_number(self, node: str, own: Incarnation) -> int:
        self._publications += 1
        return self._publications

    def post(
        self,
        rank: Writer,
        own: Incarnation,
        destination: Destination,
        chunk: int,
        first: int,
        pages: Sequence[int],
        last: bool,
        aux: Any = None,
    ) -> None:
        self.cluster.post(rank, own, destination, chunk, first, tuple(pages), last)

    def settle_writes(self, node: str, peer: PeerInstance) -> None:
        self.cluster.settle_writes(node, peer)

    def abandon(self, node: str, own: Incarnation) -> None:
        """Withdraw a failed room's offers. A simulated write cannot be cancelled."""
        if self.topology.mapped:
            self.after(0.0, self.cluster.withdraw_offers, node, own)

    def refuse_writes(self, key: tuple[str, Incarnation]) -> None:
        self.cluster.refuse(*key)

    def worker_of(self, node: str) -> Worker | None:
        return self.cluster.worker(node)

    def watch_peer(self, node: str, peer: PeerInstance) -> None:
        self.cluster.watch_peer(node, peer)

    def is_silent(self, node: str, other: str) -> bool:
        # Only a heartbeat or a new connection asks this.
        self.network.note_blocked(node, other)
        return self.network.is_silent(node, other)

    def note_slowed(self, target: str) -> None:
        self.network.on_hit("slow_rank", target)

    def is_refused(self, node: str, other: str) -> bool:
        return self.network.is_refusing(node, other) or super().is_refused(node, other)

    def keeps_address(self, engine: str) -> bool:
        return self.network.keeps_address(engine)

    def crashed(self, engine: str) -> None:
        self.cluster.crashed(engine)

    def leg_answered(self, node: str, request: Request, side: str, cause: str | None) -> None:
        identity = Incarnation(*request.pair, epoch=0)
        message = "FirstToken" if cause is None else "Error"
        self.network.send(
            node, "R", message, identity, self.cluster.leg_answered, request, side, cause
        )

    # -- reporting

    def mark(self, node: str, mark: str) -> None:
        """Count a mark that a scenario may expect.

        It is emitted the first time, and always if it has a subscriber.
        """
        self.marks[mark] = self.marks.get(mark, 0) + 1
        if self.marks[mark] == 1 or self.observers[Marked]:
            self.emit(Marked(t=self.now, node=node, mark=mark))
