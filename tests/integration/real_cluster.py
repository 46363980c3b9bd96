"""A small real cluster in the hands of a test: stop it at a moment, kill, pause, look into its
memory, judge it.

A test never hopes to be quick enough. It tells a rank to stand still at a trace event
(``halt_at``), waits until the kernel says that the process is stopped, does its violence, and sends
it on. What is true is then read from three places: the traces that all processes have left, judged
by all invariants; the kernel (pids, sockets); and the pages of a decode rank as they are in memory,
through ``/proc``.
"""

from __future__ import annotations

import ctypes
import functools
import os
import signal
import socket
from collections import defaultdict
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final, NamedTuple

import numpy as np
from support import waiting
from support.slow_transports import SLOW

from kvpoll.harness.cluster import pattern
from kvpoll.harness.cluster.config import Lengths, Plan
from kvpoll.harness.cluster.launcher import EngineProcess, Launcher, Member
from kvpoll.judge.merged import Tail, merged
from kvpoll.runtime.pools.layout import Layout
from kvpoll.runtime.pools.pool import KVPool
from kvpoll.runtime.transports.interface import Region
from kvpoll.spec.invariants import PAUSE, Bounds, Watch, judge
from kvpoll.spec.protocol import Protocol, load
from kvpoll.spec.trace import (
    Answered,
    FaultBegan,
    FaultEnded,
    Healed,
    NodeStarted,
    PageTag,
    Released,
    Reserved,
    Resulted,
    Stepped,
)
from kvpoll.statemachine.ranks.engine import EngineShape
from kvpoll.statemachine.ranks.host import Request

SPEED: Final = 2.0
FAST: Final = 10.0
"""How much faster than the wall a story's time runs; FAST only where it waits for deadlines."""

LIMIT_S: Final = 60.0
"""Wall seconds within which whatever is waited for must come, on the slowest machine."""

