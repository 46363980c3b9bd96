"""Prefill's side of the read path: it offers its pages over tcp, and ``reads.py`` reads them.

An offer is a frame of ``tcp/wire.py`` that holds a compact plan instead of bytes. The write is
done when decode has answered that its read has completed. A failed offer has settled at once,
because what a late read fetches is never committed (docs/decisions/0017-fences.md). Beside GPU
memory, ranges of host memory such as aux rows travel in ordinary frames, so the library needs to
reach only the pages. So does whatever decode cannot read (``checking_peer.py``).
"""

from __future__ import annotations

import socket
import sys
from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any, Final

import numpy as np

from kvpoll.runtime.system import clock
from kvpoll.runtime.system.decoding import decodable
from kvpoll.runtime.transports.agents.agent import Agent
from kvpoll.runtime.transports.agents.generations import AgentTransport
from kvpoll.runtime.transports.interface import Copies, Tag
from kvpoll.runtime.transports.plans.compact import (
    NO_RANGES,
    CompactCopies,
    CompactPlan,
    Grid,
    Placed,
    spans,
)
from kvpoll.runtime.transports.plans.ranges import Plan, Planned, cut
from kvpoll.runtime.transports.plans.whole import PackedGrid, WholePlan, pack_grid, unpack_grid
from kvpoll.runtime.transports.reading import samples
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

PROGRESS_S: Final = 0.001
"""Interval at which an agent without a progress thread is driven while it has offers."""

LATE_READS_S: Final = 10.0
"""How long it is still driven after an offer has failed, so that decode's read can settle."""


@decodable
class Invitation(wire.Descriptor):
    """Where a decode rank takes offers.

    proves: it checks a path, and reads. Otherwise prefill sends the bytes.
    """

    proves: bool = False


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
class _Ticket:
    """A part in flight.

    * frames: the numbers of its frames; None while it waits to be repeated.
    * answer: decode's request to repeat it, with samples or as bytes.
    * answered: the number of the frame that got this answer.
    """

    write: Write
    part: Any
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

    def __init__(self, transport: AgentTransport, body: Invitation, hello: Hello) -> None:
        super().__init__(transport, body, hello)
        self._on_host = ~self._on_device
        self._has_gpu = bool(transport.on_device.any() or not self._on_host.all())
        self._announced_agent: Agent | None = None  # The last one whose descriptor was sent.
        self._offered: dict[int, Agent] = {}  # The agent of each unanswered offer, by its number.
        self._late_until_s = 0.0
        self._repeats: deque[_Ticket] = deque()
        self._samples: Samples | None = None  # Those for the offer that is being repeated.
        self._last_sampled = 0  # The number of the last offer with samples.

    def frames(self, plan: Planned) -> Iterator[Any]:
        """Yield ``CompactCopies`` to offer, and ``Plan``s whose bytes are sent."""
        space = self._transport.space
        if isinstance(plan, WholePlan):
            plan = plan.in_python
        rest = plan
        if isinstance(plan, CompactPlan):
            rest = plan.rest
            for placed in plan.grids:
                source, target, nbytes = placed.as_offsets(space)
                for pages in spans(len(source.pages), ITEMS_MAX):
                    grid = Grid(source.pick(pages=pages), target.pick(pages=pages), nbytes)
                    yield CompactCopies(grids=[grid], rest=NO_RANGES)
        for listed in cut(rest, ranges_max=ITEMS_MAX, bytes_max=plan.total):
            # A link between GPUs may not reach host memory, so such ranges go over tcp.
            is_from_host = ~self._transport.on_device[listed.source_region]
            is_to_host = self._on_host[listed.target_region]
            is_sent = is_from_host & is_to_host & self._has_gpu
            for offered in listed.pick(np.flatnonzero(~is_sent)).pieces():
                offsets = space.offsets_of(offered.source, offered.source_region)
                yield CompactCopies(grids=[], rest=Copies(offsets, offered.target, offered.nbytes))
            yield from listed.pick(np.flatnonzero(is_sent)).pieces()

    def frame(
        self, part: Plan | Placed | CompactCopies, room: Incarnation, number: int
    ) -> list[Payload]:
        if not isinstance(part, CompactCopies):
            return super().frame(part, room, number)
        agent = self._transport.take_agent()
        self._offered[number] = agent
        descriptor = b"" if agent is self._announced_agent else self._transport.descriptor_of[agent]
        self._announced_agent = agent
        offer = Offer(
            number=number,
            room=room,
            source=part.rest.source.tobytes(),
            target=part.rest.target.tobytes(),
            nbytes=part.rest.nbytes.tobytes(),
            grids=tuple(map(pack_grid, part.grids)),
            agent=descriptor,
            samples=self._samples,
        )
        return Payload.framed(wire.pack(offer))

    def begin(self, part: Any, tag: Tag) -> Any:
        assert self._current is not None
        return _Ticket(write=self._current, part=part, frames=super().begin(part, tag))

    def landed(self, ticket: Any) -> bool:
        """Return whether decode has read a part. If it asks for a repetition, queue that."""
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
            return super()._advance_queue()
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

    def _repetition(self, ticket: _Ticket) -> Iterator[Any]:
        """Return the parts that repeat an offer: its bytes, or the offer again."""
        transport = self._transport
        if ticket.step == "send":
            return super().frames(CompactPlan(ticket.part, transport.space, self.space))
        # Decode takes offers in order, so samples that were sent after the refused offer serve
        # its repetition too.
        has_sampled_since = self._last_sampled > ticket.answered
        if ticket.step == "sample" and not has_sampled_since:
            self._samples = samples.take(
                ticket.part, transport.space, transport.regions, self._source.device
            )
            self._last_sampled = self._sent + 1
        return iter([ticket.part])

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
