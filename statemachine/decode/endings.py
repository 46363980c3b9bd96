"""Implements decode's guards and actions of ``spec/endings.toml``, and keeps their records."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple, Protocol

from kvpoll.spec.vocabulary import Incarnation
from kvpoll.statemachine.decode.backoff import Backoff
from kvpoll.statemachine.decode.finder import Finder, PeerRank
from kvpoll.statemachine.machine import Room
from kvpoll.statemachine.ranks.client import Entry
from kvpoll.statemachine.ranks.endings import OPEN, EndingGuards, Endings
from kvpoll.statemachine.ranks.engine import remembered_s
from kvpoll.statemachine.ranks.messages import Abort
from kvpoll.statemachine.ranks.rank import LIVE, Rank, Repair


class End(NamedTuple):
    """Records when a request ended, and which prefill ranks have answered.

    engine: its prefill engine.
    ended_s: when it ended.
    age_s: how long ago that was when its tombstone last expired.
    answered: the mask of the prefill ranks that know of the end.
    """

    engine: str = ""
    ended_s: float = 0.0
    age_s: float = 0.0
    answered: int = 0


class Routing(Protocol):
    """Exposes the receiver's lookups, and their results by ``Rank.key``."""

    finder: Finder
    routes: dict[tuple[int, ...], tuple[PeerRank, ...]]


class DecodeEndings(Endings):
    """Runs the ending machines of one decode rank.

    rejected: by room, the requests that found it in use, with their routes.

    The request that is using such a room is its *holder*.
    """

    def __init__(self, rank: Rank, routing: Routing) -> None:
        super().__init__(rank)
        self.routing = routing
        self.ends: dict[Incarnation, End] = {}
        self.rejected: dict[int, dict[Incarnation, Sequence[PeerRank]]] = {}
        self.backoff = Backoff(rank, self._keep_alive_due)

    # -- facts that come with data

    def ended(self, fact: str, entry: Entry) -> None:
        """Record that a request has failed or succeeded."""
        self.step(fact, entry.incarnation)
        if entry.incarnation in self.states:
            self.ends[entry.incarnation] = End(entry.engine, self.rank.timers.clock_s())

    def reject(self, entry: Entry) -> bool:
        """Record that a request has found its room in use. Returns whether it may send an abort."""
        own = entry.incarnation
        notifies = self.step_requests("LookUp", "DecodeRejected", own)
        if notifies:
            self.rejected.setdefault(own.room, {})[own] = ()
            self.ends[own] = End(entry.engine, self.rank.timers.clock_s())
            self.routing.finder.find(entry)
        return notifies

    def looked_up(self, own: Incarnation, routes: Sequence[PeerRank]) -> None:
        """Record a rejected request's lookup result. No routes means that it failed."""
        if own in self.rejected.get(own.room, ()):
            self.rejected[own.room][own] = routes
            self._step_rejected("PrefillFound" if routes else "LookupRefused", own)

    def holder_changed(self, number: int) -> None:
        """Recheck a room's rejected requests after its holder's routes or poll have changed."""
        for own in list(self.rejected.get(number, ())):
            self._step_rejected("HolderChanged", own)

    def _step_rejected(self, fact: str, own: Incarnation) -> None:
        self.step(fact, own)
        self._drop_if_done(own)

    def _drop_if_done(self, own: Incarnation) -> None:
        if own not in self.states and own in self.rejected.get(own.room, ()):
            del self.rejected[own.room][own]
            del self.ends[own]
            if not self.rejected[own.room]:
                del self.rejected[own.room]

    def answered(self, own: Incarnation, index: int) -> None:
        """Record that the prefill rank with this index knows that a request has ended."""
        end = self.ends.get(own)
        if end is not None:
            self.ends[own] = end._replace(answered=end.answered | 1 << index)
            self.step("PrefillAnswered", own)

    def expire_tombstone(self, own: Incarnation) -> bool:
        """Record that a tombstone has expired, and return whether its room must stay."""
        end = self.ends.get(own)
        if end is None:
            return False
        # At least the tombstone's duration has passed, also on a host whose clock is stopped.
        least_s = end.age_s + self.rank.host.profile.number("decode_tombstone_timeout_s")
        self.ends[own] = end._replace(age_s=max(least_s, self.rank.timers.clock_s() - end.ended_s))
        return self.step_requests("KeepRoom", "TombstoneExpired", own)

    def step_lookup(self, own: Incarnation) -> bool:
        """Step an ended request's machine, and return whether its lookup should go on."""
        should_continue = self.step_requests("LookUp", "LookupDue", own)
        self._drop_if_done(own)
        return should_continue

    def step_drain_check(self) -> bool:
        """Step the ended requests, and return whether a drain must wait to notify prefill."""
        return any(
            self.step_requests("HoldDrain", "DrainChecked", own) for own in list(self.states)
        )

    def step_repair(self, fact: str, repair: Repair, room: Room) -> None:
        """Apply a fact about one peer. Only that peer gets what is sent again."""
        for action in self._take(fact, room.incarnation):
            self._act(action, room.incarnation, repair)

    def _keep_alive_due(self, own: Incarnation) -> None:
        self.step("KeepAliveDue", own)

    def forget(self, own: Incarnation) -> None:
        """Drop a request whose room is gone, and those that were rejected for that room."""
        # Their lookups would now find the prefill ranks of the room's next holder.
        rejected = self.rejected.pop(own.room, ())
        for request in (own, *rejected):
            state = self.states.pop(request, None)
            if state is not None:
                self.ends.pop(request, None)
                self.backoff.cancel(request)

    # -- actions

    def _guards(self, own: Incarnation) -> DecodeEndingGuards:
        return DecodeEndingGuards(self, own)

    def _act(self, action: str, own: Incarnation, repair: Repair | None = None) -> None:
        rank = self.rank
        if action == "ScheduleKeepAlive":
            self.backoff.schedule(own)
        elif action == "CancelKeepAlive":
            self.backoff.cancel(own)
        elif action == "SendKeepAlive" and own.pair in rank.entries:
            rank.keep_alive(rank.entries[own.pair])
        elif action == "ConfirmRetry":
            # Prefill waits ``reuse_wait_s`` for a sign of the retry, so this has to come sooner.
            delay_s = rank.host.profile.number("reuse_wait_s") / 2
            rank.host.later(delay_s, self._confirm_retry, own)
        elif action == "Repeat":
            rank.deliver("LinkRestored", own, trigger=repair)
        elif action == "NotifySuccessor":
            rank.host.mark(rank.node, "successor_told")
            rank.deliver("LinkRestored", own, trigger=repair)
        elif action == "AbortRejected":
            rank.host.mark(rank.node, "rival_aborted")
            for route in self.rejected.get(own.room, {}).get(own, ()):
                abort = Abort(
                    addressed=route.addressed(own),
                    bit=rank.config.tp,
                    node=rank.node,
                    sender=own,
                    cause="room_in_use",
                )
                rank.host.send(rank.node, route.node, abort)

    def _confirm_retry(self, own: Incarnation) -> None:
        if self._guards(own).waits_for_memory:
            self._act("SendKeepAlive", own)


