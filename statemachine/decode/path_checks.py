"""Checks a read path, and so decides whether decode reads an offer, or what prefill does instead.

A region of prefill's memory passes the check when a sample of it, read through the library, equals
the bytes that prefill has sent. Until then its offers are answered with ``UNCHECKED``, and prefill
repeats them with samples.

* A path *fails* if the library cannot read, reads other bytes, or must not map the memory. It is
  avoided for a while. Offers then take its *detour*, a second path that maps nothing. Without one
  the answer is ``SEND``, and prefill sends the KV itself.
* A check is *inconclusive* if the library does not answer in time, or if prefill may have reused
  the sampled pages. It is repeated, and the path is not avoided.

Neither answer places a byte or fails the request. For ``reads.py``, each is a read that has ended
and settled.
"""

from __future__ import annotations

from collections.abc import Hashable, Set
from typing import Final, Generic, Literal, NamedTuple, Protocol, TypeVar

from kvpoll.spec.bounded import put_newest
from kvpoll.statemachine.decode.mapping_claims import Claim, Claims

# These answers are on the wire, so their words cannot change.
UNCHECKED: Final = "the path is not proved; repeat the offer with samples"
SEND: Final = "decode cannot read this; send the bytes"
NO_FALLBACK: Final = "decode cannot read this, and its transport option tcp_fallback is false"

RETRY_S: Final = 1.0
RETRY_MAX_S: Final = 600.0
"""A path that has failed is tried again after a pause, which doubles between these limits."""

SILENCES_MAX: Final = 2
"""After this many timeouts in a row, offers no longer wait for the library's answer. They are sent
until it comes.
"""

DIFFERENCES_MAX: Final = 256
"""Most mismatched offers to remember."""

Samples_contra = TypeVar("Samples_contra", contravariant=True)
Samples = TypeVar("Samples")


def next_step(
    answer: str | None, holds_pages: bool = True
) -> Literal["complete", "sample", "send", "fail"]:
    """Return what prefill does with an offer after decode's answer.

    holds_pages: it has not withdrawn the offer.
    """
    if not holds_pages:
        return "fail"
    if answer is None:
        return "complete"
    if answer == UNCHECKED:
        return "sample"
    if answer == SEND:
        return "send"
    return "fail"


class Facts(NamedTuple):
    """Holds what decode knows about a path before it uses it.

    * claim: the memory that a read may map, if any.
    * stays_mapped: the library keeps that mapping when the connection is closed.
    * leak: it keeps it until decode exits, and the operator has forbidden that. This text has the
      remedy.
    * read_bytes_min: the library reads no shorter range.
    * has_detour: another path takes the offers while this one is avoided.
    * may_send: the operator allows prefill to send the KV. Otherwise the request fails.
    """

    claim: Claim | None = None
    stays_mapped: bool = False
    leak: str = ""
    read_bytes_min: int = 0
    has_detour: bool = False
    may_send: bool = True


class Path(Protocol[Samples_contra]):
    """Declares what a ``PathCheck`` needs from the transfer library.

    ``open`` and ``differs`` may block, and raise Silent or ``errors``.
    """

    @property
    def errors(self) -> tuple[type[Exception], ...]: ...

    def now_s(self) -> float: ...

    def open(self, waits: bool) -> bool:
        """Make sure of a connection, which may map memory. Returns False if the offer was cancelled
        meanwhile.

        Without ``waits`` it raises Silent at once, and the attempt goes on until the next call.
        """

    def differs(self, samples: Samples_contra) -> bool:
        """Read the sampled bytes into scratch memory, and compare them."""

    def on_passed(self, reason: str) -> None: ...

    def on_unread(self, reason: str) -> None:
        """Report that an offer is read neither through this path nor through its detour."""

    def on_failed(self, error: Exception) -> None:
        """Handle the path's failure. It is avoided for a while, so its connection may close."""


class Silent(Exception):
    """The library has reported neither success nor an error in time."""


class Unreadable(Exception):
    """A path must not be used. The message is the reason."""


