"""Checks one room on one rank: S2 generation, S3 sticky-terminal, S4 no-resurrection, S12
room-unique.
"""

from __future__ import annotations

from collections import defaultdict
from typing import Final

from kvpoll.spec.evidence import safety
from kvpoll.spec.invariants.monitor import (
    GONE,
    LIVE_POLLS,
    OPENING,
    REJECTION,
    Kind,
    Monitor,
    Recent,
)
from kvpoll.spec.trace import Assigned, GivenUp, Healed, NodeStopped, Pair, Stepped
from kvpoll.spec.vocabulary import POLL_NUMBERS, REPEATED, TERMINAL_POLLS

RIVALRY: Final = "RivalOpened"
"""This fact means that another request asked for a room in use.

It gets the room unless the step emits ``REJECTION``.
"""

ON_OWN_ROOM: Final = frozenset({"ReleasePages", "QuarantinePages", "SendMetadata"})
"""These actions use the room's own pages, so they are no mere answer to a fact."""


class Generation(Monitor):
    """S2. A Stepped whose fact was meant for another incarnation than the room's own changes
    neither poll nor lease, and does not act on the room's pages. It may answer that fact.

    ``incarnation`` is the room's own before the step, or after it if the step opened the room: so a
    fact that opens a room is compared with what it opened.
    """

    invariant = "S2"

    @staticmethod
    def heeds(step: Kind) -> bool:
        return step.is_foreign

    def on_stepped(self, event: Stepped) -> None:
        self._tally.count(event.incarnation.pair)
        has_moved = event.poll_before != event.poll_after or event.lease_before != event.lease_after
        if not has_moved and ON_OWN_ROOM.isdisjoint(event.actions):
            return
        evidence = safety.ForeignFact(
            fact=event.fact,
            meant=tuple(event.fact_incarnation),
            own=tuple(event.incarnation),
            poll_before=event.poll_before,
            lease_before=event.lease_before,
            poll_after=event.poll_after,
            lease_after=event.lease_after,
        )
        self.violate(event.t, event.node, event.incarnation.pair, evidence)


class StickyTerminal(Monitor):
    """S3. No Stepped leads from Success or Failed to another numbered poll, and none from a
    numbered poll to a smaller one, except to Failed.

    A room that is over may be taken by another attempt: RequestOpened of a pair other than the one
    that ended there is not checked here.
    """

    invariant = "S3"

    def begin(self) -> None:
        self._ended: Recent[tuple[str, int], Pair] = Recent()

    @staticmethod
    def heeds(step: Kind) -> bool:
        before = step.poll_before
        after = step.poll_after
        if before in TERMINAL_POLLS or after in TERMINAL_POLLS:
            return step.changes_poll
        return step.was_live and step.is_live and POLL_NUMBERS[after] < POLL_NUMBERS[before]

    def on_stepped(self, event: Stepped) -> None:
        self._tally.count(event.incarnation.pair)
        if event.poll_before in TERMINAL_POLLS:
            self._check_ended(event)
        elif event.poll_after in TERMINAL_POLLS:
            self._ended.remember((event.node, event.incarnation.room), event.incarnation.pair)
        else:
            self._report_step(event)

    def _check_ended(self, event: Stepped) -> None:
        pair = event.incarnation.pair
        ended = self._ended.pop((event.node, pair[0]), None)
        if event.poll_after not in POLL_NUMBERS:
            return
        if event.poll_after in TERMINAL_POLLS:
            self._ended.remember((event.node, pair[0]), pair)
        if event.fact != OPENING or ended is None or ended == pair:
            self._report_step(event)

    def _report_step(self, event: Stepped) -> None:
        evidence = safety.MovedBack(event.fact, event.poll_before, event.poll_after)
        self.violate(event.t, event.node, event.incarnation.pair, evidence)


