"""The declared timers are exactly those that the tables use, and the ranks run them."""

import pytest

from kvpoll.spec.protocol import load
from kvpoll.spec.timers import TIMERS


@pytest.mark.parametrize("role", TIMERS)
def test_the_rows_start_and_await_exactly_the_declared_timers(role):
    actions = load().words_of(role, "action")
    guards = load().words_of(role, "guard")
    started = {action for action in actions if action.startswith("ArmDeadline")}
    awaited = {guard for guard in guards if guard.startswith("timer_is_")}
    assert started == {f"ArmDeadline({name})" for name in TIMERS[role]}
    assert awaited == {f"timer_is_{name}" for name in TIMERS[role]}


def test_each_side_takes_a_duration_from_the_timeout_that_it_declares():
    profile = load().profile("reference+tombstone_timeout_s=200,decode_tombstone_timeout_s=7")
    assert profile.timers_s("sender")["tombstone"] == 200
    assert profile.timers_s("receiver")["tombstone"] == 7
