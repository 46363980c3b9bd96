"""Checks the time limits: L1 bounded-end, L4 recover, L5 reaper-free, L6 non-blocking and L7
honest-timer.
"""

from __future__ import annotations

import math
from collections.abc import Collection
from typing import Final

from kvpoll.spec import trace
from kvpoll.spec.evidence import liveness
from kvpoll.spec.evidence.rendering import Evidence
from kvpoll.spec.invariants.monitor import (
    LIVE_POLLS,
    RENEWALS,
    SCHEDULER_PAUSE,
    Kind,
    Monitor,
    OutageMonitor,
    Recent,
    RequestMonitor,
    TimedMonitor,
    ends,
    with_servers,
)
from kvpoll.spec.invariants.retractions import Retractions
from kvpoll.spec.node_name import NodeName
from kvpoll.spec.trace import Pair, covers, engine_of
from kvpoll.spec.vocabulary import TERMINAL_POLLS

NOTICE_S: Final = 2.0
"""After finding prefill, a decode rank has this long to get its first keep-alive there (L7)."""


class _Ending:
    """Tracks an admitted request that has not ended everywhere.

    pending: the ranks on which it has not ended, and whether each has opened the room.
    since_t: the time from which its overall limit counts.
    renewed: a timeout was renewed since the last deadline.
    resulted: the client has its response.
    """

    __slots__ = ("admitted_t", "pending", "ranks", "renewed", "resulted", "router", "since_t")

    def __init__(self, event: trace.Admitted) -> None:
        self.admitted_t = event.t
        self.since_t = event.t
        self.router = event.node
        self.ranks = (*event.prefill, *event.decode)
        self.pending = dict.fromkeys(self.ranks, False)
        self.resulted = False
        self.renewed = False


