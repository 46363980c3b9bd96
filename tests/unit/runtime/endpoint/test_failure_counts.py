"""Every failed request is logged with its room and counted under its true cause."""

from dataclasses import replace

import pytest
from support.endpoint_stage import LAYOUT, LIMIT_S, Stage, over
from support.waiting import until

from kvpoll.runtime import KVPoll


def counted(endpoint):
    [family] = [each for each in endpoint.metrics.collect() if each.name == "kvpoll_transfers"]
    return {each.labels["cause"]: each.value for each in family.samples if each.value}


@pytest.mark.parametrize(
    ("sent", "cause"),
    [
        (b"mine+more", "ok"),
        (b"other", "prefill has computed another prompt"),
        (b"", "prefill has computed another prompt"),
    ],
)
def test_a_cache_of_another_prompt_never_shows_success(sent, cause, caplog):
    with Stage(layout=replace(LAYOUT, row_bytes=128), monitored=True) as stage:
        polls = []
        source, target = stage.admit(77, on_poll=lambda _, poll: polls.append(poll))
        target.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S)
        target.publish([0], expect=b"mine")
        source.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S)
        source.send([0], last=True, payload=sent)
        target.wait(timeout_s=LIMIT_S)
        over(source, target)
        assert (KVPoll.Success in polls) == (cause == "ok")
        assert counted(stage.decode) == {cause: 1}
        assert (f"room=77 attempt=0 rid=77/0 cause={cause}" in caplog.text) == (cause != "ok")
        assert stage.decode.violations == []
        stage.served()


@pytest.mark.parametrize(
    ("given", "label"),
    [("declined", "declined"), ("client_left", "client_left"), ("Request 17 is gone", "aborted")],
)
def test_the_side_that_aborts_counts_the_cause_that_it_gave(given, label):
    with Stage() as stage:
        source, target = stage.ready()
        target.abort(given)
        source.wait(timeout_s=LIMIT_S)
        over(source, target)
        assert counted(stage.decode) == {label: 1}


def test_a_transfer_that_cannot_begin_is_logged_and_counted(caplog):
    with Stage() as stage:
        stage.decode.decline(4, "no address")
        stage.decode.admit(5, "no address")
        stage.decode.admit(0, stage.address)
        until(
            lambda: counted(stage.decode) == {"bad_address": 1, "bad_room": 1}, "both being counted"
        )
        assert "room=5 attempt=0 rid=5/0 cause=bad_address" in caplog.text
