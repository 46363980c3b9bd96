"""A failure reaches the other side: L2 propagate."""

from __future__ import annotations

import math
from typing import Final

from kvpoll.spec import trace
from kvpoll.spec.evidence import liveness
from kvpoll.spec.invariants.monitor import (
    LIVE_POLLS,
    OPENING,
    REJECTION,
    Cut,
    Kind,
    Recent,
    RequestMonitor,
    TimedMonitor,
    shows_prefill_first,
    with_servers,
)
from kvpoll.spec.trace import Pair, engine_of
from kvpoll.spec.vocabulary import DRAINING

LATE_FAILOVER_WAITS: Final = 2.5
"""The lookup and then prefill each wait to see whether a late leg belongs to a retry."""


class Propagate(RequestMonitor, TimedMonitor):
    """L2. When a request fails on one side, the other side ends it within ``propagate_s``.

    A violation is reported at the deadline, on the rank where the request is still live. With
    attempt numbers, a prefill rank that refuses a retry for a busy room has failed it too.

    The countdown starts at the first Failed, except in these cases:

    * On a rank that opens the room after the failure, it starts at the opening.
    * With prefill-first dispatch no router relays a failure, so it starts only when decode has
      found prefill. A run without a clock has no keep-alives, so there decode's countdown starts
      only when it has published its pages.

    The countdown starts again:

    * when a fault that cut off one of the request's ranks ends. No deadline applies during it.
    * when one of the request's ranks stops or starts.
    * ``heartbeat_s`` after a message about the room is lost, because the next heartbeat reveals the
      loss. A further loss between the same engines restarts it again.

    The request's ranks are those that it was admitted to, is live on, or has failed on. The
    bootstrap server counts too while a decode rank has not found its prefill ranks, even if that
    rank has already failed.

    Stopped nodes are not checked, nor is a failure that only they knew of. L1 still applies. Nor is
    a request with a repeated leg, because one of the two may fail while the other goes on.

    If a draining decode rejects the request, prefill gets ``failover_s`` longer. If the router then
    moves the request to another decode replica, the rejection need not reach prefill at all. If
    that replica comes too late, it gets ``LATE_FAILOVER_WAITS`` times ``failover_s`` longer.
    """

    invariant = "L2"

    def begin(self) -> None:
        # The ranks that each request was admitted to, and the roles of those on which it is live.
        self._admitted: Recent[Pair, tuple[str, ...]] = Recent()
        self._holders: dict[Pair, dict[str, str]] = {}
        # The ranks on which each request has failed, by role.
        self._failed: Recent[Pair, dict[str, set[str]]] = Recent()
        # When a heartbeat will reveal the last lost message of each room, by pair of engines.
        self._noticed_t: dict[frozenset[str], dict[int, float]] = {}
        # By when each rank must have ended a request that has failed on the other side.
        self._due_t: dict[tuple[Pair, str], float] = {}
        self._severing: dict[tuple[str, str], Cut] = {}
        # The decode ranks that have not found prefill yet, and the requests that failed on one.
        self._searching: dict[Pair, set[str]] = {}
        self._failed_early: Recent[Pair, None] = Recent()
        # The requests that went to prefill first, with the decode ranks that prefill can reach.
        self._unrelayed: Recent[Pair, set[str]] = Recent()
        # The requests that a draining decode has rejected, with the extended deadlines.
        self._rejected: Recent[Pair, dict[str, float]] = Recent()
        # Whether refusals are checked, which needs a clock and attempt numbers.
        self._checks_refusals = self.bounds.has_clock

    def on_admitted(self, event: trace.Admitted) -> None:
        """Record the ranks that a failure of this request must reach."""
        self._admitted.remember(event.pair, event.prefill + event.decode)
        if event.pair in self._failed:  # The router has given the decode leg to another replica.
            self._failed[event.pair].pop("receiver", None)
            for node in event.prefill:
                self._due_t.pop((event.pair, node), None)

    @staticmethod
    def heeds(step: Kind) -> bool:
        if step.role == "sender" and step.fact == OPENING:
            return True
        if step.was_live and step.is_live:
            decode_moves = step.role == "receiver" and step.changes_poll
            return decode_moves or step.fact in ("ProgressMade", "MetadataSent")
        return step.changes_poll and (step.was_live or step.is_live or step.poll_after == "Failed")

    def on_stepped(self, event: trace.Stepped) -> None:
        if REJECTION in event.actions:
            self._refuse(event)
            return
        before = event.poll_before
        after = event.poll_after
        pair = event.incarnation.pair
        if self._requests:
            pair = self.request_of(event.node, event.incarnation)
        if after in LIVE_POLLS:
            if before not in LIVE_POLLS:
                self._open(event, pair)
            else:
                self._progress(event, pair)
            return
        if after == "Failed":
            self._fail(event, pair)
        if before in LIVE_POLLS:
            self._remove_holder(pair, event.node)

    def on_assigned(self, event: trace.Assigned) -> None:
        super().on_assigned(event)
        self._checks_refusals = False

    def _refuse(self, event: trace.Stepped) -> None:
        """Count prefill's refusal of a room as a failure, if attempts have numbers."""
        pair = event.fact_incarnation.pair
        is_retry = event.fact_incarnation.attempt > event.incarnation.attempt
        if self._checks_refusals and is_retry and pair in self._admitted:
            self._fail(event, pair)

    def _progress(self, event: trace.Stepped, pair: Pair) -> None:
        if event.role == "receiver" and event.poll_after != "Bootstrapping":
            if searching := self._searching.get(pair):
                searching.discard(event.node)
            is_found = self.bounds.has_clock and event.poll_before == "Bootstrapping"
            is_published = not self.bounds.has_clock and event.fact == "MetadataSent"
            if (is_found or is_published) and pair in self._unrelayed:
                self._unrelayed[pair].add(event.node)
                for node in self._holders.get(pair, ()):
                    if (pair, node) in self._due_t:
                        self._start_clock(event.t, pair, node)
        elif shows_prefill_first(event.fact, event.poll_after) and pair not in self._unrelayed:
            self._unrelayed.remember(pair, set())

    def _is_out_of_reach(self, pair: Pair, node: str) -> bool:
        """Return whether no router relays the failure, and the two sides are not connected yet."""
        if pair not in self._unrelayed:
            return False
        if self._holders.get(pair, {}).get(node) == "receiver":
            return node not in self._unrelayed[pair]
        return bool(self._searching.get(pair))

    def _open(self, event: trace.Stepped, pair: Pair) -> None:
        self._holders.setdefault(pair, {})[event.node] = event.role
        if event.role == "receiver":
            self._searching.setdefault(pair, set()).add(event.node)
        if pair in self._failed and any(role != event.role for role in self._failed[pair]):
            self._start_clock(event.t, pair, event.node)

    def _remove_holder(self, pair: Pair, node: str) -> None:
        self._due_t.pop((pair, node), None)
        holders = self._holders.get(pair, {})
        holders.pop(node, None)
        if not holders:
            self._holders.pop(pair, None)
            self._searching.pop(pair, None)
            if pair not in self._failed:
                self._admitted.pop(pair, None)

    def _fail(self, event: trace.Stepped, pair: Pair) -> None:
        self._tally.count(pair)
        is_searching = event.poll_before == "Absent" or event.node in self._searching.get(pair, ())
        if event.role == "receiver" and is_searching and self.bounds.has_clock:
            self._failed_early.remember(pair, None)
        if event.role == "receiver" and event.cause == DRAINING and self.bounds.has_clock:
            self._rejected.remember(pair, {})
        failed = self._failed.get(pair)
        if failed is None:
            failed = {}
            self._failed.remember(pair, failed)
        if event.role in failed:
            failed[event.role].add(event.node)
            return
        failed[event.role] = {event.node}
        for node, role in self._holders.get(pair, {}).items():
            if role != event.role and (pair, node) not in self._due_t:
                self._start_clock(event.t, pair, node)

    def _start_clock(self, t: float, pair: Pair, node: str) -> None:
        if pair in self._rejected:
            self._rejected[pair].pop(node, None)
        deadline = t + self.bounds.propagate_s
        self._due_t[pair, node] = deadline
        self.expect(deadline, (pair, node))

    def lapse(self, deadline: float, expected: tuple[Pair, str]) -> None:
        """Report the rank that still holds the pair, unless the link is down."""
        if self._due_t.get(expected) != deadline:
            return
        pair, node = expected
        if pair in self._repeated:
            self._tally.exempt("leg_repeated", pair)
            del self._due_t[expected]
            return
        is_out_of_reach = self._is_out_of_reach(pair, node)
        is_cut_off = any(cut.hits(self._ranks(pair)) for cut in self._severing.values())
        if is_out_of_reach or is_cut_off:
            self._tally.relax("prefill_first" if is_out_of_reach else "cut_off", pair)
            self._due_t[expected] = math.inf
            return
        room, _ = pair
        noticed_times = [losses[room] for losses in self._noticed_t.values() if room in losses]
        noticed_t = max(noticed_times, default=-math.inf)
        if deadline < noticed_t + self.bounds.propagate_s:
            self._tally.relax("message_lost", pair)
            self._due_t[expected] = min(noticed_t, deadline) + self.bounds.propagate_s
            self.expect_sooner(self._due_t[expected], expected)
            return
        if pair in self._rejected:
            waits = 1 if self._holders[pair][node] == "sender" else LATE_FAILOVER_WAITS
            end_t = self._rejected[pair].setdefault(node, deadline + waits * self.bounds.failover_s)
            if deadline < end_t:
                self._tally.relax("failover", pair)
                # The queue of deadlines stays in order only if none lies more than propagate_s
                # ahead.
                self._due_t[expected] = min(end_t, deadline + self.bounds.propagate_s)
                self.expect_sooner(self._due_t[expected], expected)
                return
        del self._due_t[expected]
        failed = tuple(sorted(set().union(*self._failed.get(pair, {}).values())))
        evidence = liveness.NotNotified(self.bounds.propagate_s, failed)
        self.violate(deadline, node, pair, evidence)

    def _ranks(self, pair: Pair) -> set[str]:
        ranks = {*self._admitted.get(pair, ()), *self._holders.get(pair, ())}
        if self._searching.get(pair) or pair in self._failed_early:
            ranks = with_servers(ranks)
        return ranks.union(*self._failed.get(pair, {}).values())

    def on_lost(self, event: trace.Lost) -> None:
        """Extend the deadline after a lost message."""
        room, _ = self.request_of(event.node, event.incarnation)
        link = frozenset({engine_of(event.sender), engine_of(event.node)})
        losses = self._noticed_t.pop(link, {})
        # Old entries are dropped whenever the size is a power of two, which keeps that cheap.
        has_doubled = room not in losses and len(losses).bit_count() == 1
        if has_doubled or not room:
            oldest_t = event.t - self.bounds.propagate_s
            losses = {known: t for known, t in losses.items() if t >= oldest_t}
        # A message without a room may be the heartbeat that would have revealed the other losses.
        rooms = [room] if room else list(losses)
        losses |= dict.fromkeys(rooms, event.t + self.bounds.heartbeat_s)
        if losses:
            self._noticed_t[link] = losses

    def on_fault_began(self, event: trace.FaultBegan) -> None:
        if event.severs:
            self._severing[event.node, event.fault] = Cut(event.severs, event.peer)

    def on_fault_ended(self, event: trace.FaultEnded) -> None:
        """Restart the clock of the requests that the fault had cut off."""
        cut = self._severing.pop((event.node, event.fault), None)
        if cut is None:
            return
        for pair, node in list(self._due_t):
            if cut.hits(self._ranks(pair)):
                self._tally.relax("cut_off", pair)
                self._start_clock(event.t, pair, node)

    def on_node_started(self, event: trace.NodeStarted) -> None:
        """Restart the clock, because a restarted rank must first learn of the failure."""
        self._restart_clocks(event)

    def on_node_stopped(self, event: trace.NodeStopped) -> None:
        """Drop what a stopped node was expected to do, and the failures that only it knew of."""
        self._restart_clocks(event)
        node = event.node
        for pair in [pair for pair, holders in self._holders.items() if node in holders]:
            self._remove_holder(pair, node)
        for pair, failed in self._failed.items():
            for role in [role for role, nodes in failed.items() if nodes == {node}]:
                del failed[role]
                self._cancel_deadlines(pair, role)
            for nodes in failed.values():
                nodes.discard(node)

    def _restart_clocks(self, event: trace.NodeStarted | trace.NodeStopped) -> None:
        for pair, node in list(self._due_t):
            if event.node in self._ranks(pair):
                self._tally.relax("rank_restarted", pair)
                self._start_clock(event.t, pair, node)

    def _cancel_deadlines(self, pair: Pair, failed_role: str) -> None:
        for node, role in self._holders.get(pair, {}).items():
            if role != failed_role and (pair, node) in self._due_t:
                del self._due_t[pair, node]
                self._tally.exempt("only_witness_stopped", pair)
