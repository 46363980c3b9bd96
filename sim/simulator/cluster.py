"""Builds the simulated cluster: its bootstrap servers, engines, router and transport."""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import Final

from kvpoll.sim.schedulers.messages import Command
from kvpoll.sim.schedulers.router import Router
from kvpoll.sim.schedulers.router_health import EngineHealth
from kvpoll.sim.schedulers.simulated import Simulated
from kvpoll.sim.schedulers.worker import Worker
from kvpoll.sim.simulator.bootstrap import BootstrapServer
from kvpoll.sim.simulator.engines import DecodeEngine, Engine, PrefillEngine
from kvpoll.sim.simulator.health_checker import HealthChecker
from kvpoll.sim.simulator.transport import Transport
from kvpoll.sim.simulator.world import World
from kvpoll.spec.node_name import NodeName
from kvpoll.spec.trace import Surveyed, engine_of
from kvpoll.spec.vocabulary import Incarnation
from kvpoll.statemachine.ranks.engine import share_of
from kvpoll.statemachine.ranks.host import HttpDetail, PeerInstance, Reply, Request
from kvpoll.statemachine.ranks.messages import AnyMessage
from kvpoll.statemachine.ranks.rank import Rank

OVERDUE_CHECK_S: Final = 30.0


class Cluster:
    """Holds all processes of one run, and finds them by node name.

    It implements ``world.Nodes`` and the cluster protocols of ``fault_targets``.
    """

    def __init__(self, world: World) -> None:
        self.world = world
        self.topology = world.topology
        self.transport = self.make_transport()
        self.post = self.transport.post
        self.settle_writes = self.transport.settle_writes
        self.withdraw_offers = self.transport.withdraw_offers
        count = self.topology.prefill.count
        self.servers = [BootstrapServer(world, f"B{number}") for number in range(count)]
        self.prefill = [self.make_prefill(number) for number in range(count)]
        self.decode = [self.make_decode(number) for number in range(self.topology.decode.count)]
        self._engines = {engine.name: engine for engine in self.engines()}
        self.router = self.make_router()
        self._checker = None
        if self.router.health is not None:
            self._checker = HealthChecker(world, self.router, self.router.health, self._engines)
        self.leg_answered = self.router.leg_answered
        self._engine_of = {rank: self._engines[engine_of(rank)] for rank in self.topology.ranks}
        world.cluster = self
        world.network.on_gap = self._repair_gap

    # -- the parts, which ``sim/simulator/mechanisms`` replaces

    def make_transport(self) -> Transport:
        return Transport(self.world, self.worker)

    def make_prefill(self, number: int) -> PrefillEngine:
        return PrefillEngine(self.world, number)

    def make_decode(self, number: int) -> DecodeEngine:
        return DecodeEngine(self.world, number)

    def make_router(self) -> Router:
        return Router(self.world, Fleet(self), self.make_health())

    def make_health(self) -> EngineHealth | None:
        settings = self.topology.router
        if settings.is_blind or not self.world.RUNS_FREELY:
            return None
        return EngineHealth(settings, self.topology.engines)

    def engines(self) -> list[Engine]:
        """Return all engines, prefill first."""
        return [*self.prefill, *self.decode]

    def start(self, late: Collection[str] = ()) -> None:
        """Start the router, and every engine and bootstrap server that is not ``late``."""
        for server, host in zip(self.servers, self.prefill, strict=True):
            if server.name not in late and host.name not in late:
                server.start()
        for engine in self.engines():
            if engine.name in late:
                engine.stay_down()
            else:
                engine.start()
        if self._checker is not None:
            self._checker.start()

    # -- lookup by name

    def engine(self, name: str) -> Engine | None:
        """Return the engine of that name."""
        return self._engines.get(name)

    def server_of(self, engine: str) -> BootstrapServer:
        """Return the bootstrap server of a prefill engine."""
        return self.servers[NodeName.parse(engine).engine_number]

    def worker(self, node: str) -> Worker | None:
        """Return the worker of a rank, or None while its engine is down."""
        engine = self._engine_of.get(node)
        return engine.workers[node] if engine is not None and engine.up else None

    def rank(self, node: str) -> Rank | None:
        """Return the sender or receiver of a rank, or None while its engine is down."""
        worker = self.worker(node)
        return None if worker is None else worker.rank

    # -- what the world delivers (``world.Nodes``)

    def hand(self, node: str, message: AnyMessage) -> None:
        engine = self._engine_of[node]
        if engine.up:
            engine.workers[node].receive(message)

    def request(
        self, node: str, engine: str, route: str, detail: HttpDetail, repeat: int, reply: Reply
    ) -> None:
        self.server_of(engine).request(node, route, detail, repeat, reply)

    def refuse(self, node: str, own: Incarnation) -> None:
        self.transport.refuse(node, own)

    def watch_peer(self, node: str, peer: PeerInstance) -> None:
        self._engine_of[node].watch_peer(node, peer)

    # -- disturbances

    def disturb(self, target: str) -> None:
        """Start the heartbeats and checks that could notice a change to ``target`` or its links."""
        for engine in self.engines():
            engine.disturb(target)
        if self._checker is not None:
            self._checker.disturb(target)

    def pause(self, target: str) -> Callable[[], None]:
        """Pause a process. Returns the function that resumes it."""
        network = self.world.network
        network.paused.append(target)
        self.disturb(target)

        def resume() -> None:
            network.resume(target)
            self.disturb(target)

        return resume

    def leave(self, engine: Engine) -> None:
        """Stop a drained engine and its bootstrap server."""
        engine.exit()
        self.router.engine_drained(engine.name)
        self.disturb(engine.name)
        if isinstance(engine, PrefillEngine):
            server = self.server_of(engine.name)
            server.survey_after_drain()
            server.stop()

    def restart(self, engine: Engine) -> None:
        """Start an engine that is down, and its bootstrap server with empty tables."""
        if isinstance(engine, PrefillEngine):
            self.server_of(engine.name).start()
            self.disturb(engine.server)
        engine.start()
        self.disturb(engine.name)

    def replace(self, engine: PrefillEngine) -> None:
        """Pause a prefill engine and start its successor. Its posted writes survive."""
        self.transport.orphan(engine.name)
        self.world.survivors[engine.name] = engine.epoch
        self.server_of(engine.name).stop()
        engine.crash()
        self.restart(engine)

    def end_predecessor(self, engine: str) -> None:
        """Let the replaced process of an engine exit."""
        del self.world.survivors[engine]
        self.disturb(engine)

    def crashed(self, engine: str) -> None:
        """Drop the writes and connections of an engine that has died."""
        self.transport.forget(engine)
        self.router.engine_crashed(engine)
        self.disturb(engine)

    def _repair_gap(self, node: str, peer: str) -> None:
        """Let a rank resend to a peer, because messages between them were lost."""
        rank = self.rank(node)
        if rank is not None and not rank.stopped:
            rank.peers.restored(peer)

    # -- surveys

    def look_for_overdue(self) -> None:
        """Periodically report expired entries that were not removed, also under traffic (L5)."""
        for engine in self.engines():
            if not engine.up:
                continue
            for worker in engine.workers.values():
                overdue = worker.survey().overdue
                if overdue:
                    self.world.emit(
                        Surveyed(
                            t=self.world.now,
                            node=worker.node,
                            tables=(),
                            gauges=(),
                            overdue=overdue,
                        )
                    )
        self.world.after(OVERDUE_CHECK_S, self.look_for_overdue)

    def survey(self, *, only_running: bool = False) -> None:
        """Trace the health and tables of every node of an idle cluster, for the leak checks."""
        for engine in self.engines():
            if only_running and not engine.up:
                continue
            engine.report_health()
            for worker in engine.workers.values():
                self.world.emit(worker.survey())
        for server in self.servers:
            tables = (("dp_entries", len(server.dp_table.filed)),)
            self.world.emit(
                Surveyed(t=self.world.now, node=server.name, tables=tables, gauges=(), overdue=0)
            )


