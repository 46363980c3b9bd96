"""The caches of models that cannot run on a CPU, with few layers of real size.

They are made of vLLM's own cache classes. Each function adds one rank's layers to a configuration.
A class that holds weights is made without its constructor, from the attributes that its cache
depends on.
"""

from __future__ import annotations

from dataclasses import dataclass, fields, replace
from types import SimpleNamespace
from typing import Any

import torch
from vllm.model_executor.layers.attention.attention import Attention
from vllm.model_executor.layers.attention.mla_attention import MLAAttention
from vllm.model_executor.layers.mamba import mamba_utils
from vllm.model_executor.layers.mamba.abstract import MambaBase
from vllm.model_executor.layers.mamba.mamba_utils import MambaStateShapeCalculator
from vllm.model_executor.models.deepseek_v2 import DeepseekV32IndexerCache
from vllm.v1.attention.backends.mla.flashmla_sparse import FlashMLASparseBackend
from vllm.v1.attention.backends.mla.triton_mla import TritonMLABackend
from vllm.v1.attention.backends.registry import MambaAttentionBackendEnum

from kvpoll.harness.servers.vllm_on_cpu import import_text_model

LAYERS = 4
"""Of the target model. The next one is the draft's."""


def _bare(config: Any, cls: type, name: str, **attributes: Any) -> None:
    """Add a layer of this class with these attributes, without running its constructor."""
    bases = (cls,) if issubclass(cls, torch.nn.Module) else (torch.nn.Module, cls)
    subclass = type(cls.__name__, bases, attributes)
    subclass.__abstractmethods__ = frozenset()
    layer = subclass.__new__(subclass)
    config.compilation_config.static_forward_context[name] = layer
    torch.nn.Module.__init__(layer)


def _layers(config: Any) -> list[str]:
    """Return the names of the target's layers, followed by the draft's if there is one."""
    count = LAYERS if config.speculative_config is None else LAYERS + 1
    return [f"model.layers.{number}" for number in range(count)]


