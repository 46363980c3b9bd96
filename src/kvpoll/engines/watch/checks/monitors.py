"""Runs the monitors on the events of one rank, and on its peers' transfers to or from its pages."""

from __future__ import annotations

import heapq
import itertools
import math
from collections import deque
from collections.abc import Callable, Iterator
from typing import Any, ClassVar, Final

from kvpoll.engines.watch import recording
from kvpoll.engines.watch.checks.offers import Activity, Commit, Offer, Party, Receipt
from kvpoll.spec import trace
from kvpoll.spec.invariants import Watch
from kvpoll.spec.invariants.catalogue import Observer, observed_by
from kvpoll.spec.invariants.monitor import REMEMBERED
from kvpoll.spec.protocol import load

KEPT_PAGE_LISTS: Final = 256
"""The pages of a request that has succeeded are forgotten when so many more have been released."""

SAME_TIME_S: Final = 1e-7
"""Keeps a transfer behind its offer, where the clocks are too coarse to show that."""


class _Watch(Watch):
    """Passes on every violation. One late write can hit several requests, and each is named."""

    COUNTS_COVERAGE: ClassVar = False
    report: Callable[[trace.Violated], None]

    def _record(self, violated: trace.Violated) -> None:
        self.report(violated)


class Checks:
    """Queues events until the peers have been read far enough, and then checks them in order.

    t: the rank's time up to which that has been done.
    late: for how many offers a transfer was read too late to be checked.
    """

    def __init__(self, rank: Party, report: Callable[[trace.Violated], None]) -> None:
        self._rank = rank
        self._report = report
        self._pulls = rank.header.pulls
        self.t = 0.0
        self.late = 0
        self._own: deque[Any] = deque()
        self._offers: deque[Offer] = deque()
        self._of_peers: list[tuple[float, int, Callable[..., None], tuple[Any, ...]]] = []
        self._numbers = itertools.count(1)
        self._start_monitors(-math.inf)

    def _start_monitors(self, after_t: float) -> None:
        """Start monitors that know nothing of the time until then, as after a gap."""
        self._stream = trace.Stream()
        bounds = load().bounds._replace(pulls=self._pulls, is_real=True)
        observer = Observer.PULL_RECORDING if self._pulls else Observer.PUSH_RECORDING
        watch = _Watch(self._stream, bounds, observed_by(observer))
        watch.report = self._report
        self._unknown_t = after_t
        self._held: dict[trace.Pair, tuple[trace.Reserved, Offer]] = {}
        self._running: dict[int, Offer] = {}
        self._succeeded: deque[Offer] = deque()

    @property
    def generating(self) -> list[trace.Pair]:
        """The requests that have pages at the time ``t``, and go on to generate with them."""
        return [pair for pair, (_, offer) in self._held.items() if offer.transfer.has_loaded]

    def add_own(self, event: Any) -> None:
        """Queue the rank's next event."""
        if type(event) is not trace.Marked or event.mark == recording.GAP:
            self._own.append(event)

    def add_offer(self, offer: Offer) -> None:
        """Queue the offer that belongs to the next ``Reserved``."""
        self._offers.append(offer)

    def add_of_peer(self, receipt: Receipt, offer: Offer, done: Activity | Commit) -> None:
        """Queue what a peer has done with offered pages, at its earliest possible time."""

        def earliest(t: float) -> float:
            return max(receipt.lead.earliest(t), offer.sent_t + SAME_TIME_S)

        if isinstance(done, Commit):
            self._queue(earliest(done.t), self._commit, receipt)
            return
        end_t = earliest(done.end_t)
        if end_t >= self.t:
            number = next(self._numbers)
            posted_t = earliest(done.posted_t)
            self._queue(earliest(done.begin_t), self._post, receipt, offer, number, posted_t)
            if not self._pulls:
                # Who holds the pages at its end matters most, since bytes land last.
                self._queue(end_t, self._post, receipt, offer, number, posted_t)
            self._queue(end_t, self._settle, number)
        elif not offer.is_late:
            offer.is_late = True
            self.late += 1

    def _queue(self, t: float, action: Callable[..., None], *arguments: Any) -> None:
        heapq.heappush(self._of_peers, (max(t, self.t), next(self._numbers), action, arguments))

    def check(self, until_t: float) -> None:
        """Check all that is queued up to this time. Of two equal times, a peer's comes first."""
        own = self._own
        of_peers = self._of_peers
        while True:
            own_t = own[0].t if own else until_t
            if of_peers and of_peers[0][0] <= min(own_t, until_t):
                self.t, _, action, arguments = heapq.heappop(of_peers)
                action(*arguments)
            elif own and own_t <= until_t:
                self.t = max(self.t, own_t)
                self._check_own(own.popleft())
            else:
                return

    def _check_own(self, event: Any) -> None:
        match event:
            case trace.Marked():
                self._start_monitors(self.t)
            case trace.Reserved():
                self._reserve(event, self._offers.popleft())
            case trace.Released():
                self._release(event.incarnation.pair)
            case trace.WritePosted() | trace.WriteSettled():
                pass  # The owner of the pages checks them.
            case trace.Delivered(message=recording.READ_DONE):
                self._end_reads(event.incarnation.pair)
            case _:
                self._stream.emit(event._replace(node=self._rank.name))

    def _reserve(self, event: trace.Reserved, offer: Offer) -> None:
        # Leases share blocks through the prefix cache, so one made-up page stands for each.
        offer.pages = (next(self._numbers),) if self._pulls else event.pages
        event = event._replace(node=self._rank.name, pages=offer.pages)
        self._held[event.incarnation.pair] = event, offer
        self._stream.emit(event)
        if len(self._held) > REMEMBERED:  # The recording lacks their releases.
            self._start_monitors(self.t)

    def _release(self, pair: trace.Pair) -> None:
        if pair not in self._held:
            return
        reserved, offer = self._held.pop(pair)
        self._stream.emit(
            trace.Released(self.t, reserved.node, "kv", reserved.incarnation, reserved.pages, 0)
        )
        if offer.transfer.has_loaded:
            self._succeeded.append(offer)
        if len(self._succeeded) > KEPT_PAGE_LISTS:
            self._succeeded.popleft().pages = ()

    def _end_reads(self, pair: trace.Pair) -> None:
        """Settle the reads of a lease. Their scheduler learns of their end later than its owner."""
        if pair in self._held:
            _, offer = self._held[pair]
            offer.read_done_t = self.t
            for number in [number for number, read in self._running.items() if read is offer]:
                self._settle(number)

    def _post(self, receipt: Receipt, offer: Offer, number: int, posted_t: float) -> None:
        has_ended = offer.read_done_t is not None and posted_t <= offer.read_done_t
        if has_ended or offer.sent_t <= self._unknown_t:
            return
        self._running[number] = offer
        peer = receipt.transfer.rank.name
        name = self._rank.name
        if self._pulls:
            posted = trace.WritePosted(
                self.t, name, number, receipt.incarnation, peer, 0, False, offer.pages, (), None
            )
            self._stream.emit(posted)
            return
        for pages in self._by_holder(offer):
            posted = trace.WritePosted(
                self.t, peer, number, offer.incarnation, name, 0, False, (), pages, None
            )
            self._stream.emit(posted)

    def _by_holder(self, offer: Offer) -> Iterator[tuple[int, ...]]:
        """Yield an offer's pages by the request that has taken them, the free ones, and then all.

        The monitor names only one holder for each write that is posted.
        """
        if offer.incarnation.pair not in self._held:
            free = set(offer.pages)
            for reserved, _ in self._held.values():
                if taken := free.intersection(reserved.pages):
                    free -= taken
                    yield tuple(taken)
            yield tuple(free)
        yield offer.pages

    def _settle(self, number: int) -> None:
        if self._running.pop(number, None):
            self._stream.emit(trace.WriteSettled(self.t, self._rank.name, number, True))

    def _commit(self, receipt: Receipt) -> None:
        incarnation = receipt.incarnation
        name = receipt.transfer.rank.name
        self._stream.emit(trace.Committed(self.t, name, incarnation, (), None, incarnation.pair))
