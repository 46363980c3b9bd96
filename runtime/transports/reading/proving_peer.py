"""Decode's reads from one agent of prefill, each through a path that has been proved (docs/decisions/0017-fences.md).

``statemachine/decode/path_proofs.py`` decides. This module makes the calls into the library that it asks for.
"""

from __future__ import annotations

import threading
import time
from dataclasses import dataclass, field
from typing import Any, Final, Literal, Protocol

import numpy as np

from kvpoll.runtime.transports.agents.agent_peer import Agent, AgentPeer
from kvpoll.runtime.transports.gpu.cuda_device import peek
from kvpoll.runtime.transports.interface import Region, TransportError, one_line
from kvpoll.runtime.transports.plans.compact import CompactPlan
from kvpoll.runtime.transports.plans.parts import Part, Side
from kvpoll.runtime.transports.reading.samples import Samples
from kvpoll.runtime.transports.writing.posting import PostedWrites, Write
from kvpoll.runtime.transports.writing.writer_thread import Broken, Refused
from kvpoll.statemachine.decode.mapping_claims import Claim, Claims
from kvpoll.statemachine.decode.path_proofs import Facts, Proof

CLAIMS: Final = Claims(threading.Lock())
"""One table for the process, like UCX's cache."""


class Library(Protocol):
    """What a ``ProvingPeer`` needs of its transport; see ``TwoPathTransport``."""

    keeps_mappings: bool
    leak: str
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
    errors = Refused, Broken, TransportError

    def __init__(self, transport: Any, body: Any, reads: PostedWrites, generation: int) -> None:
        super().__init__(transport, body, reads, transport.agents[generation])
        library: Library = transport
        self._library, self._own_generation = library, generation
        self._is_departed, self._claim = False, self._mapped_memory()
        facts = Facts(bool(body.process), self._claim, library.keeps_mappings, library.leak, library.read_bytes_min)
        self._proof = Proof[Samples](self, CLAIMS, facts)

    def _mapped_memory(self) -> Claim | None:
        body = self.body
        if (key := self._library.mapping_key(body, self._own_generation)) is None:
            return None
        regions = tuple(each for each, on_device in zip(body.regions, self._on_device, strict=True) if on_device)
        return Claim(key, body.process, regions or tuple(body.regions), self._owner)

    def connect(self) -> None:
        """Answer the next offer at once unless its path is proved."""
        if self._current is not None:
            if not self._proof.may_continue():
                self._writes.fail(self._current, f"the connection to {self._owner} has broken during the read")
            return
        read = self._queue[0]
        assert isinstance(read, Read)
        self._is_departed = False
        if (answer := self._proof.answer(read.regions, read.shortest, read.samples)) is not None:
            self._writes.fail(read, answer)

    # -- the ``Path`` of the proof

    def now_s(self) -> float:
        return time.monotonic()

    def open(self) -> bool:
        self._reader = self._library.reading_agent(self._own_generation)
        super().connect()
        return self._queue[0].is_pending

    def on_proved(self, reason: str) -> None:
        if self._claim is not None and self._reader is not None:
            self._reader.keep_mapped(self.body)
        self._library.note_path(self.body.node, self.body.epoch, "reads", reason)

    def on_failed(self, error: Exception) -> None:
        self._library.note_path(self.body.node, self.body.epoch, "tcp", one_line(error))
        if not self.body.process:
            self._library.withhold_links(self.body.node)
        self._unmap()

    def differs(self, samples: Samples) -> bool:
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
        self._proof.disconnected()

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
        self._proof.closed()
