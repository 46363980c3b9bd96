"""A decode endpoint's health and metrics name a prefill with which every request fails."""

from support.endpoint_stage import LIMIT_S, Stage

from kvpoll.runtime import KVPoll
from kvpoll.runtime.api import metrics
from kvpoll.statemachine.decode import failing_peers


def fail_three(stage):
    for _ in range(3):
        source, target = stage.ready()
        source.abort("transfer_error")
        assert target.wait(timeout_s=LIMIT_S) == KVPoll.Failed
        source.release()
        target.release()
        assert target.wait_pages_reusable(LIMIT_S)
    stage.decode.status()


def gauge(stage):
    [found] = [each for each in stage.decode.metrics.own() if each.name == "kvpoll_peer_failures"]
    return found.values


def test_the_peer_is_named_while_the_rank_stays_ready_and_a_success_clears_it(monkeypatch):
    monkeypatch.setattr(failing_peers, "LASTS_S", 0.0)
    with Stage() as stage:
        assert stage.decode.health()["failing_peers"] == []
        fail_three(stage)
        health = stage.decode.health()
        peer = {"engine": stage.address, "failures": 3, "cause": "transfer_error"}
        assert (health["ok"], health["failing_peers"]) == (True, [peer])
        assert gauge(stage) == {stage.address: 3, "other": 0}
        assert stage.prefill.health()["failing_peers"] == []

        source, target = stage.ready()
        source.send((0, 1), last=True)
        assert target.wait(timeout_s=LIMIT_S) == KVPoll.Success
        stage.decode.status()
        assert stage.decode.health()["failing_peers"] == []
        assert gauge(stage) == {stage.address: 0, "other": 0}


def test_peers_beyond_the_limit_share_one_label(monkeypatch):
    monkeypatch.setattr(failing_peers, "LASTS_S", 0.0)
    monkeypatch.setattr(metrics, "PEERS_MAX", 0)
    with Stage() as stage:
        fail_three(stage)
        assert gauge(stage) == {"other": 3}
