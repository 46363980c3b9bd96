"""The simulated cluster: servers, engines, router and transport, and the lookup of ranks by node
name.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import Any, Final

from kvpoll.sim.schedulers.router import Router
from kvpoll.sim.schedulers.worker import Worker
from kvpoll.sim.simulator.bootstrap import BootstrapServer
from kvpoll.sim.simulator.engines import DecodeEngine, Engine, PrefillEngine
from kvpoll.sim.simulator.transport import Transport
from kvpoll.sim.simulator.world import World
from kvpoll.spec.trace import Surveyed
from kvpoll.spec.vocabulary import Incarnation
from kvpoll.statemachine.ranks.engine import share_of
from kvpoll.statemachine.ranks.host import PeerInstance, Reply, Request, engine_of
from kvpoll.statemachine.ranks.messages import AnyMessage
from kvpoll.statemachine.ranks.rank import Rank

OVERDUE_CHECK_S: Final = 30.0


class Cluster:
    """All processes of one run."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.topology = world.topology
        self.transport = self.make_transport()
        self.post, self.settle_writes = self.transport.post, self.transport.settle_writes
        self.withdraw_offers = self.transport.withdraw_offers
        count = self.topology.prefill.count
        self.servers = [BootstrapServer(world, f"B{number}") for number in range(count)]
        self.prefill = [self.make_prefill(number) for number in range(count)]
        self.decode = [self.make_decode(number) for number in range(self.topology.decode.count)]
        self._engines = {engine.name: engine for engine in self.engines()}
        self.router = self.make_router()
        self.leg_answered = self.router.leg_answered
        self._engine_of = {rank: self._engines[engine_of(rank)] for rank in self.topology.ranks}
        world.cluster = self
        world.network.on_gap = self._gap

    # -- the parts, which ``sim/simulator/mechanisms`` replaces

    def make_transport(self) -> Transport:
        return Transport(self.world, self.worker)

    def make_prefill(self, number: int) -> PrefillEngine:
        return PrefillEngine(self.world, number)

    def make_decode(self, number: int) -> DecodeEngine:
        return DecodeEngine(self.world, number)

    def make_router(self) -> Router:
        return Router(self.world, Fleet(self))

    def engines(self) -> list[Engine]:
        """Prefill engines first."""
        return [*self.prefill, *self.decode]

    def start(self, servers_late: Collection[str] = ()) -> None:
        """Start every engine, and every bootstrap server except those in ``servers_late``."""
        for server in self.servers:
            if server.name not in servers_late:
                server.start()
        for engine in self.engines():
            engine.start()

    # -- lookup by name

    def engine(self, name: str) -> Engine | None:
        """The engine of that name."""
        return self._engines.get(name)

    def server_of(self, engine: str) -> BootstrapServer:
        """The bootstrap server of a prefill engine."""
        return self.servers[int(engine[1:])]

    def worker(self, node: str) -> Worker | None:
        """The worker of a rank, or None while its engine is down."""
        engine = self._engine_of.get(node)
        return engine.workers[node] if engine is not None and engine.up else None

    def rank(self, node: str) -> Rank | None:
        """The sender or receiver of a rank, or None while its engine is down."""
        worker = self.worker(node)
        return None if worker is None else worker.rank

    # -- what the world delivers (``world.Nodes``)

    def hand(self, node: str, message: AnyMessage) -> None:
        engine = self._engine_of[node]
        if engine.up:
            engine.workers[node].receive(message)

    def request(
        self, node: str, engine: str, route: str, detail: Any, repeat: int, reply: Reply
    ) -> None:
        self.server_of(engine).request(node, route, detail, repeat, reply)

    def refuse(self, node: str, own: Incarnation) -> None:
        self.transport.refused.add((node, own))

    def watch_peer(self, node: str, peer: PeerInstance) -> None:
        self._engine_of[node].watch_peer(node, peer)

    # -- disturbances

    def disturb(self, target: str) -> None:
        """Start the heartbeats of every detector that could notice a change to ``target`` or its
        links.
        """
        for engine in self.engines():
            engine.disturb(target)

    def pause(self, target: str) -> Callable[[], None]:
        """Pause a process. Returns the function that resumes it."""
        network = self.world.network
        network.paused.append(target)
        self.disturb(target)

        def resume() -> None:
            network.go_on(target)
            self.disturb(target)

        return resume

    def leave(self, engine: Engine) -> None:
        """Stop a drained engine and its bootstrap server."""
        engine.exit()
        self.router.engine_drained(engine.name)
        self.disturb(engine.name)
        if isinstance(engine, PrefillEngine):
            self.server_of(engine.name).stop()

    def restart(self, engine: Engine) -> None:
        """Start an engine that is down, and its bootstrap server with empty tables."""
        if isinstance(engine, PrefillEngine):
            self.server_of(engine.name).start()
            self.disturb(engine.server)
        engine.start()
        self.disturb(engine.name)

    def replace(self, engine: PrefillEngine) -> None:
        """Pause a prefill engine and start its successor. The writes that the old process has
        posted survive.
        """
        self.transport.orphan(engine.name)
        self.world.survivors[engine.name] = engine.epoch
        self.server_of(engine.name).stop()
        engine.crash()
        self.restart(engine)

    def bury(self, engine: str) -> None:
        """Let the replaced process of an engine exit."""
        del self.world.survivors[engine]
        self.disturb(engine)

    def crashed(self, engine: str) -> None:
        """Drop the writes and connections of an engine that has died."""
        self.transport.forget(engine)
        self.router.engine_crashed(engine)
        self.disturb(engine)

    def _gap(self, node: str, peer: str) -> None:
        rank = self.rank(node)
        if rank is not None and not rank.stopped:
            rank.peers.restored(peer)

    # -- surveys

    def look_for_overdue(self) -> None:
        """From now on, report entries that have expired and were not removed, also while there is
        traffic (L5).
        """
        for worker in [
            worker for engine in self.engines() if engine.up for worker in engine.workers.values()
        ]:
            if overdue := worker.survey().overdue:
                self.world.emit(Surveyed(self.world.now, worker.node, (), (), overdue))
        self.world.after(OVERDUE_CHECK_S, self.look_for_overdue)

    def survey(self) -> None:
        """Emit the health and tables of every node, for the leak checks. The cluster should be
        idle.
        """
        for engine in self.engines():
            engine.report_health()
            for worker in engine.workers.values():
                self.world.emit(worker.survey())
        for server in self.servers:
            tables = (("dp_entries", len(server.dp_table.filed)),)
            self.world.emit(Surveyed(self.world.now, server.name, tables, (), 0))


