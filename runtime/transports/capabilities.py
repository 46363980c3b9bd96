"""What a transport can do beyond the methods of ``interface.Transport``.

A transport declares it with a method ``capabilities()``. The runtime uses nothing else, and every
field has a default, so a transport that passes ``kvpoll.testing.TransportConformance`` serves
without declaring any.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, Literal, Protocol, TypedDict, get_args

from kvpoll.runtime.transports.interface import Transport
from kvpoll.spec.node_name import OwnName
from kvpoll.spec.vocabulary import Incarnation

Way = Literal["writes", "reads", "sends", "rdma_reads", "tcp", "refused"]
"""How KV travels from a prefill rank. The last three are fallbacks.

* writes, reads: by the library, on the link that it chooses.
* sends: in kvpoll's own frames, because the library has only TCP, and its writes are unsafe.
* rdma_reads: by the library's reads through a NIC, because it must not map the memory.
* tcp: in kvpoll's own frames, because the library cannot read.
* refused: not at all, because the option ``tcp_fallback`` forbids tcp.
"""

WAYS: Final[tuple[Way, ...]] = get_args(Way)
FALLBACKS: Final = ("rdma_reads", "tcp", "refused")


class PathTaken(TypedDict):
    """How KV arrives from one prefill rank, and why."""

    way: Way
    reason: str


class Fence(Protocol):
    """Decode can end all writes through one *generation* (``agents/generations.py``)."""

    def invite(self, node: OwnName, incarnation: Incarnation, generation: int) -> bytes:
        """``Transport.invite`` for a generation that is open."""

    def open_generation(self, generation: int) -> None:
        """Open the next generation. Blocks. Raises TransportError."""

    def close_generation(self, generation: int) -> None:
        """Block until no byte can be placed through a generation. Raises TransportError."""


class Liveness(Protocol):
    """Shows that an owner's instance is still running (``agents/owner_check.py``)."""

    def ask(self, node: str, epoch: int) -> None:
        """Send it a question. Its answer raises ``alive_s`` to the time of this call, or later."""

    def alive_s(self, node: str, epoch: int) -> float:
        """Return the latest ``clock.wall_s()`` after which it is known to have run, or 0."""


class Agents(Protocol):
    """The transport replaces its library's agent when that has broken off writes, or lacks a link.

    is_written_to: cleared before ``register`` on prefill.
    on_link_restored: called when the agent should be replaced.
    liveness: set on prefill, before the first write.
    """

    is_written_to: bool
    on_link_restored: Callable[[], None]
    liveness: Liveness | None

    def write_only(self, delay_s: float) -> None:
        """Prefill may replace its agent once a write has been broken for ``delay_s``."""

    def generations_closed(self, node: OwnName, epoch: int, below: int) -> None:
        """Settle the writes through a decode rank's generations under ``below``."""

    def is_dropped(self, handle: int) -> bool:
        """Return whether a failed write no longer reads its source. Its bytes may still arrive."""


class ReadPath(Protocol):
    """Prefill can offer its pages, and decode can read them (``reading/paths.py``).

    always_reads: the user has asked for reads from every prefill.
    has_short_pages: set on decode before ``register``, if a chunk can have many short pieces.
    on_leftovers: called with a generation that keeps state of a lost peer.
    """

    always_reads: bool
    has_short_pages: bool
    on_leftovers: Callable[[int], None]

    @property
    def features(self) -> tuple[str, ...]:
        """What a prefill rank adds to its registration."""

    @property
    def can_read(self) -> bool:
        """Whether this rank takes offers."""

    @property
    def has_gpu_memory(self) -> bool:
        """Whether any of the registered memory is on a GPU."""

    def mapped_by(self, features: Sequence[str]) -> str | None:
        """How a prefill rank with these features could map this memory; None if it cannot."""

    def writer_hazard(self, features: Sequence[str]) -> str | None:
        """Why the writes of a prefill rank with these features could crash decode, or None."""

    def gains_by_packing(self, features: Sequence[str]) -> bool:
        """Whether a prefill rank with these features would spare the library many short pieces."""

    def invite_offers(self, node: OwnName, incarnation: Incarnation, generation: int) -> bytes:
        """The descriptor with which ``node`` offers its pages to a room."""

    def stop_reads(self, incarnation: Incarnation, then: Callable[[], None]) -> None:
        """Start no more reads for a room. Any thread calls ``then`` once all have settled."""


@dataclass(frozen=True, kw_only=True)
class Capabilities:
    """The optional parts of a transport.

    * plans: what ``post`` takes. "listed": ``Copies``. "compact" or "grids": also
      ``CompactCopies``.
    * needs_shared_memory: decode's regions must come from the class's static method
      ``allocate(nbytes)``.
    * takes_test_pattern: prefill may register a further host region, for ``kvpoll doctor --peer``.
    * changed: returns the handles whose state has changed since its last call. Without it, all are
      polled.
    * disconnect: ``let_go`` for one epoch of a node.
    * heard_s: for a peer, the ``time.monotonic()`` at which bytes last arrived there; None if that
      is not known.
    * expire: ``abort`` with a reason, for a write to a peer that has been silent for too long.
    * obstacle: what keeps the transport from moving bytes for any peer, or None.
    * discards, paths: the writes that decode did not place, by reason; and the path from each
      prefill rank.
    * gpu_copies: what gathers and scatters its GPU memory: "kernel" or "strided".
    * write_hazard: why writes could crash decode or reach its successor, or None. Decode then asks
      for offers, or for the bytes, instead.
    """

    plans: Literal["listed", "compact", "grids"] = "listed"
    needs_shared_memory: bool = False
    takes_test_pattern: bool = False
    changed: Callable[[], list[int]] | None = None
    disconnect: Callable[[OwnName, int], None] | None = None
    heard_s: Callable[[Any], float | None] = lambda peer: None
    expire: Callable[[int, str], None] | None = None
    obstacle: Callable[[], str | None] = lambda: None
    discards: Callable[[], Mapping[str, int]] = dict
    paths: Callable[[], dict[str, PathTaken]] = dict
    gpu_copies: Callable[[], str | None] = lambda: None
    fence: Fence | None = None
    agents: Agents | None = None
    reads: ReadPath | None = None
    write_hazard: Callable[[], str | None] = lambda: None


def capabilities_of(transport: Transport) -> Capabilities:
    """Return what a transport's class declares.

    A wrapper that forwards attributes does not inherit the declaration.
    """
    declare = getattr(type(transport), "capabilities", None)
    return Capabilities() if declare is None else declare(transport)
