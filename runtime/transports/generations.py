"""One-sided transports whose agent can be replaced, which is their fence (docs/decisions/0017-fences.md).

An *agent* is one instance of NIXL or Mooncake with the memory registered. Destroying it ends every write through it,
whatever the writer does. The owner therefore numbers its agents: it opens the next *generation* for new requests, and
closes the old one when no healthy request uses it. The decode rank decides when (``statemachine/ranks/fence.py``).
A writer replaces its own agent to get its source pages back (``renewal.py``).

The writer tests a connection that has been idle or broken with one small write before it sends pages. So a dead
connection is replaced without failing a request, and an unreachable owner holds none of the writer's pages. No
call that waits for one owner may hold a lock of the agent, which all owners share.
"""

from __future__ import annotations

import contextlib
import time
from abc import abstractmethod
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, Protocol

import numpy as np

from kvpoll.runtime.transports import nics
from kvpoll.runtime.transports.bounce import BOUNCE_BYTES, Bounce, Bounces
from kvpoll.runtime.transports.cuda_device import index_of
from kvpoll.runtime.transports.engine import CLOSING_S, EnginePeer, EngineTransport
from kvpoll.runtime.transports.interface import Death, Region, Tag, TransportError, Wake
from kvpoll.runtime.transports.open_files import listeners, open_files
from kvpoll.runtime.transports.posting import Body, Write, encode, one_line
from kvpoll.runtime.transports.ranges import Integers, Plan, Planned, cut
from kvpoll.runtime.transports.renewal import Renewal
from kvpoll.runtime.transports.writer_thread import Broken, Refused, pause_s
from kvpoll.spec.vocabulary import Incarnation

SCRATCH: Final = -1
"""In place of a region's number: host memory of the transport's own."""

GATHERED: Final = -2
"""In place of a region's number: a bounce buffer, which is GPU memory if the pages are."""

SCRATCH_BYTES: Final = 64
IDLE_S: Final = 0.5
TEST_LIMIT_S: Final = 30.0
TEST_ATTEMPTS: Final = 3
"""A test is given up after this many errors, or after the limit."""

FRESH_AFTER_S: Final = 5.0
"""A test without an answer starts again on a new connection, since the pauses of TCP's retries grow to minutes. The
first one after an answer gets twice as long.
"""

LOST_AFTER_S: Final = 60.0
"""A part counts as broken off when the owner has been silent this long. NIXL itself would wait without a limit."""

SLICE_BYTES: Final = 16 << 10
"""Ranges that are shorter on average are gathered, if that at least halves their number."""

PIECE_RANGES: Final = 1 << 15
PORTS_REMEMBERED: Final = 256
OPEN_ATTEMPTS: Final = 50


class Agent(Protocol):
    """One instance of an engine. ``body`` is an owner's descriptor. Safe to use from several threads."""

    def register(self, regions: Sequence[Region]) -> None:
        """Register more memory. Raises TransportError."""

    def describe(self, regions: Sequence[Region], **common: Any) -> Body:
        """The descriptor, with these fields of every descriptor."""

    def write(self, body: Any, part: Plan) -> Any:
        """Start to write ranges whose regions are of one kind on each side. Raises Refused or Broken."""

    def landed(self, ticket: Any) -> bool:
        """Are all its bytes placed? Raises Broken."""

    def disconnect(self, body: Any) -> None:
        """Drop the connection to an owner; the next write makes a new one."""

    def close(self) -> None:
        """Destroy it. When this returns, nothing can be written through it."""


@dataclass(eq=False)
class _Ticket:
    """A part in flight: its agent and connection, its write (a test has none), the agent's own ticket, and the buffer
    that it is read from.
    """

    agent: Agent
    connection: int
    write: Write | None
    inner: Any = None
    bounce: Bounce | None = None
    begun_s: float = field(default_factory=time.monotonic)


