"""Unequal block sizes in vLLM's real scheduler and cache classes, compared token by token.

``test_models.py`` has them on real servers.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from copy import deepcopy
from functools import partial
from itertools import product
from types import SimpleNamespace
from typing import NamedTuple
from unittest import mock

import pytest
import torch
from engines.vllm.deployments.test_caches import PROMPTS, folder, layout_of, needs_nixl  # noqa: F401
from engines.vllm.support import by_token
from engines.vllm.support.dropped_keys import drops, without
from engines.vllm.support.without_model import Pair
from support.markers import in_ci
from vllm.model_executor.layers.mamba import mamba_utils

from kvpoll.engines.uses import release_of
from kvpoll.engines.vllm import block_sizes, releases
from kvpoll.engines.vllm.scheduler import Scheduler
from kvpoll.harness.servers.server import prompt
from kvpoll.runtime.pools.matching import mismatch


class Case(NamedTuple):
    """Describes a deployment. Each pair has prefill's value, and decode's."""

    caches: Callable
    blocks: tuple[int, int]
    kernel_blocks: tuple[int, int] | None = None
    tp: tuple[int, int] = (1, 1)
    model: str = "llama"
    prefix_caching: bool = True


CASES = {
    "attention": Case(by_token.attention, blocks=(32, 128)),
    "tp1-to-tp2": Case(by_token.attention, blocks=(32, 96), tp=(1, 2)),
    "tp4-to-tp1": Case(by_token.attention, blocks=(32, 64), tp=(4, 1)),
    "mla": Case(by_token.latent, blocks=(16, 64), tp=(2, 1), model="mla-mtp"),
    "windows": Case(by_token.some_windows, blocks=(32, 128)),
    "larger-on-prefill": Case(by_token.attention, blocks=(160, 64), kernel_blocks=(32, 32)),
    "hybrid": Case(by_token.hybrid, blocks=(160, 96), kernel_blocks=(32, 32), tp=(1, 2)),
    "hybrid-larger-kernel": Case(by_token.hybrid, blocks=(96, 128), kernel_blocks=(32, 64)),
}
IS_BEFORE_0_36 = release_of(releases.version()) < (0, 36)


@pytest.fixture
def start(folder, monkeypatch):  # noqa: F811
    monkeypatch.setattr(mamba_utils, "get_conv_state_layout", lambda: "DS")  # For NixlConnector.

    def pair(case, connector="kvpoll", policy="fail", **options):
        engines = []
        for side, role in enumerate(("kv_producer", "kv_consumer")):
            engine = by_token.TokenEngine(
                folder / case.model,
                case.caches,
                connector,
                role,
                options,
                block_size=case.blocks[side],
                kernel_block=(case.kernel_blocks or case.blocks)[side],
                tensor_parallel_size=case.tp[side],
                prefix_caching=case.prefix_caching,
                policy=policy,
            )
            stack.callback(engine.close)
            engines.append(engine)
        # Only decode keeps the mark of unwritten bytes, so that none can arrive by a transfer.
        for rank in engines[0].ranks:
            for cache in rank.tensors.values():
                cache.zero_()
        return Pair(*engines)

    with ExitStack() as stack:
        yield pair


def is_right(pair, rid, tokens):
    loaded = pair.hand_over(rid, tokens)
    assert loaded, "the load has failed"
    return loaded == pair.decode.computed[rid]


def with_shifted_pages():
    """Have prefill send the right number of pages, each one position too early."""
    fit = block_sizes.fit_to_decode

    def shifted(*arguments, **named):
        pages = fit(*arguments, **named)
        return pages[1:] + pages[:1]

    return mock.patch.object(block_sizes, "fit_to_decode", shifted)


@pytest.mark.ci
@pytest.mark.parametrize("name", in_ci(CASES, "hybrid-larger-kernel"))
def test_every_token_arrives_and_a_shift_is_seen(start, name):
    pair = start(CASES[name], monitored=True)
    for rid, tokens in PROMPTS.items():
        assert is_right(pair, rid, tokens), rid
    assert not pair.decode.stale
    for rank in (*pair.prefill.ranks, *pair.decode.ranks):
        assert not rank.connector.workers[0].endpoint.violations
    with with_shifted_pages():
        assert not is_right(pair, "control", prompt(200, "control"))


@needs_nixl
@pytest.mark.skipif(IS_BEFORE_0_36, reason="0.32's NixlConnector gets most of these cases wrong")
@pytest.mark.parametrize("name", CASES)
def test_the_bytes_are_those_that_nixl_connector_moves(start, name):
    # NixlConnector refuses these hybrid models with a prefix cache.
    case = CASES[name]._replace(prefix_caching="hybrid" not in name)
    ours = start(case)
    theirs = start(case, "nixl")
    for rank in theirs.decode.ranks:
        # NixlConnector changes a step's metadata, of which real workers each have a copy.
        bind = rank.connector.bind_connector_metadata
        rank.connector.bind_connector_metadata = lambda step, bind=bind: bind(deepcopy(step))
    for rid, tokens in PROMPTS.items():
        assert is_right(ours, rid, tokens), rid
        by_nixl = theirs.hand_over(rid, tokens)
        different = [key for key, got in ours.decode.loaded[rid].items() if by_nixl[key] != got]
        assert not different, rid


@needs_nixl
@pytest.mark.parametrize("reads", [False, True])
@pytest.mark.parametrize("name", ["windows", "tp4-to-tp1"])
def test_writes_and_reads_over_nixl(start, name, reads):
    pair = start(CASES[name], transport="nixl", options={"reads": reads})
    for rid, tokens in PROMPTS.items():
        assert is_right(pair, rid, tokens), rid
    paths = pair.decode.ranks[0].connector.receiver.endpoint.health()["paths"]
    assert ("reads" if reads else "writes") in str(paths)


@pytest.mark.ci
def test_the_padding_of_a_window_stays_out_of_the_prefix_cache(start):
    """Prefill has dropped the tokens before 192. A hit of 256 tokens needs those from 157 on."""
    pair = start(CASES["windows"])

    def continues_rightly(seed):
        first = prompt(320, seed)
        assert is_right(pair, f"{seed}-first", first)
        return is_right(pair, f"{seed}-next", prompt(5, "next", first[:256]))

    assert continues_rightly("guarded")
    with mock.patch.object(Scheduler, "cache_from"):
        assert not continues_rightly("control")


def hit_tokens(pair, rid, tokens):
    """Serve a prompt with the right bytes. Returns how many tokens decode had cached."""
    connector = pair.decode.scheduler.connector
    match = connector.get_num_new_matched_tokens
    with mock.patch.object(connector, "get_num_new_matched_tokens", wraps=match) as asked:
        assert is_right(pair, rid, tokens), rid
    return asked.call_args.args[1]


@pytest.mark.ci
@pytest.mark.parametrize(
    ("blocks", "longest_with_hit"),
    # A hit of 256 tokens needs those from 157 on. Prefill drops the block that has token 157 when
    # the window begins behind it: at 160, 192 or 256.
    [((32, 128), 259), ((64, 128), 291), ((128, 128), 355)],
    ids=str,
)
def test_a_window_gets_exactly_the_hits_that_are_right(start, blocks, longest_with_hit):
    pair = start(Case(by_token.some_windows, blocks=blocks))
    pair.proxy = lambda told: {key: told[key] for key in ("do_remote_prefill", "room", "bootstrap")}
    for length, wanted in ((257, 256), (longest_with_hit, 256), (longest_with_hit + 1, 0)):
        first = prompt(length, length)
        assert hit_tokens(pair, f"first {length}", first) == 0
        assert hit_tokens(pair, f"next {length}", prompt(2, "next", first[:256])) == wanted


@pytest.mark.ci
@pytest.mark.parametrize("name", in_ci(["windows", "attention", "hybrid"], "windows"))
def test_no_key_that_a_proxy_drops_gives_wrong_bytes(start, name):
    pair = start(CASES[name])
    assert is_right(pair, "all keys", prompt(70))
    for number, keys in enumerate(drops(pair.prefill.ended["all keys"].kv_transfer_params)):
        pair.proxy = partial(without, keys)
        first = prompt(320, number)
        turns = {f"first {number}": first, f"next {number}": prompt(5, "next", first[:256])}
        for rid, tokens in turns.items():
            pair.begin(rid, tokens)
            pair.run(lambda rid=rid: rid in pair.decode.ended)
            assert pair.decode.loaded[rid] == pair.decode.computed[rid], keys
        finds_prefill = keys.isdisjoint({"do_remote_prefill", "bootstrap"})
        assert bool(pair.decode.loaded[f"first {number}"]) == finds_prefill, keys


@pytest.mark.ci
@pytest.mark.parametrize("name", in_ci(["windows", "hybrid"], "windows"))
def test_an_appended_token_is_refused_if_the_proxy_drops_the_keys_that_show_it(start, name):
    pair = start(CASES[name], policy="recompute")
    dropped = [{"early_token"}, {"kv_tokens"}, {"early_token", "kv_tokens"}]
    # At the second length, the appended token makes decode ask for one more block.
    for keys, length in product(dropped, (70, 385)):
        rid = f"{keys} {length}"
        asked = prompt(length, rid)
        answer = prefilled(pair, rid, asked)
        told = without(keys, answer.kv_transfer_params)
        assert endings(pair, [*asked, *answer.new_token_ids], told) == {"ERROR"}, rid

        pair.proxy = partial(without, keys)
        assert is_right(pair, f"by chance {rid}", [*prompt(71, rid), *answer.new_token_ids])


def prefilled(pair, rid, tokens, **more):
    """Return prefill's answer to a prompt."""
    pair.prefill.add(rid, tokens, {"do_remote_decode": True}, **more)
    pair.run(lambda: rid in pair.prefill.ended)
    return pair.prefill.ended[rid]


