"""SGLang's real pools for models that do not run on a CPU: decode must hold the bytes that SGLang's
Mooncake backend moves.

Mooncake listens on all interfaces, so this needs a network namespace that has only loopback.
"""

from __future__ import annotations

import hashlib
import itertools
import os
import socket
from importlib import import_module
from importlib.util import find_spec
from types import SimpleNamespace

import pytest

if find_spec("sglang") is None:
    pytest.skip("needs SGLang: make engines", allow_module_level=True)

import numpy as np
import torch
from sglang.srt.configs.mamba_utils import Mamba2CacheParams, Mamba2StateDType, Mamba2StateShape
from sglang.srt.disaggregation import utils
from sglang.srt.disaggregation.base.conn import KVArgs
from sglang.srt.mem_cache.deepseek_v4_memory_pool import DeepSeekV4TokenToKVPool
from sglang.srt.mem_cache.memory_pool import HybridLinearKVPool, MambaPool

from kvpoll.engines import identity
from kvpoll.engines.sglang import backend as sglang
from kvpoll.engines.sglang import caches, plugin
from kvpoll.engines.sglang import groups as sglang_groups
from kvpoll.runtime.pools.layout import mismatch
from kvpoll.runtime.pools.plan import Copier
from kvpoll.testing import BackendClasses, BackendConformance, sglang_rank
from kvpoll.testing.backend_cluster import Cluster, Process, Request

pytestmark = pytest.mark.engines

PAGES = {"prefill": [3, 1, 2], "decode": [6, 2, 4]}
SLOTS = {"prefill": 1, "decode": 3}


def v4_pool(ratios, **more):
    return DeepSeekV4TokenToKVPool(
        max_num_reqs=4,
        swa_size=2048,
        c4_size=512,
        c128_size=16,
        c4_state_pool_size=128,
        c128_state_pool_size=512,
        page_size=256,
        swa_page_size=256,
        dtype=torch.float8_e4m3fn,
        c4_state_dtype=torch.float32,
        c128_state_dtype=torch.float32,
        qk_nope_head_dim=448,
        qk_rope_head_dim=64,
        indexer_head_dim=128,
        layer_num=len(ratios),
        device="cpu",
        enable_memory_saver=False,
        compression_ratios=ratios,
        **more,
    )


def deepseek_v4():
    target, draft = v4_pool([0, 4, 128, 4]), v4_pool([0], is_draft_worker=True)
    for each in (target, draft):
        each.full_to_swa_index_mapping = None
    return target, draft


def linear_states(tp_size, blocks=(64, 64, 128), device="cpu"):
    """The pool of a gated delta net, or without blocks of Mamba-2, whose convolution state SGLang
    does not describe.
    """
    shape = Mamba2StateShape.create(
        tp_world_size=tp_size,
        intermediate_size=128,
        n_groups=4,
        num_heads=8,
        head_dim=16,
        state_size=16,
        conv_kernel=4,
        conv_shard_groups=blocks and list(blocks),
    )
    params = Mamba2CacheParams(
        shape=shape,
        layers=[0, 2],
        dtype=Mamba2StateDType(conv=torch.float16, temporal=torch.float32),
    )
    return MambaPool(
        size=4, spec_state_size=4, cache_params=params, mamba_layer_ids=[0, 2], device=device
    )


def hybrid(states, layers, tp_size=1):
    heads = sglang_rank.HEADS // tp_size, sglang_rank.HEAD_DIM
    return HybridLinearKVPool(128, torch.float16, 16, *heads, layers, states.device, states)


def qwen3_5():
    states = linear_states(1)
    return hybrid(states, [1, 3]), hybrid(states, [0])


def describe(args, pool, draft=None):
    """Fill ``KVArgs`` from these pools, as the scheduler's queues do."""
    own, drafts = (
        pool.get_contiguous_buf_infos(),
        draft.get_contiguous_buf_infos() if draft else ([], [], []),
    )
    args.kv_data_ptrs, args.kv_data_lens, args.kv_item_lens = (
        [*a, *b] for a, b in zip(own, drafts, strict=True)
    )
    args.num_draft_entries, args.page_size = len(drafts[0]), pool.page_size
    args.kv_data_mem_kinds, args.prefill_end_layer = ["DRAM"] * len(args.kv_data_ptrs), 4
    given = pool
    if find_spec("sglang.srt.mem_cache.static_kv_storage"):
        storage = import_module("sglang.srt.mem_cache.static_kv_storage").StaticKVStorage
        allocator = SimpleNamespace(get_kvcache=lambda: pool, state=None)
        given = storage(
            SimpleNamespace(state_pool=None),
            allocator,
            draft_token_to_kv_pool=draft,
            num_hidden_layers=4,
        )
    utils.setup_state_kv_args(args, given, draft, 4)
    args.kvpoll_pool, args.kvpoll_draft_pool = pool, draft
    return args


