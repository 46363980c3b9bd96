"""vLLM serves through kvpoll: real servers, real hand-overs, the tokens of a single server. Needs
``make test-adapter ENGINE=vllm``.
"""

from __future__ import annotations

import ast
import asyncio
import inspect
import re
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest
from engines.support.asking import alone, answered, counting, is_free
from engines.support.page_bytes import SEEN, compare_pages

from kvpoll.commands.engine import stage
from kvpoll.harness.incident_result import RIGHT, Result
from kvpoll.harness.servers.model import make
from kvpoll.harness.servers.server import prompt, running
from kvpoll.harness.servers.vllm import VLLMPair as Pair
from kvpoll.sim.campaigns.plan import Plan, prepare
from kvpoll.spec.protocol import load
from kvpoll.spec.source import BadInput

COUNT = 16
SHORT_HOLD = {"bootstrap_timeout_s": 30, "admission_timeout_s": 29}


NOT_NEEDED = {
    "role", "requires_kv_delivery", "supports_divergent_local_hybrid_hits", "get_mem_pool_context", "finish_forward",
    "clear_connector_metadata", "has_connector_metadata", "set_host_xfer_buffer_ops", "reset_capture_state",
    "handle_preemptions", "get_kv_connector_kv_cache_events", "bind_kv_cache_manager", "supports_sleep_mode",
    "get_external_cache_hit_sources", "register_finished_partial_tail", "take_events", "has_pending_block_frees",
    "requires_piecewise_for_cudagraph", "get_finished_count", "set_xfer_handshake_metadata", "reset_cache",
    "supports_lookahead_block_hashes", "only_restores_canonical_kv", "on_kv_cache_ready",
    "requests_sliding_window_replay", "may_load_async", "has_unordered_loads", "supports_checkpoint", "checkpoint_prepare",
    "checkpoint_restore", "get_loaded_kv_cache_group_ids_for_prefix", "get_loadable_window_group_ids",
    "supports_load_range", "load_range_alignment", "update_state_after_alloc_for_range",
}  # fmt: skip
"""The hooks of vLLM 0.31 to 0.36 whose default is right for the connector."""


def hooks_in(source: str) -> dict[str, list[str]]:
    """The public methods of the classes that the connector inherits from, with their parameters."""
    classes = [
        each
        for each in ast.parse(source).body
        if getattr(each, "name", "") in ("KVConnectorBase_V1", "SupportsHMA")
    ]
    methods = [
        each for found in classes for each in found.body if isinstance(each, ast.FunctionDef)
    ]
    return {
        each.name: [arg.arg for arg in each.args.args] for each in methods if each.name[0] != "_"
    }


@pytest.mark.ci_newest
@pytest.mark.ci
def test_the_interface_is_as_the_connector_knows_it() -> None:
    """Fails for a hook that is new, gone or changed. ``make test-release`` runs it on
    every release.
    """
    from vllm.distributed.kv_transfer.kv_connector.v1 import base

    from kvpoll.engines.vllm import connector as vllm
    from kvpoll.engines.vllm import releases

    ours = hooks_in(
        inspect.getsource(vllm.KvpollConnector).replace("KvpollConnector", "SupportsHMA")
    )
    theirs = hooks_in(inspect.getsource(base))
    needed = ours.keys() - (releases.NEWER_HOOKS - theirs.keys())
    assert {name: theirs.get(name) for name in needed} == {name: ours[name] for name in needed}
    assert theirs.keys() - ours.keys() <= NOT_NEEDED


@pytest.mark.ci_newest
@pytest.mark.ci
def test_a_hook_that_has_moved_is_refused_at_start(monkeypatch: pytest.MonkeyPatch) -> None:
    from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorBase_V1

    from kvpoll.engines.vllm import connector as vllm
    from kvpoll.engines.vllm import internals

    monkeypatch.delattr(KVConnectorBase_V1, "on_new_request")
    monkeypatch.setattr(KVConnectorBase_V1, "get_finished", lambda self: None)
    with pytest.raises(
        BadInput, match=r"on_new_request is missing; the hook get_finished takes \(self\)"
    ):
        internals.check_hooks(vllm.KvpollConnector)


