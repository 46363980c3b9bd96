"""Checks what a client sees of its request: S9 truthful-result, S10 containment."""

from __future__ import annotations

import math
from typing import Final

from kvpoll.spec import trace
from kvpoll.spec.evidence import safety
from kvpoll.spec.evidence.rendering import Evidence
from kvpoll.spec.invariants.monitor import (
    OPENING,
    REJECTION,
    Kind,
    Monitor,
    OutageMonitor,
    Recent,
    RequestMonitor,
    dummy_ranks,
    shows_prefill_first,
)
from kvpoll.spec.trace import Pair
from kvpoll.spec.vocabulary import DECLINED, DRAINING, REPEATED

ENDED: Final = ("Success", "Failed")
"""From these polls, a step to Retired adds no failure cause."""

PEER_FAILURES: Final = frozenset({"PeerAborted", "StatusReceived"})
"""By these facts, a rank learns that another has failed.

The resulting cause is not the rank's own.
"""

REFUSALS: Final = ("prefill_lost", "room_in_use")
"""Prefill gives these answers to a message for its predecessor, or for a room that is taken.

No prefill room fails with them.
"""

EPOCH_CONFLICT: Final = "epoch_conflict"
"""Prefill refuses a decode rank with this cause too, and adds both epochs to it."""

LATE_LEGS: Final = ("router_lag", "leg_delay")
"""Under these kinds of fault, a leg is sent some time after its request's admission."""

UNREACHABLE: Final = ("engine_crashed", "connection_refused")
"""A request that meets a dead process fails with one of these causes."""

TURNED_AWAY: Final = (DRAINING, DECLINED, "never_opened")
"""The causes that are recorded for a leg which a router may give to another replica."""


class _Running:
    """Keeps the history of one admitted request.

    computed: the decode ranks that have computed its prompt themselves.
    last_writes: the (writer, decode rank) of each last write, in a trace of real processes.
    failed: the cause on each rank that has failed it.
    write_errors: those ranks that failed it because of a write's error or timeout.
    unplaced: the (writer, number) of each write that is not known to have landed in full.
    causes: (time, cause) of each failure that did not just follow from another.
    failed_over_t: when its decode leg last went to another replica, or -inf.
    heard_t: when the first cause was due at the router, if a fault has begun since; else inf.
    is_relayed: the router passes a failure on to the other side.
    met_t: otherwise, when decode last published its pages, or inf.
    is_shared: another request has used its room, on ranks without attempt numbers.
    is_too_late: its room has ended on a rank that had not opened it, and so will refuse it.
    """

    __slots__ = (
        "admitted",
        "causes",
        "committed",
        "computed",
        "failed",
        "failed_over_t",
        "heard_t",
        "is_relayed",
        "is_shared",
        "is_too_late",
        "last_writes",
        "met_t",
        "unplaced",
        "write_errors",
    )

    def __init__(self, admitted: trace.Admitted) -> None:
        self.admitted = admitted
        self.committed: set[str] = set()
        self.computed: tuple[str, ...] = ()
        self.last_writes: set[tuple[str, str]] = set()
        self.failed: dict[str, str | None] = {}
        self.write_errors: set[str] = set()
        self.unplaced: set[tuple[str, int]] = set()
        self.causes: list[tuple[float, str]] = []
        self.failed_over_t = -math.inf
        self.heard_t = math.inf
        self.is_relayed = True
        self.is_shared = False
        self.is_too_late = False
        self.met_t = math.inf

    def first_cause(self) -> tuple[float, str]:
        """Return the earliest cause. A rejection before a failover counts only if it is alone."""
        fatal = [
            (t, cause)
            for t, cause in self.causes
            if t > self.failed_over_t or cause not in TURNED_AWAY
        ]
        return min(fatal or self.causes)

    def was_sent_all(self, node: str) -> bool:
        """Return whether every writer of this decode rank has posted its last write."""
        finished = {writer for writer, target in self.last_writes if target == node}
        if not self.admitted.writers:
            return bool(finished)
        return finished.issuperset(self.admitted.writers[self.admitted.decode.index(node)])

    def landed_despite_error(self, node: str) -> bool:
        """Return whether this rank gave up on a write, but all its writes have landed in full."""
        return node in self.write_errors and all(writer != node for writer, _ in self.unplaced)

    def has_ended_on_decode(self) -> bool:
        """Return whether a decode rank has used up this attempt, and so refuses another leg."""
        return any(node in self.failed or node in self.committed for node in self.admitted.decode)

    def has_left(self, node: str) -> bool:
        """Return whether a failover has taken the request away from this rank."""
        ranks = (*self.admitted.prefill, *self.admitted.decode)
        return self.failed_over_t > -math.inf and node not in (self.admitted.node, *ranks)


