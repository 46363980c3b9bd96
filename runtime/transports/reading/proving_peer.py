"""Decode's reads from one agent of prefill, each through a path that has been proved
(docs/decisions/0017-fences.md).

``statemachine/decode/path_proofs.py`` decides. This module makes the calls into the library that it
asks for.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Hashable
from dataclasses import dataclass, field
from typing import Any, Final, Protocol

import numpy as np

from kvpoll.runtime.system import clock
from kvpoll.runtime.transports.agents.agent_peer import Agent, AgentPeer, Unanswered
from kvpoll.runtime.transports.agents.mappings import CLAIMS, claim_of
from kvpoll.runtime.transports.capabilities import Way
from kvpoll.runtime.transports.gpu.cuda_device import peek
from kvpoll.runtime.transports.interface import Region, TransportError, one_line
from kvpoll.runtime.transports.plans.compact import CompactPlan
from kvpoll.runtime.transports.plans.parts import Part, Side
from kvpoll.runtime.transports.reading.samples import Samples
from kvpoll.runtime.transports.writing.posting import PostedWrites, Write
from kvpoll.runtime.transports.writing.writer_thread import Broken, Refused, pause_s
from kvpoll.statemachine.decode.path_proofs import UNPROVED, Facts, Proof, Silent

GLANCE_S: Final = 0.005
"""How long an offer waits for a library that has been silent. Prefill drives its agent only during
offers.
"""


class Library(Protocol):
    """What a ``ProvingPeer`` needs of its transport; see ``TwoPathTransport``."""

    keeps_mappings: bool
    keeps_connections: bool
    has_detour: bool
    may_send: bool
    leak: str
    read_bytes_min: int

    def reading_agent(self, generation: int, maps: bool = True) -> Agent: ...
    def keep_mapped(self, agent: Agent, body: Any) -> None: ...
    def mapping_key(self, body: Any, generation: int) -> str | None: ...
    def withhold_links(self, node: str) -> None: ...
    def sample_space(self, nbytes: int) -> Region: ...
    def note_path(self, node: str, epoch: int, way: Way, reason: str) -> None: ...


@dataclass(slots=True, eq=False)
class Read(Write):
    """The read of one offer. regions: those of prefill that it touches. shortest: the bytes of its
    shortest range.

    offer: is equal only for the repetitions of one offer.
    """

    offer: Hashable = None
    samples: Samples | None = None
    regions: set[int] = field(default_factory=set)
    shortest: int = 0

    def __post_init__(self) -> None:
        assert isinstance(self.plan, CompactPlan)
        grids, rest = self.plan.grids, self.plan.rest
        self.regions = set(rest.source_region.tolist()).union(
            *(each.source_region.tolist() for each in grids)
        )
        self.shortest = min([*rest.nbytes.tolist(), *(each.grid.nbytes for each in grids)])


class ProvingPeer(AgentPeer):
    """One agent of prefill, as one generation of decode reads it.

    maps: false for the detour through a NIC. detour_reason: why that is taken. on_retired: is
    called after ``depart``, once this peer makes no more calls into the library, with whether
    decode's agent may still keep something for it.
    """

    test_limit_s = 10.0  # prefill takes an answer for a sign of life, and needs one within 30 s
    errors = Refused, Broken, TransportError

    def __init__(
        self, transport: Any, body: Any, reads: PostedWrites, generation: int, maps: bool = True
    ) -> None:
        super().__init__(transport, body, reads, transport.agents[generation])
        library: Library = transport
        self._library, self._own_generation, self._maps = library, generation, maps
        self.on_retired: Callable[[bool], None] = lambda has_leftovers: None
        self._is_departed = self._is_retired = self._was_silent = False
        self._probe: Any = None
        self.detour_reason = ""
        key, repeats = library.mapping_key(body, generation) if maps else None, bool(body.process)
        self._claim = None if key is None else claim_of(body, key)
        has_detour = library.has_detour and repeats and key is not None
        limits = library.keeps_mappings, library.leak, library.read_bytes_min
        self._proof = Proof[Samples](
            self, CLAIMS, Facts(repeats, self._claim, *limits, has_detour, library.may_send)
        )

    def takes_detour(self) -> bool:
        """Whether a new offer goes to the peer that maps nothing. Any thread."""
        return self._proof.takes_detour()

    def connect(self) -> None:
        """Answer the next offer at once unless its path is proved."""
        if self._current is not None:
            if not self._proof.may_continue():
                self._writes.fail(
                    self._current, f"the connection to {self._owner} has broken during the read"
                )
            return
        read = self._queue[0]
        assert isinstance(read, Read)
        if (
            answer := self._proof.answer(read.regions, read.shortest, read.samples, read.offer)
        ) is not None:
            self._writes.fail(read, answer)
        elif not self._maps and read.is_pending:
            self._note("rdma_reads", self.detour_reason)

    def _note(self, way: Way, reason: str) -> None:
        if not self._is_departed and self._gone is None:
            self._library.note_path(self.body.node, self.body.epoch, way, reason)

    # -- the ``Path`` of the proof

    def now_s(self) -> float:
        return clock.now_s()

    def open(self, waits: bool) -> bool:
        self._reader = self._library.reading_agent(self._own_generation, self._maps)
        answered_s = self._answered_s
        if self._is_silent and not waits:
            self._glance()
        try:
            super().connect()
        except Unanswered as error:
            raise Silent(str(error)) from None
        # before the samples, which would map it too
        if self._claim is not None and self._answered_s > answered_s:
            self._library.keep_mapped(self._reader, self.body)
        return self._queue[0].is_pending

    def _glance(self) -> None:
        """Start or continue a test of the connection that outlasts the offer. Raises Silent until
        it is answered.
        """
        probe, self._probe = self._probe, None
        probe, began_s = probe or self._start(self._test_part(), None), clock.wall_s()
        while not self.landed(probe):
            if clock.wall_s() > began_s + GLANCE_S:
                self._probe = probe
                raise Silent(f"{self._owner} cannot be read (no answer yet)")
            time.sleep(pause_s(began_s))

    def on_proved(self, reason: str) -> None:
        if self._maps:
            self._note("reads", reason)

    def on_unread(self, reason: str) -> None:
        reason = " ".join(reason.split())
        reason = reason if self._maps else f"{self.detour_reason}; over RDMA: {reason}"
        self._note("tcp" if self._library.may_send else "refused", reason)
        if not self.body.process:
            self._library.withhold_links(self.body.node)

    def on_failed(self, error: Exception) -> None:
        if self._maps:
            self.detour_reason = one_line(error)
        if not self.holds:  # otherwise the GPU may still be copying, and the fence does this
            self.close()

    def differs(self, samples: Samples) -> bool:
        """Read the samples into scratch memory, and compare them. Raises Silent, Refused
        or Broken.
        """
        offsets, lengths = np.array(samples.offsets), np.array(samples.lengths)
        regions, scratch = (
            self.space.regions_of("source", offsets, lengths),
            self._library.sample_space(sum(samples.lengths)),
        )
        here, there = np.cumsum(lengths) - lengths, self.space.addresses_of(offsets, regions)
        for on_device in set(self._on_device[regions].tolist()):
            which = self._on_device[regions] == on_device
            own = Side(np.array([scratch.address]), here[which], scratch.kind == "cuda")
            part = Part(own, Side(np.array([0]), there[which], on_device), lengths[which])
            if not self._is_answered(self._start(part, None)):
                raise Silent("the library does not complete a read")
        return peek([scratch], self.transport.bounces.device) != samples.content

    def _disconnected(self) -> None:
        self._was_silent |= self._is_silent
        self._proof.disconnected()

    # -- the end of the mappings

    def depart(self) -> None:
        """The agent is lost, gone or replaced: unmap its memory as soon as no read needs it. Any
        thread.
        """
        self._is_departed = True
        with self._lock:
            if self._gone is None:
                self._begin()  # a peer that has had no read has no thread yet
        self.nudge()

    def _rest(self) -> None:
        if self._is_departed and not self.holds and self._gone is None:
            self.close()
            self._is_retired = True
            self.on_retired(self._library.keeps_connections or self._was_silent)
            # prefill repeats an offer that has just arrived, and a new peer takes it
            self.end(UNPROVED)
        super()._rest()

    def close(self) -> None:
        if not self._is_retired:  # the connection may be a successor's by now
            self._probe = None
            super().close()
            self._proof.closed()
