"""What a prefill rank knows of the decode ranks of each room, and the answers that it
sends them.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

from kvpoll.spec.vocabulary import Incarnation, Outcome
from kvpoll.statemachine.ranks.fence import Dropped
from kvpoll.statemachine.ranks.host import Listing
from kvpoll.statemachine.ranks.messages import (
    Abort,
    AbortAck,
    Destination,
    Inquiry,
    Metadata,
    Status,
)
from kvpoll.statemachine.ranks.rank import Rank

SHED_PAGES: Final = 64
"""A longer page list is dropped when its room is over, and not kept until the tombstone expires."""


class DecodeRanks:
    """The tables are by ``Rank.key``.

    destinations: what each decode rank has published for a room. askers: the decode ranks that have
    aborted it.
    waiters: those that had no pages yet when they sent a keep-alive (``spec/endings.toml``). bit:
    by which they count this rank.
    """

    def __init__(self, rank: Rank, bit: int) -> None:
        self.rank, self.bit = rank, bit
        self.destinations: dict[tuple[int, ...], dict[int, Destination]] = {}
        self.askers: dict[tuple[int, ...], dict[int, tuple[str, Incarnation]]] = {}
        self.waiters: dict[tuple[int, ...], dict[str, Incarnation]] = {}
        self.dropped: Dropped | None = None

    def of(self, own: Incarnation) -> Collection[Destination]:
        """The destinations of a room."""
        known = self.destinations.get(self.rank.key(own))
        return known.values() if known else ()

    def instances(self, own: Incarnation) -> list[tuple[str, int]]:
        """The name and epoch of every decode rank that has sent a message about a room."""
        key = self.rank.key(own)
        others = (*self.askers.get(key, {}).values(), *self.waiters.get(key, {}).items())
        return [(each.node, each.epoch) for each in self.of(own)] + [
            (node, theirs.epoch) for node, theirs in others
        ]

    def have_found(self, own: Incarnation) -> bool:
        """Does a decode rank know that this rank has the request?"""
        return self.rank.key(own) in self.waiters or self.rank.key(own) in self.destinations

    def shed(self, own: Incarnation) -> None:
        """A room will write nothing more. Keep one page of each destination, which tells it from a
        dummy.
        """
        known = self.destinations.get(self.rank.key(own), {})
        for bit, each in known.items():
            if len(each.pages) > SHED_PAGES:
                known[bit] = each._replace(pages=(each.pages[0],))

    def forget(self, own: Incarnation) -> None:
        """Drop what is kept for a room."""
        key = self.rank.key(own)
        self.rank.unindex(self.destinations.pop(key, {}).values(), own.room)
        self.askers.pop(key, None)
        self.waiters.pop(key, None)

    # -- answers

    def notify(self, own: Incarnation, outcome: Outcome) -> None:
        """Action: send the outcome to every decode rank that has published pages, and a failure to
        the waiters.
        """
        known = self.of(own)
        for each in known:
            if each.pages:
                self._report(each.node, each.incarnation, outcome, own)
        for node, theirs in (
            self.waiters.get(self.rank.key(own), {}).items() if outcome == "Failed" else ()
        ):
            if all(each.node != node for each in known):
                self._report(node, theirs, outcome, own)

    def answer(self, own: Incarnation, outcome: Outcome, asked: Inquiry) -> None:
        """Action: send the outcome to the decode rank whose message has just arrived, unless it
        wants no pages.
        """
        if not isinstance(asked, Metadata) or asked.destination.pages:
            self._report(asked.node, asked.sender, outcome, own)

    def _report(self, node: str, theirs: Incarnation, outcome: Outcome, own: Incarnation) -> None:
        rank = self.rank
        cause = (
            None
            if outcome == "Success"
            else rank.host.why(own.pair, rank.cause_of(own) or self._unknown(own))
        )
        rank.host.send(rank.node, node, Status(theirs, self.bit, outcome, cause))

    def _unknown(self, own: Incarnation) -> str:
        """Why there is no such room: it was meant for another instance, another request has it, or
        it is long over.
        """
        if own.epoch != self.rank.epoch:
            return "prefill_lost"
        room = self.rank.rooms.get(own.room)
        return (
            "room_in_use"
            if room is not None and room.incarnation.attempt > own.attempt
            else "room_lost"
        )

    def fail(self, node: str, theirs: Incarnation, cause: str) -> None:
        """Report a failure that no room of this rank has. Decode answers with an abort."""
        self.rank.host.send(self.rank.node, node, Status(theirs, self.bit, "Failed", cause))

    def fail_all(self, own: Incarnation, cause: str) -> None:
        """Report a failure to the decode ranks of a room that was never opened here."""
        for each in self.of(own):
            self.fail(each.node, each.incarnation, cause)

    def refuse(self, asked: Inquiry, cause: str) -> None:
        """Acknowledge an abort, or answer another message with a failure, without
        keeping anything.
        """
        self.rank.peers.meet(asked.node, Listing(asked.sender.epoch))
        if isinstance(asked, Abort):
            self.acknowledge(asked.node, asked.sender)
        else:
            self.fail(asked.node, asked.sender, cause)

    def acknowledge_all(self, own: Incarnation) -> None:
        """Action: ``acknowledge`` the abort of each decode rank that has sent one."""
        for node, theirs in self.askers.get(self.rank.key(own), {}).values():
            self.acknowledge(node, theirs)

    def acknowledge(self, node: str, theirs: Incarnation) -> None:
        """Action: report that no write of a room is running and none will start, unless one was
        dropped.
        """
        if self.dropped is None or not self.dropped.has(node, theirs):
            self.rank.host.send(self.rank.node, node, AbortAck(theirs, self.bit, self.rank.epoch))
