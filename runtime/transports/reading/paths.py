"""NIXL and Mooncake with both data paths, and the facts by which a decode rank chooses one for each prefill rank.

Through a NIC, prefill writes (``generations.py``). Where the library could map decode's memory, prefill offers and
decode reads (``offers.py``, ``reads.py``). Neither library reports its path, so it is inferred from their settings, and
counts as mapped if in doubt. The rule itself is ``statemachine.ranks.fence.protection``.
"""

from __future__ import annotations

import hashlib
import logging
import os
import random
import time
from abc import abstractmethod
from collections.abc import Sequence
from functools import cache
from pathlib import Path
from typing import Any, Final, NamedTuple

import numpy as np

from kvpoll.runtime.system.addresses import advertised, listening_host
from kvpoll.runtime.transports.agents.generations import AgentTransport
from kvpoll.runtime.transports.gpu.cuda_device import index_of, torch_with_cuda
from kvpoll.runtime.transports.interface import Allows, Death, Region, TransportError, Wake
from kvpoll.runtime.transports.plans.ranges import Space
from kvpoll.runtime.transports.reading.offers import Invitation, OfferPeer, SendingPeer
from kvpoll.runtime.transports.reading.reads import Reader
from kvpoll.runtime.transports.writing.posting import Body, Hello, decode, encode, is_descriptor_of, one_line
from kvpoll.spec.vocabulary import Incarnation

OFFERS: Final = "offers_pages"
GPU_ONLY: Final = "reaches_only_gpu_memory"
MACHINE: Final = "machine="
"""Features in a prefill rank's registration."""

STOP_LIMIT_S: Final = 90.0
"""How long a fence waits for reading threads. Mooncake can block one for a minute."""

PORTS_TRIED: Final = 64

_log = logging.getLogger("kvpoll.runtime")


class Mapper(NamedTuple):
    """A means by which a writer could map this process's memory, and whether it works from another machine."""

    name: str
    crosses_machines: bool = True


@cache
def machine() -> str:
    """As in UCX, processes with one boot id are on one machine, whatever their containers."""
    return MACHINE + hashlib.blake2b(Path("/proc/sys/kernel/random/boot_id").read_bytes(), digest_size=8).hexdigest()


