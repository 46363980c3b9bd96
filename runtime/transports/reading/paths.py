"""NIXL and Mooncake with both data paths, and the facts by which a decode rank chooses one for each
prefill rank.

Through a NIC, prefill writes (``generations.py``). Where the library could map decode's memory,
prefill offers and decode reads (``offers.py``, ``reads.py``). Whether it could is inferred from its
settings, and assumed if in doubt. The rule is ``statemachine.ranks.fence.protection``. Whether a
read works is observed (``proving_peer.py``).
"""

from __future__ import annotations

import hashlib
import logging
import os
import random
import threading
from abc import abstractmethod
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import cache
from pathlib import Path
from typing import Any, Final, NamedTuple

import numpy as np

from kvpoll.runtime.system import clock
from kvpoll.runtime.system.addresses import advertised, listening_host
from kvpoll.runtime.system.graph_capture import watch_captures
from kvpoll.runtime.system.logs import Moments
from kvpoll.runtime.transports.agents.agent_peer import SCRATCH_BYTES, Agent
from kvpoll.runtime.transports.agents.generations import AgentTransport
from kvpoll.runtime.transports.capabilities import FALLBACKS, Capabilities, PathTaken, Way
from kvpoll.runtime.transports.gpu.cuda_device import index_of, torch_with_cuda
from kvpoll.runtime.transports.interface import Allows, Death, Region, TransportError, Wake
from kvpoll.runtime.transports.plans.ranges import Space
from kvpoll.runtime.transports.reading.offers import Invitation, OfferPeer, SendingPeer
from kvpoll.runtime.transports.reading.reads import Reader
from kvpoll.runtime.transports.writing.posting import (
    Body,
    Hello,
    decode,
    encode,
    is_descriptor_of,
    one_line,
)
from kvpoll.spec.bounded import put_newest
from kvpoll.spec.vocabulary import Incarnation

OFFERS: Final = "offers_pages"
GPU_ONLY: Final = "reaches_only_gpu_memory"
MACHINE: Final = "machine="
"""Features in a prefill rank's registration."""

KEPT: Final = "the GPU memory of a prefill that has died stays allocated until this decode restarts"

STOP_LIMIT_S: Final = 90.0
"""How long a fence waits for reading threads, or for a graph capture. Mooncake can block a thread
for a minute.
"""

PORTS_TRIED: Final = 64
PATHS_MAX: Final = 4096

_log = logging.getLogger("kvpoll.runtime")


class Mapper(NamedTuple):
    """A means by which a writer could map this process's memory, and whether it works from another
    machine.
    """

    name: str
    crosses_machines: bool = True


@cache
def machine() -> str:
    """As in UCX, processes with one boot id are on one machine, whatever their containers."""
    return (
        MACHINE
        + hashlib.blake2b(
            Path("/proc/sys/kernel/random/boot_id").read_bytes(), digest_size=8
        ).hexdigest()
    )


@cache
def process_id(pid: int) -> str:
    """A name that no other process has had. It begins with ``machine()``. pid: so that a forked
    child gets its own.
    """
    return f"{machine()} {os.urandom(8).hex()}"


