"""Reads the events of one rank, and keeps what its open requests wait for."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

from kvpoll.engines.watch import recording
from kvpoll.engines.watch.checks.files import Source
from kvpoll.engines.watch.checks.monitors import Checks
from kvpoll.engines.watch.checks.offers import (
    Activity,
    Commit,
    Key,
    Offer,
    Offers,
    Receipt,
    Transfer,
)
from kvpoll.spec import trace
from kvpoll.spec.invariants.monitor import GONE, Recent
from kvpoll.spec.trace import Pair


@dataclass(slots=True)
class Write:
    """A running transfer. known_t: until when its activity has been passed on."""

    receipt: Receipt
    owner: str
    posted_t: float
    known_t: float


class Rank:
    """One recorded process.

    name: such as "P0/tp1".
    t: the time of its latest event. complete_t: up to when its transfers have been passed on.
    is_at_end: all that its files hold has been read.
    loaded: how many requests have got their KV here. paired: those of them that a peer has too.
    addressed: the peers that it has exchanged offers with.
    open: its requests that have not been cleared. request_ids: those of its recent requests.
    """

    def __init__(
        self,
        source: Source,
        name: Callable[[Rank, str], str],
        offers: Offers,
        report: Callable[[Rank, trace.Violated], None],
    ) -> None:
        """name: returns the name of a rank with this role. report: gets each violation."""
        self.source = source
        self.header = source.header
        self._name = name
        self._offers = offers
        self.role: str = self.header.role
        self.name = name(self, self.role)
        self.checks = Checks(self, lambda violated: report(self, violated))
        self.t = 0.0
        self.complete_t = 0.0
        self.is_at_end = False
        self.has_exited = False
        self.gaps = 0
        self.failed_writes = 0
        self.loaded = 0
        self.paired = 0
        self.addressed: set[str] = set()
        self.open: Recent[Pair, Transfer] = Recent()
        self.writes: dict[int, Write] = {}
        self.request_ids: Recent[Pair, str] = Recent()
        self._cleared: Recent[Pair, Transfer] = Recent()
        self._events: Iterator[Any] | None = None
        self._handlers: dict[type, Callable[[Any], None]] = {
            trace.Admitted: self._admit,
            trace.Stepped: self._step,
            trace.Reserved: self._reserve,
            trace.Sent: self._send,
            trace.Delivered: self._receive,
            trace.WritePosted: self._post,
            trace.WriteSettled: self._settle,
            trace.Committed: self._commit,
            trace.Marked: self._mark,
            trace.NodeStopped: self._exit,
        }

    @property
    def wall_t(self) -> float:
        """About the wall clock of its latest event. It only keeps the ranks' reading in step."""
        return self.header.started + self.t

    def read(self, until_wall_t: float, collect: Callable[[Rank, Any], None] | None) -> None:
        """Read events until one is later than this, or the files end. Raises BadInput."""
        if self._events is None:
            self._events = self.source.events()
        for event in self._events:
            self.t = event.t
            if handler := self._handlers.get(type(event)):
                handler(event)
            self.checks.add_own(event)
            if collect:
                collect(self, event)
            if self.wall_t > until_wall_t:
                return
        self._events = None
        self.is_at_end = True

    def add_of_peer(self, receipt: Receipt, offer: Offer, done: Activity | Commit) -> None:
        """Have checked what a peer has done with pages of this rank."""
        self.checks.add_of_peer(receipt, offer, done)

    def _admit(self, event: trace.Admitted) -> None:
        if self.role == "both":
            self.role = "decode" if event.decode else "prefill"
            self.name = self._name(self, self.role)
        self.request_ids.remember(event.pair, event.rid)
        transfer = self._transfer(event.pair)
        transfer.admitted = event
        transfer.peers = event.prefill if event.decode else ()

    def _transfer(self, pair: Pair) -> Transfer:
        transfer = self.open.get(pair)
        if transfer is None:
            transfer = Transfer(self, None, self.t)
            self.open.remember(pair, transfer)
        return transfer

    def _step(self, event: trace.Stepped) -> None:
        pair = event.incarnation.pair
        if event.poll_after in GONE:
            if cleared := self.open.pop(pair, None):
                self._cleared.remember(pair, cleared)
            return
        transfer = self._transfer(pair)
        transfer.role = event.role
        transfer.poll = event.poll_after
        transfer.since_t = event.t
        if event.role == "receiver" and event.poll_after == "Success":
            transfer.loaded()

    def _reserve(self, event: trace.Reserved) -> None:
        transfer = self._transfer(event.incarnation.pair)
        transfer.offer = Offer(transfer, event.incarnation, event.t)
        transfer.since_t = event.t
        transfer.peers = ()
        self.checks.add_offer(transfer.offer)

    def _send(self, event: trace.Sent) -> None:
        transfer = self.open.get(event.incarnation.pair)
        if transfer is None or transfer.offer is None:
            return
        self._offers.sent(transfer.offer, event.serial)
        if event.to != recording.ANYONE:
            transfer.peers += (event.to,)
            self.addressed.add(event.to)

    def _receive(self, event: trace.Delivered) -> None:
        transfer = self.open.get(event.incarnation.pair)
        if transfer is None or event.message != recording.OFFER:
            return
        receipt = Receipt(transfer, event.incarnation, event.t)
        transfer.receipts[event.sender] = receipt
        self._offers.received(receipt, Key(event.sender, event.incarnation.room, event.serial))
        self.addressed.add(event.sender)

    def _post(self, event: trace.WritePosted) -> None:
        # A read is recorded as a write of its source.
        owner = event.node if self.header.pulls else event.target
        transfer = self.open.get(event.incarnation.pair)
        # SGLang may clear a room between two writes of one chunk.
        transfer = transfer or self._cleared.get(event.incarnation.pair)
        if transfer is not None and owner in transfer.receipts:
            self.writes[event.write] = Write(transfer.receipts[owner], owner, event.t, event.t)
            transfer.since_t = event.t

    def _settle(self, event: trace.WriteSettled) -> None:
        if write := self.writes.pop(event.write, None):
            self._pass_on(write)
            if not event.ok and not self.header.pulls:
                self.failed_writes += 1

    def _pass_on(self, write: Write) -> None:
        write.receipt.add(Activity(write.posted_t, write.known_t, self.t))
        write.known_t = self.t

    def _commit(self, event: trace.Committed) -> None:
        if transfer := self.open.get(event.incarnation.pair):
            for receipt in transfer.receipts.values():
                receipt.add(Commit(event.t))

    def _mark(self, event: trace.Marked) -> None:
        if event.mark == recording.GAP:
            self.gaps += 1
            self.open.clear()
            self._cleared.clear()
            self.writes.clear()
        elif event.mark == recording.ALIVE:
            for write in self.writes.values():
                self._pass_on(write)
            self.complete_t = event.t

    def _exit(self, event: trace.NodeStopped) -> None:
        self.has_exited = True
