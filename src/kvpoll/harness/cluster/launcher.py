"""Starts a cluster of real processes, routes requests to it, kills and restarts parts of it, and
shuts it down.

The launcher is the cluster's router (node ``R``). It is also the fault injector's
``RoutedCluster``, where ``engine(name).crash()`` sends SIGKILL. A rank that dies by itself takes
its engine with it, as in SGLang, and is recorded in ``unexpected``.
"""

from __future__ import annotations

import json
import signal
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from random import Random
from typing import Any, Final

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
from kvpoll.spec.node_name import NodeName
from kvpoll.spec.protocol import Profile, Protocol
from kvpoll.spec.source import BadInput
from kvpoll.spec.trace import (
    FaultBegan,
    FaultEnded,
    HealthReported,
    Marked,
    NodeStopped,
    Stream,
    decode,
    encode,
)
from kvpoll.statemachine.decisions import reports_healthy
from kvpoll.statemachine.ranks.engine import share_of
from kvpoll.statemachine.ranks.host import Request, engine_of, is_of, rank_name
from kvpoll.statemachine.roles import Machines

START_LIMIT_S: Final = 60.0
RESTART_WALL_S: Final = 0.4
"""A restart may take this long even on an idle machine."""
SURVEY_LIMIT_S: Final = 5.0
LOOK_S: Final = 0.05
"""Wall-clock seconds between two checks for a child that has exited."""


class Member:
    """One node of the cluster: its process, its control endpoint once it has sent "hello", and its
    latest statistics.
    """

    def __init__(self, launcher: Launcher, node: str, process: Child) -> None:
        self.launcher, self.node, self.process = launcher, node, process
        self.endpoint: str | None = None
        self.control_port = 0
        self.memory: tuple[int, int] | None = None
        self.has_begun = False
        self.stats: dict[str, Any] = {}
        self.born_t = 0.0
        self._trace = Path()

    @property
    def pid(self) -> int | None:
        """The id of its process; None while it is down."""
        return self.process.pid

    @property
    def epoch(self) -> int:
        """The epoch of its current or last process; -1 before the first."""
        return self.process.epoch

    def born(self, config: Callable[..., Any], **more: Any) -> Any:
        """Reset this node, and return the configuration for its next process, which is not started
        yet.
        """
        launcher = self.launcher
        self.endpoint, self.has_begun, self.stats = None, False, {}
        self.born_t = launcher.now
        self._trace = launcher.new_trace(self.node, self.epoch + 1)
        return config(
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

    def suffer(self, acts: dict[str, Any] | None) -> None:
        """Send the node the faults that are active now: ``acts``, or those that an injector has set
        on this object.
        """
        if acts is not None:
            self.order("faults", **acts)

    def died(self, alive_t: float) -> None:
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

    def order(self, kind: str, **content: Any) -> bool:
        """Send the node a command. Returns False if it is not listening."""
        if self.endpoint is None or self.pid is None:
            return False
        message = wire.Command(kind, json.dumps(content).encode())
        return self.launcher.plane.send(self.endpoint, self.node, self.epoch, message)


class Server(Member):
    """A bootstrap server. slow_s: the delay of every request. error_share: the share that is
    answered with 500.
    """

    slow_s = error_share = 0.0

    def __init__(self, launcher: Launcher, number: int) -> None:
        super().__init__(launcher, f"B{number}", Child())
        self.name = self.node
        self.port = free_port()

    @property
    def up(self) -> bool:
        """Whether it has a process."""
        return self.pid is not None

    def start(self, amnesia: bool = True) -> None:
        """Start a process, unless one is running. amnesia: it begins with empty tables."""
        if self.up:
            return
        journal = self.launcher.plan.folder / f"{self.name}.journal"
        if amnesia:
            journal.unlink(missing_ok=True)
        config = self.born(ProcessConfig)
        self.process.begin(self.launcher.log, run_server, config, self.port, journal)

    def stop(self) -> None:
        """SIGKILL the server."""
        if self.process.kill():
            self.died(self.launcher.now)

    def suffer(self, acts: dict[str, Any] | None) -> None:
        self.order("disturb", slow_s=self.slow_s, error_share=self.error_share)


class Rank(Member):
    """A rank, with the one method that a fault injector needs to fail a request on it."""

    def __init__(
        self, launcher: Launcher, node: str, process: Child, place: dict[str, int]
    ) -> None:
        super().__init__(launcher, node, process)
        self.place = place

    def give_up(self, request: Request, cause: str) -> bool:
        """Ask the process to fail a request on this rank alone. It reports whether it has."""
        since_dispatch_s = self.launcher.now - request.t
        self.order("abort_room", pair=request.pair, cause=cause, within_s=since_dispatch_s)
        return False


class Engine:
    """One engine: a process with all its ranks. groups: those of each (replica, stage)."""

    def __init__(self, launcher: Launcher, side: str, number: int) -> None:
        self.launcher = launcher
        self.name = f"{side}{number}"
        self.is_prefill = side == "P"
        plan = launcher.plan
        self.shape = plan.prefill if self.is_prefill else plan.decode
        self.up = False
        self.process = Child()
        sizes = self.shape.sizes
        groups = {
            (dp, pp): [self._rank(dp, pp, tp) for tp in range(sizes.tp)]
            for dp in range(sizes.dp)
            for pp in range(sizes.pp)
        }
        self.groups = {place: tuple(rank.node for rank in ranks) for place, ranks in groups.items()}
        self.ranks = self.workers = {rank.node: rank for ranks in groups.values() for rank in ranks}

    def _rank(self, dp: int, pp: int, tp: int) -> Rank:
        node = rank_name(self.name, self.shape.sizes, dp, pp, tp)
        return Rank(self.launcher, node, self.process, {"dp": dp, "pp": pp, "tp": tp})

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
            rank.born(
                RankConfig, engine=self.name, **rank.place, servers=servers, plan=launcher.plan
            )
            for rank in self.ranks.values()
        )
        self.process.begin(launcher.log, run_engine, configs)

    def crash(self, alive_t: float | None = None) -> None:
        """SIGKILL the engine, and notify the router. alive_t: when it last ran, if not now."""
        if self.up:
            alive_t = self.launcher.now if alive_t is None else alive_t
            self.up = False
            self.process.kill()
            for rank in self.ranks.values():
                rank.died(alive_t)
            self.launcher.router.engine_crashed(self.name)

    def has_begun(self) -> bool:
        """Whether every rank of the current process has been sent its start command."""
        return self.up and all(rank.has_begun for rank in self.ranks.values())

    def introduce(self) -> None:
        """Send the start command, once every rank is listening."""
        ranks = self.ranks.values()
        if self.launcher.origin is not None and all(rank.endpoint is not None for rank in ranks):
            for rank in ranks:
                rank.has_begun = rank.order("begin", origin=self.launcher.origin)
            self.launcher.tell_faults(*ranks)

    def report_health(self) -> None:
        """Combine the ranks' reports, and trace what the engine's health endpoint would answer."""
        launcher, told = self.launcher, [rank.stats for rank in self.ranks.values()]
        registered = all(stats.get("registered") for stats in told)
        running = all(stats.get("running", True) for stats in told)
        healthy = reports_healthy(launcher.profile, self.up, registered, running)
        launcher.emit(HealthReported(launcher.now, self.name, healthy))


