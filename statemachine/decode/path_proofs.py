"""The proof of a read path: whether decode reads an offer, and what prefill does if it does not.

A region of prefill's memory is proved when a sample of it, read through the library, equals the bytes that prefill has
sent. Until then its offers are answered with ``UNPROVED``, and prefill repeats them with samples. If the library cannot
read, reads other bytes, or must not map the memory, the answer is ``SEND``, and prefill sends the KV itself. Neither
answer places a byte or fails the request. For ``reads.py``, each is a read that has ended and drained.
"""

from __future__ import annotations

from collections.abc import Set
from typing import Final, Generic, Literal, NamedTuple, Protocol, TypeVar

from kvpoll.statemachine.decode.mapping_claims import Claim, Claims

UNPROVED: Final = "the path is not proved; repeat the offer with samples"
SEND: Final = "decode cannot read this; send the bytes"

RETRY_S: Final = 1.0
RETRY_MAX_S: Final = 600.0
"""A path that has failed is tried again after a pause, which doubles between these limits."""

Samples_contra = TypeVar("Samples_contra", contravariant=True)
Samples = TypeVar("Samples")


def next_step(answer: str | None, holds_pages: bool = True) -> Literal["complete", "sample", "send", "fail"]:
    """What prefill does with an offer after decode's answer. holds_pages: it has not withdrawn the offer."""
    if not holds_pages:
        return "fail"
    if answer is None:
        return "complete"
    return "sample" if answer == UNPROVED else "send" if answer == SEND else "fail"


class Facts(NamedTuple):
    """What decode knows about a path before it uses it.

    * repeats: prefill understands both answers. A prefill of 0.3.0 fails the request instead.
    * claim: the memory that a read may map, if any.
    * stays_mapped: the library keeps that mapping when the connection is closed.
    * leak: it keeps it until decode exits, and the operator has not allowed that. This text has the remedy.
    * read_bytes_min: the library reads no shorter range.
    """

    repeats: bool = True
    claim: Claim | None = None
    stays_mapped: bool = False
    leak: str = ""
    read_bytes_min: int = 0


class Path(Protocol[Samples_contra]):
    """The library, as a ``Proof`` uses it. ``open`` and ``differs`` may block, and raise one of ``errors``."""

    @property
    def errors(self) -> tuple[type[Exception], ...]: ...

    def now_s(self) -> float: ...

    def open(self) -> bool:
        """Make sure of a connection, which may map memory. Returns False if the offer was cancelled meanwhile."""

    def differs(self, samples: Samples_contra) -> bool:
        """Read the sampled bytes into scratch memory, and compare them."""

    def on_proved(self, reason: str) -> None: ...

    def on_failed(self, error: Exception) -> None:
        """Prefill sends its KV for a while, so the connection can be closed."""


class Unreadable(Exception):
    """A path must not be used. The message is the reason."""


class Proof(Generic[Samples]):
    """What one generation of decode has proved about one agent of prefill. One thread uses it."""

    def __init__(self, path: Path[Samples], claims: Claims, facts: Facts) -> None:
        self._path, self._claims, self._facts = path, claims, facts
        self._proved: frozenset[int] = frozenset()
        self._retry_at_s, self._pause_s = 0.0, RETRY_S
        self._has_claim = self._has_differed = False

    def answer(self, regions: Set[int], shortest: int, samples: Samples | None) -> str | None:
        """The answer to an offer from these regions, or None if it is read. shortest: its shortest range, in bytes."""
        if self._path.now_s() < self._retry_at_s:
            return SEND
        errors: tuple[type[Exception], ...] = (Unreadable, *self._path.errors)
        try:
            return self._prove(regions, shortest, samples)
        except errors as error:
            self._retry_at_s, self._pause_s = self._path.now_s() + self._pause_s, min(2 * self._pause_s, RETRY_MAX_S)
            self._path.on_failed(error)
            return SEND

    def may_continue(self) -> bool:
        """Whether a read that has begun may start its next part."""
        return bool(self._proved)

    def disconnected(self) -> None:
        """The connection has broken. The next one can get other mappings."""
        self._proved = frozenset()

    def closed(self) -> None:
        """The connection is closed, and no read is running."""
        self.disconnected()
        if self._has_claim and self._facts.claim is not None:
            self._has_claim = False
            self._claims.release(self._facts.claim, self._facts.stays_mapped)

    def _prove(self, regions: Set[int], shortest: int, samples: Samples | None) -> str | None:
        repeats = self._facts.repeats
        if shortest < self._facts.read_bytes_min:
            if repeats:  # other offers can still be read
                return SEND
            raise Unreadable(f"ranges of {shortest} bytes are too short for the NIC")
        self._take_claim()
        if not self._path.open() or regions <= self._proved:
            return None
        if samples is None and repeats:
            return UNPROVED
        if samples is not None and self._path.differs(samples):
            if self._has_differed:
                raise Unreadable("the library reads other bytes than prefill holds, probably through a stale mapping")
            self._has_differed = True  # prefill may have withdrawn the offer, and reused its pages
            return UNPROVED
        reason = "samples of prefill's memory were read back" if repeats else "prefill is too old to send samples"
        self._path.on_proved(reason)
        self._proved = self._proved.union(regions)
        self._pause_s, self._has_differed = RETRY_S, False
        return None

    def _take_claim(self) -> None:
        claim = self._facts.claim
        if claim is None or self._has_claim:
            return
        if self._facts.leak:
            raise Unreadable(self._facts.leak)
        if (other := self._claims.take(claim)) is not None:
            raise Unreadable(f"the library would take its memory for that of {other.node}: both have {claim.key}")
        self._has_claim = True
