"""A failure reaches the other side: L2 propagate."""

from __future__ import annotations

import math

from kvpoll.spec import trace
from kvpoll.spec.invariants.monitor import (
    LIVE_POLLS,
    Cut,
    Kind,
    Recent,
    RequestMonitor,
    TimedMonitor,
    shows_prefill_first,
    with_servers,
)
from kvpoll.spec.trace import Pair
from kvpoll.spec.vocabulary import DRAINING


class Propagate(RequestMonitor, TimedMonitor):
    """L2. Within ``propagate_s`` of the first Failed on one side, every rank of the other side that
    holds the pair in a live poll has left it. The violation is at the deadline, on the rank that
    still holds it.

    A rank that opens the room after the failure has ``propagate_s`` from its opening. While a fault
    severs any rank of the pair, nothing is due; when it ends the clock starts again, as it does
    when such a rank stops or starts. (Ranks of a pair: those it was admitted to, that hold it or
    that failed it; and the bootstrap server, while a decode rank has not found its prefill ranks
    there, or has failed before it did.) Nothing is expected of a stopped node, nor after a failure
    that only stopped nodes knew of (L1 still applies). When a message about the room is Lost, the
    clock starts again ``heartbeat_s`` later, when the next heartbeat reveals the loss; and again if
    that is Lost.

    With prefill first no router relays a failure, so the clock starts only when decode has found
    prefill. Without a clock there are no keep-alives, and decode's starts only when it has
    published.

    After a draining decode has rejected a request, prefill has ``failover_s`` longer. If the router
    admits the request again with another decode replica, the failure of the first one need not
    reach prefill.
    """

    invariant = "L2"

    def begin(self) -> None:
        self._admitted: Recent[Pair, tuple[str, ...]] = Recent()
        self._holders: dict[Pair, dict[str, str]] = {}
        self._failed: Recent[Pair, dict[str, set[str]]] = Recent()
        self._noticed_t: dict[int, float] = {}  # by room: when its last loss will be noticed
        self._owed: dict[tuple[Pair, str], float] = {}
        self._severing: dict[tuple[str, str], Cut] = {}
        self._searching: dict[Pair, set[str]] = {}
        # on a decode rank that had not found prefill
        self._failed_early: Recent[Pair, None] = Recent()
        # with the decode ranks that prefill can reach
        self._unrelayed: Recent[Pair, set[str]] = Recent()
        # by a drain; with the extended deadlines
        self._rejected: Recent[Pair, dict[str, float]] = Recent()

    def on_admitted(self, event: trace.Admitted) -> None:
        """Record the ranks that a failure of this request must reach."""
        self._admitted.remember(event.pair, event.prefill + event.decode)
        if event.pair in self._failed:  # The router has given the decode leg to another replica.
            self._failed[event.pair].pop("receiver", None)
            for node in event.prefill:
                self._owed.pop((event.pair, node), None)

    @staticmethod
    def heeds(step: Kind) -> bool:
        before, after = step[2:4]
        if before in LIVE_POLLS and after in LIVE_POLLS:
            return (step.role == "receiver" and before != after) or step.fact in (
                "ProgressMade",
                "MetadataSent",
            )
        return before != after and (
            before in LIVE_POLLS or after in LIVE_POLLS or after == "Failed"
        )

    def on_stepped(self, event: trace.Stepped) -> None:
        before, after = event.poll_before, event.poll_after
        pair = (
            self.request_of(event.node, event.incarnation)
            if self._requests
            else event.incarnation.pair
        )
        if after in LIVE_POLLS:
            if before not in LIVE_POLLS:
                self._open(event, pair)
            else:
                self._progress(event, pair)
            return
        if after == "Failed":
            self._fail(event, pair)
        if before in LIVE_POLLS:
            self._let_go(pair, event.node)

    def _progress(self, event: trace.Stepped, pair: Pair) -> None:
        if event.role == "receiver" and event.poll_after != "Bootstrapping":
            if searching := self._searching.get(pair):
                searching.discard(event.node)
            is_found = self.bounds.has_clock and event.poll_before == "Bootstrapping"
            is_published = not self.bounds.has_clock and event.fact == "MetadataSent"
            if (is_found or is_published) and pair in self._unrelayed:
                self._unrelayed[pair].add(event.node)
                for node in [
                    node for node in self._holders.get(pair, ()) if (pair, node) in self._owed
                ]:
                    self._owe(event.t, pair, node)
        elif shows_prefill_first(event.fact, event.poll_after) and pair not in self._unrelayed:
            self._unrelayed.remember(pair, set())

    def _is_out_of_reach(self, pair: Pair, node: str) -> bool:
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
            self._owe(event.t, pair, event.node)

    def _let_go(self, pair: Pair, node: str) -> None:
        self._owed.pop((pair, node), None)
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
            if role != event.role and (pair, node) not in self._owed:
                self._owe(event.t, pair, node)

    def _owe(self, t: float, pair: Pair, node: str) -> None:
        if pair in self._rejected:
            self._rejected[pair].pop(node, None)
        deadline = t + self.bounds.propagate_s
        self._owed[pair, node] = deadline
        self.expect(deadline, (pair, node))

    def lapse(self, deadline: float, expected: tuple[Pair, str]) -> None:
        """Report the rank that still holds the pair, unless the link is down."""
        if self._owed.get(expected) != deadline:
            return
        pair, node = expected
        if self._is_out_of_reach(pair, node) or any(
            cut.hits(self._ranks(pair)) for cut in self._severing.values()
        ):
            self._tally.relax(
                "prefill_first" if self._is_out_of_reach(pair, node) else "cut_off", pair
            )
            self._owed[expected] = math.inf
            return
        if (
            deadline
            < (noticed_t := self._noticed_t.get(pair[0], -math.inf)) + self.bounds.propagate_s
        ):
            self._tally.relax("message_lost", pair)
            self._owed[expected] = later = min(noticed_t, deadline) + self.bounds.propagate_s
            self.expect_sooner(later, expected)
            return
        if pair in self._rejected and self._holders[pair][node] == "sender":
            end_t = self._rejected[pair].setdefault(node, deadline + self.bounds.failover_s)
            if deadline < end_t:
                self._tally.relax("failover", pair)
                # The queue of deadlines stays in order only if none lies more than propagate_s
                # ahead.
                self._owed[expected] = min(end_t, deadline + self.bounds.propagate_s)
                self.expect_sooner(self._owed[expected], expected)
                return
        del self._owed[expected]
        failed = ", ".join(sorted(set().union(*self._failed.get(pair, {}).values())))
        text = f"still live {self.bounds.propagate_s:g} s after it could know that {failed} failed"
        self.violate(deadline, node, pair, text)

    def _ranks(self, pair: Pair) -> set[str]:
        ranks = {*self._admitted.get(pair, ()), *self._holders.get(pair, ())}
        if self._searching.get(pair) or pair in self._failed_early:
            ranks = with_servers(ranks)
        return ranks.union(*self._failed.get(pair, {}).values())

    def on_lost(self, event: trace.Lost) -> None:
        """Extend the deadline after a lost message. One without a room may have been the heartbeat
        or its response.
        """
        since, room = (
            event.t - self.bounds.propagate_s,
            self.request_of(event.node, event.incarnation)[0],
        )
        # when it has doubled
        if not room or (room not in self._noticed_t and len(self._noticed_t).bit_count() == 1):
            self._noticed_t = {each: t for each, t in self._noticed_t.items() if t >= since}
        self._noticed_t |= dict.fromkeys(
            [room] if room else self._noticed_t, event.t + self.bounds.heartbeat_s
        )

    def on_fault_began(self, event: trace.FaultBegan) -> None:
        if event.severs:
            self._severing[event.node, event.fault] = Cut(event.severs, event.peer)

    def on_fault_ended(self, event: trace.FaultEnded) -> None:
        """Restart the clock of the requests that the fault had cut off."""
        cut = self._severing.pop((event.node, event.fault), Cut(()))
        for pair, node in [each for each in self._owed if cut.hits(self._ranks(each[0]))]:
            self._tally.relax("cut_off", pair)
            self._owe(event.t, pair, node)

    def on_node_started(self, event: trace.NodeStarted) -> None:
        """Restart the clock, because a restarted rank must first learn of the failure."""
        self._start_again(event)

    def on_node_stopped(self, event: trace.NodeStopped) -> None:
        """Drop what a stopped node was expected to do, and the failures that only it knew of."""
        self._start_again(event)
        node = event.node
        for pair in [pair for pair, holders in self._holders.items() if node in holders]:
            self._let_go(pair, node)
        for pair, failed in self._failed.items():
            for role in [role for role, nodes in failed.items() if nodes == {node}]:
                del failed[role]
                self._forgive(pair, role)
            for nodes in failed.values():
                nodes.discard(node)

    def _start_again(self, event: trace.NodeStarted | trace.NodeStopped) -> None:
        for pair, node in [each for each in self._owed if event.node in self._ranks(each[0])]:
            self._tally.relax("rank_restarted", pair)
            self._owe(event.t, pair, node)

    def _forgive(self, pair: Pair, failed_role: str) -> None:
        for node, role in self._holders.get(pair, {}).items():
            if role != failed_role and self._owed.pop((pair, node), None) is not None:
                self._tally.exempt("only_witness_stopped", pair)
