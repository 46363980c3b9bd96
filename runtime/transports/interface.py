"""The interface of all transports.

A *writer* (prefill) posts copies from its own memory into the memory that an *owner* (decode) has
registered. A write that has failed, timed out or been cancelled may still be placing bytes: with
real transfer libraries, thousands of pages of a released request were overwritten after the writer
had seen the failure. So ``Progress`` has two separate facts: the write's ``state``, and whether it
has *settled*, which means that the writer provably moves no more bytes. That field is named
``drained``. Where the owner places the bytes itself, it must still reject those already sent.

Memory is addressed by byte offset. The regions that a process registers form one offset space, end
to end in the order given, and a copy never crosses from one region into the next.

Calls return at once; the transport's threads or its library do the work. When something may have
changed (a copy has ended, a peer has died), the transport calls ``wake`` from any thread, and its
user polls again.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Final, Literal, NamedTuple, Protocol

import numpy as np
from numpy.typing import NDArray

from kvpoll.spec.node_name import OwnName
from kvpoll.spec.vocabulary import Incarnation

Offsets = NDArray[np.int64]


class TransportError(Exception):
    """A transport cannot start, register memory or reach its peer. The message is one line with
    cause and fix.
    """


def one_line(error: BaseException) -> str:
    """An error's message on one line, with its type unless it is one of kvpoll's."""
    text = " ".join(str(error).split())
    is_ours = type(error).__module__.startswith("kvpoll.")
    return text if is_ours and text else f"{type(error).__name__}: {text}".rstrip(": ")


class Region(NamedTuple):
    """One contiguous piece of memory.

    * address, nbytes: its start and its size.
    * kind: "host" or "cuda".
    * keep: the object that owns the memory (a tensor, an mmap), to keep it alive.
    * file: the file descriptor that the memory maps from its first byte, or None. Only such memory
      can be shared by passing the descriptor.
    """

    address: int
    nbytes: int
    kind: Literal["host", "cuda"] = "host"
    keep: Any = None
    file: int | None = None


class Copies(NamedTuple):
    """Byte ranges to copy: three int64 arrays of one length n, in no particular order.

    * source, target: offsets in the writer's and the owner's offset space.
    * nbytes: the length of each range, above 0.
    """

    source: Offsets
    target: Offsets
    nbytes: Offsets

    @property
    def total(self) -> int:
        """Bytes of all ranges together."""
        nbytes = self.nbytes
        # For a few numbers, the fixed cost of a numpy call exceeds the sum in Python.
        return sum(nbytes.tolist()) if len(nbytes) < 100 else int(nbytes.sum())


class Tag(NamedTuple):
    """Identifies a write: the owner's incarnation of the room, and the writer's serial number of
    the write.
    """

    incarnation: Incarnation
    write: int


class Progress(NamedTuple):
    """The state of a posted write.

    * state: "pending", "done" (all bytes are placed, and no more will be) or "failed".
    * drained: the write has settled: the writer provably reads and sends no more bytes. This may
      come long after "failed", or never. Bytes already sent may still arrive, so an owner that
      places them itself (``Caps.one_sided`` is False) revokes the incarnation before it reuses the
      pages.
    * reason: why it failed, or None.
    """

    state: Literal["pending", "done", "failed"]
    drained: bool
    reason: str | None = None


PENDING: Final = Progress("pending", drained=False)
DONE: Final = Progress("done", drained=True)


class Caps(NamedTuple):
    """What a transport can do. A post may have any number of ranges in every transport.

    * one_sided: the writer itself puts the bytes into the owner's memory, so only its report or its
      proven exit shows that a write has settled. Otherwise the owner places them, and can reject
      them at once (``revoke`` returns True).
    * proves_death: ``on_death`` reports a writer's exit, as seen by the operating system, and its
      ``close``.
    * memory: the kinds of region that it accepts.
    """

    one_sided: bool
    proves_death: bool
    memory: frozenset[str]


Allows = Callable[[Offsets, Offsets], bool]
"""``allows(target, nbytes)``: do all of these ranges of the owner's offset space lie in what was
published?
"""

Wake = Callable[[], None]
Death = Callable[[str, int], None]
"""``on_death(node, epoch)``: that instance of a writer has ended, and with it every write that it
posted.