def _attention(config: Any, name: str, heads: int, **more: Any) -> None:
    """Add an attention layer with this many KV heads on all ranks together."""
    local = max(1, heads // config.parallel_config.tensor_parallel_size)
    layer = Attention(local, 128, 1.0, local, cache_config=config.cache_config, prefix=name, **more)
    layer.heads_of_model = heads


def _latent(config: Any, name: str, backend: type, indexer: Any = None) -> None:
    """Add an MLA layer."""
    _bare(
        config,
        MLAAttention,
        name,
        kv_cache_dtype=config.cache_config.cache_dtype,
        head_size=576,
        sliding_window=None,
        indexer=indexer,
        non_causal_multi_token_decode=False,
        topk_buffer_width=indexer and 2048,
        attn_backend=backend,
        impl=SimpleNamespace(get_fp8_ds_mla_row_bytes=lambda: 656),
    )


def _state(config: Any, name: str, kind: str, shapes: Any, projections: tuple[int, ...]) -> None:
    """Add a layer with a recurrent state.

    projections: the widths of those in the convolution's state, on all ranks together.
    """
    _bare(
        config,
        MambaBase,
        name,
        mamba_type=MambaAttentionBackendEnum[kind],
        projections=projections,
        get_state_shape=lambda self: shapes,
        get_state_dtype=lambda self: (torch.bfloat16, torch.float32),
    )
    # from 0.36 on, as vLLM's own layers do
    if hasattr(mamba_utils, "create_conv_temporal_state_spec"):
        layer = config.compilation_config.static_forward_context[name]
        size = config.parallel_config.tensor_parallel_size
        get_whole_spec = layer.get_kv_cache_spec
        parts = {str(number): width // size for number, width in enumerate(projections)}
        layer.get_kv_cache_spec = lambda config: mamba_utils.create_conv_temporal_state_spec(
            get_whole_spec(config), parts
        )


def _pad_states(config: Any, attention_bytes_per_token: int) -> None:
    """Pad a state's page to an attention page, as vLLM's platform does for a hybrid model."""
    cache = config.cache_config
    cache.mamba_page_size_padded = cache.block_size * attention_bytes_per_token
    if cache.enable_prefix_caching:
        cache.mamba_block_size = cache.block_size
        cache.mamba_cache_mode = "align"
    else:
        cache.mamba_block_size = config.model_config.max_model_len
        cache.mamba_cache_mode = "none"


def qwen3(config: Any) -> None:
    """Only full attention."""
    for layer in _layers(config):
        _attention(config, f"{layer}.self_attn.attn", 2)


def gpt_oss(config: Any) -> None:
    """A window in every other layer."""
    for at, layer in enumerate(_layers(config)):
        window = 128 if at % 2 else None
        _attention(config, f"{layer}.self_attn.attn", 2, per_layer_sliding_window=window)


def llama4(config: Any) -> None:
    """Chunked local attention in three layers of four."""
    from vllm.model_executor.layers.attention import ChunkedLocalAttention

    heads = 2 // config.parallel_config.tensor_parallel_size
    for at, layer in enumerate(_layers(config)):
        name = f"{layer}.self_attn.attn"
        if at < LAYERS - 1:
            chunked = ChunkedLocalAttention(
                heads, 128, 1.0, 256, heads, cache_config=config.cache_config, prefix=name
            )
            chunked.heads_of_model = 2
        else:
            _attention(config, name, 2)


def dsa(config: Any) -> None:
    """DeepSeek-V3.2 and GLM-5: an index beside each latent cache."""
    config.cache_config.cache_dtype = "fp8_ds_mla"
    config.cache_config.block_size = 64
    for layer in _layers(config):
        index = DeepseekV32IndexerCache(
            132, torch.uint8, f"{layer}.self_attn.indexer.k_cache", config.cache_config
        )
        _latent(config, f"{layer}.self_attn.attn", FlashMLASparseBackend, index)


def deepseek_v4(config: Any, index_bytes: int = 132) -> None:
    """A window in every layer, and compressed KV with its compressor's state in most.

    A layer with compression ratio 4 also has an index.
    """
    from vllm.models.deepseek_v4.attention import DeepseekV4Attention, DeepseekV4IndexerCache
    from vllm.models.deepseek_v4.compressor import CompressorStateCache
    from vllm.models.deepseek_v4.sparse_mla import DeepseekV4FlashMLABackend
    from vllm.v1.attention.backends.mla.sparse_swa import DeepseekV4SWACache

    cache = config.cache_config
    cache.cache_dtype = "fp8_ds_mla"
    cache.block_size = 256
    for layer, ratio in zip(_layers(config), (4, 128, 4, 128, 1), strict=False):
        prefix = f"{layer}.attn"
        if ratio == 4:
            DeepseekV4IndexerCache(
                index_bytes, torch.uint8, f"{prefix}.indexer.k_cache", cache, ratio
            )
            CompressorStateCache(
                512, torch.float32, ratio, f"{prefix}.indexer.compressor.state_cache"
            )
        DeepseekV4SWACache(512, 128, torch.uint8, f"{prefix}.swa_cache", cache)
        if ratio > 1:
            _bare(
                config,
                DeepseekV4Attention,
                prefix,
                compress_ratio=ratio,
                kv_cache_dtype=cache.cache_dtype,
                head_dim=512,
                backend_cls=DeepseekV4FlashMLABackend,
            )
            CompressorStateCache(
                2048 if ratio == 4 else 1024,
                torch.float32,
                ratio,
                f"{prefix}.compressor.state_cache",
            )


def deepseek_v41(config: Any) -> None:
    """What V4.1 adds to DeepSeek-V4: a ring buffer, and a window outside the prefix cache."""
    from vllm.models.deepseek_v4.attention import DeepseekV4IndexerCache
    from vllm.models.deepseek_v41.compressor import CompressorStateCache
    from vllm.v1.attention.backends.mla.sparse_swa import DeepseekV4SWACache

    cache = config.cache_config
    cache.cache_dtype = "fp8_ds_mla"
    cache.block_size = 256
    for layer in _layers(config):
        DeepseekV4IndexerCache(132, torch.uint8, f"{layer}.attn.indexer.k_cache", cache, 2)
        DeepseekV4SWACache(
            512, 128, torch.uint8, f"{layer}.attn.swa_cache", cache, bounded_replay=True
        )
        CompressorStateCache(1024, torch.float32, f"{layer}.attn.compressor.state_cache")


def minimax_m3(config: Any) -> None:
    """Heads that are split over the ranks, and in most layers an index that every rank has."""
    index = import_text_model("vllm.models.minimax_m3.common.indexer").MiniMaxM3IndexerCache
    config.cache_config.block_size = 128
    for at, layer in enumerate(_layers(config)):
        _attention(config, f"{layer}.self_attn.attn", 2)
        if at:
            index(128, f"{layer}.self_attn.attn.index_cache", config.cache_config)


def kimi_k2(config: Any, block_size: int = 64) -> None:
    """Latent caches, and the heads of an EAGLE draft."""
    config.cache_config.block_size = block_size
    for at, layer in enumerate(_layers(config)):
        name = f"{layer}.self_attn.attn"
        if at < LAYERS:
            _latent(config, name, TritonMLABackend)
        else:
            _attention(config, name, 8)


def kimi_k3(config: Any) -> None:
    """A latent cache after three layers of Kimi delta attention."""
    config.cache_config.block_size = 128
    _pad_states(config, 576 * 2)
    shapes = MambaStateShapeCalculator.kda_state_shape(
        config.parallel_config.tensor_parallel_size, 4, 64
    )
    for layer in _layers(config)[:-1]:
        _state(config, f"{layer}.self_attn", "GDN_ATTN", shapes, (256, 256, 256))
    _latent(config, f"{_layers(config)[-1]}.self_attn.attn", TritonMLABackend)


def index_and_draft_window(config: Any) -> None:
    """Two kinds that vLLM 0.35 adds: Kimi-K3's index, and the window of a DFlash draft."""
    from vllm.v1.core.single_type_kv_cache_manager import DFlashSlidingWindowManager

    index = import_text_model("vllm.models.kimi_k3.common.dsa_cache").KimiK3IndexerCache
    config.cache_config.block_size = 64
    *target, draft = _layers(config)
    for layer in target:
        index(132, torch.uint8, f"{layer}.self_attn.indexer.k_cache", config.cache_config)
    _attention(config, draft + ".self_attn.attn", 2)
    layer = config.compilation_config.static_forward_context[draft + ".self_attn.attn"]
    spec = layer.get_kv_cache_config(config).spec
    window = {"sliding_window": 128, "num_speculative_tokens": 2}
    layer.get_kv_cache_config = lambda config: DFlashSlidingWindowManager.layer_config(
        spec, **window
    )
    # the CPU's allows no layout for pages of several sizes
    layer.get_attn_backend = lambda: TritonMLABackend


def _hybrid(
    config: Any, kind: str, shapes: Any, projections: tuple[int, ...], block_size: int = 128
) -> None:
    """Add three layers with a state, followed by attention."""
    config.cache_config.block_size = block_size
    _pad_states(config, 2 // config.parallel_config.tensor_parallel_size * 128 * 2 * 2)
    for layer in _layers(config)[: LAYERS - 1]:
        _state(config, f"{layer}.mixer", kind, shapes, projections)
    for layer in _layers(config)[LAYERS - 1 :]:
        _attention(config, f"{layer}.self_attn.attn", 2)


def qwen3_5(config: Any, block_size: int = 128) -> None:
    """Attention after three layers of a gated delta network."""
    size = config.parallel_config.tensor_parallel_size
    shapes = MambaStateShapeCalculator.gated_delta_net_state_shape(size, 2, 4, 64, 64, 4)
    _hybrid(config, "GDN_ATTN", shapes, (128, 128, 256), block_size)


def mamba2(config: Any) -> None:
    """Attention after three layers of Mamba2, as in Nemotron-H."""
    size = config.parallel_config.tensor_parallel_size
    shapes = MambaStateShapeCalculator.mamba2_state_shape(size, 512, 2, 8, 64, 16, 4)
    _hybrid(config, "MAMBA2", shapes, (512, 32, 32))


def described_state(config: Any) -> None:
    """A state with projections of three widths. Only its spec describes the split (vLLM 0.36)."""
    size = config.parallel_config.tensor_parallel_size
    conv = (448 // size, 3) if mamba_utils.is_conv_state_dim_first() else (3, 448 // size)
    _hybrid(config, "SHORT_CONV", (conv, (4 // size, 64, 16)), (64, 256, 128))


def described_kv(config: Any) -> None:
    """A spec class unknown to the adapter: all keys, then all values, as in FlashInfer's NVFP4."""
    from vllm.v1.kv_cache_interface import AttentionSpec, MultiComponentSpec

    @dataclass(frozen=True, kw_only=True)
    class KeysThenValuesSpec(AttentionSpec, MultiComponentSpec):
        slice_for_tp_transfer = MultiComponentSpec.slice_for_tp_transfer

    for name in (f"{layer}.self_attn.attn" for layer in _layers(config)):
        _attention(config, name, 4)
        layer = config.compilation_config.static_forward_context[name]
        plain = layer.get_kv_cache_config(config)
        halves = tuple((side, replace(plain.spec, head_size_v=0)) for side in "kv")
        plain_fields = {field.name: getattr(plain.spec, field.name) for field in fields(plain.spec)}
        own = replace(plain, spec=KeysThenValuesSpec(**plain_fields, component_specs=halves))
        layer.get_kv_cache_config = lambda config, own=own: own
        layer.halves = 2