@pytest.mark.ci_newest
@pytest.mark.ci
def test_what_is_not_supported_is_refused_by_name(monkeypatch: pytest.MonkeyPatch) -> None:
    from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorBase_V1

    from kvpoll.engines.vllm.internals import check_settings

    monkeypatch.delattr(KVConnectorBase_V1, "unregister_kv_caches", raising=False)
    config = mock.Mock(**{"kv_transfer_config.kv_role": "kv_consumer"})
    config.parallel_config = SimpleNamespace(
        tensor_parallel_size=1,
        pipeline_parallel_size=2,
        decode_context_parallel_size=1,
        prefill_context_parallel_size=2,
    )
    config.speculative_config.method = "eagle"
    spec = type("CrossAttentionSpec", (), {"block_size": 16, "prefix_cacheable": True})()
    group = SimpleNamespace(layer_names=["a"], kv_cache_spec=spec, host_resident=False)
    with pytest.raises(BadInput) as told:
        check_settings(config, SimpleNamespace(kv_cache_groups=[group]), "nixl")
    for name in (
        "--prefill-context-parallel-size",
        "size on decode",
        "draft model",
        "--enable-sleep-mode",
        "CrossAtt",
    ):
        assert name in str(told.value)
    assert "(use tcp, or --enable-cumem-allocator" in str(told.value)


@pytest.mark.ci
@pytest.mark.parametrize(
    ("extra", "told"),
    [
        ({}, "127.0.0.1:8999"), ({"bootstrap": "0.0.0.0:70", "advertise": "node-1"}, "node-1:71"),
        ({"host": "::", "advertise": "fd00::7"}, "[fd00::7]:8999"), ({"bootstrap": "http://[::1]:70/"}, "[::1]:71"),
        ({"bootstrap": "10.0.0.7:70", "host": "0.0.0.0", "advertise": "10.0.0.8"}, "10.0.0.7:71"),
    ],
)  # fmt: skip
def test_the_bootstrap_address_that_the_second_dp_rank_gives_to_decode(
    extra: dict[str, str], told: str
) -> None:
    assert schedulers_half(extra).bootstrap == told


@pytest.mark.ci
def test_blocks_whose_pins_have_raised_are_not_given_back_to_vllm_until_they_are_pinned() -> None:
    from kvpoll.engines.vllm.workers import WorkerMetadata

    connector, pool = schedulers_half({}), mock.Mock(blocks=range(9))
    pool.touch.side_effect = [None, MemoryError, MemoryError, None]
    connector.bind_gpu_block_pool(pool)

    def step(quarantine: Any, finished: set[str], failed: set[str]) -> set[str]:
        output = SimpleNamespace(
            kv_connector_worker_meta=quarantine, finished_recving=finished, failed_recving=failed
        )
        connector.update_connector_output(output)
        return output.finished_recving

    assert step(WorkerMetadata([1, 2]), set(), set()) == set(), "the first of two TP ranks"
    assert step(WorkerMetadata(unpin=[1]), {"failed", "loaded"}, {"failed"}) == {"loaded"}
    pool.free_blocks.assert_not_called()
    assert step(None, set(), set()) == {"failed"} and connector.has_pending_push_work()
    assert (
        step(WorkerMetadata(unpin=[2]), set(), set()) == set()
        and not connector.has_pending_push_work()
    )
    assert pool.free_blocks.call_args_list == [mock.call([1]), mock.call([2])]