Called once for a writer that this owner has admitted, when its process has exited or its transport
was closed. None of its bytes is placed afterwards. A writer that cannot prove this when it closes
is reported when its process exits. A writer that has only switched to a newer instance of this
owner is not reported.
"""


class Transport(Protocol):
    """One process's end of the data path, as writer, owner or both. Use one thread at a time.

    ``transports.make`` creates it as ``cls(node, epoch, wake, on_death, **options)``.
    ``kvpoll.testing`` has a conformance suite for custom transports. Optional parts are declared in
    ``capabilities.py``.

    A ``node`` is always the name with which that peer has created its own transport, whatever a
    request calls it. At run time an ``OwnName`` is a ``str``, and a transport may declare it so.
    """

    name: str
    caps: Caps

    def register(self, regions: Sequence[Region]) -> bytes:
        """Register this process's memory, once. Returns the descriptor that peers pass to
        ``connect``.

        Raises TransportError for memory of the wrong kind, or memory that cannot be shared.
        """

    def connect(self, descriptor: bytes, node: OwnName, epoch: int) -> Any:
        """Return a peer for ``post``, given the descriptor that its ``register`` returned. Never
        blocks.

        An unreachable peer fails the writes that are posted to it. The same descriptor gives the
        same peer. Several epochs of one ``node`` may be in use at once: one drains while its
        successor serves. Raises TransportError for a descriptor of another transport.
        """

    def let_go(self, node: OwnName) -> None:
        """Release the connections to an owner that is gone or no longer needed. It may be connected
        again.
        """

    def post(self, peer: Any, copies: Copies, tag: Tag) -> int:
        """Start a write, and return its handle. Poll it once right away: a write that is empty, or
        small, may have ended already, without a call of ``wake``. A small write may even succeed
        into an owner that has just died.

        Never raises for a dead peer or a bad range. A range that is empty, outside the registered
        regions of either side or across two of them fails the write, settled and with nothing
        placed.
        """

    def poll(self, handle: int) -> Progress:
        """Return the state of a write. Never blocks, and never raises for a known handle."""

    def abort(self, handle: int) -> None:
        """Ask a write to stop. This proves nothing: ``poll`` reports when it has settled."""

    def forget(self, handle: int) -> None:
        """Declare that a handle will not be polled again. Its state is freed once the write has
        settled.
        """

    def accept(self, incarnation: Incarnation, allows: Allows) -> None:
        """Owner: let this incarnation's writes place bytes where ``allows`` permits, until
        ``revoke``. A no-op in a one-sided transport.
        """

    def invite(self, node: OwnName, incarnation: Incarnation) -> bytes:
        """Owner: return the descriptor with which ``node`` writes to this incarnation. Unless the
        transport is one-sided, writers that were not invited are rejected.
        """

    def revoke(self, incarnation: Incarnation) -> bool:
        """Owner: withdraw this incarnation's pages. True proves that none of its bytes will be
        placed any more. After False, the owner must wait for the writers' reports.
        """

    def fence(self, node: OwnName, epoch: int) -> bool:
        """Owner: lock out an instance of a writer that has a successor. True proves that it places
        no more bytes here. False means that it is still connected, so ``on_death`` will report its
        end, or that this cannot be known.

        This stops one process. ``revoke`` stops the writes to one room, and ``close_generation``,
        which other modules call "the fence", stops those through one agent.
        """

    def close(self) -> None:
        """End all threads, sockets and mappings, within two seconds. Pending writes fail.

        Whatever may still use the registered memory after that must keep it allocated.

        If the transport proves death, the owners that were written to get ``on_death``.
        """
