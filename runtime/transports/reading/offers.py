"""Prefill's side of the read path: it offers its pages over a tcp connection, and decode reads them
(``reads.py``).

An offer is a frame of ``tcp/owner.py`` that holds a compact plan instead of bytes. The write is
done when decode has answered that its read has completed. A failed offer has drained at once,
because what a late read fetches is never committed (docs/decisions/0017-fences.md). Beside GPU
memory, ranges of host memory such as aux rows travel in ordinary frames, so the library needs to
reach only the pages. So does whatever decode cannot read (``proving_peer.py``).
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
from kvpoll.runtime.transports.agents.agent_peer import Agent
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
from kvpoll.runtime.transports.tcp import owner as wire
from kvpoll.runtime.transports.tcp.payload import Payload
from kvpoll.runtime.transports.tcp.transport import TcpPeer
from kvpoll.runtime.transports.writing.posting import Hello, Write
from kvpoll.runtime.transports.writing.writer_thread import Refused
from kvpoll.spec.vocabulary import Incarnation
from kvpoll.statemachine.decode.path_proofs import next_step

ITEMS_MAX: Final = 1 << 14
"""The most pages or listed ranges in one offer."""

PROGRESS_S: Final = 0.001
LATE_READS_S: Final = 10.0
"""An agent without a progress thread is driven at this interval, until this long after an offer has
failed.
"""


@decodable
class Invitation(wire.Descriptor):
    """Where a decode rank takes offers. proves: it tests each path. links: for 0.3.0, where it
    expects to read.
    """

    links: tuple[str, ...] = ()
    proves: bool = False


@decodable
class Offer(wire.Frame, frozen=True):
    """Listed ranges and grids for decode to read. Without a source it is an ordinary frame, which
    its bytes follow.

    agent: the descriptor of the agent to read from, unless it is that of the connection's last
    offer.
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
    """A decode rank that has asked for offers, and gets the bytes: one of 0.3.0 that shares no link
    with this rank.
    """

    generation = sys.maxsize  # decode's fences do not concern it

    def __init__(self, transport: AgentTransport, body: Invitation, hello: Hello) -> None:
        super().__init__(body, hello, transport.pinned, transport.writes)
        self._transport, self.body = transport, body

    def submit(self, write: Write) -> None:
        write.is_offer = True
        super().submit(write)


@dataclass
class _Ticket:
    """A part, and the numbers of the frames that stand for it; None while it waits to be repeated
    after ``answer``.

    answered: the number of the frame that got this answer.
    """

    write: Write
    part: Any
    frames: range | None
    answer: str = ""
    answered: int = 0

    @property
    def step(self) -> str:
        return next_step(self.answer, self.write.is_pending)

    def __iter__(self) -> Iterator[int]:
        return iter(self.frames or ())


