"""The engines of ``without_model`` with bytes for each token, to compare unequal blocks."""

from __future__ import annotations

import zlib
from types import SimpleNamespace
from unittest import mock

import torch
from engines.vllm.support import cache_sets as sets
from engines.vllm.support import without_model as vllm_without_model
from engines.vllm.support.without_model import UNWRITTEN, Engine, Rank
from vllm.distributed import parallel_state
from vllm.model_executor.layers.attention.attention import Attention
from vllm.v1.attention.backends.triton_attn import TritonAttentionBackend
from vllm.v1.worker.gpu import kv_connector
from vllm.v1.worker.utils import allocate_kv_cache

WINDOW = 100
HEADS = 2


def attention(config, windows=(None, None)):
    """Add one attention layer for each of these windows. None is full attention."""
    local_heads = max(1, HEADS // config.parallel_config.tensor_parallel_size)
    for number, window in enumerate(windows):
        layer = Attention(
            num_heads=local_heads,
            head_size=64,
            scale=1.0,
            cache_config=config.cache_config,
            per_layer_sliding_window=window,
            prefix=f"model.layers.{number}.self_attn.attn",
        )
        layer.heads_of_model = HEADS


def some_windows(config):
    attention(config, windows=(WINDOW, None))


def latent(config):
    sets.kimi_k2(config, block_size=config.cache_config.block_size)


def hybrid(config):
    sets.qwen3_5(config, block_size=config.cache_config.block_size)


class TokenEngine(Engine):
    """Has a GPU's attention backend, whose blocks have ``kernel_block`` tokens.

    * loaded, computed: by request, rank and layer, the bytes that its first pass attends to.
    * stale: the layers in which a loaded block has kept bytes from before its load.
    """

    def __init__(self, model, caches, *rest, kernel_block, prefix_caching=True, **arguments):
        class Backend(TritonAttentionBackend):
            @staticmethod
            def get_supported_kernel_block_sizes(*spec, **named):
                return [kernel_block]

        def with_backend(config):
            config.cache_config.block_size = arguments["block_size"]
            config.cache_config.enable_prefix_caching = prefix_caching
            caches(config)
            for layer in config.compilation_config.static_forward_context.values():
                if hasattr(layer, "attn_backend"):
                    layer.attn_backend = Backend

        def allocate(config, device, layout):
            sizes = []
            for group in config.kv_cache_groups:
                is_state = "mixer" in group.layer_names[0]
                spec = getattr(group, "kv_cache_spec", group)
                sizes.append(spec.block_size if is_state else kernel_block)
            return allocate_kv_cache(config, device, layout, sizes)

        self.stale = set()
        with mock.patch.object(vllm_without_model, "allocate_kv_cache", allocate):
            super().__init__(model, with_backend, *rest, **arguments)

    def _forward(self, step):
        sampled = {}
        for rid, count in step.num_scheduled_tokens.items():
            request = self.scheduler.requests[rid]
            end = request.num_computed_tokens
            begin = end - count
            if not request.kv_transfer_params.get("do_remote_decode") and rid not in self.loaded:
                self._record(request, begin)
            for rank, name, manager in self._layers():
                cache, slots, content = _locate(rank, name, manager, request, begin, end)
                cache[slots] = content
            sampled[rid] = [7] if end == request.num_prompt_tokens else []
        return sampled

    def _layers(self):
        """Yield each rank and layer name, with the cache manager of the layer's group."""
        managers = self.scheduler.kv_cache_manager.coordinator.single_type_managers
        groups = self.scheduler.kv_cache_config.kv_cache_groups
        for group, manager in zip(groups, managers, strict=True):
            yield from ((rank, name, manager) for rank in self.ranks for name in group.layer_names)

    def _record(self, request, end):
        """Record what the caches hold of the first ``end`` tokens, and what they should hold."""
        loaded = self.loaded.setdefault(request.request_id, {})
        computed = self.computed.setdefault(request.request_id, {})
        if not end:
            return
        for rank, name, manager in self._layers():
            is_window = "Window" in type(manager).__name__
            begin = max(0, end - WINDOW + 1) if is_window else 0
            cache, slots, content = _locate(rank, name, manager, request, begin, end)
            loaded[rank.rank, name] = cache[slots].numpy().tobytes()
            computed[rank.rank, name] = content.numpy().tobytes()
            last = manager.req_to_blocks[request.request_id][(end - 1) // manager.block_size]
            block = cache.unflatten(0, (len(self.pool.blocks), -1))[last.block_id]
            if (block == UNWRITTEN).all(dim=-1).any():
                self.stale.add(name)


def _locate(rank: Rank, name, manager, request, begin, end):
    """Return a layer's cache as bytes, the index of these tokens in it, and their right content."""
    cache = rank.tensors[name].view(torch.uint8)
    blocks = torch.tensor([block.block_id for block in manager.req_to_blocks[request.request_id]])
    tokens = request.prompt_token_ids
    size = manager.block_size
    if type(manager).__name__ == "MambaManager":
        return cache, int(blocks[(end - 1) // size]), rank.content(name, tokens[:end])

    _, local_heads, kernel_block, width = cache.shape
    positions = torch.arange(begin, end)
    slots = blocks[positions // size] * size + positions % size
    heads = getattr(rank.layers[name], "heads_of_model", 1)
    draw = torch.Generator().manual_seed(zlib.crc32(name.encode()))
    by_position = torch.randint(256, (end, heads, width), generator=draw)
    whole = (by_position + torch.tensor(tokens[:end])[:, None, None]).to(torch.uint8)
    first_head = rank.rank * heads // rank.size
    content = whole[begin:, first_head : first_head + local_heads]
    return cache, (slots // kernel_block, slice(None), slots % kernel_block), content


def run_checksums_on_cpu(monkeypatch):
    """Turn on vLLM's KV checksums. Their kernel runs in Triton's interpreter, without streams."""
    from vllm.distributed.kv_transfer.kv_checksum import checksum

    def copy_at_once(pending, *streams):
        return SimpleNamespace(record=pending.enqueue_async_cpu_copy(), copy_event=mock.Mock())

    def post_forward(hooks, *arguments):
        hooks.add_kv_checksums(None)  # The model runner takes those of the previous step.
        return original(hooks, *arguments)

    original = kv_connector.ActiveKVConnector.post_forward
    monkeypatch.setattr(kv_connector.ActiveKVConnector, "post_forward", post_forward)
    monkeypatch.setitem(vllm_without_model.CONNECTORS["kvpoll"], "enable_kv_checksum", True)
    monkeypatch.setattr(checksum, "kv_checksum_platform_supported", lambda: True)
    monkeypatch.setattr(parallel_state, "_PCP", SimpleNamespace(rank_in_group=0, world_size=1))
    monkeypatch.setattr(kv_connector, "KVChecksumCopy", copy_at_once)
    monkeypatch.setattr(kv_connector, "current_stream", lambda: None)
    monkeypatch.setattr(torch.accelerator, "current_stream", lambda: None)
    monkeypatch.setattr(torch.Tensor, "record_stream", lambda *arguments: None)