class AgentPeer(EnginePeer):
    """One generation of an owner."""

    transport: AgentTransport

    def __init__(self, transport: Any, body: Any, *given: Any) -> None:
        super().__init__(transport, body, *given)
        self.generation = body.generation
        self._connection = 0
        self._answered_s = -IDLE_S
        self._tickets: set[_Ticket] = set()
        self._agent: Agent | None = None
        self._is_silent = False
        self._cut = self._parts_of

    def connect(self) -> None:
        """Test the connection if that is due."""
        is_busy = any(flight.write.is_pending for flight in self._flying)
        is_idle = time.monotonic() > self._answered_s + IDLE_S or self._agent is not self.transport.agent
        if self.body.scratch and not is_busy and is_idle:
            self._test()

    def begin(self, part: Plan, tag: Tag) -> _Ticket:
        """Write a part."""
        return self._write(part, self._current)

    def landed(self, ticket: _Ticket) -> bool:
        """Has the agent confirmed it? Raises Broken."""
        with self._watching(ticket):
            has_landed = ticket.agent.landed(ticket.inner)
            if not has_landed and time.monotonic() > max(ticket.begun_s, self._heard_s) + LOST_AFTER_S:
                raise Broken(f"{self._owner} has not answered for {LOST_AFTER_S:g} s")
        if has_landed:
            self._answered_s, self._is_silent = time.monotonic(), False
            self._give_back(ticket)
        return has_landed

    def close(self) -> None:
        """Release the connection and the buffers. What the agent cannot release comes back when it is replaced."""
        is_abandoned = bool(self._tickets) or self._is_silent
        for ticket in list(self._tickets):
            self._give_back(ticket)
        with contextlib.suppress(Exception):  # the transport may have closed
            self.transport.agent.disconnect(self.body)
        used, self._agent, renewal = self._agent, None, self.transport.renewal
        if used is not None and renewal is not None and (is_abandoned or self.transport.keeps_connections):
            renewal.has_leftovers(used)

    def _write(self, part: Plan, write: Write | None) -> _Ticket:
        renewal = self.transport.renewal
        self._agent = self.transport.agent if renewal is None else renewal.take()
        ticket = _Ticket(self._agent, self._connection, write)
        self._tickets.add(ticket)
        try:
            part = self._gathered(part, ticket)
        except Exception as error:  # of the device, or of registering the buffer
            self._give_back(ticket)
            raise Refused(f"the ranges cannot be gathered: {one_line(error)}") from None
        with self._watching(ticket):
            ticket.inner = ticket.agent.write(self.body, part)
        return ticket

    @contextlib.contextmanager
    def _watching(self, ticket: _Ticket) -> Iterator[None]:
        """After an error the connection is replaced: a failed UCX endpoint stays failed.

        The buffer is reused at once. Whatever is still read from it goes to the pages of a request that has failed.
        """
        try:
            yield
        except Exception as error:
            if self.transport.renewal is not None and ticket.write is not None and not isinstance(error, Refused):
                self.transport.renewal.broke(ticket.agent, self, ticket.write)
            self._give_back(ticket)
            self._disconnect(ticket)
            raise

    def _disconnect(self, ticket: _Ticket) -> None:
        if ticket.connection == self._connection:
            self._connection, self._answered_s = self._connection + 1, -IDLE_S
            ticket.agent.disconnect(self.body)

    def _give_back(self, ticket: _Ticket) -> None:
        """Release a part's buffer and agent, once."""
        if ticket in self._tickets:
            self._tickets.remove(ticket)
            if ticket.bounce is not None:
                ticket.bounce.give_back()
            if self.transport.renewal is not None:
                self.transport.renewal.give_back(ticket.agent)

    def _test(self) -> None:
        """Write to the owner's scratch memory, and wait. Raises Refused: no byte of a page was sent."""
        columns = self.transport.scratch.address, self.body.scratch, SCRATCH_BYTES, SCRATCH, SCRATCH
        part, until_s, errors = Plan(*(np.array([each]) for each in columns)), time.monotonic() + TEST_LIMIT_S, 0
        why = f"no answer within {TEST_LIMIT_S:g} s"
        while errors < TEST_ATTEMPTS and time.monotonic() < until_s:
            if not self._is_wanted():
                return
            try:
                if self._is_answered(self._write(part, None)):
                    return
            except (Broken, Refused) as error:
                why, errors = one_line(error), errors + 1
        raise Refused(f"{self._owner} cannot be reached: {why}")

    def _is_answered(self, ticket: _Ticket) -> bool:
        """Wait for a test. A connection is kept while parts of failed writes may still land through it."""
        until_s = ticket.begun_s + FRESH_AFTER_S * (1 if self._is_silent else 2)
        try:
            while not self.landed(ticket):
                is_holding = self._current is not None and not self._current.is_pending
                if time.monotonic() > until_s or self._gone is not None or is_holding:
                    self._is_silent = True
                    if not self._flying:
                        self._disconnect(ticket)
                    return False
                self._look()
                time.sleep(pause_s(ticket.begun_s))
            return True
        finally:
            self._give_back(ticket)

    def _is_wanted(self) -> bool:
        waiting = [self._current] if self._current is not None else self._queue.copy()
        return self._gone is None and any(write.is_pending for write in waiting)

    def _parts_of(self, ranges: Planned) -> Iterator[Plan]:
        """Parts with one kind of memory on each side. Those that will be gathered fit a bounce buffer."""
        transport, on_host = self.transport, getattr(self.body, "on_host", ())
        for piece in cut(ranges, PIECE_RANGES, transport.part_bytes):
            parts = [piece]
            if on_host or transport.on_device.any():
                kinds = 2 * transport.on_device[piece.source_region] + np.isin(piece.target_region, on_host)
                parts = [piece.pick(np.flatnonzero(kinds == kind)) for kind in np.unique(kinds)]
            for part in parts:
                if self._runs_to_gather(part) is None:
                    yield from cut(part, transport.part_ranges, transport.part_bytes)
                else:
                    yield from cut(part, PIECE_RANGES, BOUNCE_BYTES)

    def _runs_to_gather(self, part: Plan) -> Integers | None:
        """``_target_runs``, if the part's memory is of the kind that the bounce buffers have."""
        bounces, regions = self.transport.bounces, part.source_region[:1]
        if bounces is None or regions[0] == SCRATCH or bounces.touch_device(regions) != (bounces.device is not None):
            return None
        return _target_runs(part)

    def _gathered(self, part: Plan, ticket: _Ticket) -> Plan:
        """The same bytes as fewer ranges from a bounce buffer, where that is worthwhile and a buffer is free."""
        bounces = self.transport.bounces
        if bounces is None or part.total > BOUNCE_BYTES or (firsts := self._runs_to_gather(part)) is None:
            return part
        bounce = ticket.bounce = bounces.take()
        if bounce is None:
            return part
        if ticket.agent not in bounce.known_to:
            ticket.agent.register([bounce.region])
            bounce.known_to.add(ticket.agent)
        source = bounce.gather(part.source, part.nbytes, part.source_region)[firsts]
        nbytes, own = np.add.reduceat(part.nbytes, firsts), np.full(len(firsts), GATHERED)
        return Plan(source, part.target[firsts], nbytes, own, part.target_region[firsts])


