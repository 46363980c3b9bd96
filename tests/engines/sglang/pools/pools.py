"""Builds SGLang's own pools, on a CPU, for models that run only on a GPU.

Each function of a model runs in a rank's process, and reads the side and the TP size from there.
"""

from __future__ import annotations

from array import array
from importlib import import_module
from importlib.metadata import version
from importlib.util import find_spec
from types import SimpleNamespace
from typing import NamedTuple

import numpy as np
import torch
from sglang.srt.configs.mamba_utils import Mamba2CacheParams, Mamba2StateDType, Mamba2StateShape
from sglang.srt.disaggregation import utils
from sglang.srt.managers.scheduler import Req
from sglang.srt.mem_cache import memory_pool
from sglang.srt.mem_cache.deepseek_v4_memory_pool import DeepSeekV4TokenToKVPool
from sglang.srt.mem_cache.memory_pool import HybridLinearKVPool, MambaPool
from sglang.srt.mem_cache.ple_state_pool import NGramPool, ShortConvPool
from sglang.srt.mem_cache.qsa_kv_pool import QSATokenToKVPool
from sglang.srt.mem_cache.swa_memory_pool import SWAKVPool
from sglang.srt.plugins import load_plugins
from sglang.srt.runtime_context import get_disagg, get_parallel, get_spec
from sglang.srt.sampling.sampling_params import SamplingParams

from kvpoll.engines.sglang import plugin
from kvpoll.harness.servers import sglang_rank

LAYERS = range(4)
"""The layers of each model. A hybrid one has full attention in the odd layers."""

ON_CPU = {"device": "cpu", "enable_memory_saver": False}


class Model(NamedTuple):
    """Holds what a scheduler gives to its transfer backend."""

    pool: object
    draft: object = None
    ring: object = None
    corrector: object = None
    kv_cache_dtype: str = "auto"


class Buffers(NamedTuple):
    """SGLang's description of a pool's buffers: three lists with an entry for each."""

    addresses: list
    lengths: list
    page_lengths: list


def is_decode():
    return get_disagg().disaggregation_mode == "decode"


def speculate(algorithm):
    """Turn on speculative decoding with four draft tokens in this process."""
    get_spec()._set("speculative_algorithm", algorithm)
    get_spec()._set("speculative_num_draft_tokens", 4)


def shape(page_size=16, **changes):
    """Return the arguments of an attention pool of eight pages."""
    return {
        "size": 7 * page_size,
        "page_size": page_size,
        "dtype": torch.float16,
        "head_num": sglang_rank.HEADS // get_parallel().attn_tp_size,
        "head_dim": sglang_rank.HEAD_DIM,
        **ON_CPU,
        **changes,
    }


def latent_shape(page_size=16):
    """Return the arguments of an MLA pool of eight pages."""
    return {
        "size": 7 * page_size,
        "page_size": page_size,
        "dtype": torch.float16,
        "kv_lora_rank": 32,
        "qk_rope_head_dim": 16,
        **ON_CPU,
    }


def v4_pool(ratios, **more):
    """Build DeepSeek-V4's pool, with a layer for each of these compression ratios."""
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


def deepseek_v4(algorithm="EAGLE"):
    speculate(algorithm)
    target = v4_pool([0, 4, 128, 4])
    draft = v4_pool([0], is_draft_worker=True)
    target.full_to_swa_index_mapping = None
    draft.full_to_swa_index_mapping = None
    return Model(target, draft)


def deepseek_v4_dspark():
    return deepseek_v4("DSPARK")


def deepseek_v4_mtp_on_decode():
    return with_draft_on(["decode"], deepseek_v4)


