"""The test clock keeps the promises on which the tests of timeouts rely."""

import time

import pytest
from support.endpoint_stage import SOON, Stage
from support.manual_clock import ManualClock

from kvpoll.runtime import KVPoll
from kvpoll.runtime.system import clock as runtime_clock


def test_it_moves_only_when_it_is_advanced_and_gives_the_real_clock_back():
    with ManualClock() as clock:
        began_s = runtime_clock.now_s()
        time.sleep(0.002)
        assert runtime_clock.now_s() == began_s
        clock.advance(3600)
        assert runtime_clock.now_s() == began_s + 3600
        with pytest.raises(TimeoutError, match="not within 5 s of protocol time: a miracle"):
            clock.advance_until(lambda: False, "a miracle", limit_s=5)
    assert runtime_clock.now_s is runtime_clock.wall_s


def test_a_peer_that_is_slow_on_the_wall_misses_no_heartbeat(monkeypatch):
    with ManualClock() as clock, Stage(numbers=SOON) as stage:
        source, target = stage.ready()
        missed = []
        monkeypatch.setattr(stage.prefill.rank, "missed", lambda *miss: missed.append(miss))
        receive = stage.decode.host.plane.receive
        monkeypatch.setattr(
            stage.decode.host.plane, "receive", lambda: time.sleep(0.002) or receive()
        )
        received = stage.prefill.host.plane.received
        clock.advance(5 * SOON["heartbeat_interval_s"])
        assert stage.prefill.host.plane.received >= received + 5
        assert missed == [] and source.poll() == target.poll() == KVPoll.WaitingForInput
