"""The processes of the cluster: a bootstrap server that can be told to be slow or to fail, and the ranks of an engine,
which run the schedulers of ``sim.schedulers``, each on a real host of its own.
"""

from __future__ import annotations

import asyncio
import logging
import random
import signal
import sys
from collections import Counter
from functools import partial
from typing import Any, Final

import msgspec
from aiohttp import web

from kvpoll.runtime.bootstrap.server import BootstrapServer
from kvpoll.runtime.control import messages as wire
from kvpoll.runtime.control.messages import Envelope
from kvpoll.runtime.control.plane import ControlPlane
from kvpoll.runtime.host import Host, Memory, coordinate, rank_info
from kvpoll.runtime.loop import Loop
from kvpoll.runtime.own_host import own_secret, own_token
from kvpoll.runtime.trace_file import TraceFile
from kvpoll.sim.schedulers.decode import DecodeScheduler
from kvpoll.sim.schedulers.lockstep import Group
from kvpoll.sim.schedulers.prefill import PrefillScheduler
from kvpoll.sim.schedulers.scheduler import Scheduler
from kvpoll.spec.protocol import load
from kvpoll.spec.source import BadInput
from kvpoll.spec.trace import NodeStarted, Surveyed
from kvpoll.spec.vocabulary import Incarnation
from kvpoll.staging.cluster.config import LAUNCHER, ProcessConfig, RankConfig
from kvpoll.staging.cluster.pattern import PatternPool
from kvpoll.staging.cluster.staged import Staged
from kvpoll.statemachine.ranks.host import Request
from kvpoll.statemachine.ranks.rank import Rank

_log: Final = logging.getLogger("kvpoll.runtime")


class Station:
    """The plane and trace of one node, and the loop of its process, before anything of the protocol runs on them.

    loop: of a former node of this process.
    """

    def __init__(self, config: ProcessConfig, loop: Loop | None = None) -> None:
        logging.basicConfig(stream=sys.stderr, level=logging.WARNING, format="%(asctime)s %(name)s %(message)s")
        self.config = config
        self.protocol = load().with_files(config.defects)
        self.profile = self.protocol.profile(config.profile)
        self.plane = listen(config)
        self.loop = loop or Loop(self.plane, config.origin, config.speed)
        if loop is not None:
            loop.plane.wait_for(self.plane)
        header = {"node": config.node, "part": True, "epoch": config.epoch, "profile": config.profile}
        self.trace = TraceFile(config.trace, {**header, "spec": self.profile.digest})
        signal.signal(signal.SIGINT, signal.SIG_IGN)

    def begin(self) -> None:
        """This life begins."""
        self.trace(NodeStarted(self.loop.now, self.config.node, self.config.epoch))

    def tell_launcher(self, kind: str, **content: Any) -> None:
        """Send the launcher a message of the cluster's own: "hello", "health", "stats", ..."""
        self.plane.send(self.config.launcher, LAUNCHER, None, wire.Command(kind, msgspec.json.encode(content)))

    def ordered(self, envelope: Envelope, message: Any) -> tuple[str, Any]:
        """What the launcher orders: kind and content; "" for what is none. How fast time runs is changed here."""
        if envelope.node != LAUNCHER or not isinstance(message, wire.Command):
            return "", None
        content = msgspec.json.decode(message.payload)
        if message.kind == "speed":
            self.loop.change_speed(**content)
        return message.kind, content


def listen(config: ProcessConfig) -> ControlPlane:
    """The control plane, at the address of the former life as a restarted server is; elsewhere if that was taken."""
    try:
        return ControlPlane(config.node, config.epoch, port=config.control_port, secret=own_secret())
    except BadInput as error:
        if not config.control_port:
            raise
        _log.warning("%s: %s; listening elsewhere", config.node, error)
        return ControlPlane(config.node, config.epoch, secret=own_secret())


