"""Starts a cluster of real processes, routes requests to it, and kills and restarts its parts.

The launcher is the cluster's router (node ``R``). It is also the fault injector's
``RoutedCluster``, where ``engine(name).crash()`` sends SIGKILL. A rank that dies by itself takes
its engine with it, as in SGLang, and is recorded in ``exits``.
"""

from __future__ import annotations

import json
import signal
import time
from collections.abc import Callable
from functools import partial
from itertools import product
from pathlib import Path
from random import Random
from typing import Any, Final, NamedTuple, TypeVar

from kvpoll.harness.cluster.channel import Command, Notice, Stats, encode_command
from kvpoll.harness.cluster.child import Child
from kvpoll.harness.cluster.config import LAUNCHER, Plan, ProcessConfig, RankConfig
from kvpoll.harness.cluster.injection import Faults
from kvpoll.harness.cluster.lag import Lags, watch_lag
from kvpoll.harness.cluster.process import run_engine, run_server
from kvpoll.harness.workers.ports import free_port
from kvpoll.runtime.control import messages as wire
from kvpoll.runtime.control.plane import ControlPlane
from kvpoll.runtime.hosting.loop import Loop
from kvpoll.runtime.observability.trace_file import TraceFile
from kvpoll.runtime.system.own_host import own_secret
from kvpoll.sim.schedulers.router import Router
from kvpoll.spec.node_name import NodeName, OwnName
from kvpoll.spec.protocol import Profile, Protocol
from kvpoll.spec.source import BadInput
from kvpoll.spec.trace import (
    Event,
    FaultBegan,
    FaultEnded,
    HealthReported,
    Marked,
    NodeStopped,
    Stream,
    decode,
    encode,
    engine_of,
    is_of,
)
from kvpoll.statemachine.decisions import reports_healthy
from kvpoll.statemachine.ranks.engine import share_of
from kvpoll.statemachine.ranks.host import Request, rank_name
from kvpoll.statemachine.roles import Machines

START_LIMIT_S: Final = 60.0
RESTART_WALL_S: Final = 0.4
"""A restart may take this long even on an idle machine."""
SURVEY_LIMIT_S: Final = 5.0
EXIT_POLL_S: Final = 0.05
"""Wall-clock seconds between two checks for a child that has exited."""

ConfigT = TypeVar("ConfigT", bound=ProcessConfig)


class Exit(NamedTuple):
    """A process has ended, although the launcher did not kill it.

    * status: its exit status, or minus the signal.
    * last_log_line: the cluster's, at that time.
    """

    process: ServerNode | EngineProcess
    status: int
    last_log_line: str

    def __str__(self) -> str:
        return f"{self.process.name} ended with status {self.status}: {self.last_log_line}"


