"""Moves the bytes between this process and one agent of a peer, by writes or by reads.

A part takes several waits: for a staging buffer, for a GPU kernel, and for the library. So each
part is a generator (``_move``) that yields where it would wait, and each poll resumes it.

A connection that has been idle or broken is tested with one small transfer before pages move. So a
dead connection is replaced without failing a request, and an unreachable peer holds no pages. No
call that waits for one peer may hold a lock of the agent, which all peers share.
"""

from __future__ import annotations

import contextlib
import math
import time
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from itertools import islice
from typing import Final, Protocol

from kvpoll.runtime.system import clock
from kvpoll.runtime.transports.agents.agent import Agent, AgentDescriptor
from kvpoll.runtime.transports.agents.engine import LibraryPeer
from kvpoll.runtime.transports.agents.owner_check import RECENT_S, OwnerCheck
from kvpoll.runtime.transports.agents.renewal import Renewal
from kvpoll.runtime.transports.capabilities import Liveness
from kvpoll.runtime.transports.gpu.bounce import STUCK_S, Bounce, Bounces
from kvpoll.runtime.transports.interface import Region, Tag, one_line
from kvpoll.runtime.transports.plans.compact import Grid
from kvpoll.runtime.transports.plans.parts import Cutter, Part
from kvpoll.runtime.transports.plans.plan import Plan
from kvpoll.runtime.transports.plans.ranges import Space
from kvpoll.runtime.transports.writing.posting import PostedWrites, Write
from kvpoll.runtime.transports.writing.writer_thread import Broken, Refused, pause_s
from kvpoll.spec.trace import engine_of

SCRATCH_BYTES: Final = 128
"""Bytes that a connection test reads. Over mlx5, UCX cannot read 64 or fewer from a GPU."""

TEST_WRITE_BYTES: Final = 64
"""Bytes that a connection test writes."""

IDLE_S: Final = 0.5
"""Time without an answer after which a connection is tested before its next use."""

TEST_LIMIT_S: Final = 30.0
"""Time after which a connection test starts no further attempt."""

TEST_ATTEMPTS: Final = 3
"""Number of errors after which a connection test fails."""

FRESH_AFTER_S: Final = 5.0
"""Time after which an unanswered test moves to a new connection; twice as long at first.

On the old connection, the pauses between TCP's retries would grow to minutes. A part of a failed
write gives its connection up after the same time (``_may_block_others``).
"""

LOST_AFTER_S: Final = 60.0
"""Silence after which a part counts as broken. NIXL itself would wait without a limit."""

PART_S: Final = 0.05
"""Target duration of a part. Short parts cost more GIL time, and long ones delay an abort."""

BUFFER_WAIT_S: Final = STUCK_S + 0.1
"""Time since any peer last got a staging buffer, after which a waiting part goes unstaged.

Sick peers then hold all buffers.
"""


class Unanswered(Refused):
    """A test of a connection has ended with neither an answer nor an error."""


class AgentSource(Protocol):
    """What a peer uses of its transport. ``generations.AgentTransport`` explains the members."""

    name: str
    space: Space
    depth: int
    part_ranges: int
    part_bytes: int
    growth_max: int
    mixes_memory: bool
    keeps_connections: bool
    reconnects: bool
    liveness: Liveness | None
    read_advice: str
    scratch: Region
    read_scratch: Region
    bounces: Bounces | None
    renewal: Renewal[Agent] | None

    @property
    def agent(self) -> Agent: ...
    def take_agent(self) -> Agent: ...
    def give_back(self, agent: Agent) -> None: ...
    def mismatch(self, body: AgentDescriptor) -> str: ...


@dataclass(eq=False)
class Ticket:
    """A part in flight.

    * connection: the number of the connection on which it began.
    * write: None for a connection test or a read of samples.
    * steps: moves the part, and yields whenever it would have to wait.
    * bounce: its staging buffer, if it has one.
    """

    agent: Agent
    connection: int
    write: Write | None
    steps: Iterator[None] = field(init=False)
    bounce: Bounce | None = None
    begun_s: float = field(default_factory=clock.wall_s)


