"""Decode names a prefill engine with which every request fails, and only such a one."""

import pytest
from support.lone_rank import Decode

from kvpoll.statemachine.decode import failing_peers


class Timed(Decode):
    """A decode rank whose clock the test sets."""

    def __init__(self):
        super().__init__()
        self.clock_s = 0.0
        self.rank.timers.clock_s = lambda: self.clock_s
        self.rooms = iter(range(100, 1000))

    def fail_at(self, *times_s, cause="transfer_error", engine="P0"):
        for self.clock_s in times_s:
            room = next(self.rooms)
            self.rank.admit((room, 0), engine)
            self.rank.abort((room, 0), cause)

    @property
    def named(self):
        named = self.rank.failing_peers.named()
        return {engine: (streak.failures, streak.cause) for engine, streak in named.items()}


def test_three_failures_over_ten_seconds_name_the_engine_until_a_success():
    decode = Timed()
    decode.expose()
    decode.fail_at(0, 5)
    assert decode.named == {}
    decode.fail_at(10, cause="waiting_timeout: details")
    assert decode.named == {"P0": (3, "waiting_timeout")}
    assert decode.rank.can_serve()
    decode.gets_status()
    assert decode.named == {}


@pytest.mark.parametrize("times_s", [(0, 60), (0, 1, 2, 3, 9), (0, 301, 602)])
def test_two_failures_one_burst_or_rare_failures_name_nobody(times_s):
    decode = Timed()
    decode.fail_at(*times_s)
    assert decode.named == {}


@pytest.mark.parametrize("cause", ["client_left", "aborted", "declined", "the engine's own text"])
def test_aborts_neither_count_nor_end_a_streak(cause):
    decode = Timed()
    decode.fail_at(0, 5)
    decode.fail_at(10, 15, 20, cause=cause)
    assert decode.named == {}
    decode.fail_at(25)
    assert decode.named == {"P0": (3, "transfer_error")}


def test_an_engine_that_gets_no_more_requests_is_forgotten():
    decode = Timed()
    decode.fail_at(0, 5, 10)
    decode.clock_s = 311
    assert decode.named == {}


def test_each_engine_has_its_own_streak_and_their_number_is_bounded(monkeypatch):
    monkeypatch.setattr(failing_peers, "ENGINES_MAX", 2)
    decode = Timed()
    for number in range(3):
        decode.fail_at(5 * number, engine=f"P{number}")
    assert decode.named == {}
    assert list(decode.rank.failing_peers.streaks) == ["P1", "P2"]
