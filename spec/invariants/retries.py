"""A room can be used again: L11 room-recovers."""

from __future__ import annotations

from collections.abc import Collection

from kvpoll.spec import trace
from kvpoll.spec.evidence import liveness
from kvpoll.spec.invariants.healthy import HealthyRequests
from kvpoll.spec.invariants.monitor import LIVE_POLLS, OPENING, Kind, Recent, with_servers
from kvpoll.spec.vocabulary import DRAINING, POLL_NUMBERS


class _RoomHistory:
    """Tracks the attempts in one room so far.

    latest: the admission of the last one.
    unreached: its ranks that have not received it.
    holders: the ranks on which some attempt has not been cleared.
    earlier_ranks: the ranks of the attempts before the last one.
    changed_t: when an attempt was last opened, cleared or answered.
    doubt: the exemption of the last one, if it turns out to have no attempt number.
    rejected: the last attempt whose client got the rejection of a draining decode.
    """

    __slots__ = (
        "changed_t",
        "doubt",
        "earlier_ranks",
        "holders",
        "latest",
        "rejected",
        "unreached",
    )

    def __init__(self, first: trace.Admitted) -> None:
        self.latest = first
        self.unreached = first.prefill + first.decode
        self.holders: tuple[str, ...] = ()
        self.earlier_ranks: tuple[str, ...] = ()
        self.changed_t = first.t
        self.doubt: str | None = None
        self.rejected: trace.Admitted | None = None

    @property
    def all_ranks(self) -> set[str]:
        """Return the ranks of all attempts so far."""
        return {*self.earlier_ranks, *self.latest.prefill, *self.latest.decode}

    def awaits_failover(self, pair: trace.Pair, node: str) -> bool:
        """Return whether a rank can have this attempt only for a failover that will not come."""
        rejected = self.rejected
        return rejected is not None and pair == rejected.pair and node in rejected.prefill


def _without(nodes: tuple[str, ...], node: str) -> tuple[str, ...]:
    return tuple([other for other in nodes if other != node])


