"""Lets a test drive the harness's cluster step by step: pause, kill, read memory, check the traces.

No test depends on being quick enough. It has a rank pause itself at a trace event, waits until the
kernel reports the process as stopped, injects its fault, and resumes the rank. The outcome is read
from three places: the traces of all processes, on which every invariant is checked; the kernel's
tables of processes and sockets; and the pages in a decode rank's memory, through ``/proc``.
"""

from __future__ import annotations

import contextlib
import itertools
from collections import defaultdict
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Final, NamedTuple

from support import processes, waiting
from support.short_timeouts import SHORT_TIMEOUTS
from support.slow_transports import SLOW

from kvpoll.harness.cluster import pattern
from kvpoll.harness.cluster.channel import Command
from kvpoll.harness.cluster.config import LAUNCHER, Lengths, Plan
from kvpoll.harness.cluster.launcher import EngineProcess, Launcher, Member, ServerNode
from kvpoll.harness.real_run import PAGE
from kvpoll.judge.merged import Tail, merged
from kvpoll.runtime.pools.layout import Layout
from kvpoll.runtime.pools.pool import KVPool, bytes_of, zeros
from kvpoll.spec.invariants import PAUSE, Bounds, judge
from kvpoll.spec.protocol import load
from kvpoll.spec.trace import (
    Answered,
    Delivered,
    FaultBegan,
    FaultEnded,
    Healed,
    Marked,
    NodeStarted,
    PageTag,
    Pair,
    Queued,
    Released,
    Reserved,
    Resulted,
    Sent,
    Stepped,
    engine_of,
)
from kvpoll.statemachine.ranks.engine import EngineShape
from kvpoll.statemachine.ranks.host import Request

SPEED: Final = 2.0
"""The cluster's seconds per wall-clock second."""

FAST: Final = 10.0
"""The speed of a test that waits for timeouts."""

IDLE_SPEED: Final = 40.0
"""The speed once no request can miss a timeout any more."""

LIMIT_S: Final = 60.0
"""The longest wait in wall-clock seconds, which leaves room for the slowest machine."""

TIMEOUTS: Final = SHORT_TIMEOUTS | {"heartbeat_interval_s": 4, "heartbeat_max_silent": 2}
"""A peer is suspected after 8 to 12 s.

At ``FAST`` that is a wall-clock second. Even on a busy machine, a process rarely waits that long
for a core.
"""

BOUNDS: Final = Bounds(
    end_s=80,
    propagate_s=10,
    recover_s=60,
    step_s=10,
    repeats_per_s=20,
    ownerless_s=40,
    ownerless_rooms=4096,
)
"""The invariants' bounds for ``TIMEOUTS``.

At ``FAST``, what must happen promptly (L2, L6) gets one wall-clock second. That is still shorter
than any timeout that would end a request.
"""

EXPIRY_S: Final = 70.0
"""Every tombstone has expired after this time without traffic.

The last is that of an abort for a request that prefill had before a restart. Such an abort is kept
for ``announced_timeout_s``, and only then becomes a tombstone.
"""

PAGE_TOKENS: Final = 64
ENGINE: Final = EngineShape(kv_pages=256, rows=32)

FINAL_POLLS: Final = ("Success", "Failed", "Retired", "Absent")
PREFILL_POLLS: Final = ("Bootstrapping", "WaitingForInput", "Transferring", "Success", "Failed")
DECODE_POLLS: Final = ("Bootstrapping", "WaitingForInput", "Success", "Failed")
POLL_STATES: Final = (
    *(("P0", poll) for poll in PREFILL_POLLS),
    *(("D0", poll) for poll in DECODE_POLLS),
)
"""Every poll state of a request on each rank. D0 reaches Success before it commits the request."""

PEER: Final = {"P0": "D0", "D0": "P0"}


