"""The base class of the built-in transports: it registers memory, keeps peers and posts writes.

A subclass registers memory (``_export``), creates the peer for an owner (``_make_peer``) and shuts
down (``_close``). Everything here runs in the thread of the transport's user. The bytes move in
each peer's own thread (``writer_thread.py``).
"""

from __future__ import annotations

import contextlib
import logging
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from operator import attrgetter
from typing import Any, ClassVar, Final, Generic, TypeVar

from kvpoll.runtime.system import clock, threads
from kvpoll.runtime.system.bounded_calls import finish_within
from kvpoll.runtime.transports.capabilities import Capabilities
from kvpoll.runtime.transports.gpu.bounce import BOUNCE_BYTES, Bounces
from kvpoll.runtime.transports.gpu.cuda_device import selected, selector
from kvpoll.runtime.transports.gpu.kernel import kernel_blocks
from kvpoll.runtime.transports.interface import (
    Allows,
    Caps,
    Copies,
    Progress,
    Region,
    Tag,
    TransportError,
    Wake,
)
from kvpoll.runtime.transports.plans.compact import CompactCopies
from kvpoll.runtime.transports.plans.plan import Plan, planned
from kvpoll.runtime.transports.plans.ranges import BadRange, Space
from kvpoll.runtime.transports.writing.descriptors import NODE_BYTES_MAX, Body, decode, encode
from kvpoll.runtime.transports.writing.discards import Discards
from kvpoll.runtime.transports.writing.posting import PostedWrites, Write
from kvpoll.runtime.transports.writing.writer_thread import Peer
from kvpoll.spec.vocabulary import Incarnation

CLOSE_LIMIT_S: Final = 2.0
"""How long ``close`` blocks at most, as ``interface.Transport`` promises."""

_log = logging.getLogger("kvpoll.runtime")

P = TypeVar("P", bound=Peer[Any, Any])


