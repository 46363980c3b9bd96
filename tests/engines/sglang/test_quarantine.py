"""A failed request on real SGLang servers at TP 2: the client gets its error at once, and no rank
reuses the pages while any rank can still touch them. Decode cannot reject the late write of a live
process (``held_writes``).
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import pytest

if find_spec("sglang") is None:
    pytest.skip("needs SGLang: make test-adapter ENGINE=sglang", allow_module_level=True)

import requests
from engines.sglang.support.legs import leg, slow_down
from engines.support.asking import alone, answered, is_free
from support.waiting import until

from kvpoll.harness.servers.server import Server, Tokens, prompt, running
from kvpoll.harness.servers.sglang import SGLangPair

COUNT = 8
AT_ONCE_S = 10.0
"""Far below every timeout of these servers, with room for a busy machine."""


class TwoRanks(SGLangPair):
    """Both sides have two TP ranks and a KV cache of 512 tokens."""

    def start(self, name: str, *more: str) -> Any:
        own = ["--tp-size", "2", "--max-total-tokens", "512", "--num-reserved-decode-tokens", "8"]
        return super().start(name, *more, *([] if name == "single" else own))


@pytest.fixture(scope="module")
def pair(model: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[SGLangPair]:
    options = {"numbers": {"heartbeat_max_failure": 15}}
    with running(
        TwoRanks(
            model,
            tmp_path_factory.mktemp("pair"),
            options=options,
            mistake="engines.sglang.injected.held_writes",
        )
    ) as found:
        assert answered(found, prompt(40), COUNT) == alone(found, prompt(40), COUNT)
        yield found


@contextmanager
def blocked_request(
    pair: SGLangPair, ranks: list[int], asked: Tokens
) -> Iterator[dict[str, Future[Any]]]:
    """Start the request "late", whose writes these prefill ranks hold back. Yields its leg on each
    side.
    """
    for rank in ranks:
        (pair.folder / f"held.tp{rank}").unlink(missing_ok=True)
        (pair.folder / f"hold.tp{rank}").touch()
    more = {"rid": "late", **pair.meeting()}
    with ThreadPoolExecutor(2) as pool:
        try:
            legs = {
                side.name: pool.submit(leg, pair, side, asked, COUNT, **more)
                for side in (pair.prefill, pair.decode)
            }
            until(lambda: all((pair.folder / f"held.tp{rank}").exists() for rank in ranks))
            time.sleep(0.5)  # a rank that is not blocked finishes
            yield legs
        finally:
            for rank in ranks:
                (pair.folder / f"hold.tp{rank}").unlink()


def flushes(server: Server) -> bool:
    """Ask SGLang to reset its allocator. Did it agree?"""
    return requests.post(f"{server.url}/flush_cache", timeout=30).ok


def test_a_page_that_one_rank_quarantines_is_not_given_to_the_next_request(
    pair: SGLangPair,
) -> None:
    """The pool is too small for both requests, so the second must wait for the pages of
    the first.
    """
    with ThreadPoolExecutor(1) as pool:
        with blocked_request(pair, [1], prompt(300, "first")) as legs:
            asyncio.run(pair.abort("decode", "late"))
            assert "aborted" in legs["decode"].result(AT_ONCE_S)
            following = pool.submit(answered, pair, prompt(300, "next"), COUNT)
            time.sleep(2)
        assert following.result() == alone(pair, prompt(300, "next"), COUNT)
    assert is_free(pair.prefill, AT_ONCE_S) and is_free(pair.decode, AT_ONCE_S)


@pytest.mark.parametrize("ranks", [[0], [1], [0, 1]], ids=["rank0", "rank1", "both"])
@pytest.mark.parametrize("side", ["decode", "prefill"])
def test_the_error_comes_at_once_and_the_pages_when_all_ranks_are_free(
    pair: SGLangPair, side: str, ranks: list[int]
) -> None:
    server = getattr(pair, side)
    with blocked_request(pair, ranks, prompt(120, f"{side}{ranks}")) as legs:
        asyncio.run(pair.abort(side, "late"))
        assert "aborted" in legs[side].result(AT_ONCE_S)
        time.sleep(2.5)  # the scheduler has nothing to run, which is when SGLang checks for leaks
        assert server.held() == 128
        assert not flushes(server)
    assert is_free(pair.prefill, AT_ONCE_S) and is_free(pair.decode, AT_ONCE_S)
    until(lambda: flushes(server))


def test_prefill_keeps_the_chunks_it_has_sent_when_it_aborts_between_two_chunks(
    pair: SGLangPair,
) -> None:
    """SGLang frees a half-computed prompt without polling its sender."""
    with slow_down(pair.prefill, 2.0), blocked_request(pair, [1], prompt(450, "chunks")) as legs:
        asyncio.run(pair.abort("prefill", "late"))
        assert isinstance(legs["prefill"].result(AT_ONCE_S), str)
        time.sleep(2.5)
        assert 128 <= (pair.prefill.held() or 0) < 450
    assert is_free(pair.prefill, AT_ONCE_S) and is_free(pair.decode, AT_ONCE_S)
    assert answered(pair, prompt(450, "chunks"), COUNT) == alone(pair, prompt(450, "chunks"), COUNT)


def test_the_client_reads_the_cause_when_only_the_second_rank_fails(pair: SGLangPair) -> None:
    """Rank 0 answers the client. Its own part of this transfer has succeeded."""
    fail = pair.folder / "fail.tp1"
    try:
        with blocked_request(pair, [1], prompt(120, "cause")) as legs:
            fail.touch()
    finally:
        fail.unlink(missing_ok=True)
    assert ["transfer_error" in each.result() for each in legs.values()] == [True, True]
    assert is_free(pair.prefill, AT_ONCE_S) and is_free(pair.decode, AT_ONCE_S)
