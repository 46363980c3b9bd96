"""A peer is refused or served by the release that it registers or reports."""

import pytest
from support.endpoint_stage import LIMIT_S, Stage, over
from support.waiting import until

from kvpoll.runtime import KVPoll
from kvpoll.runtime.control import messages as wire
from kvpoll.runtime.hosting import probes, releases


def claim(monkeypatch, release, is_registered=True, has_receipts=True):
    """Make both sides report this release."""
    hello = wire.as_command(wire.Hello(release))
    monkeypatch.setattr(wire, "HELLO", hello)
    monkeypatch.setattr(probes, "HELLO", hello)
    features = [wire.RUNS + release] if is_registered else []
    if has_receipts and not release.startswith(("0.8.", "0.9.")):
        features.append(wire.GIVES_RECEIPTS)
    monkeypatch.setattr(wire, "FEATURES", tuple(features))


@pytest.mark.parametrize("is_registered", [True, False])
@pytest.mark.parametrize("release", ["0.9.0", "0.9.3", "0.11.0rc1", "0.100.0", "1.0.0", "next"])
def test_the_previous_and_any_newer_release_is_served(monkeypatch, release, is_registered):
    claim(monkeypatch, release, is_registered)
    with Stage() as stage:
        stage.served()
        assert stage.prefill.health()["peer_versions"] == {"D": release}


@pytest.mark.parametrize("is_registered", [True, False])
@pytest.mark.parametrize("transport", ["tcp", "shm"])
def test_an_older_prefill_never_gets_pages(monkeypatch, sent, transport, is_registered):
    claim(monkeypatch, "0.8.9", is_registered)
    with Stage(transport=transport) as stage:
        for _ in range(2):
            source, target = stage.admit()
            target.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S)
            target.publish([1, 2], expect=b"prompt")
            for each in (source, target):
                assert each.wait(timeout_s=LIMIT_S) is KVPoll.Failed
                assert each.failure.startswith("wrong_version: prefill runs kvpoll 0.8.9")
            over(source, target)
    assert not any(isinstance(each, wire.Metadata) for each in sent)


def test_only_the_previous_release_is_served_without_receipts(monkeypatch, sent):
    """The earliest bootstrap servers dropped the features that a rank registers."""
    claim(monkeypatch, "0.10.0", is_registered=False, has_receipts=False)
    with Stage() as stage:
        source, target = stage.admit()
        target.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S)
        target.publish([1, 2], expect=b"prompt")
        assert target.wait(timeout_s=LIMIT_S) is KVPoll.Failed
        assert target.failure.endswith("does not list its receipts; upgrade that server")
        over(source, target)
    assert not any(isinstance(each, wire.Metadata) for each in sent)


def test_peers_of_this_release_are_not_asked(sent):
    with Stage(transport="tcp") as stage:
        stage.served()
    assert releases.QUESTION not in sent


def test_a_release_that_prefill_has_forgotten_is_asked_for(sent):
    with Stage(transport="tcp") as stage:
        stage.served()
        stage.prefill.host.releases._known.clear()
        stage.served()
    assert releases.QUESTION in sent


def test_a_peer_that_was_refused_for_its_silence_is_served_once_it_reports(monkeypatch):
    claim(monkeypatch, "0.9.0", is_registered=False)
    monkeypatch.setattr(releases, "ASK_AGAIN_S", 0.001)
    monkeypatch.setattr(probes.Probes, "answer", lambda *given: None)
    with Stage() as stage:
        source, target = stage.admit()
        target.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S)
        target.publish([1, 2], expect=b"prompt")
        assert target.wait(timeout_s=LIMIT_S) is KVPoll.Failed
        assert "0.1.0 or older" in target.failure
        over(source, target)

        # Decode's abort has made prefill send its Hello.
        until(lambda: stage.decode.health()["peer_versions"] == {stage.address: "0.9.0"}, "Hello")
        stage.served()