class Member:
    """The launcher's record of a rank or a bootstrap server.

    * endpoint, control_port: where its process listens, once it has sent ``Notice.HELLO``.
    * memory: the address and size of a rank's pool.
    * has_begun: its current process has been sent ``Command.BEGIN``.
    * started_t: when that process was started.
    """

    def __init__(self, launcher: Launcher, node: str, process: Child) -> None:
        self.launcher = launcher
        self.node = node
        self.process = process
        self.endpoint: str | None = None
        self.control_port = 0
        self.memory: tuple[int, int] | None = None
        self.has_begun = False
        self.stats: Stats = {}
        self.started_t = 0.0
        self._trace = Path()

    @property
    def pid(self) -> int | None:
        """The id of its process; None while it is down."""
        return self.process.pid

    @property
    def epoch(self) -> int:
        """The epoch of its current or last process; -1 before the first."""
        return self.process.epoch

    def prepare_start(self, config_class: type[ConfigT], **more: Any) -> ConfigT:
        """Reset this record, and return the configuration of the node's next process."""
        launcher = self.launcher
        self.endpoint = None
        self.has_begun = False
        self.stats = {}
        self.started_t = launcher.now
        self._trace = launcher.new_trace(self.node, self.epoch + 1)
        return config_class(
            node=self.node,
            epoch=self.epoch + 1,
            launcher=launcher.plane.endpoint,
            origin=launcher.origin,
            speed=launcher.loop.speed,
            profile=launcher.profile.name,
            adapter=launcher.plan.adapter,
            defects=tuple(own.file for own in launcher.profile.defects if not own.is_shipped),
            trace=self._trace,
            control_port=self.control_port,
            **more,
        )

    def send_faults(self, active: dict[str, Any] | None) -> None:
        """Send the node a snapshot of the faults of messages and writes, if there is one."""
        if active is not None:
            self.send(Command.FAULTS, **active)

    def trace_exit(self, alive_t: float) -> None:
        """Trace the end of the node's process, which was still running at ``alive_t``.

        A peer may notice the exit before the launcher does, and free pages on that proof (S1). So
        the event ends the node's own trace, where it is dated no earlier than the last one.
        """
        event = NodeStopped(alive_t, self.node, self.epoch)
        with self._trace.open("r+b") as file:
            # SIGKILL may have cut the last line.
            file.seek(sum(len(line) for line in file if line.endswith(b"\n")))
            file.write(f"{encode(event)}\n".encode())
            file.truncate()
        self.launcher.stream.emit(event)

    def send(self, kind: str, **content: object) -> bool:
        """Send the node a ``Command``. Return False if it is not listening."""
        if self.endpoint is None or self.pid is None:
            return False
        message = encode_command(kind, content)
        return self.launcher.plane.send(self.endpoint, OwnName(self.node), self.epoch, message)


class ServerNode(Member):
    """A bootstrap server. The injector sets its faults.

    * slow_s: the delay of every request.
    * error_share: the share of requests that get status 500.
    """

    slow_s = 0.0
    error_share = 0.0

    def __init__(self, launcher: Launcher, number: int) -> None:
        super().__init__(launcher, f"B{number}", Child())
        self.name = self.node
        self.port = free_port()

    @property
    def up(self) -> bool:
        """Whether it has a process."""
        return self.pid is not None

    def start(self, amnesia: bool = True) -> None:
        """Start a process, unless one is running. With ``amnesia``, its tables are empty."""
        if self.up:
            return
        journal = self.launcher.plan.folder / f"{self.name}.journal"
        if amnesia:
            journal.unlink(missing_ok=True)
        config = self.prepare_start(ProcessConfig)
        self.process.begin(self.launcher.log, run_server, config, self.port, journal)

    def stop(self) -> None:
        """SIGKILL the server."""
        if self.process.kill():
            self.trace_exit(self.launcher.now)

    def send_faults(self, active: dict[str, Any] | None = None) -> None:
        """Send the server its own faults. Those of messages and writes do not concern it."""
        self.send(Command.DISTURB, slow_s=self.slow_s, error_share=self.error_share)


class RankNode(Member):
    """A rank, with the one method that a fault injector needs to fail a request on it."""

    def __init__(
        self, launcher: Launcher, node: str, process: Child, place: dict[str, int]
    ) -> None:
        super().__init__(launcher, node, process)
        self.place = place

    def give_up(self, request: Request, cause: str) -> bool:
        """Ask the process to fail a request on this rank alone. It reports whether it has."""
        since_dispatch_s = self.launcher.now - request.t
        self.send(Command.ABORT_ROOM, pair=request.pair, cause=cause, within_s=since_dispatch_s)
        return False