QUICK: Final[dict[str, Any]] = {
    "bootstrap_timeout_s": 25, "waiting_timeout_s": 25, "admission_timeout_s": 12, "announced_timeout_s": 30,
    "tombstone_timeout_s": 35, "decode_tombstone_timeout_s": 5, "drain_timeout_s": 3, "register_slow_retry_s": 5,
    "heartbeat_interval_s": 4,
    "heartbeat_max_silent": 2,
}  # fmt: skip
"""The deadlines of ``reference`` in their order, but shorter. A peer is suspected after 8 to 12 s,
which is a second of the wall at FAST: a process that waits so long for a core is rare even on a
loaded machine.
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
"""The invariants' bounds, for QUICK. A second of the wall is up to FAST seconds here, so what must
happen soon (L2, L6) has one second of the wall to happen in; it is still sooner than any deadline
of QUICK.
"""

QUIET_S: Final = 70.0
"""After this time without traffic every tombstone of QUICK is gone, that of a room too which nobody
ever opened: an abort for a request that a former life of prefill had is kept for
``announced_timeout_s`` and then remembered.
"""

QUIET_SPEED: Final = 40.0

LAYOUT: Final = Layout((0, 1, 2, 3), 1, 16, 8, 16, "float16")
"""The model's memory: 4 layers, 8 heads of 32 bytes, 16 tokens a page; 32 KiB a page over all
planes.
"""

PAGE_TOKENS: Final = 64
OVER: Final = ("Success", "Failed", "Retired", "Absent")

PREFILL_POLLS: Final = ("Bootstrapping", "WaitingForInput", "Transferring", "Success", "Failed")
DECODE_POLLS: Final = ("Bootstrapping", "WaitingForInput", "Success", "Failed")
MOMENTS: Final = tuple(
    [("P0", poll) for poll in PREFILL_POLLS] + [("D0", poll) for poll in DECODE_POLLS]
)
"""Every poll state of a request on each side. Success on D0 is before its commit."""


@functools.lru_cache(maxsize=1)
def protocol() -> Protocol:
    """The protocol as it is shipped."""
    return load()


class Play:
    """A running cluster, and everything that its processes have said so far (``events``, read from
    their traces).
    """

    def __init__(
        self,
        folder: Path,
        *,
        prefill: EngineShape | None = None,
        decode: EngineShape | None = None,
        numbers: dict[str, Any] | None = None,
        profile: str = "reference",
        transport: str = "shm",
        options: dict[str, Any] | None = None,
        speed: float = SPEED,
        layout: Layout = LAYOUT,
        servers_late: frozenset[str] = frozenset(),
        server_port: int | None = None,
    ) -> None:
        chosen = protocol().profile(profile).with_values({**QUICK, **(numbers or {})})
        plan = Plan(
            prefill=prefill or EngineShape(kv_pages=256, rows=32),
            decode=decode or EngineShape(kv_pages=256, rows=32),
            lengths=Lengths(PAGE_TOKENS, 2048),
            layout=layout,
            speed=speed,
            transport=SLOW[transport] if options else transport,
            transport_options=options or {},
            folder=folder,
        )
        self.launcher = Launcher(protocol(), chosen, plan)
        self.events: list[Any] = []
        self._tails: dict[Path, Tail] = {}
        self._of: defaultdict[tuple[type[Any], str], list[Any]] = defaultdict(list)
        self._requests = 0
        self._faults = 0
        if server_port is not None:
            self.launcher.servers[0].port = server_port
        try:
            self.launcher.start(servers_late)
        except BaseException:
            self.launcher.close()
            raise

    def __enter__(self) -> Play:
        return self

    def __exit__(self, *error: object) -> None:
        self.launcher.close()

    # -- time

    def until(self, condition: Callable[[], Any], what: str, limit_s: float = LIMIT_S) -> Any:
        """Turn the cluster until this is true, and return what it gave. Fails after ``limit_s`` of
        the wall.
        """

        def look() -> Any:
            self.listen()
            return condition()

        def turn(_: float) -> None:
            self.launcher.loop.turn(self.launcher.receive, 0.005)

        return waiting.until(look, lambda: f"{what}\n{self.story()}", limit_s, turn)

    def past(self, seconds: float) -> None:
        """Let this much of the cluster's time go by."""
        self.launcher.run_until(self.launcher.now + seconds)
        self.listen()

    def hurry(self) -> None:
        """Nobody can be late for anything any more: from here on time runs at QUIET_SPEED."""
        self.launcher.change_speed(max(self.launcher.loop.speed, QUIET_SPEED))

    def listen(self) -> None:
        """Take what the processes have recorded since the last look."""
        for path in self.launcher.traces:
            for event in self._tails.setdefault(path, Tail(path)).new_events():
                self.events.append(event)
                self._of[type(event), event.node].append(event)

    def story(self) -> str:
        """The last events, for a failed test."""
        log = self.launcher.log.read_text(errors="replace")[-2000:]
        chosen = [
            event
            for event in self.events
            if type(event).__name__ not in ("Sent", "Delivered", "Queued")
        ]
        return "\n".join([*map(str, sorted(chosen, key=lambda event: event.t)[-60:]), log])

    # -- what is known

    def seen(self, kind: type[Any], **fields: Any) -> list[Any]:
        """Events of this kind with these fields, of the router where no node is named; a text that
        ends with * matches by its beginning.
        """
        return [event for event in self._of[kind, fields.pop("node", "R")] if event.fits(fields)]

    def child(self, node: str) -> Member:
        """The process of a node."""
        return self.launcher.members[node]

    def pid(self, node: str) -> int:
        """Its pid."""
        pid = self.child(node).pid
        assert pid is not None, f"{node} is down"
        return pid

    def poll_of(self, node: str, request: Request) -> str:
        """The poll of a request on a rank, in its present or last life; Absent where it was never
        opened.
        """
        epoch = self.child(node).epoch
        steps = [
            step for step in self.seen(Stepped, node=node) if step.incarnation.pair == request.pair
        ]
        steps = [step for step in steps if step.incarnation.epoch == epoch]
        return str(steps[-1].poll_after) if steps else "Absent"

    def result_of(self, request: Request) -> Resulted | None:
        """The client's answer."""
        found = self.seen(Resulted, rid=request.rid)
        return found[0] if found else None

    def held(self, node: str, pool: str = "kv") -> dict[tuple[int, int], tuple[int, ...]]:
        """Pages that requests hold on a node in its present life, by (room, attempt)."""
        held: dict[tuple[int, int], tuple[int, ...]] = {}
        for event in self.events:
            if event.node != node:
                continue
            if isinstance(event, NodeStarted):
                held.clear()
            elif isinstance(event, Reserved) and event.pool == pool:
                held[event.incarnation.pair] = event.pages
            elif isinstance(event, Released) and event.pool == pool:
                held.pop(event.incarnation.pair, None)
        return held

    # -- requests

    def submit(self, tokens: int = 512, output: int = 4) -> Request:
        """A client's request."""
        self._requests += 1
        return self.launcher.router.submit(f"r{self._requests}", tokens, output)

    def answered(self, request: Request) -> Resulted:
        """Wait for the client's answer."""
        found: Resulted = self.until(
            lambda: self.result_of(request), f"the answer to {request.rid}"
        )
        return found

    def over(self, request: Request, *nodes: str) -> None:
        """Wait until the request has ended on these ranks."""
        for node in nodes:
            self.until(
                lambda node=node: self.poll_of(node, request) in OVER,
                f"the end of {request.rid} on {node}",
            )

    def served(self, tokens: int = 512) -> Request:
        """A request that must succeed."""
        request = self.submit(tokens)
        answer = self.answered(request)
        assert answer.ok, f"{answer}\n{self.story()}"
        return request

    # -- violence

    def halt_at(self, node: str, event: type[Any], **fields: Any) -> None:
        """From now on the rank stands still, once, at the first event that matches. Waits for its
        word: what comes by way of another rank could overtake the order.
        """
        wanted = {"event": event.__name__, "node": node, **fields}
        assert self.child(node).send("halt", **wanted)
        self.until(
            lambda: self.child(node).stats.get("halts_at") == wanted,
            f"{node} knowing where to stand still",
        )

    def halted(self, node: str) -> None:
        """Wait until the kernel says that the process stands still."""
        self.until(lambda: process_state(self.pid(node)) == "T", f"{node} standing still")
        self.listen()  # what it said before it stood still

    def bring(self, node: str, poll: str, tokens: int = 512) -> Request:
        """A request that has reached this poll on this rank, which stands still there.

        A prefill rank that is slower than decode finds its destinations there when it opens a room,
        and passes over Bootstrapping; and a request may have succeeded before its abort comes. So
        there the other side waits.
        """
        is_prefill = node.startswith("P")
        waits = poll == "Failed" or (is_prefill and poll == "Bootstrapping")
        go_on = self.pause("D0" if is_prefill else "P0") if waits else lambda: None

        def halt(request: Request) -> None:
            """At a step of this one: the request before it may still be on its way to the rank."""
            self.halt_at(
                node, Stepped, poll_after=poll, incarnation=f"Incarnation(room={request.pair[0]},*"
            )

        self.launcher.router.before_dispatch.append(halt)
        request = self.submit(tokens)
        self.launcher.router.before_dispatch.remove(halt)
        if poll == "Failed":
            side = "prefill" if is_prefill else "decode"
            self.launcher.router.cancel(request, side, f"{side}_abort")
        self.halted(node)
        go_on()
        assert self.poll_of(node, request) == poll
        return request

    def go_on(self, node: str) -> None:
        """SIGCONT, if it is up."""
        self.child(node).process.signal(signal.SIGCONT)

    def pause(self, node: str) -> Callable[[], None]:
        """SIGSTOP, and it stands still, until what this returns is called."""
        fault, go_on, paused = self.began(node, PAUSE), self.launcher.pause(node), [True]
        self.halted(node)

        def end() -> None:
            if paused and paused.pop():
                go_on()
                self.ended(node, PAUSE, fault)

        return end

    def began(self, node: str, kind: str) -> str:
        """Say that a fault cuts a node off from the others, as the injector does. Returns the
        fault's name.
        """
        self._faults += 1
        name = f"fault{self._faults}"
        self.launcher.emit(
            FaultBegan(self.launcher.now, node, name, kind, (node.partition("/")[0],))
        )
        return name

    def ended(self, node: str, kind: str, name: str) -> None:
        """Say that the fault is over."""
        self.launcher.emit(FaultEnded(self.launcher.now, node, name, kind))

    def engine(self, name: str) -> EngineProcess:
        """The engine of that name."""
        engine = self.launcher.engine(name)
        assert engine is not None
        return engine

    def kill(self, name: str) -> None:
        """SIGKILL to a server, or to every rank of an engine; then nothing of it is left."""
        target = next((server for server in self.launcher.servers if server.name == name), None)
        if target is not None:
            pids = [self.pid(name)]
            target.stop()
        else:
            pids = [self.pid(node) for node in self.engine(name).ranks]
            self.engine(name).crash()
        assert not [pid for pid in pids if Path(f"/proc/{pid}").exists()]

    def restart(self, name: str) -> None:
        """A new life, and wait until it serves."""
        launcher = self.launcher
        server = next((server for server in launcher.servers if server.name == name), None)
        if server is not None:
            server.start()
        else:
            self.engine(name).start()
        for node in [name] if server is not None else list(self.engine(name).ranks):
            life = {"node": node, "epoch": self.child(node).epoch}
            self.until(lambda life=life: self.seen(NodeStarted, **life), f"{node} being back")

    def registered(self, node: str = "P0") -> None:
        """Wait until the rank's present life stands in the table of the present life of
        its server.
        """
        server = self.launcher.server_of(node.partition("/")[0])
        life = (self.child(node).epoch, server.epoch)

        def stands() -> bool:
            lives = (
                self.seen(NodeStarted, node=node, epoch=life[0]),
                self.seen(NodeStarted, node=server.name, epoch=life[1]),
            )
            puts = self.seen(Answered, node=node, route="PUT /route", status=200)
            return all(lives) and any(
                answer.t >= max(lives[0][0].t, lives[1][0].t) for answer in puts
            )

        self.until(stands, f"{node} being registered")

    # -- memory

    def memory(self, node: str) -> KVPool:
        """A copy of a rank's pool as it is in the memory of its process now."""
        address, nbytes = self.child(node).memory or (0, 0)
        block = np.zeros(nbytes + 64, np.uint8)
        start = -block.ctypes.data % 64
        with Path(f"/proc/{self.pid(node)}/mem").open("rb", buffering=0) as file:
            file.seek(address)
            read = file.readinto(memoryview(block)[start : start + nbytes])
        assert read == nbytes
        shape = self.engine(node.partition("/")[0]).shape
        layout = self.launcher.plan.layout_of(shape, 0, 0)
        return KVPool.on_host(layout, Region(block.ctypes.data + start, nbytes, "host", block))

    def tags(self, node: str, pages: tuple[int, ...], component: str) -> list[PageTag | None]:
        """Whose these pages are, by their bytes, as far as this prefill rank's share goes."""
        memory, (source, *_) = self.memory(node), self.launcher.plan.sources().values()
        return [pattern.read(memory, page, {component: source}).get(component) for page in pages]

    # -- the verdict

    def heal(self, probes: int = 2) -> None:
        """All violence is over: new requests succeed from here on."""
        self.launcher.emit(Healed(self.launcher.now, "R"))
        for _ in range(probes):
            self.served()

    def verdict(self) -> Verdict:
        """Quiet, a survey, the end of all processes, and the judgement of what they
        have recorded.
        """
        launcher = self.launcher
        self.hurry()
        self.past(QUIET_S)
        launcher.survey()
        ended_s = launcher.now
        launcher.close()
        assert not launcher.unexpected, launcher.unexpected
        events = list(merged(launcher.traces))
        watch = judge(events, BOUNDS)
        watch.finish(ended_s)
        return Verdict(watch, events)


