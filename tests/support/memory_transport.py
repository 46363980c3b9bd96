"""memory: a deterministic in-process transport for tests, which can reproduce every fault of a real
one.

All endpoints join one ``Fabric``. Nothing moves until ``fabric.step()``, which places one range or
applies one fault, so a test decides between which two ranges something happens. There are no
threads, no clock and no randomness; pass ``choose`` for other interleavings. Bytes are really
copied, late ones too: on ``land``, a write that was reported as failed overwrites pages that its
room no longer owns.
"""

from __future__ import annotations

import ctypes
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from typing import Any, Literal, NamedTuple

from kvpoll.runtime.system.decoding import decodable
from kvpoll.runtime.transports.capabilities import Capabilities
from kvpoll.runtime.transports.interface import Allows, Caps, Copies, Death, Region, Tag, Wake
from kvpoll.runtime.transports.plans.compact import CompactCopies
from kvpoll.runtime.transports.plans.plan import Plan, planned
from kvpoll.runtime.transports.plans.ranges import Space
from kvpoll.runtime.transports.writing.descriptors import Body, Sizes
from kvpoll.runtime.transports.writing.posting import Write
from kvpoll.runtime.transports.writing.posting_transport import PostingTransport
from kvpoll.spec.vocabulary import Incarnation

Kind = Literal[
    "delay",
    "partial",
    "late",
    "drop_completion",
    "duplicate_completion",
    "owner_death",
    "writer_death",
]
Choose = Callable[[int], int]


class Fault(NamedTuple):
    """A fault that hits one write after ``ranges`` of its ranges are placed. Its kind is one of:

    * delay: nothing moves for ``steps`` steps.
    * partial: the write fails, and has settled.
    * late: it fails without settling. The rest lands at ``Fabric.land``, whoever owns the pages
      then.
    * drop_completion: everything is placed, but the writer is never notified.
    * duplicate_completion: the writer is notified, and again ``steps`` steps later.
    * owner_death, writer_death: that process exits.

    node, nth: restrict it to this writer, and to its nth write (from 0).
    """

    kind: Kind
    ranges: int = 0
    steps: int = 1
    node: str | None = None
    nth: int | None = None


@decodable
class Descriptor(Body):
    """sizes: bytes of each region."""

    sizes: Sizes


class Peer(NamedTuple):
    """A writer's view of one instance of an owner."""

    node: str
    epoch: int
    space: Space

    def __str__(self) -> str:
        return f"{self.node} epoch {self.epoch}"


class Move:
    """One write under way."""

    def __init__(
        self, writer: MemoryTransport, peer: Peer, write: Write, plan: Plan, faults: list[Fault]
    ) -> None:
        self.writer = writer
        self.peer = peer
        self.write = write
        self.faults = faults
        self.placed = 0
        self.wait = 0
        self.held = False  # A late write, which waits for ``Fabric.land``.
        self.repeat_in = 0  # Steps until a completion is reported again.
        self._rows = _rows(plan, peer.space)
        self._next = next(self._rows, None)

    @property
    def is_placed(self) -> bool:
        """Whether no range is left."""
        return self._next is None

    def place(self, owner: MemoryTransport) -> None:
        """Copy one range, unless the owner places the bytes itself and has revoked the pages."""
        assert self._next is not None
        source, region, begin, nbytes = self._next
        incarnation = self.write.tag.incarnation
        if owner.caps.one_sided or incarnation not in owner.revoked:
            ctypes.memmove(owner.regions[region].address + begin, source, nbytes)
        self.placed += 1
        self._next = next(self._rows, None)