class BoundedEnd(RequestMonitor, OutageMonitor, TimedMonitor):
    """L1. Within ``end_s`` of Admitted every prefill and decode rank of it has come to an end for
    the pair: Success, Failed, Retired, or from a numbered poll to Absent; and the client has its
    answer. The violation is at the deadline, on the rank, or on the router. A request whose timeout
    was renewed in that time gets another ``end_s``, until it is older than ``limit_s``. Only a
    completed write counts as a renewal once the scheduler of a rank that still has the request has
    been paused for ``engine_stall_s``.

    A rank that is down or stopped since the admission is excused, unless its new process opens the
    room. So is one that never opened the room, once the client has its answer: the request can no
    longer reach it.

    The pull protocol has no rooms, so only the client's answer is due. A request counts as renewed
    there while prefill computes it, and while another request holds pages on one of its ranks.

    While a fault cuts an engine off from the router, the request cannot reach it, nor its answer
    the client. For those two the time counts from the end of that fault. A rank that has the
    request must end it on time all the same.
    """

    invariant = "L1"

    def begin(self) -> None:
        self._endings: dict[Pair, _Ending] = {}
        # When renewals must stop, by engine and fault.
        self._stalls: dict[tuple[str, str], float] = {}
        # Under the pull protocol: who holds pages on each rank, and whether they are computed.
        self._pages: dict[tuple[str, Pair], bool] = {}

    def on_node_stopped(self, event: trace.NodeStopped) -> None:
        super().on_node_stopped(event)
        self._pages = {key: done for key, done in self._pages.items() if key[0] != event.node}
        for ending in self._endings.values():
            if event.node in ending.pending:
                ending.pending[event.node] = False

    def on_reserved(self, event: trace.Reserved | trace.Computed) -> None:
        if not self.bounds.pulls or not self.bounds.has_clock:
            return
        self._pages[event.node, event.incarnation.pair] = isinstance(event, trace.Computed)
        ending = self._endings.get(event.incarnation.pair)
        # A long wait that ends just before the deadline must leave time for the next step.
        if ending is not None and event.t > ending.admitted_t + self.bounds.stall_s:
            ending.renewed = True

    on_computed = on_reserved

    def on_released(self, event: trace.Released) -> None:
        if self._pages:
            self._pages.pop((event.node, event.incarnation.pair), None)

    def _is_queued_or_computing(self, pair: Pair, ending: _Ending) -> bool:
        """Return whether a request of the pull protocol has a reason to wait."""
        for (node, holder), is_computed in self._pages.items():
            is_computing = NodeName.parse(node).is_prefill and not is_computed
            if node in ending.ranks and (holder != pair or is_computing):
                return True
        return False

    def on_fault_began(self, event: trace.FaultBegan) -> None:
        super().on_fault_began(event)
        if event.kind == SCHEDULER_PAUSE and self.bounds.engine_stall_s:
            self._stalls[engine_of(event.node), event.fault] = event.t + self.bounds.engine_stall_s

    def on_fault_ended(self, event: trace.FaultEnded) -> None:
        super().on_fault_ended(event)
        self._stalls.pop((engine_of(event.node), event.fault), None)

    def _cut_until(self, ending: _Ending) -> float:
        return self.cut_off_until(ending.ranks, from_router=True)

    def _is_stalled(self, nodes: Collection[str], t: float) -> bool:
        """Return whether the scheduler of one of these ranks has been paused for too long."""
        for (engine, _), stalled_t in self._stalls.items():
            paused_t = stalled_t - self.bounds.engine_stall_s
            for node in nodes:
                has_restarted = self.stopped_at(node) >= paused_t
                if stalled_t < t and covers(engine, node) and not has_restarted:
                    return True
        return False

    def on_admitted(self, event: trace.Admitted) -> None:
        self._tally.count(event.pair)
        ending = _Ending(event)
        if self.bounds.pulls:
            ending.pending.clear()
        self._endings[event.pair] = ending
        self.expect(event.t + self.bounds.end_s, (event.pair, ending))

    @staticmethod
    def heeds(step: Kind) -> bool:
        if step.is_live:
            return not step.was_live or step.fact in RENEWALS
        return step.changes_poll and step.poll_before not in TERMINAL_POLLS and ends(step)

    def on_stepped(self, event: trace.Stepped) -> None:
        pair = event.incarnation.pair
        if self._requests:
            pair = self.request_of(event.node, event.incarnation)
        ending = self._endings.get(pair)
        if ending is None or event.node not in ending.pending:
            return
        if event.poll_after in LIVE_POLLS:
            opens_room = not ending.pending[event.node]
            if opens_room and self._cut_t and self._cut_until(ending) >= ending.admitted_t:
                # A fault may have held the request back, and the rank's timeouts start only now.
                ending.since_t = event.t
                if event.t > ending.admitted_t + self.bounds.stall_s:
                    ending.renewed = True
            if opens_room and pair in self._repeated:  # A copy's timeouts start only now.
                ending.renewed = True
            ending.pending[event.node] = event.node not in self._down
            if "RenewDeadline" in event.actions and self._may_renew(event, ending):
                ending.renewed = True
        elif ends(event):
            del ending.pending[event.node]
            if not ending.pending and ending.resulted:
                del self._endings[pair]

    def _may_renew(self, event: trace.Stepped, ending: _Ending) -> bool:
        """Return whether a renewal counts.

        A stalled engine's must not, or a request could stay for ever.
        """
        if event.fact != "ProgressMade":
            return not self._is_stalled(ending.pending, event.t)
        has_written = event.poll_after == "Transferring"
        return has_written or not self._is_stalled([event.node], event.t)

    def on_resulted(self, event: trace.Resulted) -> None:
        """Record the client's response. Ranks that never opened the room are excused from
        then on.
        """
        ending = self._endings.get(event.pair)
        if ending is not None:
            ending.resulted = True
            if not ending.pending:
                del self._endings[event.pair]

    def lapse(self, deadline: float, expected: tuple[Pair, _Ending]) -> None:
        pair, ending = expected
        if self._endings.get(pair) is not ending:
            return
        if self._is_queued_or_computing(pair, ending):
            ending.renewed = True
        is_renewed = (
            ending.renewed
            and deadline - ending.since_t < self.bounds.limit_s + self.bounds.end_s / 2
        )
        is_open = any(ending.pending.values())
        if is_renewed or (not is_open and self._cut_until(ending) >= deadline - self.bounds.end_s):
            self._tally.relax("renewed" if is_renewed else "cut_off", pair)
            ending.renewed = False
            self.expect(deadline + self.bounds.end_s, expected)
            return
        del self._endings[pair]
        age_s = round(deadline - ending.admitted_t, 6)
        for node, opened in ending.pending.items():
            if not opened and self.excuse(node, ending.admitted_t):
                self._tally.relax("rank_stopped", pair)
            elif not opened and ending.resulted:
                self._tally.relax("never_arrived", pair)
            else:
                evidence = liveness.StillOpen(age_s) if opened else liveness.NeverOpened(age_s)
                self.violate(deadline, node, pair, evidence)
        if not ending.resulted:
            self.violate(deadline, ending.router, pair, liveness.Unanswered(age_s))


