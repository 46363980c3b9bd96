"""The requests of vLLM's Rust frontend in the real scheduler, in orders that real servers show only
by chance. The failure policy is "fail".
"""

import time
from contextlib import closing
from unittest import mock

import pytest
from engines.vllm.support import cache_sets
from engines.vllm.support.without_model import Engine, Pair
from vllm.v1.engine import FinishReason

from kvpoll.engines.vllm import rust_frontend
from kvpoll.harness.servers.server import prompt

pytestmark = pytest.mark.ci

THERE = {"do_remote_decode": True}
FIRST = "cmpl-call-0-0a1b2c3d"
LATER = "cmpl-call-1-4e5f6a7b"


@pytest.fixture
def pair(model, monkeypatch):
    monkeypatch.setenv("VLLM_USE_RUST_FRONTEND", "1")
    prefill = Engine(model, cache_sets.qwen3, "kvpoll", "kv_producer", {}, block_size=32)
    decode = Engine(model, cache_sets.qwen3, "kvpoll", "kv_consumer", {}, block_size=32)
    with closing(Pair(prefill, decode)) as started:
        yield started


def computed(pair, rid, asked):
    pair.prefill.add(rid, asked, THERE)
    pair.run(lambda: rid in pair.prefill.ended)
    return pair.prefill.ended[rid].kv_transfer_params


def is_loaded(pair, rid, asked, params):
    """Serve a request on decode, and return whether it has got KV from prefill."""
    pair.decode.add(rid, asked, params)
    return has_got_kv(pair, rid)


def has_got_kv(pair, rid):
    pair.run(lambda: rid in pair.decode.ended)
    assert pair.decode.ended[rid].finish_reason == FinishReason.LENGTH
    assert pair.decode.loaded[rid] == pair.decode.computed[rid]
    return bool(pair.decode.loaded[rid])


def test_a_further_sample_holds_no_blocks(pair):
    assert computed(pair, f"1_{FIRST}", prompt(100)) is None
    assert pair.prefill.held == 0


def test_a_later_prompt_is_freed_and_a_decode_that_asks_after_that_computes_it(pair, monkeypatch):
    monkeypatch.setattr(rust_frontend, "UNASKED_S", 0.1)
    params = computed(pair, LATER, prompt(100))
    pair.run(lambda: pair.prefill.held == 0)
    assert not is_loaded(pair, LATER, prompt(100), params)


def test_a_request_that_only_looks_like_a_later_prompt_keeps_its_kv_in_decodes_queue(pair):
    params = computed(pair, LATER, prompt(100))
    end_s = time.monotonic() + rust_frontend.UNASKED_S + 0.5
    with mock.patch.object(pair.decode.scheduler.connector.loads, "matched", return_value=None):
        pair.decode.add(LATER, prompt(100), params)
        pair.run(lambda: time.monotonic() > end_s)
    assert has_got_kv(pair, LATER)


@pytest.mark.parametrize("length", [100, 40], ids=["as long", "shorter"])
def test_a_later_prompt_that_comes_first_leaves_the_room_to_its_owner(pair, length):
    params = computed(pair, FIRST, prompt(100))
    assert not is_loaded(pair, LATER, prompt(length, "later"), params)
    assert is_loaded(pair, FIRST, prompt(100), params)


@pytest.mark.parametrize("length", [100, 40], ids=["as long", "shorter"])
def test_without_the_digest_a_later_prompt_takes_the_room_and_both_are_computed(pair, length):
    """As with a proxy that drops the key."""
    params = computed(pair, FIRST, prompt(100))
    del params["kv_digest"]
    assert not is_loaded(pair, LATER, prompt(length, "later"), params)
    assert not is_loaded(pair, FIRST, prompt(100), params)
    pair.run(lambda: pair.prefill.held == 0)