class EngineProcess:
    """An engine's process. ``groups`` names its ranks by (DP rank, PP stage)."""

    def __init__(self, launcher: Launcher, side: str, number: int) -> None:
        self.launcher = launcher
        self.name = f"{side}{number}"
        self.is_prefill = side == "P"
        plan = launcher.plan
        self.shape = plan.prefill if self.is_prefill else plan.decode
        self.up = False
        self.process = Child()
        sizes = self.shape.sizes
        self.ranks: dict[str, RankNode] = {}
        self.groups: dict[tuple[int, int], tuple[str, ...]] = {}
        for dp, pp in product(range(sizes.dp), range(sizes.pp)):
            group = [self._rank(dp, pp, tp) for tp in range(sizes.tp)]
            self.ranks |= {rank.node: rank for rank in group}
            self.groups[dp, pp] = tuple(rank.node for rank in group)
        self.workers = self.ranks  # The injector's name for them.

    def _rank(self, dp: int, pp: int, tp: int) -> RankNode:
        node = rank_name(self.name, self.shape.sizes, dp, pp, tp)
        return RankNode(self.launcher, node, self.process, {"dp": dp, "pp": pp, "tp": tp})

    def start(self) -> None:
        """Start the engine's process, unless it is running."""
        if self.up:
            return
        self.up = True
        launcher = self.launcher
        servers = {
            NodeName.parse(server.name).served_engine: f"127.0.0.1:{server.port}"
            for server in launcher.servers
        }
        configs = tuple(
            rank.prepare_start(
                RankConfig, engine=self.name, **rank.place, servers=servers, plan=launcher.plan
            )
            for rank in self.ranks.values()
        )
        self.process.begin(launcher.log, run_engine, configs)

    def crash(self, alive_t: float | None = None) -> None:
        """SIGKILL the engine, and notify the router.

        ``alive_t`` is when it last ran, if not now.
        """
        if self.up:
            alive_t = self.launcher.now if alive_t is None else alive_t
            self.up = False
            self.process.kill()
            for rank in self.ranks.values():
                rank.trace_exit(alive_t)
            self.launcher.router.engine_crashed(self.name)

    def has_begun(self) -> bool:
        """Whether every rank of the current process has been sent its start command."""
        return self.up and all(rank.has_begun for rank in self.ranks.values())

    def begin_if_listening(self) -> None:
        """Send ``Command.BEGIN``, if the cluster's clock runs and every rank is listening."""
        origin = self.launcher.origin
        ranks = self.ranks.values()
        if origin is None or any(rank.endpoint is None for rank in ranks):
            return
        for rank in ranks:
            rank.has_begun = rank.send(Command.BEGIN, origin=origin)
        self.launcher.send_faults(*ranks)

    def report_health(self) -> None:
        """Combine the ranks' reports, and trace what the engine's health endpoint would answer."""
        launcher = self.launcher
        ranks = self.ranks.values()
        is_registered = all(rank.stats.get("registered") for rank in ranks)
        is_running = all(rank.stats.get("running", True) for rank in ranks)
        is_healthy = reports_healthy(launcher.profile, self.up, is_registered, is_running)
        launcher.emit(HealthReported(launcher.now, self.name, is_healthy))


