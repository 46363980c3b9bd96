"""Pairs the two ends of each offer of pages, and puts a peer's transfers into the owner's time.

An offer arrives after it was sent. So "arrival on the peer's clock, minus sending on the owner's"
is at least how far the peer's clock is ahead. Subtracting that *lead* from one of the peer's times
gives a time of the owner that is certainly not too late.
"""

from __future__ import annotations

import math
from collections import defaultdict
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple, Protocol
from weakref import WeakValueDictionary

from kvpoll.engines.watch import recording
from kvpoll.spec import trace
from kvpoll.spec.invariants.monitor import Recent
from kvpoll.spec.vocabulary import Incarnation

DRIFT: Final = 1e-3
"""Two monotonic clocks differ in speed by less than this. NTP changes one by half of it at most."""

LEAD_AGE_S: Final = 120.0
"""A quick message improves the lead of later ones for this long."""

WAITING_MAX: Final = 2048
"""So many received offers of one owner wait for its end of them."""


class Lead(NamedTuple):
    """At its time ``t``, the peer's clock was ahead of the owner's by at most ``seconds``."""

    seconds: float
    t: float

    def at(self, t: float) -> float:
        """Return the bound at another time of the peer."""
        return self.seconds + DRIFT * abs(t - self.t)

    def earliest(self, t: float) -> float:
        """Return the earliest time of the owner that this time of the peer can be."""
        return t - self.at(t)


NO_LEAD: Final = Lead(0.0, 0.0)


class Activity(NamedTuple):
    """A time in which a write is known to have run, on the clock of the peer that started it.

    A long one has an activity in each batch of events.
    """

    begin_t: float
    end_t: float


class Commit(NamedTuple):
    """The peer has started to decode from what it has read between these two times."""

    begin_t: float
    end_t: float


class Party(Protocol):
    """A rank, as the pairing of its offers sees it. ``ranks.Rank`` describes the attributes."""

    header: recording.Header
    name: str
    t: float
    since_t: float
    paired: int
    offsets: dict[Any, Lead]

    def add_of_peer(self, receipt: Receipt, offer: Offer, done: Activity | Commit) -> None:
        """Have checked what a peer has done with pages of this rank."""


@dataclass(slots=True, eq=False)
class Transfer:
    """One request on one rank.

    since_t: when it last made progress.
    peers: the addresses of its prefill, or of the ranks to which it has offered its pages.
    receipts: the offers that it has received, by the address of their owner.
    end: the first of "Success", "Failed" and "Absent" that it has reached, or "".
    ended_t, cause, last_poll: when it did, why, and from which poll.
    found_t: when it left Bootstrapping. This and the next two are infinite until they happen.
    offered_t: when it offered its pages, or first received an offer.
    posted_t, settled_t: when its first transfer began, and its latest one ended.
    busy_s: for how long one of its transfers has run.
    is_computed: prefill has its last chunk.
    request: what ``ledger`` knows of it on all ranks.
    """

    rank: Party
    admitted: trace.Admitted | None
    since_t: float
    role: str = ""
    poll: str = ""
    peers: tuple[str, ...] = ()
    offer: Offer | None = None
    receipts: dict[str, Receipt] = field(default_factory=dict)
    is_paired: bool = False
    end: str = ""
    ended_t: float = 0.0
    cause: str | None = None
    last_poll: str = ""
    found_t: float = math.inf
    offered_t: float = math.inf
    posted_t: float = math.inf
    settled_t: float = -math.inf
    busy_s: float = 0.0
    is_computed: bool = False
    sized: recording.Sized | None = None
    request: Any = None

    @property
    def has_loaded(self) -> bool:
        """Whether decode has got this request's KV."""
        return self.end == "Success" and self.role == "receiver"

    def paired(self) -> None:
        """Note that the other side's recording has this request too."""
        if not self.is_paired:
            self.is_paired = True
            self.count_if_paired()

    def count_if_paired(self) -> None:
        """Call this once when it is paired, and once when it ends."""
        if self.is_paired and self.has_loaded and self.ended_t >= self.rank.since_t:
            self.rank.paired += 1


@dataclass(eq=False)
class SharedPages:
    """A ``PageList`` of all ranks of a TP group. packed: empty until one of them has it."""

    packed: bytes = b""


