"""Checks for leaks: R1 quiesce-zero, R2 bounded-maps."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection
from typing import Final

from kvpoll.spec import trace
from kvpoll.spec.evidence import upkeep
from kvpoll.spec.invariants.monitor import (
    GONE,
    OPENING,
    REJECTION,
    Cut,
    Kind,
    Recent,
    TimedMonitor,
    may_refuse_room,
    with_servers,
)
from kvpoll.spec.invariants.progress import PatientMonitor
from kvpoll.spec.trace import Pair
from kvpoll.spec.vocabulary import FENCE_BEGUN, FENCE_ENDED

CROSSING_S: Final = 0.1
"""Longest time in which the router's cancellation may cross prefill's answer."""


class _Holding:
    """Tracks the pages that one admitted request holds.

    ranks: its own, and any other to which decode has published its pages.
    holders: the ranks that have KV pages for it.
    writes: the number of its unsettled writes.
    keeps: the ranks that may keep using their pages.
    since: when the clock last started. It first starts at the client's response.
    due: when the pages are checked next; None before that response.
    is_hindered: a fault stops the clock.
    failed_in_lookup: decode failed the request before it had found prefill.
    may_miss_end: a rank may never learn that the request has ended.
    is_unclaimed: under the pull protocol, prefill holds a lease that decode has not acted on.
    admitted_t: when it was admitted, if the run has a clock.
    is_committed: decode has its KV, so a fence can no longer cut it off.
    may_need_fence: a write has failed or prefill is lost, so bytes may still be under way.
    was_fence_blocked: at the last check or since, an older request kept decode from fencing.
    fencing: the decode ranks that have begun a fence since the request failed, and not ended it.
    """

    __slots__ = (
        "admitted_t",
        "decode",
        "due",
        "failed_in_lookup",
        "fencing",
        "holders",
        "is_committed",
        "is_hindered",
        "is_unclaimed",
        "keeps",
        "may_miss_end",
        "may_need_fence",
        "ranks",
        "since",
        "was_fence_blocked",
        "writes",
    )

    def __init__(self, event: trace.Admitted, has_clock: bool) -> None:
        self.admitted_t = event.t if has_clock else 0.0
        self.is_committed = False
        self.may_need_fence = False
        self.was_fence_blocked = False
        self.fencing: tuple[str, ...] = ()
        self.decode = event.decode
        self.ranks = (*event.prefill, *event.decode)
        self.keeps = event.decode
        self.holders: set[str] = set()
        self.writes = 0
        self.since = 0.0
        self.due: float | None = None
        self.is_hindered = False
        self.failed_in_lookup = False
        self.may_miss_end = False
        self.is_unclaimed = False

    @property
    def needs(self) -> Collection[str]:
        """Return the request's ranks, and the bootstrap server if decode failed in its lookup."""
        return with_servers(self.ranks) if self.failed_in_lookup else self.ranks