class Cluster:
    """A running cluster. ``events`` has what its processes have traced so far.

    * numbers: changes to ``TIMEOUTS``.
    * bytes_per_s: slows the transport down.
    * late_servers: the bootstrap servers that do not start with the cluster.
    * server_port: the port of B0, instead of a free one.
    """

    def __init__(
        self,
        folder: Path,
        *,
        prefill: EngineShape = ENGINE,
        decode: EngineShape = ENGINE,
        numbers: dict[str, Any] | None = None,
        profile: str = "reference",
        transport: str = "shm",
        bytes_per_s: float | None = None,
        speed: float = SPEED,
        layout: Layout = PAGE,
        late_servers: frozenset[str] = frozenset(),
        server_port: int | None = None,
    ) -> None:
        plan = Plan(
            prefill=prefill,
            decode=decode,
            lengths=Lengths(PAGE_TOKENS, chunk_tokens=2048),
            layout=layout,
            speed=speed,
            transport=SLOW[transport] if bytes_per_s else transport,
            transport_options={"bytes_per_s": bytes_per_s} if bytes_per_s else {},
            folder=folder,
        )
        timeouts = TIMEOUTS | (numbers or {})
        self.launcher = Launcher(load(), load().profile(profile).with_values(timeouts), plan)
        self.router = self.launcher.router
        self.members = self.launcher.members
        self.events: list[Any] = []
        self._events_by_kind_and_node: dict[tuple[type, str], list[Any]] = defaultdict(list)
        self._tails: dict[Path, Tail] = {}
        self._request_numbers = itertools.count(1)
        self._fault_numbers = itertools.count(1)
        if server_port is not None:
            self.launcher.servers[0].port = server_port
        try:
            self.launcher.start(late_servers)
        except BaseException:
            self.launcher.close()
            raise

    def __enter__(self) -> Cluster:
        return self

    def __exit__(self, *error: object) -> None:
        self.launcher.close()

    # -- time

    def until(self, condition: Callable[[], Any], what: str) -> Any:
        """Run the cluster until ``condition()`` is true, and return its value."""

        def check() -> Any:
            self._read_traces()
            return condition()

        def turn(_: float) -> None:
            self.launcher.loop.turn(self.launcher.receive, 0.005)

        return waiting.until(check, lambda: f"{what}\n{self._describe()}", LIMIT_S, turn)

    def run_for(self, seconds: float) -> None:
        """Let this much of the cluster's time pass."""
        self.launcher.run_until(self.launcher.now + seconds)
        self._read_traces()

    def speed_up(self) -> None:
        """Run at ``IDLE_SPEED`` from now on."""
        self.launcher.change_speed(max(self.launcher.loop.speed, IDLE_SPEED))

    # -- traces

    def traced(self, kind: type, node: str, **fields: Any) -> list[Any]:
        """Return a node's events of one kind whose fields match, as in ``Event.fits``."""
        return [event for event in self._events_by_kind_and_node[kind, node] if event.fits(fields)]

    def wait_for(self, kind: type, node: str, **fields: Any) -> list[Any]:
        """Wait until ``traced`` finds events, and return them."""
        what = f"{kind.__name__} on {node} with {fields}"
        return self.until(lambda: self.traced(kind, node, **fields), what)

    def steps(self, node: str, pair: Pair) -> list[Stepped]:
        """Return the steps of a request on a rank, in any epoch."""
        return [step for step in self.traced(Stepped, node) if step.incarnation.pair == pair]

    def poll_of(self, node: str, request: Request) -> str:
        """Return a request's poll in a rank's latest epoch, or "Absent" if it has none there."""
        epoch = self.members[node].epoch
        steps = [step for step in self.steps(node, request.pair) if step.incarnation.epoch == epoch]
        return str(steps[-1].poll_after) if steps else "Absent"

    def held_pages(self, node: str) -> dict[Pair, tuple[int, ...]]:
        """Return the KV pages that each request holds in a rank's latest epoch."""
        held: dict[Pair, tuple[int, ...]] = {}
        for event in self.events:
            if event.node != node:
                continue
            if isinstance(event, NodeStarted):
                held.clear()
            elif isinstance(event, Reserved) and event.pool == "kv":
                held[event.incarnation.pair] = event.pages
            elif isinstance(event, Released) and event.pool == "kv":
                held.pop(event.incarnation.pair, None)
        return held

    def _read_traces(self) -> None:
        for path in self.launcher.traces:
            for event in self._tails.setdefault(path, Tail(path)).new_events():
                self.events.append(event)
                self._events_by_kind_and_node[type(event), event.node].append(event)

    def _describe(self) -> str:
        """Return the last events and the end of the log, for the message of a failed test."""
        events = [each for each in self.events if not isinstance(each, Sent | Delivered | Queued)]
        events.sort(key=lambda event: event.t)
        log = self.launcher.log.read_text(errors="replace")
        return "\n".join([*map(str, events[-60:]), log[-2000:]])

    # -- requests

    def submit(self, tokens: int = 512, output: int = 4) -> Request:
        """Submit a client's request."""
        return self.router.submit(f"r{next(self._request_numbers)}", tokens, output)

    def wait_for_answer(self, request: Request) -> Resulted:
        """Wait for the answer to the client, and return it."""
        return self.wait_for(Resulted, LAUNCHER, rid=request.rid)[0]

    def wait_until_ended(self, request: Request, *nodes: str) -> None:
        """Wait until a request has ended on these ranks."""
        self.until(
            lambda: all(self.poll_of(node, request) in FINAL_POLLS for node in nodes),
            f"the end of {request.rid} on {nodes}",
        )

    def serve(self, tokens: int = 512) -> None:
        """Submit a request, and assert that it succeeds."""
        answer = self.wait_for_answer(self.submit(tokens))
        assert answer.ok, f"{answer}\n{self._describe()}"

    def submit_and_pause_at(self, node: str, poll: str, tokens: int = 512) -> Request:
        """Submit a request, and have a rank pause itself when that reaches a poll state."""
        is_prefill = node.startswith("P")
        # A running peer could complete the request before its abort arrives. And prefill skips
        # Bootstrapping if decode's metadata is already there when it opens the room.
        must_pause_peer = poll == "Failed" or (is_prefill and poll == "Bootstrapping")

        def set_breakpoint(request: Request) -> None:
            # It names the room, because the previous request may still be on its way to the rank.
            room, _ = request.pair
            self._set_breakpoint(node, poll_after=poll, incarnation=f"Incarnation(room={room},*")

        with contextlib.ExitStack() as pauses:
            if must_pause_peer:
                pauses.enter_context(self.paused("D0" if is_prefill else "P0"))
            self.router.before_dispatch.append(set_breakpoint)
            request = self.submit(tokens)
            self.router.before_dispatch.remove(set_breakpoint)
            if poll == "Failed":
                self.abort_on("prefill" if is_prefill else "decode", request)
            self._wait_until_paused(node)
        assert self.poll_of(node, request) == poll
        return request

    def abort_on(self, side: str, request: Request) -> None:
        """Have the router abort a request on "prefill" or on "decode" alone."""
        self.router.cancel(request, side, f"{side}_abort")

    def _set_breakpoint(self, node: str, **fields: Any) -> None:
        """Have a rank pause itself, once, at its first step that has these fields."""
        member = self.members[node]
        step = {"event": "Stepped", "node": node, **fields}
        is_sent = member.send(Command.HALT, **step)
        assert is_sent, f"{node} is not listening"
        # A message that comes by way of another rank could overtake the command.
        self.until(lambda: member.stats.get("halts_at") == step, f"the breakpoint of {node}")

    # -- faults

    def begin_fault(self, node: str, kind: str) -> FaultBegan:
        """Trace that a fault cuts a node off, as the injector does. The invariants allow for it."""
        name = f"fault{next(self._fault_numbers)}"
        fault = FaultBegan(self.launcher.now, node, name, kind, severs=(engine_of(node),))
        self.launcher.emit(fault)
        return fault

    def end_fault(self, fault: FaultBegan) -> None:
        self.launcher.emit(FaultEnded(self.launcher.now, fault.node, fault.fault, fault.kind))

    @contextlib.contextmanager
    def fault(self, node: str, kind: str) -> Iterator[None]:
        """Trace a fault that lasts for the block."""
        fault = self.begin_fault(node, kind)
        yield
        self.end_fault(fault)

    @contextlib.contextmanager
    def paused(self, node: str) -> Iterator[None]:
        """Pause a node's process for the block, and trace that as a fault."""
        with self.fault(node, PAUSE):
            resume = self.launcher.pause(node)
            self._wait_until_paused(node)
            yield
            resume()

    def resume(self, node: str) -> None:
        """Resume a rank that has paused itself, unless it has been killed."""
        self.members[node].process.resume()

    def _wait_until_paused(self, node: str) -> None:
        self.until(lambda: processes.is_paused(self.pid(node)), f"the pause of {node}")
        self._read_traces()  # It may have traced more between the last read and its pause.

    def kill(self, name: str) -> None:
        """SIGKILL a bootstrap server or an engine, and assert that its process is gone."""
        pids = [self.pid(member.node) for member in self.launcher.members_of(name)]
        target = self._server_or_engine(name)
        if isinstance(target, ServerNode):
            target.stop()
        else:
            target.crash()
        assert [pid for pid in pids if Path(f"/proc/{pid}").exists()] == []

    def start(self, name: str) -> None:
        """Start a bootstrap server or an engine that is down, and wait until it runs."""
        self._server_or_engine(name).start()
        for member in self.launcher.members_of(name):
            self.wait_for(NodeStarted, member.node, epoch=member.epoch)

    def wait_until_registered(self, node: str = "P0") -> None:
        """Wait until a prefill rank has registered since it and its server have last started."""
        server = self.launcher.server_of(engine_of(node))
        started_t = max(self._start_time(self.members[node]), self._start_time(server))

        def is_registered() -> bool:
            answers = self.traced(Answered, node, route="PUT /route", status=200)
            return any(answer.t >= started_t for answer in answers)

        self.until(is_registered, f"the registration of {node}")

    def _start_time(self, member: Member) -> float:
        return self.wait_for(NodeStarted, member.node, epoch=member.epoch)[0].t

    # -- processes and their memory

    def _server_or_engine(self, name: str) -> ServerNode | EngineProcess:
        return self.launcher.engine(name) or self.members[name]

    def pid(self, node: str) -> int:
        pid = self.members[node].pid
        assert pid is not None, f"{node} is down"
        return pid

    def pids(self) -> set[int]:
        """Return the ids of the processes that are up."""
        return {member.pid for member in self.members.values() if member.pid}

    def ports(self) -> set[int]:
        """Return the control ports of the launcher and all processes, and the servers' ports."""
        launcher_port = int(self.launcher.plane.endpoint.rpartition(":")[2])
        control_ports = {each.control_port for each in self.members.values() if each.endpoint}
        server_ports = {server.port for server in self.launcher.servers}
        return {launcher_port, *control_ports, *server_ports}

    def copy_of_pool(self, node: str) -> KVPool:
        """Return a copy of a rank's pool, read from the memory of its process."""
        address, nbytes = self.members[node].memory
        copy = zeros(nbytes)
        with Path(f"/proc/{self.pid(node)}/mem").open("rb", buffering=0) as memory:
            memory.seek(address)
            read_bytes = memory.readinto(bytes_of(copy))
        assert read_bytes == nbytes
        shape = self.launcher.engine(engine_of(node)).shape
        return KVPool.on_host(self.launcher.plan.layout_of(shape, pp=0, tp=0), copy)

    def tags(self, node: str, pages: tuple[int, ...], writer: str) -> list[PageTag | None]:
        """Return whose KV each page holds, by the bytes in the share of the rank ``writer``."""
        pool = self.copy_of_pool(node)
        writer_layout, *_ = self.launcher.plan.sources().values()
        return [pattern.read(pool, page, {writer: writer_layout}).get(writer) for page in pages]

    # -- the end of a test

    def assert_recovered(self, probes: int = 2) -> None:
        """Trace that all faults are over, and assert that new requests succeed."""
        self.launcher.emit(Healed(self.launcher.now, LAUNCHER))
        for _ in range(probes):
            self.serve()

    def finish(self) -> Outcome:
        """Let all tombstones expire, survey the ranks, stop the cluster, and check its traces."""
        launcher = self.launcher
        self.speed_up()
        self.run_for(EXPIRY_S)
        launcher.survey()
        ended_s = launcher.now
        launcher.close()
        assert launcher.unexpected == []

        events = list(merged(launcher.traces))
        watch = judge(events, BOUNDS)
        watch.finish(ended_s)
        violations = {
            invariant: f"{first.t:.2f} {first.node}: {first.text}"
            for invariant, first in watch.first.items()
        }
        return Outcome(violations, events)


class Outcome(NamedTuple):
    """The first violation of each broken invariant, and the merged traces of all processes."""

    violations: dict[str, str]
    events: list[Any]

    def traced(self, kind: type) -> list[Any]:
        """Return the events of one kind."""
        return [event for event in self.events if isinstance(event, kind)]

    @property
    def marks(self) -> set[str]:
        return {event.mark for event in self.traced(Marked)}
