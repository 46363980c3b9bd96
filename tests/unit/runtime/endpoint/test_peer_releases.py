"""A peer is refused or served by the release that it registers or reports."""

import pytest
from support.endpoint_stage import LIMIT_S, Stage, over
from support.waiting import until

from kvpoll.runtime import KVPoll
from kvpoll.runtime.control import messages as wire
from kvpoll.runtime.hosting import probes, releases
from kvpoll.spec import RELEASE


def claim(monkeypatch, release, features=None):
    """Make both sides report this release, and prefill register it or these features."""
    hello = wire.as_command(wire.Hello(release))
    monkeypatch.setattr(wire, "HELLO", hello)
    monkeypatch.setattr(wire, "FEATURES", (wire.RUNS + release,) if features is None else features)


@pytest.mark.parametrize("release", ["0.10.0", "0.10.3", "0.12.0rc1", "0.100.0", "1.0.0", "next"])
def test_the_previous_and_any_newer_release_is_served(monkeypatch, release):
    claim(monkeypatch, release)
    with Stage() as stage:
        stage.served()
        assert stage.prefill.health()["peer_versions"] == {"D": release}


@pytest.mark.parametrize(
    ("features", "release", "remedy"),
    [
        (None, "0.9.3", "upgrade prefill"),
        (("checks_fit",), "0.9 or older", "upgrade prefill"),
        ((), "0.9 or older", "upgrade prefill and its bootstrap server"),
    ],
)
@pytest.mark.parametrize("transport", ["tcp", "shm"])
def test_an_older_prefill_never_gets_pages(monkeypatch, sent, transport, features, release, remedy):
    claim(monkeypatch, "0.9.3", features)
    with Stage(transport=transport) as stage:
        for _ in range(2):
            source, target = stage.admit()
            target.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S)
            target.publish([1, 2], expect=b"prompt")
            for each in (source, target):
                assert each.wait(timeout_s=LIMIT_S) is KVPoll.Failed
                assert each.failure.startswith(f"wrong_version: prefill runs kvpoll {release},")
                assert each.failure.endswith(remedy)
            over(source, target)
    # It could not read a numbered abort.
    assert not any(isinstance(each, wire.Metadata | wire.NumberedAbort) for each in sent)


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


def test_a_decode_that_was_refused_for_its_silence_is_served_once_it_reports(monkeypatch):
    hello = wire.HELLO
    monkeypatch.setattr(wire, "HELLO", wire.Ping(0))
    monkeypatch.setattr(releases, "ASK_AGAIN_S", 0.001)
    monkeypatch.setattr(probes.Probes, "answer", lambda *given: None)
    with Stage() as stage:
        source, target = stage.admit()
        target.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S)
        target.publish([1, 2], expect=b"prompt")
        assert target.wait(timeout_s=LIMIT_S) is KVPoll.Failed
        assert "decode runs kvpoll 0.1.0 or older" in target.failure
        over(source, target)

        host = stage.decode.host
        (peer,) = host.peer_watch.watched
        host.loop.post(host.plane.send, peer.address, peer.own_name, None, hello)
        until(lambda: stage.prefill.health()["peer_versions"] == {"D": RELEASE}, "Hello")
        stage.served()
