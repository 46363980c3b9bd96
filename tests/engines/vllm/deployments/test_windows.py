"""Real servers with a window and unequal blocks, behind proxies that drop parameters."""

import asyncio

import pytest
from engines.support.asking import alone, metric
from engines.vllm.support.dropped_keys import drops, without

from kvpoll.harness.servers.model import make
from kvpoll.harness.servers.server import prompt, running
from kvpoll.harness.servers.vllm import VLLMPair

COUNT = 4
FLAGS = ["--enable-prefix-caching"]
LARGE_BLOCKS = [*FLAGS, "--block-size", "128"]

HIT = 256
EXACT, PADDED = 270, 300
"""After prompts of these lengths, a prefill with blocks of 32 has the tokens from 192 and from 224
on. A hit needs those from 193 on.
"""


@pytest.fixture(scope="module")
def pair(tmp_path_factory):
    folder = tmp_path_factory.mktemp("windows")
    layers = ["sliding_attention", "full_attention"] * 2
    make(folder / "model", sliding_window=64, layer_types=layers)
    arguments = {"prefill": FLAGS, "decode": LARGE_BLOCKS}
    with running(VLLMPair(folder / "model", folder, policy="fail", arguments=arguments)) as started:
        yield started


def hits_of_next_turn(pair, length, dropped):
    """Check the tokens of a prompt, and of one that shares its first blocks. Returns its hit."""
    first = prompt(length, f"{dropped} {pair.prefill.url} {pair.decode.url}")
    for asked in (first, prompt(5, "next", first[:HIT])):
        told = without(dropped, asyncio.run(pair.first(asked)))
        before = metric(pair.decode, "prefix_cache_hits")
        got = pair.tokens(asyncio.run(pair.decode.complete(asked, COUNT, told)))
        assert got == alone(pair, asked, COUNT), dropped
    return metric(pair.decode, "prefix_cache_hits") - before


def test_no_dropped_key_costs_a_right_token_or_an_exact_hit(pair):
    for dropped in drops(asyncio.run(pair.first(prompt(40)))):
        hits_of_next_turn(pair, PADDED, dropped)
        assert hits_of_next_turn(pair, EXACT, dropped) == HIT, dropped
