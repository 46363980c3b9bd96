"""An advertised address that peers cannot reach is named, and a good one gets no warning."""

import socket
from types import SimpleNamespace

import pytest
from support.endpoint_stage import LAYOUT, LIMIT_S, SOON, Stage
from support.waiting import until

from kvpoll.engines import options
from kvpoll.runtime import Settings
from kvpoll.runtime.api.settings import resolved, warn_of_unreachable_address
from kvpoll.runtime.hosting import peer_watch
from kvpoll.runtime.system.addresses import Address


@pytest.mark.parametrize(
    ("host", "advertise", "warning"),
    [
        ("0.0.0.0", "127.0.0.1", "listens on 0.0.0.0 but advertises 127.0.0.1"),
        ("10.0.0.5", "localhost", "listens on 10.0.0.5 but advertises localhost"),
        ("127.0.0.1", "10.0.0.5", "advertises 10.0.0.5 but listens only on 127.0.0.1"),
        ("0.0.0.0", "10.0.0.5", None),
        ("127.0.0.1", "localhost", None),
        ("127.0.0.1", None, None),
    ],
)
def test_host_and_advertise_must_agree_on_loopback(caplog, host, advertise, warning):
    settings = Settings(LAYOUT, host=host, advertise=advertise, secret=b"s" * 32)
    warn_of_unreachable_address(resolved(settings))
    assert len(caplog.messages) == (warning is not None)
    assert (warning or "") in caplog.text


@pytest.mark.parametrize(
    ("host", "server", "warnings"),
    [
        ("0.0.0.0", "127.0.0.1", 1),
        ("10.0.0.5", "localhost", 1),
        ("0.0.0.0", "0.0.0.0", 0),
        (None, "127.0.0.1", 0),
    ],
)
def test_a_bootstrap_server_on_loopback_is_named_if_the_ranks_are_not(
    monkeypatch, caplog, host, server, warnings
):
    monkeypatch.setattr(options, "BootstrapServer", lambda *_: SimpleNamespace(start=int))
    options.start_bootstrap({"host": host}, Address(server, 0), "bootstrap")
    assert caplog.text.count(f"its bootstrap server only on {server}") == warnings


def test_a_prefill_that_never_answers_is_named_with_both_addresses(caplog):
    numbers = SOON | {"heartbeat_interval_s": 0.05}
    with socket.socket() as unused:
        unused.bind(("127.0.0.2", 0))
        port = unused.getsockname()[1]
        prefill = {"advertise": "127.0.0.2", "port": port}
        with Stage(transport="tcp", numbers=numbers, prefill=prefill) as stage:
            _, target = stage.admit()
            target.wait(timeout_s=LIMIT_S)
            until(lambda: "has never answered" in caplog.text, "the warning")
    assert f"it advertises tcp://127.0.0.2:{port} and this rank tcp://127.0.0.1:" in caplog.text


@pytest.mark.parametrize(
    ("own", "theirs", "advice"),
    [
        ("tcp://10.0.0.2:1", "tcp://127.0.0.1:2", "it advertises tcp://127.0.0.1:2, which only"),
        ("tcp://[::1]:1", "tcp://10.0.0.1:2", "this rank advertises tcp://[::1]:1, which only"),
    ],
)
def test_loopback_is_blamed_if_prefill_is_on_another_host(own, theirs, advice):
    assert advice in peer_watch._address_advice(own, theirs, server="10.0.0.1:8998")