class NoResurrection(Monitor):
    """S4. A pair that a node has cleared (numbered to Absent, or anything to Retired) never becomes
    Announced or numbered there again. A message that comes before its room was ever opened is
    early, not late, and is no violation: R2 covers such a room.

    Each node remembers up to ``REMEMBERED`` cleared pairs, the last ones, and forgets them when it
    stops. Another attempt at the same room is another pair, and is allowed. So is a leg that the
    router has sent again, once the rank has no tombstone of that pair, and so cannot know it.
    """

    invariant = "S4"
    _repeated_rooms: frozenset[int] = frozenset()

    def begin(self) -> None:
        self._cleared: defaultdict[str, Recent[Pair, None]] = defaultdict(Recent)
        self._allows_reuse = self.bounds.has_clock

    @staticmethod
    def heeds(step: Kind) -> bool:
        return step.creates_or_clears

    def on_stepped(self, event: Stepped) -> None:
        after = event.poll_after
        if after not in GONE:
            self._check_not_cleared(event)
        elif after == "Retired" or event.poll_before in POLL_NUMBERS:
            self._tally.count(event.incarnation.pair)
            self._cleared[event.node].remember(event.incarnation.pair, None)

    def _check_not_cleared(self, event: Stepped) -> None:
        pair = event.incarnation.pair
        after = event.poll_after
        if pair not in self._cleared.get(event.node, ()):
            return
        if pair[0] in self._repeated_rooms and not self._has_tombstone(event):
            del self._cleared[event.node][pair]
            self._tally.relax("leg_repeated", pair)
        else:
            self.violate(event.t, event.node, pair, safety.Resurrected(event.fact, after))

    def _has_tombstone(self, event: Stepped) -> bool:
        """Return whether the rank still knew the pair. A tombstone is of the room's last one."""
        pair = event.incarnation.pair
        last = next(other for other in reversed(self._cleared[event.node]) if other[0] == pair[0])
        return event.poll_before != "Absent" and last == pair

    def on_given_up(self, event: GivenUp) -> None:
        """Note the room of a repeated leg. A rank that counts attempts has its own pair for it."""
        if event.cause == REPEATED:
            self._repeated_rooms |= {event.pair[0]}

    def on_healed(self, event: Healed) -> None:
        """Allow attempt numbers to be reused from now on.

        Without a clock, only a retry after the faults is late enough for a rank to have forgotten
        a number.
        """
        self._allows_reuse = True

    def on_assigned(self, event: Assigned) -> None:
        """Allow a cleared pair again if a rank has given its number to a new request."""
        if event.request[0] in self._repeated_rooms:  # Prefill may have chosen another room.
            self._repeated_rooms |= {event.incarnation.room}
        if event.incarnation.attempt < event.request[1] and self._allows_reuse:
            for cleared in self._cleared.values():
                if event.incarnation.pair in cleared:
                    del cleared[event.incarnation.pair]
                    self._tally.relax("number_reused", event.incarnation.pair)

    def on_node_stopped(self, event: NodeStopped) -> None:
        """Forget what a stopped process had cleared."""
        self._cleared.pop(event.node, None)


class RoomUnique(Monitor):
    """S12. A Stepped by RequestOpened never makes a pair live (numbered, not terminal) on a node on
    which another pair of the same room is live; nor does it move a live room that belongs to
    another pair than it opens. A RivalOpened of another pair that is offered to a live room is
    answered by RejectRequest.
    """

    invariant = "S12"

    def begin(self) -> None:
        self._live: defaultdict[str, dict[int, Pair]] = defaultdict(dict)

    @staticmethod
    def heeds(step: Kind) -> bool:
        return step.was_live != step.is_live or step.fact in (OPENING, RIVALRY)

    def on_stepped(self, event: Stepped) -> None:
        was_live = event.poll_before in LIVE_POLLS
        if event.poll_after not in LIVE_POLLS:
            if was_live:
                self._live[event.node].pop(event.incarnation.room, None)
        elif event.fact == OPENING:
            self._open(event, was_live)
        elif not was_live:
            self._live[event.node][event.incarnation.room] = event.incarnation.pair
        elif event.fact == RIVALRY and REJECTION not in event.actions:
            rival = event.fact_incarnation.pair
            own = event.incarnation.pair
            if rival != own:
                self._report_two(event, rival, own)

    def _open(self, event: Stepped, was_live: bool) -> None:
        opened = event.incarnation.pair
        requested = event.fact_incarnation.pair
        self._tally.count(requested)
        live = self._live[event.node]
        previous = live.get(event.incarnation.room)
        if was_live and opened != requested:
            if event.poll_before == event.poll_after and event.lease_before == event.lease_after:
                return
            # The new request has changed the state of the request that had the room.
            previous = opened
            opened = requested
        room, _ = opened
        live[room] = opened
        if previous is not None and previous != opened:
            self._report_two(event, second=opened, first=previous)

    def _report_two(self, event: Stepped, second: Pair, first: Pair) -> None:
        evidence = safety.RoomShared(second, first_attempt=first[1])
        self.violate(event.t, event.node, second, evidence)

    def on_node_stopped(self, event: NodeStopped) -> None:
        self._live.pop(event.node, None)
