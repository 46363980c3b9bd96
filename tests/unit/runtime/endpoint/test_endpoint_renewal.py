"""A healthy request outlasts every timeout, an unhealthy one does not, and the overall limit ends
both.
"""

from __future__ import annotations

import pytest
from support.endpoint_stage import LIMIT_S, Stage, fill, over, same_bytes
from support.manual_clock import ManualClock

from kvpoll.runtime import KVPoll

TIMEOUT_S = 1.5
SHORT = {
    "admission_timeout_s": TIMEOUT_S, "bootstrap_timeout_s": TIMEOUT_S + 0.1, "waiting_timeout_s": TIMEOUT_S,
    "announced_timeout_s": TIMEOUT_S + 0.1,
}  # fmt: skip
LONG_S = 2 * TIMEOUT_S


def advance_to(clock, transfer, poll):
    """Advance until the transfer has reached this poll or has failed, and return its poll."""
    clock.advance_until(lambda: transfer.poll() == KVPoll.Failed or transfer.poll() >= poll)
    return transfer.poll()


def wait_in_every_state(clock, stage):
    """Four requests wait, each for something else, and then go on. Returns their polls or failures
    on decode.
    """
    first = stage.prefill.admit(1, computing=True)  # prefill first: decode has not been asked yet
    no_memory = stage.admit(2)
    queued = stage.ready((2,), room=3)
    unread = stage.decode.admit(4, stage.address)  # still in the inbox of prefill's busy scheduler
    unread.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S)
    unread.publish([3])
    clock.advance(LONG_S)
    first.computed()
    pairs = [
        (first, stage.decode.admit(1, stage.address)),
        no_memory,
        queued,
        (stage.prefill.admit(4), unread),
    ]
    for page, (source, target) in enumerate(pairs):
        if page < 2 and advance_to(clock, target, KVPoll.WaitingForInput) == KVPoll.WaitingForInput:
            target.publish([page])
        advance_to(clock, source, KVPoll.WaitingForInput)
        fill(stage.prefill, (page,), page)
        source.send([page], last=True)
        advance_to(clock, target, KVPoll.Success)
    return [target.poll() for _, target in pairs]


def test_requests_that_wait_for_a_live_peer_do_not_time_out():
    with ManualClock() as clock, Stage(numbers=SHORT, monitored=True) as stage:
        assert wait_in_every_state(clock, stage) == [KVPoll.Success] * 4
        assert same_bytes(stage, (0, 1, 2, 3), (0, 1, 2, 3))
        assert stage.prefill.violations == stage.decode.violations == []


def test_with_fixed_deadlines_they_all_do():
    with (
        ManualClock() as clock,
        Stage(numbers=SHORT, profile="reference+deadlines-are-fixed") as stage,
    ):
        assert wait_in_every_state(clock, stage) == [KVPoll.Failed] * 4


@pytest.mark.parametrize("prefill_is", ["idle", "admitting others"])
def test_a_request_that_never_reached_prefill_is_not_kept_alive(prefill_is):
    with ManualClock() as clock, Stage(numbers=SHORT) as stage:
        lost = stage.decode.admit(100, stage.address)
        lost.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S)
        lost.publish([9])
        end_s = clock.now_s() + LONG_S
        while lost.poll() != KVPoll.Failed and clock.now_s() < end_s:
            clock.advance(0.2)
            if prefill_is != "idle":
                stage.admit()
        assert lost.failure in ("waiting_timeout", "never_opened")


def test_a_write_that_makes_no_progress_times_out_although_both_sides_live():
    with ManualClock() as clock, Stage(moving=False, numbers=SHORT) as stage:
        source, target = stage.ready()
        source.send([0, 1], last=True)
        assert clock.advance_until(lambda: source.failure and target.failure) == pytest.approx(
            TIMEOUT_S, abs=0.01
        )
        assert source.poll() == target.poll() == KVPoll.Failed
        assert source.failure == target.failure == "transfer_timeout"


def test_the_overall_limit_ends_a_request_that_is_kept_alive():
    with (
        ManualClock() as clock,
        Stage(numbers=SHORT, decode={"numbers": SHORT | {"request_timeout_s": 5}}) as stage,
    ):
        source, target = stage.ready()
        assert clock.advance_until(lambda: source.failure and target.failure) >= 5
        assert target.poll() == source.poll() == KVPoll.Failed
        assert target.failure == source.failure == "request_timeout: not finished after 5 s"
        over(source, target)


@pytest.mark.parametrize("paused", ["prefill", "decode", "neither"])
def test_a_request_is_renewed_only_while_both_schedulers_take_steps(paused):
    with ManualClock() as clock, Stage(numbers=SHORT | {"engine_stall_s": TIMEOUT_S}) as stage:
        sides = {"prefill": stage.prefill, "decode": stage.decode}
        for endpoint in sides.values():
            endpoint.progressed()
        source, target = stage.admit()  # it waits in decode's queue
        end_s = clock.now_s() + 4 * TIMEOUT_S
        seen_stalled = set()
        while clock.now_s() < end_s:
            for name, endpoint in sides.items():
                if name != paused:
                    endpoint.progressed()
                if (health := endpoint.health())["stalled"] and not health["ok"]:
                    seen_stalled.add(name)
            clock.advance(TIMEOUT_S / 5)
        assert seen_stalled == {paused} - {"neither"}
        assert (
            (source.poll() == KVPoll.Failed)
            == (target.poll() == KVPoll.Failed)
            == (paused != "neither")
        )
        if paused == "decode":
            assert "the scheduler of D is paused or hung" in target.failure
        over(source, target)
        for endpoint in sides.values():
            endpoint.progressed()
        stage.served()


def test_a_stall_time_of_zero_sets_no_limit():
    with Stage(numbers={"engine_stall_s": 0}) as stage:
        stage.decode.progressed()
        stage.ready()
        assert stage.decode.health()["ok"]
