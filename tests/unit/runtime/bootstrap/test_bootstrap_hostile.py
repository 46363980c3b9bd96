"""What strangers send to the bootstrap server: every mistake is a 4xx with its reason, and changes
nothing.
"""

from __future__ import annotations

import json
import socket
import time
from collections.abc import Iterator
from contextlib import closing
from http.client import HTTPConnection
from typing import Any

import pytest
import requests
from hypothesis import given, settings
from hypothesis import strategies as st
from support.bootstrap_stage import HURRIED, WAIT_S, ask, put, rank, server

from kvpoll.runtime.bootstrap.server import BootstrapServer, Limits

LIMITS = Limits(ranks=64, dp_entries=100, body_bytes=4096)
JSON = {"Content-Type": "application/json"}
GOOD = rank(0).as_json()
ROOM = {"bootstrap_room": 1, "dp_rank": 0}


@pytest.fixture(scope="module")
def target() -> Iterator[BootstrapServer]:
    """A server with one rank of two and one room on file."""
    with server(limits=LIMITS) as made:
        put(made, rank(0))
        ask(made, "POST", "/register_dp_rank", json=ROOM)
        yield made


def state(target: BootstrapServer) -> Any:
    """Everything that the server shows, but for the counters of what it was asked."""
    place = "/route?prefill_dp_rank={0}&prefill_cp_rank={0}&target_pp_rank={0}&target_tp_rank={1}"
    questions = [
        ("GET", "/metrics", None),
        ("POST", "/query_dp_ranks", json.dumps({"bootstrap_rooms": [0, 1, 2]})),
        ("GET", place.format(-1, -1), None),
        ("GET", place.format(0, 0), None),
        ("GET", place.format(0, 1), None),
        ("GET", "/ready", None),
    ]
    answers = []
    # Every test asks all this twice, so it uses one connection and the cheapest client.
    with closing(HTTPConnection(target.host, target.port, timeout=WAIT_S)) as connection:
        for method, path, body in questions:
            connection.request(method, path, body, JSON)
            answer = connection.getresponse()
            answers.append((answer.status, answer.read().decode()))
    (_, metrics), *others = answers
    shown = [
        line for line in metrics.splitlines() if "requests" not in line and "refused" not in line
    ]
    return shown, others


def refused(target: BootstrapServer, method: str, path: str, **options: Any) -> requests.Response:
    """Send something bad: one line of JSON, and nothing has changed."""
    before = state(target)
    answer = ask(target, method, path, **options)
    assert 400 <= answer.status_code < 500, answer.text
    reason = answer.json()["error"]
    assert list(answer.json()) == ["error"] and reason and "\n" not in reason and len(reason) < 400
    assert state(target) == before
    return answer


def test_the_state_shows_the_rank_and_the_room(target: BootstrapServer) -> None:
    shown, answers = state(target)
    assert [status for status, _ in answers] == [200, 503, 503, 503, 503]
    assert json.loads(answers[0][1]) == {"1": 0}
    assert "kvpoll_bootstrap_ranks_registered 1.0" in shown


def without(name: str) -> dict[str, Any]:
    return {key: value for key, value in GOOD.items() if key != name}


REQUIRED = [
    "attn_tp_size", "attn_tp_rank", "attn_cp_size", "attn_cp_rank", "attn_dp_size", "attn_dp_rank", "pp_size",
    "pp_rank", "system_dp_size", "system_dp_rank", "rank_ip", "rank_port", "page_size", "kv_cache_dtype",
]  # fmt: skip


@pytest.mark.parametrize("name", REQUIRED)
def test_a_missing_field_is_named(target: BootstrapServer, name: str) -> None:
    answer = refused(target, "PUT", "/route", json=without(name))
    assert answer.status_code == 400 and f"`{name}`" in answer.json()["error"]


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("attn_tp_size", True), ("attn_tp_size", 2.5), ("attn_tp_size", "2"), ("attn_tp_size", None),
        ("attn_tp_size", 0), ("attn_tp_size", 10**300), ("attn_tp_size", [2]),
        ("attn_tp_rank", 2), ("attn_tp_rank", -1), ("attn_tp_rank", True), ("pp_rank", 1), ("attn_dp_rank", 1),
        ("rank_ip", ""), ("rank_ip", 7), ("rank_ip", None), ("rank_ip", "a b"), ("rank_ip", "h\r\nX: y"),
        ("rank_ip", "x" * 256), ("rank_ip", "\u00fc"), ("rank_port", 0), ("rank_port", 65536), ("rank_port", "30000"),
        ("page_size", 0), ("page_size", None), ("page_size", 2**31), ("kv_cache_dtype", 16), ("kv_cache_dtype", ""),
        ("kv_cache_dtype", "x" * 129), ("kv_layout", {}), ("kv_layout", "\x00"), ("dsv41_spec_layout", []),
        ("dsv41_spec_layout", "x"), ("load_balance_method", 1), ("enable_kv_cache_sharding", 1),
        ("enable_dsa_cache_layer_split", "true"), ("prefill_http_port", -1), ("decode_allocation_policy", False),
        ("process_epoch", -1), ("process_epoch", 2**63), ("process_epoch", 1.5), ("process_epoch", False),
        ("rank_name", "a\nb"), ("node", ["a"]),
    ],
)  # fmt: skip
def test_a_wrong_value_is_named(target: BootstrapServer, name: str, value: Any) -> None:
    answer = refused(target, "PUT", "/route", json={**GOOD, name: value})
    assert answer.status_code == 400
    assert name in answer.json()["error"]