class Recover(Retractions, RequestMonitor, TimedMonitor):
    """L4. Every request Admitted after Healed is Resulted ok within ``recover_s``. The violation is
    at the answer when it is not ok, else at the deadline, on the router.

    The time counts from its admission, or from when it or an earlier request was last served on one
    of its ranks (Computed, or between Committed and Released). A request that waits its turn is
    healthy, even until ``limit_s``.

    A prompt that one of its decode ranks has Computed is a violation too, at that time. Its client
    notices nothing, but the pair moves no KV.
    """

    invariant = "L4"

    def begin(self) -> None:
        self._healed = False
        self._pending: dict[Pair, tuple[trace.Admitted, float]] = {}
        # The requests that generate tokens, with their admission time; -inf if before the heal.
        self._decoding: dict[tuple[str, Pair], float] = {}
        self._behind: set[Pair] = set()

    def on_healed(self, event: trace.Healed) -> None:
        self._healed = True

    def on_admitted(self, event: trace.Admitted) -> None:
        if self._healed:
            self._tally.count(event.pair)
            self._restart_clock(event.t, event)

    def _restart_clock(self, t: float, admitted: trace.Admitted) -> None:
        self._pending[admitted.pair] = admitted, t
        self._behind.discard(admitted.pair)
        self.expect(t + self.bounds.recover_s, admitted)

    def _admitted_t(self, event: trace.Committed | trace.Computed) -> float:
        pending = self._pending.get(self.request_of(event.node, event.incarnation))
        return -math.inf if pending is None else pending[0].t

    def _served(self, t: float, node: str, admitted_t: float) -> None:
        for admitted, _ in list(self._pending.values()):
            if admitted_t <= admitted.t and node in (*admitted.prefill, *admitted.decode):
                self._restart_clock(t, admitted)

    def on_computed(self, event: trace.Computed) -> None:
        if not self._pending:
            return
        self._served(event.t, event.node, self._admitted_t(event))
        pair = self.request_of(event.node, event.incarnation)
        admitted, _ = self._pending.get(pair, (None, 0.0))
        if admitted is not None and event.node in admitted.decode:
            del self._pending[pair]
            evidence = liveness.ProbeComputedByDecode(admitted.rid, engine_of(event.node))
            self.violate(event.t, admitted.node, pair, evidence)

    def on_committed(self, event: trace.Committed) -> None:
        self._decoding[event.node, event.incarnation.pair] = (
            self._admitted_t(event) if self._pending else -math.inf
        )

    def on_released(self, event: trace.Released) -> None:
        if self.is_retracted(event):
            return
        admitted_t = self._decoding.pop((event.node, event.incarnation.pair), None)
        if admitted_t is not None and self._pending:
            self._served(event.t, event.node, admitted_t)

    def on_node_stopped(self, event: trace.NodeStopped) -> None:
        self._decoding = {key: t for key, t in self._decoding.items() if key[0] != event.node}

    def on_resulted(self, event: trace.Resulted) -> None:
        """Stop the clock. A failure is a violation unless the request was queued behind others
        until ``limit_s``.
        """
        admitted, since = self._pending.pop(event.pair, (None, 0.0))
        self._behind.discard(event.pair)
        if admitted is None or event.ok:
            return
        has_queue_moved = since > max(admitted.t, event.t - self.bounds.recover_s)
        is_queued = has_queue_moved or self._is_behind(admitted)
        reached_time_limit = 0 < self.bounds.limit_s <= event.t - admitted.t
        if is_queued and reached_time_limit:
            self._tally.exempt("overload", event.pair)
        else:
            evidence = liveness.ProbeFailed(event.rid, event.cause)
            self.violate(event.t, event.node, event.pair, evidence)

    def _is_behind(self, admitted: trace.Admitted) -> bool:
        """Return whether one of its decode ranks generates tokens for an earlier request."""
        return any(
            node in admitted.decode and t < admitted.t for (node, _), t in self._decoding.items()
        )

    def lapse(self, deadline: float, expected: trace.Admitted) -> None:
        admitted, since = self._pending.get(expected.pair, (None, 0.0))
        if admitted is not expected:
            return
        current_deadline = since + self.bounds.recover_s
        if current_deadline > deadline or self._is_behind(expected):
            self._tally.relax("queued", expected.pair)
        if current_deadline != deadline:
            return
        if self._is_behind(expected):
            self._behind.add(expected.pair)
        else:
            self._report_unanswered(deadline, expected)

    def finish(self, t: float) -> None:
        """Also report requests that still wait behind a generation which never ended."""
        super().finish(t)
        for pair in sorted(self._behind & self._pending.keys()):
            self._report_unanswered(t, self._pending[pair][0])

    def _report_unanswered(self, t: float, admitted: trace.Admitted) -> None:
        del self._pending[admitted.pair]
        evidence = liveness.ProbeUnanswered(admitted.rid, self.bounds.recover_s)
        self.violate(t, admitted.node, admitted.pair, evidence)