class TwoPathTransport(AgentTransport):
    """An ``AgentTransport`` that can also offer and read.

    listens: the host and the advertised address at which decode takes offers. fence: False never
    replaces decode's agent, which reads need too; True declares that no writer maps the memory.
    reads: always or never read.
    keep_mappings: False maps no memory that the library would never release. tcp_fallback: False
    fails a request whose KV the library cannot read.

    keeps_mappings: an agent's ``disconnect`` does not unmap a peer's memory. read_bytes_min: it
        reads no shorter range.
    leak: why decode must map no memory, if that is so. has_detour: there is a reading agent that
        maps nothing.
    """

    keeps_mappings = True
    read_bytes_min = 0
    leak = ""
    has_detour = False

    def __init__(
        self,
        node: str,
        epoch: int,
        wake: Wake,
        on_death: Death,
        listens: tuple[str, str | None],
        fence: bool | None,
        reads: bool | None,
        keep_mappings: bool | None = None,
        tcp_fallback: bool | None = None,
    ) -> None:
        self.reader: Reader | None = None
        super().__init__(node, epoch, wake, on_death)
        switches = {
            "fence": fence,
            "reads": reads,
            "keep_mappings": keep_mappings,
            "tcp_fallback": tcp_fallback,
        }
        for option, value in switches.items():
            if value not in (None, True, False):
                raise TransportError(
                    f"{self.name}: the option {option} is {value!r}; give true or false"
                )
        self.can_fence = fence is None or bool(fence)
        if reads and not self.can_fence:
            raise TransportError(
                f"{self.name}: only the fence ends a failed read; "
                "leave out fence=false or reads=true"
            )
        self.always_reads, self._may_read = (
            bool(reads),
            self.can_fence and (reads is None or bool(reads)),
        )
        self._listens, self._is_never_mapped = listens, bool(fence)
        self._may_leak, self.may_send = keep_mappings in (None, True), tcp_fallback in (None, True)
        self._mapper: Mapper | None = None
        self.links: tuple[str, ...] = ()
        self._writer = os.urandom(8)
        self.on_leftovers: Callable[[int], None] = lambda generation: None
        self._paths: dict[tuple[str, int], PathTaken] = {}
        self._log = Moments(node, epoch)
        self._unreadable: set[str] = set()
        self._written: set[int] = set()  # the generations that a writer was invited to
        self._samples_at, self._lock = SCRATCH_BYTES, threading.Lock()

    def capabilities(self) -> Capabilities:
        return replace(super().capabilities(), reads=self, paths=self._paths_by_node)

    # -- what an adapter provides

    @abstractmethod
    def _find_mapper(self, regions: Sequence[Region]) -> Mapper | None:
        """How the agent could let a writer map this memory; None if all bytes pass through it or
        through a NIC.
        """

    @abstractmethod
    def _port_range(self) -> tuple[str, str]:
        """The first and last port that the environment allows the library. A firewall lets these
        through.
        """

    def _find_links(self, regions: Sequence[Region]) -> tuple[str, ...]:
        """Names for the links on which the library may be able to read. With 0.3.0, one name in
        common decides it.
        """
        return ("any",)

    @abstractmethod
    def mapping_key(self, body: Any, generation: int) -> str | None:
        """The key under which the library caches mappings of a peer (``claims.py``); None if it
        makes none.
        """

    def reading_agent(self, generation: int, maps: bool = True) -> Agent:
        """The agent through which a generation reads. May block. Raises TransportError if it must
        not read.
        """
        return self.agents[generation]

    def keep_mapped(self, agent: Agent, body: Any) -> None:
        """Have a peer's memory mapped once, where the library has no cache that does so."""
        try:
            if not self.keeps_mappings:
                agent.keep_mapped(body)
        except TransportError as error:
            self._log(
                "mappings_repeated", level=logging.WARNING, peer=body.node, text=one_line(error)
            )

    def _note_leak(self, remedy: str) -> None:
        """The library would keep each mapping until this process ends, so that a dead prefill could
        not restart.
        """
        if self.is_written_to and self._may_leak:
            self._log("mappings_kept", level=logging.WARNING, remedy=remedy, text=KEPT)
        elif self.is_written_to:
            remedy += ", or accept that by leaving out the transport option keep_mappings=false"
            self.leak = f"the library would keep a dead prefill's GPU memory allocated; {remedy}"
            self._log(
                "mappings_refused",
                level=logging.WARNING,
                text=f"NVLink and CUDA IPC are not used: {self.leak}",
            )

    # -- the path to a peer

    @property
    def can_read(self) -> bool:
        return self.reader is not None

    @property
    def has_gpu_memory(self) -> bool:
        return self._select_device is not None

    def note_path(self, node: str, epoch: int, way: Way, reason: str) -> None:
        """Record how KV arrives from a prefill rank, and log a change. Any thread. epoch: -1 for
        all of them.
        """
        known = self._paths.get((node, epoch))
        if known is None or known["way"] != way:
            with self._lock:
                put_newest(self._paths, (node, epoch), PathTaken(way=way, reason=reason), PATHS_MAX)
            level = logging.WARNING if way in FALLBACKS else logging.INFO
            self._log(
                "data_path", level=level, peer=node, transport=self.name, way=way, reason=reason
            )

    def _note_unoffered(self, node: str, epoch: int) -> None:
        """A prefill of 0.3.0 that was given no links makes no offer, so no proof would name its
        path.
        """
        if self.leak:
            self.note_path(node, epoch, "tcp", self.leak)

    def _paths_by_node(self) -> dict[str, PathTaken]:
        return {node: path for (node, _), path in self._paths.copy().items()}

    def withhold_links(self, node: str) -> None:
        """Have a prefill rank of 0.3.0 send the bytes of its further requests."""
        self._unreadable.add(node)

    def sample_space(self, nbytes: int) -> Region:
        """The next piece of the scratch memory, which is a ring. A late read can only make a
        comparison fail.
        """
        scratch = self.read_scratch
        if nbytes > scratch.nbytes - SCRATCH_BYTES:
            raise TransportError(
                f"{self.name}: prefill has too many regions to compare samples of them"
            )
        with self._lock:
            at = self._samples_at if self._samples_at + nbytes <= scratch.nbytes else SCRATCH_BYTES
            self._samples_at = at + nbytes
        return scratch._replace(address=scratch.address + at, nbytes=nbytes)

    @property
    def features(self) -> tuple[str, ...]:
        """What a prefill rank adds to its registration."""
        return (OFFERS, machine()) if self.reaches_host else (OFFERS, machine(), GPU_ONLY)

    def mapped_by(self, features: Sequence[str]) -> str | None:
        """How a prefill rank with these features could map this memory; None if it cannot."""
        is_elsewhere = any(each.startswith(MACHINE) and each != machine() for each in features)
        return (
            self._mapper.name
            if self._mapper and (self._mapper.crosses_machines or not is_elsewhere)
            else None
        )

    def _export(self, regions: Sequence[Region], generation: int = 0) -> Body:
        if not generation:
            self._mapper = (
                None if self._is_never_mapped and self.reaches_host else self._find_mapper(regions)
            )
        body = super()._export(regions, generation)
        self.links = self._find_links(regions)
        if generation or not self.is_written_to:
            return body
        if self.can_fence and index_of(regions) is not None:
            # A fence must also know of the captures that have begun before it.
            watch_captures(torch_with_cuda("CUDA memory").cuda.CUDAGraph)
        if (
            self._may_read
            and self.pinned
            and (self.always_reads or self._mapper or self.on_device.any())
        ):
            first, last = (each.strip() for each in self._port_range())
            allowed = (
                range(int(first), int(last) + 1)
                if first.isdecimal() and last.isdecimal()
                else range(0)
            )
            ports = random.SystemRandom().sample(allowed, min(len(allowed), PORTS_TRIED)) or [0]
            space = Space([each.nbytes for each in regions], [each.address for each in regions])
            self._advertised = advertised(*self._listens)
            self.reader = Reader(self, space, listening_host(*self._listens), ports)
            self.reader.on_leftovers = lambda generation: self.on_leftovers(generation)
            self.reader.on_unoffered = self._note_unoffered
        elif not self.reaches_host:
            raise TransportError(
                f"{self.name}: over NVLink decode must read; leave out fence=false and reads=false"
            )
        return body

    # -- decode

    def invite(self, node: str, incarnation: Incarnation, generation: int = 0) -> bytes:
        self._written.add(generation)
        self.note_path(
            node,
            -1,
            "writes",
            "decode has opened " + (", ".join(sorted(self._nics or ())) or "no RDMA device"),
        )
        return super().invite(node, incarnation, generation)

    def stop_reads(self, incarnation: Incarnation, then: Callable[[], None]) -> None:
        assert self.reader is not None, "this transport does not read"
        self.reader.stop(incarnation, then)

    def invite_offers(self, node: str, incarnation: Incarnation, generation: int = 0) -> bytes:
        """The descriptor with which ``node`` offers its pages to a room. This generation reads
        them.
        """
        assert self.reader is not None, "this transport does not read"
        self.reader.invite(node, incarnation, generation)
        receiver, on_device = self.reader.receiver, tuple(np.flatnonzero(self.on_device).tolist())
        links = () if self.may_send and (self.leak or node in self._unreadable) else self.links
        place = self._advertised, receiver.port, receiver.secret_of(node)
        return encode(
            self._offers,
            Invitation(
                self.node, self.epoch, *place, self.space.sizes.tolist(), on_device, links, True
            ),
        )

    def accept(self, incarnation: Incarnation, allows: Allows) -> None:
        """Read this incarnation's offers where ``allows`` permits. Writes cannot be checked."""
        if self.reader is not None:
            self.reader.accept(incarnation, allows)

    def revoke(self, incarnation: Incarnation) -> bool:
        """Start no more reads. Returns False: that proves nothing about writes, or reads
        under way.
        """
        if self.reader is not None:
            self.reader.stop(incarnation)
        return False

    def disconnect(self, node: str, epoch: int) -> None:
        super().disconnect(node, epoch)
        self._unreadable.discard(node)
        with self._lock:
            for each in (epoch, -1):
                self._paths.pop((node, each), None)
        if self.reader is not None:
            self.reader.departed(node, epoch)

    def close_generation(self, generation: int) -> None:
        """Also end the generation's reads.

        Neither library waits for the copies that it has queued on the GPU when it is destroyed, and
        their streams are private. So the whole device is awaited: before the peers' memory is
        unmapped, and after the last copy.
        That has to take turns with the engine's graph captures, so it is done only if a copy may be
        queued: after a read that has not completed, or after writes over TCP.
        """
        peers = [] if self.reader is None else self.reader.end_peers(generation)
        until_s = clock.wall_s() + STOP_LIMIT_S
        if not all(peer.has_stopped(until_s - clock.wall_s()) for peer in peers):
            raise TransportError(
                f"{self.name}: a read has not returned for {STOP_LIMIT_S:g} s; it is tried again"
            )
        has_copies = any(peer.holds for peer in peers)
        if has_copies:
            self._await_device()
        self._close_agents(generation)
        if has_copies or (generation in self._written and not self._nics):
            self._await_device()
        self._written.discard(generation)
        if self.reader is not None:
            self.reader.closed(generation)

    def _close_agents(self, generation: int) -> None:
        super().close_generation(generation)

    def _await_device(self) -> None:
        if self._select_device is not None:
            cuda = torch_with_cuda("CUDA memory").cuda
            try:
                with watch_captures(cuda.CUDAGraph).excluded(limit_s=STOP_LIMIT_S):
                    cuda.synchronize(index_of(self.regions))
            except (RuntimeError, TimeoutError) as error:
                raise TransportError(
                    f"{self.name}: the GPU's copies cannot be awaited: {one_line(error)}"
                ) from None

    def _close(self) -> None:
        if self.reader is not None:
            self.reader.receiver.close(0.5)
            self._ended += [
                peer
                for generation in list(self.agents)
                for peer in self.reader.end_peers(generation)
            ]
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
            raise TransportError(
                f"{self.name}: to be offered, each region of GPU memory must keep its tensor"
            )
        hello = Hello(self.node, self.epoch, body.cookie, writer=self._writer)
        if body.proves or not set(self.links).isdisjoint(body.links):
            return OfferPeer(self, body, hello)
        _log.warning(
            "%s: neither RDMA nor NVLink leads to %s, so its KV goes over tcp", self.node, body.node
        )
        return SendingPeer(self, body, hello)
