"""One URL says whether all ranks of a server can serve, and another whether the server needs a
restart.
"""

from __future__ import annotations

from contextlib import ExitStack, closing
from dataclasses import replace
from typing import Any

import pytest
import requests
from support.endpoint_stage import LAYOUT, LIMIT_S, PROTOCOL, REFERENCE, SOON, Stage
from support.manual_clock import ManualClock
from support.waiting import until

from kvpoll.engines import options, readiness
from kvpoll.harness.workers.ports import free_port
from kvpoll.runtime import BootstrapServer, DecodeEndpoint, KVPoll, KVPool, PrefillEndpoint
from kvpoll.runtime.operations.readiness import (
    FATAL_S,
    SILENCE_S,
    Board,
    Reporter,
    fault_of,
    problem_of,
)
from kvpoll.runtime.system import threads
from kvpoll.runtime.system.addresses import Address
from kvpoll.spec.source import BadInput
from kvpoll.statemachine.mapping import Sizes


@pytest.fixture(autouse=True)
def frequent_reports(monkeypatch: pytest.MonkeyPatch) -> None:
    """The reporter's thread pauses on wall time."""
    monkeypatch.setattr("kvpoll.runtime.operations.readiness.REPORT_S", 0.05)
    monkeypatch.setattr("kvpoll.runtime.operations.readiness.SICK_REPORT_S", 0.05)


def probe(port: int, route: str = "ready") -> tuple[int, dict[str, str]]:
    answer = requests.get(f"http://127.0.0.1:{port}/{route}", timeout=LIMIT_S)
    return answer.status_code, answer.json()["problems"]


def pool(tp: int) -> KVPool:
    return KVPool.on_host(replace(LAYOUT, tp_rank=tp, tp_size=2))


def test_a_prefill_is_ready_only_while_all_its_ranks_are_registered() -> None:
    port, server_port = free_port(), free_port()
    numbers = SOON | {"register_backoff_max_s": 0.2, "register_slow_retry_s": 0.2}
    given, place = (
        {"ready_port": port, "numbers": numbers, "transport": "tcp"},
        options.Place(Sizes(tp=2), epoch=5),
    )
    with ExitStack() as stack:

        def start(tp: int) -> Reporter:
            settings = options.settings(given, pool(tp), f"127.0.0.1:{server_port}", place=place)
            endpoint = stack.enter_context(PrefillEndpoint(settings))
            reporter = readiness.report(
                [endpoint], given, place, Address(readiness.board_host(given), port)
            )
            return stack.enter_context(closing(reporter))

        start(0)
        stack.enter_context(closing(readiness.open_board(given)))
        until(lambda: len(probe(port)[1]) == 2, "the first report")
        status, problems = probe(port)
        assert (status, problems["rank 1"]) == (
            503,
            "has not reported yet",
        ) and "registering" in problems["rank 0"]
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
        assert (problem_of(stage.decode.health()), problem_of(stage.prefill.health())[:6]) == (
            "",
            "closed",
        )


def test_a_silent_rank_is_not_ready_and_reports_need_the_token() -> None:
    now_s = [0.0]
    with closing(Board(Address("127.0.0.1", 0), "sesame", lambda: now_s[0])) as board:

        def post(token: str = "sesame", **report: Any) -> int:
            url, shown = (
                f"http://127.0.0.1:{board.port}/report",
                {"Authorization": f"Bearer {token.encode().hex()}"},
            )
            body = {"rank": 0, "ranks": 1, "problem": "", **report}
            return requests.post(url, json=body, headers=shown, timeout=LIMIT_S).status_code

        assert [post("other"), post(rank=1), post(ranks=2**40), post(problem=None)] == [
            401,
            400,
            400,
            400,
        ]
        assert probe(board.port) == (503, {"rank 0": "has not reported yet"})
        assert (post(), probe(board.port)) == (200, (200, {}))
        now_s[0] += SILENCE_S + 1
        assert probe(board.port) == (503, {"rank 0": "has not reported for 11 s"})
        with pytest.raises(BadInput, match="ready_port: cannot listen"):
            readiness.open_board({"ready_port": board.port})