class StagedServer(BootstrapServer):
    """A bootstrap server whose requests wait slow_s of the wall before it sees them, or a share of them fail."""

    slow_s = error_share = 0.0

    @web.middleware
    async def _guard(self, request: web.Request, handler: Any) -> web.StreamResponse:
        await asyncio.sleep(self.slow_s)
        if random.random() < self.error_share:
            return web.Response(status=500, text="staged")
        return await super()._guard(request, handler)


def run_server(config: ProcessConfig, port: int) -> None:
    """Serve there, and do what the launcher says, until it ends this process."""
    station = Station(config)
    server = StagedServer(
        station.protocol, station.profile, port=port, epoch=config.epoch, emit=station.trace, node=config.node,
        now=lambda: station.loop.now,
    )  # fmt: skip

    def receive() -> None:
        for envelope, message in station.plane.receive():
            kind, content = station.ordered(envelope, message)
            if kind == "begin":
                station.loop.origin = content["origin"]
                server.start()
            elif kind == "disturb":
                server.slow_s, server.error_share = content["slow_s"] / station.loop.speed, content["error_share"]

    server.listen()  # a port that is taken ends this process before it says hello
    station.tell_launcher("hello")
    station.loop.run(receive)


class SiblingHost(Host):
    """That of a rank whose siblings live in the same thread, by name."""

    worker: Scheduler

    def __init__(self, siblings: dict[str, SiblingHost], launcher: str, *given: Any, **named: Any) -> None:
        super().__init__(*given, **named)
        self.launcher = launcher
        self.siblings = siblings
        siblings[self.node] = self

    def send(self, node: str, to: str, message: str, incarnation: Incarnation, *arguments: Any) -> None:
        """Send a control message to another rank."""
        if to in self.siblings:
            self.loop.soon(self.siblings[to].worker.receive, message, incarnation, *arguments)
        else:
            super().send(node, to, message, incarnation, *arguments)

    def leg_answered(self, node: str, request: Request, side: Any, cause: str | None) -> None:
        """Answer the router's leg."""
        is_sent = self.plane.send(self.launcher, LAUNCHER, None, wire.Reply(request.rid, side, cause))
        message = "FirstToken" if cause is None else "Error"
        self.trace_sent(LAUNCHER, self.launcher, message, Incarnation(*request.pair, 0), is_sent)