class Launcher:
    """The cluster. One thread owns it; ``run_until`` turns its loop."""

    def __init__(self, protocol: Protocol, profile: Profile, plan: Plan) -> None:
        self.protocol = protocol
        self.profile = profile
        self.machines = Machines(protocol, profile)
        self.plan = self.topology = plan
        plan.folder.mkdir(parents=True, exist_ok=True)
        self.log = plan.folder / "stderr.log"
        self.log.touch()
        self.stream = Stream()
        self.plane = ControlPlane(LAUNCHER, 0, secret=own_secret())
        self.loop = Loop(self.plane, speed=plan.speed)
        self.after = self.loop.after
        self.marks: dict[str, int] = {}
        self.unexpected: list[str] = []
        self._errors: dict[str, str] = {}
        self.lags = Lags(tolerance_s=profile.number("heartbeat_interval_s"))
        self.traces: list[Path] = []
        self.world = self
        self.origin: float | None = None
        self._surveyed: set[str] = set()
        # each is sent just before the answer that it belongs to
        self._handovers: dict[str, Any] = {}
        self._trace = TraceFile(self.new_trace(LAUNCHER, 0), {"node": LAUNCHER})
        self.servers = [Server(self, number) for number in range(plan.prefill.count)]
        self.prefill = [Engine(self, "P", number) for number in range(plan.prefill.count)]
        self.decode = [Engine(self, "D", number) for number in range(plan.decode.count)]
        self.members: dict[str, Member] = {server.node: server for server in self.servers}
        for engine in self.engines():
            self.members |= engine.ranks
        self.router = Router(self, Fleet(self))
        self.network = self.transport = Faults()
        for happened in (FaultBegan, FaultEnded):
            self.stream.subscribe(happened, lambda event: self.loop.soon(self.tell_faults))

    # -- what the router and a fault injector ask of their host

    @property
    def now(self) -> float:
        """Seconds since the start of the trace."""
        return self.loop.now

    def emit(self, event: Any) -> None:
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

    def engines(self) -> list[Engine]:
        """All engines, prefill first."""
        return [*self.prefill, *self.decode]

    def engine(self, name: str) -> Engine | None:
        """The engine of that name."""
        return next((engine for engine in self.engines() if engine.name == name), None)

    def server_of(self, engine: str) -> Server:
        """The bootstrap server of a prefill engine."""
        return self.servers[NodeName.parse(engine).engine_number]

    def disturb(self, target: str) -> None:
        """No-op: real failure detectors notice a fault by themselves."""

    # -- commands to processes

    def tell_faults(self, *members: Member) -> None:
        """Send the active message and write faults to these members; by default to all."""
        acts = self.network.told(self.plan.s_per_token)
        for member in members or self.members.values():
            member.suffer(acts)

    def new_trace(self, node: str, epoch: int) -> Path:
        """Create the empty trace file of one process instance."""
        path = self.plan.folder / f"{node.replace('/', '-')}.{epoch}.jsonl"
        path.write_bytes(b"")
        self.traces.append(path)
        return path

    # -- starting and stopping

    def start(self, servers_late: set[str] | frozenset[str] = frozenset()) -> None:
        """Start all processes except ``servers_late``, wait for them, and start the clock. Raises
        BadInput if one fails.
        """
        for server in self.servers:
            if server.name not in servers_late:
                server.start()
        for engine in self.engines():
            engine.start()
        expected = [member for member in self.members.values() if member.pid is not None]
        end_s = time.monotonic() + START_LIMIT_S
        while missing := [member for member in expected if member.endpoint is None]:
            self.loop.turn(self.receive, 0.05)
            if self.loop.stopped:
                raise KeyboardInterrupt
            lost = [member for member in missing if member.process.status is not None]
            if lost or time.monotonic() > end_s:
                raise BadInput(
                    f"{(lost or missing)[0].node} did not come up: "
                    f"{self.complaint() or 'it said nothing'}"
                )
        self.origin = time.monotonic() + 0.01
        self.loop.origin = self.origin
        for member in expected:
            self._greeted(member)
        self._look()
        watch_lag(self.loop, partial(self.lags.add, LAUNCHER))

    def complaint(self) -> str:
        """The last line that a process of the cluster wrote to its standard error."""
        return (self.log.read_text(errors="replace").strip().splitlines() or [""])[-1]

    def _greeted(self, member: Member) -> None:
        """Handle a "hello": start a server at once, and a rank together with its engine."""
        if isinstance(member, Server) and self.origin is not None:
            member.suffer(None)
            member.has_begun = member.order("begin", origin=self.origin)
        elif isinstance(member, Rank):
            home = self.engine(engine_of(member.node))
            if home is not None and not home.has_begun():
                home.introduce()

    def _look(self, last_look_t: float = 0.0) -> None:
        """Record the processes that have exited by themselves."""
        interval_s = LOOK_S * self.loop.speed
        # The fork server takes a moment to pass an exit on.
        alive_t = last_look_t - interval_s
        parts: list[Server | Engine] = [*self.servers, *self.engines()]
        for part in parts:
            if part.process.status is not None:
                self.unexpected.append(
                    f"{part.name} ended with status {part.process.status}: {self.complaint()}"
                )
                part.stop() if isinstance(part, Server) else part.crash(alive_t)
        self.after(interval_s, self._look, self.now)

    def below(self, target: str) -> list[Member]:
        """The members that a name covers: one node, or every rank of an engine."""
        return [member for member in self.members.values() if is_of(member.node, target)]

    def pause(self, target: str) -> Callable[[], None]:
        """Pause the processes of ``target`` with SIGSTOP. Returns the function that
        resumes them.
        """
        processes = {member.process for member in self.below(target)}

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
        """Handle the messages of the cluster's processes."""
        for envelope, message in self.plane.receive():
            member = self.members.get(envelope.node)
            if member is None or envelope.epoch != member.epoch or member.pid is None:
                continue
            if isinstance(message, wire.Reply):
                handover = self._handovers.pop(message.rid, None)
                if message.rid in self.router.active:
                    request = self.router.active[message.rid][0]._replace(handover=handover)
                    self.router.leg_answered(request, message.side, message.cause)
            elif isinstance(message, wire.Command):
                content = json.loads(message.payload)
                if message.kind == "hello":
                    member.endpoint, member.memory = envelope.endpoint, content.get("memory")
                    member.control_port = int(envelope.endpoint.rpartition(":")[2])
                    self._note_start(member)
                    self._greeted(member)
                else:
                    self._told(member, message.kind, content)

    def _note_start(self, member: Member) -> None:
        """Count a slow restart as lag, because it has prolonged a fault."""
        if self.origin is not None:
            due_t = member.born_t + RESTART_WALL_S * self.loop.speed
            self.lags.add(member.node, due_t, late_s=self.now - due_t)

    def _told(self, member: Member, kind: str, content: dict[str, Any]) -> None:
        if kind == "surveyed":
            self._surveyed.add(member.node)
        elif kind == "handover":
            self._handovers[content["rid"]] = content["handover"]
        elif kind == "hit":
            self.network.on_hit(*content["key"])
        elif kind == "late":
            self.lags.add(member.node, **content)
        elif kind == "happened":
            self.stream.emit(decode(content["event"], member.node))
            # The rank waits for this. Its timer follows that of any fault which the event begins.
            self.after(0.0, member.order, "go_on")
        else:
            member.stats |= content
            for error in content.get("failed", ()):
                self._errors.setdefault(member.node, error)
            if kind == "health" and (home := self.engine(engine_of(member.node))) is not None:
                home.report_health()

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
            member.order("speed", at=at, speed=speed)

    @property
    def errors(self) -> list[str]:
        """Describe the exceptions that the launcher or any process instance has caught."""
        own = [f"{LAUNCHER}: {error}" for error in self.loop.failed]
        return own + [f"{node}: {error}" for node, error in self._errors.items()]

    def run_until(self, t: float) -> None:
        """Turn the loop until this time."""
        while not self.loop.has_reached(t):
            self.loop.turn(self.receive, max(0.0, min(0.05, (t - self.loop.now) / self.loop.speed)))

    def survey(self) -> None:
        """Have every rank trace what it still holds, and every engine its health."""
        self._surveyed.clear()
        for engine in self.engines():
            engine.report_health()
        asked = {
            member.node
            for member in self.members.values()
            if isinstance(member, Rank) and member.order("survey")
        }
        end_s = time.monotonic() + SURVEY_LIMIT_S
        while not asked <= self._surveyed and time.monotonic() < end_s:
            self.loop.turn(self.receive, 0.01)
        self.unexpected += [
            f"{node} does not answer" for node in sorted(asked - self._surveyed)[:1]
        ]


