"""Moves the bytes between this process and one agent of a peer, by writes or by reads of NIXL or
Mooncake.

A connection that has been idle or broken is tested with one small transfer before pages move. So a
dead connection is replaced without failing a request, and an unreachable peer holds no pages. No
call that waits for one peer may hold a lock of the agent, which all peers share.
"""

from __future__ import annotations

import contextlib
import math
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, Protocol

import numpy as np

from kvpoll.runtime.system import clock
from kvpoll.runtime.transports.agents.engine import EnginePeer
from kvpoll.runtime.transports.gpu.bounce import STUCK_S, Bounce
from kvpoll.runtime.transports.interface import Region, Tag
from kvpoll.runtime.transports.plans.compact import Staging
from kvpoll.runtime.transports.plans.page_parts import Memory, page_parts
from kvpoll.runtime.transports.plans.parts import Cutter, Part
from kvpoll.runtime.transports.plans.ranges import Planned
from kvpoll.runtime.transports.plans.whole import WholePlan
from kvpoll.runtime.transports.writing.posting import Body, PostedWrites, Write, one_line
from kvpoll.runtime.transports.writing.writer_thread import Broken, Refused, pause_s
from kvpoll.statemachine.ranks.host import engine_of

SCRATCH_BYTES: Final = 128
TEST_WRITE_BYTES: Final = 64
"""A test reads more than the 64 bytes that UCX cannot read from a GPU over mlx5. It writes what
0.3.0 has room for.
"""

IDLE_S: Final = 0.5
TEST_LIMIT_S: Final = 30.0
TEST_ATTEMPTS: Final = 3
"""A test is given up after this many errors, or after the limit."""

FRESH_AFTER_S: Final = 5.0
"""A test without an answer starts again on a new connection, since the pauses of TCP's retries grow
to minutes. The first one after an answer gets twice as long.
"""

LOST_AFTER_S: Final = 60.0
"""A part counts as broken off when the owner has been silent this long. NIXL itself would wait
without a limit.
"""

PART_S: Final = 0.05
"""On a fast link, parts grow until one takes this long. Each costs the GIL, but an abort waits for
the running one.
"""

BUFFER_WAIT_S: Final = STUCK_S + 0.1
"""If no staging buffer has become free for this long, sick peers hold them all, and parts go
without one.
"""


class Unanswered(Refused):
    """A test of a connection has ended with neither an answer nor an error."""


class Agent(Protocol):
    """One instance of an engine. ``body`` is a peer's descriptor. Safe to use from
    several threads.
    """

    def register(self, regions: Sequence[Region]) -> None:
        """Register more memory. Raises TransportError."""

    def describe(self, regions: Sequence[Region], **common: Any) -> Body:
        """The descriptor, with these fields of every descriptor."""

    def start(self, body: Any, part: Part, is_read: bool, is_test: bool = False) -> Any:
        """Start to write or read a part. A test of the connection must not block. Raises Refused or
        Broken.
        """

    def progress(self) -> None:
        """Serve the peers' reads, where the engine has no thread for that."""

    def landed(self, ticket: Any) -> bool:
        """Are all its bytes placed? Raises Broken."""

    def keep_mapped(self, body: Any) -> None:
        """Keep a peer's GPU memory mapped until ``disconnect``, where each transfer would otherwise
        map it again.

        Call it after a transfer has completed. Raises TransportError, once for a connection.
        """

    def disconnect(self, body: Any) -> None:
        """Drop the connection to an owner; the next write makes a new one."""

    def close(self) -> None:
        """Destroy it. When this returns, nothing can be written through it."""


@dataclass(eq=False)
class _Ticket:
    """A part in flight: its agent and connection, its write (a test has none), and its staging
    buffer.

    steps: moves the part, and yields whenever it would have to wait.
    """

    agent: Agent
    connection: int
    write: Write | None
    steps: Iterator[None] = field(init=False)
    bounce: Bounce | None = None
    begun_s: float = field(default_factory=clock.wall_s)


