"""One-sided transports whose agent can be replaced, which is their fence (docs/decisions/0017-fences.md).

An *agent* is one instance of NIXL or Mooncake with the memory registered. Destroying it ends every write through it,
whatever the writer does. The owner therefore numbers its agents: it opens the next *generation* for new requests, and
closes the old one when no healthy request uses it. The decode rank decides when (``statemachine/ranks/fence.py``).

The writer tests a connection that has been idle or broken with one small write before it sends pages. So a dead
connection is replaced without failing a request, and an unreachable owner holds none of the writer's pages.
"""

from __future__ import annotations

import contextlib
import time
from collections import deque
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, Final, NamedTuple, Protocol

import numpy as np

from kvpoll.runtime.transports.bounce import BOUNCE_BYTES, Bounce, Bounces
from kvpoll.runtime.transports.cuda_device import index_of
from kvpoll.runtime.transports.engine import EnginePeer, EngineTransport
from kvpoll.runtime.transports.interface import Death, Region, Tag, TransportError, Wake
from kvpoll.runtime.transports.posting import Body, encode, one_line
from kvpoll.runtime.transports.ranges import Integers, Plan, Planned, cut
from kvpoll.runtime.transports.writer_thread import Broken, Refused, pause_s
from kvpoll.spec.vocabulary import Incarnation

SCRATCH: Final = -1
"""In place of a region's number: host memory of the transport's own."""

SCRATCH_BYTES: Final = 64
IDLE_S: Final = 0.5
TEST_LIMIT_S: Final = 30.0
TEST_ATTEMPTS: Final = 3
SLICE_BYTES: Final = 16 << 10
"""Ranges that are shorter on average are gathered, if that at least halves their number."""

PIECE_RANGES: Final = 1 << 15
PORTS_REMEMBERED: Final = 256
OPEN_ATTEMPTS: Final = 50
_LISTEN: Final = "0A"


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


class _Ticket(NamedTuple):
    """A part in flight: the agent's ticket, which connection it went by, and the buffer that it is read from."""

    inner: Any
    connection: int
    bounce: Bounce | None = None


