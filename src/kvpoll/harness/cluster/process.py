"""The processes of the cluster: a bootstrap server that can be made slow or faulty, and an engine.

An engine's main thread runs the schedulers of ``sim.schedulers``. Each of its ranks is a real
endpoint with its own thread, which also writes the rank's trace and exchanges its messages with the
launcher.
"""

from __future__ import annotations

import logging
import os
import random
import signal
import sys
import threading
from collections import Counter
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any, Final, cast

from kvpoll.harness.cluster.config import LAUNCHER, ProcessConfig, RankConfig
from kvpoll.harness.cluster.endpoint_rank import EndpointRank
from kvpoll.harness.cluster.endpoints import open_endpoint, request_of
from kvpoll.harness.cluster.injection import Staged, order_in, request_in, tell_launcher
from kvpoll.harness.cluster.lag import watch_lag
from kvpoll.harness.cluster.pattern import PatternPool
from kvpoll.harness.cluster.server import StagedServer
from kvpoll.runtime.control import messages as wire
from kvpoll.runtime.control.messages import Envelope
from kvpoll.runtime.control.plane import ControlPlane
from kvpoll.runtime.hosting.host import Host
from kvpoll.runtime.hosting.loop import Loop
from kvpoll.runtime.observability.trace_file import TraceFile
from kvpoll.runtime.system.own_host import own_secret, own_token
from kvpoll.sim.schedulers.decode import DecodeScheduler
from kvpoll.sim.schedulers.lockstep import LockstepGroup
from kvpoll.sim.schedulers.prefill import PrefillScheduler
from kvpoll.sim.schedulers.scheduled_rank import ScheduledReceiver, ScheduledSender
from kvpoll.sim.schedulers.scheduler import Scheduler
from kvpoll.sim.schedulers.worker import Worker
from kvpoll.spec.node_name import NodeName
from kvpoll.spec.protocol import Profile
from kvpoll.spec.source import BadInput
from kvpoll.spec.trace import WITH_ASSIGNED, GivenUp, Pair, Stepped
from kvpoll.spec.vocabulary import Incarnation
from kvpoll.statemachine.decode.receiver import Receiver
from kvpoll.statemachine.prefill.sender import Sender
from kvpoll.statemachine.ranks.client import Entry
from kvpoll.statemachine.ranks.host import Request
from kvpoll.statemachine.ranks.messages import AnyMessage
from kvpoll.statemachine.ranks.timers import Timers
from kvpoll.statemachine.roles import Machines

SWITCH_S: Final = 0.0005
"""Python's thread switch interval in an engine, as the adapters set it."""

STATS_WALL_S: Final = 0.5
"""A process reports its statistics and errors at this interval."""

_log: Final = logging.getLogger("kvpoll.runtime")


def _prepare_process() -> None:
    logging.basicConfig(
        stream=sys.stderr, level=logging.WARNING, format="%(asctime)s %(name)s %(message)s"
    )
    signal.signal(signal.SIGINT, signal.SIG_IGN)


def _open_trace(config: ProcessConfig, profile: Profile, **more: Any) -> TraceFile:
    header = {"node": config.node, "part": True, "epoch": config.epoch, "profile": config.profile}
    return TraceFile(config.trace, {**header, "spec": profile.digest, **more})


class Station:
    """The plane, loop and trace of a bootstrap server's process."""

    def __init__(self, config: ProcessConfig) -> None:
        _prepare_process()
        self.protocol, self.profile = config.load_profile()
        self.plane = listen(config)
        self.loop = Loop(self.plane, config.origin, config.speed)
        self.trace = _open_trace(config, self.profile)


def listen(config: ProcessConfig) -> ControlPlane:
    """Open the control plane at the previous instance's port, as a restarted server would, or
    elsewhere if it is taken.
    """
    try:
        return ControlPlane(
            config.node, config.epoch, port=config.control_port, secret=own_secret()
        )
    except BadInput as error:
        if not config.control_port:
            raise
        _log.warning("%s: %s; listening elsewhere", config.node, error)
        return ControlPlane(config.node, config.epoch, secret=own_secret())