class TwoPathTransport(AgentTransport):
    """An ``AgentTransport`` that can also offer and read.

    listens: the host and the advertised address at which decode takes offers. fence: False never replaces decode's
    agent, which reads need too; True declares that no writer maps the memory. reads: always or never read.
    """

    def __init__(
        self,
        node: str,
        epoch: int,
        wake: Wake,
        on_death: Death,
        listens: tuple[str, str | None],
        fence: bool | None,
        reads: bool | None,
    ) -> None:
        self.reader: Reader | None = None
        super().__init__(node, epoch, wake, on_death)
        for option, value in (("fence", fence), ("reads", reads)):
            if value not in (None, True, False):
                raise TransportError(f"{self.name}: the option {option} is {value!r}; give true or false")
        self.can_fence = fence is None or bool(fence)
        if reads and not self.can_fence:
            raise TransportError(f"{self.name}: only the fence ends a failed read; leave out fence=false or reads=true")
        self.always_reads, self._may_read = bool(reads), self.can_fence and (reads is None or bool(reads))
        self._listens, self._is_never_mapped = listens, bool(fence)
        self._mapper: Mapper | None = None
        self.links: tuple[str, ...] = ()
        self._writer = os.urandom(8)

    # -- what an adapter provides

    @abstractmethod
    def _find_mapper(self, regions: Sequence[Region]) -> Mapper | None:
        """How the agent could let a writer map this memory; None if all bytes pass through it or through a NIC."""

    @abstractmethod
    def _port_range(self) -> tuple[str, str]:
        """The first and last port that the environment allows the library. A firewall lets these through."""

    def _find_links(self, regions: Sequence[Region]) -> tuple[str, ...]:
        """Names for the links on which the library reads safely. Two processes with a name in common can use it."""
        return ("any",)

    # -- the path to a peer

    @property
    def features(self) -> tuple[str, ...]:
        """What a prefill rank adds to its registration."""
        return (OFFERS, machine()) if self.reaches_host else (OFFERS, machine(), GPU_ONLY)

    def mapped_by(self, features: Sequence[str]) -> str | None:
        """How a prefill rank with these features could map this memory; None if it cannot."""
        is_elsewhere = any(each.startswith(MACHINE) and each != machine() for each in features)
        return self._mapper.name if self._mapper and (self._mapper.crosses_machines or not is_elsewhere) else None

    def _export(self, regions: Sequence[Region], generation: int = 0) -> Body:
        body = super()._export(regions, generation)
        self.links = self._find_links(regions)
        if generation or not self.is_written_to:
            return body
        self._mapper = None if self._is_never_mapped and self.reaches_host else self._find_mapper(regions)
        if self._may_read and self.pinned and (self.always_reads or self._mapper or self.on_device.any()):
            first, last = (each.strip() for each in self._port_range())
            allowed = range(int(first), int(last) + 1) if first.isdecimal() and last.isdecimal() else range(0)
            ports = random.SystemRandom().sample(allowed, min(len(allowed), PORTS_TRIED)) or [0]
            space = Space([each.nbytes for each in regions], [each.address for each in regions])
            self._advertised = advertised(*self._listens)
            self.reader = Reader(self, space, listening_host(*self._listens), ports)
        elif not self.reaches_host:
            raise TransportError(f"{self.name}: over NVLink decode must read; leave out fence=false and reads=false")
        return body

    # -- decode

    def invite_offers(self, node: str, incarnation: Incarnation, generation: int = 0) -> bytes:
        """The descriptor with which ``node`` offers its pages to a room. This generation reads them."""
        assert self.reader is not None, "this transport does not read"
        self.reader.invite(node, incarnation, generation)
        receiver, on_device = self.reader.receiver, tuple(np.flatnonzero(self.on_device).tolist())
        place = self._advertised, receiver.port, receiver.secret_of(node)
        return encode(
            self._offers, Invitation(self.node, self.epoch, *place, self.space.sizes.tolist(), on_device, self.links)
        )

    def accept(self, incarnation: Incarnation, allows: Allows) -> None:
        """Read this incarnation's offers where ``allows`` permits. Writes cannot be checked."""
        if self.reader is not None:
            self.reader.accept(incarnation, allows)

    def revoke(self, incarnation: Incarnation) -> bool:
        """Start no more reads. Returns False: that proves nothing about writes, or reads under way."""
        if self.reader is not None:
            self.reader.stop(incarnation)
        return False

    def disconnect(self, node: str, epoch: int) -> None:
        super().disconnect(node, epoch)
        if self.reader is not None:
            self.reader.departed(node, epoch)

    def close_generation(self, generation: int) -> None:
        """Also end the generation's reads.

        Neither library waits for the copies that it has queued on the GPU when it is destroyed, and their streams are
        private. So the whole device is awaited: before the peers' memory is unmapped, and after the last copy.
        """
        peers = [] if self.reader is None else self.reader.end_peers(generation)
        until_s = time.monotonic() + STOP_LIMIT_S
        if not all(peer.has_stopped(until_s - time.monotonic()) for peer in peers):
            raise TransportError(f"{self.name}: a read has not returned for {STOP_LIMIT_S:g} s; it is tried again")
        if peers:
            self._await_device()
        super().close_generation(generation)
        self._await_device()
        if self.reader is not None:
            self.reader.closed(generation)

    def _await_device(self) -> None:
        if self._select_device is not None:
            try:
                torch_with_cuda("CUDA memory").cuda.synchronize(index_of(self.regions))
            except RuntimeError as error:
                raise TransportError(f"{self.name}: the GPU's copies cannot be awaited: {one_line(error)}") from None

    def _close(self) -> None:
        if self.reader is not None:
            self.reader.receiver.close(0.5)
            self._ended += [peer for generation in list(self.agents) for peer in self.reader.end_peers(generation)]
        super()._close()

    # -- prefill

    @property
    def _offers(self) -> str:
        return f"{self.name}-offers"

    def _decode(self, descriptor: bytes, node: str, epoch: int) -> Body:
        if is_descriptor_of(self._offers, descriptor):
            return decode(self._offers, descriptor, Invitation, node, epoch)
        return super()._decode(descriptor, node, epoch)

    def _reach(self, body: Any) -> Any:
        if not isinstance(body, Invitation):
            return super()._reach(body)
        if self.pinned is None:
            raise TransportError(f"{self.name}: to be offered, each region of GPU memory must keep its tensor")
        hello = Hello(self.node, self.epoch, body.cookie, writer=self._writer)
        if not set(self.links).isdisjoint(body.links):
            return OfferPeer(self, body, hello)
        _log.warning("%s: neither RDMA nor NVLink leads to %s, so its KV goes over tcp", self.node, body.node)
        return SendingPeer(self, body, hello)