class TruthfulResult(RequestMonitor, OutageMonitor):
    """S9. The result that a client gets matches what happened on the ranks.

    A success requires that all of the request's decode ranks have committed it, and that no rank
    has failed it. A dummy prefill rank may fail, because it sends no KV and decode does not wait
    for it; L8 checks that it had a reason. So may a rank whose write reported an error but landed
    in full, because decode can learn of that from the transport. Nothing else is required if all
    decode ranks have Computed the prompt themselves.

    A failure must report the first cause. Causes are compared up to the first colon, and are:

    * an abort from outside;
    * a rank's refusal of the room;
    * a rank that stopped or was down;
    * a rank's own failure, before it learned of one on the other side.

    Another cause is accepted in three cases:

    * It arose within ``propagate_s`` of the first, whose report could still be in transit. Reports
      make no progress while a fault cuts off one of the request's ranks.
    * Dispatch is prefill-first. No router relays the first cause, so it is due only ``stall_s``
      after decode has published its pages.
    * It belongs to another request with the same room, and a rank has received it. Ranks without
      attempt numbers cannot tell the two requests apart, for as long as they keep the room.

    A rejection that the router answers with a failover does not end the request, so the client may
    get the next cause instead.

    If the router has repeated a leg, a failure may be the copy's. A success then needs only the
    commits, and a failure any cause that has occurred. That includes "room_in_use" once one of the
    two has ended on decode, which then refuses the other.

    A real rank that stopped after all its KV was sent may have lost its last events, so it need not
    show a commit. Events after the response, such as a late abort, are ignored.
    """

    invariant = "S9"
    _delaying: frozenset[str] = frozenset()  # the active faults of ``LATE_LEGS``
    _late: frozenset[Pair] = frozenset()  # the unanswered requests that were admitted during one

    def begin(self) -> None:
        self._running: Recent[Pair, _Running] = Recent()
        self._causes: Recent[int, frozenset[str]] = Recent()  # by room: those of all its requests
        self._failed_t: Recent[int, float] = Recent()  # by room: when the last was recorded
        self._writes: Recent[tuple[str, int], Pair] = Recent()  # the requests of unsettled writes

    def on_admitted(self, event: trace.Admitted) -> None:
        self._forget_old_causes(event.t, event.pair[0])
        running = _Running(event)
        earlier = self._running.get(event.pair)
        # Its decode leg has gone to another replica.
        if earlier is not None and earlier.admitted.rid == event.rid:
            running = earlier
            running.admitted = event
            running.failed_over_t = event.t
            running.heard_t = math.inf
        if self._down and not self._down.isdisjoint((*event.prefill, *event.decode)):
            running.causes += [(event.t, cause) for cause in UNREACHABLE]
        self._running.remember(event.pair, running)
        if self._delaying:
            self._late |= {event.pair}

    def on_assigned(self, event: trace.Assigned) -> None:
        super().on_assigned(event)
        room, latest_attempt = event.request
        if not latest_attempt:
            return
        for attempt in range(latest_attempt + 1):
            running = self._running.get((room, attempt))
            if running is not None:
                running.is_shared = True

    def on_addressed(self, event: trace.Addressed) -> None:
        running = self._running.get(self.request_of(event.node, event.incarnation))
        if running is not None and not running.is_relayed and self.bounds.has_clock:
            running.met_t = event.t

    def on_write_posted(self, event: trace.WritePosted) -> None:
        if not self.bounds.has_clock:
            return
        pair = self.request_of(event.target, event.incarnation)
        running = self._running.get(pair)
        if running is None:
            return
        running.unplaced.add((event.node, event.write))
        self._writes.remember((event.node, event.write), pair)
        if self.bounds.is_real and event.last and event.target not in self._down:
            running.last_writes.add((event.node, event.target))

    def on_write_settled(self, event: trace.WriteSettled) -> None:
        write = (event.node, event.write)
        pair = self._writes.pop(write, None)
        if event.ok and pair is not None and pair in self._running:
            self._running[pair].unplaced.discard(write)

    def on_committed(self, event: trace.Committed) -> None:
        running = self._running.get(self.request_of(event.node, event.incarnation))
        if running is not None:
            running.committed.add(event.node)

    def on_computed(self, event: trace.Computed) -> None:
        running = self._running.get(self.request_of(event.node, event.incarnation))
        if running is not None and event.node in running.admitted.decode:
            running.computed += (event.node,)

    @staticmethod
    def heeds(step: Kind) -> bool:
        if not step.changes_poll:
            return step.fact in (OPENING, "ProgressMade")
        if step.poll_after == "Retired":
            return step.poll_before not in ENDED
        return step.poll_after == "Failed"

    def on_stepped(self, event: trace.Stepped) -> None:
        pair = self.request_of(event.node, event.incarnation)
        entered = event.poll_after if event.poll_after != event.poll_before else None
        if entered == "Failed":
            self._record_failure(event, pair)
        elif entered == "Retired" and event.poll_before not in ENDED and event.cause:
            # The room has ended before its request came.
            self._record_cause(event.t, pair, event.cause)
            if self.bounds.has_clock and pair in self._running:
                self._running[pair].is_too_late = True
        elif event.fact == OPENING and REJECTION in event.actions:
            rejected = self.request_of(event.node, event.fact_incarnation)
            self._record_cause(event.t, rejected, "room_in_use")
        elif shows_prefill_first(event.fact, event.poll_after) and pair in self._running:
            self._running[pair].is_relayed = False

    def _record_failure(self, event: trace.Stepped, pair: Pair) -> None:
        running = self._running.get(pair)
        cause = _cause_name(event.cause)
        if running is not None and running.has_left(event.node):
            self._remember_for_room(event.t, pair[0], cause)
            return
        if running is not None:
            running.failed.setdefault(event.node, event.cause)
            is_writing = any(writer == event.node for writer, _ in running.unplaced)
            if event.fact == "WriteFailed" and is_writing:
                running.write_errors.add(event.node)
        if event.fact not in PEER_FAILURES or event.cause in REFUSALS or cause == EPOCH_CONFLICT:
            self._record_cause(event.t, pair, cause)
        elif running is not None:
            self._record_peer_cause(event, running, cause)

    def _record_peer_cause(self, event: trace.Stepped, running: _Running, cause: str) -> None:
        """Count a peer's cause if the trace has no other, or if it is another attempt's."""
        pair = running.admitted.pair
        if not running.causes or self._is_late_refusal(event, running, cause):
            self._tally.relax("cause_from_peer", pair)
            self._record_cause(event.t, pair, cause)
            return
        # The rank's room differs from the router's if prefill has chosen it.
        rooms = (event.incarnation.room, pair[0])
        if running.is_shared and any(cause in self._causes.get(room, ()) for room in rooms):
            if all(cause != own for _, own in running.causes):
                self._tally.relax("cause_of_other_attempt", pair)
            self._record_cause(event.t, pair, cause)

    def _is_late_refusal(self, event: trace.Stepped, running: _Running, cause: str) -> bool:
        """Return whether prefill's "never_opened" counts, although it is not the first cause.

        The earlier ones may be a copy's. Also, prefill refuses a replica's first rank in this way
        and its others with "room_in_use", and those answers can arrive in any order.
        """
        decode = running.admitted.decode
        if cause != "never_opened" or event.node not in decode:
            return False
        if running.admitted.pair in self._repeated:
            return True
        is_sibling_refused = any(running.failed.get(node) == "room_in_use" for node in decode)
        return is_sibling_refused and all(own == "room_in_use" for _, own in running.causes)

    def on_given_up(self, event: trace.GivenUp) -> None:
        if event.cause == REPEATED:
            super().on_given_up(event)
            return
        self._record_cause(event.t, event.pair, event.cause)
        # A draining prefill reports this to decode as "never_opened".
        if event.cause == "endpoint_draining":
            self._record_cause(event.t, event.pair, "never_opened")

    def _record_cause(self, t: float, pair: Pair, cause: str) -> None:
        running = self._running.get(pair)
        if running is not None:
            running.causes.append((t, cause))
        self._remember_for_room(t, pair[0], cause)

    def _remember_for_room(self, t: float, room: int, cause: str) -> None:
        if not self.bounds.reuses_rooms:
            return
        self._causes.remember(room, self._causes.get(room, frozenset()) | {cause})
        if self.bounds.has_clock:
            self._failed_t.remember(room, t)

    def _forget_old_causes(self, t: float, room: int) -> None:
        """Drop the causes of a room whose announcement and tombstone must have expired."""
        if t > self._failed_t.get(room, math.inf) + self.bounds.ownerless_s + self.bounds.end_s:
            del self._failed_t[room]
            self._causes.pop(room, None)

    def on_resulted(self, event: trace.Resulted) -> None:
        running = self._running.pop(event.pair, None)
        if running is None:
            return
        self._tally.count(event.pair)
        is_taken_by_copy = event.pair in self._repeated and running.has_ended_on_decode()
        if running.is_too_late or is_taken_by_copy:
            # These refusals take no step, so only the response shows them.
            running.causes.append((event.t, "room_in_use"))
        problem = (
            self._false_success(running) if event.ok else self._false_cause(running, event.cause)
        )
        if self._late:
            self._late -= {event.pair}
        if problem:
            self.violate(event.t, event.node, event.pair, problem)
        elif not event.ok:
            # The router passes a cause such as a crash on to the other side, which keeps it.
            self._remember_for_room(event.t, event.pair[0], _cause_name(event.cause))

    def _false_success(self, running: _Running) -> Evidence | None:
        admitted = running.admitted
        if running.computed and {*admitted.decode} <= {*running.computed}:
            self._tally.relax("computed_on_decode", admitted.pair)
            return None
        for node in (*admitted.prefill, *admitted.decode):
            if node in running.failed and node in dummy_ranks(admitted):
                self._tally.relax("dummy_rank", admitted.pair)
                continue
            if running.landed_despite_error(node):
                self._tally.relax("write_landed", admitted.pair)
                continue
            if node in running.failed and admitted.pair in self._repeated:
                self._tally.relax("leg_repeated", admitted.pair)
            elif node in running.failed:
                return safety.SuccessDespiteFailure(node, running.failed[node])
            if node in admitted.decode and node not in running.committed:
                if not self.excuse(node, admitted.t) or not running.was_sent_all(node):
                    return safety.SuccessWithoutCommit(node)
                self._tally.relax("rank_stopped", admitted.pair)
        return None

    def on_fault_began(self, event: trace.FaultBegan) -> None:
        """Keep a fault from excusing a report that was overdue before it began."""
        if event.severs and self.bounds.has_clock:
            for running in self._running.values():
                if not running.causes or running.first_cause()[1] in TURNED_AWAY:
                    continue
                due_t = self._report_due_t(running)
                # A scheduler passes a failure on only between two of its steps.
                if due_t + self.bounds.stall_s < event.t:
                    running.heard_t = due_t
        if event.kind in LATE_LEGS:
            self._delaying |= {event.fault}
        super().on_fault_began(event)

    def on_fault_ended(self, event: trace.FaultEnded) -> None:
        if event.kind in LATE_LEGS:
            self._delaying -= {event.fault}
        super().on_fault_ended(event)

    def _report_due_t(self, running: _Running) -> float:
        """Return by when the first cause must have reached the router."""
        first_t, _ = running.first_cause()
        reachable_t = self.cut_off_until((*running.admitted.prefill, *running.admitted.decode))
        return min(running.heard_t, max(first_t, reachable_t) + self.bounds.propagate_s)

    def _false_cause(self, running: _Running, told: str | None) -> Evidence | None:
        admitted = running.admitted
        causes = running.causes
        for node in (*admitted.prefill, *admitted.decode):
            if self.excuse(node, admitted.t):
                stopped_at = max(admitted.t, self.stopped_at(node))
                causes += [(stopped_at, cause) for cause in UNREACHABLE]
                running.met_t = math.inf  # Decode may have met only the rank's successor.
        if not causes:
            return safety.FailureWithoutCause(told)
        if admitted.pair in self._late and _cause_name(told) not in UNREACHABLE:
            # A late leg may have missed the downtime.
            certain = [(t, cause) for t, cause in causes if cause not in UNREACHABLE]
            if certain and certain != causes:
                self._tally.relax("late_leg", admitted.pair)
                causes[:] = certain
        first_t, first = running.first_cause()
        is_untimed = self.bounds.pulls or not running.is_relayed
        heard_at = self._report_due_t(running)
        if is_untimed:
            ranks = (*admitted.prefill, *admitted.decode)
            connected_t = max(first_t, running.met_t, self.cut_off_until(ranks))
            heard_at = connected_t + self.bounds.stall_s
        if times := [t for t, cause in causes if cause == _cause_name(told) and t <= heard_at]:
            if min(times) > first_t + self.bounds.propagate_s:
                self._tally.relax("prefill_first" if is_untimed else "cut_off", admitted.pair)
            return None
        if admitted.pair in self._repeated and any(_cause_name(told) == each for _, each in causes):
            self._tally.relax("leg_repeated", admitted.pair)
            return None
        return safety.LaterCauseReported(told, first)


def _cause_name(cause: str | None) -> str:
    return str(cause).partition(":")[0]


class Containment(Monitor):
    """S10. There is no IllegalFactRaised and no LoopStopped."""

    invariant = "S10"

    @staticmethod
    def heeds(step: Kind) -> bool:
        return step.fact == OPENING

    def on_stepped(self, event: trace.Stepped) -> None:
        self._tally.count(event.fact_incarnation.pair)

    def on_illegal_fact_raised(self, event: trace.IllegalFactRaised) -> None:
        evidence = safety.IllegalFact(event.fact, event.role, event.state)
        self.violate(event.t, event.node, event.incarnation.pair, evidence)

    def on_loop_stopped(self, event: trace.LoopStopped) -> None:
        self.violate(event.t, event.node, None, safety.LoopEnded(event.loop, event.cause))
