"""On real vLLM servers a healthy request does not time out, and a failed one ends promptly. Needs
``make test-adapter ENGINE=vllm``.

Most tests use the ``fail`` policy: with ``recompute`` a failed transfer gives the right tokens too.
"""

from __future__ import annotations

import asyncio
import re
import signal
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, closing, contextmanager
from pathlib import Path
from typing import Any

import pytest
import requests
from engines.support.asking import alone, answered, counting, is_free

import kvpoll
from kvpoll.harness.servers.server import Refused, Server, Tokens, prompt
from kvpoll.harness.servers.vllm import BLOCK
from kvpoll.harness.servers.vllm import VLLMPair as Pair

COUNT = 8
TIMEOUT_S = 3.0
SHORT = {
    "bootstrap_timeout_s": TIMEOUT_S,
    "admission_timeout_s": 2.0,
    "waiting_timeout_s": TIMEOUT_S,
    "engine_stall_s": 2.0,
}
HANG_S = 12.0
ONE_SLOT = ("--max-num-seqs", "1")
TWO_RANKS = ("--tensor-parallel-size", "2")


def serve(
    model: Path, folder: Path, numbers: dict[str, float], policy: str, **arguments: Any
) -> Iterator[Pair]:
    with closing(
        Pair(
            model,
            folder,
            "engines.vllm.injected.gated_connector:GatedConnector",
            {"numbers": numbers},
            policy,
            arguments,
        )
    ) as pair:
        pair.wait_ready()
        assert {(folder / f"source.{side}").read_text() for side in ("prefill", "decode")} == {
            kvpoll.__file__
        }
        assert isinstance(answered(pair, prompt(40), COUNT), list)
        yield pair


@contextmanager
def fault(pair: Pair, name: str) -> Iterator[None]:
    """Turn on a fault of ``gated_connector``."""
    (pair.folder / name).touch()
    try:
        yield
    finally:
        (pair.folder / name).unlink()


@contextmanager
def paused(server: Server) -> Iterator[None]:
    server.signal(signal.SIGSTOP)
    try:
        yield
    finally:
        server.signal(signal.SIGCONT)


@contextmanager
def not_stepping(server: Server, how: str) -> Iterator[None]:
    """The scheduler is "paused" as for a weight update, or "hung" in one forward pass. Its other
    threads run.
    """
    slowed_before = server.slowed_passes()
    if how == "hung":
        server.slow_down(HANG_S)
    else:
        requests.post(
            f"{server.url}/pause?mode=keep&clear_cache=false", timeout=20
        ).raise_for_status()
    try:
        yield
        assert how != "hung" or server.slowed_passes() > slowed_before, "no pass has hung"
    finally:
        server.slow_down(0)
        requests.post(f"{server.url}/resume", timeout=60).raise_for_status()


@asynccontextmanager
async def busy_decode(pair: Pair, length: int = 20) -> AsyncIterator[None]:
    """A slow plain request with a prompt of this length runs on decode."""
    assert is_free(pair.decode)
    with fault(pair, "slow.decode"):
        running = asyncio.create_task(pair.decode.complete(prompt(length, time.monotonic_ns()), 90))
        while not pair.decode.held():
            await asyncio.sleep(0.1)
        try:
            yield
            assert not running.done()
        finally:
            running.cancel()


async def ask_decode(pair: Pair, asked: Tokens, told: dict[str, Any]) -> Tokens | str:
    """Decode's tokens, or its error."""
    try:
        return pair.tokens(await pair.decode.complete(asked, COUNT, told))
    except Refused as error:
        return str(error)