class Launcher:
    """The cluster. One thread owns it, and turns its loop with ``run_until``.

    * origin: the ``time.monotonic()`` of the cluster's time 0, or None before it has started.
    * traces: the trace files of all process instances so far.
    * members: every rank and bootstrap server, by name.
    """

    def __init__(self, protocol: Protocol, profile: Profile, plan: Plan) -> None:
        self.protocol = protocol
        self.profile = profile
        self.plan = plan
        self.machines = Machines(protocol, profile)
        self.stream = Stream()
        self.plane = ControlPlane(LAUNCHER, 0, secret=own_secret())
        self.loop = Loop(self.plane, speed=plan.speed)
        self.origin: float | None = None

        plan.folder.mkdir(parents=True, exist_ok=True)
        self.log = plan.folder / "stderr.log"
        self.log.touch()
        self.traces: list[Path] = []
        self._trace = TraceFile(self.new_trace(LAUNCHER, 0), {"node": LAUNCHER})

        self.marks: dict[str, int] = {}
        self.exits: list[Exit] = []
        self.lags = Lags(tolerance_s=profile.number("heartbeat_interval_s"))
        self._first_errors: dict[str, str] = {}  # By node.
        self._not_surveyed: set[str] = set()
        self._unresponsive: list[str] = []
        self._handovers: dict[str, int] = {}  # By request id, until prefill's answer follows.

        self.servers = [ServerNode(self, number) for number in range(plan.prefill.count)]
        self.prefill = [EngineProcess(self, "P", number) for number in range(plan.prefill.count)]
        self.decode = [EngineProcess(self, "D", number) for number in range(plan.decode.count)]
        self.members: dict[str, Member] = {server.node: server for server in self.servers}
        for engine in self.engines():
            self.members |= engine.ranks

        # The router and the injector look for these.
        self.world = self
        self.topology = plan
        self.after = self.loop.after
        self.network = Faults()
        self.transport = self.network
        self.router = Router(self, Fleet(self))
        for change in (FaultBegan, FaultEnded):
            self.stream.subscribe(change, lambda event: self.loop.soon(self.send_faults))

    # -- what the router and a fault injector ask of their host

    @property
    def now(self) -> float:
        """Seconds since the start of the trace."""
        return self.loop.now

    def emit(self, event: Event) -> None:
        """Trace an event of the launcher, and pass it to its subscribers."""
        self._trace(event)
        self.stream.emit(event)

    def mark(self, node: str, mark: str) -> None:
        """Count a notable event, and trace its first occurrence."""
        self.marks[mark] = self.marks.get(mark, 0) + 1
        if self.marks[mark] == 1:
            self.emit(Marked(self.now, node, mark))

    def random(self, purpose: str) -> Random:
        """A separate seeded generator for each purpose."""
        return Random(f"{self.plan.seed}/{purpose}")

    def engines(self) -> list[EngineProcess]:
        """All engines, prefill first."""
        return [*self.prefill, *self.decode]

    def engine(self, name: str) -> EngineProcess | None:
        """The engine of that name."""
        return next((engine for engine in self.engines() if engine.name == name), None)

    def server_of(self, engine: str) -> ServerNode:
        """The bootstrap server of a prefill engine."""
        return self.servers[NodeName.parse(engine).engine_number]

    def disturb(self, target: str) -> None:
        """No-op: real failure detectors notice a fault by themselves."""

    # -- commands to processes

    def send_faults(self, *members: Member) -> None:
        """Send the active faults to these members, or by default to all."""
        active = self.network.snapshot(self.plan.s_per_token)
        for member in members or self.members.values():
            member.send_faults(active)

    def new_trace(self, node: str, epoch: int) -> Path:
        """Create the empty trace file of one process instance."""
        path = self.plan.folder / f"{node.replace('/', '-')}.{epoch}.jsonl"
        path.write_bytes(b"")
        self.traces.append(path)
        return path

    # -- starting and stopping

    def start(self, servers_late: set[str] | frozenset[str] = frozenset()) -> None:
        """Start all processes except ``servers_late``, wait for them, and start the clock.

        Raises BadInput if one does not come up.
        """
        for server in self.servers:
            if server.name not in servers_late:
                server.start()
        for engine in self.engines():
            engine.start()
        started = [member for member in self.members.values() if member.pid is not None]
        self._wait_until_listening(started)

        self.origin = time.monotonic() + 0.01
        self.loop.origin = self.origin
        for member in started:
            self._begin(member)
        self._watch_for_exits()
        watch_lag(self.loop, partial(self.lags.add, LAUNCHER))

    def _wait_until_listening(self, members: list[Member]) -> None:
        end_s = time.monotonic() + START_LIMIT_S
        while missing := [member for member in members if member.endpoint is None]:
            self.loop.turn(self.receive, 0.05)
            if self.loop.stopped:
                raise KeyboardInterrupt
            exited = [member for member in missing if member.process.status is not None]
            if exited or time.monotonic() > end_s:
                culprit = exited[0] if exited else missing[0]
                reason = self._last_log_line() or "it said nothing"
                raise BadInput(f"{culprit.node} did not come up: {reason}")

    def _last_log_line(self) -> str:
        """Return the last line that any process of the cluster has printed."""
        lines = self.log.read_text(errors="replace").strip().splitlines()
        return lines[-1] if lines else ""

    def _begin(self, member: Member) -> None:
        """Let a member that is listening begin: a server at once, and a rank with its engine."""
        if isinstance(member, ServerNode) and self.origin is not None:
            member.send_faults()
            member.has_begun = member.send(Command.BEGIN, origin=self.origin)
        elif isinstance(member, RankNode):
            engine = self.engine(engine_of(member.node))
            if engine is not None and not engine.has_begun():
                engine.begin_if_listening()

    def _watch_for_exits(self, last_check_t: float = 0.0) -> None:
        """Record the processes that have exited by themselves, now and every ``EXIT_POLL_S``."""
        interval_s = EXIT_POLL_S * self.loop.speed
        # The fork server takes a moment to pass an exit on.
        alive_t = last_check_t - interval_s
        parts: list[ServerNode | EngineProcess] = [*self.servers, *self.engines()]
        for part in parts:
            status = part.process.status
            if status is None:
                continue
            self.exits.append(Exit(part, status, self._last_log_line()))
            if isinstance(part, ServerNode):
                part.stop()
            else:
                part.crash(alive_t)
        self.after(interval_s, self._watch_for_exits, self.now)

    def members_of(self, target: str) -> list[Member]:
        """The members that a name covers: one node, or every rank of an engine."""
        return [member for member in self.members.values() if is_of(member.node, target)]

    def pause(self, target: str) -> Callable[[], None]:
        """Pause the processes of ``target`` with SIGSTOP. Return the function that resumes them."""
        processes = {member.process for member in self.members_of(target)}

        def send(number: signal.Signals) -> None:
            for process in processes:
                process.signal(number)

        def resume() -> None:
            send(signal.SIGCONT)
            for member in self.members.values():
                if member.process in processes:
                    self.lags.resumed(member.node, self.now)

        send(signal.SIGSTOP)
        return resume

    def close(self) -> None:
        """SIGKILL all processes at once; their traces are already on disk. Safe to call twice."""
        for member in self.members.values():
            member.process.signal(signal.SIGKILL)
        for member in self.members.values():
            member.process.kill()
        self.plane.close()
        self._trace.close()

    # -- messages

    def receive(self) -> None:
        """Handle the messages of the cluster's processes. Those of a killed one are dropped."""
        for envelope, message in self.plane.receive():
            member = self.members.get(envelope.node)
            if member is None or envelope.epoch != member.epoch or member.pid is None:
                continue
            if isinstance(message, wire.Reply):
                self._on_reply(message)
            elif isinstance(message, wire.Command):
                self._on_notice(
                    member, envelope.endpoint, message.kind, json.loads(message.payload)
                )

    def _on_reply(self, reply: wire.Reply) -> None:
        handover = self._handovers.pop(reply.rid, None)
        if reply.rid in self.router.active:
            request = self.router.active[reply.rid][0]._replace(handover=handover)
            self.router.leg_answered(request, reply.side, reply.cause)

    def _on_notice(self, member: Member, endpoint: str, kind: str, content: Any) -> None:
        match kind:
            case Notice.HELLO:
                member.endpoint = endpoint
                member.control_port = int(endpoint.rpartition(":")[2])
                member.memory = content.get("memory")
                self._note_start(member)
                self._begin(member)
            case Notice.SURVEYED:
                self._not_surveyed.discard(member.node)
            case Notice.HANDOVER:
                self._handovers[content["rid"]] = content["handover"]
            case Notice.HIT:
                self.network.on_hit(*content["key"])
            case Notice.LATE:
                self.lags.add(member.node, **content)
            case Notice.HAPPENED:
                self.stream.emit(decode(content["event"], member.node))
                # The rank waits for this. It follows the timer of any fault that the event begins.
                self.after(0.0, member.send, Command.GO_ON)
            case Notice.STATS:
                member.stats |= content
                for error in content.get("failed", ()):
                    self._first_errors.setdefault(member.node, error)
            case Notice.HEALTH:
                member.stats |= content
                engine = self.engine(engine_of(member.node))
                if engine is not None:
                    engine.report_health()

    def _note_start(self, member: Member) -> None:
        """Count a slow restart as lag, because it has prolonged a fault."""
        if self.origin is not None:
            due_t = member.started_t + RESTART_WALL_S * self.loop.speed
            self.lags.add(member.node, due_t, late_s=self.now - due_t)

    # -- running

    def change_speed(self, speed: float) -> None:
        """Change the speed of the clock in every process. No process may be starting.

        Tombstones, which last minutes of cluster time to catch late messages, then expire in
        seconds of wall time.
        """
        at = time.monotonic()
        self.loop.change_speed(at, speed)
        self.origin = self.loop.origin
        for member in self.members.values():
            member.send(Command.SPEED, at=at, speed=speed)

    @property
    def unexpected(self) -> list[str]:
        """Describe the processes that have exited by themselves, or have ignored the survey."""
        exits = [str(process_exit) for process_exit in self.exits]
        return exits + [f"{node} does not answer" for node in self._unresponsive]

    @property
    def errors(self) -> list[str]:
        """Describe the exceptions that the launcher or any process instance has caught."""
        own = [f"{LAUNCHER}: {error}" for error in self.loop.failed]
        return own + [f"{node}: {error}" for node, error in self._first_errors.items()]

    def run_until(self, t: float) -> None:
        """Turn the loop until this time."""
        while not self.loop.has_reached(t):
            left_wall_s = max(0.0, (t - self.loop.now) / self.loop.speed)
            self.loop.turn(self.receive, min(0.05, left_wall_s))

    def survey(self) -> None:
        """Have every rank trace what it still holds, and every engine its health."""
        for engine in self.engines():
            engine.report_health()
        self._not_surveyed.clear()
        for member in self.members.values():
            if isinstance(member, RankNode) and member.send(Command.SURVEY):
                self._not_surveyed.add(member.node)
        end_s = time.monotonic() + SURVEY_LIMIT_S
        while self._not_surveyed and time.monotonic() < end_s:
            self.loop.turn(self.receive, 0.01)
        if self._not_surveyed:
            self._unresponsive.append(min(self._not_surveyed))