def memories(args):
    """Every buffer, by the name of its list."""
    names = ["kv", *(f"{kind.value} {at}" for at, kind in enumerate(args.state_types))]
    lists = zip(
        [args.kv_data_ptrs, *args.state_data_ptrs],
        [args.kv_data_lens, *args.state_data_lens],
        strict=True,
    )
    return {
        name: [caches.memory(*each, "cpu").numpy() for each in zip(*columns, strict=True)]
        for name, columns in zip(names, lists, strict=True)
    }


class Pools(BackendConformance):
    """Ranks with the pools of a model in place of the suite's. lost: the group that kvpoll's
    prefill leaves out.
    """

    limit_s = 120.0

    def __init__(self, backend, pools, lost=""):
        self.backend, self.pools, self.lost = backend, pools, lost

    def classes(self):
        if self.backend == "kvpoll":
            return BackendClasses(**sglang.CLASSES)
        module = import_module("sglang.srt.disaggregation.mooncake.conn")
        parts = ("Manager", "Sender", "Receiver", "BootstrapServer")
        return BackendClasses(*(getattr(module, f"MooncakeKV{each}") for each in parts))

    def make_manager(self, args, mode, server_args):
        describe(args, *self.pools())
        rng = np.random.default_rng(0)
        for buffer in itertools.chain(*memories(args).values()):
            buffer[:] = rng.integers(1, 256, len(buffer), np.uint8) * (mode.value == "prefill")
        if self.backend == "kvpoll":
            plugin.register()
            import_module("sglang.srt.plugins.hook_registry").HookRegistry.apply_hooks()
            import_module("sglang_probe").lose(lambda: self.lost)
        else:
            os.environ["MC_FORCE_TCP"] = "1"
            engine = import_module(
                "sglang.srt.distributed.device_communicators.mooncake_transfer_engine"
            )
            engine.init_mooncake_transfer_engine("127.0.0.1", 0, None)
        manager = self.classes().manager(args, mode, server_args, bool(args.mla_compression_ratios))
        manager.rows = caches.Rows(args, "cpu")
        return manager


def hand_over(rank, number, tokens):
    """In a rank's process: publish or send a request with the page lists that the scheduler would
    give.
    """
    request, args, slot = rank.requests[number], rank.manager.kv_args, SLOTS[rank.side]
    lists = {"swa": lambda: np.array([slot], np.int32), "mamba": lambda: [np.array(slot)]}
    lists["c128_state"] = lambda: args.kvpoll_pool.request_state_transfer_indices(slot, tokens)
    pages, states = (
        np.array(PAGES[rank.side], np.int32),
        [lists[kind.value]() for kind in args.state_types],
    )
    request.transfer.prompt = bytes(identity.DIGEST_BYTES)
    if rank.side == "decode":
        request.transfer.send_metadata(pages, request.row, states, decode_prefix_len=0)
    else:
        request.transfer.pop_decode_prefix_len()
        request.transfer.init(len(pages), request.row)
        request.transfer.send(pages, states)


def contents(rank, number):
    """In a rank's process: of each buffer a digest, or None if it is still zero."""
    found = memories(rank.manager.kv_args)
    return {
        name: [hashlib.sha1(each).hexdigest() if each.any() else None for each in found[name]]
        for name in found
    }


@pytest.fixture
def moved(tmp_path, monkeypatch):
    """What decode's pools hold after one request."""
    assert [name for _, name in socket.if_nameindex()] == ["lo"], "run this in a network namespace"
    import_module("sglang.srt.managers.scheduler")  # once, and not in every forked rank
    monkeypatch.setattr(sglang_rank.Rank, "hand_over", hand_over, raising=False)
    monkeypatch.setattr(sglang_rank.Rank, "contents", contents, raising=False)

    def run(suite, tokens, fails=False):
        cluster = Cluster(suite, tmp_path)
        try:
            cluster.start("bootstrap", "prefill", "decode")
            request = Request(cluster, 5).open()
            for side in ("decode", "prefill"):
                request.wait(side, "WaitingForInput")
                request.call(side, "hand_over", tokens)
                if fails:
                    request.wait("decode", "Failed")
                    return request.call("decode", "cause")
            request.wait("decode", "Success")
            return request.call("decode", "contents")
        finally:
            cluster.kill(*cluster.processes)

    return run