def test_sizes_that_multiply_to_too_much_are_refused(target: BootstrapServer) -> None:
    answer = refused(target, "PUT", "/route", json={**GOOD, "attn_tp_size": 64, "pp_size": 64})
    assert answer.json()["error"] == "an engine of 4096 ranks; a server takes 64 at most"


@pytest.mark.parametrize("path", ["/route", "/register_dp_rank", "/query_dp_ranks"])
@pytest.mark.parametrize(
    ("body", "told"),
    [
        (b"", "truncated"),
        (b"{", "truncated"),
        (b"\xff\xfe{", "malformed"),
        (b"[]", "Expected `object`, got `array`"),
        (b"3", "Expected `object`, got `int`"),
        (b'{"page_size": NaN}', ""),
        (b'{"a": ' + b"[" * 2000, ""),
    ],
)
def test_what_is_no_json_object_is_refused(
    target: BootstrapServer, path: str, body: bytes, told: str
) -> None:
    answer = refused(target, "PUT" if path == "/route" else "POST", path, data=body, headers=JSON)
    assert answer.status_code == 400
    assert told in answer.json()["error"]


def test_a_large_body_is_refused_however_it_is_announced(target: BootstrapServer) -> None:
    body = json.dumps({**GOOD, "padding": "x" * 5000}).encode()
    pieces = [body[start : start + 1000] for start in range(0, len(body), 1000)]
    for data in (body, iter(pieces)):
        answer = refused(target, "PUT", "/route", data=data, headers=JSON)
        assert answer.status_code == 413


def test_a_compressed_body_is_not_unpacked(target: BootstrapServer) -> None:
    answer = refused(
        target,
        "PUT",
        "/route",
        data=b"\x1f\x8b" + b"\x00" * 50,
        headers={**JSON, "Content-Encoding": "gzip"},
    )
    assert answer.status_code == 400


@pytest.mark.parametrize(
    ("body", "told"),
    [
        ({"dp_rank": 0}, "bootstrap_room"),
        ({"bootstrap_room": 1}, "dp_rank"),
        ({**ROOM, "bootstrap_room": -1}, "bootstrap_room"),
        ({**ROOM, "bootstrap_room": 2**64}, "bootstrap_room"),
        ({**ROOM, "bootstrap_room": "1"}, "bootstrap_room"),
        ({**ROOM, "bootstrap_room": True}, "bootstrap_room"),
        ({**ROOM, "dp_rank": 65_536}, "dp_rank"),
        ({**ROOM, "dp_rank": None}, "dp_rank"),
        ({**ROOM, "attempt": -1}, "attempt"),
    ],
)
def test_a_wrong_room_is_named(target: BootstrapServer, body: Any, told: str) -> None:
    assert told in refused(target, "POST", "/register_dp_rank", json=body).json()["error"]


@pytest.mark.parametrize(
    ("body", "told"),
    [
        ({}, "bootstrap_rooms"),
        ({"bootstrap_rooms": 1}, "bootstrap_rooms"),
        ({"bootstrap_rooms": [1, "2"]}, "bootstrap_rooms"),
        ({"bootstrap_rooms": [2**64]}, "bootstrap_rooms"),
        ({"bootstrap_rooms": [1], "attempts": []}, "attempts has 0 numbers for 1"),
        ({"bootstrap_rooms": [1], "attempts": [None]}, "attempts"),
    ],
)
def test_a_wrong_query_is_named(target: BootstrapServer, body: Any, told: str) -> None:
    answer = refused(target, "POST", "/query_dp_ranks", json=body)
    assert answer.status_code == 400 and told in answer.json()["error"]


