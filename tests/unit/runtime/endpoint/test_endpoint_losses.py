"""Real endpoints that lose one control message, and failure details across differing attempt
numbers.
"""

import pytest
from support.endpoint_stage import LIMIT_S, Stage, over
from support.manual_clock import ManualClock

from kvpoll.runtime import DecodeEndpoint, KVPoll
from kvpoll.runtime.control import messages as wire
from kvpoll.runtime.control import plane


@pytest.mark.parametrize("kind", [wire.Metadata, wire.Status])
def test_the_first_frames_of_a_channel_are_lost(monkeypatch, kind):
    """All frames of one direction are lost, up to and including the one with this message."""
    lost = []

    def decode(frame):
        envelope, messages = wire.decode(frame)
        is_meant = (envelope.node == "D") == (kind is wire.Metadata)
        if is_meant and not any(isinstance(each, kind) for each in lost):
            lost.extend(messages)
            raise wire.MalformedMessage("malformed", "lost on the way")
        return envelope, messages

    monkeypatch.setattr(plane, "decode", decode)
    # The gap shows with the next heartbeat. The test clock cannot be used, since it would wait for
    # the lost frames.
    with Stage(transport="tcp", numbers={"heartbeat_interval_s": 0.2}) as stage:
        source, target = stage.admit()
        target.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S)
        target.publish([0, 1])
        assert source.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S) == KVPoll.WaitingForInput
        source.send([0, 1], last=True)
        assert target.wait(timeout_s=LIMIT_S) == KVPoll.Success and any(
            isinstance(each, kind) for each in lost
        )
        over(source, target)


def test_keep_alives_do_not_renew_two_sides_that_wait_for_each_other():
    numbers = {"bootstrap_timeout_s": 1.5, "admission_timeout_s": 1.0, "waiting_timeout_s": 1.0}
    with ManualClock() as clock, Stage(transport="tcp", numbers=numbers) as stage:
        host, take = stage.prefill.host, stage.prefill.host.take
        host.take = lambda envelope, message: (
            isinstance(message, wire.Metadata) or take(envelope, message)
        )
        source, target = stage.admit()
        target.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S)
        target.publish([0, 1])
        clock.advance_until(lambda: target.poll() == KVPoll.Failed)
        assert target.failure.startswith("waiting_timeout")
        over(source, target)


def test_the_details_of_a_failure_reach_a_decode_that_counts_differently():
    with Stage(transport="tcp") as stage:
        stage.served(room=8)
        stage.decode.close()
        stage.decode = DecodeEndpoint(stage.decode.settings)
        source, target = stage.ready(room=8)
        source.send([0], last=True)
        assert target.wait(timeout_s=LIMIT_S) == KVPoll.Failed and source.pair != target.pair
        assert target.failure == "page_count_mismatch: prefill has 1 pages, decode published 2"
        over(source, target)
