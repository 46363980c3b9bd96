"""Checks the relations between ranks: S6 right-peer (across the two sides), S7 rank-agreement
(within a group).
"""

from __future__ import annotations

from collections import defaultdict, deque
from typing import Any, Final

from kvpoll.spec import trace
from kvpoll.spec.evidence import safety
from kvpoll.spec.invariants.monitor import (
    Kind,
    Monitor,
    OutageMonitor,
    Recent,
    RequestMonitor,
    TimedMonitor,
    ends,
)
from kvpoll.spec.trace import Pair, engine_of

AGREEMENT_WINDOW: Final = 4_096
"""A rank may lag this many decisions behind its group and still be compared."""

TAKEN: Final[frozenset[str]] = frozenset({"Announced", "Bootstrapping", "WaitingForInput"})
"""In these states, a sender takes one of several needed destinations without a visible change."""

Mistake = safety.WrongRank | safety.WrongEpoch


class _Waiting:
    """Tracks an admitted request that has not ended on every decode rank.

    since_t: when it was admitted, or when a decode that has restarted since then published pages.
    decode: the decode ranks on which it has not ended.
    wrong_peers: the prefill ranks, other than its own, that they have addressed.
    """

    __slots__ = ("decode", "prefill", "since_t", "wrong_peers")

    def __init__(self, event: trace.Admitted) -> None:
        self.since_t = event.t
        self.prefill = event.prefill
        self.decode = set(event.decode)
        self.wrong_peers: set[str] = set()


class RightPeer(RequestMonitor, OutageMonitor, TimedMonitor):
    """S6. Decode's pages (DestinationRegistered) are *accepted by the wrong peer* when a sender
    takes them that is no prefill rank of the pair's admission, or is in another process epoch than
    they were meant for. Then every decode rank of the pair has ended within ``propagate_s``: decode
    may ask the wrong peer, but it must not go on waiting for it. The violation is at that deadline,
    on the wrong peer.

    The last ``REMEMBERED`` admitted pairs are checked, each until its last decode rank has ended.
    Decode ranks that are down or have stopped with the request are excused. Only the request's own
    prefill can end the mistake, so, as in L2, the clock starts again when a fault that severs one
    of the request's ranks ends.
    """

    invariant = "S6"

    def begin(self) -> None:
        self._waiting: Recent[Pair, _Waiting] = Recent()
        self._epochs: dict[str, int] = {}

    def on_admitted(self, event: trace.Admitted) -> None:
        self._tally.count(event.pair)
        self._waiting.remember(event.pair, _Waiting(event))

    @staticmethod
    def heeds(step: Kind) -> bool:
        if step.role == "sender":
            return step.fact == "DestinationRegistered"
        return step.changes_poll and ends(step)

    def on_stepped(self, event: trace.Stepped) -> None:
        if event.role == "receiver":
            self._record_end(self.request_of(event.node, event.incarnation), event.node)
        elif _accepts(event):
            self._check_peer(event)

    def on_addressed(self, event: trace.Addressed) -> None:
        waiting = self._waiting.get(self.request_of(event.node, event.incarnation))
        if waiting is None:
            return
        if self.bounds.has_clock and self.excuse(event.node, waiting.since_t):
            waiting.since_t = event.t
        if event.peer not in waiting.prefill:
            waiting.wrong_peers.add(event.peer)

    def _record_end(self, pair: Pair, node: str) -> None:
        waiting = self._waiting.get(pair)
        if waiting is not None:
            waiting.decode.discard(node)
            if not waiting.decode:
                del self._waiting[pair]

    def _check_peer(self, event: trace.Stepped) -> None:
        pair = self.request_of(event.node, event.fact_incarnation)
        meant = event.fact_incarnation.epoch
        waiting = self._waiting.get(pair)
        if waiting is None:
            return
        # A room that the message itself made may bear the epoch of the message, not of the process
        # (sglang#36029).
        epoch = max(event.incarnation.epoch, self._epochs.get(event.node, 0))
        if event.node not in waiting.prefill:
            if pair in self._repeated:  # The router itself may have sent it there.
                self._tally.relax("leg_repeated", pair)
                return
            # If its own decode ranks did not send the pages, another request in the room did.
            # Prefill's number for a copy's pages may happen to be this request's.
            has_copies = any(room == pair[0] for room, _ in self._repeated)
            if (self._requests or has_copies) and event.node not in waiting.wrong_peers:
                self._tally.relax("room_shared", pair)
                return
            mistake: Mistake = safety.WrongRank(event.node)
        elif meant != epoch:
            mistake = safety.WrongEpoch(event.node, epoch, meant)
        else:
            return
        self.expect(event.t + self.bounds.propagate_s, (event.node, pair, waiting, mistake))

    def lapse(self, deadline: float, expected: tuple[str, Pair, _Waiting, Mistake]) -> None:
        node, pair, waiting, mistake = expected
        left = sorted(rank for rank in waiting.decode if not self.excuse(rank, waiting.since_t))
        reachable_t = self.cut_off_until((*waiting.prefill, *left))
        later = min(reachable_t, deadline) + self.bounds.propagate_s
        if len(left) < len(waiting.decode):
            self._tally.relax("rank_stopped", pair)
        if left and later > deadline:
            self._tally.relax("cut_off", pair)
            self.expect_sooner(later, expected)
        elif left:
            evidence = safety.WaitsForWrongPeer(mistake, waiting.prefill, left[0])
            self.violate(deadline, node, pair, evidence)

    def on_node_started(self, event: trace.NodeStarted) -> None:
        super().on_node_started(event)
        self._epochs[event.node] = event.epoch


