"""Keeps who has held the pages of one rank, and checks its peers' transfers against that.

A transfer that ends before its request releases the pages can harm nobody, so its pages are never
unpacked. Any other is replayed for the monitor, with the requests that have taken them since.

An engine may move or share the pages of a request once its transfer has ended, and the watcher does
not see that. So only a request that came after the release counts as their next holder.
"""

from __future__ import annotations

import heapq
import itertools
import math
from collections import deque
from collections.abc import Callable
from typing import Any, Final, NamedTuple

from kvpoll.engines.watch.checks import monitors
from kvpoll.engines.watch.checks.offers import Activity, Commit, Offer, Offers, Party, Receipt
from kvpoll.spec import trace
from kvpoll.spec.invariants.monitor import Recent

KEPT_S: Final = 30.0
KEPT_SERVED: Final = 256
KEPT_OTHERS: Final = 2048
"""A released offer is kept for this long, and until so many more have been released.

The larger number is for those that can still be used: after a failure, and any lease.
"""

SAME_TIME_S: Final = 1e-7
"""Keeps a transfer behind its offer, where the clocks are too coarse to show that."""

Overlaps = dict[Offer, tuple[int, ...]]


class Use(NamedTuple):
    """A peer's transfer, at the earliest times that it can have had on the owner's clock."""

    end_t: float
    number: int
    begin_t: float
    offer: Offer
    receipt: Receipt


class Holdings:
    """The offers of one owner.

    generating: during a report, the requests that generated while the reported write could land.
    late: how many writes were read after their possible victims had been forgotten.
    """

    def __init__(
        self,
        rank: Party,
        offers: Offers,
        report: Callable[[trace.Violated, list[Offer]], None],
    ) -> None:
        """report: gets each violation, with the offers that it may concern."""
        self.generating: list[trace.Pair] = []
        self.late = 0
        self._rank = rank
        self._offers = offers
        self._report = report
        self._pulls = rank.header.pulls
        self._held: Recent[trace.Pair, Offer] = Recent()
        self._served: deque[Offer] = deque()
        self._others: deque[Offer] = deque()
        self._forgotten_t = -math.inf
        self._uses: list[Use] = []
        self._numbers = itertools.count(1)
        # A stalled write is checked once a second, mostly against the same requests.
        self._overlaps: Recent[Offer, Overlaps] = Recent(64)

    def reserve(self, offer: Offer) -> None:
        """The rank has offered pages."""
        self._held.remember(offer.incarnation.pair, offer)

    def read_done(self, pair: trace.Pair, t: float) -> None:
        """The rank was notified that a lease has been read."""
        if offer := self._held.get(pair):
            offer.read_done_t = t

    def release(self, pair: trace.Pair, t: float) -> None:
        """The rank has freed the pages of a request."""
        offer = self._held.pop(pair, None)
        if offer is None:
            return
        offer.released_t = t
        is_served = offer.transfer.has_loaded and offer.transfer.is_paired
        kept, count = (self._served, KEPT_SERVED) if is_served else (self._others, KEPT_OTHERS)
        kept.append(offer)
        while len(kept) > count and kept[0].released_t < t - KEPT_S:
            self._forgotten_t = max(self._forgotten_t, kept[0].released_t)
            self._offers.forget(kept.popleft())

    def gap(self) -> None:
        """The releases of the current offers may be lost, so none of them is checked."""
        self._held.clear()

    def add(self, receipt: Receipt, offer: Offer, done: Activity | Commit) -> None:
        """Queue what a peer has done with offered pages, unless that is known to be in time."""
        sent_t = offer.sent_t + SAME_TIME_S
        end_t = max(receipt.lead.earliest(done.end_t), sent_t)
        if end_t > min(offer.released_t, self._rank.t):
            begin_t = max(receipt.lead.earliest(done.begin_t), sent_t)
            heapq.heappush(self._uses, Use(end_t, next(self._numbers), begin_t, offer, receipt))

    def check(self, until_t: float) -> None:
        """Check the queued transfers that have ended by this time."""
        while self._uses and self._uses[0].end_t <= until_t:
            use = heapq.heappop(self._uses)
            if use.end_t <= use.offer.released_t:
                continue
            if not self._pulls:
                self._replay_write(use)
            # The reader's scheduler learns of the end of its read later than the owner does.
            elif use.begin_t > use.offer.read_done_t:
                self._replay_read(use)

    def _replay(self, events: list[Any], offers: list[Offer]) -> None:
        stream = monitors.of_pages(self._pulls, lambda violated: self._report(violated, offers))
        for event in sorted(events, key=lambda event: event.t):
            stream.emit(event)

    def _lifetime(self, offer: Offer, pages: tuple[int, ...]) -> list[Any]:
        name = self._rank.name
        return [
            trace.Reserved(offer.sent_t, name, "kv", offer.incarnation, pages),
            trace.Released(offer.released_t, name, "kv", offer.incarnation, pages, 0),
        ]

    def _replay_read(self, use: Use) -> None:
        # Leases share blocks through the prefix cache, so one made-up page stands for them.
        pages = (use.number,)
        reader = use.receipt.transfer.rank.name
        own = use.receipt.incarnation
        name = self._rank.name
        events = [
            trace.Admitted(use.offer.sent_t, name, "", own.pair, (name,), (reader,)),
            *self._lifetime(use.offer, pages),
            trace.WritePosted(
                use.begin_t, name, use.number, own, reader, 0, False, pages, (), None
            ),
            trace.Committed(use.end_t, reader, own, (), None, own.pair),
        ]
        self._replay(events, [use.offer])

    def _replay_write(self, use: Use) -> None:
        offer = use.offer
        begin_t = max(use.begin_t, offer.released_t)
        self.late += begin_t < self._forgotten_t
        holders = [
            other
            for other in itertools.chain(self._served, self._others, self._held.values())
            if other.sent_t < use.end_t and other.released_t > begin_t
        ]
        self.generating = [other.incarnation.pair for other in holders if other.transfer.has_loaded]
        pages = offer.pages
        events = self._lifetime(offer, pages)
        free = set(pages)
        # The monitor names only one holder for each write that is posted.
        parts = []
        for other, taken in self._taken(offer, free, holders).items():
            if taken:
                events.append(self._lifetime(other, taken)[0])
            if taken and other.sent_t <= use.begin_t:
                free.difference_update(taken)
                parts.append(taken)
        peer = use.receipt.transfer.rank.name
        fields = (peer, use.number, offer.incarnation, self._rank.name, 0, False, ())
        for part in (*parts, tuple(free), pages):
            events.append(trace.WritePosted(use.begin_t, *fields, part, None))
        self._replay(events, [offer, *holders])

    def _taken(self, offer: Offer, pages: set[int], holders: list[Offer]) -> Overlaps:
        """Return which pages of a released offer each later request has got."""
        known = self._overlaps.get(offer, {})
        taken = {
            other: known[other] if other in known else tuple(pages.intersection(other.pages))
            for other in holders
            if other.sent_t >= offer.released_t
        }
        self._overlaps.remember(offer, taken)
        return taken
