"""Prefill's side of the read path: it offers its pages over tcp, and ``reads.py`` reads them.

An offer is a frame of ``tcp/wire.py`` that holds a compact plan instead of bytes. The write is
done when decode has answered that its read has completed. A failed offer has settled at once,
because what a late read fetches is never committed (docs/decisions/0017-fences.md). Beside GPU
memory, ranges of host memory such as aux rows travel in ordinary frames, so the library needs to
reach only the pages. So does whatever decode cannot read (``checking_peer.py``). Many short pieces
are offered from a buffer (``packing.py``).
"""

from __future__ import annotations

import socket
import sys
from collections import deque
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any, Final

import numpy as np

from kvpoll.runtime.system import clock
from kvpoll.runtime.system.decoding import decodable
from kvpoll.runtime.transports.agents.agent import Agent
from kvpoll.runtime.transports.agents.generations import AgentTransport
from kvpoll.runtime.transports.gpu.bounce import Bounce
from kvpoll.runtime.transports.interface import Copies, Tag, one_line
from kvpoll.runtime.transports.plans.compact import (
    NO_RANGES,
    UNLIMITED,
    CompactCopies,
    Grid,
    PackedGrid,
    pack_grid,
    unpack_grid,
)
from kvpoll.runtime.transports.plans.plan import Plan
from kvpoll.runtime.transports.reading import samples
from kvpoll.runtime.transports.reading.packing import Packer
from kvpoll.runtime.transports.reading.samples import Samples
from kvpoll.runtime.transports.tcp import wire
from kvpoll.runtime.transports.tcp.payload import Payload
from kvpoll.runtime.transports.tcp.transport import TcpPeer
from kvpoll.runtime.transports.writing.descriptors import Hello
from kvpoll.runtime.transports.writing.posting import Write
from kvpoll.runtime.transports.writing.writer_thread import Refused
from kvpoll.spec.vocabulary import Incarnation
from kvpoll.statemachine.decode.path_checks import next_step

ITEMS_MAX: Final = 1 << 14
"""The most pages or listed ranges in one offer."""

BUFFERS_MAX: Final = 2
"""Most buffers that one peer holds: one is filled while the other is read."""

UNPACKED_S: Final = 1.0
UNPACKED_MAX_S: Final = 600.0
"""A peer that has not read a buffer may still reach the pages. It is offered only those for a
while, which doubles between these limits.
"""

PROGRESS_S: Final = 0.001
"""Interval at which an agent without a progress thread is driven while it has offers."""

LATE_READS_S: Final = 10.0
"""How long it is still driven after an offer has failed, so that decode's read can settle."""


@decodable
class Invitation(wire.Descriptor):
    """Where a decode rank takes offers.

    * proves: it checks a path, and reads. Otherwise prefill sends the bytes.
    * takes_packed: a buffer that it cannot read would fail no request.
    """

    proves: bool = False
    takes_packed: bool = False


@decodable
class Offer(wire.Frame, frozen=True):
    """Ranges and grids for decode to read. With neither source nor grids, it is an ordinary frame.

    agent: the descriptor of the agent to read from; empty if it is that of the last offer.
    samples: bytes by which decode can check the path.
    """

    grids: tuple[PackedGrid, ...] = ()
    agent: bytes = b""
    samples: Samples | None = None

    def copies(self) -> CompactCopies:
        """The offered ranges. Raises ValueError for a malformed plan."""
        grids = [unpack_grid(each) for each in self.grids]
        if not all(grid.is_well_formed for grid in grids):
            raise ValueError("a grid of the offer is malformed")
        listed = (
            np.frombuffer(column, np.int64) for column in (self.source, self.target, self.nbytes)
        )
        return CompactCopies(grids, Copies(*listed))


class SendingPeer(TcpPeer):
    """A decode rank that has asked for the bytes in tcp's frames, and the base of ``OfferPeer``."""

    # No fence of decode ends this connection, so its generation is never among the closed ones.
    generation = sys.maxsize

    def __init__(self, transport: AgentTransport, body: Invitation, hello: Hello) -> None:
        super().__init__(body, hello, transport.pinned, transport.writes)
        self._transport = transport
        self.body = body

    def submit(self, write: Write) -> None:
        write.is_offer = True
        super().submit(write)


