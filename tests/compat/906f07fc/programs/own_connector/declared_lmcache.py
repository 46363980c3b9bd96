"""Declares LMCache's in-process connector with its CPU tier:
``kvpoll fuzz declared_lmcache.py:LMCache``.
"""

from collections.abc import Mapping
from importlib import import_module
from typing import Any, ClassVar

import torch

from kvpoll.fuzzing.api import Cache, Site, Topology

CACHED_PAGES = 20


class TorchCopies:
    """Replaces LMCache's CUDA kernels, which copy chunks of tokens between its buffers and vLLM's
    blocks.
    """

    def __init__(self, *arguments: Any, **more: Any) -> None:
        """It needs nothing of LMCache's configuration."""

    def batched_from_gpu(
        self, chunks: list[Any], starts: list[int], ends: list[int], **step: Any
    ) -> None:
        """Fill the chunks."""
        for chunk, start, end in zip(chunks, starts, ends, strict=True):
            parts = [part for token in range(start, end) for part in _kv_of(token, step)]
            chunk.tensor.view(-1).copy_(torch.stack(parts).view(-1))

    def batched_to_gpu(
        self, chunks: list[Any], starts: list[int], ends: list[int], **step: Any
    ) -> None:
        """Load the chunks. As the kernels do, skip the tokens that vLLM's own cache has."""
        for chunk, start, end in zip(chunks, starts, ends, strict=True):
            saved = chunk.tensor.view(end - start, len(step["kvcaches"]), -1)
            for token in range(max(start, step.get("vllm_cached_tokens", 0)), end):
                for part, values in zip(_kv_of(token, step), saved[token - start], strict=True):
                    part.copy_(values.view_as(part))


def _kv_of(token: int, step: Mapping[str, Any]) -> list[Any]:
    """Views of one token's KV in each layer, whose axes are block, head, token and channel."""
    block, offset = divmod(int(step["slot_mapping"][token]), step["kvcaches"][0].shape[2])
    return [layer[block, :, offset] for layer in step["kvcaches"]]


class LMCache(Cache):
    """LMCache 0.5.7, with chunks of one page and room for a few prompts."""

    config: ClassVar = {
        "kv_connector": "LMCacheConnectorV1Dynamic",
        "kv_connector_module_path": "lmcache.integration.vllm.lmcache_connector_v1",
    }

    def prepare(self) -> None:
        """Replace the kernels."""
        vars(import_module("lmcache.inprocess.v1.gpu_connector"))["CreateGPUConnector"] = (
            TorchCopies
        )

    def accepts(self, topology: Topology, options: frozenset[str]) -> bool:
        """With MLA and TP, LMCache broadcasts the chunks of one rank on a CUDA stream."""
        return not ("mla" in options and topology.decode.tp > 1)

    def least_hit(self, site: Site, tokens: int, block_tokens: int) -> int:
        """A chunk is no larger than a block, so every whole block is stored."""
        return tokens

    def environment(self, site: Site) -> Mapping[str, str]:
        """The size is in GiB for each rank."""
        return {
            "LMCACHE_TRACK_USAGE": "false",
            "LMCACHE_CHUNK_SIZE": "16",
            "LMCACHE_MAX_LOCAL_CPU_SIZE": format(
                CACHED_PAGES * (site.page_bytes // site.tp) / (1 << 30), ".15f"
            ),
        }