class AgentPeer(EnginePeer):
    """One generation of an owner."""

    transport: AgentTransport

    def __init__(self, transport: Any, body: Any, *given: Any) -> None:
        super().__init__(transport, body, *given)
        self.generation = body.generation
        self._connection = 0
        self._answered_s = -IDLE_S
        self._bounces: list[Bounce] = []
        self._cut = self._parts_of

    def begin(self, part: Plan, tag: Tag) -> _Ticket:
        """Write a part, after a test of the connection if that is due."""
        is_busy = any(flight.write.is_pending for flight in self._flying)
        if self.body.scratch and not is_busy and time.monotonic() > self._answered_s + IDLE_S:
            self._test()
        bounce, part = self._gathered(part)
        ticket = _Ticket(None, self._connection, bounce)
        with self._watching(ticket):
            return ticket._replace(inner=self.transport.agent.write(self.body, part))

    def landed(self, ticket: _Ticket) -> bool:
        """Has the agent confirmed it? Raises Broken."""
        with self._watching(ticket):
            has_landed = self.transport.agent.landed(ticket.inner)
        if has_landed:
            self._answered_s = time.monotonic()
            self._give_back(ticket.bounce)
        return has_landed

    def close(self) -> None:
        """Release the connection and the buffers."""
        for bounce in list(self._bounces):
            self._give_back(bounce)
        with contextlib.suppress(Exception):  # the transport may have closed
            self.transport.agent.disconnect(self.body)

    @contextlib.contextmanager
    def _watching(self, ticket: _Ticket) -> Iterator[None]:
        """After an error the connection is replaced: a failed UCX endpoint stays failed.

        The buffer is reused at once. Whatever is still read from it goes to the pages of a request that has failed.
        """
        try:
            yield
        except Exception:
            self._give_back(ticket.bounce)
            if ticket.connection == self._connection:
                self._connection, self._answered_s = self._connection + 1, -IDLE_S
                self.transport.agent.disconnect(self.body)
            raise

    def _give_back(self, bounce: Bounce | None) -> None:
        if bounce is not None and bounce in self._bounces and self.transport.bounces is not None:
            self._bounces.remove(bounce)
            self.transport.bounces.give_back(bounce)

    def _test(self) -> None:
        """Write to the owner's scratch memory, and wait. Raises Refused: no byte of a page was sent."""
        columns = self.transport.scratch.address, self.body.scratch, SCRATCH_BYTES, SCRATCH, SCRATCH
        part, why = Plan(*(np.array([each]) for each in columns)), "the write was aborted"
        for _ in range(TEST_ATTEMPTS):
            began_s, ticket = time.monotonic(), _Ticket(None, self._connection)
            try:
                with self._watching(ticket):
                    ticket = ticket._replace(inner=self.transport.agent.write(self.body, part))
                while self._is_wanted() and not self.landed(ticket):
                    if time.monotonic() > began_s + TEST_LIMIT_S:
                        raise TimeoutError(f"no answer within {TEST_LIMIT_S:g} s")
                    time.sleep(pause_s(began_s))
            except TimeoutError as error:
                why = str(error)
                break
            except (Broken, Refused) as error:
                why = one_line(error)
                if self._is_wanted():
                    continue
            if self._is_wanted():
                return
            break
        raise Refused(f"{self._owner} cannot be reached: {why}")

    def _is_wanted(self) -> bool:
        return self._gone is None and self._current is not None and self._current.is_pending

    def _parts_of(self, ranges: Planned) -> Iterator[Plan]:
        """Parts with one kind of memory on each side. Those that will be gathered fit a bounce buffer."""
        transport, on_host = self.transport, getattr(self.body, "on_host", ())
        for piece in cut(ranges, PIECE_RANGES, transport.part_bytes):
            parts = [piece]
            if on_host or transport.on_device.any():
                kinds = 2 * transport.on_device[piece.source_region] + np.isin(piece.target_region, on_host)
                parts = [piece.pick(np.flatnonzero(kinds == kind)) for kind in np.unique(kinds)]
            for part in parts:
                if transport.bounces is None or _target_runs(part) is None:
                    yield from cut(part, transport.part_ranges, transport.part_bytes)
                else:
                    yield from cut(part, PIECE_RANGES, BOUNCE_BYTES)

    def _gathered(self, part: Plan) -> tuple[Bounce | None, Plan]:
        """The same bytes as fewer ranges from a bounce buffer, where that is worthwhile and a buffer is free."""
        bounces = self.transport.bounces
        if bounces is None or part.total > BOUNCE_BYTES or (firsts := _target_runs(part)) is None:
            return None, part
        try:
            if (bounce := bounces.take()) is None:
                return None, part
            self._bounces.append(bounce)
            with self._watching(_Ticket(None, -1, bounce)):
                source = bounce.gather(part.source, part.nbytes, part.source_region)[firsts]
        except Exception as error:  # of the device, or of registering the buffer
            raise Refused(f"the ranges cannot be gathered: {one_line(error)}") from None
        nbytes, own = np.add.reduceat(part.nbytes, firsts), np.full(len(firsts), SCRATCH)
        return bounce, Plan(source, part.target[firsts], nbytes, own, part.target_region[firsts])


def _target_runs(part: Plan) -> Integers | None:
    """The first range of each run that is contiguous in the target. None if gathering them is not worthwhile."""
    if part.total > SLICE_BYTES * len(part.nbytes):
        return None
    follows = (part.target[:-1] + part.nbytes[:-1] == part.target[1:]) & (np.diff(part.target_region) == 0)
    firsts = np.flatnonzero(np.append(True, ~follows))
    return firsts if 2 * len(firsts) <= len(part.nbytes) else None