class Verdict(NamedTuple):
    """What the invariants say, and of what."""

    watch: Watch
    events: list[Any]

    @property
    def broken(self) -> dict[str, str]:
        """The first violation of each invariant that broke, as text."""
        return {name: f"{v.t:.2f} {v.node}: {v.text}" for name, v in self.watch.first.items()}


def process_state(pid: int) -> str | None:
    """State letter of a process (T: stopped); None when there is none."""
    try:
        stat = Path(f"/proc/{pid}/stat").read_text()
    except (FileNotFoundError, ProcessLookupError):
        return None
    return stat.rpartition(")")[2].split()[0]


def listening() -> set[int]:
    """TCP ports that somebody on this machine listens on."""
    ports = set()
    for name in ("tcp", "tcp6"):
        path = Path(f"/proc/net/{name}")
        for line in path.read_text().splitlines()[1:] if path.exists() else []:
            _, local, _, state, *_ = line.split()
            if state == "0A":
                ports.add(int(local.rpartition(":")[2], 16))
    return ports


def unread_bytes(port: int) -> int:
    """What lies in the kernel for the process that listens on this port, because it has not read
    it.
    """
    lines = Path("/proc/net/tcp").read_text().splitlines()[1:]
    rows = [line.split() for line in lines]
    return sum(
        int(row[4].partition(":")[2], 16)
        for row in rows
        if row[3] == "01" and row[1].endswith(f":{port:04X}")
    )


