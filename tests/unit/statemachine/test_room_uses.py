"""A router retries under one room number, and no engine counts the attempts."""

from __future__ import annotations

from typing import Any, NamedTuple

from hypothesis import strategies as st
from support.quick_and_slow import given_quick_and_slow
from support.sim_stage import Stage

from kvpoll.spec.trace import Committed
from kvpoll.statemachine.ranks.host import Request

ROOM = 7


class Try(NamedTuple):
    """One use of the room number.

    sides: the sides that get the request, and the delay of each.
    lasts_s: how long its client waits before it leaves and the next use begins.
    """

    sides: dict[str, float]
    lasts_s: float


class Router(Stage):
    """Retries one request again and again under the same room number."""

    def __init__(self, tries: list[Try]) -> None:
        super().__init__()
        cluster = self.cluster()
        self.workers: Any = {side: cluster.worker(f"{side}0") for side in "PD"}
        self.asked: dict[str, dict[int, int]] = {side: {} for side in self.workers}
        self.written: set[tuple[int, int]] = set()
        world: Any = self.world
        post = world.post

        def noted(rank: Any, own: Any, destination: Any, *what: Any) -> None:
            prefills_use = self.asked["P"][own.attempt]
            decodes_use = self.asked["D"][destination.incarnation.attempt]
            self.written.add((prefills_use, decodes_use))
            post(rank, own, destination, *what)

        world.post = noted
        world.leg_answered = lambda *answer: None
        for number, each in enumerate(tries):
            end_s = world.now + max(each.sides.values(), default=0.0) + each.lasts_s
            for side, late_s in each.sides.items():
                world.after(late_s, self.ask, side, number, end_s)
            self.until(end_s)

    def ask(self, side: str, number: int, end_s: float) -> None:
        """Open a use on one side, once the previous one has ended there. The rank numbers it."""
        rank = self.workers[side].rank
        now = self.world.now
        room = rank.rooms.get(ROOM)
        if now >= end_s:
            return
        if room is not None and room.local.owned and room.local.poll != "Retired":
            self.world.after(0.001, self.ask, side, number, end_s)
            return
        _, attempt = rank.pair_of(ROOM, None)
        self.workers[side].pair_of = lambda request: request.pair
        self.asked[side][attempt] = number
        request = Request(f"r{number}", (ROOM, attempt), now, 64, 1, 0, 0, 0, 0)
        self.workers[side]._open(request)
        self.workers[side].turns.wake()
        self.world.after(end_s - now, self.leave, rank, request.pair)

    def leave(self, rank: Any, pair: tuple[int, int]) -> None:
        """The client has gone, or has its answer from the other side."""
        rank.abort(pair, "left")


LONG_S = 5.0
SOON = st.sampled_from([0.0001, 0.0005, 0.003, 0.02, 0.3])
TRIES = st.builds(Try, st.dictionaries(st.sampled_from("PD"), SOON, min_size=1), SOON)


@given_quick_and_slow(st.lists(TRIES, max_size=4), SOON, SOON, examples=300)
def test_each_use_is_written_for_itself_and_the_next_one_is_served(
    tries: list[Try], first_s: float, second_s: float
) -> None:
    router = Router([*tries, Try({}, LONG_S), Try({"P": first_s, "D": second_s}, LONG_S)])
    assert all(ours == theirs for ours, theirs in router.written), router.written
    served = [router.asked["D"][event.incarnation.attempt] for event in router.of(Committed)]
    assert {(number, number) for number in served} <= router.written
    assert served[-1] == len(tries) + 1