class DecodeEndingGuards(EndingGuards):
    """Evaluates the table's guards for one request on a decode rank."""

    __slots__ = ("endings",)

    def __init__(self, endings: DecodeEndings, own: Incarnation) -> None:
        self.rank = endings.rank
        self.own = own
        self.endings = endings

    @property
    def _end(self) -> End:
        return self.endings.ends.get(self.own, End())

    @property
    def _routes(self) -> Sequence[PeerRank]:
        return self.endings.routing.routes.get(self.rank.key(self.own), ())

    @property
    def renews_timeouts(self) -> bool:
        """The profile has keep-alives."""
        return self.rank.renewal_s > 0

    @property
    def is_retry(self) -> bool:
        """The room has been used before, and the engine gives no attempt numbers."""
        return self.own.attempt > 0 and self.own.room in self.rank.numbers

    @property
    def waits_for_memory(self) -> bool:
        """The request's lookup has finished, but its pages are not published yet."""
        rank = self.rank
        entry = self.rank.entries.get(self.own.pair)
        return (
            entry is not None
            and not entry.pages
            and rank.poll(entry) == "WaitingForInput"
            and not rank.stopped
        )

    @property
    def is_retired(self) -> bool:
        """Only a tombstone is left in the request's room."""
        return self.room.local.poll == "Retired"

    # -- prefill's ranks

    @property
    def knows_peer(self) -> bool:
        """This rank has found the request's prefill ranks."""
        return self.room.local.contacted != 0

    @property
    def has_dummy_peer(self) -> bool:
        """A prefill rank writes nothing, but its group keeps the KV until it gets metadata."""
        return any(route.dummy for route in self._routes)

    @property
    def all_have_answered(self) -> bool:
        """All prefill ranks know that the request has ended."""
        unanswered = self.room.local.contacted & ~self._end.answered
        return unanswered == 0

    @property
    def peer_is_silent(self) -> bool:
        """A prefill rank has missed its last heartbeat."""
        return not all(map(self.rank.answers, self._routes))

    @property
    def has_successor(self) -> bool:
        """An abort would also go to the successor of a prefill rank."""
        return any(self.rank.peers.has_successor(route.node, route.epoch) for route in self._routes)

    @property
    def could_harm_holder(self) -> bool:
        """This request's abort could reach a prefill rank that serves the room's live holder."""
        serving = {route.node for route in self.rank.others(self.room)}
        routes = self.endings.rejected.get(self.own.room, {}).get(self.own, ())
        may_share_a_rank = not serving or any(route.node in serving for route in routes)
        return self.room.local.poll in LIVE and may_share_a_rank

    # -- lookups and time

    @property
    def lookup_runs(self) -> bool:
        """A lookup is waiting for prefill's bootstrap server."""
        return self.endings.routing.finder.is_asking(self._end.engine)

    @property
    def first_lookup_runs(self) -> bool:
        """A query to prefill's bootstrap server is in flight, and is not a retry."""
        return self._end.engine in self.endings.routing.finder.first_calls

    @property
    def awaits_dp_rank(self) -> bool:
        """A lookup is waiting for a DP rank that prefill has not registered."""
        return self.endings.routing.finder.is_querying(self._end.engine)

    @property
    def just_ended(self) -> bool:
        """The request ended less than ``reuse_wait_s`` ago."""
        age_s = self.rank.timers.clock_s() - self._end.ended_s
        return age_s < self.rank.host.profile.number("reuse_wait_s")

    @property
    def prefill_may_remember(self) -> bool:
        """Prefill would still remember an abort that it received when the request ended."""
        return self._end.age_s < remembered_s(self.rank.host.profile)

    @property
    def prefill_may_hold(self) -> bool:
        """Prefill's timeout may still run. It starts later for a request without a DP rank."""
        if self.endings.states.get(self.own, OPEN).unplaced:
            return self.prefill_may_remember
        return self._end.age_s < self.rank.host.profile.number("bootstrap_timeout_s")
