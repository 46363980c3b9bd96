"""What operators do to real SGLang servers: pause a scheduler, and replace prefill in a rolling
update.
"""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from importlib.util import find_spec
from itertools import count
from pathlib import Path
from typing import Any

import pytest

if find_spec("sglang") is None:
    pytest.skip("needs SGLang: make test-adapter ENGINE=sglang", allow_module_level=True)

import requests
from engines.sglang.support.legs import ADMIN_KEY, administer, leg, load, traced
from engines.support.asking import alone, answered, is_free
from support.waiting import until

from kvpoll.harness.servers.server import Tokens, prompt, running
from kvpoll.harness.servers.sglang import SGLangPair

COUNT = 8
TIMEOUT_S = 6
STALL_S = 2
SMALL_DECODE = {
    "decode": ["--max-total-tokens", "512", "--num-reserved-decode-tokens", "8", *ADMIN_KEY]
}


def both_legs(
    pool: ThreadPoolExecutor, pair: SGLangPair, asked: Tokens, room: int | None = None
) -> list[Future[Any]]:
    """Send a request to prefill and decode, and wait until kvpoll has it on both."""
    meeting = pair.meeting(room)
    legs = [
        pool.submit(leg, pair, side, asked, COUNT, **meeting)
        for side in (pair.prefill, pair.decode)
    ]
    for side in ("prefill", "decode"):
        until(
            lambda side=side: (
                str(meeting["bootstrap_room"]) in str(traced(pair.folder, side, "Stepped"))
            )
        )
    return legs


def sent_pages(pair: SGLangPair, room: int) -> int:
    """How many pages prefill has computed and handed to kvpoll."""
    chunks = traced(pair.folder, "prefill", "Computed")
    return sum(len(each["pages"]) for each in chunks if each["incarnation"][0] == room)


class TestRenewal:
    """Decode's memory is full, so a second request waits on both servers, which renew it."""

    @pytest.fixture(scope="class")
    def pair(self, model: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[SGLangPair]:
        variables = {
            f"SGLANG_DISAGGREGATION_{name}_TIMEOUT": str(TIMEOUT_S)
            for name in ("BOOTSTRAP", "WAITING")
        }
        more = {
            "options": {"numbers": {"engine_stall_s": STALL_S}},
            "variables": variables,
            "arguments": SMALL_DECODE,
        }
        with running(SGLangPair(model, tmp_path_factory.mktemp("pair"), **more)) as found:
            assert answered(found, prompt(40), COUNT) == alone(found, prompt(40), COUNT)
            yield found

    @pytest.fixture
    def pool(self, pair: SGLangPair) -> Iterator[ThreadPoolExecutor]:
        """Threads for requests, while a slow request occupies decode's memory."""
        with ThreadPoolExecutor(9) as found:
            pair.decode.slow_down(0.25)
            occupant = found.submit(answered, pair, prompt(300, "occupant"), 180)
            until(lambda: load(pair.decode)["num_running_reqs"])
            yield found
            pair.decode.slow_down(0)
            assert len(occupant.result()) == 180
        assert is_free(pair.prefill, 20) and is_free(pair.decode, 20)

    def test_a_busy_decode_with_a_long_queue_renews(
        self, pair: SGLangPair, pool: ThreadPoolExecutor
    ) -> None:
        asked = [prompt(250, number) for number in range(4)]
        queue = [both_legs(pool, pair, each) for each in asked]
        time.sleep(STALL_S + 2 * TIMEOUT_S)
        assert not any(each.done() for legs in queue for each in legs)
        pair.decode.slow_down(0)
        assert [on_decode.result() for _, on_decode in queue] == [
            alone(pair, each, COUNT) for each in asked
        ]

    def test_a_paused_decode_lets_prefills_request_end(
        self, pair: SGLangPair, pool: ThreadPoolExecutor
    ) -> None:
        on_prefill, on_decode = both_legs(pool, pair, prompt(250, "paused"))
        administer(pair.decode, "pause_generation", mode="in_place")
        try:
            assert "_timeout" in on_prefill.result(STALL_S + 4 * TIMEOUT_S)
        finally:
            administer(pair.decode, "continue_generation")
        assert "_timeout" in on_decode.result()

    def test_a_hung_decode_lets_prefills_request_end(
        self, pair: SGLangPair, pool: ThreadPoolExecutor
    ) -> None:
        on_prefill, on_decode = both_legs(pool, pair, prompt(250, "hung"))
        pair.decode.slow_down(step_s := STALL_S + 3 * TIMEOUT_S)
        assert "_timeout" in on_prefill.result(step_s)
        assert not on_decode.done(), "decode's scheduler is still in its step"
        pair.decode.slow_down(0)
        assert "_timeout" in on_decode.result()


def test_sigterm_to_prefill_loses_no_admitted_request(model: Path, tmp_path: Path) -> None:
    """One request is in transfer, one is being computed, one is queued on prefill, and one waits
    for decode's memory. They are still at these stages when SGLang has begun to drain.
    """
    lengths = {"in transfer": 96, "computing": 1024, "queued": 112, "no memory": 400}
    asked, rooms = (
        {stage: prompt(length) for stage, length in lengths.items()},
        dict(zip(lengths, count(770000001))),
    )
    small = {"decode": ["--max-total-tokens", "1536", "--num-reserved-decode-tokens", "8"]}
    with (
        running(
            SGLangPair(model, tmp_path, mistake="engines.support.gated_send", arguments=small)
        ) as pair,
        ThreadPoolExecutor(8) as pool,
    ):
        wanted = {stage: alone(pair, each, COUNT) for stage, each in asked.items()}
        (tmp_path / "gate").touch()
        legs = {"in transfer": both_legs(pool, pair, asked["in transfer"], rooms["in transfer"])}
        until(lambda: traced(tmp_path, "prefill", "WriteSettled"))
        pair.prefill.slow_down(2.0)
        legs["computing"] = both_legs(pool, pair, asked["computing"], rooms["computing"])
        until(lambda: sent_pages(pair, rooms["computing"]))
        legs |= {
            stage: both_legs(pool, pair, asked[stage], rooms[stage])
            for stage in ("queued", "no memory")
        }
        pair.prefill.slow_down(12.0)

        os.kill(pair.prefill.pid, signal.SIGTERM)
        until(lambda: "Remaining number of requests 4" in pair.prefill.log.read_text())
        in_transfer, computing, queued, no_memory = (
            sent_pages(pair, room) for room in rooms.values()
        )
        assert (in_transfer, queued, no_memory) == (3, 0, 0), (
            "the gate holds back half of the first request"
        )
        assert 0 < computing < 64
        assert pair.decode.held() == 96 + 1024 + 112, "the pages of all but the last request"
        assert not any(each.done() for both in legs.values() for each in both)
        assert requests.get(f"{pair.prefill.url}/health", timeout=30).status_code == 503
        pair.prefill.slow_down(0)
        (tmp_path / "gate").unlink()
        assert {stage: on_decode.result() for stage, (_, on_decode) in legs.items()} == wanted
        until(pair.prefill.has_ended, limit_s=60)
        assert len(traced(tmp_path, "decode", "Committed")) == len(asked) and is_free(
            pair.decode, 5
        )

        pair.prefill.close()
        pair.prefill = pair.start("prefill")
        pair.prefill.wait_ready()
        assert answered(pair, asked["queued"], COUNT) == wanted["queued"]