class AgentPeer(EnginePeer):
    """One agent of a peer. ``transport`` is an ``AgentTransport``.

    reader: the agent that reads from the peer; without one, the transport's current agent writes to
    it. on_progress: is called for each part that has landed.
    """

    test_limit_s = math.inf

    def __init__(
        self, transport: Any, body: Any, writes: PostedWrites, reader: Agent | None = None
    ) -> None:
        super().__init__(transport, body, writes)
        self.generation, self._reader = body.generation, reader
        self.on_progress: Callable[[], None] = lambda: None
        self._on_device = np.full(len(body.regions), getattr(body, "kind", "host") == "cuda")
        self._on_device &= ~np.isin(np.arange(len(body.regions)), getattr(body, "on_host", ()))
        self._connection, self._engine = 0, (engine_of(body.node), body.epoch)
        self._answered_s = -IDLE_S
        self._tickets: set[_Ticket] = set()
        self._agent: Agent | None = None
        self._is_silent = False
        self._cut = self._parts_of
        self._memories = (
            Memory(transport.space, transport.on_device),
            Memory(self.space, self._on_device),
        )
        self._growth = 1

    def connect(self) -> None:
        """Test the connection if that is due."""
        is_new = self._agent is not (self._reader or self.transport.agent)
        is_due = (is_new or clock.wall_s() > self._answered_s + IDLE_S) and (
            self._reader or self.body.scratch
        )
        if is_due and not any(flight.write.is_pending for flight in self._flying):
            self._test()

    def begin(self, part: Part, tag: Tag) -> _Ticket:
        """Start a part."""
        return self._start(part, self._current)

    def landed(self, ticket: _Ticket) -> bool:
        """Advance a part, and return whether it is complete. Raises Refused or Broken."""
        return bool(next(ticket.steps, True))

    def close(self) -> None:
        """Release the connection and the buffers. What the agent cannot release comes back when it
        is replaced.
        """
        is_abandoned = bool(self._tickets) or self._is_silent
        for ticket in list(self._tickets):
            self._give_back(ticket)
        with contextlib.suppress(Exception):  # the transport may have closed
            (self._reader or self.transport.agent).disconnect(self.body)
        used, self._agent, renewal = self._agent, None, self.transport.renewal
        if (
            used is not None
            and renewal is not None
            and (is_abandoned or self.transport.keeps_connections)
        ):
            renewal.has_leftovers(used)

    def _parts_of(self, plan: Planned) -> Iterator[Part]:
        own = self.transport
        limits = own.part_ranges * self._growth, own.part_bytes * self._growth
        parts = page_parts(plan, *self._memories, *limits) if isinstance(plan, WholePlan) else None
        if parts is None:
            how = self._reader is not None, own.bounces is not None
            return Cutter(own.on_device, self._on_device, *how, *limits).parts(plan)
        if (
            own.mixes_memory
            and len(parts) > 1
            and len(parts[-1].nbytes) == len(parts[-1].own.rows) == 1
        ):
            parts[-2:] = [parts[-2]._replace(rider=parts[-1])]
        return iter(parts)

    def _adapt(self, part: Part, took_s: float) -> None:
        """Fit the size of further parts to the speed of this one. A short part that is quick says
        little.
        """
        own, planes = self.transport, len(part.own.rows)
        if took_s > 2 * PART_S or self._growth < own.growth_max:
            size = planes * max(
                len(part.nbytes) / own.part_ranges, sum(part.nbytes.tolist()) / own.part_bytes
            )
            fitting = int(min(own.growth_max, size * PART_S / max(took_s, 1e-6)))
            self._growth = max(fitting, 1 if took_s > 2 * PART_S else self._growth)

    def _step(self) -> None:
        """Start as much of a write as may be in flight before any of it is polled, since a poll
        releases the GIL.
        """
        while self._gone is None and self._begin_next():
            if self._current is None:
                self._look()
                return
        super()._step()

    # -- one part

    def _start(self, part: Part, write: Write | None) -> _Ticket:
        agent = self._agent = self._reader or self.transport.take_agent()
        ticket = _Ticket(agent, self._connection, write)
        ticket.steps = self._move(part, ticket)
        self._tickets.add(ticket)
        self.landed(ticket)
        return ticket

    def _move(self, part: Part, ticket: _Ticket) -> Iterator[None]:
        """A broken write's buffer is reused at once: what is still read from it goes to a request
        that has failed.

        A broken read may still fill its buffer, and keeps it until ``close``.
        """
        try:
            yield from (
                self._transfer(part, ticket) if part.staging is None else self._staged(part, ticket)
            )
        except Exception as error:
            if self._reader is None or ticket.bounce is None or isinstance(error, Refused):
                self._give_back(ticket)
            raise
        self._give_back(ticket)

    def _staged(self, part: Part, ticket: _Ticket) -> Iterator[None]:
        assert part.staging is not None and part.unstaged is not None
        bounces = self.transport.bounces
        with _refusing():
            while (
                bounce := bounces.take(self._engine)
            ) is None and clock.wall_s() < bounces.taken_s + BUFFER_WAIT_S:
                yield
            ticket.bounce = bounce
            if bounce is not None and ticket.agent not in bounce.known_to:
                ticket.agent.register([bounce.region])
                bounce.known_to.add(ticket.agent)
        if bounce is None:
            for each in part.unstaged:
                yield from self._transfer(each, ticket)
            return
        if self._reader is None:
            yield from _copy(bounce, part.staging, scatters=False)
        own = part.own._replace(rows=part.own.rows + bounce.region.address)
        yield from self._transfer(Part(own, part.theirs, part.nbytes), ticket)
        if self._reader is not None:
            yield from _copy(bounce, part.staging, scatters=True)

    def _transfer(self, part: Part, ticket: _Ticket) -> Iterator[None]:
        """After an error the connection is replaced: a failed UCX endpoint stays failed."""
        agent, write = ticket.agent, ticket.write
        if write is not None and not write.is_pending:
            raise Refused("it has been aborted")
        try:
            inner = agent.start(
                self.body, part, self._reader is not None, write is None and len(part.nbytes) == 1
            )
            while not agent.landed(inner):
                silent_s, renewal = (
                    clock.wall_s() - max(ticket.begun_s, self._heard_s),
                    self.transport.renewal,
                )
                if silent_s > LOST_AFTER_S:
                    raise Broken(f"{self._owner} has not answered for {LOST_AFTER_S:g} s")
                if (
                    write is not None
                    and not write.is_pending
                    and renewal
                    and renewal.is_held_up(agent, silent_s)
                ):
                    raise Broken(
                        f"{self._owner} has not answered, "
                        "and other writes wait for the end of this agent"
                    )
                yield
        except Exception as error:
            if (
                self.transport.renewal is not None
                and write is not None
                and not isinstance(error, Refused)
            ):
                self.transport.renewal.broke(agent, self, write)
            self._disconnect(ticket)
            raise
        self._answered_s, self._is_silent = clock.wall_s(), False
        if write is not None:
            self._heard_s = self._answered_s
            self._adapt(part, self._answered_s - ticket.begun_s)
            self.on_progress()

    def _disconnect(self, ticket: _Ticket) -> None:
        if ticket.connection == self._connection:
            self._connection, self._answered_s = self._connection + 1, -IDLE_S
            self._growth = 1
            self._disconnected()
            ticket.agent.disconnect(self.body)

    def _disconnected(self) -> None:
        """For subclasses: the next part will go through a new connection."""

    def _give_back(self, ticket: _Ticket) -> None:
        """Release a part's buffer and agent, once."""
        if ticket in self._tickets:
            self._tickets.remove(ticket)
            if ticket.bounce is not None:
                ticket.bounce.give_back()
            self.transport.give_back(ticket.agent)

    # -- the test of a connection

    def _test_part(self) -> Part:
        """A write to the peer's scratch memory, or a read of its first bytes, which needs no host
        memory.
        """
        if self._reader is None:
            return Part.single(
                (self.transport.scratch.address, False),
                (self.body.scratch, False),
                TEST_WRITE_BYTES,
            )
        own, (address, nbytes) = self.transport.read_scratch, self.body.regions[0]
        theirs = address, bool(self._on_device[0])
        return Part.single((own.address, own.kind == "cuda"), theirs, min(nbytes, SCRATCH_BYTES))

    def _test(self) -> None:
        """Move a few bytes, and wait. Raises Refused: no byte of a page has moved."""
        limit_s = min(TEST_LIMIT_S, self.test_limit_s)
        part, until_s, errors = self._test_part(), clock.wall_s() + limit_s, 0
        why = f"no answer within {limit_s:g} s"
        while errors < TEST_ATTEMPTS and clock.wall_s() < until_s:
            if not self._is_wanted():
                return
            try:
                if self._is_answered(self._start(part, None)):
                    return
            except (Broken, Refused) as error:
                why, errors = one_line(error), errors + 1
        if self._reader is not None:
            kind = Refused if errors else Unanswered
            raise kind(f"{self._owner} cannot be read ({why}){self.transport.read_advice}")
        raise Refused(f"{self._owner} cannot be reached: {why}")

    def _is_answered(self, ticket: _Ticket) -> bool:
        """Wait for a test. A connection is kept while parts of failed writes may still land through
        it.
        """
        until_s = ticket.begun_s + FRESH_AFTER_S * (1 if self._is_silent else 2)
        try:
            while not self.landed(ticket):
                is_holding = self._current is not None and not self._current.is_pending
                if clock.wall_s() > until_s or self._gone is not None or is_holding:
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


def _copy(bounce: Bounce, staging: Staging, scatters: bool) -> Iterator[None]:
    with _refusing():
        has_ended = bounce.start_staging(staging, scatters)
        while not has_ended():
            yield


@contextlib.contextmanager
def _refusing() -> Iterator[None]:
    """After an error of the device, or of registering a buffer, nothing moves."""
    try:
        yield
    except Exception as error:
        raise Refused(f"the ranges cannot be staged: {one_line(error)}") from None