def schedulers_half(extra: dict[str, str]) -> Any:
    """A connector of the second DP rank. This half opens no socket."""
    from kvpoll.engines.vllm.connector import KvpollConnector

    sizes = dict.fromkeys(
        (f"{name}_parallel_size" for name in ("pipeline", "decode_context", "prefill_context")), 1
    )
    sizes["tensor_parallel_size"] = 1
    config = SimpleNamespace(
        kv_transfer_config=SimpleNamespace(kv_role="kv_producer", kv_connector_extra_config=extra),
        parallel_config=SimpleNamespace(data_parallel_index=1, worker_cls="auto", **sizes),
        speculative_config=None,
        lora_config=None,
        cache_config=SimpleNamespace(),
        model_config=SimpleNamespace(
            enable_sleep_mode=False,
            is_multimodal_model=False,
            enable_prompt_embeds=False,
            hf_config=None,
        ),
        num_prefill_lookahead_tokens=0,
    )
    return KvpollConnector(config, None, SimpleNamespace(kv_cache_groups=[]))


@pytest.mark.ci_newest
@pytest.mark.ci
@pytest.mark.parametrize(
    ("given", "admission_s"),
    [
        ({}, 45),
        ({"bootstrap_timeout_s": 30}, 22.5),
        ({"bootstrap_timeout_s": "600"}, 45),
        (SHORT_HOLD, 29),
    ],
)
def test_a_shorter_hold_of_unclaimed_blocks_is_not_refused(
    given: dict[str, Any], admission_s: float
) -> None:
    from kvpoll.engines.vllm.timeouts import numbers

    protocol = load()
    profile = protocol.changed(protocol.profile("reference"), (), numbers(given))
    assert protocol.sound(profile).number("admission_timeout_s") == admission_s


def full_attention(layers: list[str], shape: dict[str, Any]) -> Any:
    """A group of caches, in the classes of the installed release."""
    from vllm.v1 import kv_cache_interface as classes
    from vllm.v1.core.single_type_kv_cache_manager import FullAttentionManager

    if hasattr(classes, "KVCacheGroupSpec"):
        return classes.KVCacheGroupSpec(layers, classes.FullAttentionSpec(**shape))
    manager = classes.ManagerConfig(FullAttentionManager, FullAttentionManager.Params())
    return classes.KVCacheGroup(
        dict.fromkeys(layers, classes.AttentionSpec(**shape)), manager, shape["block_size"]
    )


def gpu_caches():
    """Returns a model's configuration, and a function that allocates its caches as on a GPU."""
    import torch
    from vllm.config import CacheConfig, KVTransferConfig
    from vllm.v1.attention.backends.utils import (
        get_supported_kv_cache_layouts,
        resolve_kv_cache_layout,
    )

    from kvpoll.engines.vllm.caches import Caches

    transfer = KVTransferConfig(
        "KvpollConnector", kv_connector_module_path="kvpoll.engines.vllm", kv_role="kv_both"
    )
    model = SimpleNamespace(get_total_num_hidden_layers=lambda: 1, get_total_num_kv_heads=lambda: 2)
    any_layout = [[layout.name for layout in get_supported_kv_cache_layouts([])]]

    def caches(
        dtype: str = "fp8", block: int = 16, tp: int = 1, names: Any = ("layers.0",), **more: Any
    ) -> Any:
        cache = CacheConfig(cache_dtype=dtype, block_size=block)
        config = SimpleNamespace(
            cache_config=cache,
            kv_transfer_config=transfer,
            model_config=model,
            speculative_config=None,
            parallel_config=SimpleNamespace(
                decode_context_parallel_size=1, pipeline_parallel_size=1
            ),
            num_prefill_lookahead_tokens=0,
            compilation_config=SimpleNamespace(static_forward_context={}),
        )
        order = resolve_kv_cache_layout(config, any_layout).layer_view_order
        memory = {
            name: torch.zeros([(8, 2, 16, 64)[axis] for axis in order], dtype=torch.uint8)
            for name in names
        }
        tensors = {
            name: each.permute([order.index(axis) for axis in range(4)])
            for name, each in memory.items()
        }
        tensors["layers.9.shares"] = tensors[names[0]]
        shape = {
            "block_size": block,
            "num_kv_heads": 1 if more else 2,
            "head_size": 32,
            "dtype": torch.uint8,
            **more,
        }
        groups = SimpleNamespace(
            num_blocks=8 * 16 // block, kv_cache_groups=[full_attention(list(tensors), shape)]
        )
        return Caches(tensors, config, groups, (), (0, tp))

    return model, caches


