"""Mistakes in a decode's set-up are named, and ``check`` fails where a request does."""

from concurrent.futures import Future
from contextlib import ExitStack
from dataclasses import replace

import pytest
from support.endpoint_stage import LAYOUT, LIMIT_S, SOON, Stage
from support.false_server import FalseServer

from kvpoll.runtime import (
    BadInput,
    BootstrapServer,
    DecodeEndpoint,
    KVPoll,
    PrefillEndpoint,
    Settings,
    Sizes,
)
from kvpoll.runtime.bootstrap import client


def with_weights(version):
    return replace(LAYOUT, weights=version)


@pytest.mark.parametrize(
    ("entry", "warning"),
    [
        ("10.0.0.256", "no IP address"),
        ("10.0.0.256:8998", "no IP address"),
        ("10.0.0.0.24", "no IP address"),
        ("10.0.0", "no IP address"),
        ("10.0.0.", "no IP address"),
        ("010.0.0.1", "no IP address"),
        ("10.0.0.x", "no IP address"),
        ("*.0.0.1", "no IP address"),
        ("10.0.0.1-9", "no IP address"),
        ("10.0.0.1-10.0.0.9", "no IP address"),
        ("10.0.0.0/2", "all of 0.0.0.0/2"),
        ("192.0.0.0/2", "all of 192.0.0.0/2"),
        ("10.1.2.0/16", "all of 10.1.0.0/16"),
        ("fd00::/6", "all of fc00::/6"),
        ("10.0.0.0", "only one host"),
        ("10.0.0.0:24", "only one host"),
        ("0.0.0.0:8998", "only one host"),
    ],
)
def test_a_likely_typo_gets_one_warning(entry, warning, caplog):
    DecodeEndpoint(Settings(LAYOUT, allowed_prefills=[entry])).close()
    [message] = caplog.messages
    assert repr(entry) in message
    assert warning in message


def test_sound_entries_get_no_warning(caplog):
    networks = ["10.0.0.0/8", "10.0.0.7/24", "10.0.1.0/32", "0.0.0.0/0", "fc00::/7", "fd00::7/64"]
    hosts = ["10.0.0.1", "[fd00::7]:8998", "prefill-0", "10-0-0-1.ns.pod", "*.svc", "0123456789ab"]
    DecodeEndpoint(Settings(LAYOUT, allowed_prefills=networks + hosts)).close()
    assert caplog.messages == []


@pytest.mark.parametrize(
    ("prefill", "decode", "text"),
    [
        ({"advertise": "localhost"}, {"allowed_prefills": ["127.0.0.0/8"]}, "add that name"),
        ({"host": "127.0.0.2"}, {"allowed_prefills": ["127.0.0.1"]}, "add the network"),
        ({}, {"layout": replace(LAYOUT, layers=(0, 1, 2))}, "no prefill rank has layer 2"),
        ({}, {"layout": replace(LAYOUT, heads=2 * LAYOUT.heads)}, "heads"),
        ({}, {"layout": replace(LAYOUT, head_dim=2 * LAYOUT.head_dim)}, "head"),
        ({"layout": with_weights("old")}, {"layout": with_weights("new")}, "weights"),
        ({"layout": with_weights("")}, {}, "prefill names none"),
        ({}, {"transport": "tcp", "options": {}}, "transport"),
        pytest.param(
            {}, {"secret": b"x" * 32}, "rejects this rank's secret", marks=pytest.mark.slow
        ),
    ],
    ids=[
        "name",
        "network",
        "layers",
        "heads",
        "head size",
        "weights",
        "no weights",
        "transport",
        "secret",
    ],
)
def test_check_names_what_a_request_fails_for(prefill, decode, text):
    with Stage(prefill=prefill, decode=decode, numbers=SOON) as stage:
        with pytest.raises(BadInput, match=text):
            stage.decode.check(stage.address)
        with stage.prefill.admit(1), stage.decode.admit(1, stage.address) as transfer:
            transfer.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S)
            transfer.publish([0])
            assert transfer.wait(timeout_s=LIMIT_S) is KVPoll.Failed
            assert text in transfer.failure


@pytest.mark.parametrize(
    "decode",
    [{"transport": "tcp"}, {"layout": replace(LAYOUT, pages=2 * LAYOUT.pages)}],
    ids=["tcp beside shm", "more pages"],
)
def test_check_accepts_a_difference_that_requests_survive(decode):
    with Stage(transport="shm", decode=decode) as stage:
        assert stage.decode.check(stage.address) is None
        stage.served()


@pytest.mark.parametrize("shape", [{"heads": 2}, {"heads": 1}, {"heads": 1, "kind": "mla"}])
def test_check_accepts_a_prefill_with_a_larger_tp_size(shape):
    whole = replace(LAYOUT, **shape)
    with BootstrapServer(port=0) as server, ExitStack() as stack:
        for tp in range(2):
            part = replace(whole, tp_rank=tp, tp_size=2)
            settings = Settings(part, bootstrap=server.address, sizes=Sizes(tp=2), tp=tp, epoch=1)
            prefill = stack.enter_context(PrefillEndpoint(settings))
            prefill.wait_registered(LIMIT_S)
        decode = stack.enter_context(DecodeEndpoint(Settings(whole)))
        assert decode.check(server.address) is None


def test_check_refuses_another_wire_version():
    with (
        Stage() as stage,
        FalseServer(stage.server, lambda place: {"wire_version": 99}) as false,
        pytest.raises(BadInput, match="version 99"),
    ):
        stage.decode.check(false.address)


@pytest.mark.slow
@pytest.mark.parametrize("side", ["prefill", "decode"])
def test_check_fails_if_either_side_advertises_a_wrong_host(side):
    with (
        Stage(**{side: {"advertise": "127.0.0.2"}}, numbers={"http_timeout_s": 2}) as stage,
        pytest.raises(BadInput, match=r"does not answer .* advertise"),
    ):
        stage.decode.check(stage.address)


def test_check_leaves_a_healthy_pair_alone_also_in_a_callback(caplog):
    with Stage(prefill={"advertise": "localhost"}) as stage:
        for _ in range(2):
            stage.decode.check(stage.address)
            stage.served()
        checked = Future()
        stage.decode.do(lambda: checked.set_result(stage.decode.check(stage.address)))
        assert checked.result(LIMIT_S) is None
        assert caplog.messages == []


@pytest.mark.parametrize("token", [None, "wrong"])
def test_only_a_wrong_token_at_a_listed_server_gets_a_warning(token, caplog, monkeypatch):
    monkeypatch.setattr(client, "_logged_s", {})
    shared = {"sizes": Sizes(dp=2), "epoch": 1, "follows_room": False}
    with BootstrapServer(port=0) as server, ExitStack() as stack:
        for dp in range(2):
            settings = Settings(LAYOUT, bootstrap=server.address, dp=dp, **shared)
            prefill = stack.enter_context(PrefillEndpoint(settings))
            prefill.wait_registered(LIMIT_S)
        settings = Settings(LAYOUT, token=token, allowed_prefills=[server.address])
        decode = stack.enter_context(DecodeEndpoint(settings))
        decode.check(server.address)
        with prefill.admit(3), decode.admit(3, server.address) as transfer:
            poll = transfer.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S)
            assert poll is KVPoll.WaitingForInput
    assert ("give decode the server's token" in caplog.text) == (token == "wrong")
    assert "allowed_prefills" not in caplog.text