def _target_runs(part: Plan) -> Integers | None:
    """The first range of each run that is contiguous in the target. None if gathering them is not worthwhile."""
    if part.total > SLICE_BYTES * len(part.nbytes):
        return None
    follows = (part.target[:-1] + part.nbytes[:-1] == part.target[1:]) & (np.diff(part.target_region) == 0)
    firsts = np.flatnonzero(np.append(True, ~follows))
    return firsts if 2 * len(firsts) <= len(part.nbytes) else None


class AgentTransport(EngineTransport):
    """A transport over agents. ``can_fence``: closing a generation is known to end the writes through it.

    renewal: replaces the agent of a process that only writes. on_link_restored: called from any thread, repeatedly,
    while a link works that the newest agent has seen down. is_written_to: cleared before ``register`` on prefill.
    keeps_connections: its agents cannot close a connection, so one to an owner that is gone lasts as long as they do.
    """

    peer = AgentPeer
    can_fence = False
    is_written_to = True
    keeps_connections = False

    def __init__(self, node: str, epoch: int, wake: Wake, on_death: Death) -> None:
        super().__init__(node, epoch, wake, on_death)
        memory = np.zeros(SCRATCH_BYTES, np.uint8)
        self.scratch = Region(memory.ctypes.data, SCRATCH_BYTES, "host", memory)
        self.renewal: Renewal[Agent] | None = None
        self.on_link_restored: Callable[[], None] = lambda: None
        self._newest: Agent
        self._nics: set[str] | None = None  # those that the first agent has opened
        self._watch: nics.LinkWatch | None = None
        self.bounces: Bounces | None = None
        self._agents: dict[int, Agent] = {}
        self._descriptors: dict[int, bytes] = {}
        self._ports: deque[int] = deque(maxlen=PORTS_REMEMBERED)

    @property
    def agent(self) -> Agent:
        """The agent that this process writes through."""
        return self._newest if self.renewal is None else self.renewal.current

    def obstacle(self) -> str | None:
        """Without RDMA no new agent is accepted, and the old one reaches nobody."""
        if self._nics and self._watch is not None and not self._watch.working:
            return f"no link of {', '.join(sorted(self._nics))} is up"
        return None

    # -- what an adapter provides

    @abstractmethod
    def _make_agent(self) -> Agent:
        """A new agent without memory. Raises TransportError."""

    def _fence_holds(self, regions: Sequence[Region]) -> bool:
        """Does destroying an agent end all writes to this memory, on every path that the agent may choose?"""
        return False

    # -- agents

    def start_agent(self) -> None:
        """Make the agent of the next generation. Raises TransportError."""
        self._newest = self._new_agent()

    def _new_agent(self) -> Agent:
        """An agent on ports that no recent one had, since their writers may still dial them."""
        for _ in range(OPEN_ATTEMPTS):
            before = listeners()
            agent = self._agent_with_nics()
            ports = listeners().keys() - before.keys()
            if ports.isdisjoint(self._ports):
                self._ports.extend(ports)
                return agent
            agent.close()
        raise TransportError(f"{self.name}: every new agent listens on the port of a former one; widen its port range")

    def _agent_with_nics(self) -> Agent:
        """An agent that has RDMA if the first one had. Without a link, Mooncake would start on TCP and stay there."""
        down = f"{self.name}: no link of {', '.join(sorted(self._nics or ()))} is up; it is tried again"
        if self._nics and not nics.active(self._nics):
            raise TransportError(down)
        before = open_files()
        agent = self._make_agent()
        working = nics.active(nics.behind(name for _, name in open_files() - before))
        if self._nics is None:
            self._nics = working
            self._watch = nics.LinkWatch(working, lambda: self.on_link_restored()) if working else None
        elif self._watch is not None:
            if not working:
                agent.close()
                raise TransportError(down)
            self._watch.agent_started(nics.active(self._nics))
        return agent

    # -- the owner

    def _export(self, regions: Sequence[Region], generation: int = 0) -> Body:
        self.agent.register([*regions, self.scratch])
        common = {"node": self.node, "epoch": self.epoch, "generation": generation, "scratch": self.scratch.address}
        body = self.agent.describe(regions, **common)
        self._agents[generation], self._descriptors[generation] = self.agent, encode(self.name, body)
        if not generation:
            self.can_fence = self._fence_holds(regions)
            self.on_device = np.array([region.kind == "cuda" for region in regions])
            if not self.on_device.any() or index_of(regions) is not None:  # gathering on a GPU needs the tensors
                self.bounces = Bounces(regions, is_pinned=False)
        return body

    def invite(self, node: str, incarnation: Incarnation, generation: int = 0) -> bytes:
        """The descriptor of a generation that is open."""
        return self._descriptors[generation]

    def open_generation(self, generation: int) -> None:
        """Register the memory with a new agent. Blocks, up to seconds. Raises TransportError."""
        former = self.agent
        try:
            self.start_agent()
            self._export(self.regions, generation)
        except BaseException:
            if self.agent is not former:
                self.agent.close()
                self._newest = former
            raise

    def close_generation(self, generation: int) -> None:
        """Destroy the agent of a generation. Blocks until nothing can be written through it any more."""
        self._agents[generation].close()
        del self._agents[generation], self._descriptors[generation]

    # -- the writer

    def write_only(self, delay_s: float) -> None:
        """Declare that this process only writes, so it may replace its agent once a write is broken for ``delay_s``."""
        self.renewal = Renewal(self.node, self._agents.pop(0), self._next_writer, delay_s)
        self.on_link_restored = self.renewal.replace_now

    def _next_writer(self) -> Agent:
        agent = self._new_agent()
        try:
            agent.register([*self.regions, self.scratch])
            agent.describe(self.regions, node=self.node, epoch=self.epoch)
        except BaseException:
            agent.close()
            raise
        self._newest = agent
        return agent

    def generations_closed(self, node: str, epoch: int, below: int) -> None:
        """An owner has closed its generations below this one. All writes through them have drained."""
        known = self._instances.get((node, epoch), {})
        for descriptor in [each for each, peer in known.items() if peer.generation < below]:
            self._ended.append(known.pop(descriptor))
        for peer in self._ended:
            if (peer.body.node, peer.body.epoch) == (node, epoch) and peer.generation < below:
                peer.write_off(f"{node} has fenced the write")
        self._ended = [peer for peer in self._ended if not peer.join(0)]

    def _close(self) -> None:
        if self._watch is not None:
            self._watch.close()
        if self.renewal is not None and self.renewal.close(CLOSING_S):
            self._agents = dict(enumerate([*self.renewal.former, self.renewal.current]))
        super()._close()

    def _shut(self) -> None:
        for agent in self._agents.values():
            agent.close()