@pytest.mark.ci_newest
@pytest.mark.ci
def test_kv_caches_as_gpus_have_them_fit_or_are_refused() -> None:
    """Attention on a GPU takes any layout, and vLLM's first choice is one whose pages are not in
    one piece. Some of it divides vLLM's blocks, or has another axis in place of the heads; some
    layers have two caches, or another's.
    """
    from kvpoll.runtime.pools.matching import mismatch

    model, caches = gpu_caches()

    def differs(*sides: Any) -> str:
        return mismatch(*(each.pool().layout for each in sides)) or ""

    assert differs(caches(), caches("fp8_e4m3")) == ""
    assert "fp8_e5m2 KV" in differs(caches(), caches("fp8_e5m2"))
    assert caches(block=32).pages([[3]]) == [6, 7]
    assert differs(caches(block=32), caches()) == "", "the kernels' blocks are equal"
    assert "packed KV cannot be resharded" in differs(
        caches(num_head_slots=2), caches(tp=2, num_head_slots=2)
    )
    assert caches().pool().layout.layers == (0,)
    assert len(caches(names=("layers.0.attn", "layers.0.indexer")).pool().layout.layers) == 2
    # the connector then asks for no layout, and a draft's heads lie behind its tokens
    model.use_mla = True
    assert [plane.shape for plane in caches().pool().tensors().values()] == [(8, 16, 2, 64)]
    assert caches().pool().layout.order == "NHD"


@pytest.mark.parametrize("length", [20, 32, 100, 333])
def test_the_tokens_are_those_of_a_single_server(pair: Pair, length: int) -> None:
    asked = prompt(length)
    wanted = alone(pair, asked, COUNT)
    with counting(pair.decode, {"ok": 2}):
        assert answered(pair, asked, COUNT) == wanted
        assert answered(pair, asked, COUNT) == wanted, "and when decode has most of it in its cache"


def test_requests_at_once_share_the_beginning_of_their_prompts(pair: Pair) -> None:
    begin = prompt(160, 1)
    asked = [prompt(10 + 7 * number, number, begin) for number in range(12)]
    with counting(pair.decode, {"ok": 12}), ThreadPoolExecutor(6) as pool:
        got = list(pool.map(lambda each: answered(pair, each, 8), asked))
    assert got == [alone(pair, each, 8) for each in asked]
    assert is_free(pair.prefill) and is_free(pair.decode)


def test_several_samples_of_one_prompt(pair: Pair) -> None:
    asked = prompt(90, 2)
    with counting(pair.decode, {"ok": 1}):
        # greedy has one only
        answer = asyncio.run(pair.answer(asked, 8, n=2, temperature=1, top_k=1))
    assert [choice["token_ids"] for choice in answer["choices"]] == [alone(pair, asked, 8)] * 2
    assert is_free(pair.prefill) and is_free(pair.decode)


@pytest.mark.parametrize(
    "more", [{"n": 3, "temperature": 1, "top_k": 1}, {"prompt": [prompt(200, k) for k in "abc"]}]
)
def test_samples_and_lists_of_prompts_strand_no_blocks_on_prefill(
    pair: Pair, more: dict[str, Any]
) -> None:
    """A response names one room, and prefill held the blocks of the others for a minute."""
    body = {
        "model": "tiny",
        "prompt": prompt(200, "n"),
        "temperature": 0,
        "return_token_ids": True,
        **more,
    }
    first = asyncio.run(
        pair.prefill.post("/v1/completions", body | {"max_tokens": 1, "kv_transfer_params": THERE})
    )
    told = {"max_tokens": 8, "ignore_eos": True, "kv_transfer_params": first["kv_transfer_params"]}
    with counting(pair.decode, {"ok": 1}):
        choices = asyncio.run(pair.decode.post("/v1/completions", body | told))["choices"]
    assert is_free(pair.prefill, 10) and is_free(pair.decode, 10)
    assert [each["token_ids"] for each in choices] == [
        alone(pair, each["prompt_token_ids"], 8) for each in choices
    ]