def linear_states(tp_size, blocks=(64, 64, 128), device="cpu", layers=(0, 2)):
    """Build the state pool of a gated delta net, or without ``blocks`` that of Mamba-2.

    SGLang does not describe Mamba-2's convolution state.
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
        layers=list(layers),
        dtype=Mamba2StateDType(conv=torch.float16, temporal=torch.float32),
    )
    return MambaPool(
        size=4, spec_state_size=4, cache_params=params, mamba_layer_ids=list(layers), device=device
    )


def hybrid(states, layers, tp_size=1):
    """Build a pool with full attention in these layers, beside a pool of linear states."""
    local_heads = sglang_rank.HEADS // tp_size
    return HybridLinearKVPool(
        128, torch.float16, 16, local_heads, sglang_rank.HEAD_DIM, layers, states.device, states
    )


def qwen3_5():
    tp_size = get_parallel().attn_tp_size
    states = linear_states(tp_size)
    return Model(hybrid(states, [1, 3], tp_size), hybrid(states, [0], tp_size))


def qwen3_8(layers=LAYERS, draft_tokens=4):
    """Build sparse and linear attention, with the states of per-layer embeddings and with MTP."""
    states = linear_states(get_parallel().attn_tp_size, layers=layers[::2])
    if 2 in layers:
        states.register_slot_state(
            ShortConvPool(size=4, state_shape=(8, 3), layer_ids=[2], dtype=torch.float16, **ON_CPU)
        )
        states.register_slot_state(NGramPool(size=4, context_len=2, eos_token_id=0, **ON_CPU))
    sparse = {
        "qsa_index_kv_heads": 1,
        "qsa_index_head_dim": 16,
        "qsa_compress_ratio": 4,
        "qsa_token_topk": 8,
        "num_request_slots": 5,
    }
    if "qsa_max_rows_per_request" in QSATokenToKVPool.__init__.__code__.co_varnames:
        sparse["qsa_max_rows_per_request"] = draft_tokens

    def pool(ids):
        return QSATokenToKVPool(
            full_attention_layer_ids=ids, mamba_pool=states, **shape(), **sparse
        )

    has_draft = LAYERS[-1] in layers and draft_tokens > 1
    return Model(pool(list(layers[1::2])), pool([0]) if has_draft else None)


def qwen3_8_mtp_on_decode():
    return with_draft_on(["decode"], qwen3_8)


def glm_next(layers=LAYERS):
    """Build linear attention and DSA with pooled keys. Decode's ring is longer than prefill's."""
    index = {
        "index_head_dim": 128,
        "kv_cache_dim": 48,
        "index_kpool": 4,
        "index_kpool_compress": True,
        "tail_extra_slots": 6 if is_decode() else 3,
        "max_running_requests": 4,
        **latent_shape(256 if version("sglang") != "0.5.21" else 64),
    }
    target = HybridLinearKVPool(
        head_num=1,
        head_dim=48,
        full_attention_layer_ids=list(layers[1::2]),
        start_layer=layers[0],
        mamba_pool=linear_states(get_parallel().attn_tp_size, layers=layers[::2]),
        use_mla=True,
        use_dsa=True,
        **index,
    )
    draft = memory_pool.DSATokenToKVPool(layer_num=1, **index) if LAYERS[-1] in layers else None
    return Model(target, draft)


def minimax_layers(layers, dense):
    """Return the arguments of a MiniMax pool in which all but the ``dense`` layers are sparse."""
    sparse = [layer for layer in LAYERS if layer not in dense]
    return {
        "idx_head_dim": 128,
        "dense_layer_ids": dense,
        "sparse_layer_ids": sparse,
        "disable_value_sparse_layer_ids": sparse,
        "start_layer": layers.start,
        "end_layer": layers.stop,
    }


def minimax_m3(layers=LAYERS):
    return Model(memory_pool.MiniMaxSparseKVPool(**shape(), **minimax_layers(layers, dense=[0])))


def minimax_nvfp4(layers=LAYERS):
    module = import_module("sglang.srt.mem_cache.minimax_m3_nvfp4_pool")
    pool = module.MiniMaxM3Nvfp4KVPool(
        **shape(128, head_dim=128), **minimax_layers(layers, dense=[])
    )
    return Model(pool, kv_cache_dtype="nvfp4")


def mxfp8_windows(layers=LAYERS):
    pool = SWAKVPool(
        size_swa=7 * 128,
        swa_attention_layer_ids=list(layers[::2]),
        full_attention_layer_ids=list(layers[1::2]),
        token_to_kv_pool_class=memory_pool.MHATokenToKVPoolMXFP8,
        **shape(128, dtype=torch.float8_e4m3fn),
    )
    return Model(pool, kv_cache_dtype="mxfp8")


def mxfp8_hybrid():
    """Build a cache whose scales SGLang does not list."""
    pool = HybridLinearKVPool(
        full_attention_layer_ids=[1, 3],
        mamba_pool=linear_states(1),
        full_kv_pool_class=memory_pool.MHATokenToKVPoolMXFP8,
        **shape(128, dtype=torch.float8_e4m3fn),
    )
    return Model(pool, kv_cache_dtype="mxfp8")


def fp4(layers=LAYERS):
    methods = import_module("sglang.srt.layers.quantization.fp4_kv_cache_quant_method")
    pool = memory_pool.MHATokenToKVPool(
        layer_num=len(layers),
        start_layer=layers[0],
        quant_method=methods.FP4MXBlock16KVCacheMethod(),
        **shape(dtype=torch.float4_e2m1fn_x2),
    )
    return Model(pool, kv_cache_dtype="fp4_mx_block16")


def draft_ring(pool, page_size=None):
    """Build the ring in which a DFlash draft keeps its window."""
    return import_module("sglang.srt.speculative.dflash_draft_ring").DFlashDraftKVRing(
        rows_per_req=16,
        window_left=11,
        req_to_token_rows=5,
        dcp_size=1,
        dcp_rank=0,
        device="cpu",
        pool=pool,
        page_size=page_size,
    )


def dflash_mla(layers=LAYERS):
    """Build a DFlash draft with MLA, its ring and its corrector."""
    target = memory_pool.MLATokenToKVPool(
        layer_num=len(layers), start_layer=layers[0], **latent_shape()
    )
    if LAYERS[-1] not in layers:
        return Model(target)
    draft = memory_pool.MLATokenToKVPool(layer_num=2, **latent_shape())
    network = SimpleNamespace(
        context_window=8, blocks=[SimpleNamespace(cross_kv=torch.nn.Linear(4, 16))]
    )
    corrector = import_module("sglang.srt.speculative.domino_corrector").CorrectorContext(
        network, pool=draft, req_pool_rows=5
    )
    return Model(target, ring=draft_ring(draft), corrector=corrector)


def dflash_mha():
    target = memory_pool.MHATokenToKVPool(layer_num=len(LAYERS), **shape())
    draft = memory_pool.MHATokenToKVPool(layer_num=2, **shape())
    return Model(target, ring=draft_ring(draft, page_size=16))


def deepseek_r1():
    def pool(layers):
        return memory_pool.MLATokenToKVPool(layer_num=layers, **latent_shape())

    return Model(pool(len(LAYERS)), pool(1))


def deepseek_v3_2():
    def pool(layers):
        index = {"index_head_dim": 128, "kv_cache_dim": 48}
        return memory_pool.DSATokenToKVPool(layer_num=layers, **index, **latent_shape(64))

    return Model(pool(len(LAYERS)), pool(1))


def gpt_oss():
    pool = SWAKVPool(
        size_swa=7 * 16, swa_attention_layer_ids=[0, 2], full_attention_layer_ids=[1, 3], **shape()
    )
    return Model(pool)


def with_draft(build):
    """Build a model with its own draft, or else with one of EAGLE."""
    model = build()
    if model.draft or model.ring:
        return model
    eagle = memory_pool.MHATokenToKVPool(layer_num=1, **shape(model.pool.page_size))
    return model._replace(draft=eagle)


def without_draft(build):
    """Build a model as it is without speculative decoding."""
    # Speculative decoding also changes the size of these two targets' state.
    if build in (deepseek_v4, deepseek_v4_dspark):
        return Model(v4_pool([0, 4, 128, 4]))
    if build is qwen3_8:
        return qwen3_8(draft_tokens=1)
    return build()._replace(draft=None, ring=None, corrector=None)


def with_draft_on(sides, build):
    """Build a model, with a draft only if this rank's side is one of ``sides``."""
    return with_draft(build) if get_disagg().disaggregation_mode in sides else without_draft(build)