@dataclass
class _Offered:
    """A window that is offered.

    * may_pack: it goes through a buffer, if one is free.
    * packed: the grid that is offered in its place, once it has been gathered.
    * is_sampled: decode has been sent a sample of its buffer.
    """

    window: Plan
    may_pack: bool = False
    buffer: Bounce | None = None
    packed: Grid | None = None
    is_sampled: bool = False

    @property
    def grids(self) -> Sequence[Grid]:
        return self.window.grids if self.packed is None else [self.packed]


@dataclass
class _Ticket:
    """A part in flight.

    * frames: the numbers of its frames; None while it waits to be repeated.
    * answer: decode's request to repeat it, with samples or as bytes.
    * answered: the number of the frame that got this answer.
    """

    write: Write
    part: Plan | _Offered
    frames: range | None
    answer: str = ""
    answered: int = 0

    @property
    def step(self) -> str:
        """What to do after the answer: "sample", "send" or "fail"."""
        return next_step(self.answer, self.write.is_pending)

    def __iter__(self) -> Iterator[int]:
        """Yield the frame numbers, as ``TcpPeer.interrupt`` expects of a ticket."""
        return iter(self.frames or ())


class OfferPeer(SendingPeer):
    """A decode rank that reads. An unanswered offer keeps its agent from being destroyed."""

    def __init__(
        self, transport: AgentTransport, body: Invitation, hello: Hello, packer: Packer | None
    ) -> None:
        super().__init__(transport, body, hello)
        self._packer = packer if body.takes_packed else None
        self._buffers_held = 0
        self._packs_from_s = 0.0
        self._unpacked_s = UNPACKED_S
        self._announced_agent: Agent | None = None  # The last one whose descriptor was sent.
        self._offered: dict[int, Agent] = {}  # The agent of each unanswered offer, by its number.
        self._late_until_s = 0.0
        self._repeats: deque[_Ticket] = deque()
        self._samples: Samples | None = None  # Those for the offer that is being repeated.
        self._last_sampled = 0  # The number of the last offer with samples.

    def frames(self, plan: Plan) -> Iterator[Any]:
        """Yield what is offered, and the windows whose bytes are sent."""
        has_gpu = plan.source.has_device or plan.target.has_device
        for window in plan.windows(UNLIMITED, ITEMS_MAX, stays_grid=lambda grid: not grid.is_list):
            if not window.grids[0].is_list:
                yield from self._offers(window)
            elif has_gpu and not any(window.kinds()):
                # A link between GPUs may not reach host memory, so such ranges go over tcp.
                yield from super().frames(window)
            else:
                yield _Offered(window)

    def _offers(self, plan: Plan) -> Iterator[_Offered]:
        packer = self._packer
        if packer and clock.now_s() >= self._packs_from_s and packer.pays_for(plan.grids[0]):
            for window in plan.windows(packer.buffer_bytes):
                yield _Offered(window, may_pack=True)
        else:
            yield _Offered(plan)

    def frame(self, window: Plan | _Offered, room: Incarnation, number: int) -> list[Payload]:
        if isinstance(window, Plan):
            return super().frame(window, room, number)
        is_list = window.grids[0].is_list
        source, target, nbytes = window.window.listed() if is_list else NO_RANGES
        agent = self._transport.take_agent()
        self._offered[number] = agent
        descriptor = b"" if agent is self._announced_agent else self._transport.descriptor_of[agent]
        self._announced_agent = agent
        offer = Offer(
            number=number,
            room=room,
            source=source.tobytes(),
            target=target.tobytes(),
            nbytes=nbytes.tobytes(),
            grids=() if is_list else tuple(map(pack_grid, window.grids)),
            agent=descriptor,
            samples=self._samples,
        )
        return Payload.framed(wire.pack(offer))

    def begin(self, part: Any, tag: Tag) -> Any:
        assert self._current is not None
        try:
            if isinstance(part, _Offered) and part.may_pack:
                self._pack(part)
            return _Ticket(write=self._current, part=part, frames=super().begin(part, tag))
        except BaseException:
            self._unpack(part)
            raise

    def _pack(self, part: _Offered) -> None:
        """Gather a window into a buffer, if one is free. Raises Refused."""
        assert self._packer is not None
        if clock.now_s() < self._packs_from_s:
            return
        part.buffer = self._packer.take(self)
        if part.buffer is not None:
            self._buffers_held += 1
            try:
                part.packed = self._packer.pack(part.window.grids[0], part.buffer)
            except RuntimeError as error:  # It comes from torch or the driver.
                raise Refused(f"the ranges cannot be staged: {one_line(error)}") from None

    def _unpack(self, part: Plan | _Offered) -> None:
        """Give back the buffer of a part that has been answered, or whose write fails."""
        if isinstance(part, _Offered) and part.buffer is not None:
            part.buffer.give_back()
            part.buffer = part.packed = None
            self._buffers_held -= 1

    def landed(self, ticket: Any) -> bool:
        """Return whether decode has read a part. If it asks for a repetition, queue that."""
        is_over = True
        try:
            is_over = self._is_read(ticket)
        finally:
            if is_over:
                self._unpack(ticket.part)
        return is_over

    def _is_read(self, ticket: _Ticket) -> bool:
        if ticket.frames is None:
            if ticket.step == "fail" or self._connection is None:
                raise Refused(f"the offer to {self._owner} was withdrawn")
            return False
        try:
            return super().landed(ticket.frames)
        except Refused as refusal:
            if next_step(str(refusal)) == "fail":
                raise
            ticket.answer = str(refusal)
            ticket.answered = ticket.frames[-1]
            ticket.frames = None
            self._repeats.append(ticket)
            self.nudge()
            return False

    def _advance_queue(self) -> bool:
        """Repeat an offer if one waits for that, and otherwise go on with the queue."""
        if not self._repeats:
            return not self._awaits_own_buffer() and super()._advance_queue()
        ticket = self._repeats.popleft()
        first = self._sent + 1
        for part in self._repetition(ticket):
            if self._connection is None:
                self._writes.fail(ticket.write, self._lost_reason)
            if ticket.step == "fail":
                break
            super().begin(part, ticket.write.tag)
        ticket.frames = range(first, self._sent + 1)
        self._samples = None
        return True

    def _awaits_own_buffer(self) -> bool:
        """Return whether the next part waits for an answer, which delays only this peer."""
        if not (self._packer and self._buffers_held and self._current and self._current.is_pending):
            return False
        return self._buffers_held >= BUFFERS_MAX or not self._packer.has_free

    def _repetition(self, ticket: _Ticket) -> Iterator[Any]:
        """Return the parts that repeat an offer: its bytes, or the offer again."""
        part = ticket.part
        assert isinstance(part, _Offered), "decode has these answers only for an offer"
        if part.buffer is not None and (part.is_sampled or ticket.step == "send"):
            self._pause_packing()
            self._unpack(part)
        if ticket.step == "send":
            return super().frames(part.window)
        # Decode takes offers in order, so samples that were sent after the refused offer serve
        # its repetition too.
        has_sampled_since = self._last_sampled > ticket.answered
        if ticket.step == "sample" and not has_sampled_since:
            self._samples = self._sample(part)
            self._last_sampled = self._sent + 1
        return iter([part])

    def _sample(self, part: _Offered) -> Samples:
        if self._packer is not None and part.buffer is not None:
            part.is_sampled = True
            return self._packer.sample(part.buffer)
        transport = self._transport
        device = None if self._source is None else self._source.device
        return samples.take(part.grids, transport.space, transport.regions, device)

    def _pause_packing(self) -> None:
        if clock.now_s() >= self._packs_from_s:
            self._packs_from_s = clock.now_s() + self._unpacked_s
            self._unpacked_s = min(2 * self._unpacked_s, UNPACKED_MAX_S)

    def _record_answers(self, answers: list[wire.Answer]) -> None:
        super()._record_answers(answers)
        for answer in answers:
            if answer.number in self._offered:
                self._withdraw(answer.number, has_failed=next_step(answer.refusal) == "fail")

    def _drop_connection(self, reason: str) -> None:
        super()._drop_connection(reason)
        self._announced_agent = None
        self._samples = None
        for number in list(self._offered):
            self._withdraw(number, has_failed=True)

    def _withdraw(self, number: int, has_failed: bool) -> None:
        self._transport.give_back(self._offered.pop(number))
        if has_failed:
            self._late_until_s = clock.now_s() + LATE_READS_S

    def _wait(self, connection: socket.socket | None, events: int, limit_s: float | None) -> int:
        """Also drive an agent without a progress thread, or UCX would accept no reader."""
        if self._transport.needs_progress and (self._offered or clock.now_s() < self._late_until_s):
            for agent in {self._transport.agent, *self._offered.values()}:
                agent.progress()
            limit_s = PROGRESS_S
        return super()._wait(connection, events, limit_s)