class TestShortTimeouts:
    """Decode has two slots and blocks for little more than one longest prompt. Prefill computes 64
    tokens a step.
    """

    @pytest.fixture(scope="class")
    @classmethod
    def pair(cls, model: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Pair]:
        prefill, decode = (
            ("--max-num-batched-tokens", "64"),
            ("--max-num-seqs", "2", "--num-gpu-blocks-override", "70"),
        )
        yield from serve(
            model, tmp_path_factory.mktemp("short"), SHORT, "fail", prefill=prefill, decode=decode
        )

    def test_a_prompt_may_take_longer_to_compute_than_any_timeout(self, pair: Pair) -> None:
        asked, begun_s = prompt(900, 1), time.monotonic()
        with fault(pair, "slow.prefill"):
            got = answered(pair, asked, COUNT)
        assert time.monotonic() - begun_s > 2 * TIMEOUT_S
        assert got == alone(pair, asked, COUNT)

    @pytest.mark.parametrize("lacking", ["slot", "blocks"])
    def test_a_request_may_wait_on_decode_longer_than_any_timeout(
        self, pair: Pair, lacking: str
    ) -> None:
        asked = prompt(600, lacking)

        async def wait_in_queue() -> Tokens | str:
            async with busy_decode(pair, 1900 if lacking == "blocks" else 20):
                others = [pair.decode.complete(prompt(21), 90)] if lacking == "slot" else []
                running = [asyncio.create_task(each) for each in others]
                await asyncio.sleep(0.5)
                waiting = asyncio.create_task(ask_decode(pair, asked, await pair.first(asked)))
                await asyncio.sleep(2 * TIMEOUT_S + 1)
                assert not waiting.done() and pair.prefill.held() >= len(asked)
            return (await asyncio.gather(waiting, *running))[0]

        assert asyncio.run(wait_in_queue()) == alone(pair, asked, COUNT)
        assert is_free(pair.prefill, 2) and is_free(pair.decode)

    @pytest.mark.parametrize("decode_is", ["paused", "hung"])
    def test_a_decode_that_takes_no_steps_does_not_hold_prefills_blocks(
        self, pair: Pair, decode_is: str
    ) -> None:
        asked = prompt(600, decode_is)

        async def wait_in_queue() -> Tokens | str:
            async with busy_decode(pair, 1900):
                waiting = asyncio.create_task(ask_decode(pair, asked, await pair.first(asked)))
                await asyncio.sleep(TIMEOUT_S + 1)
                assert pair.prefill.held() >= len(asked)
                with not_stepping(pair.decode, decode_is):
                    assert await asyncio.to_thread(is_free, pair.prefill, HANG_S - 1)
            return await waiting

        with counting(
            pair.decode, {"declined" if decode_is == "paused" else "admission_timeout": 1}
        ):
            got = asyncio.run(wait_in_queue())
        if decode_is == "paused":
            assert got == alone(pair, asked, COUNT), (
                "decode computes the prompt, under the policy fail too"
            )
        else:
            assert isinstance(got, str) and "is paused or hung" in pair.decode.log.read_text()
        assert answered(pair, asked, COUNT) == alone(pair, asked, COUNT)

    def test_a_pause_of_prefill_waits_for_a_busy_decode(self, pair: Pair) -> None:
        """vLLM completes a pause only when no blocks are held, and takes empty steps until then."""
        asked = prompt(600, "prefill")

        async def wait_in_queue() -> Tokens | str:
            async with busy_decode(pair, 1900):
                waiting = asyncio.create_task(ask_decode(pair, asked, await pair.first(asked)))
                pausing = asyncio.create_task(
                    pair.prefill.post("/pause?mode=keep&clear_cache=false", {})
                )
                await asyncio.sleep(SHORT["engine_stall_s"] + 2 * TIMEOUT_S)
                assert not pausing.done()
            await pausing
            await pair.prefill.post("/resume", {})
            return await waiting

        with counting(pair.decode, {"ok": 1}):
            got = asyncio.run(wait_in_queue())
        assert got == alone(pair, asked, COUNT)

    def test_prefill_frees_the_blocks_of_a_request_that_decode_never_gets(self, pair: Pair) -> None:
        asyncio.run(pair.first(prompt(100, 2)))
        assert pair.prefill.held()
        assert is_free(pair.prefill, TIMEOUT_S + 2)


