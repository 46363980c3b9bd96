"""Endpoints run a defect file, and refuse a peer that runs another."""

import pytest
from support.changes import LEASE, QUIET, RECEIPT
from support.endpoint_stage import LIMIT_S, Stage, over

from kvpoll.runtime import KVPoll


def outcome_on(stage):
    source, target = stage.ready()
    source.send((0, 1), last=True, first_token=1, prompt_tokens=8)
    outcome = target.wait(timeout_s=LIMIT_S)
    over(source, target)
    return outcome


def test_endpoints_serve_with_all_examples():
    with Stage(defects=[LEASE, QUIET, RECEIPT], numbers={"repeat_s": 600}) as stage:
        assert outcome_on(stage) == KVPoll.Success


def test_a_declared_timer_fails_a_request_with_its_declared_cause():
    with Stage(defects=[LEASE], numbers={"lease_s": 0.05, "heartbeat_s": 600}) as stage:
        source, target = stage.admit()
        assert source.wait(timeout_s=LIMIT_S) == KVPoll.Failed
        assert source.failure == "lease_expired"
        over(source, target)


def test_the_name_and_the_durations_of_a_change_need_not_match(tmp_path):
    copy = tmp_path / "other.toml"
    copy.write_text(LEASE.read_text().replace("lasts_s = 30", "lasts_s = 600"))
    with Stage(prefill={"defects": [LEASE]}, decode={"defects": [copy]}) as stage:
        assert outcome_on(stage) == KVPoll.Success


@pytest.mark.parametrize(
    ("on_prefill", "on_decode"), [([LEASE], []), ([], [LEASE]), ([LEASE], [QUIET])]
)
def test_ranks_with_different_changes_refuse_each_other(on_prefill, on_decode):
    with Stage(prefill={"defects": on_prefill}, decode={"defects": on_decode}) as stage:
        _, target = stage.admit()
        if target.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S) != KVPoll.Failed:
            target.publish((0, 1))
        assert target.wait(timeout_s=LIMIT_S) == KVPoll.Failed
        assert target.failure.startswith("wrong_version: the rows or declared words differ")