class AgentPeer(LibraryPeer[Part, Ticket]):
    """Writes to one agent of a peer, or reads from it.

    reader: the agent that reads from the peer. Without one, the transport's current agent writes.
    on_progress: called for each part that has landed.
    open_tests: the tests and samples that were given to the library and have not landed. They have
        no hold, but may move bytes until the agent is destroyed.
    """

    transport: AgentSource
    test_limit_s = math.inf

    def __init__(
        self,
        transport: AgentSource,
        body: AgentDescriptor,
        writes: PostedWrites,
        reader: Agent | None = None,
    ) -> None:
        super().__init__(transport, body, writes)
        self.generation = body.generation
        self._reader = reader
        self.on_progress: Callable[[], None] = lambda: None
        self._cut = self._parts_of
        self._growth = 1  # The factor by which parts may exceed the transport's limits.
        self._peer_engine = (engine_of(body.node), body.epoch)
        self._tickets: set[Ticket] = set()
        self._last_agent: Agent | None = None
        self.open_tests = 0
        self._connection_number = 0
        self._answered_s = -IDLE_S
        self._is_silent = False  # The last test has ended without an answer.
        self._owner_check: OwnerCheck | None = None
        if reader is None and transport.liveness is not None:
            self._owner_check = OwnerCheck(transport.liveness, body.node, body.epoch)
        self._checked_connection = -1  # The last one that is known to lead to the owner.

    def connect(self) -> None:
        """Test the connection if it is new or has been idle."""
        if self._owner_check is not None and self.transport.reconnects:
            self._owner_check.refresh()  # Its answer then comes during the test.
        has_new_agent = self._last_agent is not (self._reader or self.transport.agent)
        is_due = has_new_agent or clock.wall_s() > self._answered_s + IDLE_S
        can_test = self._reader is not None or self.body.scratch != 0
        if is_due and can_test:
            is_in_use = any(flight.write.is_pending for flight in self._in_flight)
            if not is_in_use:
                self._test_connection()

    def begin(self, part: Part, tag: Tag) -> Ticket:
        """Start a part."""
        return self._start(part, self._current)

    def landed(self, ticket: Ticket) -> bool:
        """Advance a part, and return whether it is complete. Raises Refused or Broken."""
        # The generator yields None while it waits, so True means that it is exhausted.
        return bool(next(ticket.steps, True))

    def close(self) -> None:
        """Release the connection and the buffers."""
        is_abandoned = bool(self._tickets) or self._is_silent
        for ticket in list(self._tickets):
            self._give_back(ticket)
        with contextlib.suppress(Exception):  # The transport may have closed.
            agent = self._reader or self.transport.agent
            agent.disconnect(self.body)
        last_agent = self._last_agent
        self._last_agent = None
        renewal = self.transport.renewal
        # What the agent cannot release comes back only when the agent is replaced.
        has_leftovers = is_abandoned or self.transport.keeps_connections
        if has_leftovers and last_agent is not None and renewal is not None:
            renewal.note_leftovers(last_agent)

    def _step(self) -> None:
        """Start as many parts of a write as may be in flight, and only then poll.

        Each poll releases the GIL, and getting it back from a busy engine takes milliseconds.
        """
        while self._end_reason is None and self._advance_queue():
            if self._current is None:
                self._poll_parts()
                return
        super()._step()

    # -- the size of parts

    def _parts_of(self, plan: Plan) -> Iterator[Part]:
        transport = self.transport
        cutter = Cutter(
            own=transport.space,
            theirs=self.space,
            is_read=self._reader is not None,
            can_stage=transport.bounces is not None,
            ranges_max=transport.part_ranges * self._growth,
            bytes_max=transport.part_bytes * self._growth,
        )
        return _with_rider(cutter.parts(plan)) if transport.mixes_memory else cutter.parts(plan)

    def _adapt_part_size(self, part: Part, took_s: float) -> None:
        """Fit the parts of later writes to the speed of this part."""
        transport = self.transport
        was_slow = took_s > 2 * PART_S
        if not was_slow and self._growth >= transport.growth_max:
            return
        share_of_ranges = len(part.nbytes) / transport.part_ranges
        share_of_bytes = sum(part.nbytes.tolist()) / transport.part_bytes
        relative_size = len(part.own.rows) * max(share_of_ranges, share_of_bytes)
        fitting = int(min(transport.growth_max, relative_size * PART_S / max(took_s, 1e-6)))
        # Latency makes every short part look inefficient, so only a slow part may lower the size.
        self._growth = max(fitting, 1 if was_slow else self._growth)

    # -- one part

    def _start(self, part: Part, write: Write | None) -> Ticket:
        agent = self._reader or self.transport.take_agent()
        self._last_agent = agent
        ticket = Ticket(agent=agent, connection=self._connection_number, write=write)
        ticket.steps = self._move(part, ticket)
        self._tickets.add(ticket)
        self.landed(ticket)  # This runs the steps up to their first wait.
        return ticket

    def _move(self, part: Part, ticket: Ticket) -> Iterator[None]:
        """Move a part, and then release its buffer and its agent."""
        try:
            if part.staging is None:
                yield from self._transfer(part, ticket)
            else:
                yield from self._transfer_staged(part, ticket)
        except Exception as error:
            # A broken read may still fill its buffer, so it keeps it until ``close``. A broken
            # write's buffer can be reused: what is still sent from it goes to a failed request.
            reads_into_buffer = self._reader is not None and ticket.bounce is not None
            if not reads_into_buffer or isinstance(error, Refused):
                self._give_back(ticket)
            raise
        self._give_back(ticket)

    def _transfer_staged(self, part: Part, ticket: Ticket) -> Iterator[None]:
        """Gather into a buffer and write that, or read into a buffer and scatter that."""
        bounces = self.transport.bounces
        assert part.staging is not None and part.unstaged is not None and bounces is not None
        with _errors_as_refusals():
            bounce = bounces.take(self._peer_engine)
            while bounce is None and clock.wall_s() < bounces.taken_s + BUFFER_WAIT_S:
                yield
                bounce = bounces.take(self._peer_engine)
            ticket.bounce = bounce
            if bounce is not None:
                register_buffer(ticket.agent, bounce)  # It knows all but the spare ones.
        if bounce is None:
            for each in part.unstaged:
                yield from self._transfer(each, ticket)
            return
        if self._reader is None:
            yield from _copy(bounce, part.staging, scatters=False)
        in_buffer = part.own._replace(rows=part.own.rows + bounce.region.address)
        yield from self._transfer(Part(in_buffer, part.theirs, part.nbytes), ticket)
        if self._reader is not None:
            yield from _copy(bounce, part.staging, scatters=True)

    def _transfer(self, part: Part, ticket: Ticket) -> Iterator[None]:
        """Move a part as soon as that is safe. Raises Refused or Broken."""
        # The test of a connection that may lead to a successor by now must not write.
        is_harmless_test = ticket.write is None and self.transport.reconnects
        is_read = self._reader is not None or is_harmless_test
        while ticket.agent.is_wanted_by_others(self.body):
            _refuse_aborted(ticket)
            yield
        if not is_read:
            yield from self._check_owner(ticket)
        yield from self._hand_to_library(part, ticket, is_read)

    def _check_owner(self, ticket: Ticket) -> Iterator[None]:
        """Yield until a write would reach the owner, and no successor (``owner_check.py``)."""
        check = self._owner_check
        if check is None:
            return
        if self.transport.reconnects:
            yield from self._while_wanted(check.wait(RECENT_S), ticket)
            return
        while ticket.agent.connection(self.body) != self._checked_connection:
            yield from self._hand_to_library(self._scratch_part(nbytes=0), ticket, is_read=False)
            connection = ticket.agent.connection(self.body)
            yield from self._while_wanted(check.wait(age_max_s=0), ticket)
            if connection:
                self._checked_connection = connection

    def _while_wanted(self, waits: Iterator[None], ticket: Ticket) -> Iterator[None]:
        """Go through a wait during which a part moves nothing. Raises Refused."""
        for _ in waits:
            _refuse_aborted(ticket)
            if clock.wall_s() > max(ticket.begun_s, self._heard_s) + LOST_AFTER_S:
                raise Refused(f"{self._owner} has not answered for {LOST_AFTER_S:g} s")
            yield

    def _hand_to_library(self, part: Part, ticket: Ticket, is_read: bool) -> Iterator[None]:
        """Start a part, and yield until it has landed. Raises Refused or Broken."""
        agent = ticket.agent
        write = ticket.write
        _refuse_aborted(ticket)
        # The read of a single sample counts as a connection test too.
        is_test = write is None and len(part.nbytes) == 1
        if write is None:
            self.open_tests += 1
        try:
            library_ticket = agent.start(self.body, part, is_read, is_test)
            blocks_since_s = clock.wall_s()
            while not agent.landed(library_ticket):
                silent_s = clock.wall_s() - max(ticket.begun_s, self._heard_s)
                if silent_s > LOST_AFTER_S:
                    raise Broken(f"{self._owner} has not answered for {LOST_AFTER_S:g} s")
                renewal = self.transport.renewal
                has_failed = write is not None and not write.is_pending
                if has_failed and renewal and renewal.is_held_up(agent, silent_s):
                    raise Broken(
                        f"{self._owner} has not answered, "
                        "and other writes wait for the end of this agent"
                    )
                if not (has_failed and self._may_block_others()):
                    blocks_since_s = clock.wall_s()
                elif min(silent_s, clock.wall_s() - blocks_since_s) > FRESH_AFTER_S:
                    raise Broken(f"{self._owner} runs, and its connection moves nothing")
                yield
        except Exception as error:
            renewal = self.transport.renewal
            may_still_move = not isinstance(error, Refused)
            if may_still_move and renewal is not None and write is not None:
                renewal.note_broken(agent, self, write)
            # A failed UCX endpoint stays failed, and would fail every later part too.
            self._disconnect(ticket)
            raise
        self._answered_s = clock.wall_s()
        self._is_silent = False
        if write is None:
            self.open_tests -= 1
        else:
            self._heard_s = self._answered_s
            self._adapt_part_size(part, self._answered_s - ticket.begun_s)
            self.on_progress()

    def _may_block_others(self) -> bool:
        """Return whether only failed writes use the connection, and its owner runs.

        Such a connection, if it stays silent, would hold up every later write. That to a paused
        owner is kept: its parts will settle, whereas broken ones need a fence.
        """
        is_in_use = any(ticket.write and ticket.write.is_pending for ticket in self._tickets)
        return not is_in_use and self._owner_check is not None and self._owner_check.is_running()

    def _disconnect(self, ticket: Ticket) -> None:
        """Drop a part's connection, unless the failure of another part has already replaced it."""
        if ticket.connection == self._connection_number:
            self._connection_number += 1
            self._answered_s = -IDLE_S
            self._growth = 1
            self._disconnected()
            ticket.agent.disconnect(self.body)

    def _disconnected(self) -> None:
        """For subclasses: the next part will go through a new connection."""

    def _give_back(self, ticket: Ticket) -> None:
        """Release a part's buffer and agent, once."""
        if ticket in self._tickets:
            self._tickets.remove(ticket)
            if ticket.bounce is not None:
                ticket.bounce.give_back()
            self.transport.give_back(ticket.agent)

    # -- the test of a connection

    def _test_connection(self) -> None:
        """Move a few bytes, and wait for them. Raises Refused, since no page has been touched."""
        limit_s = min(TEST_LIMIT_S, self.test_limit_s)
        part = self._test_part()
        until_s = clock.wall_s() + limit_s
        errors = 0
        why = f"no answer within {limit_s:g} s"
        while errors < TEST_ATTEMPTS and clock.wall_s() < until_s:
            if not self._is_wanted():
                return
            try:
                if self._await_answer(self._start(part, None)):
                    return
            except (Broken, Refused) as error:
                why = one_line(error)
                errors += 1
        if self._reader is not None:
            kind = Refused if errors else Unanswered
            raise kind(f"{self._owner} cannot be read ({why}){self.transport.read_advice}")
        raise Refused(f"{self._owner} cannot be reached: {why}{self.transport.mismatch(self.body)}")

    def _test_part(self) -> Part:
        """Return a transfer with the owner's scratch memory, or a read of prefill's first bytes.

        The latter uses no host memory beside a GPU, because NVLink would not reach that.
        """
        if self._reader is None:
            return self._scratch_part(TEST_WRITE_BYTES)
        scratch = self.transport.read_scratch
        address, region_bytes = self.body.regions[0]
        return Part.single(
            own=(scratch.address, scratch.kind == "cuda"),
            theirs=(address, bool(self.space.on_device[0])),
            nbytes=min(region_bytes, SCRATCH_BYTES),
        )

    def _scratch_part(self, nbytes: int) -> Part:
        return Part.single(
            own=(self.transport.scratch.address, False),
            theirs=(self.body.scratch, False),
            nbytes=nbytes,
        )

    def _await_answer(self, ticket: Ticket) -> bool:
        """Wait for a test, and return whether it has landed. Raises Refused or Broken."""
        # The test's start may have included that of an agent, which is no silence of the peer.
        until_s = clock.wall_s() + FRESH_AFTER_S * (1 if self._is_silent else 2)
        try:
            while not self.landed(ticket):
                # The thread's hold would keep that write's pages for as long as the test waits.
                holds_failed_write = self._current is not None and not self._current.is_pending
                if clock.wall_s() > until_s or self._end_reason is not None or holds_failed_write:
                    self._is_silent = True
                    # Parts of failed writes can settle only while their connection exists.
                    if not self._in_flight:
                        self._disconnect(ticket)
                    return False
                self._poll_parts()
                time.sleep(pause_s(ticket.begun_s))
            return True
        finally:
            self._give_back(ticket)

    def _is_wanted(self) -> bool:
        waiting = [self._current] if self._current is not None else self._queue.copy()
        return self._end_reason is None and any(write.is_pending for write in waiting)