class PathCheck(Generic[Samples]):
    """Tracks what one generation of decode has checked about one agent of prefill.

    One thread uses it.
    """

    def __init__(self, path: Path[Samples], claims: Claims, facts: Facts) -> None:
        self._path = path
        self._claims = claims
        self._facts = facts
        self._checked: frozenset[int] = frozenset()
        self._retry_at_s = 0.0
        self._pause_s = RETRY_S
        self._has_claim = False
        self._silences = 0
        self._failure = ""
        self._differed: dict[Hashable, None] = {}

    def takes_detour(self) -> bool:
        """Return whether a new offer goes to the detour instead. Any thread may ask."""
        return self._facts.has_detour and self._is_avoided()

    def answer(
        self, regions: Set[int], shortest: int, samples: Samples | None, offer: Hashable
    ) -> str | None:
        """Return the answer to an offer from these regions, or None if it is read.

        shortest: its shortest range, in bytes.
        offer: is equal only for the repetitions of one offer.
        """
        if shortest < self._facts.read_bytes_min:
            return self._unread(f"ranges of {shortest} bytes are too short for the NIC")
        if not self._is_avoided():
            errors: tuple[type[Exception], ...] = (Unreadable, *self._path.errors)
            try:
                return self._check(regions, samples, offer)
            except Silent as error:
                self.disconnected()
                self._silences = min(self._silences + 1, SILENCES_MAX)
                if self._is_patient():
                    return UNCHECKED
                return self._unread(str(error))
            except errors as error:
                self._fail(error)
        if self._facts.has_detour:
            # Prefill repeats the offer, which then takes the detour.
            return UNCHECKED
        return self._unread(self._failure)

    def may_continue(self) -> bool:
        """Return whether a read that has begun may start its next part."""
        return bool(self._checked)

    def disconnected(self) -> None:
        """Discard the results after a broken connection. The next one can get other mappings."""
        self._checked = frozenset()

    def closed(self) -> None:
        """Release the claim, once the connection is closed and no read is running."""
        self.disconnected()
        if self._has_claim and self._facts.claim is not None:
            self._has_claim = False
            self._claims.release(self._facts.claim, self._facts.stays_mapped)

    def _is_avoided(self) -> bool:
        return self._path.now_s() < self._retry_at_s

    def _is_patient(self) -> bool:
        """Return whether offers still wait for the library's answer (``SILENCES_MAX``)."""
        return self._silences < SILENCES_MAX

    def _fail(self, error: Exception) -> None:
        """Avoid the path for a while, and double the next pause."""
        self._failure = str(error)
        self._path.on_failed(error)
        self._retry_at_s = self._path.now_s() + self._pause_s
        self._pause_s = min(2 * self._pause_s, RETRY_MAX_S)

    def _unread(self, reason: str) -> str:
        """Report that an offer is not read, and return the answer for prefill."""
        self._path.on_unread(reason)
        return SEND if self._facts.may_send else f"{NO_FALLBACK}: {reason}"

    def _check(self, regions: Set[int], samples: Samples | None, offer: Hashable) -> str | None:
        """Check the regions if necessary. Returns None if they may be read, or else UNCHECKED."""
        self._take_claim()
        is_open = self._path.open(self._is_patient())
        if not is_open or regions <= self._checked:
            return None
        if samples is None:
            return UNCHECKED
        if self._path.differs(samples):
            # Prefill may have withdrawn the offer and reused its pages. Only by repeating it does
            # it show otherwise.
            if offer in self._differed:
                raise Unreadable(
                    "the library reads other bytes than prefill holds, "
                    "probably through a stale mapping"
                )
            put_newest(self._differed, offer, None, DIFFERENCES_MAX)
            return UNCHECKED
        self._path.on_passed("samples of prefill's memory were read back")
        self._checked = self._checked.union(regions)
        self._pause_s = RETRY_S
        self._silences = 0
        return None

    def _take_claim(self) -> None:
        """Claim the memory that a read may map. Raises Unreadable if it must not be mapped."""
        claim = self._facts.claim
        if claim is None or self._has_claim:
            return
        if self._facts.leak:
            raise Unreadable(self._facts.leak)
        other = self._claims.take(claim)
        if other is not None:
            raise Unreadable(
                f"the library would take its memory for that of {other.node}: both have {claim.key}"
            )
        self._has_claim = True
