"""Every way to write a host or an address gives the same result, in the parser and between real
endpoints.
"""

import socket

import pytest
from support.endpoint_stage import LIMIT_S

from kvpoll.runtime import (
    BootstrapServer,
    DecodeEndpoint,
    KVPoll,
    Layout,
    PrefillEndpoint,
    Settings,
)
from kvpoll.runtime.system.addresses import parse_address, parse_host
from kvpoll.spec.protocol import load
from kvpoll.spec.source import BadInput

LAYOUT = Layout(layers=(0,), pages=4, page_tokens=4, heads=1, head_dim=8, rows=2, weights="test")


@pytest.mark.parametrize(
    ("plain", "forms"),
    [
        ("10.0.0.5:8998", [" 10.0.0.5:8998\n", "http://10.0.0.5:8998/", "tcp://10.0.0.5:08998"]),
        (
            "[fd00::5]:8998",
            ["fd00::5:8998", "HTTP://[FD00:0::5]:8998", "[fd00:0:0:0:0:0:0:5]:8998"],
        ),
        ("prefill-0.svc:1", ["http://Prefill-0.svc:1"]),
    ],
)
def test_all_forms_of_an_address_are_one(plain, forms):
    assert {str(parse_address(form)) for form in (plain, *forms)} == {plain}


@pytest.mark.parametrize(
    "text",
    [
        "",
        "host",
        "::1",
        "[::1]",
        "host:0",
        "host:65536",
        "https://host:1",
        "a b:1",
        "[host]:1",
        "u@host:1",
        "host:1/route",
    ],
)
def test_what_is_no_address_is_refused(text):
    with pytest.raises(BadInput, match="give HOST:PORT"):
        parse_address(text)


def test_a_host_with_a_port_is_refused():
    with pytest.raises(BadInput, match=r"advertise '10.0.0.5:80' .* without a port"):
        parse_host("10.0.0.5:80", "advertise")


def has_ipv6():
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError:
        return False
    return True


IPV6 = pytest.mark.skipif(not has_ipv6(), reason="no IPv6 loopback")


@pytest.mark.parametrize(
    ("host", "bootstrap"),
    [
        ("localhost", "http://localhost:{}"),
        ("http://127.0.0.1/", "http://127.0.0.1:{}/"),
        pytest.param("[::1]", "::1:{}", marks=IPV6),
        pytest.param("::1", "http://[::1]:{}", marks=IPV6),
    ],
)
def test_a_request_is_served_whatever_the_form(host, bootstrap):
    with BootstrapServer(load(), load().profile("reference"), host, 0) as server:
        address, given = (
            bootstrap.format(server.port),
            {"host": host, "advertise": host, "transport": "tcp"},
        )
        with (
            PrefillEndpoint(Settings(LAYOUT, address, **given)) as prefill,
            DecodeEndpoint(Settings(LAYOUT, skip_checks=["prompt"], **given)) as decode,
        ):
            prefill.wait_registered(LIMIT_S)
            source, target = prefill.admit(1), decode.admit(1, address)
            assert (
                target.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S) is KVPoll.WaitingForInput
            ), target.failure
            target.publish([2])
            source.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S)
            source.send([1], last=True)
            assert target.wait(timeout_s=LIMIT_S) is KVPoll.Success, target.failure