@pytest.mark.parametrize("method", ["GET", "DELETE"])
@pytest.mark.parametrize("text", ["", "x", "0x1", "1_0", " 1", "-2", "9" * 30, "\u0663"])
def test_a_wrong_place_is_named(target: BootstrapServer, method: str, text: str) -> None:
    names = ("prefill_dp_rank", "prefill_cp_rank", "target_tp_rank", "target_pp_rank")
    answer = refused(
        target, method, "/route", params={**dict.fromkeys(names, "0"), "target_tp_rank": text}
    )
    assert answer.status_code == 400
    assert "target_tp_rank" in answer.json()["error"]


def test_other_methods_and_paths_are_refused(target: BootstrapServer) -> None:
    pairs = [
        ("POST", "/route"),
        ("PATCH", "/route"),
        ("GET", "/register_dp_rank"),
        ("PUT", "/health"),
        ("GET", "/x"),
    ]
    found = [refused(target, method, path).status_code for method, path in pairs]
    assert found == [405, 405, 405, 405, 404]


def test_a_body_that_does_not_come_is_not_awaited() -> None:
    """A client that announces more than it sends keeps one connection, for as long as it would
    itself have waited.
    """
    with (
        server(HURRIED) as target,
        socket.create_connection((target.host, target.port), WAIT_S) as slow,
    ):
        lines = [
            "PUT /route HTTP/1.1",
            "Host: x",
            "Content-Type: application/json",
            "Content-Length: 100",
            "",
            "{",
        ]
        slow.sendall("\r\n".join(lines).encode())
        assert slow.recv(4096).startswith(b"HTTP/1.1 408")
        assert put(target, rank(0, 1)).status_code == 200


def test_what_is_no_http_does_no_harm(target: BootstrapServer) -> None:
    before = state(target)
    for sent in (
        b"\x00" * 100,
        b"GET",
        b"\x16\x03\x01\x02\x00",
        b"PUT /route HTTP/9.9\r\n\r\n",
        b"A" * 20000 + b"\r\n\r\n",
    ):
        with socket.create_connection((target.host, target.port), WAIT_S) as peer:
            peer.sendall(sent)
    time.sleep(0.05)
    assert state(target) == before


# -- garbage, drawn

SCALARS = (
    st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False) | st.text(max_size=20)
)
VALUES = st.recursive(
    SCALARS,
    lambda inner: (
        st.lists(inner, max_size=4) | st.dictionaries(st.text(max_size=8), inner, max_size=4)
    ),
    max_leaves=8,
)
FIELDS = st.sampled_from(
    [
        *GOOD,
        "process_epoch",
        "rank_name",
        "node",
        "bootstrap_room",
        "dp_rank",
        "attempt",
        "bootstrap_rooms",
        "attempts",
    ]
)
CHANGES = st.dictionaries(FIELDS, VALUES, min_size=1, max_size=3)
BODIES = (
    st.binary(max_size=200)
    | VALUES.map(lambda value: json.dumps(value).encode())
    | CHANGES.map(lambda changes: json.dumps({**GOOD, **changes}).encode())
    | CHANGES.map(lambda changes: json.dumps({**ROOM, "bootstrap_rooms": [1], **changes}).encode())
)
ROUTES = st.sampled_from(
    [
        ("PUT", "/route"),
        ("POST", "/register_dp_rank"),
        ("POST", "/query_dp_ranks"),
        ("DELETE", "/route"),
        ("GET", "/route"),
    ]
)
QUERIES = st.dictionaries(
    st.sampled_from(
        ["prefill_dp_rank", "prefill_cp_rank", "target_tp_rank", "target_pp_rank", "process_epoch"]
    ),
    st.text(st.characters(codec="utf-8"), max_size=6) | st.integers(-3, 3).map(str),
)


@settings(max_examples=150)
@given(asked=ROUTES, body=BODIES, query=QUERIES)
@pytest.mark.slow
def test_garbage_is_refused_and_changes_nothing(
    target: BootstrapServer, asked: tuple[str, str], body: bytes, query: dict[str, str]
) -> None:
    """Drawn bodies may happen to be valid; what is not accepted leaves the server as it was, and
    never a 5xx.
    """
    before = state(target)
    answer = ask(target, *asked, data=body, params=query, headers=JSON)
    assert (
        answer.status_code == 200
        or 400 <= answer.status_code < 500
        or (asked, answer.status_code) == (("GET", "/route"), 503)
    )
    if answer.status_code != 200:
        assert answer.json()["error"]
        assert state(target) == before
    assert ask(target, "GET", "/health").text == "OK"
