"""Retries in one room, and requests that come during a drain, on real endpoints without attempt
numbers.
"""

from __future__ import annotations

import pytest
from support.endpoint_stage import LIMIT_S, Stage, over
from support.waiting import until

from kvpoll.runtime import DecodeEndpoint, KVPoll, Settings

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
    with Stage(numbers={"failover_wait_s": 0.1}) as stage:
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


def serve(source, target, digest=b""):
    assert target.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S) == KVPoll.WaitingForInput
    target.publish((0, 1), expect=digest)
    assert source.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S) == KVPoll.WaitingForInput
    source.send((0, 1), last=True, payload=digest)
    assert target.wait(timeout_s=LIMIT_S) == source.wait(timeout_s=LIMIT_S) == KVPoll.Success
    over(source, target)


def reject_on_a_draining_decode(stage, attempt):
    with DecodeEndpoint(Settings(stage.decode.settings.layout)) as draining:
        assert draining.drain(LIMIT_S)
        assert draining.admit(ROOM, stage.address, attempt).failure == "endpoint_draining"
        until(lambda: stage.prefill.rank.attempts.failovers.waiting, "the abort")


@pytest.mark.parametrize(
    ("attempt", "digest", "is_prefill_first"),
    [(3, b"", False), (None, b"digest", False), (None, b"", True)],
)
def test_another_decode_serves_a_leg_that_a_draining_one_has_rejected(
    attempt, digest, is_prefill_first
):
    with Stage(numbers={"failover_wait_s": LIMIT_S, "reuse_wait_s": 0.1}) as stage:
        source = stage.prefill.admit(ROOM, attempt, computing=is_prefill_first)
        reject_on_a_draining_decode(stage, attempt)
        serve(source, stage.decode.admit(ROOM, stage.address, attempt), digest)


def test_a_leg_that_may_be_a_failover_or_a_new_request_fails_with_the_remedy(caplog):
    with Stage(numbers={"failover_wait_s": LIMIT_S, "reuse_wait_s": 0.1}) as stage:
        source = stage.prefill.admit(ROOM)
        reject_on_a_draining_decode(stage, attempt=None)
        target = stage.decode.admit(ROOM, stage.address)
        target.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S)
        target.publish((0, 1))
        source.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S)
        source.send((0, 1), last=True)
        assert target.wait(timeout_s=LIMIT_S) == KVPoll.Failed
        assert target.failure.startswith("room_ambiguous: ")
        assert "attempt=" in target.failure and "expect=" in target.failure
        assert "room_reused" in caplog.text
        over(source, target)


@pytest.mark.parametrize(
    ("pairs", "digest", "is_hazard"),
    [
        pytest.param([(7, None)] * 3, b"", True, id="neither"),
        pytest.param([(7, None)] * 3, b"digest", False, id="a digest"),
        pytest.param([(7, 0), (7, 1)], b"", False, id="attempt numbers"),
        pytest.param([(7, None), (8, None)], b"", False, id="new rooms"),
    ],
)
def test_each_side_warns_once_of_a_room_that_is_reused_without_a_number_or_a_digest(
    pairs, digest, is_hazard, caplog
):
    with Stage() as stage:
        for room, attempt in pairs:
            serve(
                stage.prefill.admit(room, attempt),
                stage.decode.admit(room, stage.address, attempt),
                digest,
            )
        warned = [
            record.kvpoll["node"]
            for record in caplog.records
            if "publish(expect=)" in record.getMessage()
        ]
        assert warned == ([stage.decode.node, stage.prefill.node] if is_hazard else [])