def endings(pair, tokens, told):
    """Return the finish reasons of two samples of a prompt on decode."""
    rids = [f"{sample} of {told['room']}" for sample in range(2)]
    for rid in rids:
        pair.decode.add(rid, tokens, told, arrival_time=float(told["room"]))
    pair.run(lambda: set(rids) <= pair.decode.ended.keys())
    return {pair.decode.ended[rid].finish_reason.name for rid in rids}


def with_embeddings(config):
    config.model_config.enable_prompt_embeds = True
    by_token.attention(config)


@pytest.mark.ci
def test_media_without_a_placeholder_are_missed_even_if_the_proxy_drops_their_key(start):
    pair = start(Case(with_embeddings, blocks=(32, 32)), policy="recompute")
    answer = prefilled(pair, "media", prompt(70), prompt_embeds=torch.rand(70, 8))
    assert endings(pair, prompt(70), without({"kv_media"}, answer.kv_transfer_params)) == {"ERROR"}

    text = prefilled(pair, "text", prompt(71)).kv_transfer_params
    assert endings(pair, prompt(71), without({"kv_media"}, text)) == {"LENGTH"}
    mixed_up = prefilled(pair, "mixed up", prompt(72)).kv_transfer_params
    assert endings(pair, prompt(72, "other"), mixed_up) == {"LENGTH"}