def _accepts(event: trace.Stepped) -> bool:
    """Return whether the sender has kept decode's pages, and has not refused or ignored them."""
    if event.poll_before != event.poll_after or event.lease_before != event.lease_after:
        return True
    return event.poll_after in TAKEN and not event.actions


class Meetings:
    """Tracks the collectives that not every rank of their group has entered yet."""

    def __init__(self) -> None:
        self._entered: dict[tuple[str, int | str], tuple[str, Any, str, int]] = {}

    def enter(self, event: trace.CollectiveEntered) -> tuple[str, Any, str] | None:
        """Record an entry. Returns the first entrant's (kind, shape, node) if this one differs from
        it, else None.
        """
        key = event.group, event.sequence
        first = self._entered.pop(key, None)
        if first is None:
            if event.ranks > 1:
                self._entered[key] = event.kind, event.shape, event.node, 1
            return None
        kind, shape, node, count = first
        if count + 1 < event.ranks:
            self._entered[key] = kind, shape, node, count + 1
        if kind == event.kind and shape == event.shape:
            return None
        return kind, shape, node

    def forget(self, engine: str) -> None:
        """Forget the open collectives of an engine that has stopped."""
        self._entered = {
            key: first for key, first in self._entered.items() if engine_of(key[0]) != engine
        }


class _History:
    """Keeps the recent decisions of one agreement group.

    first: the number of the oldest decision that is kept.
    position: the number of each rank's next decision, or None once the rank has diverged.
    """

    def __init__(self) -> None:
        self.first = 0
        self.decisions: deque[tuple[str, str]] = deque()
        self.position: dict[str, int | None] = {}

    def append(self, decision: tuple[str, str]) -> None:
        self.decisions.append(decision)
        if len(self.decisions) > AGREEMENT_WINDOW:
            self.decisions.popleft()
            self.first += 1


class RankAgreement(Monitor):
    """S7. In each group, the k-th collective that any rank enters has the kind and shape of the
    k-th of every other; and the decisions (rid, outcome) of each rank are a prefix of one common
    history.

    The history is what the rank that came first did. A rank is checked up to its first differing
    decision. The check covers collectives that some rank has not entered yet, and the last
    ``AGREEMENT_WINDOW`` decisions. While a rank of an engine is down its groups (those whose name
    begins with the same engine) are not checked, and once all are up again histories begin anew.
    """

    invariant = "S7"

    def begin(self) -> None:
        self._meetings = Meetings()
        self._histories: defaultdict[str, _History] = defaultdict(_History)
        self._down: dict[str, set[str]] = {}

    def on_collective_entered(self, event: trace.CollectiveEntered) -> None:
        if self._down and engine_of(event.group) in self._down:
            return
        first = self._meetings.enter(event)
        if first is not None:
            first_kind, first_shape, first_node = first
            evidence = safety.CollectivesDiffer(
                sequence=event.sequence,
                group=event.group,
                own=safety.Collective(event.kind, event.shape),
                other=safety.Collective(first_kind, first_shape),
                other_node=first_node,
            )
            self.violate(event.t, event.node, None, evidence)

    def on_decided(self, event: trace.Decided) -> None:
        self._tally.count(event.rid)
        if self._down and engine_of(event.group) in self._down:
            self._tally.relax("rank_stopped", event.rid)
            return
        history = self._histories[event.group]
        position = history.position.get(event.node, 0)
        if position is None:
            return
        history.position[event.node] = position + 1
        place = position - history.first
        if place == len(history.decisions):
            history.append((event.rid, event.outcome))
        elif place < 0:
            self._tally.relax("far_behind", event.rid)
        elif history.decisions[place] != (event.rid, event.outcome):
            history.position[event.node] = None
            own = safety.Decision(event.rid, event.outcome)
            other = safety.Decision(*history.decisions[place])
            evidence = safety.DecisionsDiffer(position, event.group, own, other)
            self.violate(event.t, event.node, None, evidence)

    def on_node_stopped(self, event: trace.NodeStopped) -> None:
        """Suspend the check for the node's engine: a group with a dead rank cannot agree on
        anything.
        """
        engine = engine_of(event.node)
        self._down.setdefault(engine, set()).add(event.node)
        self._meetings.forget(engine)
        for group in [group for group in self._histories if engine_of(group) == engine]:
            del self._histories[group]

    def on_node_started(self, event: trace.NodeStarted) -> None:
        """Resume the check once every rank of the engine is up."""
        engine = engine_of(event.node)
        down = self._down.get(engine, set())
        down.discard(event.node)
        if not down:
            self._down.pop(engine, None)