class RoomRecovers(HealthyRequests):
    """L11. A retry, which is any request in a room that was used before, does not fail if it is
    healthy (``HealthyRequests``) and the room is idle at its admission. It does not matter how the
    earlier attempts ended, or which side the retry reaches first. A retry that hangs violates L9 or
    L1.

    A room is idle once all ranks have cleared all attempts. Without attempt numbers, the previous
    attempt must also have reached all its ranks, and ``propagate_s`` must have passed, so that no
    message is in flight. A fault on the ranks of an earlier attempt can hold such a message back,
    so it counts as a fault on the retry's own.
    Prefill's wait for a failover does not keep a room busy once the router has answered the client.

    Without a clock, all rooms are idle at Healed, which the explorer emits only when nothing is in
    flight. The monitor keeps no state before that, so it adds no states to a search.
    """

    invariant = "L11"

    def begin(self) -> None:
        super().begin()
        self._rooms: Recent[int, _RoomHistory] = Recent()
        self._used_since_heal: set[int] = set()
        self._was_disturbed = True

    def on_healed(self, event: trace.Healed) -> None:
        self._was_disturbed = False

    def on_fault_began(self, event: trace.FaultBegan) -> None:
        if self._isolates or not self._was_disturbed:
            super().on_fault_began(event)

    def applies_to(self, event: trace.Admitted) -> bool:
        return event.pair[1] > 0

    def needs(self, event: trace.Admitted) -> Collection[str]:
        ranks = [*event.prefill, *event.decode]
        history = self._rooms.get(event.pair[0])
        if history is not None:
            ranks += history.all_ranks
        return with_servers(ranks)

    def room_exemption(self, event: trace.Admitted) -> str | None:
        history = self._rooms.get(event.pair[0])
        if history is None:
            return "room_busy" if event.pair[0] in self._used_since_heal else None
        if history.holders:
            return "room_busy"
        # Only kvpoll's own ranks show whether the engine gives attempt numbers.
        shows_numbers = event.writers and not self.bounds.pulls
        return None if shows_numbers else self._doubt(history, event.t)

    def _doubt(self, history: _RoomHistory, t: float) -> str | None:
        """Return the exemption of a retry at this time, if it has no attempt number."""
        idle_s = t - history.changed_t
        if idle_s < self.bounds.propagate_s:
            return "room_busy"
        return "one_sided_attempt" if history.unreached and idle_s < self.bounds.end_s else None

    def keeps_room(self, holder: trace.Admitted, rival: trace.Admitted) -> bool:
        """A request that all its ranks have opened also keeps its room against a rival there."""
        history = self._rooms.get(holder.pair[0])
        is_open = history is not None and history.latest is holder and not history.unreached
        has_same_ranks = (holder.prefill, holder.decode) == (rival.prefill, rival.decode)
        return (is_open and has_same_ranks) or super().keeps_room(holder, rival)

    def on_admitted(self, event: trace.Admitted) -> None:
        super().on_admitted(event)
        if self._isolates:
            history = _RoomHistory(event)
            earlier = self._rooms.pop(event.pair[0], None)
            if earlier is not None:
                history.doubt = self._doubt(earlier, event.t)
                history.holders = earlier.holders
                history.rejected = earlier.rejected
                history.earlier_ranks = tuple(earlier.all_ranks)
            self._rooms.remember(event.pair[0], history)
        elif not self._was_disturbed:
            self._used_since_heal.add(event.pair[0])

    @staticmethod
    def heeds(step: Kind) -> bool:
        was_open = step.poll_before in POLL_NUMBERS
        is_open = step.poll_after in POLL_NUMBERS
        return step.fact == OPENING or was_open != is_open or HealthyRequests.heeds(step)

    def on_stepped(self, event: trace.Stepped) -> None:
        if (
            event.fact != OPENING
            and event.poll_before in LIVE_POLLS
            and event.poll_after == "Failed"
        ):
            super().on_stepped(event)
            return
        node = event.node
        meant = event.fact_incarnation
        pair = self.request_of(node, meant) if self._requests else meant.pair
        history = self._rooms.get(pair[0])
        if history is None:
            return
        if event.fact != OPENING and history.awaits_failover(pair, node):
            history.holders = _without(history.holders, node)
            return
        history.changed_t = event.t
        if event.poll_after not in POLL_NUMBERS:
            history.holders = _without(history.holders, node)
        elif node not in history.holders:
            history.holders += (node,)
        if pair != history.latest.pair:
            # a delayed leg of an earlier attempt has arrived
            self.exempt("room_busy", history.latest.pair)
        elif history.unreached:
            history.unreached = _without(history.unreached, node)

    def on_assigned(self, event: trace.Assigned) -> None:
        if not self._isolates:
            return
        super().on_assigned(event)
        history = self._rooms.get(event.request[0])
        if history is not None and history.doubt is not None:
            self.exempt(history.doubt, event.request)

    def on_resulted(self, event: trace.Resulted) -> None:
        super().on_resulted(event)
        history = self._rooms.get(event.pair[0])
        if history is None:
            return
        history.changed_t = event.t
        is_only_attempt = not history.earlier_ranks
        if event.cause == DRAINING and is_only_attempt:
            history.rejected = history.latest
            for node in history.latest.prefill:
                history.holders = _without(history.holders, node)

    def on_node_stopped(self, event: trace.NodeStopped) -> None:
        super().on_node_stopped(event)
        for history in self._rooms.values():
            if event.node in history.holders:
                history.holders = _without(history.holders, event.node)

    def failed(self, event: trace.Resulted, admitted: trace.Admitted) -> None:
        evidence = liveness.RetryFailed(event.rid, event.cause)
        self.violate(event.t, event.node, event.pair, evidence)