HERE, THERE = {"do_remote_prefill": True}, {"do_remote_decode": True}
MEANINGLESS = [
    ("decode", HERE), ("decode", HERE | {"remote_engine_id": "x", "remote_block_ids": [1], "remote_host": "127.0.0.1"}),
    ("decode", HERE | {"room": 5, "bootstrap": 7}), ("decode", {"room": []}), ("decode", THERE),
    ("prefill", THERE | {"room": "abc"}), ("prefill", HERE | {"room": 5, "bootstrap": "127.0.0.1:1"}),
]  # fmt: skip


def test_what_clients_write_into_kv_transfer_params_costs_nobody_a_server(pair: Pair) -> None:
    """A request with parameters that mean nothing, or are for the other side, is served as if it
    had none.
    """
    asked = prompt(60, 8)
    wanted = alone(pair, asked, COUNT)
    for name, params in MEANINGLESS:
        with counting(getattr(pair, name), {"bad_params": 1}):
            got = asyncio.run(getattr(pair, name).complete(asked, COUNT, params))
        assert pair.tokens(got) == wanted, (name, params)
    assert is_free(pair.prefill) and is_free(pair.decode)
    with counting(pair.decode, {"ok": 1}):
        assert answered(pair, asked, COUNT) == wanted


def test_a_hand_over_that_is_asked_for_again_is_computed_by_decode(pair: Pair) -> None:
    """Prefill has answered before decode is asked, so a room that it does not know any more is over
    at once.
    """
    asked = prompt(70, 9)
    told = asyncio.run(pair.first(asked))
    with counting(pair.decode, {"ok": 1, "room_in_use": 1}):
        answers = [
            asyncio.run(pair.decode.complete(asked, COUNT, dict(told), cache_salt=salt))
            for salt in "ab"
        ]
    assert [pair.tokens(each) for each in answers] == [alone(pair, asked, COUNT)] * 2
    assert is_free(pair.prefill) and is_free(pair.decode)


def test_a_room_number_that_a_client_gives_twice_brings_nobody_the_kv_of_another(
    pair: Pair,
) -> None:
    """Both prompts have as many blocks, so that nothing else would tell them apart."""
    asked = [prompt(70, 12), prompt(70, 13)]
    told = [asyncio.run(pair.first(each, 777)) for each in asked]
    with counting(pair.decode, {"ok": 2}):
        for each, params in zip(asked, told, strict=True):
            assert pair.tokens(asyncio.run(pair.decode.complete(each, COUNT, params))) == alone(
                pair, each, COUNT
            )


@pytest.mark.ci
def test_kv_of_another_prompt_is_not_used(pair: Pair) -> None:
    """A router has mixed up the answers of prefill; both prompts have as many blocks. Decode
    computes by itself.
    """
    asked = prompt(70, 14)
    told = asyncio.run(pair.first(prompt(70, 15)))
    with counting(pair.decode, {"prefill has computed another prompt": 1}):
        assert pair.tokens(asyncio.run(pair.decode.complete(asked, COUNT, told))) == alone(
            pair, asked, COUNT
        )
    assert (
        f"room {told['room']}: its KV did not arrive: prefill has computed"
        in pair.decode.log.read_text()
    )
    assert is_free(pair.prefill) and is_free(pair.decode)


def test_a_request_that_needs_no_load_is_declined_on_both_sides(pair: Pair) -> None:
    with counting(pair.prefill, {"declined": 1}), counting(pair.decode, {"declined": 1}):
        assert len(answered(pair, prompt(70, 18), COUNT, prompt_logprobs=1)) == COUNT


