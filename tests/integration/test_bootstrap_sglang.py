"""SGLang 0.5.23's clients work with our bootstrap server, and our client with SGLang's server."""

from __future__ import annotations

import json
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import requests
from support import processes
from support.bootstrap_stage import Client

from kvpoll.runtime import DecodeEndpoint, KVPoll, Layout, PrefillEndpoint, Settings
from kvpoll.runtime.bootstrap.client import Reply
from kvpoll.runtime.bootstrap.rows import Coordinate, Endpoint, RankInfo, Topology
from kvpoll.runtime.bootstrap.server import BootstrapServer
from kvpoll.spec.protocol import load
from kvpoll.spec.source import BadInput

HERE = Path(__file__).parent
SCRIPTS = HERE / "sglang_bootstrap"
LIMIT_S = 120.0
PROTOCOL = load()

pytestmark = pytest.mark.engines


def environment() -> dict[str, str]:
    """Return an environment in which the scripts find each other and ``support.engine_on_cpu``."""
    path = os.pathsep.join((str(SCRIPTS), str(HERE.parent)))
    return {**os.environ, "PYTHONPATH": path, "PYTHONDONTWRITEBYTECODE": "1"}


@pytest.fixture(scope="module")
def real_servers() -> Iterator[dict[str, int]]:
    """Ports of SGLang's own servers, one for each test below, in a process of their own."""
    names = ("client", "dp_ranks", "epochs", "reference", "sglang-0.5.23", "endpoints")
    with processes.Process(
        processes.python(SCRIPTS / "real_server.py", len(names)), env=environment()
    ) as process:
        ports = json.loads(process.read_until(lambda line: line.startswith("[")))
        yield dict(zip(names, ports, strict=True))


def ours(profile: str = "reference") -> BootstrapServer:
    return BootstrapServer(PROTOCOL, PROTOCOL.profile(profile), port=0, is_open=True)


def rank(tp: int, **fields: Any) -> RankInfo:
    given: dict[str, Any] = {
        "attn_tp_size": 2,
        "attn_tp_rank": tp,
        "page_size": 16,
        "kv_cache_dtype": "bfloat16",
    }
    return RankInfo(**{"rank_ip": "127.0.0.1", "rank_port": 30000 + tp, **given, **fields})


@pytest.fixture(scope="module")
def seen() -> Any:
    """What SGLang's classes saw of our servers."""
    with ours() as first, ours() as second:
        done = processes.run(
            processes.python(SCRIPTS / "real_clients.py", first.port, second.port),
            env=environment(),
        )
    return json.loads(done.stdout.splitlines()[-1])


def test_sglangs_decode_learns_the_topology_from_our_server(seen: Any) -> None:
    """This covers every field that it received, and the mapping that it computed from them."""
    info = seen["info"]
    assert info.pop("prefill_http_port") > 0
    assert info == {
        "attn_tp_size": 1,
        "attn_cp_size": 1,
        "dp_size": 1,
        "pp_size": 1,
        "page_size": 1,
        "kv_cache_dtype": "uint8",
        "follow_bootstrap_room": info["follow_bootstrap_room"],
        "enable_dsa_cache_layer_split": False,
        "dsv41_spec_layout": None,
        "kv_layout": None,
        "decode_allocation_policy": "early",
        "enable_kv_cache_sharding": False,
        "target_tp_rank": 0,
        "target_tp_ranks": [0],
        "target_cp_ranks": [0],
        "target_pp_ranks": [0],
        "required_dst_info_num": 1,
        "required_prefill_response_num": 1,
    }


def test_a_request_of_sglang_succeeds_through_our_server(seen: Any) -> None:
    endpoint = {"rank_ip": "127.0.0.1", "rank_port": True, "pp_rank": 0, "is_dummy": False}
    assert seen["request"] == {
        "prefill": "Success",
        "decode": "Success",
        "moved": True,
        "endpoints": [endpoint],
    }


def test_sglangs_dp_ranks_go_through_our_server(seen: Any) -> None:
    assert seen["dp_ranks"] == {"41": 5}


def test_sglangs_retry_does_not_make_our_server_ready(seen: Any) -> None:
    """The same ranks make SGLang's own server ready one registration too early (candidate C1)."""
    assert seen["two"] == {
        "ready": [False, False, False, True],
        "poll": "WaitingForInput",
        "contacted": 2,
    }


def test_a_prefill_at_sglangs_server_is_refused(real_servers: dict[str, int]) -> None:
    """That server drops the epoch, so this is the only one with which decode would find a rank."""
    address = f"127.0.0.1:{real_servers['endpoints']}"
    layout = Layout((0, 1, 2), 4, 16, 1, 8, weights="test")
    with (
        PrefillEndpoint(Settings(layout, bootstrap=address, epoch=0)) as prefill,
        DecodeEndpoint(Settings(layout)) as decode,
    ):
        prefill.wait_registered(LIMIT_S)
        with pytest.raises(BadInput, match="register prefill at `kvpoll serve`"):
            decode.check(address)
        transfer = decode.admit(5, address)
        assert transfer.wait(timeout_s=LIMIT_S) == KVPoll.Failed
        assert "register prefill at `kvpoll serve`" in transfer.failure