class Fleet:
    """The engines, as the router sees them."""

    def __init__(self, launcher: Launcher) -> None:
        self.launcher = launcher
        self.prefill, self.decode = launcher.plan.prefill, launcher.plan.decode
        lengths = launcher.plan.lengths
        self.load_balance, self.follows_room, self.mla = (
            lengths.load_balance,
            lengths.follows_room,
            lengths.mla,
        )
        self.latency_s, self.prefill_first = 0.0, lengths.prefill_first
        self.avoids_draining = True
        self.fails_over = False
        self.knows_failovers = False
        self.draw = launcher.random("rooms").getrandbits

    def share(self, tokens: int) -> float:
        """``share_of`` with the plan's compute speed, since this machine's memory is faster than
        any forward pass.
        """
        within_s = self.launcher.profile.number("admission_timeout_s")
        page_tokens = self.launcher.plan.lengths.page_tokens
        return share_of(
            tokens, page_tokens, self.prefill, self.decode, self.prefill.tokens_per_s, within_s
        )

    def command(
        self, engine: str, leader: str, request: Request, message: str, command: tuple[Any, ...]
    ) -> bool:
        """Hand a command to an engine's controller, which hands it to ``leader``. False: the
        connection is refused.
        """
        target = self.launcher.engine(engine)
        return (
            target is not None
            and target.has_begun()
            and target.ranks[leader].order("work", command=command)
        )
