"""What an engine and its log see of a transfer."""

import logging
import threading

import pytest
from support.endpoint_stage import LIMIT_S, Stage
from support.waiting import until

from kvpoll.runtime import KVPoll


def test_a_declined_request_is_not_logged_as_a_warning(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, "kvpoll.runtime")

    def levels(room: int) -> list[str]:
        records = [(each.levelname, getattr(each, "kvpoll", {})) for each in caplog.records]
        return [
            level
            for level, fields in records
            if (fields.get("event"), fields.get("room")) == ("failed", room)
        ]

    with Stage() as stage:
        source = stage.prefill.admit(100)
        stage.decode.decline(100, stage.address)
        assert (source.wait(timeout_s=LIMIT_S), source.failure) == (KVPoll.Failed, "declined")
        stage.ready(room=101)[1].abort()
        until(lambda: len(levels(100)) == len(levels(101)) == 2, "both sides log both requests")
    assert (levels(100), levels(101)) == (["INFO"] * 2, ["WARNING"] * 2)


def test_wanted_is_not_visible_before_send_is_allowed(monkeypatch: pytest.MonkeyPatch) -> None:
    """The endpoint's thread is held between preparing the poll and publishing it."""
    prepared, may_go_on = threading.Event(), threading.Event()
    with Stage() as stage:
        monkeypatch.setattr(
            stage.prefill.metrics, "moved", lambda *about: (prepared.set(), may_go_on.wait(LIMIT_S))
        )
        source, target = stage.admit()
        assert target.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S) == KVPoll.WaitingForInput
        target.publish([0, 1])
        assert prepared.wait(LIMIT_S)
        seen = source.poll(), source.wanted
        may_go_on.set()
        assert seen == (KVPoll.Bootstrapping, None)
        until(lambda: source.wanted is not None, "wanted is set")
        assert source.wanted == 2 and source.send([0, 1], last=True)
        assert target.wait(timeout_s=LIMIT_S) == KVPoll.Success