def select_kvpoll():
    """Activate the plugin in this process, so that ``describe`` goes through its hook."""
    get_disagg()._set("disaggregation_transfer_backend", plugin.BACKEND)
    load_plugins()
    # In a server, this hook wraps the call that publishes the settings.
    plugin.configure(lambda: None)


class HookedRank(sglang_rank.Rank):
    """Lets kvpoll find a request's prompt and metadata row by itself, as in a scheduler."""

    def open(self, number, room):
        super().open(number, room)
        if get_disagg().disaggregation_transfer_backend != plugin.BACKEND:
            return
        opened = self.requests[number]
        # kvpoll holds only a weak reference to it.
        opened.req = Req(
            str(number), "", array("q", [number]), SamplingParams(), bootstrap_room=room
        )
        queue = SimpleNamespace(metadata_buffers=self.metadata, scheduler=None)
        self.manager._attach(queue, opened.req, opened.transfer)


def describe(args, pool, draft=None, ring=None, corrector=None, kv_cache_dtype="auto"):
    """Fill ``KVArgs`` from the fields of a ``Model``, as the scheduler's queues do."""
    storage = pool
    of_storage = {}
    if find_spec("sglang.srt.mem_cache.static_kv_storage"):
        storage = import_module("sglang.srt.mem_cache.static_kv_storage").StaticKVStorage(
            SimpleNamespace(state_pool=None),
            SimpleNamespace(get_kvcache=lambda: pool, state=None),
            draft_token_to_kv_pool=draft,
            num_hidden_layers=len(LAYERS),
        )
        of_storage = {"storage": storage}
    of_target = Buffers(*utils.get_kv_transfer_buf_infos(storage)[:3])
    of_draft = Buffers(*draft.get_contiguous_buf_infos()[:3]) if draft else Buffers([], [], [])
    args.kv_data_ptrs = [*of_target.addresses, *of_draft.addresses]
    args.kv_data_lens = [*of_target.lengths, *of_draft.lengths]
    args.kv_item_lens = [*of_target.page_lengths, *of_draft.page_lengths]
    args.num_draft_entries = len(of_draft.addresses)
    args.kv_layer_ids = utils.build_kv_layer_ids(
        token_to_kv_pool=pool,
        draft_token_to_kv_pool=draft,
        num_draft_entries=args.num_draft_entries,
        num_hidden_layers=len(LAYERS),
        **of_storage,
    )
    args.kv_data_mem_kinds = ["DRAM"] * len(args.kv_data_ptrs)
    args.kv_cache_dtype_str = kv_cache_dtype
    args.page_size = pool.page_size
    args.prefill_swa_start_layer = 0
    args.prefill_end_layer = len(LAYERS)
    if hasattr(utils, "setup_page_row_kv_args"):
        utils.setup_page_row_kv_args(
            args,
            token_to_kv_pool=pool,
            transfer_backend=utils.TransferBackend.MOONCAKE,
            draft_token_to_kv_pool=draft,
        )
    rings = {"draft_kv_ring": ring, "corrector_context": corrector} if ring else {}
    utils.setup_state_kv_args(args, storage, draft, len(LAYERS), **rings)
    return args


def state_indices(model, state_type, pages, slot, tokens):
    """Return what the scheduler passes for one state component of a request."""
    match state_type:
        case "mamba":
            return [np.array(slot)]
        case "swa" | "block_scale_swa" | "qsa_pending" | "request_row":
            return np.array([slot], np.int32)
        case "c128_state":
            return model.pool.request_state_transfer_indices(slot, tokens)
        case "dsa_tail":
            return utils.get_dsa_tail_state_indices(model.pool, slot, tokens)
        case "draft_ring":
            return model.ring.transfer_rows(slot, tokens)
        case "corrector_ring":
            return model.corrector.transfer_rows(slot, tokens)
    return pages
