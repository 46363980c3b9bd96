"""A room serves a retry however its earlier attempts have ended, without attempt numbers."""

from __future__ import annotations

import random
from itertools import product
from typing import NamedTuple

import pytest
from support.markers import quick
from support.sim_stage import Stage, shape

from kvpoll import sim
from kvpoll.sim.inputs.topology import Topology
from kvpoll.sim.schedulers.direct import LegalCall
from kvpoll.spec.trace import Committed
from kvpoll.statemachine.ranks.host import Request

ROOM = 7
CANCEL_S = 6.0


class Try(NamedTuple):
    """What each engine does with an attempt.

    prefill, decode: "serve", "decline", "abort" (after 0.1 s), or None if it never gets it.
    skew_s: how much later prefill gets it than decode.
    """

    prefill: str | None = "serve"
    decode: str | None = "serve"
    skew_s: float = 0.0
    replica: int = 0


class Room(Stage):
    """A router that relays no failure, and cancels what still waits after CANCEL_S.

    cancelled: the attempts that it had to cancel.
    """

    def __init__(self):
        super().__init__(Topology(decode=shape(count=2), scheduler="direct", counts_attempts=False))
        self.engines = self.cluster()
        self.count = 0
        self.cancelled = []
        self.world.leg_answered = lambda *answer: None

    def is_served(self, attempt: Try) -> bool:
        world = self.world
        before = len(self.of(Committed))
        request = Request(
            f"r{self.count}", (ROOM, self.count), world.now, 64, 1, 0, 0, attempt.replica, 0
        )
        self.count += 1
        legs = (
            ("P0", attempt.prefill, attempt.skew_s),
            (f"D{attempt.replica}", attempt.decode, -attempt.skew_s),
        )
        for node, reaction, late_s in legs:
            if reaction:
                world.after(
                    max(0.0, late_s), self.arrive, self.engines.worker(node), request, reaction
                )
        self.until(world.now + CANCEL_S)
        for worker in [self.engines.worker(node) for node, *_ in legs]:
            if request.rid in worker.jobs:
                self.cancelled.append(attempt)
            worker.accept(("abort", request.rid, "client_left"))
        self.until(world.now + 2)
        return len(self.of(Committed)) > before

    def arrive(self, worker, request, reaction):
        worker.accept(("open", request))
        if reaction == "decline":
            worker.call(LegalCall("decline", request.rid))
        elif reaction == "abort":
            self.world.after(0.1, worker.accept, ("abort", request.rid, "aborted"))


REACTIONS = ("serve", "decline", "abort")
ON_BOTH = [
    Try(*reactions, skew_s)
    for reactions in product(REACTIONS, REACTIONS)
    for skew_s in (-2.5, -0.3, 0.3, 2.5)
]
ON_ONE = [
    *(Try(reaction, None) for reaction in REACTIONS),
    *(Try(None, reaction) for reaction in REACTIONS),
]


def histories(attempts, length):
    every = list(product(attempts, repeat=length))
    for history in random.Random(0).sample(every, min(len(every), 150)):
        room = Room()
        for each in history:
            room.is_served(each)
        yield history, room


@pytest.mark.parametrize("length", [1, pytest.param(3, marks=pytest.mark.slow)])
@pytest.mark.parametrize(
    "retry", [Try(skew_s=2.5), Try(skew_s=-2.5, replica=1)], ids=["decode first", "prefill first"]
)
def test_after_attempts_that_both_sides_have_ended_a_retry_is_served_however_late_one_side_is(
    length, retry
):
    """If an early abort left prefill an attempt ahead, every later retry would fail."""
    for history, room in histories(ON_BOTH, length):
        assert room.is_served(retry), history
        assert not room.cancelled, history


@pytest.mark.parametrize(
    ("skew_s", "replica"), quick([(-0.5, 0), (-0.5, 1), (0.5, 0), (0.5, 1)], (-0.5, 0), (0.5, 1))
)
def test_after_attempts_that_reached_one_side_a_retry_is_served_if_its_legs_are_close(
    skew_s, replica
):
    retry = Try(skew_s=skew_s, replica=replica)
    for history, room in histories([Try(), *ON_ONE], 2):
        assert room.is_served(retry), history