class PostingTransport(ABC, Generic[P]):
    """Implements ``interface.Transport`` with one peer for each descriptor of an owner.

    * form: the type of its descriptors' body.
    * copy_kernel: move GPU memory with ``gpu/kernel.py``. A number caps its blocks.
    * gpu_copies: the mechanism that moves it, once memory on a GPU is registered.
    """

    name: str
    caps: Caps
    form: ClassVar[type[Body]]

    def __init__(self, node: str, epoch: int, wake: Wake, copy_kernel: bool | int = False) -> None:
        if not 0 < len(node.encode()) <= NODE_BYTES_MAX:
            raise TransportError(
                f"{self.name}: the node's name {node!r} must have 1 to {NODE_BYTES_MAX} bytes"
            )
        self.node = node
        self.kernel_blocks = kernel_blocks(copy_kernel)
        self.gpu_copies: str | None = None
        self.epoch = epoch
        self.writes = PostedWrites(wake)
        self.discards = Discards(node, epoch)
        self.regions: tuple[Region, ...] = ()
        self.space = Space([])
        # The peers by node and epoch, and then by descriptor. Each generation has a descriptor.
        self._instances: dict[tuple[str, int], dict[bytes, P]] = {}
        self._ended: list[P] = []  # Retired peers that still have a thread or unsettled parts.
        self._closed = False
        self._select_device: Callable[[], None] | None = None

    # -- for subclasses

    @abstractmethod
    def _export(self, regions: Sequence[Region]) -> Body:
        """Register the memory, and return the body of the descriptor. Raises TransportError."""

    @abstractmethod
    def _make_peer(self, body: Any) -> P:
        """Create the peer for an owner's descriptor, without waiting for a connection."""

    def _make_bounces(
        self, regions: Sequence[Region], is_pinned: bool = True, nbytes: int = BOUNCE_BYTES
    ) -> Bounces:
        # After the kernel has failed its check, a second attempt would only warn again.
        blocks = 0 if self.gpu_copies == "strided" else self.kernel_blocks
        bounces = Bounces(regions, is_pinned, nbytes, blocks)
        if bounces.copies is not None:
            self.gpu_copies = bounces.copies.name
        return bounces

    def _decode(self, descriptor: bytes, node: str, epoch: int) -> Body:
        return decode(self.name, descriptor, self.form, node, epoch)

    def _retire(self, peer: P, reason: str) -> None:
        """Stop writing to a peer, and fail its queued writes."""
        peer.end(reason)
        self._ended = [other for other in [*self._ended, peer] if not other.join(0)]

    def _start(self, peer: P, tag: Tag, plan: Plan) -> int:
        """Start a write of one or more checked ranges, and return its handle."""
        write = self.writes.add(Write(tag, plan, nudge=peer.nudge))
        # The first write starts the peer's thread, which would otherwise use GPU 0.
        with threads.starting_with(self._select_device):
            peer.submit(write)
        return write.handle

    @abstractmethod
    def _close(self) -> None:
        """End threads, sockets and mappings."""

    def _plan(self, copies: Copies | CompactCopies, peer: P) -> Plan:
        plan = planned(copies, self.space, peer.space)
        peer.check(plan)
        return plan

    # -- the interface of transports

    def capabilities(self) -> Capabilities:
        """Return what all built-in transports can do."""
        # A subclass's own ``poll`` can report changes that the table has not recorded.
        has_own_poll = type(self).poll is not PostingTransport.poll
        return Capabilities(
            plans="compact",
            takes_test_pattern="host" in self.caps.memory,
            changed=None if has_own_poll else self.writes.take_changed,
            disconnect=self.disconnect,
            heard_s=attrgetter("heard_s"),
            expire=self.expire,
            obstacle=self.obstacle,
            discards=lambda: self.discards.counts,
            gpu_copies=lambda: self.gpu_copies,
        )

    def register(self, regions: Sequence[Region]) -> bytes:
        """Register this process's memory, and return its descriptor. Raises TransportError."""
        self._check_registration(regions)
        with selected(regions):
            body = self._export(regions)
        self._select_device = selector(regions)
        self.regions = tuple(regions)
        self.space = Space.of(regions)
        self.descriptor = encode(self.name, body)
        return self.descriptor

    def _check_registration(self, regions: Sequence[Region]) -> None:
        if self._closed:
            raise TransportError(f"{self.name}: the transport is closed: create a new one")
        if self.regions:
            raise TransportError(
                f"{self.name}: memory is already registered: create another transport for more"
            )
        if not regions:
            raise TransportError(f"{self.name}: no region was given: register at least one")
        for index, region in enumerate(regions):
            if region.kind not in self.caps.memory:
                raise TransportError(
                    f"{self.name}: region {index} is {region.kind} memory: it takes "
                    f"{' and '.join(sorted(self.caps.memory))} memory; "
                    "other transports take other kinds"
                )
            if region.nbytes <= 0 or region.address <= 0:
                raise TransportError(
                    f"{self.name}: region {index} has {region.nbytes} bytes at "
                    f"{region.address:#x}: register a non-empty region with a valid address"
                )

    def invite(self, node: str, incarnation: Incarnation) -> bytes:
        """Return the one descriptor, which gives access to all registered memory."""
        return self.descriptor

    def connect(self, descriptor: bytes, node: str, epoch: int) -> P:
        """Return the peer for an owner's descriptor. Raises TransportError."""
        known = self._instances.get((node, epoch), {})
        if descriptor in known:
            return known[descriptor]
        peer = self._make_peer(self._decode(descriptor, node, epoch))
        # Peers of other generations stay, since older requests still write through them.
        replaced = [each for each, other in known.items() if other.generation == peer.generation]
        for former in replaced:
            self._retire(known.pop(former), f"{node} epoch {epoch} has sent another descriptor")
        self._instances[node, epoch] = {**known, descriptor: peer}
        return peer

    @property
    def peers(self) -> list[P]:
        """All connected peers."""
        return [peer for peers in self._instances.values() for peer in peers.values()]

    def accept(self, incarnation: Incarnation, allows: Allows) -> None:
        """No-op: the descriptor gives access to all of the owner's memory."""

    def revoke(self, incarnation: Incarnation) -> bool:
        """Return False: a one-sided writer cannot be kept out of memory that it was given."""
        return False

    def fence(self, node: str, epoch: int) -> bool:
        """Return whether the owner places the bytes, and so can reject those of any writer."""
        return not self.caps.one_sided

    def let_go(self, node: str) -> None:
        """Disconnect from all instances of a node. It may be connected again."""
        for known_node, epoch in list(self._instances):
            if known_node == node:
                self.disconnect(node, epoch)

    def disconnect(self, node: str, epoch: int) -> None:
        """Disconnect from one instance of a node. Writes that are still queued for it fail."""
        for peer in self._instances.pop((node, epoch), {}).values():
            self._retire(peer, f"{node} was disconnected")

    def post(self, peer: P, copies: Copies | CompactCopies, tag: Tag) -> int:
        """Start a write. With a range outside the regions, it fails and settles at once."""
        try:
            plan = self._plan(copies, peer)
        except BadRange as bad:
            return self.writes.add_ended(tag, str(bad))
        except Exception as error:  # No byte has moved yet, so the write can settle.
            return self.writes.add_ended(tag, threads.note(error))
        if not plan.total:
            return self.writes.add_ended(tag)
        if self._closed:
            return self.writes.add_ended(tag, "the transport is closed")
        return self._start(peer, tag, plan)

    def poll(self, handle: int) -> Progress:
        """Return the state of a write. Raises KeyError for an unknown handle."""
        return self.writes.poll(handle)

    def abort(self, handle: int) -> None:
        """Ask a write to stop. This does not prove that it has."""
        self.writes.abort(handle)

    def expire(self, handle: int, reason: str) -> None:
        """``abort``, with this as the reason of the failure."""
        self.writes.fail_handle(handle, reason)
        self.abort(handle)

    def obstacle(self) -> str | None:
        """Return what keeps this transport from moving bytes for any peer, if it knows of any."""
        return None

    def forget(self, handle: int) -> None:
        """The user will not poll this handle again."""
        self.writes.forget(handle)

    def close(self) -> None:
        """End threads, sockets and mappings. A second call does nothing.

        What is not done within ``CLOSE_LIMIT_S`` goes on in a thread, which keeps the memory.
        """
        with self.writes.lock:
            if self._closed:
                return
            self._closed = True
        with threads.starting_with(self._select_device):
            has_ended = finish_within(CLOSE_LIMIT_S, "kvpoll-close", self._close)
        if not has_ended:
            _log.warning("%s: %s is still closing, and keeps its memory", self.node, self.name)

    def _end_peers(self, linger_s: float, limit_s: float) -> bool:
        """Fail all writes. Returns whether nothing reads this process's memory any more.

        linger_s: how long parts in flight are still polled.
        limit_s: how long to wait for all threads together.
        """
        until_s = clock.wall_s() + limit_s
        peers = [*self.peers, *self._ended]
        for peer in peers:
            peer.keep(self.regions)
            peer.end("the transport is closed", linger_s)
        joined = [peer.join(until_s - clock.wall_s()) for peer in peers]
        self.writes.fail_all("the transport is closed", settled=all(joined))
        return all(joined)

    def __del__(self) -> None:
        with contextlib.suppress(Exception):
            self.close()
