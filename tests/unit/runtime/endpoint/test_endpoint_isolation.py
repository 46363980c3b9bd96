"""Between real endpoints, a request that has ended holds up no other request, and neither side
waits for it in vain.
"""

from __future__ import annotations

import pytest
from support.endpoint_stage import LIMIT_S, Stage, over
from support.manual_clock import ManualClock
from support.waiting import until

from kvpoll.runtime import KVPoll
from kvpoll.statemachine.prefill import backlog

SLOW_KEEP_ALIVES = dict.fromkeys(("bootstrap_timeout_s", "waiting_timeout_s"), 3000) | {
    "admission_timeout_s": 2900
}


def test_aborts_of_rooms_that_prefill_never_got_leave_room_for_the_next(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(backlog, "UNOPENED_MAX", 5)
    with Stage() as stage:
        for room in range(100, 121):
            target = stage.decode.admit(room, stage.address)
            target.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S)
            target.publish([0])
            until(lambda room=room: room in stage.prefill.rank.rooms, "the announcement")
            if room < 120:
                target.abort()
                over(target)
        source = stage.prefill.admit(120)
        source.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S)
        source.send([0], last=True)
        assert target.wait(timeout_s=LIMIT_S) == KVPoll.Success
        assert stage.prefill.health()["used_up"] == [] and len(stage.prefill.rank.rooms) == 5
        over(source, target)


@pytest.mark.parametrize("is_known", [False, True], ids=["before decode is known", "after"])
def test_a_decode_that_waits_for_memory_gets_the_cause_of_prefills_abort(is_known: bool) -> None:
    with ManualClock() as clock, Stage(numbers=SLOW_KEEP_ALIVES) as stage:
        source, target = stage.prefill.admit(7), stage.decode.admit(7, stage.address)
        target.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S)
        if is_known:
            clock.advance_until(
                lambda: stage.prefill.rank.decodes.waiters, "decode's first keep-alive"
            )
        source.abort("client_left")
        clock.advance_until(lambda: target.failure)
        assert (target.poll(), target.failure) == (KVPoll.Failed, "client_left")
        over(source, target)