class FleetShape:
    """Holds what a router knows about simulated engines, in the simulator and the explorer."""

    def __init__(self, host: Simulated) -> None:
        topology = host.topology
        self.host = host
        self.prefill = topology.prefill
        self.decode = topology.decode
        self.load_balance = topology.load_balance
        self.follows_room = topology.follows_room
        self.latency_s = topology.latency_s
        self.mla = topology.mla
        self.prefill_first = topology.prefill_first
        self.avoids_draining = topology.avoids_draining
        self.fails_over = topology.fails_over
        has_identity = topology.counts_attempts or topology.has_digest
        self.knows_failovers = has_identity or topology.prefill_first
        self.draw = host.random("rooms").getrandbits

    def share(self, request: Request) -> float:
        """Return the fraction of the capacity that a request takes.

        The capacity is what can be served within ``admission_timeout_s``.
        """
        topology = self.host.topology
        within_s = self.host.profile.number("admission_timeout_s")
        tokens = request.input_tokens
        share = share_of(
            tokens, topology.page_tokens, self.prefill, self.decode, topology.tokens_per_s, within_s
        )
        if not (self.host.RUNS_FREELY and topology.answers_take_pages):
            return share
        pages = -(-(tokens + request.output_tokens - 1) // topology.page_tokens)
        return max(share, min(1.0, pages / self.decode.kv_pages))


class Fleet(FleetShape):
    """Carries the router's commands over the simulated network."""

    def __init__(self, cluster: Cluster) -> None:
        super().__init__(cluster.world)
        self.cluster = cluster

    def command(
        self, engine: str, leader: str, request: Request, message: str, command: Command
    ) -> bool:
        """Send a command to an engine's controller. Return False if the engine is down."""
        target = self.cluster.engine(engine)
        if target is None or not target.up:
            return False
        identity = Incarnation(*request.pair, epoch=target.epoch)
        self.cluster.world.network.send(
            "R", leader, message, identity, self._arrive, target, request, command
        )
        return True

    def _arrive(self, engine: Engine, request: Request, command: Command) -> None:
        if engine.up:
            engine.accept(request, command)