@pytest.mark.parametrize(
    ("pools", "tokens", "lost"),
    [(deepseek_v4, 700, "compressor"), (deepseek_v4, 768, "draft window"), (qwen3_5, 40, "mamba")],
    ids=["deepseek-v4", "deepseek-v4 at a multiple of 128 tokens", "qwen3.5"],
)
def test_decode_holds_what_mooncake_moves_also_of_the_mtp_layer(moved, pools, tokens, lost):
    wanted = moved(Pools("mooncake", pools), tokens)
    assert all(
        all(each) or (name.startswith("c128") and tokens == 768) for name, each in wanted.items()
    )
    assert moved(Pools("kvpoll", pools), tokens) == wanted
    assert moved(Pools("kvpoll", pools, lost), tokens) != wanted


def test_deepseek_v4_with_mtp_on_decode_only_is_told_to_enable_it_on_prefill(moved, monkeypatch):
    def pools():
        context = import_module("sglang.srt.runtime_context")
        if context.get_disagg().disaggregation_mode == "prefill":
            return deepseek_v4()[:1]
        context.get_spec()._set("speculative_algorithm", "EAGLE")
        context.get_spec()._set("speculative_num_draft_tokens", 4)
        return deepseek_v4()

    monkeypatch.setattr(sglang_rank.Rank, "cause", cause, raising=False)
    assert "enable MTP on prefill too" in moved(Pools("kvpoll", pools), 700, fails=True)


def cause(rank, number):
    """In a rank's process: why a request has failed."""
    return rank.requests[number].transfer.transfer.failure


class Slices:
    """Runs in a rank's process, because SGLang's pools need its context."""

    limit_s = 120.0

    def classes(self):
        return None

    def make_manager(self, args, mode, server_args):
        return None


def slices(rank, sizes, blocks):
    """For each pair of ranks and each tensor: kvpoll's copies of slot 0, or its refusal, and the
    built-in backend's.
    """
    sides = [describe(KVArgs(), hybrid(linear_states(size, blocks), [1, 3])) for size in sizes]
    found = []
    for source, target in itertools.product(*map(range, sizes)):
        if source * sizes[1] // sizes[0] != target and target * sizes[0] // sizes[1] != source:
            continue
        ranks = zip(sides, (source, target), sizes, strict=True)
        groups = [
            [*sglang_groups.segmented("mamba", args, 0, (tp, size))] for args, tp, size in ranks
        ]
        for ours, theirs, entry in zip(*groups, (0, 2), strict=True):
            if problem := mismatch(ours.layout, theirs.layout):
                return problem
            copies = zip(*Copier(ours.layout, theirs.layout).copies([0], [0]), strict=True)
            built_in = utils.compute_mamba_state_slice_byte_blocks(
                src_item_len=sides[0].state_item_lens[0][entry],
                dst_item_len=sides[1].state_item_lens[0][entry],
                src_dim=sides[0].state_dim_per_tensor[0][entry],
                dst_dim=sides[1].state_dim_per_tensor[0][entry],
                outer_count=sides[0].state_slice_outer_counts[0][entry],
                src_attn_tp_size=sizes[0],
                dst_attn_tp_size=sizes[1],
                dst_tp_rank_in_group=target,
                local_tp_rank_in_group=source,
                conv_shard_groups=sides[0].state_conv_shard_groups[0][entry],
            )
            first_layer = [
                tuple(map(int, each)) for each in copies if each[0] < ours.layout.plane_bytes
            ]
            found.append((sorted(first_layer), built_in))
    return found


def test_a_linear_attention_is_resharded_as_by_the_built_in_backend_and_mamba_2_is_not(
    tmp_path, monkeypatch
):
    monkeypatch.setattr(sglang_rank.Rank, "slices", slices, raising=False)
    process = Process(Slices(), "prefill", 0, tmp_path)
    try:
        for sizes in ((1, 2), (2, 1), (4, 2), (1, 4)):
            found = process.call("slices", sizes, (64, 64, 128))
            assert len(found) == 2 * max(sizes) and all(ours == theirs for ours, theirs in found)
        assert "this Mamba state cannot be resharded" in process.call("slices", (1, 2), None)
    finally:
        process.kill()