@pytest.mark.ci
@pytest.mark.parametrize(
    ("configure", "keys"),
    [(with_embeddings, {"kv_media"}), (by_token.some_windows, {"early_token", "kv_tokens"})],
)
def test_a_failed_load_is_recomputed_only_if_the_keys_show_the_prompt_to_be_whole(
    start, configure, keys
):
    pair = start(Case(configure, blocks=(32, 32)), policy="recompute")
    for length, dropped, ending in ((70, keys, "ERROR"), (71, set(), "LENGTH")):
        told = prefilled(pair, f"prompt of {length}", prompt(length)).kv_transfer_params
        unreachable = told | {"bootstrap": "no address"}
        assert endings(pair, prompt(length), without(dropped, unreachable)) == {ending}


@pytest.mark.ci
def test_a_prompt_that_fits_its_window_is_cached(start):
    pair = start(Case(by_token.some_windows, blocks=(32, 64)))
    assert is_right(pair, "first", prompt(by_token.WINDOW - 10))
    cached = [block for block in pair.decode.pool.blocks if block.block_hash]
    assert len(cached) == 2, "one block of the window, and one of full attention"


def test_blocks_that_have_left_the_window_are_not_sent(start):
    pair = start(CASES["windows"])
    secret = 0x77
    pair.begin("request", prompt(320))
    free = [block.block_id for block in pair.prefill.pool.blocks if not block.ref_cnt]
    for cache in pair.prefill.ranks[0].tensors.values():
        cache[free] = secret
    pair.run(lambda: "request" in pair.decode.loaded)
    for cache in pair.decode.ranks[0].tensors.values():
        assert not (cache == secret).all(dim=-1).any()


@pytest.mark.skipif(IS_BEFORE_0_36, reason="needs vLLM 0.36")
def test_vllms_checksums_verify_a_load_and_fail_a_shifted_one(start, monkeypatch):
    by_token.run_checksums_on_cpu(monkeypatch)
    pair = start(CASES["tp1-to-tp2"])
    assert is_right(pair, "right", prompt(130))
    with with_shifted_pages():
        assert pair.hand_over("control", prompt(130, "control")) is None


def test_what_stays_refused_has_a_remedy(start, monkeypatch):
    def refusal(case):
        pair = start(case)
        pair.begin("refused", prompt(70))
        pair.run(lambda: "refused" in pair.decode.ended)
        assert not pair.decode.loaded
        return mismatch(layout_of(pair.prefill), layout_of(pair.decode))

    smaller_on_decode = Case(by_token.attention, blocks=(64, 32))
    assert "--block-size), or a multiple" in refusal(smaller_on_decode)
    monkeypatch.setattr(block_sizes, "PLAIN_BACKENDS", ())
    assert "start both with the same" in refusal(CASES["attention"])


@pytest.mark.parametrize(("name", "may_differ"), [("attention", True), ("windows", False)])
def test_a_decode_with_windows_and_a_second_connector_needs_equal_blocks(start, name, may_differ):
    rank = start(CASES[name]).decode.ranks[0]
    transfer = SimpleNamespace(kv_connector="MultiConnector")
    worker = SimpleNamespace(vllm_config=SimpleNamespace(kv_transfer_config=transfer))
    assert block_sizes.may_differ(rank.config, rank.connector.groups, worker) == may_differ
