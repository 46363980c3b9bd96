"""One URL says whether all ranks of a server can serve."""

from __future__ import annotations

from contextlib import ExitStack, closing
from dataclasses import replace
from typing import Any

import pytest
import requests
from support.endpoint_stage import LAYOUT, LIMIT_S, PROTOCOL, REFERENCE, SOON, Stage, until

from kvpoll.engines import options, readiness
from kvpoll.runtime import BootstrapServer, DecodeEndpoint, KVPoll, KVPool, PrefillEndpoint
from kvpoll.runtime.observability.readiness import SILENCE_S, Board, Reporter, problem_of
from kvpoll.runtime.system.addresses import Address
from kvpoll.spec.source import BadInput
from kvpoll.staging.cluster.launcher import free_port
from kvpoll.statemachine.mapping import Sizes


def probe(port: int) -> tuple[int, dict[str, str]]:
    answer = requests.get(f"http://127.0.0.1:{port}/ready", timeout=LIMIT_S)
    return answer.status_code, answer.json()["problems"]


def pool(tp: int) -> KVPool:
    return KVPool.on_host(replace(LAYOUT, tp_rank=tp, tp_size=2))


def test_a_prefill_is_ready_only_while_all_its_ranks_are_registered() -> None:
    port, server_port = free_port(), free_port()
    numbers = SOON | {"register_backoff_max_s": 0.2, "register_slow_retry_s": 0.2}
    given, place = {"ready_port": port, "numbers": numbers, "transport": "tcp"}, options.Place(Sizes(tp=2), epoch=5)
    with ExitStack() as stack:

        def start(tp: int) -> Reporter:
            settings = options.settings(given, pool(tp), f"127.0.0.1:{server_port}", place=place)
            endpoint = stack.enter_context(PrefillEndpoint(settings))
            reporter = readiness.report([endpoint], given, place, Address(readiness.board_host(given), port))
            return stack.enter_context(closing(reporter))

        start(0)
        stack.enter_context(closing(readiness.open_board(given)))
        until(lambda: len(probe(port)[1]) == 2, "the first report")
        status, problems = probe(port)
        assert (status, problems["rank 1"]) == (503, "has not reported yet") and "registering" in problems["rank 0"]
        second = start(1)
        stack.enter_context(BootstrapServer(PROTOCOL, REFERENCE, port=server_port))
        until(lambda: probe(port) == (200, {}), "both ranks being registered")
        second.close()
        assert probe(port) == (503, {"rank 1": "closed"})


def test_a_lost_peer_leaves_a_server_ready() -> None:
    with Stage(numbers=SOON) as stage:
        _, target = stage.ready()
        stage.prefill.close()
        stage.server.close()
        assert target.wait(timeout_s=LIMIT_S) == KVPoll.Failed
        assert (problem_of(stage.decode.health()), problem_of(stage.prefill.health())[:6]) == ("", "closed")


def test_a_silent_rank_is_not_ready_and_reports_need_the_token() -> None:
    now_s = [0.0]
    with closing(Board(Address("127.0.0.1", 0), "sesame", lambda: now_s[0])) as board:

        def post(token: str = "sesame", **report: Any) -> int:
            url, shown = f"http://127.0.0.1:{board.port}/report", {"Authorization": f"Bearer {token.encode().hex()}"}
            body = {"rank": 0, "ranks": 1, "problem": "", **report}
            return requests.post(url, json=body, headers=shown, timeout=LIMIT_S).status_code

        assert [post("other"), post(rank=1), post(ranks=2**40), post(problem=None)] == [401, 400, 400, 400]
        assert probe(board.port) == (503, {"rank 0": "has not reported yet"})
        assert (post(), probe(board.port)) == (200, (200, {}))
        now_s[0] += SILENCE_S + 1
        assert probe(board.port) == (503, {"rank 0": "has not reported for 11 s"})
        with pytest.raises(BadInput, match="ready_port: cannot listen"):
            readiness.open_board({"ready_port": board.port})


def test_each_endpoint_of_a_server_has_its_own_fixed_ports() -> None:
    given = {"transport": "tcp", "port": 7100, "options": {"port": 7200}}
    places = [options.Place(Sizes(tp=2), 1, replica=at, replicas=2) for at in range(2)]
    found = [options.settings(given, pool(tp), place=place) for place in places for tp in range(2)]
    assert [(each.port, each.options["port"]) for each in found] == [(7100 + at, 7200 + at) for at in range(4)]


@pytest.mark.parametrize(
    ("given", "says"),
    [
        ({"port": "7100"}, "port is '7100'; give a port number"),
        ({"ready_port": 0}, "ready_port is 0"),
        ({"options": {"port": 70_000}}, "port in options is 70000"),
        ({"options": 7200}, "options is 7200"),
        ({"port": 7100, "options": {"port": 7101}}, "need the ports 7100 to 7101, which reach port in options"),
        ({"metrics_port": 9400, "ready_port": 9401}, "which reach ready_port"),
        ({"port": 65_535}, "which reach the last port"),
    ],
)
def test_ports_that_cannot_work_are_refused(given: dict[str, Any], says: str) -> None:
    with pytest.raises(BadInput, match=says):
        options.check(given, "here")
        DecodeEndpoint(options.settings(given, pool(0), place=options.Place(Sizes(tp=2), 1))).close()