def run_server(config: ProcessConfig, port: int, journal: Path) -> None:
    """Run a bootstrap server on ``port`` and obey the launcher, until the launcher kills this
    process.
    """
    station = Station(config)
    tell = partial(tell_launcher, station.plane, config.launcher)

    def report_hit(effect: str) -> None:
        station.loop.post(partial(tell, "hit", key=(effect, config.node)))

    def report_errors() -> None:
        station.loop.after(STATS_WALL_S * station.loop.speed, report_errors)
        tell("stats", failed=[*station.loop.failed, *server.defects.counts])

    server = StagedServer(
        station.protocol,
        station.profile,
        port=port,
        epoch=config.epoch,
        emit=station.trace,
        node=config.node,
        now=lambda: station.loop.now,
        journal=journal,
        on_hit=report_hit,
    )

    def receive() -> None:
        for envelope, message in station.plane.receive():
            kind, content = order_in(envelope, message)
            if kind == "begin":
                station.loop.origin = content["origin"]
                server.start()
                watch_lag(station.loop, partial(tell, "late"))
                report_errors()
            elif kind == "speed":
                station.loop.change_speed(**content)
            elif kind == "disturb":
                server.slow_s, server.error_share = (
                    content["slow_s"] / station.loop.speed,
                    content["error_share"],
                )

    server.listen()  # a port that is taken ends this process before it sends "hello"
    tell("hello")
    station.loop.run(receive)


class _Alarm:
    """What the engine's loop sleeps on in place of a control plane: everything is posted to it."""

    def __init__(self, node: str) -> None:
        self.node = node
        self._woken = threading.Event()

    def wake(self) -> None:
        self._woken.set()

    def wait(self, timeout_s: float) -> None:
        self._woken.wait(timeout_s)
        self._woken.clear()

    def flush(self) -> None:
        """No-op: it sends nothing."""


class SiblingHost:
    """The host of one rank's scheduler, in the engine's thread. siblings: the schedulers of this
    process, by name.

    What it traces or sends is posted to the endpoint's thread, in order with the scheduler's calls
    on the endpoint.
    """

    write_guard = ""

    def __init__(self, member: Member, loop: Loop, siblings: dict[str, Scheduler]) -> None:
        self.loop, self.siblings, self.endpoint = loop, siblings, member.endpoint
        self._host, config = member.endpoint.host, member.config
        self.profile, self.topology, self.wants = (
            self._host.profile,
            config.plan.lengths,
            self._host.wants,
        )
        self.machines = Machines(self._host.protocol, self.profile)
        self.after = self.later = loop.after
        self._rng = random.Random(f"{config.plan.seed}/{config.node}/{config.epoch}/scheduler")

    @property
    def now(self) -> float:
        """Seconds since the start of the trace."""
        return self.loop.now

    def emit(self, event: Any) -> None:
        """Trace an event. From either thread."""
        if threading.current_thread() is threading.main_thread():
            self.endpoint.do(self._host.emit, event)
        else:
            self._host.emit(event)

    def mark(self, node: str, mark: str) -> None:
        """Record a notable event."""
        self.endpoint.do(self._host.mark, node, mark)

    def jitter(self, node: str, delay_s: float, low: float, high: float) -> float:
        """``delay_s`` times a random factor between ``low`` and ``high``."""
        return delay_s * self._rng.uniform(low, high)

    def timers(
        self, durations_s: dict[str, float], fire: Callable[[Incarnation, str], None]
    ) -> Timers:
        """For the rank that a scheduler's constructor makes, and that ``Member`` replaces."""
        return Timers(self, durations_s, fire)

    def send(self, node: str, to: str, message: AnyMessage) -> None:
        """Send a message to the scheduler of another pipeline stage."""
        self.loop.soon(self.siblings[to].receive, message)

    def leg_answered(self, node: str, request: Request, side: Any, cause: str | None) -> None:
        """Answer the router's leg, once the other ranks of the replica have traced what led to the
        answer.
        """
        for name in self.siblings[node].group.names:
            if name != node:
                cast(EndpointRank, self.siblings[name].rank).endpoint.read(lambda: None)
        self.endpoint.do(self._answer, request, side, cause)

    def _answer(self, request: Request, side: Any, cause: str | None) -> None:
        launcher, message = (
            self.endpoint.config.launcher,
            "FirstToken" if cause is None else "Error",
        )
        if request.handover is not None and side == "prefill" and cause is None:
            tell_launcher(
                self._host.plane, launcher, "handover", rid=request.rid, handover=request.handover
            )
        is_sent = self._host.plane.send(
            launcher, LAUNCHER, None, wire.Reply(request.rid, side, cause)
        )
        self._host.trace_sent(LAUNCHER, launcher, message, Incarnation(*request.pair, 0), is_sent)


class _OnEndpoint(Worker):
    """A scheduler whose rank is an ``EndpointRank``. The endpoint chooses the attempt as it admits
    a request.
    """

    may_index = False

    def pair_of(self, request: Request) -> Pair:
        return cast(EndpointRank, self.rank).open(request)