class Fabric:
    """Connects the endpoints of one process by name, and moves their bytes in ``step``."""

    def __init__(self, choose: Choose | None = None) -> None:
        self.faults: list[Fault] = []
        self.steps = 0
        self._choose = choose or (lambda count: 0)
        self._running: dict[str, MemoryTransport] = {}
        self._moves: list[Move] = []
        self._posts: dict[str, int] = {}

    @property
    def under_way(self) -> int:
        """Writes under way, held ones included."""
        return len(self._moves)

    def inject(self, *faults: Fault) -> None:
        """Each fault strikes the next write that it fits, once."""
        self.faults += faults

    def step(self) -> bool:
        """Advance the oldest write, or the one that ``choose(count)`` picks. Returns False if none
        can move.
        """
        ready = [move for move in self._moves if not move.held]
        if not ready:
            return False
        self.steps += 1
        self._advance(ready[self._choose(len(ready))])
        return True

    def run(self, steps_max: int = 1_000_000) -> int:
        """Step until nothing moves, and return the number of steps. Raises RuntimeError after
        ``steps_max``.
        """
        for count in range(steps_max):
            if not self.step():
                return count
        raise RuntimeError(f"the fabric still moves after {steps_max} steps")

    def land(self, *, tell: bool = True) -> int:
        """Place the rest of all late writes now, and return their number.

        tell: their writers learn that they have settled.
        """
        late = [move for move in self._moves if move.held]
        for move in late:
            owner = self._running.get(move.peer.node)
            while owner is not None and owner.epoch == move.peer.epoch and not move.is_placed:
                move.place(owner)
            if tell:
                self._end(move, "failed")
        return len(late)

    def kill(self, node: str) -> None:
        """End a process: its writes stop between two ranges, and their owners are notified."""
        dead = self._running.pop(node, None)
        if dead is None:
            return
        owners = {move.peer.node for move in self._moves if move.writer is dead} | dead.connected
        self._moves = [move for move in self._moves if move.writer is not dead]
        for move in [move for move in self._moves if move.peer[:2] == (node, dead.epoch)]:
            self._end(move, f"{move.peer} has ended")
        for name in sorted(owners):
            if (owner := self._running.get(name)) is not None:
                owner.on_death(node, dead.epoch)

    # -- called by endpoints

    def join(self, transport: MemoryTransport) -> None:
        """Add an instance of a node, which replaces its predecessor."""
        former = self._running.get(transport.node)
        if former is not None and former is not transport:
            self.kill(transport.node)
        self._running[transport.node] = transport

    def leave(self, transport: MemoryTransport) -> None:
        """An endpoint closes: like its death, as far as its bytes go."""
        if self._running.get(transport.node) is transport:
            self.kill(transport.node)

    def is_running(self, peer: Peer) -> bool:
        """Whether this instance of the node is running."""
        instance = self._running.get(peer.node)
        return instance is not None and instance.epoch == peer.epoch

    def add(self, writer: MemoryTransport, peer: Peer, write: Write, plan: Plan) -> None:
        """Queue a write, with the faults that fit it."""
        nth = self._posts.get(writer.node, 0)
        self._posts[writer.node] = nth + 1
        fitting = [f for f in self.faults if f.node in (None, writer.node) and f.nth in (None, nth)]
        for fault in fitting:
            self.faults.remove(fault)
        fitting.sort(key=lambda fault: fault.ranges)
        self._moves.append(Move(writer, peer, write, plan, faults=fitting))

    # -- one step

    def _advance(self, move: Move) -> None:
        writes = move.writer.writes
        write = move.write
        owner = self._running.get(move.peer.node)
        if not write.holds:
            writes.begin(write)
        if move.wait:
            move.wait -= 1
        elif move.repeat_in:
            move.repeat_in -= 1
            if not move.repeat_in:
                move.writer.wake()  # The same completion, once more.
                self._moves.remove(move)
        elif owner is None or owner.epoch != move.peer.epoch:
            self._end(move, f"{move.peer} has ended")
        elif write.aborted:
            self._end(move, "aborted by its user")
        elif write.tag.incarnation in owner.revoked:
            self._end(move, "revoked by its owner")
        elif move.faults and move.faults[0].ranges <= move.placed:
            self._apply_fault(move, move.faults.pop(0))
        elif not move.is_placed:
            move.place(owner)
        else:
            writes.release(write)
            self._moves.remove(move)

    def _apply_fault(self, move: Move, fault: Fault) -> None:
        match fault.kind:
            case "delay":
                move.wait = fault.steps
            case "partial":
                self._end(move, f"failed after {move.placed} ranges")
            case "late":
                move.held = True
                move.writer.writes.fail(
                    move.write, f"failed after {move.placed} ranges", settled=False
                )
            case "drop_completion" | "duplicate_completion":
                self._complete(move, fault)
            case "owner_death":
                self.kill(move.peer.node)
            case "writer_death":
                self.kill(move.writer.node)

    def _complete(self, move: Move, fault: Fault) -> None:
        owner = self._running[move.peer.node]
        while not move.is_placed:
            move.place(owner)
        if fault.kind == "drop_completion":
            self._moves.remove(move)
        else:
            move.writer.writes.release(move.write)
            move.repeat_in = max(1, fault.steps)

    def _end(self, move: Move, reason: str) -> None:
        move.writer.writes.fail(move.write, reason, settled=True)
        self._moves.remove(move)