_PIDFD_OPEN: Final = 434  # some builds of Python have no os.pidfd_open
_PIDFD_GETFD: Final = 438
_libc: Final = ctypes.CDLL(None, use_errno=True)


def cut_connections(pid: int, port: int) -> int:
    """Break a process's TCP connections that were made to its port; what it has not read is lost.
    Returns how many.

    The sockets are borrowed (pidfd_getfd) and dissolved: connecting to AF_UNSPEC resets the
    connection and empties its queues, as a host does that forgets it. Raises PermissionError where
    borrowing is forbidden.
    """
    cut, pidfd = 0, _libc.syscall(_PIDFD_OPEN, pid, 0)
    if pidfd < 0:
        raise OSError(ctypes.get_errno(), "pidfd_open")
    try:
        for entry in Path(f"/proc/{pid}/fd").iterdir():
            if not str(entry.readlink()).startswith("socket:"):
                continue
            number = _libc.syscall(_PIDFD_GETFD, pidfd, int(entry.name), 0)
            if number < 0:
                raise PermissionError(ctypes.get_errno(), "pidfd_getfd")
            with socket.socket(fileno=number) as borrowed:
                cut += _dissolve(borrowed, port)
    finally:
        os.close(pidfd)
    return cut


def _dissolve(borrowed: socket.socket, port: int) -> bool:
    """Reset an accepted connection of this port; leave every other socket as it is."""
    if borrowed.family != socket.AF_INET or borrowed.type != socket.SOCK_STREAM:
        return False
    try:
        borrowed.getpeername()
    except OSError:
        return False  # it listens
    if borrowed.getsockname()[1] != port:
        return False
    nobody = ctypes.create_string_buffer(16)  # a struct sockaddr of family AF_UNSPEC
    return bool(_libc.connect(borrowed.fileno(), nobody, 16) == 0)
