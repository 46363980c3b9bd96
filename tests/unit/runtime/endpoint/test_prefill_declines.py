"""Prefill's engine ends a request for which it has opened no transfer."""

from __future__ import annotations

import pytest
from support.endpoint_stage import LIMIT_S, Stage, over
from support.manual_clock import ManualClock
from support.waiting import until

from kvpoll.runtime import DecodeTransfer, KVPoll
from kvpoll.spec.vocabulary import BAD_REQUEST

ROOM = 7


def decline(stage: Stage) -> None:
    stage.prefill.do(stage.prefill.rank.decline, ROOM, BAD_REQUEST, "too long")
    stage.prefill.status()


def found(stage: Stage) -> DecodeTransfer:
    target = stage.decode.admit(ROOM, stage.address)
    assert target.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S) == KVPoll.WaitingForInput
    return target


def is_announced(stage: Stage) -> bool:
    return (
        ROOM in stage.prefill.rank.rooms
        and stage.prefill.rank.rooms[ROOM].local.poll == "Announced"
    )


@pytest.mark.parametrize("decode", ["has published", "publishes later", "waits for memory"])
def test_decode_fails_with_the_reason_and_the_room_can_be_used_again(decode: str) -> None:
    with ManualClock() as clock, Stage() as stage:
        target = found(stage)
        if decode == "has published":
            target.publish((0, 1))
            until(lambda: is_announced(stage), "the metadata")
        decline(stage)
        if decode == "publishes later":
            target.publish((0, 1))
        clock.advance_until(lambda: target.poll() == KVPoll.Failed)
        assert target.failure == "bad_request: too long"
        over(target)
        stage.served(room=ROOM)


@pytest.mark.parametrize("publishes", [True, False])
def test_decode_is_told_although_it_has_counted_more_uses_of_the_room(publishes: bool) -> None:
    """The earlier use went to another DP rank, or to prefill's predecessor."""
    with ManualClock() as clock, Stage() as stage:
        decline(stage)
        target = stage.decode.admit(ROOM, stage.address, attempt=1)
        if (
            publishes
            and target.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S) == KVPoll.WaitingForInput
        ):
            target.publish((0, 1))
        clock.advance_until(lambda: target.poll() == KVPoll.Failed)
        assert target.failure == "bad_request: too long"


def test_a_request_that_both_sides_refuse_is_one_use_of_the_room() -> None:
    """Counted as a retry, it would fail the next request whose pages arrive before prefill
    has it.
    """
    with Stage() as stage:
        refused = found(stage)
        refused.abort(f"{BAD_REQUEST}: too long")
        over(refused)
        until(lambda: is_announced(stage), "the abort")
        decline(stage)
        target = found(stage)
        target.publish((0, 1))
        until(lambda: is_announced(stage), "the metadata")
        source = stage.prefill.admit(ROOM)
        assert source.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S) == KVPoll.WaitingForInput
        source.send((0, 1), last=True)
        assert target.wait(timeout_s=LIMIT_S) == KVPoll.Success


def test_the_request_that_holds_the_room_is_left_alone() -> None:
    with Stage() as stage:
        source, target = stage.ready(room=ROOM)
        decline(stage)
        source.send((0, 1), last=True)
        assert target.wait(timeout_s=LIMIT_S) == KVPoll.Success