class QuiesceZero(PatientMonitor):
    """R1. On Surveyed: every table of the node has 0 entries.

    Also, within ``stall_s`` of a request's answer, and of its last write, its KV pages are
    Released: on prefill, and on decode if it has failed. While one of its ranks is down, cut off or
    slowed, nothing is due; the clock starts again when that ends. The same goes for a bootstrap
    server in which decode has not found prefill yet, and for a prefill rank that has got decode's
    pages by mistake.

    The bound is ``end_s`` instead if no rank may be able to report the end, so that only a timeout
    frees the pages: one of its ranks has stopped, or decode had to refuse its room, and so cannot
    name it to prefill. Under the pull protocol, only the lease's expiry frees them if a message
    about it is lost, or if the request ends between prefill's answer and its arrival at decode.

    After a failed write or the loss of prefill, decode may need a fence, which must not cut off the
    older requests on the same rank. The clock starts again while one of them has a write running,
    or a rank that cannot answer. One that only waits is no excuse, since it may be waiting for
    these pages. Nor is the request's own write, while decode is fencing it.

    A write counts for the request whose pages it fills, and for the one whose pages it reads.
    Without attempt numbers these can be two requests with one room.
    """

    invariant = "R1"

    def begin(self) -> None:
        self._holdings: Recent[Pair, _Holding] = Recent()
        self._writes: dict[int, tuple[tuple[Pair, ...], str]] = {}
        # by prefill rank, the request that holds each page
        self._owners: dict[str, dict[int, Pair]] = {}
        # the requests whose pages a decode rank has begun to fence
        self._fencing: dict[Pair, _Holding] = {}

    def on_admitted(self, event: trace.Admitted) -> None:
        self._tally.count(event.pair)
        holding = _Holding(event, self.bounds.has_clock)
        if self._faults or self._down:
            holding.is_hindered = self.is_hindered(holding.needs)
            holding.may_miss_end = not self._down.isdisjoint(holding.ranks)
        self._holdings.remember(event.pair, holding)

    def hindrance_changed(self, t: float, cut: Cut) -> None:
        for pair, holding in self._holdings.items():
            was_hindered = holding.is_hindered
            holding.is_hindered = self.is_hindered(holding.needs)
            if was_hindered and not holding.is_hindered:
                self._note_obstacle(holding)
                if holding.due is not None:
                    self._restart_clock(t, pair, holding)

    def on_marked(self, event: trace.Marked) -> None:
        if event.mark == FENCE_ENDED:  # It does not stop a writer that has mapped the pages.
            for holding in self._fencing.values():
                holding.fencing = tuple(node for node in holding.fencing if node != event.node)
        if event.mark != FENCE_BEGUN or not self.bounds.has_clock:
            return
        for pair, holding in self._holdings.items():
            has_failed = holding.due is not None and not holding.keeps
            if has_failed and event.node in holding.holders and event.node not in holding.fencing:
                holding.fencing += (event.node,)
                holding.may_need_fence = True
                self._fencing[pair] = holding
                self._restart_clock(event.t, pair, holding)

    def _note_obstacle(self, other: _Holding) -> None:
        """Record that a request had a write running or could not answer, until just now."""
        for pair, holding in list(self._fencing.items()):
            if self._holdings.get(pair) is not holding:
                del self._fencing[pair]
            elif self._may_block(other, holding):
                holding.was_fence_blocked = True

    @staticmethod
    def heeds(step: Kind) -> bool:
        fails_during_lookup = step.poll_before == "Bootstrapping" and step.poll_after == "Failed"
        return may_refuse_room(step) or (step.role == "receiver" and fails_during_lookup)

    def on_stepped(self, event: trace.Stepped) -> None:
        if REJECTION in event.actions:
            if holding := self._holdings.get(self.request_of(event.node, event.fact_incarnation)):
                holding.may_miss_end = True
        elif event.poll_before == "Bootstrapping" and event.poll_after == "Failed":
            self._note_failed_lookup(event)

    def _note_failed_lookup(self, event: trace.Stepped) -> None:
        if holding := self._holdings.get(self.request_of(event.node, event.incarnation)):
            holding.failed_in_lookup = True
            holding.is_hindered = self.is_hindered(holding.needs)

    def on_addressed(self, event: trace.Addressed) -> None:
        """Wait for a wrong DP rank too: decode cannot know that it will never write."""
        holding = self._holdings.get(self.request_of(event.node, event.incarnation))
        if holding is not None and event.peer not in holding.ranks and self.bounds.has_clock:
            holding.ranks += (event.peer,)
            holding.is_hindered = self.is_hindered(holding.needs)

    def on_committed(self, event: trace.Committed) -> None:
        if holding := self._holdings.get(self.request_of(event.node, event.incarnation)):
            holding.is_committed = self.bounds.has_clock

    def on_node_stopped(self, event: trace.NodeStopped) -> None:
        """Forget the pages and writes of a stopped node."""
        self._owners.pop(event.node, None)
        for holding in self._holdings.values():
            holding.holders.discard(event.node)
            if event.node in holding.ranks:
                holding.may_miss_end = True
        for number, (_, writer) in list(self._writes.items()):
            if writer == event.node:
                settled = trace.WriteSettled(t=event.t, node=writer, write=number, ok=False)
                self.on_write_settled(settled)
        super().on_node_stopped(event)

    def on_reserved(self, event: trace.Reserved) -> None:
        if event.pool != "kv":
            return
        pair = self.request_of(event.node, event.incarnation)
        holding = self._holdings.get(pair)
        if holding is None:
            return
        holding.holders.add(event.node)
        holding.is_unclaimed = False
        # Without a clock no write is late, so the owners of pages are not needed.
        if self.bounds.has_clock and event.node not in holding.keeps:
            owners = self._owners.setdefault(event.node, {})
            owners.update(dict.fromkeys(event.pages, pair))
        if holding.due is not None:
            self._restart_clock(event.t, pair, holding)

    def on_released(self, event: trace.Released) -> None:
        if event.pool != "kv":
            return
        owners = self._owners.get(event.node)
        if owners:
            for page in event.pages:
                owners.pop(page, None)
        pair = self.request_of(event.node, event.incarnation)
        holding = self._holdings.get(pair)
        if holding is None:
            return
        holding.holders.discard(event.node)
        if holding.due is not None and holding.holders.issubset(holding.keeps):
            del self._holdings[pair]

    def on_write_posted(self, event: trace.WritePosted) -> None:
        target = self.request_of(event.target, event.incarnation)
        requests = [target]
        if event.source_pages:
            source = self._owners.get(event.node, {}).get(event.source_pages[0], target)
            is_same_room = source[0] == target[0]
            if is_same_room and source != target:
                requests.append(source)
        pairs = tuple(pair for pair in requests if pair in self._holdings)
        if pairs:
            self._writes[event.write] = pairs, event.node
        for pair in pairs:
            self._holdings[pair].writes += 1

    def on_write_settled(self, event: trace.WriteSettled) -> None:
        pairs, _ = self._writes.pop(event.write, ((), ""))
        for pair in pairs:
            if holding := self._holdings.get(pair):
                holding.writes -= 1
                if self._fencing:
                    self._note_obstacle(holding)
                if not event.ok and self.bounds.has_clock:
                    holding.may_need_fence = True
                if holding.due is not None:
                    self._restart_clock(event.t, pair, holding)

    def on_given_up(self, event: trace.GivenUp) -> None:
        super().on_given_up(event)
        holding = self._holdings.get(event.pair)
        if holding is None:
            return
        if event.cause == "room_in_use":
            holding.may_miss_end = True
        if event.node in holding.ranks:
            holding.is_unclaimed = False

    def _leased(self, event: trace.Computed | trace.Lost) -> _Holding | None:
        """Return the event's request, if a lease with a time limit holds its pages."""
        if self.bounds.pulls and self.bounds.has_clock:
            return self._holdings.get(event.incarnation.pair)
        return None

    def on_computed(self, event: trace.Computed) -> None:
        if holding := self._leased(event):
            is_cancel_overdue = holding.due is not None and event.t > holding.since + CROSSING_S
            holding.is_unclaimed = holding.is_hindered or not is_cancel_overdue

    def on_lost(self, event: trace.Lost) -> None:
        if holding := self._leased(event):
            holding.may_miss_end = True

    def on_resulted(self, event: trace.Resulted) -> None:
        holding = self._holdings.get(event.pair)
        if holding is None:
            return
        if not event.ok:
            holding.keeps = ()
            if self.bounds.has_clock and str(event.cause).startswith("prefill_lost"):
                holding.may_need_fence = True
        if event.ok and holding.holders.issubset(holding.keeps):
            del self._holdings[event.pair]
        else:
            self._restart_clock(event.t, event.pair, holding)

    def _restart_clock(self, t: float, pair: Pair, holding: _Holding) -> None:
        holding.since = t
        holding.due = self.allow(t, pair)

    def lapse(self, deadline: float, pair: Pair) -> None:
        holding = self._holdings.get(pair)
        if holding is None or holding.due != deadline:
            return
        late = sorted(holding.holders.difference(holding.keeps))
        if holding.writes and not holding.is_hindered and set(late) & set(holding.fencing):
            late = [node for node in late if node in holding.fencing]
        elif holding.writes or holding.is_hindered:
            if late:
                self._tally.relax("write_unsettled" if holding.writes else "hindered", pair)
            return
        if late and pair in self._repeated:  # The pages may be the copy's, which nobody cancels.
            self._tally.relax("leg_repeated", pair)
            del self._holdings[pair]
            return
        if late and holding.may_need_fence and self._awaits_fence(deadline, holding):
            self._tally.relax("fence_waits", pair)
            holding.due = self.allow(deadline, pair)
            return
        needs_timeout = holding.may_miss_end or holding.is_unclaimed
        bound_s = self.bounds.end_s if needs_timeout else self.bounds.stall_s
        if late and deadline < holding.since + bound_s:
            self._tally.relax("end_not_reported", pair)
            holding.due = self.allow(deadline, pair)
            return
        del self._holdings[pair]
        for node in late:
            self.violate(deadline, node, pair, upkeep.PagesHeld(bound_s))

    def _awaits_fence(self, t: float, holding: _Holding) -> bool:
        """Return whether an older request has lately kept decode from fencing these pages."""
        if t > holding.since + self.bounds.limit_s:
            return False
        if not holding.writes and not holding.holders.issubset(holding.decode):
            return False
        is_blocked = any(
            (other.writes or other.is_hindered) and self._may_block(other, holding)
            for other in self._holdings.values()
        )
        was_blocked = holding.was_fence_blocked
        holding.was_fence_blocked = is_blocked
        return is_blocked or was_blocked

    def _may_block(self, other: _Holding, holding: _Holding) -> bool:
        """Return whether a fence of a request's pages could cut this other request off."""
        # Decode first waits for an acknowledgement, and admits further requests meanwhile.
        is_older = other.admitted_t <= holding.since + self.bounds.stall_s
        ranks = holding.holders.intersection(holding.decode)
        return (
            is_older
            and other.due is None
            and not other.is_committed
            and bool(other.holders & ranks)
        )

    def on_surveyed(self, event: trace.Surveyed) -> None:
        left = [upkeep.Entries(name, entries) for name, entries in event.tables if entries]
        if left:
            self.violate(event.t, event.node, None, upkeep.Leftovers(tuple(left)))


