"""Reads the events of one rank, and keeps what its open requests wait for."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from datetime import datetime
from typing import Any, Final, NamedTuple, Protocol

from kvpoll.engines.watch import recording
from kvpoll.engines.watch.checks import monitors
from kvpoll.engines.watch.checks.files import Source
from kvpoll.engines.watch.checks.holdings import Holdings
from kvpoll.engines.watch.checks.offers import (
    Activity,
    Commit,
    Key,
    Lead,
    Offer,
    Offers,
    Receipt,
    SharedPages,
    Transfer,
)
from kvpoll.engines.watch.checks.work import Work
from kvpoll.spec import trace
from kvpoll.spec.invariants.monitor import GONE, Recent
from kvpoll.spec.node_name import NodeName
from kvpoll.spec.trace import Pair
from kvpoll.spec.vocabulary import TERMINAL_POLLS

KEPT: Final = 2048
"""A rank remembers so many request ids, failed rooms and peers."""

SILENT_S: Final = 10.0

STALL_S: Final = 20.0
"""A pair has stalled when requests have waited in vain for this long, and none has got its KV."""

PRESUMED_S: Final = STALL_S - 2.0
"""Without samples of its scheduler, a prefill is taken to compute a request that is this old."""

ENDS: Final = TERMINAL_POLLS | GONE


class Moment(NamedTuple):
    """A time on the clock of one rank."""

    rank: Rank
    t: float

    @property
    def wall_s(self) -> float:
        """What the wall clock of its host showed, in seconds since 1970."""
        return self.rank.header.started + self.t

    @property
    def age_s(self) -> float:
        """How long ago it was, counted from the latest that is known."""
        return self.rank.t + self.rank.silent_s - self.t

    def on(self, other: Rank) -> float:
        """Return it as a time of another rank, which must be related."""
        if other is self.rank:
            return self.t
        if offset := self.rank.offsets.get(other):
            return self.t + offset.seconds
        return other.t + other.silent_s - self.age_s

    def until(self, later: Moment) -> float:
        """Return the seconds from it to another moment."""
        return later.on(self.rank) - self.t

    def as_json(self) -> dict[str, str]:
        """Return its place and its time."""
        header = self.rank.header
        place = {"node": self.rank.name, "server": header.server, "host": header.host}
        return {**place, "time": iso_time(self.wall_s)}


def iso_time(wall_s: float) -> str:
    """Format a wall clock in local time, with its offset."""
    return datetime.fromtimestamp(wall_s).astimezone().isoformat(timespec="seconds")


class Fleet(Protocol):
    """What a rank tells about its requests. ``ledger.Ledger`` describes the methods."""

    def admitted(self, transfer: Transfer) -> None: ...
    def ended(self, transfer: Transfer) -> None: ...
    def prompted(self, rank: Rank, event: recording.Prompted) -> None: ...


@dataclass(slots=True)
class Write:
    """A running transfer. known_t: until when its activity has been passed on."""

    receipt: Receipt
    owner: str
    posted_t: float
    known_t: float


class Rank:
    """One recorded process. Times are those of its own clock.

    * name: such as "P0/tp1".
    * first_t, t, next_t: the times of its first event, its latest, and the next unread one. The
      last is infinite if all that its files hold has been read.
    * since_t: nothing before it is reported.
    * related, origin: the ranks that share requests with it, also through others, and its time 0
      on their common clock.
    * offsets: by each rank with which it has exchanged an offer, how far that one's clock is ahead.
      These follow the clocks' drift, and do not depend on when the files are read.
    * silent_s: for how long it is known to have recorded nothing.
    * behind_s: how much longer that is by the wall clocks of unrelated ranks. No violation uses it.
    * paired: how many requests have got their KV here, and are in a peer's recording too.
    * seen: how often it has recorded a "success", a "write" and a "release".
    * addressed: by peer, when it last exchanged an offer.
    * heard: by peer, the first and the last time at which that was surely alive.
    * needed: when a peer last had a request for it, after its recording had stopped.
    * unclaimed: by number, the latest requests that have waited on its prefills for any decode
      while it was silent.
    * silence: the two ends of the latest time of ``STALL_S`` or more without an event.
    * unregistered: the error with which it has given up registering, or "".
    * open: its requests that have not been cleared. request_ids: those of its recent requests.
    """

    def __init__(
        self,
        source: Source,
        name: Callable[[Rank, str], str],
        offers: Offers,
        fleet: Fleet,
        report: Callable[[Rank, trace.Violated], None],
    ) -> None:
        """name: returns the name of a rank with this role. report: gets each violation."""
        self.source = source
        self.header = source.header
        self._name = name
        self._offers = offers
        self._fleet = fleet
        self._report = report
        self._take_role(self.header.role)
        self.holdings = Holdings(self, offers, self._report_on_pages)
        self.first_t = math.inf
        self.t = 0.0
        self.next_t = math.inf
        self.since_t = -math.inf
        self.related: list[Rank] = [self]
        self.origin = self.header.started
        self.offsets: dict[Rank, Lead] = {}
        self.work = Work()
        self.silent_s = 0.0
        self.behind_s = 0.0
        self.has_exited = False
        self.gaps = 0
        self.gap_t = -math.inf
        self.failed_writes = 0
        self.paired = 0
        self.seen: Counter[str] = Counter()
        self.addressed: Recent[str, float] = Recent(KEPT)
        self.heard: Recent[str, tuple[float, float]] = Recent(KEPT)
        self.needed: Moment | None = None
        self.unclaimed: Recent[int, Moment] = Recent(KEPT)
        self.silence: tuple[float, float] | None = None
        self.unregistered = ""
        self.open: Recent[Pair, Transfer] = Recent()
        self.writes: dict[int, Write] = {}
        self.request_ids: Recent[Pair, str] = Recent(KEPT)
        self._cleared: Recent[Pair, Transfer] = Recent(KEPT)
        self._shared: SharedPages | None = None
        self._is_in_gap = False
        self._events: Iterator[Any] = iter(())
        self._next: Any = None
        self._start_monitors()

    def _take_role(self, role: str) -> None:
        self.role = role
        self.name = self._name(self, role)
        parsed = NodeName.parse(self.name)
        self.engine = parsed.engine
        self.dp = parsed.dp

    def _start_monitors(self) -> None:
        self._stream = monitors.of_one_rank(self.header.pulls, lambda it: self._report(self, it))

    def _report_on_pages(self, violated: trace.Violated, offers: list[Offer]) -> None:
        for offer in offers:
            if admitted := offer.transfer.admitted:
                self.request_ids.remember(admitted.pair, admitted.rid)
        self._report(self, violated)

    @property
    def end(self) -> Moment:
        """The end of what has been read."""
        return Moment(self, self.t)

    @property
    def peers(self) -> list[Rank]:
        """The ranks with which it has exchanged an offer."""
        return list(self.offsets)

    @property
    def is_recording(self) -> bool:
        """Whether it is neither silent nor has exited."""
        return self.silent_s + self.behind_s < SILENT_S and not self.has_exited

    def look(self) -> None:
        """Find out whether its files have grown. Raises BadInput."""
        self._events = self.source.events()
        self._next = next(self._events, None)
        self.next_t = math.inf if self._next is None else self._next.t
        self.first_t = min(self.first_t, self.next_t)

    def read(self, until_t: float, collect: Callable[[Rank, Any], None] | None) -> None:
        """Read the events up to this time. Raises BadInput."""
        event = self._next
        while event is not None and event.t <= until_t:
            if event.t >= self.t + STALL_S and self.work.is_sampled and not self._is_in_gap:
                self.silence = (self.t, event.t)
            self.t = event.t
            if collect and not isinstance(event, recording.Record):
                collect(self, event)
            _HANDLERS.get(type(event), Rank._check)(self, event)
            event = next(self._events, None)
        self._next = event
        self.next_t = math.inf if event is None else event.t

    def add_of_peer(self, receipt: Receipt, offer: Offer, done: Activity | Commit) -> None:
        """Have checked what a peer has done with pages of this rank."""
        self.seen["success"] += isinstance(done, Commit)
        self.holdings.add(receipt, offer, done)

    def _check(self, event: Any) -> None:
        if self._stream.wants(type(event)):
            self._stream.emit(event._replace(node=self.name))

    def _admit(self, event: trace.Admitted) -> None:
        if self.role == "both":
            self._take_role("decode" if event.decode else "prefill")
        self.request_ids.remember(event.pair, event.rid)
        # With bidirectional transfers, vLLM's decode leases its blocks in case a next turn comes.
        if self.role == "decode" and not event.decode:
            return
        transfer = self._transfer(event.pair)
        transfer.admitted = event
        transfer.role = "receiver" if event.decode else "sender"
        transfer.peers = event.prefill if event.decode else ()
        self._fleet.admitted(transfer)

    def _transfer(self, pair: Pair) -> Transfer:
        transfer = self.open.get(pair)
        if transfer is None:
            transfer = Transfer(self, None, self.t)
            self.open.remember(pair, transfer)
        return transfer

    def _step(self, event: trace.Stepped) -> None:
        poll = event.poll_after
        pair = event.incarnation.pair
        transfer = self._transfer(pair)
        transfer.role = event.role
        if poll == "WaitingForInput":
            transfer.found_t = min(transfer.found_t, event.t)
        if poll in ENDS and not transfer.end:
            self._end(transfer, event)
        if poll not in GONE:
            transfer.poll = poll
            transfer.since_t = event.t
            self._check(event)
            return
        del self.open[pair]
        # Only a room that has failed is ever used again, so nothing need remember the others.
        if event.poll_before != "Success":
            self._cleared.remember(pair, transfer)
            self._check(event)
        elif not self.writes:
            transfer.receipts.clear()  # This frees both without the garbage collector.

    def _end(self, transfer: Transfer, event: trace.Stepped) -> None:
        transfer.end = event.poll_after
        transfer.ended_t = event.t
        transfer.cause = event.cause
        transfer.last_poll = event.poll_before
        if transfer.end == "Success" and (transfer.offer or transfer.receipts):
            self.seen["success"] += 1
        if transfer.has_loaded:
            transfer.count_if_paired()
            for peer in transfer.peers:
                self._hear(peer)
        if transfer.admitted:
            self._fleet.ended(transfer)

    def _list(self, event: recording.PageList) -> None:
        self._shared = self._offers.shared(event)

    def _reserve(self, event: trace.Reserved) -> None:
        transfer = self._transfer(event.incarnation.pair)
        transfer.offer = Offer(transfer, event.incarnation, event.t, event.pages, self._shared)
        transfer.since_t = event.t
        transfer.offered_t = event.t
        transfer.peers = ()
        self._shared = None
        if self.header.pulls:  # A short forward pass may fall between two samples.
            self.work.computing.add(event.t, event.t)
        self.holdings.reserve(transfer.offer)

    def _release(self, event: trace.Released) -> None:
        self.seen["release"] += 1
        self.holdings.release(event.incarnation.pair, event.t)

    def _send(self, event: trace.Sent) -> None:
        transfer = self.open.get(event.incarnation.pair)
        if transfer is None or transfer.offer is None:
            return
        self._offers.sent(transfer.offer, event.serial)
        if event.to != recording.ANYONE:
            transfer.peers += (event.to,)
            self.addressed.remember(event.to, event.t)

    def _receive(self, event: trace.Delivered) -> None:
        if event.message == recording.READ_DONE:
            self.holdings.read_done(event.incarnation.pair, event.t)
        transfer = self.open.get(event.incarnation.pair)
        if transfer is None or event.message != recording.OFFER:
            return
        receipt = Receipt(transfer, event.incarnation, event.t)
        transfer.receipts[event.sender] = receipt
        transfer.offered_t = min(transfer.offered_t, event.t)
        self._offers.received(receipt, Key(event.sender, event.incarnation.room, event.serial))
        self.addressed.remember(event.sender, event.t)
        # A lease comes through the router, and may outlive its owner.
        if not self.header.pulls:
            self._hear(event.sender)

    def _hear(self, peer: str) -> None:
        first_t, _ = self.heard.get(peer, (self.t, 0.0))
        self.heard.remember(peer, (first_t, self.t))

    def _post(self, event: trace.WritePosted) -> None:
        self.seen["write"] += 1
        # A read is recorded as a write of its source.
        owner = event.node if self.header.pulls else event.target
        transfer = self.open.get(event.incarnation.pair)
        # SGLang may clear a room between two writes of one chunk.
        transfer = transfer or self._cleared.get(event.incarnation.pair)
        if transfer is not None and owner in transfer.receipts:
            self.writes[event.write] = Write(transfer.receipts[owner], owner, event.t, event.t)
            transfer.since_t = event.t
            transfer.posted_t = min(transfer.posted_t, event.t)

    def _settle(self, event: trace.WriteSettled) -> None:
        write = self.writes.pop(event.write, None)
        if write is None:
            return
        transfer = write.receipt.transfer
        # A chunk goes to several ranks at once.
        transfer.busy_s += event.t - max(write.posted_t, transfer.settled_t)
        transfer.settled_t = event.t
        self.work.transfer(write.owner, write.posted_t, event.t, event.ok)
        if self.header.pulls:
            write.receipt.read = Commit(write.posted_t, event.t)
        else:
            self._pass_on(write)
            self.failed_writes += not event.ok and event.t >= self.since_t

    def _pass_on(self, write: Write) -> None:
        write.receipt.add(Activity(write.known_t, self.t))
        write.known_t = self.t

    def _commit(self, event: trace.Committed) -> None:
        if transfer := self.open.get(event.incarnation.pair):
            for receipt in transfer.receipts.values():
                if receipt.read:
                    receipt.add(receipt.read)

    def _mark(self, event: trace.Marked) -> None:
        if event.mark == recording.GAP:
            self.gaps += not self._is_in_gap
            if self.silence and self.silence[1] == event.t:
                self.silence = None  # It was running, and could not write.
            self.gap_t = event.t
            self._is_in_gap = True
            self.open.clear()
            self._cleared.clear()
            self.writes.clear()
            self._shared = None
            self.holdings.gap()
            self._start_monitors()
        elif event.mark == recording.ALIVE:
            self._end_batch()

    def _end_batch(self) -> None:
        # The mark of a missing file has the time at which its gap begins, and this is its end.
        if self._is_in_gap:
            self._is_in_gap = False
            self.gap_t = self.t
            self.gaps -= self.t < self.since_t
        for write in self.writes.values():
            self.work.transfer(write.owner, write.posted_t, self.t)
            if not self.header.pulls:
                self._pass_on(write)
        if not self.work.is_sampled and self._may_be_computing():
            self.work.note("long_step", self.t)
        self.work.alive.add(self.t, self.t)

    def _may_be_computing(self) -> bool:
        return not self.header.pulls and any(
            each.role == "sender" and each.admitted and not each.end
            for each in self.open.values()
            if max(each.offered_t, each.settled_t) <= self.t - PRESUMED_S
        )

    def _sample(self, event: recording.Sampled) -> None:
        self.work.is_sampled = True
        self.work.note(event.state, event.t)

    def _size(self, event: recording.Sized) -> None:
        if transfer := self.open.get(event.pair):
            transfer.sized = event

    def _compute(self, event: recording.LastChunk) -> None:
        if transfer := self.open.get(event.pair):
            transfer.is_computed = True

    def _prompt(self, event: recording.Prompted) -> None:
        self._fleet.prompted(self, event)

    def _give_up(self, event: recording.Unregistered) -> None:
        self.unregistered = event.message

    def _exit(self, event: trace.NodeStopped) -> None:
        self.has_exited = True


_HANDLERS: Final[dict[type, Callable[[Rank, Any], None]]] = {
    trace.Admitted: Rank._admit,
    trace.Stepped: Rank._step,
    recording.PageList: Rank._list,
    trace.Reserved: Rank._reserve,
    trace.Released: Rank._release,
    trace.Sent: Rank._send,
    trace.Delivered: Rank._receive,
    trace.WritePosted: Rank._post,
    trace.WriteSettled: Rank._settle,
    trace.Committed: Rank._commit,
    trace.Marked: Rank._mark,
    recording.Prompted: Rank._prompt,
    recording.Unregistered: Rank._give_up,
    recording.Sampled: Rank._sample,
    recording.Sized: Rank._size,
    recording.LastChunk: Rank._compute,
    trace.NodeStopped: Rank._exit,
}
