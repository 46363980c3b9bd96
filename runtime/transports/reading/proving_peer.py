"""Decode's reads from one agent of prefill, each through a path that has been proved (docs/decisions/0017-fences.md).

A region is proved when a sample of it, read through the library, equals the bytes that prefill has sent. Until then its
offers are answered with ``UNPROVED``, and prefill repeats them with samples. If the library cannot read, or reads other
bytes, the answer is ``SEND``, and prefill sends the KV itself. Neither answer places a byte or fails the request.
"""

from __future__ import annotations

import time
from dataclasses import dataclass, field
from typing import Any, Final, Literal, Protocol

import numpy as np

from kvpoll.runtime.transports.agents.agent_peer import Agent, AgentPeer
from kvpoll.runtime.transports.gpu.cuda_device import peek
from kvpoll.runtime.transports.interface import Region, TransportError, one_line
from kvpoll.runtime.transports.plans.compact import CompactPlan
from kvpoll.runtime.transports.plans.parts import Part, Side
from kvpoll.runtime.transports.reading.claims import CLAIMS, Claim
from kvpoll.runtime.transports.reading.offers import SEND, UNPROVED
from kvpoll.runtime.transports.reading.samples import Samples
from kvpoll.runtime.transports.writing.posting import PostedWrites, Write
from kvpoll.runtime.transports.writing.writer_thread import Broken, Refused

RETRY_S: Final = 1.0
RETRY_MAX_S: Final = 600.0
"""A path that has failed is tried again after a pause, which doubles between these limits."""


class Library(Protocol):
    """What a ``ProvingPeer`` needs of its transport; see ``TwoPathTransport``."""

    keeps_mappings: bool
    read_bytes_min: int

    def reading_agent(self, generation: int) -> Agent: ...
    def mapping_key(self, body: Any, generation: int) -> str | None: ...
    def withhold_links(self, node: str) -> None: ...
    def sample_space(self, nbytes: int) -> Region: ...
    def note_path(self, node: str, epoch: int, way: Literal["writes", "reads", "tcp"], reason: str) -> None: ...


@dataclass(slots=True, eq=False)
class Read(Write):
    """The read of one offer. regions: those of prefill that it touches. shortest: the bytes of its shortest range."""

    samples: Samples | None = None
    regions: set[int] = field(default_factory=set)
    shortest: int = 0

    def __post_init__(self) -> None:
        assert isinstance(self.plan, CompactPlan)
        grids, rest = self.plan.grids, self.plan.rest
        self.regions = set(rest.source_region.tolist()).union(*(each.source_region.tolist() for each in grids))
        self.shortest = min([*rest.nbytes.tolist(), *(each.grid.nbytes for each in grids)])


class ProvingPeer(AgentPeer):
    """One agent of prefill, as one generation of decode reads it."""

    test_limit_s = 10.0  # prefill must have time left to send the bytes

    def __init__(self, transport: Any, body: Any, reads: PostedWrites, generation: int) -> None:
        super().__init__(transport, body, reads, transport.agents[generation])
        self._library: Library = transport
        self._own_generation = generation
        self._proved: set[int] = set()
        self._claim: Claim | None = None
        self._retry_at_s, self._pause_s = 0.0, RETRY_S
        self._has_differed = self._is_departed = False

    def connect(self) -> None:
        """Answer the next offer at once unless its path is proved."""
        if self._current is not None:
            if not self._proved:
                self._writes.fail(self._current, f"the connection to {self._owner} has broken during the read")
            return
        read = self._queue[0]
        assert isinstance(read, Read)
        self._is_departed = False
        try:
            answer = SEND if time.monotonic() < self._retry_at_s else self._prove(read)
        except (Refused, Broken, TransportError) as error:
            answer = SEND
            self._retry_at_s, self._pause_s = time.monotonic() + self._pause_s, min(2 * self._pause_s, RETRY_MAX_S)
            self._library.note_path(self.body.node, self.body.epoch, "tcp", one_line(error))
            if not self.body.process:
                self._library.withhold_links(self.body.node)
            self._unmap()
        if answer is not None:
            self._writes.fail(read, answer)

    def _prove(self, read: Read) -> str | None:
        """The answer to an offer that must not be read, or None. Raises if the path does not work."""
        is_old = not self.body.process  # a prefill of 0.3.0 neither takes samples nor repeats an offer
        if read.shortest < self._library.read_bytes_min:
            if is_old:
                raise Refused(f"ranges of {read.shortest} bytes are too short for the NIC")
            return SEND
        self._reader = self._library.reading_agent(self._own_generation)
        self._take_claim()
        super().connect()
        if read.regions <= self._proved or not read.is_pending:
            return None
        if read.samples is None and not is_old:
            return UNPROVED
        if read.samples is not None and self._differs(read.samples):
            if self._has_differed:
                raise Refused("the library reads other bytes than prefill holds, probably through a stale mapping")
            self._has_differed = True  # prefill may have withdrawn the offer, and reused its pages
            return UNPROVED
        if self._library.mapping_key(self.body, self._own_generation) is not None:
            self._reader.keep_mapped(self.body)
        self._proved |= read.regions
        self._pause_s, self._has_differed = RETRY_S, False
        reason = "prefill is too old to send samples" if is_old else "samples of prefill's memory were read back"
        self._library.note_path(self.body.node, self.body.epoch, "reads", reason)
        return None

    def _take_claim(self) -> None:
        body = self.body
        if self._claim is None and (key := self._library.mapping_key(body, self._own_generation)):
            regions = tuple(each for each, on_device in zip(body.regions, self._on_device, strict=True) if on_device)
            claim = Claim(key, body.process, regions or tuple(body.regions), self._owner)
            if (other := CLAIMS.take(claim)) is not None:
                raise Refused(f"the library would take its memory for that of {other.node}: both have {key}")
            self._claim = claim

    def _differs(self, samples: Samples) -> bool:
        """Read the samples into scratch memory, and compare them. Raises Refused or Broken."""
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
                raise Refused("the library does not complete a read")
        return peek([scratch], self.transport.bounces.device) != samples.content

    def _disconnected(self) -> None:
        self._proved.clear()

    # -- the end of the mappings

    def depart(self) -> None:
        """Prefill is lost or has exited: unmap its memory as soon as no read needs it. Any thread."""
        self._is_departed = True
        self.nudge()

    def _rest(self) -> None:
        if self._is_departed:
            self._unmap()
        super()._rest()

    def _unmap(self) -> None:
        if not self.holds:  # otherwise the GPU may still be copying, and the fence does this
            self._is_departed = False
            self.close()

    def close(self) -> None:
        super().close()
        self._proved.clear()
        claim, self._claim = self._claim, None
        if claim is not None:
            CLAIMS.release(claim, self._library.keeps_mappings)