class Fleet:
    """The cluster as its router sees it."""

    def __init__(self, cluster: Cluster) -> None:
        topology = cluster.topology
        self.cluster = cluster
        self.prefill, self.decode = topology.prefill, topology.decode
        self.load_balance, self.follows_room = topology.load_balance, topology.follows_room
        self.latency_s, self.mla = topology.latency_s, topology.mla
        self.prefill_first, self.avoids_draining = topology.prefill_first, topology.avoids_draining
        self.fails_over = topology.fails_over
        self.draw = cluster.world.random("rooms").getrandbits

    def share(self, tokens: int) -> float:
        """The fraction of capacity that a prompt takes; a full load must be served within
        ``admission_timeout_s``.
        """
        topology = self.cluster.topology
        within_s = self.cluster.world.profile.number("admission_timeout_s")
        return share_of(
            tokens, topology.page_tokens, self.prefill, self.decode, topology.tokens_per_s, within_s
        )

    def command(
        self, engine: str, leader: str, request: Request, message: str, command: tuple[Any, ...]
    ) -> bool:
        """Send a message to an engine's controller. Returns False if the engine is down; a
        partition loses it.
        """
        target = self.cluster.engine(engine)
        if target is None or not target.up:
            return False
        identity = tuple.__new__(Incarnation, (*request.pair, target.epoch))
        self.cluster.world.network.send(
            "R", leader, message, identity, self._arrive, target, request, command
        )
        return True

    def _arrive(self, engine: Any, request: Request, command: tuple[Any, ...]) -> None:
        if engine.up:
            engine.accept(request, command)