class Fleet:
    """The engines, as the router sees them."""

    def __init__(self, launcher: Launcher) -> None:
        lengths = launcher.plan.lengths
        self.launcher = launcher
        self.prefill = launcher.plan.prefill
        self.decode = launcher.plan.decode
        self.load_balance = lengths.load_balance
        self.follows_room = lengths.follows_room
        self.mla = lengths.mla
        self.prefill_first = lengths.prefill_first
        self.latency_s = 0.0
        self.avoids_draining = True
        self.fails_over = False
        self.knows_failovers = False
        self.draw = launcher.random("rooms").getrandbits

    def share(self, request: Request) -> float:
        """Return ``share_of`` at the plan's compute speed, which memory always exceeds."""
        within_s = self.launcher.profile.number("admission_timeout_s")
        page_tokens = self.launcher.plan.lengths.page_tokens
        tokens = request.input_tokens
        return share_of(
            tokens, page_tokens, self.prefill, self.decode, self.prefill.tokens_per_s, within_s
        )

    def command(
        self, engine: str, leader: str, request: Request, message: str, command: tuple[Any, ...]
    ) -> bool:
        """Send a command to an engine's rank ``leader``. Return False if the engine is down."""
        target = self.launcher.engine(engine)
        if target is None or not target.has_begun():
            return False
        return target.ranks[leader].send(Command.WORK, command=command)