class ReaperFree(Monitor):
    """L5. An idle node (Surveyed) has no expired entry that it has not removed."""

    invariant = "L5"

    def on_surveyed(self, event: trace.Surveyed) -> None:
        self._tally.count(event.node)
        if event.overdue:
            self.violate(event.t, event.node, None, liveness.NotReaped(event.overdue))


class NonBlocking(Monitor):
    """L6. No scheduler step is blocked on a peer (Stalled) for longer than ``step_s``."""

    invariant = "L6"

    def on_stalled(self, event: trace.Stalled) -> None:
        self._tally.count(event.node)
        if event.blocked_s > self.bounds.step_s:
            evidence = liveness.StepBlocked(event.blocked_s, event.on, self.bounds.step_s)
            self.violate(event.t, event.node, None, evidence)


class HonestTimer(RequestMonitor, OutageMonitor):
    """L7. A timeout blames only a peer that could have acted. It checks DeadlineReached steps that
    change the poll.

    A receiver's "waiting" timeout must follow an Addressed of that node and pair: before that, the
    peer had nowhere to write. At a sender's "bootstrap" timeout, no receiver of the pair may have
    been in WaitingForInput without an Addressed for ``NOTICE_S``: such a peer waits only for its
    own memory, and has had the time to say so. Nor may a receiver report ``admission_timeout``
    after an Addressed.

    A receiver that was paused at any time since it opened the room is excused, because its own
    timeout, which would have ended the request first, was paused too. The same holds if a rank of
    the request was cut off in that time: the receiver then waited for a message, or could not send
    its keep-alives. A fault that ended over a quarter of ``end_s`` ago is no excuse, because a
    keep-alive was due since.
    """

    invariant = "L7"

    def begin(self) -> None:
        self._addressed: Recent[tuple[str, Pair], None] = Recent()
        # When each receiver began to wait for memory.
        self._holding: dict[Pair, dict[str, float]] = {}
        self._opened_t: dict[tuple[str, Pair], float] = {}
        self._ranks: Recent[Pair, tuple[str, ...]] = Recent()

    def on_admitted(self, event: trace.Admitted) -> None:
        self._ranks.remember(event.pair, event.prefill + event.decode)

    def on_resulted(self, event: trace.Resulted) -> None:
        if event.ok:
            self._ranks.pop(event.pair, None)

    def on_addressed(self, event: trace.Addressed) -> None:
        """Record that prefill now knows where to write."""
        pair = self.request_of(event.node, event.incarnation)
        self._addressed.remember((event.node, pair), None)
        self._stop_waiting(pair, event.node)

    @staticmethod
    def heeds(step: Kind) -> bool:
        if step.role != "receiver" and step.fact != "DeadlineReached":
            return False
        return step.changes_poll and (step.was_live or step.is_live)

    def on_stepped(self, event: trace.Stepped) -> None:
        if event.fact == "DeadlineReached":
            self._check_timeout(event)
        if event.role != "receiver":
            return
        pair = event.incarnation.pair
        if self._requests:
            pair = self.request_of(event.node, event.incarnation)
        after = event.poll_after
        if after in LIVE_POLLS:
            self._opened_t.setdefault((event.node, pair), event.t)
        if after == "WaitingForInput":
            if (event.node, pair) not in self._addressed:
                self._holding.setdefault(pair, {}).setdefault(event.node, event.t)
            return
        self._stop_waiting(pair, event.node)
        if after not in LIVE_POLLS:
            self._addressed.pop((event.node, pair), None)
            self._opened_t.pop((event.node, pair), None)

    def _check_timeout(self, event: trace.Stepped) -> None:
        pair = self.request_of(event.node, event.incarnation)
        self._tally.count(pair)
        if event.role == "receiver":
            if event.detail == "waiting" and (event.node, pair) not in self._addressed:
                evidence: Evidence = liveness.BlamedUnaskedPeer()
                self.violate(event.t, event.node, pair, evidence)
            elif event.cause == "admission_timeout" and (event.node, pair) in self._addressed:
                evidence = liveness.BlamedOwnMemory()
                self.violate(event.t, event.node, pair, evidence)
        elif event.detail == "bootstrap" and pair in self._holding:
            cut_t = self.cut_off_until(self._needed_nodes(pair))
            waiting = [node for node, t in self._holding[pair].items() if event.t - t >= NOTICE_S]
            recent_t = event.t - self.bounds.end_s / 4
            since_t = {node: max(self._opened_t[node, pair], recent_t) for node in waiting}
            held = {
                node for node, t in since_t.items() if t > cut_t and not self.was_paused(node, t)
            }
            if held:
                evidence = liveness.BlamedWaitingPeer(tuple(sorted(held)))
                self.violate(event.t, event.node, pair, evidence)
            else:
                self._tally.exempt("paused_or_cut_off" if waiting else "just_found", pair)

    def _needed_nodes(self, pair: Pair) -> Collection[str]:
        """Return a request's ranks, and its bootstrap server while a decode rank is in a lookup.

        The other ranks of that one's group cannot publish their pages before it.
        """
        ranks = self._ranks.get(pair, ())
        opened = {node for node in ranks if (node, pair) in self._opened_t}
        published = {node for node in opened if (node, pair) in self._addressed}
        in_lookup = opened - published - self._holding[pair].keys()
        return with_servers(ranks) if in_lookup else ranks

    def _stop_waiting(self, pair: Pair, node: str) -> None:
        holding = self._holding.get(pair)
        if holding is not None:
            holding.pop(node, None)
            if not holding:
                del self._holding[pair]

    def on_node_stopped(self, event: trace.NodeStopped) -> None:
        """Forget the requests of a stopped node."""
        super().on_node_stopped(event)
        for pair in [pair for pair, nodes in self._holding.items() if event.node in nodes]:
            self._stop_waiting(pair, event.node)
        for table in (self._addressed, self._opened_t):
            for key in [key for key in table if key[0] == event.node]:
                del table[key]