class _Prefill(_OnEndpoint, PrefillScheduler):
    """Prefill's scheduler on an endpoint."""

    def replace_rank(self, rank: ScheduledSender) -> ScheduledSender:
        """Install a rank and return the former one, so that mypy checks both for the protocol."""
        former = self.rank
        self.rank = cast("Sender", rank)
        return former


class _Decode(_OnEndpoint, DecodeScheduler):
    """Decode's scheduler on an endpoint."""

    def replace_rank(self, rank: ScheduledReceiver) -> ScheduledReceiver:
        """Install a rank and return the former one, so that mypy checks both for the protocol."""
        former = self.rank
        self.rank = cast("Receiver", rank)
        return former


class Member:
    """One rank: its endpoint, its scheduler, its memory, and the launcher's commands. To the
    scheduler it is the engine (``WorkerEngine`` of ``sim.schedulers.worker``); the launcher puts
    together what is true of the engine as a whole.

    loop: the engine's. siblings, groups: the schedulers of this process, and their groups by
    replica and stage.
    """

    def __init__(
        self,
        config: RankConfig,
        loop: Loop,
        siblings: dict[str, Scheduler],
        groups: dict[Any, LockstepGroup],
        *keys: Any,
    ) -> None:
        self.config, self.loop = config, loop
        self.name, self.epoch = config.engine, config.epoch
        plan, lengths, is_prefill = (
            config.plan,
            config.plan.lengths,
            NodeName.parse(config.engine).is_prefill,
        )
        self.shape = plan.prefill if is_prefill else plan.decode
        self.dp_attention, self.follows_room = lengths.dp_attention, lengths.follows_room
        self.prefill_first, self.counts_attempts = lengths.prefill_first, lengths.counts_attempts
        self.has_digest = True
        self.cache_groups = plan.groups
        self.endpoint = endpoint = open_endpoint(config, self, *keys)
        self.host: Any = SiblingHost(self, loop, siblings)
        group = groups.setdefault((config.dp, config.pp), LockstepGroup(self, config.dp, config.pp))
        place = (group, config.node, config.tp)
        self.worker: _Prefill | _Decode = (
            _Prefill(self, *place, 0) if is_prefill else _Decode(self, *place)
        )
        siblings[config.node] = self.worker
        self.rank = EndpointRank(endpoint, self.worker, loop)
        self.memory = PatternPool(
            self.host, config.node, endpoint.pool, plan.sources(), self._request_of
        )
        self.memory.cache = self.worker.kv.cache
        self.worker.kv = self.memory
        self.worker.replace_rank(self.rank)
        endpoint.do(self._join, endpoint.host)

    # -- in the engine's thread

    def _request_of(self, pair: Pair) -> Pair:
        return request_of(self.rank.transfers[pair])

    def pace(self, node: str) -> float:
        """The slowdown factor of a rank, which is always 1 here."""
        return 1.0

    def report_health(self) -> None:
        """Send the launcher this rank's part of the engine's health."""
        self.endpoint.do(partial(self._tell, "health", **self._standing()))

    def _standing(self) -> dict[str, bool]:
        return {"registered": self.rank.can_serve(), "running": self.worker.is_running}

    def _take_health(self, is_able: bool, has_stopped: bool) -> None:
        self.rank.is_able = is_able
        self.rank.has_stopped |= has_stopped
        self.report_health()

    def send_stats(self) -> None:
        """Send the launcher this rank's statistics, and again after ``STATS_WALL_S``."""
        self.loop.after(STATS_WALL_S * self.loop.speed, self.send_stats)
        memory = {"free": len(self.memory.free), "size": self.memory.size}
        self.endpoint.do(
            self._tell_stats,
            self._standing() | memory | {"queues": self.worker.gauges},
            [*self.loop.failed],
        )

    def watch_lag(self) -> None:
        """Report to the launcher when the engine's thread or the endpoint's falls behind."""
        report = partial(self._tell, "late")
        self.endpoint.do(watch_lag, self.endpoint.host.loop, report)
        watch_lag(self.loop, lambda **lag: self.endpoint.do(partial(report, **lag)))

    def _abort_room(self, pair: Pair, cause: str, within_s: float) -> None:
        """Abort a request on this rank, if it comes within so many seconds of idle turns.

        At a high speed a turn takes longer than ``idle_s``, so the abort may overtake its request.
        """
        for transfer in self.rank.transfers.values():
            if request_of(transfer) == pair and not transfer.is_released:
                self.host.mark(self.config.node, f"staged:{cause}")
                self.host.emit(GivenUp(self.loop.now, self.config.node, pair, cause))
                transfer.abort(cause)
                return
        idle_s = self.shape.idle_s
        if within_s > idle_s:
            self.loop.after(idle_s, self._abort_room, pair, cause, within_s - idle_s)

    def _survey(self, tables: dict[str, int], overdue: int) -> None:
        self.rank.tables, self.rank.late_timers = tables, overdue
        self.host.emit(self.worker.survey())
        self.endpoint.do(self._tell, "surveyed")

    # -- in the endpoint's thread

    def _join(self, host: Host) -> None:
        config = self.config
        more = {} if self.counts_attempts else {"kvpoll_trace": WITH_ASSIGNED}
        host.stream.subscribe_all(_open_trace(config, host.profile, **more))
        host.on_command = self._command
        self.staged = Staged(host, self._tell, config.plan.awaits)
        host.stream.subscribe(Stepped, self._report_stage_abort)
        self.loop.post(self._take_health, host.rank.can_serve(), False)
        (region,) = host.pool.regions()
        self._tell("hello", memory=(region.address, region.nbytes))

    def _tell(self, kind: str, **content: Any) -> None:
        tell_launcher(self.endpoint.host.plane, self.config.launcher, kind, **content)

    def _command(self, envelope: Envelope, message: wire.Command) -> None:
        host, (order, content) = self.endpoint.host, order_in(envelope, message)
        if order == "speed":
            host.loop.change_speed(**content)
            self.loop.post(setattr, self.loop, "clock", host.loop.clock)
        elif order == "work":
            kind, *rest = content["command"]
            self.loop.post(
                self.worker.accept, (kind, request_in(rest[0])) if kind == "open" else (kind, *rest)
            )
        elif order == "abort_room":
            pair = tuple(content["pair"])
            self.loop.post(self._abort_room, pair, content["cause"], content["within_s"])
        elif order == "survey":
            # behind every timer that is due, however late this process is
            host.after(0.0, self._count_tables)
        else:
            self.staged.order(order, content)

    def _report_stage_abort(self, step: Stepped) -> None:
        is_abort = step.fact == "AbortRequested" and step.detail == "stage_abort"
        if is_abort and step.poll_after != step.poll_before:
            self._tell("hit", key=("stage_abort", step.node))

    def _count_tables(self) -> None:
        host, rank = self.endpoint.host, self.endpoint.rank
        tables = rank.kept() | {
            "writes": len(host.writes),
            "transfers": len(self.endpoint.transfers),
        }
        self.loop.post(self.loop.after, 0.0, self._survey, tables, rank.timers.overdue())

    def _tell_stats(self, of_engine: dict[str, Any], defects: list[str]) -> None:
        host, rank = self.endpoint.host, self.endpoint.rank
        self._tell(
            "stats",
            polls=Counter(room.local.poll for room in rank.rooms.values()),
            **of_engine,
            bytes=host.writes.bytes_done,
            verified=self.memory.bytes_verified,
            failed=[*defects, *host.loop.failed][-3:],
            quarantined=sum(map(sum, rank.quarantine.overdue.values())) if rank.quarantine else 0,
        )

    def committed(self, entry: Entry, request: Pair) -> None:
        """Trace what the pages of a request hold."""
        self.memory.committing = entry.incarnation.pair, request
        self.worker.read_pages(cast(Receiver, self.endpoint.rank), entry)

    def setup_finished(self, entry: Entry) -> None:
        """Under a defect, the scheduler queues a request only now."""
        self.loop.post(self.worker.setup_finished, entry)

    def health_changed(self) -> None:
        """Pass the rank's health on to the engine's thread."""
        self.loop.post(
            self._take_health, self.endpoint.rank.can_serve(), self.endpoint.rank.stopped
        )


def run_engine(configs: tuple[RankConfig, ...]) -> None:
    """Run all ranks of an engine in this process, until the launcher kills it."""
    _prepare_process()
    sys.setswitchinterval(SWITCH_S)
    first, keys = configs[0], (own_secret(), own_token())
    # Every cluster has a "P0" of epoch 0, so the files that prove the end of a process must be this
    # cluster's own.
    os.environ["XDG_STATE_HOME"] = str(first.plan.folder)
    loop = Loop(cast(ControlPlane, _Alarm(first.engine)), first.origin, first.speed)
    siblings: dict[str, Scheduler] = {}
    groups: dict[Any, LockstepGroup] = {}
    members = [Member(config, loop, siblings, groups, *keys) for config in configs]
    for member in members:
        member.endpoint.has_begun.wait()
    loop.clock = members[0].endpoint.host.loop.clock
    for member in members:
        loop.post(member.send_stats)
        loop.post(member.watch_lag)
    loop.run(lambda: None)