class BoundedMaps(TimedMonitor):
    """R2. A room is *ownerless* on a node while it is Announced, or numbered without a
    RequestOpened. At most ``ownerless_rooms`` are so at once (reported where the bound is crossed,
    with the pair that crosses it), and none for longer than ``ownerless_s`` (reported at the
    deadline, once for each room). Renewals of its timeout extend that, up to ``limit_s``.
    """

    invariant = "R2"

    def begin(self) -> None:
        self._ownerless: defaultdict[str, dict[int, tuple[Pair, float]]] = defaultdict(dict)
        self._renewed: set[tuple[str, Pair, float]] = set()

    @staticmethod
    def heeds(step: Kind) -> bool:
        """Select openings, announcements and ends. Another attempt can replace an announced one
        without a poll change.
        """
        stays_announced = step.poll_after == "Announced" and not step.changes_poll
        if step.fact == OPENING or stays_announced:
            return not step.is_foreign
        return step.creates_or_clears

    def on_stepped(self, event: trace.Stepped) -> None:
        before = event.poll_before
        after = event.poll_after
        if event.fact == OPENING:
            self._ownerless[event.node].pop(event.incarnation.room, None)
        elif before == after:  # another attempt may take the place of an ownerless one all the same
            known = self._ownerless[event.node].get(event.incarnation.room)
            if known is not None and known[0] != event.incarnation.pair:
                self._track_ownerless(event)
            elif known is not None and "RenewDeadline" in event.actions:
                self._renewed.add((event.node, *known))
        elif after in GONE:
            self._ownerless[event.node].pop(event.incarnation.room, None)
        elif before in GONE:
            self._track_ownerless(event)

    def _track_ownerless(self, event: trace.Stepped) -> None:
        rooms = self._ownerless[event.node]
        pair = event.incarnation.pair
        most = self.bounds.ownerless_rooms
        self._tally.count(pair)
        rooms[pair[0]] = (pair, event.t)
        self.expect(event.t + self.bounds.ownerless_s, (event.node, pair, event.t))
        if len(rooms) == most + 1:
            self.violate(event.t, event.node, pair, upkeep.TooManyOwnerless(len(rooms), most))

    def lapse(self, deadline: float, expected: tuple[str, Pair, float]) -> None:
        node, pair, since = expected
        is_renewed = expected in self._renewed and deadline - since < self.bounds.limit_s
        self._renewed.discard(expected)
        if self._ownerless[node].get(pair[0]) != (pair, since):
            return
        if is_renewed:
            self._tally.relax("renewed", pair)
            self.expect(deadline + self.bounds.ownerless_s, expected)
        else:
            evidence = upkeep.OwnerlessTooLong(self.bounds.ownerless_s)
            self.violate(deadline, node, pair, evidence)

    def on_node_stopped(self, event: trace.NodeStopped) -> None:
        self._ownerless.pop(event.node, None)