class AgentTransport(EngineTransport):
    """A transport over agents. ``can_fence``: closing a generation is known to end the writes through it.

    agent: the one that this process writes through, which is that of its newest generation.
    """

    peer = AgentPeer
    can_fence = False

    def __init__(self, node: str, epoch: int, wake: Wake, on_death: Death) -> None:
        super().__init__(node, epoch, wake, on_death)
        memory = np.zeros(SCRATCH_BYTES, np.uint8)
        self.scratch = Region(memory.ctypes.data, SCRATCH_BYTES, "host", memory)
        self.agent: Agent
        self.bounces: Bounces | None = None
        self._agents: dict[int, Agent] = {}
        self._descriptors: dict[int, bytes] = {}
        self._ports: deque[int] = deque(maxlen=PORTS_REMEMBERED)

    # -- what an adapter provides

    def _make_agent(self) -> Agent:
        """A new agent without memory. Raises TransportError."""
        raise TypeError(f"{type(self).__name__} does not implement making an agent")

    def _fence_holds(self, regions: Sequence[Region]) -> bool:
        """Does destroying an agent end all writes to this memory, on every path that the agent may choose?"""
        return False

    # -- the owner

    def start_agent(self) -> None:
        """Make the agent of the next generation, on ports that no recent one had: its writers may still dial them."""
        for _ in range(OPEN_ATTEMPTS):
            before = _listening_ports()
            agent = self._make_agent()
            ports = _listening_ports() - before
            if ports.isdisjoint(self._ports):
                self._ports.extend(ports)
                self.agent = agent
                return
            agent.close()
        raise TransportError(f"{self.name}: every new agent listens on the port of a former one; widen its port range")

    def _export(self, regions: Sequence[Region], generation: int = 0) -> Body:
        self.agent.register([*regions, self.scratch])
        common = {"node": self.node, "epoch": self.epoch, "generation": generation, "scratch": self.scratch.address}
        body = self.agent.describe(regions, **common)
        self._agents[generation], self._descriptors[generation] = self.agent, encode(self.name, body)
        if not generation:
            self.can_fence = self._fence_holds(regions)
            self.on_device = np.array([region.kind == "cuda" for region in regions])
            if not self.on_device.any() or index_of(regions) is not None:  # gathering on a GPU needs the tensors
                self.bounces = Bounces(regions, lambda region: self.agent.register([region]))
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
                self.agent = former
            raise

    def close_generation(self, generation: int) -> None:
        """Destroy the agent of a generation. Blocks until nothing can be written through it any more."""
        self._agents[generation].close()
        del self._agents[generation], self._descriptors[generation]

    # -- the writer

    def generations_closed(self, node: str, epoch: int, below: int) -> None:
        """An owner has closed its generations below this one. All writes through them have drained."""
        known = self._instances.get((node, epoch), {})
        for descriptor in [each for each, peer in known.items() if peer.generation < below]:
            self._ended.append(known.pop(descriptor))
        for peer in self._ended:
            if (peer.body.node, peer.body.epoch) == (node, epoch) and peer.generation < below:
                peer.write_off(f"{node} has fenced the write")
        self._ended = [peer for peer in self._ended if not peer.join(0)]

    def _shut(self) -> None:
        for agent in self._agents.values():
            agent.close()


def _listening_ports() -> set[int]:
    """The TCP ports on which this process listens. The engines do not report theirs."""
    own, ports = set(), set()
    for path in Path("/proc/self/fd").iterdir():
        with contextlib.suppress(OSError):
            own.add(path.readlink().name)
    for table in ("tcp", "tcp6"):
        with contextlib.suppress(OSError):
            for row in map(str.split, Path("/proc/self/net", table).read_text(encoding="ascii").splitlines()[1:]):
                if row[3] == _LISTEN and f"socket:[{row[9]}]" in own:
                    ports.add(int(row[1].rpartition(":")[2], 16))
    return ports
