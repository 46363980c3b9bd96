"""Decode's reads from one agent of prefill, each through a path that has been checked
(docs/decisions/0017-fences.md).

``statemachine/decode/path_checks.py`` decides. This module makes the calls into the library that it
asks for.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Hashable
from dataclasses import dataclass, field
from typing import Any, ClassVar, Final, Protocol

import numpy as np

from kvpoll.runtime.system import clock
from kvpoll.runtime.transports.agents.agent import Agent, AgentDescriptor
from kvpoll.runtime.transports.agents.agent_peer import AgentPeer, Ticket, Unanswered
from kvpoll.runtime.transports.agents.mappings import CLAIMS, MappingSource, claim_of
from kvpoll.runtime.transports.capabilities import Way
from kvpoll.runtime.transports.gpu.bounce import Bounces
from kvpoll.runtime.transports.gpu.cuda_device import peek
from kvpoll.runtime.transports.interface import Region, TransportError, one_line
from kvpoll.runtime.transports.plans.parts import Part, Side
from kvpoll.runtime.transports.reading.samples import Samples
from kvpoll.runtime.transports.writing.descriptors import Body
from kvpoll.runtime.transports.writing.discards import Discards
from kvpoll.runtime.transports.writing.posting import PostedWrites, Write
from kvpoll.runtime.transports.writing.writer_thread import Broken, Refused, pause_s
from kvpoll.statemachine.decode.path_checks import UNCHECKED, Facts, PathCheck, Silent

PROBE_WAIT_S: Final = 0.005
"""How long an offer waits for a library that has been silent.