def register_buffer(agent: Agent, bounce: Bounce) -> None:
    """Register a staging buffer with an agent, once. Raises TransportError."""
    if agent not in bounce.known_to:
        agent.register([bounce.region])
        bounce.known_to.add(agent)


def _with_rider(parts: Iterator[Part]) -> Iterator[Part]:
    """Let a last part of one range ride with the part before it.

    That is usually the aux row, which would otherwise cost a round trip of its own.
    """
    pending = deque(islice(parts, 2))
    for part in parts:
        yield pending.popleft()
        pending.append(part)
    if len(pending) == 2:
        before, last = pending
        if before.staging is last.staging is None and len(last.nbytes) == len(last.own.rows) == 1:
            pending = deque([before._replace(rider=last)])
    yield from pending


def _refuse_aborted(ticket: Ticket) -> None:
    if ticket.write is not None and not ticket.write.is_pending:
        raise Refused("it has been aborted")


def _copy(bounce: Bounce, staging: Grid, scatters: bool) -> Iterator[None]:
    """Gather slices into a staging buffer or scatter them from it, and yield until that ends."""
    with _errors_as_refusals():
        has_ended = bounce.start_staging(staging, scatters)
        while not has_ended():
            yield


@contextlib.contextmanager
def _errors_as_refusals() -> Iterator[None]:
    """Turn an error of the GPU or of a buffer's registration into Refused: nothing moves then."""
    try:
        yield
    except Exception as error:
        raise Refused(f"the ranges cannot be staged: {one_line(error)}") from None