def test_prefill_may_generate_more_than_the_first_token(pair: Pair) -> None:
    """Blocks of what it has generated are not part of the prompt."""
    asked = prompt(60, 10)
    told = asyncio.run(pair.prefill.complete(asked, 40, dict(THERE)))["kv_transfer_params"]
    with counting(pair.decode, {"ok": 1}):
        assert pair.tokens(asyncio.run(pair.decode.complete(asked, COUNT, told))) == alone(
            pair, asked, COUNT
        )


def test_decode_with_another_model_is_told_so_and_computes_by_itself(
    pair: Pair, other_decode: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its KV would have the right form, and mean something else."""
    make(tmp_path, seed=2)
    monkeypatch.setattr(pair, "model", tmp_path)
    other_decode()
    assert isinstance(answered(pair, prompt(60, 11), COUNT), list)
    assert "weights of the model differs: prefill has" in pair.decode.log.read_text(
        errors="replace"
    )
    assert "event=failed" in pair.decode.log.read_text(errors="replace"), (
        "what the runtime warns of is shown"
    )


def test_decode_with_other_rope_settings_is_told_so_and_computes_by_itself(
    pair: Pair, other_decode: Any
) -> None:
    other_decode(
        "--hf-overrides",
        '{"rope_parameters": {"rope_type": "linear", "factor": 4.0, "rope_theta": 10000.0}}',
    )
    asked = prompt(60, 16)
    got = answered(pair, asked, COUNT)
    assert (
        got
        == pair.tokens(asyncio.run(pair.decode.complete(asked, COUNT, cache_salt="alone")))
        != alone(pair, asked, COUNT)
    )
    assert "RoPE configuration differs: prefill has" in pair.decode.log.read_text(errors="replace")


def test_decode_with_another_attention_backend_is_told_so_and_computes_by_itself(
    pair: Pair, other_decode: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pair, "connector", "engines.vllm.injected.flash_connector:KvpollConnector")
    other_decode()
    asked = prompt(60, 17)
    assert answered(pair, asked, COUNT) == alone(pair, asked, COUNT)
    assert re.search(
        "attention backend differs: .*CPU_ATTN.*FLASH_ATTN",
        pair.decode.log.read_text(errors="replace"),
    )


def test_decode_has_two_tensor_parallel_ranks_and_prefill_one(
    pair: Pair, other_decode: Any
) -> None:
    """Each gets its heads of every block."""
    other_decode("--tensor-parallel-size", "2")
    asked = [prompt(length, 7) for length in (20, 100, 333)]
    with counting(pair.decode, {"ok": 2 * len(asked)}):
        assert [answered(pair, each, COUNT) for each in asked] == [
            alone(pair, each, COUNT) for each in asked
        ]
    assert is_free(pair.decode) and is_free(pair.prefill)


def test_prefill_is_killed_while_decode_waits_and_comes_back(model: Path, tmp_path: Path) -> None:
    result = Result("prefill-killed", "vllm", "kvpoll")
    with running(Pair(model, tmp_path, options={"numbers": {"waiting_timeout_s": 30.0}})) as pair:
        stage(pair, prepare(Plan("prefill-killed")), 0, result)
    assert not result.problems and [answer.told for answer in result.answers] == [RIGHT]


def test_every_block_arrives_with_its_bytes_and_one_in_a_wrong_place_is_seen(
    model: Path, tmp_path: Path
) -> None:
    """The controls: some mistakes change the tokens, and whole blocks that change places only the
    bytes. vLLM's memory cannot be shared, so shm gives way to tcp, and who reads the log is told.
    """
    with running(
        Pair(
            model,
            tmp_path,
            "engines.vllm.injected.spoiled_connector:SpoiledConnector",
            {"transport": "shm"},
        )
    ) as spoiled:
        assert compare_pages(spoiled) == SEEN
        assert "written over tcp in place of shm" in (tmp_path / "decode.log").read_text()