@dataclass(slots=True, eq=False)
class Offer:
    """The owner's end.

    listed, shared: the pages of its ``Reserved``, and its ``PageList`` if it has one.
    read_done_t: when the owner was notified that its pages had been read.
    is_ambiguous: a later offer looks the same, so their transfers cannot be told apart.
    """

    transfer: Transfer
    incarnation: Incarnation
    sent_t: float
    listed: tuple[int, ...]
    shared: SharedPages | None = None
    key: Key | None = None
    released_t: float = math.inf
    read_done_t: float = -math.inf
    is_ambiguous: bool = False

    @property
    def pages(self) -> tuple[int, ...]:
        """Its pages, as far as they are recorded. This unpacks them."""
        return (self.shared and recording.unpack_pages(self.shared.packed)) or self.listed


@dataclass(slots=True, eq=False)
class Receipt:
    """The peer's end.

    backlog: what it has done before the owner's end was read.
    read: its latest read of the pages.
    """

    transfer: Transfer
    incarnation: Incarnation
    received_t: float
    offer: Offer | None = None
    lead: Lead = NO_LEAD
    backlog: tuple[Activity | Commit, ...] = ()
    read: Commit | None = None

    def add(self, done: Activity | Commit) -> None:
        """Pass something that the peer has done with the pages on to their owner."""
        if self.offer is None:
            self.backlog += (done,)
        elif not self.offer.is_ambiguous:
            self.offer.transfer.rank.add_of_peer(self, self.offer, done)


class Key(NamedTuple):
    """What both ends know of an offer."""

    owner: str
    room: int
    serial: int


class Offers:
    """Pairs the ends in whichever order they are read.

    leads: by owner and peer, the best bound of their recent messages.
    """

    def __init__(self) -> None:
        self.leads: dict[Party, dict[Party, Lead]] = {}
        # Each owner has its own tables, so that a busy one does not displace the others.
        self._sent: defaultdict[str, Recent[Key, Offer]] = defaultdict(Recent)
        self._received: defaultdict[str, Recent[Key, list[Receipt]]] = defaultdict(
            lambda: Recent(WAITING_MAX)
        )
        self._shared: WeakValueDictionary[int, SharedPages] = WeakValueDictionary()

    def shared(self, listed: recording.PageList) -> SharedPages:
        """Return the one object that all ranks have for this list."""
        shared = self._shared.setdefault(listed.digest, SharedPages())
        shared.packed = shared.packed or listed.packed
        return shared

    def forget(self, offer: Offer) -> None:
        """Pair no more receipts with this offer."""
        if offer.key is not None:
            self._sent[offer.key.owner].pop(offer.key, None)
        offer.transfer.offer = None  # This frees both without the garbage collector.

    def sent(self, offer: Offer, serial: int) -> None:
        """Add the owner's end. It is added once for each peer that it goes to."""
        key = Key(offer.transfer.rank.header.node, offer.incarnation.room, serial)
        sent = self._sent[key.owner]
        earlier = sent.get(key)
        if earlier is not None and earlier is not offer:
            earlier.is_ambiguous = True
            return
        sent.remember(key, offer)
        offer.key = key
        for receipt in self._received[key.owner].pop(key, ()):
            self._pair(offer, receipt)

    def received(self, receipt: Receipt, key: Key) -> None:
        """Add a peer's end."""
        offer = self._sent[key.owner].get(key)
        if offer is None:
            waiting = self._received[key.owner]
            waiting.remember(key, [*waiting.get(key, ()), receipt])
        elif not offer.is_ambiguous:
            self._pair(offer, receipt)

    def _pair(self, offer: Offer, receipt: Receipt) -> None:
        leads = self.leads.setdefault(offer.transfer.rank, {})
        peer = receipt.transfer.rank
        t = receipt.received_t
        lead = Lead(t - offer.sent_t, t)
        best = leads.get(peer)
        if best is None or abs(t - best.t) > LEAD_AGE_S or lead.seconds < best.at(t):
            best = leads[peer] = lead
        _note_offset(offer.transfer.rank, peer, lead)
        receipt.offer = offer
        receipt.lead = Lead(best.at(t), t)
        offer.transfer.paired()
        receipt.transfer.paired()
        for done in receipt.backlog:
            receipt.add(done)
        receipt.backlog = ()


def _note_offset(owner: Party, peer: Party, lead: Lead) -> None:
    """Keep the quickest message. After a long pause, the next one may have waited all that time."""
    best = owner.offsets.get(peer)
    if best is None or lead.seconds < best.at(lead.t):
        owner.offsets[peer] = lead
        peer.offsets[owner] = Lead(-lead.seconds, lead.t - lead.seconds)
