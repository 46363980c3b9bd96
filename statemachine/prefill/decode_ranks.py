"""Tracks the decode ranks of each room on a prefill rank, and answers them."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from typing import Any, Final

from kvpoll.spec.declarations import REPLY
from kvpoll.spec.vocabulary import AMBIGUOUS, Incarnation, Outcome
from kvpoll.statemachine.prefill.backlog import Backlog
from kvpoll.statemachine.prefill.receipts import Receipts
from kvpoll.statemachine.prefill.room_uses import USES_MAX, replica_of
from kvpoll.statemachine.ranks.fence import Dropped
from kvpoll.statemachine.ranks.host import Listing
from kvpoll.statemachine.ranks.messages import (
    Abort,
    AbortAck,
    Destination,
    Inquiry,
    KeepAliveAck,
    Metadata,
    Status,
)
from kvpoll.statemachine.ranks.rank import Rank, Repair, Trigger

SHED_PAGES: Final = 64
"""A longer page list is dropped when its room is over, and not kept until the tombstone expires."""

Selection = Callable[[Iterable[Any]], Iterable[Any]]


class DecodeRanks:
    """Tracks the decode ranks of each room. The tables are keyed by ``Rank.key``.

    destinations: what each decode rank has published for a room.
    receipts: what this rank has written to them.
    askers: the decode ranks that have aborted it.
    waiters: those that had no pages yet when they sent a keep-alive (``spec/endings.toml``).
    ambiguous: by room number, the replica and incarnation of each use that needs a digest.
    interrupters: by room number, the last attempt that has ended another's wait for a failover.
        Its use needs a digest too.
    bit: the index by which they count this rank.
    """

    def __init__(self, rank: Rank, bit: int, backlog: Backlog) -> None:
        self.rank = rank
        self._backlog = backlog
        self.bit = bit
        self.destinations: dict[tuple[int, ...], dict[int, Destination]] = {}
        self.receipts = Receipts(rank)
        self.askers: dict[tuple[int, ...], dict[int, tuple[str, Incarnation]]] = {}
        self.waiters: dict[tuple[int, ...], dict[str, Incarnation]] = {}
        self.ambiguous: dict[int, tuple[tuple[str, Incarnation], ...]] = {}
        self.interrupters: dict[int, int] = {}
        self.dropped: Dropped | None = None

    def of(self, own: Incarnation) -> Collection[Destination]:
        """Return the destinations of a room."""
        known = self.destinations.get(self.rank.key(own))
        return known.values() if known else ()

    def instances(self, own: Incarnation) -> list[tuple[str, int]]:
        """Return the name and epoch of every decode rank that has sent a message about a room."""
        return [(node, theirs.epoch) for node, theirs in self._senders(own)]

    def _senders(self, own: Incarnation) -> list[tuple[str, Incarnation]]:
        key = self.rank.key(own)
        publishers = [(destination.node, destination.incarnation) for destination in self.of(own)]
        return [*publishers, *self.askers.get(key, {}).values(), *self.waiters.get(key, {}).items()]

    def have_found(self, own: Incarnation) -> bool:
        """Return whether a decode rank knows that this rank has the request."""
        return self.rank.key(own) in self.waiters or self.rank.key(own) in self.destinations

    def is_waiting(self, own: Incarnation, node: str, theirs: Incarnation) -> bool:
        """Return whether this decode rank waits for memory for a room, and has not published."""
        is_waiter = self.waiters.get(self.rank.key(own), {}).get(node) == theirs
        return is_waiter and all(destination.node != node for destination in self.of(own))

    def has_one_replica(self, own: Incarnation) -> bool:
        """Return whether all messages about a room have come from one decode replica."""
        return len({(replica_of(name), epoch) for name, epoch in self.instances(own)}) == 1

    def drop_replica(self, own: Incarnation, node: str, theirs: Incarnation) -> None:
        """Forget that this decode rank and its siblings wait for a room."""
        waiters = self.waiters[self.rank.key(own)]
        for name, waiter in list(waiters.items()):
            if (replica_of(name), waiter.epoch) == (replica_of(node), theirs.epoch):
                del waiters[name]

    def shed(self, own: Incarnation) -> None:
        """Drop an ended room's long page lists. One page stays, to tell each from a dummy's."""
        known = self.destinations.get(self.rank.key(own), {})
        for bit, destination in known.items():
            if len(destination.pages) > SHED_PAGES:
                known[bit] = destination._replace(pages=(destination.pages[0],))

    def forget(self, own: Incarnation) -> None:
        """Drop what is kept for a room."""
        key = self.rank.key(own)
        destinations = self.destinations.pop(key, {}).values()
        self.rank.unindex(destinations, own.room)
        self.receipts.forget(own, destinations)
        self.askers.pop(key, None)
        self.waiters.pop(key, None)

    # -- answers

    def require_digest(self, inquiry: Inquiry) -> None:
        """Action: have the Success of this use report that its KV may be another request's."""
        number = inquiry.sender.room
        use = (replica_of(inquiry.node), inquiry.sender)
        distinct = dict.fromkeys((*self.ambiguous.get(number, ()), use))
        self.ambiguous[number] = tuple(distinct)[-USES_MAX:]

    def notify(self, own: Incarnation, outcome: Outcome, among: Selection = iter) -> None:
        """Action: send the outcome to every decode rank that has published pages, and a failure to
        the waiters.

        among: selects those that are notified, as ``Repair.select`` does. By default all are.
        """
        known = self.of(own)
        for destination in among(known):
            if destination.pages:
                self._report(destination.node, destination.incarnation, outcome, own, destination)
        if outcome != "Failed":
            return
        for node, theirs in among(self.waiters.get(self.rank.key(own), {}).items()):
            if all(destination.node != node for destination in known):
                self._report(node, theirs, outcome, own)

    def answer(self, own: Incarnation, outcome: Outcome, inquiry: Inquiry) -> None:
        """Action: answer a message with the outcome, unless its sender wants no pages."""
        if not isinstance(inquiry, Metadata):
            self._report(inquiry.node, inquiry.sender, outcome, own)
        elif inquiry.destination.pages:
            self._report(inquiry.node, inquiry.sender, outcome, own, inquiry.destination)

    def _report(
        self,
        node: str,
        theirs: Incarnation,
        outcome: Outcome,
        own: Incarnation,
        destination: Destination | None = None,
    ) -> None:
        if outcome != "Success":
            self.fail(node, theirs, self._cause(own))
            return
        rank = self.rank
        cause = AMBIGUOUS if self._needs_digest(node, theirs, own) else None
        receipt = None if destination is None else self.receipts.of(own, destination)
        rank.host.send(
            rank.node, node, Status(theirs, self.bit, rank.node, outcome, cause, receipt)
        )

    def _needs_digest(self, node: str, theirs: Incarnation, own: Incarnation) -> bool:
        if self.interrupters.get(own.room) == own.attempt:
            return True
        return own.room in self.ambiguous and (replica_of(node), theirs) in self.ambiguous[own.room]

    def _cause(self, own: Incarnation) -> str:
        """Return why an incarnation has failed, with the reason if the host has one."""
        rank = self.rank
        cause = rank.cause_of(own)
        if cause is None and own.epoch != rank.epoch:
            return "prefill_lost"
        return rank.host.why(own.pair, cause or self._unknown(own))

    def _unknown(self, own: Incarnation) -> str:
        """Return the failure cause for an attempt of which this rank has no room."""
        room = self.rank.rooms.get(own.room)
        is_taken_over = room is not None and room.incarnation.attempt > own.attempt
        return "room_in_use" if is_taken_over else "room_lost"

    def fail(self, node: str, theirs: Incarnation, cause: str) -> None:
        """Report a failure, which no room of this rank need have. Decode answers with an abort."""
        status = Status(theirs, self.bit, self.rank.node, "Failed", cause)
        self.rank.host.send(self.rank.node, node, status)

    def fail_all(self, own: Incarnation, cause: str) -> None:
        """Report a failure to the decode ranks of a room that was never opened here."""
        for destination in self.of(own):
            self.fail(destination.node, destination.incarnation, cause)

    def refuse(self, inquiry: Inquiry, cause: str) -> None:
        """Acknowledge an abort, or answer another message with a failure. No room is created."""
        self.rank.peers.meet(inquiry.node, Listing(inquiry.sender.epoch))
        if isinstance(inquiry, Abort):
            self.acknowledge(inquiry.node, inquiry.sender)
        else:
            self.fail(inquiry.node, inquiry.sender, cause)

    def acknowledge_all(self, own: Incarnation) -> None:
        """Action: ``acknowledge`` the abort of each decode rank that has sent one."""
        for node, theirs in self.askers.get(self.rank.key(own), {}).values():
            self.acknowledge(node, theirs)

    def send_declared(self, action: str, own: Incarnation, name: str, trigger: Trigger) -> None:
        """Action: send a declared message to the decode ranks of a room, or answer one of them."""
        rank = self.rank
        peers = list(dict.fromkeys(self._senders(own)))
        if action == REPLY:
            peers = [(trigger.node, trigger.sender)] if isinstance(trigger, Inquiry) else []
        elif isinstance(trigger, Repair):
            peers = trigger.select(peers)
        for node, theirs in peers:
            if rank.machine.role.declared.sent[name].promises:
                self.acknowledge(node, theirs, name)
            else:
                rank.host.send(rank.node, node, KeepAliveAck(theirs, rank.node, name))

    def acknowledge(self, node: str, theirs: Incarnation, name: str = "") -> None:
        """Action: report that no write of a room is running, and that none will start."""
        self._backlog.withdraw(node, theirs, Metadata)
        # The bytes of a dropped write may still arrive, so decode has to fence them.
        if self.dropped is None or not self.dropped.has(node, theirs):
            ack = AbortAck(theirs, self.bit, self.rank.node, self.rank.epoch, name)
            self.rank.host.send(self.rank.node, node, ack)
