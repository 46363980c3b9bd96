"""Virtual time and everything that is shared in it: clock, chance, messages, HTTP, links, events.

SimPy's heap of (time, priority, order) is the only scheduler, so equal times keep insertion order; chance comes
from generators named by purpose and derived from the seed; nothing else is a source of difference between two
runs. A repeat is byte-identical.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from heapq import heappop, heappush
from random import Random
from typing import Any
from typing import Protocol as Interface

import simpy
from simpy.events import NORMAL

from kvpoll.sim.simulated import Simulated
from kvpoll.sim.topology import Topology
from kvpoll.spec.invariants import Watch
from kvpoll.spec.protocol import Profile, Protocol
from kvpoll.spec.trace import Delivered, Lost, Marked, Sent, Stream, covers, engine_of
from kvpoll.spec.vocabulary import Incarnation
from kvpoll.statemachine.decisions import sends_again
from kvpoll.statemachine.ranks.host import Destination, PeerInstance, Reply, Request, Writer
from kvpoll.statemachine.ranks.timers import Timers
from kvpoll.statemachine.roles import Machines


class Nodes(Interface):
    """The processes of a world, to which it delivers what ranks ask for (``sim.cluster.Cluster``)."""

    def hand(self, node: str, message: str, incarnation: Incarnation, arguments: tuple[Any, ...]) -> None:
        """Deliver a control message."""

    def request(self, node: str, engine: str, route: str, detail: Any, repeat: int, reply: Reply) -> None:
        """Deliver an HTTP request."""

    def post(self, rank: Writer, own: Incarnation, destination: Destination, chunk: int, first: int,
             pages: tuple[int, ...], last: bool) -> None:  # fmt: skip
        """Start a write."""

    def settle_writes(self, node: str, peer: PeerInstance) -> None:
        """Report the failed writes of a rank to a peer as settled."""

    def refuse(self, node: str, own: Incarnation) -> None:
        """Place no more bytes for this room."""

    def watch_peer(self, node: str, peer: PeerInstance) -> None:
        """Start the heartbeats of a rank to a peer."""

    def leg_answered(self, request: Request, side: str, cause: str | None) -> None:
        """Deliver an engine's answer to the router."""

    def crashed(self, engine: str) -> None:
        """Reset the connections of an engine that has died."""


class Clock(simpy.Environment):
    """SimPy's environment. Nearly all that happens here is a call for which nobody waits, so plain calls stand in its
    heap beside its events: (time, priority, order, function, arguments), as ``World.after`` puts them there.
    """

    _queue: list[Any]

    def __init__(self, world: World) -> None:
        super().__init__()
        self._world = world

    def step(self) -> None:
        """All calls before SimPy's next event, and that event. Deadlines that pass are judged before what follows."""
        world, queue = self._world, self._queue
        watch = world.watch
        while queue:
            due = heappop(queue)
            now = world.now = due[0]
            if now > watch.due:
                watch.advance(now)
            if len(due) != 5:
                heappush(queue, due)
                break
            due[3](*due[4])
        super().step()