ONLY_LOGGED = "its answer is in this rank's log"
"""The client passes on only the errors of kvpoll's own server."""


def client_of(port: int) -> Client:
    return Client(f"127.0.0.1:{port}", PROTOCOL.profile("reference"))


def register_both_ranks(client: Client) -> None:
    first = rank(0, process_epoch=3, rank_name="P0/tp0", prefill_http_port=30080)
    assert client.register(first) == Reply(200, None)
    assert client.register(rank(1, process_epoch=3)) == Reply(200, None)


def test_our_client_registers_and_finds_ranks_at_sglangs_server(
    real_servers: dict[str, int],
) -> None:
    """Its replies have no epoch, neither the server's nor a rank's."""
    client = client_of(real_servers["client"])
    assert client.health() == Reply(200, None)
    assert client.topology() == Reply(503, ONLY_LOGGED)

    register_both_ranks(client)
    topology = Topology(2, 1, 1, 1, 16, "bfloat16", True, prefill_http_port=30080)
    assert client.topology() == Reply(200, topology)
    assert client.endpoint(0, 0, 1, 0) == Reply(200, Endpoint("127.0.0.1", 30001))
    assert client.endpoint(0, 0, 2, 0) == Reply(404, ONLY_LOGGED)


def test_sglangs_server_stores_a_dp_rank_by_room_alone(real_servers: dict[str, int]) -> None:
    client = client_of(real_servers["dp_ranks"])
    register_both_ranks(client)
    assert client.register_dp_rank((7, 0), 1) == Reply(200, None)
    assert client.query_dp_ranks([(7, 0), (8, 0)]) == Reply(200, {7: 1})


def test_sglangs_server_cannot_unregister_a_rank_and_lets_an_older_epoch_replace_it(
    real_servers: dict[str, int],
) -> None:
    client = client_of(real_servers["epochs"])
    register_both_ranks(client)
    assert client.unregister(Coordinate(0, 0, 1, 0), 3) == Reply(405, ONLY_LOGGED)
    assert client.register(rank(1, process_epoch=2, rank_port=31001)).status == 200
    assert client.endpoint(0, 0, 1, 0) == Reply(200, Endpoint("127.0.0.1", 31001))


PLACE = {"prefill_dp_rank": 0, "prefill_cp_rank": 0, "target_tp_rank": 0, "target_pp_rank": 0}
ENGINE = dict.fromkeys(PLACE, -1)
CALLS: list[tuple[str, str, dict[str, Any]]] = [
    ("GET", "/health", {}),
    ("PUT", "/route", {"json": rank(0).as_json()}),
    ("PUT", "/route", {"json": rank(1).as_json()}),
    ("GET", "/route", {"params": ENGINE}),
    ("GET", "/route", {"params": PLACE}),
    ("GET", "/route", {"params": {**PLACE, "target_tp_rank": 1}}),
    ("GET", "/route", {"params": {**PLACE, "target_tp_rank": 2}}),
    ("GET", "/route", {"params": {**PLACE, "target_pp_rank": -1}}),
    ("GET", "/route", {"params": {"target_tp_rank": 0}}),
    ("POST", "/route", {}),
    ("HEAD", "/route", {}),
    ("PUT", "/route", {"json": rank(1, decode_allocation_policy="prefill_complete").as_json()}),
    ("PUT", "/route", {"json": rank(1, dsv41_spec_layout={"a": 1}).as_json()}),
    ("POST", "/register_dp_rank", {"json": {"bootstrap_room": 11, "dp_rank": 1}}),
    ("POST", "/register_dp_rank", {"json": {"bootstrap_room": 2**63 - 1, "dp_rank": 0}}),
    ("POST", "/query_dp_ranks", {"json": {"bootstrap_rooms": [11, 12, 2**63 - 1, 11]}}),
    ("POST", "/query_dp_ranks", {"json": {"bootstrap_rooms": []}}),
    ("GET", "/nowhere", {}),
]


def answers_of(port: int) -> list[tuple[int, Any]]:
    """Make all ``CALLS``. Returns their statuses, with the bodies of those that succeeded."""
    answers = [
        requests.request(method, f"http://127.0.0.1:{port}{path}", timeout=30, **options)
        for method, path, options in CALLS
    ]
    return [(each.status_code, _body(each) if each.ok else None) for each in answers]


def _body(answer: requests.Response) -> Any:
    if answer.headers["Content-Type"].startswith("application/json"):
        return answer.json()
    return answer.text


@pytest.mark.parametrize("profile", ["reference", "sglang-0.5.23"])
def test_both_servers_answer_the_same_calls_with_the_same_bodies(
    real_servers: dict[str, int], profile: str
) -> None:
    theirs = answers_of(real_servers[profile])
    with ours(profile) as target:
        assert answers_of(target.port) == theirs
    assert [status for status, _ in theirs].count(200) == 10