class Member:
    """A rank, its memory, its transport, and the launcher's commands. To the rank it is its engine, as seen from inside
    (``Home`` of ``sim.schedulers.worker``); what is true of the engine as a whole, the launcher puts together.

    siblings: the hosts of this process. groups: its groups, by replica and stage.
    """

    host: SiblingHost
    counts_attempts = True

    def __init__(self, config: RankConfig, siblings: dict[str, SiblingHost], groups: dict[Any, Group]) -> None:
        self.config = config
        self.name, self.epoch = config.engine, config.epoch
        self.station = station = Station(config, next((host.loop for host in siblings.values()), None))
        plan, is_prefill = config.plan, config.engine[0] == "P"
        self.shape = plan.prefill if is_prefill else plan.decode
        self.dp_attention, self.follows_room = plan.lengths.dp_attention, plan.lengths.follows_room
        self.prefill_first = plan.lengths.prefill_first
        layout, place = plan.layout_of(self.shape, config.pp, config.tp), coordinate(config.node)
        info = rank_info(station.plane, layout, self.shape.sizes, place, self.follows_room, self.dp_attention)
        SiblingHost(
            siblings, config.launcher, station.protocol, station.profile, station.plane, station.loop, plan.lengths,
            config.servers, Memory(layout, plan.transport, plan.transport_options), partial(self._make_rank, groups),
            seed=plan.seed, token=own_token(), info=info if is_prefill else None, on_command=self._command,
        )  # fmt: skip
        self.host.stream.subscribe_all(station.trace)
        self.staged = Staged(self.host, station.tell_launcher, plan.awaits if config.epoch == 0 else ())
        (region,) = self.host.pool.regions()
        station.tell_launcher("hello", memory=(region.address, region.nbytes))

    # -- the rank

    def _make_rank(self, groups: dict[Any, Group], host: SiblingHost) -> Rank:
        config, self.host = self.config, host
        group = groups.setdefault((config.dp, config.pp), Group(self, config.dp, config.pp))
        if host.info is not None:
            host.worker = PrefillScheduler(self, group, config.node, config.tp, 0)
        else:
            host.worker = DecodeScheduler(self, group, config.node, config.tp)
        self.memory = host.worker.kv = PatternPool(host, config.node, host.pool, config.plan.sources())
        return host.worker.rank

    def start(self) -> None:
        """Time has begun."""
        self.host.start()
        self._stats()

    # -- the launcher

    def _command(self, envelope: Envelope, message: wire.Command) -> None:
        kind, content = self.station.ordered(envelope, message)
        if not self.staged.order(kind, content):
            self._order(kind, content)

    def _order(self, order: str, content: Any) -> None:
        """A command that needs the rank."""
        worker, host = self.host.worker, self.host
        if order == "work":
            kind, *rest = content["command"]
            worker.accept((kind, msgspec.convert(rest[0], Request)) if kind == "open" else (kind, *rest))
        elif order == "abort_room":
            entry = worker.rank.entries.get(tuple(content["pair"]))
            if entry is not None and entry.rejected is None:
                host.mark(host.node, f"staged:{content['cause']}")
                worker.rank.abort(entry.incarnation.pair, content["cause"])
        elif order == "survey":
            host.after(0.0, self._survey)  # behind every timer that is due, however late this process is

    def _survey(self) -> None:
        """Say what is left on this rank, and of its writes."""
        found: Surveyed = self.host.worker.survey()
        self.host.emit(found._replace(tables=(*found.tables, ("writes", len(self.host.writes)))))
        self.station.tell_launcher("surveyed")

    def pace(self, node: str) -> float:
        """No rank is slowed down here."""
        return 1.0

    def report_health(self) -> None:
        """Say what is true of this rank; health is the engine's."""
        self.station.tell_launcher("health", **self._standing())

    def _standing(self) -> dict[str, bool]:
        worker = self.host.worker
        return {"registered": worker.rank.can_serve(), "running": worker.is_running}

    def _stats(self) -> None:
        """Twice a second of wall time, how things stand; the launcher shows it."""
        host = self.host
        host.after(0.5 * self.station.loop.speed, self._stats)
        rank = host.rank
        self.station.tell_launcher(
            "stats", polls=Counter(room.local.poll for room in rank.rooms.values()), **self._standing(),
            bytes=host.writes.bytes_done, verified=self.memory.bytes_verified,
            failed=list(self.station.loop.failed)[-3:],
            quarantined=sum(map(len, rank.pages_in("Quarantined").values())), free=len(self.memory.free),
            size=self.memory.size, queues=host.worker.gauges,
        )  # fmt: skip


def run_engine(configs: tuple[RankConfig, ...]) -> None:
    """The ranks of an engine, which live and die together, in one thread, until the launcher ends this process."""
    siblings: dict[str, SiblingHost] = {}
    groups: dict[Any, Group] = {}
    ranks = [Member(config, siblings, groups) for config in configs]
    loop = ranks[0].station.loop

    def receive() -> None:
        for rank in ranks:
            rank.host.receive()

    early = _wait_to_begin(ranks)
    for rank in ranks:
        rank.station.begin()
    for rank in ranks:
        rank.start()
    for host, envelope, message in early:
        loop.contain(host.take, envelope, message)
    loop.run(receive)


def _wait_to_begin(ranks: list[Member]) -> list[tuple[SiblingHost, Envelope, Any]]:
    """Until the launcher tells the origin of time. Returns what has come meanwhile, since peers may begin sooner."""
    has_begun, early = False, []
    while not has_begun:
        ranks[0].station.plane.wait(1.0)
        for rank in ranks:
            for envelope, message in rank.station.plane.receive():
                kind, content = rank.station.ordered(envelope, message)
                if kind == "begin" and not has_begun:
                    has_begun, rank.station.loop.origin = True, content["origin"]
                elif kind != "speed":
                    early.append((rank.host, envelope, message))
    return early
