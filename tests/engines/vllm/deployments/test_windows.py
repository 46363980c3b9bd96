"""Real servers with a window and unequal blocks, behind proxies that drop parameters."""

import asyncio

import pytest
from engines.support.asking import alone, metric
from engines.vllm.support.dropped_keys import drops, without
from support.release_source import unpacked

from kvpoll.harness.servers.model import make
from kvpoll.harness.servers.server import Launch, prompt, running
from kvpoll.harness.servers.vllm import EXTRA, VLLM, VLLMPair

COUNT = 4
FLAGS = ["--enable-prefix-caching"]
LARGE_BLOCKS = [*FLAGS, "--block-size", "128"]
COMMITS = {"0.5.0": "2c7cb269", "0.6.0": "8c2897ef"}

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


@pytest.mark.parametrize(
    ("side", "release", "flags", "hits"),
    [
        ("prefill", "0.5.0", LARGE_BLOCKS, {(PADDED, "kv_tokens"): HIT}),
        ("prefill", "0.6.0", FLAGS, {(PADDED, "kv_window_blocks"): 0, (EXACT, "room"): HIT}),
        ("decode", "0.6.0", LARGE_BLOCKS, {(PADDED, "room"): 0}),
    ],
    ids=["prefill 0.5.0", "prefill 0.6.0", "decode 0.6.0"],
)
def test_an_older_peer(pair, tmp_path, monkeypatch, side, release, flags, hits):
    """hits: by the first prompt's length, and the key that the proxy drops."""
    launch = Launch(source=str(unpacked(COMMITS[release], tmp_path) / "src"))
    own = {"bootstrap": "127.0.0.1:0"} if side == "prefill" else {}
    transfer = pair.transfer_config(side) | {EXTRA: own}
    with running(VLLM(side, pair.model, tmp_path, transfer, flags, launch)) as older:
        monkeypatch.setattr(pair, side, older)
        for (length, key), wanted in hits.items():
            assert hits_of_next_turn(pair, length, {key}) == wanted