class TestDefaultTimeouts:
    """Decode has one slot. The last test kills prefill."""

    @pytest.fixture(scope="class")
    @classmethod
    def pair(cls, model: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Pair]:
        yield from serve(model, tmp_path_factory.mktemp("default"), {}, "fail", decode=ONE_SLOT)

    def test_a_client_that_leaves_decodes_queue_frees_prefills_blocks_at_once(
        self, pair: Pair
    ) -> None:
        async def leave() -> None:
            asked = prompt(100, 3)
            async with busy_decode(pair):
                waiting = asyncio.create_task(ask_decode(pair, asked, await pair.first(asked)))
                await asyncio.sleep(2)
                assert pair.prefill.held()
                waiting.cancel()
                assert await asyncio.to_thread(is_free, pair.prefill, 5)

        asyncio.run(leave())
        assert is_free(pair.decode)

    def test_prefill_may_pause_for_20_s(self, pair: Pair) -> None:
        asked = prompt(100, 4)

        async def ask() -> Tokens | str:
            told = await pair.first(asked)
            with paused(pair.prefill):
                waiting = asyncio.create_task(ask_decode(pair, asked, told))
                await asyncio.sleep(20)
            return await waiting

        assert asyncio.run(ask()) == alone(pair, asked, COUNT)

    def test_decode_may_pause_for_20_s(self, pair: Pair) -> None:
        """Decode stops after it has published its blocks, and prefill then writes to it."""
        asked = prompt(1500, 5)

        async def ask() -> Tokens | str:
            told = await pair.first(asked)
            with paused(pair.prefill):
                waiting = asyncio.create_task(ask_decode(pair, asked, told))
                await asyncio.sleep(1)
                with paused(pair.decode):
                    pair.prefill.signal(signal.SIGCONT)
                    await asyncio.sleep(20)
            return await waiting

        assert asyncio.run(ask()) == alone(pair, asked, COUNT)

    def test_a_killed_prefill_is_reported_in_seconds(self, pair: Pair) -> None:
        asked = prompt(100, 6)
        told, late = asyncio.run(pair.first(asked)), asyncio.run(pair.first(asked))
        pair.prefill.close()
        begun_s = time.monotonic()
        assert isinstance(asyncio.run(ask_decode(pair, asked, told)), str)
        assert time.monotonic() - begun_s < 8
        assert is_free(pair.decode, 10)
        begun_s = time.monotonic()
        assert isinstance(asyncio.run(ask_decode(pair, asked, late)), str), (
            "decode knows by now that prefill is lost"
        )
        assert time.monotonic() - begun_s < 8
        *_, first, second = re.findall(
            r"its KV did not arrive: (\w+)", pair.decode.log.read_text(errors="replace")
        )
        assert first in ("prefill_lost", "topology_refused") and second == "topology_refused"


class TestQuarantine:
    """Decode has two TP ranks, and gives up on a silent prefill after about three seconds."""

    @pytest.fixture(scope="class", params=["fail", "recompute"])
    @classmethod
    def pair(
        cls, request: Any, model: Path, tmp_path_factory: pytest.TempPathFactory
    ) -> Iterator[Pair]:
        numbers = {"heartbeat_interval_s": 0.5, "heartbeat_max_silent": 6}
        yield from serve(
            model, tmp_path_factory.mktemp(request.param), numbers, request.param, decode=TWO_RANKS
        )

    @pytest.mark.parametrize("rank", [0, 1])
    def test_the_client_is_answered_while_one_rank_keeps_the_blocks(
        self, pair: Pair, rank: int
    ) -> None:
        """Decode has the first two blocks cached. With such a prefix vLLM would recompute in the
        blocks of the load.
        """
        cached = prompt(2 * BLOCK, rank)
        asked = prompt(4 * BLOCK, 7, cached)
        wanted = alone(pair, asked, COUNT)
        assert answered(pair, cached, COUNT) == alone(pair, cached, COUNT)
        told = asyncio.run(pair.first(asked))
        with fault(pair, f"unfenced.tp{rank}"), paused(pair.prefill):
            got = asyncio.run(asyncio.wait_for(ask_decode(pair, asked, told), 12))
            assert got == wanted if pair.policy == "recompute" else isinstance(got, str)
            assert not is_free(pair.decode, 2)
            assert pair.decode.held() == 4 * BLOCK
        assert is_free(pair.decode, 15) and is_free(pair.prefill, 15)
        if pair.policy == "recompute":
            assert pair.tokens(asyncio.run(pair.decode.complete(asked, COUNT))) == wanted, (
                "from decode's prefix cache"
            )