class OfferPeer(SendingPeer):
    """A decode rank that reads. An offer keeps its agent from being replaced until it
    is answered.
    """

    def __init__(self, transport: AgentTransport, body: Invitation, hello: Hello) -> None:
        super().__init__(transport, body, hello)
        self._on_host = ~self._on_device
        self._has_gpu = bool(transport.on_device.any() or not self._on_host.all())
        self._named: Agent | None = None
        self._offered: dict[int, Agent] = {}
        self._late_until_s = 0.0
        self._repeats: deque[_Ticket] = deque()
        self._samples: Samples | None = None
        self._sampled = 0  # the number of the last offer with samples

    def frames(self, plan: Planned) -> Iterator[Any]:
        """``CompactCopies`` to offer, and ``Plan``s whose bytes are sent."""
        plan, space = plan.in_python if isinstance(plan, WholePlan) else plan, self._transport.space
        for placed in plan.grids if isinstance(plan, CompactPlan) else ():
            source, target, nbytes = placed.as_offsets(space)
            for pages in spans(len(source.pages), ITEMS_MAX):
                part = Grid(source.pick(pages=pages), target.pick(pages=pages), nbytes)
                yield CompactCopies([part], NO_RANGES)
        for listed in cut(
            plan.rest if isinstance(plan, CompactPlan) else plan, ITEMS_MAX, plan.total
        ):
            is_sent = (
                ~self._transport.on_device[listed.source_region]
                & self._on_host[listed.target_region]
            )
            is_sent &= self._has_gpu
            for read in listed.pick(np.flatnonzero(~is_sent)).pieces():
                offsets = space.offsets_of(read.source, read.source_region)
                yield CompactCopies([], Copies(offsets, read.target, read.nbytes))
            yield from listed.pick(np.flatnonzero(is_sent)).pieces()

    def frame(
        self, part: Plan | Placed | CompactCopies, room: Incarnation, number: int
    ) -> list[Payload]:
        if not isinstance(part, CompactCopies):
            return super().frame(part, room, number)
        agent = self._offered[number] = self._transport.take_agent()
        descriptor = b"" if agent is self._named else self._transport.descriptor_of[agent]
        self._named = agent
        source, target, nbytes = (column.tobytes() for column in part.rest)
        grids = tuple(map(pack_grid, part.grids))
        return Payload.framed(
            wire.pack(
                Offer(number, room, target, nbytes, source, None, grids, descriptor, self._samples)
            )
        )

    def begin(self, part: Any, tag: Tag) -> Any:
        assert self._current is not None
        return _Ticket(self._current, part, super().begin(part, tag))

    def landed(self, ticket: Any) -> bool:
        if ticket.frames is None:
            if ticket.step == "fail" or self._connection is None:
                raise Refused(f"the offer to {self._owner} was withdrawn")
            return False
        try:
            return super().landed(ticket.frames)
        except Refused as refusal:
            if next_step(str(refusal)) == "fail":
                raise
            ticket.frames, ticket.answer, ticket.answered = None, str(refusal), ticket.frames[-1]
            self._repeats.append(ticket)
            self.nudge()
            return False

    def _begin_next(self) -> bool:
        """Offers that must be repeated go first."""
        if not self._repeats:
            return super()._begin_next()
        ticket, first = self._repeats.popleft(), self._sent + 1
        for part in self._repetition(ticket):
            if self._connection is None:
                self._writes.fail(ticket.write, self._lost[1])
            if ticket.step == "fail":
                break
            super().begin(part, ticket.write.tag)
        ticket.frames, self._samples = range(first, self._sent + 1), None
        return True

    def _repetition(self, ticket: _Ticket) -> Iterator[Any]:
        """Decode takes offers in order, so samples that were sent after a refused offer serve its
        repetition too.
        """
        own = self._transport
        if ticket.step == "send":
            return super().frames(CompactPlan(ticket.part, own.space, self.space))
        if ticket.step == "sample" and self._sampled <= ticket.answered:
            self._samples = samples.take(ticket.part, own.space, own.regions, self._source.device)
            self._sampled = self._sent + 1
        return iter([ticket.part])

    def _note(self, answers: list[wire.Answer]) -> None:
        super()._note(answers)
        for answer in answers:
            if answer.number in self._offered:
                self._withdraw(answer.number, has_failed=next_step(answer.refusal) == "fail")

    def _lose(self, reason: str) -> None:
        super()._lose(reason)
        self._named = self._samples = None
        for number in list(self._offered):
            self._withdraw(number, has_failed=True)

    def _withdraw(self, number: int, has_failed: bool) -> None:
        self._transport.give_back(self._offered.pop(number))
        if has_failed:
            self._late_until_s = clock.now_s() + LATE_READS_S

    def _wait(self, connection: socket.socket | None, events: int, limit_s: float | None) -> int:
        """UCX accepts connections only while somebody drives it."""
        if self._transport.needs_progress and (self._offered or clock.now_s() < self._late_until_s):
            for agent in {self._transport.agent, *self._offered.values()}:
                agent.progress()
            limit_s = PROGRESS_S
        return super()._wait(connection, events, limit_s)