@pytest.mark.parametrize(
    ("state", "says"),
    [
        ("dead thread", "a thread of kvpoll"),
        ("no bootstrap server", "the bootstrap"),
        ("paused", ""),
    ],
)
def test_a_server_that_is_not_ready_is_live_unless_a_restart_would_cure_it(
    state: str, says: str
) -> None:
    with (
        Stage(numbers=SOON | {"engine_stall_s": 0.1, "heartbeat_max_failure": 2}) as stage,
        ExitStack() as stack,
    ):
        board = stack.enter_context(closing(Board(Address("127.0.0.1", 0), "t")))
        stage.prefill.wait_registered(LIMIT_S)
        stack.enter_context(
            closing(Reporter([stage.prefill], Address("127.0.0.1", board.port), "t", 0, 1))
        )
        until(lambda: probe(board.port)[0] == 200, "the first report")
        if state == "dead thread":
            threads.Thread("broken", lambda: 1 / 0, defects=stage.prefill.host.loop.defects).start()
        elif state == "paused":
            stage.prefill.progressed()
            held = stage.prefill.admit(1, computing=True)
            stack.callback(held.release)
        else:
            stage.server.close()
        until(lambda: probe(board.port)[0] == 503, "the rank not being ready")
        assert probe(board.port, "live") == (200, {}), "not before it has lasted"
        assert fault_of(stage.prefill.health()).startswith(says) and bool(
            fault_of(stage.prefill.health())
        ) == bool(says)


def test_only_a_fault_that_lasts_without_a_break_in_a_rank_that_was_ready_asks_for_a_restart() -> (
    None
):
    now_s = [0.0]
    with closing(Board(Address("127.0.0.1", 0), "t", lambda: now_s[0])) as board:

        def status_after(
            seconds: float, problem: str, fault: str = "", gap_s: float = SILENCE_S
        ) -> int:
            end_s, body = (
                now_s[0] + seconds,
                {"rank": 0, "ranks": 1, "problem": problem, "fault": fault},
            )
            while now_s[0] <= end_s:
                url, shown = (
                    f"http://127.0.0.1:{board.port}/report",
                    {"Authorization": f"Bearer {b't'.hex()}"},
                )
                requests.post(url, json=body, headers=shown, timeout=LIMIT_S).raise_for_status()
                now_s[0] += gap_s
            return probe(board.port, "live")[0]

        assert status_after(2 * FATAL_S, "registering", "no server") == 200, (
            "it has never been ready"
        )
        assert status_after(0, "") == status_after(2 * FATAL_S, "stalled") == 200
        assert status_after(2 * FATAL_S, "stuck", "stuck", gap_s=2 * SILENCE_S) == 200, (
            "its process was stopped"
        )
        assert status_after(FATAL_S - 1, "stuck", "stuck") == status_after(0, "") == 200
        assert status_after(FATAL_S, "stuck", "stuck") == 503
        assert probe(board.port, "live")[1] == {"rank 0": "stuck for 60 s"}
        assert status_after(0, "") == 200
        now_s[0] += 10 * FATAL_S
        assert (
            probe(board.port, "live")[0],
            probe(board.port)[0],
            probe(board.port, "health")[0],
        ) == (200, 503, 503)


def test_the_first_request_after_idling_finds_a_server_ready() -> None:
    """The status that was measured while the engine was idle is still the latest."""
    with (
        ManualClock() as clock,
        Stage(numbers={"engine_stall_s": 0.1, "heartbeat_interval_s": 3600}) as stage,
    ):
        stage.prefill.wait_registered(LIMIT_S)
        stage.prefill.progressed()
        clock.advance(0.2)
        stage.prefill.status()
        stage.prefill.progressed()
        transfer = stage.prefill.admit(1, computing=True)
        assert stage.prefill.health()["ok"]
        transfer.release()


def test_each_endpoint_of_a_server_has_its_own_fixed_ports() -> None:
    given = {"transport": "tcp", "port": 7100, "options": {"port": 7200}}
    places = [options.Place(Sizes(tp=2), 1, replica=at, replicas=2) for at in range(2)]
    found = [options.settings(given, pool(tp), place=place) for place in places for tp in range(2)]
    assert [(each.port, each.options["port"]) for each in found] == [
        (7100 + at, 7200 + at) for at in range(4)
    ]


@pytest.mark.parametrize(
    ("given", "says"),
    [
        ({"port": "7100"}, "port is '7100'; give a port number"),
        ({"health": "ready"}, 'give "liveness" or "readiness"'),
        ({"ready_port": 0}, "ready_port is 0"),
        ({"options": {"port": 70_000}}, "port in options is 70000"),
        ({"options": 7200}, "options is 7200"),
        (
            {"port": 7100, "options": {"port": 7101}},
            "need the ports 7100 to 7101, which reach port in options",
        ),
        ({"metrics_port": 9400, "ready_port": 9401}, "which reach ready_port"),
        ({"port": 65_535}, "which reach the last port"),
    ],
)
def test_ports_that_cannot_work_are_refused(given: dict[str, Any], says: str) -> None:
    with pytest.raises(BadInput, match=says):
        options.check(given, "here")
        DecodeEndpoint(
            options.settings(given, pool(0), place=options.Place(Sizes(tp=2), 1))
        ).close()
