"""Retries in one room, and requests that come during a drain, on real endpoints without attempt numbers."""

from __future__ import annotations

import pytest
from support.endpoint_stage import LIMIT_S, Stage, over
from support.waiting import until

from kvpoll.runtime import KVPoll

ROOM = 7


def is_announced(stage):
    room = stage.prefill.rank.rooms.get(ROOM)
    return room is not None and room.local.poll == "Announced"


def test_retries_that_reach_decode_first_are_served_after_an_early_refusal():
    with Stage(numbers={"reuse_wait_s": 0.1}) as stage:
        stage.decode.decline(ROOM, stage.address)
        until(lambda: is_announced(stage), "the abort")
        late = stage.prefill.admit(ROOM)
        assert late.wait(timeout_s=LIMIT_S) == KVPoll.Failed and late.failure.startswith("declined")
        over(late)
        for _ in range(3):
            target = stage.decode.admit(ROOM, stage.address)
            target.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S)
            target.publish((0, 1))
            until(lambda: is_announced(stage), "the metadata")
            source = stage.prefill.admit(ROOM)
            assert source.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S) == KVPoll.WaitingForInput
            source.send((0, 1), last=True)
            assert target.wait(timeout_s=LIMIT_S) == KVPoll.Success
            over(source, target)


@pytest.mark.parametrize("attempt", [None, 3])
@pytest.mark.parametrize("cause", ["declined", "endpoint_draining"])
def test_a_draining_decode_notifies_prefill_before_it_counts_as_drained(cause, attempt):
    with Stage() as stage:
        source = stage.prefill.admit(ROOM, attempt)
        assert stage.decode.drain(LIMIT_S)
        if cause == "declined":
            stage.decode.decline(ROOM, stage.address, attempt)
        else:
            assert stage.decode.admit(ROOM, stage.address, attempt).failure == cause
        assert stage.decode.drain(LIMIT_S)
        assert stage.decode.rank.rooms[ROOM].local.contacted
        assert source.wait(timeout_s=LIMIT_S) == KVPoll.Failed and source.failure.startswith(cause)
        over(source)


def test_a_drain_does_not_wait_for_a_prefill_that_cannot_be_found():
    with Stage() as stage:
        stage.server.close()
        stage.decode.decline(ROOM, stage.address)
        assert stage.decode.drain(LIMIT_S)