class MemoryTransport(PostingTransport[Any]):
    """One endpoint of a fabric.

    one_sided: False makes the owner place the bytes, so that ``revoke`` fences.
    """

    name = "memory"
    form = Descriptor

    def __init__(
        self,
        node: str,
        epoch: int,
        wake: Wake,
        on_death: Death,
        *,
        fabric: Fabric,
        one_sided: bool = True,
    ) -> None:
        super().__init__(node, epoch, wake)
        self.wake = wake
        self.on_death = on_death
        self.caps = Caps(one_sided=one_sided, proves_death=True, memory=frozenset({"host"}))
        self.fabric = fabric
        self.revoked: set[Incarnation] = set()
        self._allows: dict[Incarnation, Allows] = {}
        self._invited: dict[Incarnation, set[str]] = {}
        self.connected: set[str] = set()
        fabric.join(self)

    def capabilities(self) -> Capabilities:
        return replace(super().capabilities(), heard_s=lambda peer: None)

    def _export(self, regions: Sequence[Region]) -> Descriptor:
        return Descriptor(self.node, self.epoch, [region.nbytes for region in regions])

    def _make_peer(self, body: Descriptor) -> Peer:
        """Create the peer. Writes to an instance that has ended fail when their turn comes."""
        self.connected.add(body.node)
        return Peer(body.node, body.epoch, Space(body.sizes))

    def abort(self, handle: int) -> None:
        """Ask a write to stop. There is no thread to wake."""
        self.writes.abort(handle)

    def _retire(self, peer: Peer, reason: str) -> None:
        """No-op: there is no thread to end."""

    def _plan(self, copies: Copies | CompactCopies, peer: Peer) -> Plan:
        return planned(copies, self.space, peer.space)

    def _start(self, peer: Peer, tag: Tag, plan: Any) -> int:
        """Queue the write; it moves with the fabric's steps."""
        if not self.fabric.is_running(peer):
            return self.writes.add_ended(tag, f"{peer} has ended")
        if not self.fabric._running[peer.node]._takes(self.node, tag.incarnation, plan):
            return self.writes.add_ended(
                tag, f"{peer} has not published these pages to {self.node}"
            )
        write = self.writes.add(Write(tag, plan))
        self.fabric.add(self, peer, write, plan)
        return write.handle

    def accept(self, incarnation: Incarnation, allows: Allows) -> None:
        self._allows[incarnation] = allows

    def invite(self, node: str, incarnation: Incarnation) -> bytes:
        self._invited.setdefault(incarnation, set()).add(node)
        return self.descriptor

    def _takes(self, node: str, incarnation: Incarnation, plan: Plan) -> bool:
        """Return whether this owner takes a write. Without ``invite`` and ``accept``, it does."""
        if self.caps.one_sided:
            return True
        if incarnation in self._invited and node not in self._invited[incarnation]:
            return False
        allows = self._allows.get(incarnation)
        _, target, nbytes = CompactCopies(plan.grids).expanded()
        return allows is None or allows(target, nbytes)

    def revoke(self, incarnation: Incarnation) -> bool:
        """Withdraw an incarnation's pages. That fences only if the owner places the bytes."""
        self.revoked.add(incarnation)
        return not self.caps.one_sided

    def close(self) -> None:
        """Leave the fabric. A second call does nothing."""
        if not self._closed:
            self._closed = True
            self._close()

    def _close(self) -> None:
        self.fabric.leave(self)
        self.writes.fail_all("the transport is closed", settled=True)


def _rows(plan: Plan, owner: Space) -> Iterator[tuple[int, int, int, int]]:
    """(source address, owner's region, offset within that region, bytes) of each range."""
    # They are not joined, so that a test can act between any two.
    source, target, nbytes = CompactCopies(plan.grids).expanded()
    regions = owner.locate(target).regions
    return zip(
        plan.source.locate(source).addresses.tolist(),
        regions.tolist(),
        (target - owner.starts[regions]).tolist(),
        nbytes.tolist(),
        strict=True,
    )