class World(Simulated):
    """The stage of one run. ``now`` is in seconds since its start."""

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
        self._calls, self._order = self.env._queue, self.env._eid
        self.now: float = self.env.now
        self.protocol = protocol
        self.profile = profile
        self.topology = topology
        self.seed = seed
        self.stream = stream
        self.observers = stream.observers
        self.wants = stream.wants
        self.emit = stream.emit  # to invariants and recorder
        self.bounds = protocol.bounds_of(profile)
        self.watch = Watch(stream, self.bounds, None if check else (), protocol.invariants)
        self.machines = Machines(protocol, profile, self.watch.heeds)
        self.network = Network(self)
        self.marks: dict[str, int] = {}
        self.epochs: dict[str, int] = {}
        self.alive: dict[str, bool] = {}
        self.survivors: dict[str, int] = {}
        self.cluster: Nodes
        self._tempos: dict[str, Random] = {}

    def random(self, purpose: str) -> Random:
        """A random generator of its own for every purpose, so that a change in one disturbs no other."""
        return Random(f"{self.seed}/{purpose}")

    def random_of(self, node: str, epoch: int) -> Random:
        rng = self._tempos[node] = self.random(f"{node}/{epoch}")
        return rng

    def after(self, delay_s: float, function: Callable[..., object], *arguments: Any) -> None:
        """Call a function later; equal times keep the order in which they were asked for."""
        heappush(self._calls, (self.now + delay_s, NORMAL, next(self._order), function, arguments))

    later = forget_after = after

    def jitter(self, node: str, delay_s: float, low: float, high: float) -> float:
        rng = self._tempos[node]
        return delay_s * (low + (high - low) * rng.random())

    def timers(self, durations_s: dict[str, float], fire: Callable[[Incarnation, str], None]) -> Timers:
        return Timers(self, durations_s, fire)

    # -- what ranks ask of the rest of the cluster, as ``statemachine.ranks.host.Host`` explains it

    def send(self, node: str, to: str, message: str, incarnation: Incarnation, *arguments: Any) -> None:
        self.network.send(node, to, message, incarnation, self.cluster.hand, to, message, incarnation, arguments)

    def request(self, node: str, engine: str, route: str, detail: Any, repeat: int, reply: Reply) -> None:
        self.cluster.request(node, engine, route, detail, repeat, reply)

    def post(self, rank: Writer, own: Incarnation, destination: Destination, chunk: int, first: int,
             pages: tuple[int, ...], last: bool, aux: Any = None) -> None:  # fmt: skip
        self.cluster.post(rank, own, destination, chunk, first, pages, last)

    def settle_writes(self, node: str, peer: PeerInstance) -> None:
        self.cluster.settle_writes(node, peer)

    def refuse(self, node: str, own: Incarnation) -> bool:
        if self.topology.refuses_writes:
            self.cluster.refuse(node, own)
        return self.topology.refuses_writes

    def refuse_generation(self, key: tuple[str, Incarnation]) -> None:
        self.cluster.refuse(*key)

    def watch_peer(self, node: str, peer: PeerInstance) -> None:
        self.cluster.watch_peer(node, peer)

    def is_silent(self, node: str, other: str) -> bool:
        return self.network.is_silent(node, other)

    def crashed(self, engine: str) -> None:
        self.cluster.crashed(engine)

    def leg_answered(self, node: str, request: Request, side: str, cause: str | None) -> None:
        identity, message = Incarnation(*request.pair, 0), "FirstToken" if cause is None else "Error"
        self.network.send(node, "R", message, identity, self.cluster.leg_answered, request, side, cause)

    # -- telling

    def scheduled_events(self) -> int:
        """How many calls and events this run has scheduled. SimPy numbers them and says the next number only so."""
        return int(repr(self._order).removeprefix("count(").removesuffix(")"))

    def mark(self, node: str, mark: str) -> None:
        """Witness something that a scenario waits for."""
        self.marks[mark] = self.marks.get(mark, 0) + 1
        if self.marks[mark] == 1 or self.observers[Marked]:
            self.emit(Marked(self.now, node, mark))


