"""NIXL and Mooncake with both data paths, and the facts by which decode chooses between them.

Through a NIC, prefill writes (``agents/generations.py``). A writer that has mapped decode's memory,
as over NVLink or CUDA IPC, could not be fenced. So there prefill offers and decode reads
(``offers.py``, ``reads.py``). Where the library has only TCP and its writes could reach decode's
successor, prefill sends the bytes over the connection for offers.

Whether the library could map the memory is inferred from its settings, and assumed if in doubt.
``statemachine.ranks.fence.protection`` then chooses for each prefill rank. Whether a read works is
observed (``checking_peer.py``).
"""

from __future__ import annotations

import contextlib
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
from kvpoll.runtime.transports.agents.agent import Agent, AgentDescriptor
from kvpoll.runtime.transports.agents.agent_peer import SCRATCH_BYTES, register_buffer
from kvpoll.runtime.transports.agents.generations import AgentTransport
from kvpoll.runtime.transports.capabilities import FALLBACKS, Capabilities, PathTaken, Way
from kvpoll.runtime.transports.gpu.cuda_device import index_of, torch_with_cuda
from kvpoll.runtime.transports.interface import (
    Allows,
    Death,
    Region,
    TransportError,
    Wake,
    one_line,
)
from kvpoll.runtime.transports.plans.ranges import Space
from kvpoll.runtime.transports.reading.offers import Invitation, OfferPeer, SendingPeer
from kvpoll.runtime.transports.reading.packing import Packer
from kvpoll.runtime.transports.reading.reads import Reader
from kvpoll.runtime.transports.writing.descriptors import (
    Body,
    Hello,
    decode,
    encode,
    is_descriptor_of,
)
from kvpoll.spec.bounded import put_newest
from kvpoll.spec.vocabulary import Incarnation

GPU_ONLY: Final = "reaches_only_gpu_memory"
PACKS: Final = "packs"
MACHINE: Final = "machine="
"""Features in a prefill rank's registration."""

KEPT: Final = "the GPU memory of a prefill that has died stays allocated until this decode restarts"

STOP_LIMIT_S: Final = 90.0
"""How long a fence waits for reading threads, or for a graph capture. Mooncake can block a thread
for a minute.
"""

PORTS_TRIED: Final = 64
"""Most ports of the library's range to try for the listener that takes offers."""

PATHS_MAX: Final = 4096
"""Most prefill instances whose path is remembered."""

ANY_EPOCH: Final = -1
"""Stands for all instances of a prefill rank, in the table of paths."""


class Mapper(NamedTuple):
    """A means by which a writer could map this process's memory."""

    name: str
    crosses_machines: bool = True


@cache
def machine() -> str:
    """Return this machine's name. As in UCX, it follows the boot id, which containers share."""
    boot_id = Path("/proc/sys/kernel/random/boot_id").read_bytes()
    return MACHINE + hashlib.blake2b(boot_id, digest_size=8).hexdigest()


@cache
def process_id(pid: int) -> str:
    """Return a name that no other process has had. It begins with ``machine()``.

    pid: the key of the cache, without which a forked child would get its parent's name.
    """
    return f"{machine()} {os.urandom(8).hex()}"


