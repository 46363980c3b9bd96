"""Nothing is left behind, nothing piles up: R1 quiesce-zero, R2 bounded-maps, R3 retry-budget."""

from __future__ import annotations

from collections import defaultdict, deque
from typing import Final

from kvpoll.spec import trace
from kvpoll.spec.invariants.monitor import GONE, OPENING, Kind, Monitor, Recent, TimedMonitor
from kvpoll.spec.invariants.progress import PatientMonitor
from kvpoll.spec.trace import Pair

WINDOW_S: Final = 1.0 - 1e-9
"""Half open: two requests that are a second apart, to the nanosecond, are in different windows."""


class _Holding:
    """An admitted request. holders: the ranks that have KV pages for it. writes: how many have not settled. due: when
    the pages must be back, once the client has its answer. keeps: the ranks that go on using theirs.
    """

    __slots__ = ("due", "holders", "keeps", "ranks", "writes")

    def __init__(self, event: trace.Admitted) -> None:
        self.ranks = (*event.prefill, *event.decode)
        self.keeps = event.decode
        self.holders: set[str] = set()
        self.writes = 0
        self.due: float | None = None


class QuiesceZero(PatientMonitor):
    """R1. On Surveyed: every table of the node has 0 entries.

    And within ``stall_s`` of a request's answer, and of its last write, its KV pages are Released: on prefill, and on
    decode if it has failed. That is not due for a request one of whose ranks or servers has been down, cut off or
    slowed, or whose room decode had to refuse, so that it cannot name it to prefill: its pages may have to wait for a
    timeout or for proof, and are judged by the survey.
    """

    invariant = "R1"

    def begin(self) -> None:
        self._holdings: Recent[Pair, _Holding] = Recent()
        self._writes: dict[int, Pair] = {}

    def on_admitted(self, event: trace.Admitted) -> None:
        holding = _Holding(event)
        if not self.is_hindered(holding.ranks):
            self._holdings.remember(event.pair, holding)

    def hindrance_changed(self, t: float) -> None:
        for pair in [pair for pair, each in self._holdings.items() if self.is_hindered(each.ranks)]:
            del self._holdings[pair]
        self._writes = {number: pair for number, pair in self._writes.items() if pair in self._holdings}

    def on_reserved(self, event: trace.Reserved) -> None:
        pair = self.request_of(event.node, event.incarnation)
        if event.pool == "kv" and (holding := self._holdings.get(pair)):
            holding.holders.add(event.node)
            self._wait(event.t, pair, holding)

    def on_released(self, event: trace.Released) -> None:
        pair = self.request_of(event.node, event.incarnation)
        if event.pool == "kv" and (holding := self._holdings.get(pair)):
            holding.holders.discard(event.node)
            if holding.due is not None and not holding.holders.difference(holding.keeps):
                del self._holdings[pair]

    def on_write_posted(self, event: trace.WritePosted) -> None:
        if holding := self._holdings.get(pair := self.request_of(event.target, event.incarnation)):
            holding.writes += 1
            self._writes[event.write] = pair

    def on_write_settled(self, event: trace.WriteSettled) -> None:
        if (pair := self._writes.pop(event.write, None)) and (holding := self._holdings.get(pair)):
            holding.writes -= 1
            self._wait(event.t, pair, holding)

    def on_given_up(self, event: trace.GivenUp) -> None:
        if event.cause == "room_in_use":
            self._holdings.pop(event.pair, None)

    def on_resulted(self, event: trace.Resulted) -> None:
        holding = self._holdings.get(event.pair)
        if holding is not None:
            holding.keeps = holding.keeps if event.ok else ()
            if event.ok and not holding.holders.difference(holding.keeps):
                del self._holdings[event.pair]
            else:
                holding.due = self.allow(event.t, event.pair)

    def _wait(self, t: float, pair: Pair, holding: _Holding) -> None:
        if holding.due is not None:
            holding.due = self.allow(t, pair)

    def lapse(self, deadline: float, pair: Pair) -> None:
        holding = self._holdings.get(pair)
        if holding is not None and holding.due == deadline and not holding.writes:
            del self._holdings[pair]
            for node in sorted(holding.holders.difference(holding.keeps)):
                text = f"its pages are still held {self.bounds.stall_s:g} s after the client got its answer"
                self.violate(deadline, node, pair, text)

    def on_surveyed(self, event: trace.Surveyed) -> None:
        left = [f"{entries} in {name}" for name, entries in event.tables if entries]
        if left:
            self.violate(event.t, event.node, None, f"left on an idle node: {', '.join(left)}")