@pytest.mark.parametrize("late_s", [1.5, 2.5, 4.5])
@pytest.mark.parametrize("first", ON_ONE, ids=str)
def test_an_attempt_that_reached_one_side_costs_one_retry_at_most_if_that_side_is_always_late(
    first, late_s
):
    room = Room()
    retry = Try(skew_s=late_s if first.prefill else -late_s)
    room.is_served(first)
    room.is_served(retry)
    for _ in range(3):
        assert room.is_served(retry)


def served_after_one_rejection(idle_s, seed):
    """Run twelve requests in one room, of which the first never reaches prefill.

    The router cancels the other leg of a failed request.
    """
    requests = [
        {"at_s": 1 + 30 * n, "input_tokens": 512, "output_tokens": 2, "room": ROOM}
        for n in range(12)
    ]
    scenario = {
        "format": 3,
        "topology": {"decode": {"idle_s": idle_s}},
        "workload": {"kind": "requests", "requests": requests},
        "timing": {"hostile_s": 360, "probes": 0},
        "fault": [
            {
                "kind": "prefill_rejection",
                "target": "R",
                "at_s": 0,
                "for_s": 5,
                "share": 1.0,
                "after_s": 0.1,
            }
        ],
    }
    return sim.run(scenario, adapter="sglang", seed=seed)


@pytest.mark.parametrize("idle_s", [1, 2])
def test_a_room_recovers_although_the_router_cancels_the_other_leg_of_a_wrong_guess(idle_s):
    """If each cancellation reset the wait like a new early abort, no retry would be served."""
    for seed in range(4):
        result = served_after_one_rejection(idle_s, seed)
        assert result.outcome.succeeded == 10
        assert "L11" not in result.outcome.violations


def test_the_wait_grows_until_it_covers_legs_that_are_further_apart():
    assert served_after_one_rejection(8, 0).outcome.succeeded == 6


@pytest.mark.parametrize(
    "attempt", [Try("decline", "serve", -2.5), Try("serve", "decline", 2.5)], ids=str
)
def test_refusals_in_a_row_do_not_delay_the_end_of_their_late_legs(attempt):
    room = Room()
    for _ in range(6):
        room.is_served(attempt)
    assert not room.cancelled


@pytest.mark.parametrize("skew_s", [-0.3, 0.3])
def test_a_retry_on_another_decode_is_served_after_the_first_has_died_with_the_room_announced(
    skew_s,
):
    room = Room()
    room.arrive(
        room.engines.worker("D0"), Request("lost", (ROOM, 9), 1.0, 64, 1, 0, 0, 0, 0), "serve"
    )
    room.until(2)
    assert room.engines.rank("P0").rooms[ROOM].local.poll == "Announced"
    room.engines.engine("D0").crash()
    room.until(10)
    assert room.is_served(Try(skew_s=skew_s, replica=1))


def test_an_early_refusal_ends_its_request_in_a_room_whose_tombstone_has_expired():
    """Prefill's numbers are ahead of decode's, but it must not take the abort for a late one."""
    room = Room()
    for _ in range(2):
        assert not room.is_served(Try("serve", "decline", 0.3))
        assert not room.cancelled
        room.until(room.world.now + 160)
        assert not room.engines.rank("P0").rooms


def test_the_lookup_for_a_rejected_duplicate_does_not_take_the_dp_rank_of_a_later_retry():
    topology = {
        "adapter": "sglang",
        "load_balance": "total_requests",
        "prefill": {"dp": 2},
        "decode": {"idle_s": 0.6},
    }
    requests = [
        {"at_s": at_s, "input_tokens": 512, "output_tokens": 2, "room": ROOM}
        for at_s in (5, 5.001, 5.002, 12)
    ]
    for seed in range(4):
        result = sim.run(
            {"topology": topology, "workload": {"kind": "requests", "requests": requests}},
            seed=seed,
        )
        assert result.holds
        assert "L11" not in result.unchecked