class TwoPathTransport(AgentTransport):
    """An ``AgentTransport`` that can also offer and read.

    * listens: the host and the advertised address at which decode takes offers.
    * fence: if unset, decode fences. False never replaces decode's agent, and so rules out reads.
      True promises that no writer maps the memory; if one does, the fence does not hold.
    * reads: True reads from every prefill, and False from none.
    * keep_mappings: False maps no memory that the library would never release.
    * tcp_fallback: False fails a request whose KV the library cannot read.
    * copy_kernel: see ``PostingTransport``.
    * packer: on prefill, if decode can read its staging buffers.
    """

    keeps_mappings = True
    """An agent's ``disconnect`` does not unmap a peer's memory."""
    read_bytes_min = 0
    """The shortest range that the library can read."""
    leak = ""
    """Why a mapping would leak, if it would. Decode then maps no memory."""
    has_detour = False
    """Decode can fall back to a reading agent that maps nothing, and goes through a NIC."""
    has_short_pages = False
    """Decode's pool has many short pages. It is set before ``register``."""
    stages_writes = False
    """Even with a NIC, the library may place a peer's write by a copy that it queues on the GPU."""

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
        copy_kernel: bool | int = False,
    ) -> None:
        # This comes first, because ``close`` needs it even if the constructor raises.
        self.reader: Reader | None = None
        super().__init__(node, epoch, wake, on_death, copy_kernel)
        self.packer: Packer | None = None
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
        self.can_fence = _is_allowed(fence)
        if reads and not self.can_fence:
            raise TransportError(
                f"{self.name}: only the fence ends a failed read; "
                "leave out fence=false or reads=true"
            )
        self.always_reads = bool(reads)
        self.may_send = _is_allowed(tcp_fallback)
        self._may_read = self.can_fence and _is_allowed(reads)
        self._may_leak = _is_allowed(keep_mappings)
        self._is_never_mapped = bool(fence)
        self._listens = listens

        self._mapper: Mapper | None = None
        self.links: tuple[str, ...] = ()
        self._writer_id = os.urandom(8)
        self.on_leftovers: Callable[[int], None] = lambda generation: None
        self._log = Moments(node, epoch)
        self._written: set[int] = set()  # The generations that a writer was invited to.

        self._lock = threading.Lock()  # It guards the next two, which reading threads change.
        self._paths: dict[tuple[str, int], PathTaken] = {}
        self._next_sample_offset = SCRATCH_BYTES

    def capabilities(self) -> Capabilities:
        return replace(
            super().capabilities(),
            reads=self,
            paths=self._paths_by_node,
            write_hazard=self._write_hazard,
        )

    # -- for subclasses

    @abstractmethod
    def _find_mapper(self, regions: Sequence[Region]) -> Mapper | None:
        """Return how a writer could map this memory; None if all bytes pass the agent or a NIC."""

    @abstractmethod
    def _port_range(self) -> tuple[str, str]:
        """Return the first and last port that the environment allows the library, or ""."""

    def _find_links(self, regions: Sequence[Region]) -> tuple[str, ...]:
        """Return names for the links on which the library may be able to read."""
        return ("any",)

    @abstractmethod
    def mapping_key(self, body: Any, generation: int) -> str | None:
        """Return the key under which the library caches a peer's mappings; None if it makes none.

        ``agents/mappings.py`` says why that matters.
        """

    def _write_hazard(self) -> str | None:
        """Return why the library should not write to this rank, or None."""
        return None

    def _reason_to_send(self) -> str | None:
        """Return why prefill should send the bytes, although decode could read them; or None."""
        return None

    @property
    def _is_free_to_send(self) -> bool:
        return self.may_send and not self.always_reads and self._mapper is None

    def _data_address(self, advertised: str) -> str:
        """Return where decode takes offers and the fallback's bytes, given its usual address."""
        return advertised

    @property
    def keeps_read_state(self) -> bool:
        """Whether an agent keeps sockets or mappings of a prefill that is gone, for good."""
        return False

    def reading_agent(self, generation: int, maps: bool = True) -> Agent:
        """Return the agent through which a generation reads. May block. Raises TransportError."""
        return self.agents[generation]

    def keep_mapped(self, agent: Agent, body: AgentDescriptor) -> None:
        """Have a peer's memory mapped once, where the library has no cache that does so."""
        try:
            if not self.keeps_mappings:
                agent.keep_mapped(body)
        except TransportError as error:
            self._log(
                "mappings_repeated", level=logging.WARNING, peer=body.node, text=one_line(error)
            )

    def _note_leak(self, remedy: str) -> None:
        """Warn that the library never unmaps, or give up mapping if ``keep_mappings`` is false.

        A dead prefill cannot restart while decode keeps its GPU memory allocated.
        """
        if not self.is_written_to:
            return
        if self._may_leak:
            self._log("mappings_kept", level=logging.WARNING, remedy=remedy, text=KEPT)
        else:
            remedy += ", or accept that by leaving out the transport option keep_mappings=false"
            self.leak = f"the library would keep a dead prefill's GPU memory allocated; {remedy}"
            self._log(
                "mappings_refused",
                level=logging.WARNING,
                text=f"NVLink and CUDA IPC are not used: {self.leak}",
            )

    # -- startup

    def _export(self, regions: Sequence[Region], generation: int = 0) -> Body:
        is_first = generation == 0
        # Only Mooncake's NVLink reaches no host memory. It always maps, even with fence=true.
        trusts_declaration = self._is_never_mapped and self.reaches_host
        if is_first:
            self._mapper = None if trusts_declaration else self._find_mapper(regions)
        body = super()._export(regions, generation)
        self.links = self._find_links(regions)
        if is_first and self.is_written_to:
            self._prepare_decode(regions)
        if self.reader is not None and self._reason_to_send() is None:
            self._prepare_reads(regions, generation)
        return body

    def _make_buffers(self, regions: Sequence[Region]) -> None:
        super()._make_buffers(regions)
        # NVLink between machines reaches only fabric memory, which these buffers are not.
        mapper = self._find_mapper(regions)
        is_readable = mapper is None or not mapper.crosses_machines
        if self.bounces is not None and is_readable and not self.is_written_to:
            # Without the buffers, the pages are offered as they lie.
            with contextlib.suppress(TransportError, RuntimeError, MemoryError):
                packer = Packer(self.bounces, regions)
                for buffer in packer.buffers:
                    register_buffer(self.agent, buffer)
                self.packer = packer

    def _described(self, agent: Agent, regions: Sequence[Region]) -> Sequence[Region]:
        if self.packer is None:
            return regions
        for buffer in self.packer.buffers:
            register_buffer(agent, buffer)
        return self.packer.regions

    def _prepare_reads(self, regions: Sequence[Region], generation: int) -> None:
        """Make a new generation ready to read, before a request can use it."""
        self._prepare_transfers(self.agents[generation])

    def _prepare_decode(self, regions: Sequence[Region]) -> None:
        if self.can_fence and index_of(regions) is not None:
            # A fence must also know of the captures that have begun before it.
            watch_captures(torch_with_cuda("CUDA memory").cuda.CUDAGraph)
        # GPU memory is also read without a mapper, from a prefill with a larger TP size.
        may_need_reads = self.always_reads or self._mapper is not None or self.space.has_device
        takes_offers = may_need_reads or self.has_short_pages or self._write_hazard() is not None
        if self._may_read and self.pinned is not None and takes_offers:
            self._start_reader(regions)
        elif not self.reaches_host:
            raise TransportError(
                f"{self.name}: over NVLink decode must read; leave out fence=false and reads=false"
            )

    def _start_reader(self, regions: Sequence[Region]) -> None:
        usual = advertised(*self._listens)
        self._advertised = self._data_address(usual)
        host = listening_host(*self._listens) if self._advertised == usual else self._advertised
        self.reader = Reader(self, Space.of(regions), host, self._offer_ports())
        # The callback is assigned later, so it has to be looked up at each call.
        self.reader.on_leftovers = lambda generation: self.on_leftovers(generation)

    def _offer_ports(self) -> list[int]:
        """Return ports from the library's range, which a firewall lets through; or [0] for any."""
        first, last = (each.strip() for each in self._port_range())
        if not (first.isdecimal() and last.isdecimal()):
            return [0]
        allowed = range(int(first), int(last) + 1)
        return random.SystemRandom().sample(allowed, min(len(allowed), PORTS_TRIED)) or [0]

    # -- the path to a peer

    @property
    def can_read(self) -> bool:
        return self.reader is not None

    @property
    def has_gpu_memory(self) -> bool:
        return self._select_device is not None

    def note_path(self, node: str, epoch: int, way: Way, reason: str) -> None:
        """Record how KV arrives from a prefill rank, and log a change. Any thread may call it."""
        known = self._paths.get((node, epoch))
        if known is None or known["way"] != way:
            with self._lock:
                put_newest(self._paths, (node, epoch), PathTaken(way=way, reason=reason), PATHS_MAX)
            level = logging.WARNING if way in FALLBACKS else logging.INFO
            self._log(
                "data_path", level=level, peer=node, transport=self.name, way=way, reason=reason
            )

    def _paths_by_node(self) -> dict[str, PathTaken]:
        return {node: path for (node, _), path in self._paths.copy().items()}

    def sample_space(self, nbytes: int) -> Region:
        """Return the next piece of the scratch memory, which is used as a ring.

        A late read into a reused piece can only make a comparison fail. The ring leaves out the
        first bytes, which connection tests use.
        """
        scratch = self.read_scratch
        if nbytes > scratch.nbytes - SCRATCH_BYTES:
            raise TransportError(
                f"{self.name}: prefill has too many regions to compare samples of them"
            )
        with self._lock:
            offset = self._next_sample_offset
            if offset + nbytes > scratch.nbytes:
                offset = SCRATCH_BYTES
            self._next_sample_offset = offset + nbytes
        return scratch._replace(address=scratch.address + offset, nbytes=nbytes)

    @property
    def features(self) -> tuple[str, ...]:
        """What a prefill rank adds to its registration."""
        marks = {GPU_ONLY: not self.reaches_host, PACKS: self.packer is not None and self.links}
        return (machine(), *(mark for mark, holds in marks.items() if holds))

    def mapped_by(self, features: Sequence[str]) -> str | None:
        """Return how a prefill rank with these features could map this memory, or None."""
        if self._mapper is None:
            return None
        is_elsewhere = any(each.startswith(MACHINE) and each != machine() for each in features)
        if is_elsewhere and not self._mapper.crosses_machines:
            return None
        return self._mapper.name

    def writer_hazard(self, features: Sequence[str]) -> str | None:
        """Return why a prefill rank with these features should not write to this rank, or None."""
        return None

    def gains_by_packing(self, features: Sequence[str]) -> bool:
        """Return whether such a prefill rank should pack or send this rank's short pages."""
        can_read_packed = PACKS in features and bool(self.links) and self.may_send
        return self.has_short_pages and (can_read_packed or self._reason_to_send() is not None)

    # -- decode

    def invite(self, node: str, incarnation: Incarnation, generation: int = 0) -> bytes:
        self._written.add(generation)
        devices = ", ".join(sorted(self._nics or ())) or "no RDMA device"
        self.note_path(node, ANY_EPOCH, way="writes", reason=f"decode has opened {devices}")
        return super().invite(node, incarnation, generation)

    def stop_reads(self, incarnation: Incarnation, then: Callable[[], None]) -> None:
        assert self.reader is not None, "this transport does not read"
        self.reader.stop(incarnation, then)

    def invite_offers(self, node: str, incarnation: Incarnation, generation: int = 0) -> bytes:
        """Return the descriptor with which ``node`` offers or sends pages to this generation."""
        assert self.reader is not None, "this transport does not read"
        self.reader.invite(node, incarnation, generation)
        receiver = self.reader.receiver
        reason_to_send = self._reason_to_send()
        if reason_to_send is not None:
            self.note_path(node, ANY_EPOCH, way="sends", reason=reason_to_send)
        invitation = Invitation(
            node=self.node,
            epoch=self.epoch,
            host=self._advertised,
            port=receiver.port,
            cookie=receiver.secret_of(node),
            sizes=self.space.sizes.tolist(),
            on_device=tuple(np.flatnonzero(self.space.on_device).tolist()),
            proves=reason_to_send is None,
            takes_packed=self.may_send,
        )
        return encode(self._invitation_name, invitation)

    def accept(self, incarnation: Incarnation, allows: Allows) -> None:
        """Read this incarnation's offers where ``allows`` permits. Writes cannot be checked."""
        if self.reader is not None:
            self.reader.accept(incarnation, allows)

    def revoke(self, incarnation: Incarnation) -> bool:
        """Start no more reads. Returns False, since writes and reads under way may go on."""
        if self.reader is not None:
            self.reader.stop(incarnation)
        return False

    def disconnect(self, node: str, epoch: int) -> None:
        super().disconnect(node, epoch)
        with self._lock:
            self._paths.pop((node, epoch), None)
            self._paths.pop((node, ANY_EPOCH), None)
        if self.reader is not None:
            self.reader.departed(node, epoch)

    def close_generation(self, generation: int) -> None:
        """End a generation's reads, and destroy its agents. Raises TransportError.

        Neither library waits for the copies that it has queued on the GPU when it is destroyed, and
        their streams are private. So the whole device is awaited: before the peers' memory is
        unmapped, and after the last copy.

        That has to take turns with the engine's graph captures, so it is done only if a copy may be
        queued: after a read of pages, samples or a test that has not completed, or after writes
        that may have passed through host memory.
        """
        peers = [] if self.reader is None else self.reader.end_peers(generation)
        until_s = clock.wall_s() + STOP_LIMIT_S
        if not all(peer.has_stopped(until_s - clock.wall_s()) for peer in peers):
            raise TransportError(
                f"{self.name}: a read has not returned for {STOP_LIMIT_S:g} s; it is tried again"
            )
        has_copies = self._has_lost_tests(generation) or any(peer.holds for peer in peers)
        if has_copies:
            self._await_device()
        with self._changing:
            self._close_agents(generation)
        had_staged_writes = generation in self._written and (self.stages_writes or not self._nics)
        if has_copies or had_staged_writes:
            self._await_device()
        self._written.discard(generation)
        if self.reader is not None:
            self.reader.closed(generation)

    def _has_lost_tests(self, generation: int) -> bool:
        return self.reader is not None and self.reader.has_lost_tests(generation)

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
            self.reader.receiver.close(limit_s=0.5, memory=self.regions)
            for generation in list(self.agents):
                self._ended += self.reader.end_peers(generation)
        super()._close()

    def _shut_down(self) -> None:
        if any(map(self._has_lost_tests, list(self.agents))):
            self._await_device()
        super()._shut_down()

    # -- prefill

    @property
    def _invitation_name(self) -> str:
        """The transport name in the descriptor of an ``Invitation``."""
        return f"{self.name}-offers"

    def _decode(self, descriptor: bytes, node: str, epoch: int) -> Body:
        if is_descriptor_of(self._invitation_name, descriptor):
            return decode(self._invitation_name, descriptor, Invitation, node, epoch)
        return super()._decode(descriptor, node, epoch)

    def _make_peer(self, body: Any) -> Any:
        if not isinstance(body, Invitation):
            if self.packer is not None:
                self.packer.reserved = 1
            return super()._make_peer(body)
        if self.pinned is None:
            raise TransportError(
                f"{self.name}: to be offered, each region of GPU memory must keep its tensor"
            )
        hello = Hello(self.node, self.epoch, body.cookie, writer=self._writer_id)
        if body.proves:
            return OfferPeer(self, body, hello, self.packer)
        return SendingPeer(self, body, hello)


def _is_allowed(option: bool | None) -> bool:
    """Return whether an option that is on by default has not been switched off."""
    return option is None or bool(option)