class BoundedMaps(TimedMonitor):
    """R2. A room is *ownerless* on a node while it is Announced, or numbered without a RequestOpened. At most
    ``ownerless_rooms`` are so at once (reported where the bound is crossed, with the pair that crosses it),
    and none for longer than ``ownerless_s`` (reported at the deadline, once for each room). Renewals of its timeout
    extend that, up to ``limit_s``.
    """

    invariant = "R2"

    def begin(self) -> None:
        self._ownerless: defaultdict[str, dict[int, tuple[Pair, float]]] = defaultdict(dict)
        self._renewed: set[tuple[str, Pair, float]] = set()

    @staticmethod
    def heeds(step: Kind) -> bool:
        """Openings, announcements and ends. Another attempt takes the place of an announced one, whose poll stays."""
        if step.fact == OPENING or step.poll_before == step.poll_after:
            return not step.is_foreign and (step.fact == OPENING or step.poll_after == "Announced")
        return not GONE.isdisjoint(step[2:4]) and step[2:4] != ("Retired", "Absent")

    def on_stepped(self, event: trace.Stepped) -> None:
        before, after = event.poll_before, event.poll_after
        if event.fact == OPENING:
            self._ownerless[event.node].pop(event.incarnation.room, None)
        elif before == after:  # another attempt may take the place of an ownerless one all the same
            known = self._ownerless[event.node].get(event.incarnation.room)
            if known is not None and known[0] != event.incarnation.pair:
                self._orphan(event)
            elif known is not None and "RenewDeadline" in event.actions:
                self._renewed.add((event.node, *known))
        elif after in GONE:
            self._ownerless[event.node].pop(event.incarnation.room, None)
        elif before in GONE:
            self._orphan(event)

    def _orphan(self, event: trace.Stepped) -> None:
        rooms, pair, most = self._ownerless[event.node], event.incarnation.pair, self.bounds.ownerless_rooms
        rooms[pair[0]] = (pair, event.t)
        self.expect(event.t + self.bounds.ownerless_s, (event.node, pair, event.t))
        if len(rooms) == most + 1:
            self.violate(event.t, event.node, pair, f"{len(rooms)} rooms that nobody opened (at most {most})")

    def lapse(self, deadline: float, expected: tuple[str, Pair, float]) -> None:
        node, pair, since = expected
        is_renewed = expected in self._renewed and deadline - since < self.bounds.limit_s
        self._renewed.discard(expected)
        if self._ownerless[node].get(pair[0]) != (pair, since):
            return
        if is_renewed:
            self.expect(deadline + self.bounds.ownerless_s, expected)
        else:
            text = f"nobody opened the room within {self.bounds.ownerless_s:g} s, and it is still there"
            self.violate(deadline, node, pair, text)

    def on_node_stopped(self, event: trace.NodeStopped) -> None:
        self._ownerless.pop(event.node, None)


class RetryBudget(Monitor):
    """R3. Of the Requested with repeat > 0, each node sends at most ``repeats_per_s`` in any window of one
    second.
    """

    invariant = "R3"

    def begin(self) -> None:
        one_too_many = int(self.bounds.repeats_per_s) + 1
        self._times: defaultdict[str, deque[float]] = defaultdict(lambda: deque(maxlen=one_too_many))

    def on_requested(self, event: trace.Requested) -> None:
        if event.repeat <= 0:
            return
        times = self._times[event.node]
        times.append(event.t)
        if len(times) == times.maxlen and event.t - times[0] < WINDOW_S:
            text = (
                f"{len(times)} repeated requests within one second "
                f"(at most {self.bounds.repeats_per_s:g}), the last {event.route} to {event.server}"
            )
            self.violate(event.t, event.node, None, text)
