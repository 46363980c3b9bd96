"""Real SGLang servers of several ranks: what their health checks show, their fixed ports, and
retraction with DP.

Prefill has two DP replicas, which share no process group. Decode has two TP ranks on two nodes.
"""

from __future__ import annotations

import signal
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from importlib.metadata import version
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import pytest

if find_spec("sglang") is None:
    pytest.skip("needs SGLang: make test-adapter ENGINE=sglang", allow_module_level=True)

import psutil
import requests
from engines.sglang.support.legs import ADMIN_KEY, administer, listening, traced
from engines.support.asking import answered, is_free
from support.waiting import until

from kvpoll.harness.servers.bootstrap import BootstrapControl
from kvpoll.harness.servers.server import Server, prompt, running
from kvpoll.harness.servers.sglang import SGLangPair
from kvpoll.runtime.operations.readiness import FATAL_S
from kvpoll.runtime.system.addresses import listen

ARGUMENTS = {
    "prefill": ["--dp-size", "2", "--load-balance-method", "total_requests"],
    "decode": ["--tp-size", "2", "--nnodes", "2", *ADMIN_KEY],
}


def free_ports(count: int) -> int:
    """The first of so many free ports, below those that the kernel hands out."""
    for first in range(7100, 9000, count):
        with suppress(OSError):
            for port in range(first, first + count):
                listen("127.0.0.1", port).close()
            return first
    raise AssertionError("no free ports")


class FixedPair(SGLangPair):
    """Each server has five ports from ``first``: two for control messages, two for KV, and
    ``ready_port``.

    Decode has the option that puts readiness on /health.
    """

    def start(self, name: str, *more: str) -> Any:
        if not hasattr(self, "first"):
            self.first = dict(
                zip(("prefill", "decode"), (lowest := free_ports(10), lowest + 5), strict=True)
            )
        first = self.first[name]
        self.options = {"port": first, "options": {"port": first + 2}, "ready_port": first + 4}
        self.options |= {"health": "readiness"} if name == "decode" else {}
        return super().start(name, *more)

    def probes(self, server: Server) -> list[requests.Response]:
        """The answers of the routes that report readiness."""
        routes = ("health", "health_generate", "ready") if server.name == "decode" else ("ready",)
        urls = [
            *(f"{server.url}/{each}" for each in routes),
            f"http://127.0.0.1:{self.first[server.name] + 4}/ready",
        ]
        return [requests.get(url, timeout=60) for url in urls]

    def statuses(self, server: Server) -> set[int]:
        return {each.status_code for each in self.probes(server)}

    def liveness_of_prefill(self) -> set[int]:
        urls = [f"{self.prefill.url}/health", f"{self.prefill.url}/health_generate"]
        urls.append(f"http://127.0.0.1:{self.first['prefill'] + 4}/live")
        return {requests.get(url, timeout=60).status_code for url in urls}


@pytest.fixture(scope="module")
def pair(model: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[FixedPair]:
    more = {
        "mistake": "engines.sglang.injected.controlled_bootstrap",
        "arguments": ARGUMENTS,
        "has_single": False,
    }
    with running(FixedPair(model, tmp_path_factory.mktemp("pair"), **more)) as found:
        assert len(answered(found, prompt(40), 4)) == 4
        yield found


def test_every_rank_listens_at_its_fixed_ports(pair: FixedPair) -> None:
    prefill, decode = pair.first["prefill"], pair.first["decode"]
    assert {prefill, prefill + 1, prefill + 4} <= listening(pair.prefill)
    assert set(range(decode, decode + 5)) <= listening(pair.decode)


@pytest.mark.parametrize("lasts", [False, True], ids=["briefly", "lasting"])
def test_a_prefill_that_is_not_registered_is_not_ready_and_its_decode_is(
    pair: FixedPair, lasts: bool
) -> None:
    """sglang#25125: the router kept sending requests to a prefill that no decode could find."""
    assert pair.statuses(pair.prefill) == {200}
    bootstrap = BootstrapControl(pair.folder)
    bootstrap.stop()
    try:
        until(lambda: pair.statuses(pair.prefill) == {503}, limit_s=60)
        assert all(
            "bootstrap_down" in each.text or "registering" in each.text
            for each in pair.probes(pair.prefill)
        )
        assert pair.statuses(pair.decode) == pair.liveness_of_prefill() == {200}
        if lasts:
            until(lambda: pair.liveness_of_prefill() == {503}, limit_s=2 * FATAL_S)
    finally:
        bootstrap.start(amnesia=True)
    until(lambda: pair.statuses(pair.prefill) == pair.liveness_of_prefill() == {200}, limit_s=60)
    assert len(answered(pair, prompt(41), 4)) == 4


@pytest.mark.parametrize("name", ["prefill", "decode"])
def test_one_stopped_rank_makes_its_server_not_ready(pair: FixedPair, name: str) -> None:
    """It is a second DP replica, or a rank on a second node."""
    server, other = (
        (pair.prefill, pair.decode) if name == "prefill" else (pair.decode, pair.prefill)
    )
    processes = (
        each for node in (server, *server.nodes) for each in psutil.Process(node.pid).children(True)
    )
    (rank,) = (
        each
        for each in processes
        if any(
            its.laddr.port == pair.first[name] + 1 and its.status == psutil.CONN_LISTEN
            for its in each.net_connections("tcp")
        )
    )
    url = f"http://127.0.0.1:{pair.first[name] + 4}/ready"
    rank.send_signal(signal.SIGSTOP)
    try:
        until(lambda: "rank 1" in requests.get(url, timeout=30).json()["problems"], limit_s=60)
        assert (pair.statuses(server), pair.statuses(other)) == ({503}, {200})
    finally:
        rank.send_signal(signal.SIGCONT)
    until(lambda: pair.statuses(server) == {200}, limit_s=60)


def test_requests_that_decode_retracts_reach_a_dp_rank_of_prefill(pair: FixedPair) -> None:
    """Twice, so that a room is also used a third time. Decode would look up a rank that no request
    has reached yet.
    """
    asked, count = [prompt(20 + number, "retracted") for number in range(4)], 60

    def transfers() -> float:
        commits = traced(pair.folder, "decode", "Committed")
        return sum(each["incarnation"][0] in range(7_000_001, 7_000_005) for each in commits) / 2

    with ThreadPoolExecutor(4) as pool:
        wanted = list(pool.map(lambda each: answered(pair, each, count), asked))
        assert is_free(pair.decode)
        pair.decode.slow_down(0.5)
        answers = [
            pool.submit(answered, pair, each, count, room=room)
            for room, each in enumerate(asked, 7_000_001)
        ]
        for done in (1, 2):
            until(lambda done=done: transfers() == 4 * done, limit_s=60)
            administer(pair.decode, "pause_generation", mode="retract")
            assert not any(each.done() for each in answers)
            administer(pair.decode, "continue_generation")
        pair.decode.slow_down(0)
        assert [each.result() for each in answers] == wanted
    until(lambda: transfers() == 12)


@pytest.mark.skipif(
    version("sglang").startswith("0."), reason="earlier releases answer no request without a room"
)
def test_prefill_answers_several_samples_that_need_no_transfer(pair: FixedPair) -> None:
    body = {"input_ids": prompt(20), "sampling_params": {"n": 2, "max_new_tokens": 1}}
    answer = requests.post(f"{pair.prefill.url}/generate", json=body, timeout=60)
    assert answer.ok and len(answer.json()) == 2, answer.text