It has to wait a little, because prefill drives its agent only while an offer is open.
"""


class ReadSource(MappingSource, Protocol):
    """What the read path uses of its transport. ``paths.TwoPathTransport`` explains the members."""

    form: ClassVar[type[Body]]
    agents: dict[int, Agent]
    pinned: Bounces | None
    discards: Discards
    has_detour: bool
    may_send: bool
    leak: str
    read_bytes_min: int

    @property
    def keeps_read_state(self) -> bool: ...
    def reading_agent(self, generation: int, maps: bool = True) -> Agent: ...
    def mapping_key(self, body: Any, generation: int) -> str | None: ...
    def sample_space(self, nbytes: int) -> Region: ...
    def note_path(self, node: str, epoch: int, way: Way, reason: str) -> None: ...


@dataclass(slots=True, eq=False)
class Read(Write):
    """The read of one offer, which is tracked like a write into this process.

    * offer: a value that is equal only for the repetitions of one offer.
    * regions: those of prefill that it touches.
    * shortest: the bytes of its shortest range.
    """

    offer: Hashable = None
    samples: Samples | None = None
    regions: set[int] = field(default_factory=set)
    shortest: int = 0

    def __post_init__(self) -> None:
        assert self.plan is not None
        for grid in self.plan.grids:
            self.regions.update(self.plan.source.locate(grid.source.planes).regions.tolist())
        self.shortest = min(grid.nbytes for grid in self.plan.grids)


class CheckingPeer(AgentPeer):
    """One agent of prefill, as one generation of decode reads it.

    * maps: False for the detour through a NIC.
    * detour_reason: why the detour is taken.
    * on_retired: called after ``depart``, once this peer makes no more calls into the library. Its
      argument is whether decode's agent may still keep something for it.
    """

    transport: ReadSource
    # Without an answer for 30 s, prefill would take this rank for unreachable.
    test_limit_s = 10.0
    errors = (Refused, Broken, TransportError)

    def __init__(
        self,
        transport: ReadSource,
        body: AgentDescriptor,
        reads: PostedWrites,
        generation: int,
        maps: bool = True,
    ) -> None:
        # ``open`` replaces this agent with the reading one, whose start may block.
        super().__init__(transport, body, reads, reader=transport.agents[generation])
        self._own_generation = generation
        self._maps = maps
        self.on_retired: Callable[[bool], None] = lambda has_leftovers: None
        self.detour_reason = ""
        self._is_departed = False
        self._is_retired = False
        self._probe: Ticket | None = None  # A connection test that has outlasted its offer.

        key = transport.mapping_key(body, generation) if maps else None
        self._claim = None if key is None else claim_of(body, key)
        facts = Facts(
            claim=self._claim,
            stays_mapped=transport.keeps_mappings,
            leak=transport.leak,
            read_bytes_min=transport.read_bytes_min,
            has_detour=transport.has_detour and key is not None,
            may_send=transport.may_send,
        )
        self._path_check = PathCheck[Samples](self, CLAIMS, facts)

    def takes_detour(self) -> bool:
        """Return whether a new offer goes to the peer that maps nothing. Any thread may ask."""
        return self._path_check.takes_detour()

    def connect(self) -> None:
        """Check the path for the next read, or else fail that read before it moves a byte.

        The reason of that failure is the answer to the offer, and tells prefill what to do next.
        """
        if self._current is not None:
            if not self._path_check.may_continue():
                self._writes.fail(
                    self._current, f"the connection to {self._owner} has broken during the read"
                )
            return
        read = self._queue[0]
        assert isinstance(read, Read)
        answer = self._path_check.answer(read.regions, read.shortest, read.samples, read.offer)
        if answer is not None:
            self._writes.fail(read, answer)
        elif not self._maps and read.is_pending:
            self._note_path("rdma_reads", self.detour_reason)

    def _note_path(self, way: Way, reason: str) -> None:
        if not self._is_departed and self._end_reason is None:
            self.transport.note_path(self.body.node, self.body.epoch, way, reason)

    # -- the ``Path`` of the check

    def now_s(self) -> float:
        return clock.now_s()

    def open(self, waits: bool) -> bool:
        """Start the reading agent, and test the connection. Raises Silent.

        Returns False if the read was cancelled meanwhile. Without ``waits``, a peer that has been
        silent is only probed briefly.
        """
        self._reader = self.transport.reading_agent(self._own_generation, self._maps)
        answered_before_s = self._answered_s
        if self._is_silent and not waits:
            self._probe_briefly()
        try:
            super().connect()
        except Unanswered as error:
            raise Silent(str(error)) from None
        has_passed_test = self._answered_s > answered_before_s
        if self._claim is not None and has_passed_test:
            # This precedes the samples, whose read would otherwise map the memory once more.
            self.transport.keep_mapped(self._reader, self.body)
        return self._queue[0].is_pending

    def _probe_briefly(self) -> None:
        """Start or continue a connection test. Raises Silent if it is not answered at once."""
        probe = self._probe
        self._probe = None
        if probe is None:
            probe = self._start(self._test_part(), write=None)
        began_s = clock.wall_s()
        while not self.landed(probe):
            if clock.wall_s() > began_s + PROBE_WAIT_S:
                self._probe = probe
                raise Silent(f"{self._owner} cannot be read (no answer yet)")
            time.sleep(pause_s(began_s))

    def on_passed(self, reason: str) -> None:
        if self._maps:
            self._note_path("reads", reason)

    def on_unread(self, reason: str) -> None:
        reason = " ".join(reason.split())
        if not self._maps:
            reason = f"{self.detour_reason}; over RDMA: {reason}"
        reason += self.transport.mismatch(self.body)
        self._note_path("tcp" if self.transport.may_send else "refused", reason)

    def on_failed(self, error: Exception) -> None:
        if self._maps:
            self.detour_reason = one_line(error)
        # Closing would unmap memory from which an unsettled part may still be copying. In that
        # case the fence closes this peer.
        if not self.holds:
            self.close()

    def differs(self, samples: Samples) -> bool:
        """Read the samples, and compare them with prefill's. Raises Silent, Refused or Broken."""
        offsets = np.array(samples.offsets)
        lengths = np.array(samples.lengths)
        regions = self.space.regions_of("source", offsets, lengths)
        scratch = self.transport.sample_space(sum(samples.lengths))
        scratch_offsets = np.cumsum(lengths) - lengths
        addresses = self.space.addresses_of(offsets, regions)
        for on_device in set(self.space.on_device[regions].tolist()):
            which = self.space.on_device[regions] == on_device
            part = Part(
                own=Side(
                    np.array([scratch.address]), scratch_offsets[which], scratch.kind == "cuda"
                ),
                theirs=Side(np.array([0]), addresses[which], on_device),
                nbytes=lengths[which],
            )
            if not self._await_answer(self._start(part, write=None)):
                raise Silent("the library does not complete a read")
        assert self.transport.bounces is not None
        return peek([scratch], self.transport.bounces.device) != samples.content

    def _disconnected(self) -> None:
        self._path_check.disconnected()

    # -- the end of the mappings

    def depart(self) -> None:
        """Unmap the peer's memory as soon as no read needs it. Any thread may call this.

        It is called when prefill's agent is lost, gone or replaced.
        """
        self._is_departed = True
        with self._lock:
            if self._end_reason is None:
                # The thread does the work, and a peer that has had no read has none yet.
                self._ensure_thread()
        self.nudge()

    def _idle(self) -> None:
        if self._is_departed and not self.holds and self._end_reason is None:
            self.close()
            self._is_retired = True
            # UCX keeps the sockets and mappings of a test that has failed or got no answer.
            self.on_retired(self.transport.keeps_read_state or self.open_tests > 0)
            # With this answer, prefill repeats an offer that has just arrived. A new peer takes it.
            self.end(UNCHECKED)
        super()._idle()

    def close(self) -> None:
        # After retirement, the library's connection may belong to a new peer for the same agent.
        if not self._is_retired:
            self._probe = None
            super().close()
            self._path_check.closed()