class Network:
    """Ordered channels between nodes, with latency, disconnects and partitions.

    A channel keeps order (TCP); nothing orders two channels. A severed channel loses what is in flight on it and
    what is sent into it, and both ends notice when it comes back (``on_restored``).
    """

    def __init__(self, world: World) -> None:
        self.world = world
        self.severed: list[tuple[str, str]] = []
        self.delays: list[tuple[str, float, bool]] = []
        self.duplicating: list[tuple[str, float]] = []
        self.on_restored: Callable[[str, str], None] = lambda left, right: None
        self.paused: list[str] = []
        self._kept: list[tuple[tuple[str, ...], Callable[..., None], tuple[Any, ...]]] = []
        self._last: dict[tuple[str, str], float] = {}
        self._broken: set[tuple[str, str]] = set()
        self._unsent: list[tuple[Any, ...]] = []
        self._serial = 0
        self._jitter = world.random("latency")
        self._spread = world.topology.jitter
        self._copies = world.random("duplicates")

    def is_severed(self, left: str, right: str) -> bool:
        """Is there a partition between two nodes? Engines are named by prefix, "*" is everyone.

        Ranks of one engine share their fate: a broken link inside it is a crash, not a lost message.
        """
        if not self.severed or engine_of(left) == engine_of(right):
            return False
        return any(
            (covers(a, left) and covers(b, right)) or (covers(a, right) and covers(b, left)) for a, b in self.severed
        )

    def is_silent(self, left: str, right: str) -> bool:
        """Would one ask the other in vain, both being alive?"""
        return self.is_severed(left, right) or self._is_paused(left, right)

    def has_sent_all(self, engine: str) -> bool:
        """Is nothing in flight that the ranks of this engine have sent?"""
        is_kept = any(engine_of(nodes[0]) == engine for nodes, *_ in self._kept)
        return not is_kept and all(at < self.world.now for (node, _), at in self._last.items() if covers(engine, node))

    def _is_paused(self, *nodes: str) -> bool:
        return any(covers(target, node) for target in self.paused for node in nodes)

    def keeps(self, nodes: tuple[str, ...], function: Callable[..., None], *arguments: Any) -> bool:
        """Does one of these stand still? Then the function is called when none does any more.

        A process that stands still hears nothing, is not heard, and moves no byte. Its deadlines pass meanwhile, as
        they will have when it goes on.
        """
        if self.paused and self._is_paused(*nodes):
            self._kept.append((nodes, function, arguments))
            return True
        return False

    def go_on(self, target: str) -> None:
        """A process that stood still goes on, and hears all that has come for it, in order."""
        self.paused.remove(target)
        kept, self._kept = self._kept, []
        for nodes, function, arguments in kept:
            if not self.keeps(nodes, function, *arguments):
                self.world.after(0.0, function, *arguments)

    def latency_s(self, node: str) -> float:
        """One draw of one-way latency to or from ``node``."""
        delay = self.world.topology.latency_s * (1.0 + self._spread * self._jitter.random())
        for prefix, extra_s, is_random in self.delays:
            if covers(prefix, node):
                delay += extra_s * (self._jitter.random() if is_random else 1.0)
        return delay

    def send(
        self, node: str, to: str, message: str, incarnation: Incarnation, deliver: Callable[..., None], *arguments: Any
    ) -> None:
        """Send a control message; ``deliver(*arguments)`` is called when it arrives, if it arrives."""
        world = self.world
        self._serial += 1
        serial = self._serial
        if world.observers[Sent]:
            world.emit(Sent(world.now, node, to, message, incarnation, serial))
        delay_s = self._in_turn(node, to, self.latency_s(node))
        epoch = world.epochs.get(engine_of(to), 0)
        parcel = (node, to, message, incarnation, serial, epoch, deliver, arguments)
        world.after(delay_s, self._arrive, parcel)
        if (
            self.duplicating
            and engine_of(node) != engine_of(to)
            and "R" not in (node, to)  # clients speak HTTP, where nothing comes twice
            and any(covers(p, node) and self._copies.random() < share for p, share in self.duplicating)
        ):
            world.mark(node, "message_duplicated")
            world.after(delay_s, self._arrive, parcel)

    def _in_turn(self, node: str, to: str, latency_s: float) -> float:
        """How long a message takes that may not overtake the one before it on its channel.

        What counts is the sum that SimPy makes of now and the delay: rounded down by its last bit, it would let a
        message overtake one that waits for the very same moment.
        """
        now, last = self.world.now, self._last.get((node, to), 0.0)
        delay_s: float = max(last, now + latency_s) - now
        while now + delay_s < last:
            delay_s += math.ulp(last)
        self._last[node, to] = now + delay_s
        return delay_s

    def _arrive(self, parcel: tuple[Any, ...]) -> None:
        node, to, message, incarnation, serial, epoch, deliver, arguments = parcel
        world = self.world
        if self.paused and self.keeps((node, to), self._arrive, parcel):
            return
        if self.severed and self.is_severed(node, to):
            self._broken.add((node, to))
            world.mark(node, "message_lost")
            world.emit(Lost(world.now, to, node, message, incarnation, serial))
            if "R" in (node, to) and sends_again(world.profile):
                self._unsent.append(parcel)
            return
        if not world.alive.get(engine_of(to), True) or world.epochs.get(engine_of(to), 0) != epoch:
            world.emit(Lost(world.now, to, node, message, incarnation, serial))
            return
        if world.observers[Delivered]:
            world.emit(Delivered(world.now, to, node, message, incarnation, serial))
        deliver(*arguments)

    def restore(self, left: str, right: str) -> None:
        """A partition ends; both ends of every channel that lost something learn of it."""
        self.severed.remove((left, right))
        pairs = sorted({(min(pair), max(pair)) for pair in self._broken if not self.is_severed(*pair)})
        self._broken = {pair for pair in self._broken if self.is_severed(*pair)}
        for one, other in pairs:
            self.world.mark(one, "link_restored")
            self.on_restored(one, other)
        self._send_again()

    def _send_again(self) -> None:
        """What router and engines could not tell each other is told when the link is back; nobody else will."""
        unsent, self._unsent = self._unsent, []
        for parcel in unsent:
            node, to, message, incarnation, _, epoch, deliver, arguments = parcel
            if self.is_severed(node, to):
                self._unsent.append(parcel)
            elif self.world.epochs.get(engine_of(to), 0) == epoch:
                self.send(node, to, message, incarnation, deliver, *arguments)
