"""The layers of the model. They describe their caches by vLLM's own classes, and fill them with
tags.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any, Final

import numpy as np
import torch
from numpy.typing import NDArray
from vllm.model_executor.layers.attention.attention import Attention
from vllm.model_executor.layers.attention.chunked_local_attention import ChunkedLocalAttention
from vllm.model_executor.layers.attention.mla_attention import MLAAttention
from vllm.model_executor.layers.mamba import mamba_utils
from vllm.model_executor.layers.mamba.abstract import MambaBase
from vllm.model_executor.models.llama import LlamaForCausalLM
from vllm.v1.attention.backends.registry import MambaAttentionBackendEnum

from kvpoll.fuzzing.architecture import CHUNKED, LINEAR, SLIDING
from kvpoll.fuzzing.case import Node
from kvpoll.fuzzing.checks import tags
from kvpoll.fuzzing.checks.memory import Memory
from kvpoll.fuzzing.playing.cluster import Job
from kvpoll.fuzzing.vllm.platform import Backend
from kvpoll.fuzzing.vllm.shapes import HEAD_SIZE, HEADS

PROJECTIONS: Final = {"x": 32, "B": 16, "C": 16}
"""The channels of a Mamba2 layer's convolution, on all ranks together."""

STATE_WORDS: Final = (6, 3, 3, 16)
"""The 64-bit words of one head: in each projection, and in the recurrent state."""


@dataclass
class Span:
    """The positions of a request that one pass computes. tables: its blocks, by group.

    accepted: how many of the last positions are accepted drafts.
    misreads: the arguments of ``Memory.check`` for the wrong tags that the pass has read.
    """

    job: Job
    tables: list[list[int]]
    begin: int
    end: int
    accepted: int = 0
    misreads: list[tuple[str, Any, Any]] = field(default_factory=list)

    def read(self, what: str, found: Any, expected: Any) -> None:
        """Keep wrong tags until the end of the step, in which the connector may still report a
        failed load.
        """
        if (found != expected).any():
            self.misreads.append((what, found.copy(), expected))


@dataclass(frozen=True)
class Shard:
    """A rank's share of the tokens under decode context parallelism.

    The ranks take turns, and each stores ``interleave`` consecutive tokens.
    """

    rank: int = 0
    ranks: int = 1
    interleave: int = 1


class _Latent(MLAAttention):
    """An MLA layer without weights."""

    kv_cache_dtype, head_size, attn_backend, non_causal_multi_token_decode = (
        "auto",
        2 * HEAD_SIZE,
        Backend,
        False,
    )
    sliding_window = indexer = topk_buffer_width = impl = None

    def __init__(self) -> None:
        torch.nn.Module.__init__(self)


class _Mixer(MambaBase):
    """A Mamba2 layer without weights."""

    mamba_type = MambaAttentionBackendEnum.MAMBA2

    def __init__(self, tp: int) -> None:
        self._tp = tp

    def get_state_shape(self) -> Any:
        return (sum(PROJECTIONS.values()) // self._tp, 3), (HEADS // self._tp, 8, 4)

    def get_state_dtype(self) -> Any:
        return torch.bfloat16, torch.float32

    def get_kv_cache_spec(self, vllm_config: Any) -> Any:
        spec = super().get_kv_cache_spec(vllm_config)
        describe = getattr(mamba_utils, "create_conv_temporal_state_spec", None)
        return (
            describe(spec, {name: size // self._tp for name, size in PROJECTIONS.items()})
            if describe
            else spec
        )


class Model(LlamaForCausalLM):
    """The class that vLLM asks about the model when it sizes the caches. It is
    never instantiated.
    """

    @classmethod
    def get_mamba_state_shape_from_config(cls, vllm_config: Any) -> Any:
        return _Mixer(vllm_config.parallel_config.tensor_parallel_size).get_state_shape()

    @classmethod
    def get_mamba_state_dtype_from_config(cls, vllm_config: Any) -> Any:
        return _Mixer(1).get_state_dtype()


class Layer:
    """One rank's share of a layer. module: vLLM's object. lanes: see ``tags.lane``."""

    def __init__(self, module: Any, lanes: Any) -> None:
        self.module = module
        self.lanes = lanes
        self.shard = Shard()

    def bind(self, cache: Any, group: int, block_size: int, blocks: int) -> None:
        """Use this tensor. ``words`` views it as int64 [block, kernel block, head, token, word]."""
        self.module.kv_cache, self.group, self.block_size = cache, group, block_size
        self.words = cache.view(torch.int64).unflatten(0, (blocks, -1)).numpy()

    def zero(self, blocks: list[int]) -> None:
        """Clear new blocks."""
        self.words[blocks] = 0

    def forward(self, spans: list[Span], memory: Memory) -> None:
        """A batch writes before it reads, because its requests may share a new prefix."""
        reads, window = [], self.module.sliding_window or tags.TOKENS_MAX
        chunk = getattr(self.module, "attention_chunk_size", tags.TOKENS_MAX)
        for span in spans:
            first = max(span.begin // chunk * chunk, span.begin - window + 1)
            positions, block, part, token = self._locate(span, first)
            expected = (memory.tags(span.job)[positions, None] + self.lanes)[:, :, None]
            new = positions >= span.begin
            self.words[block[new], part[new], :, token[new]] = expected[new]
            reads.append((span, (block, part, slice(None), token), expected))
        for span, index, expected in reads:
            span.read(
                "KV in a window" if min(window, chunk) < tags.TOKENS_MAX else "KV",
                self.words[index],
                expected,
            )

    def write_last_tokens(self, spans: list[Span], memory: Memory) -> None:
        """Write each request's last position again, as a drafter does. Only a block's next owner
        sees a change.
        """
        for span in spans:
            positions, block, part, token = self._locate(span, span.end - 1)
            written = memory.tags(span.job)[positions, None] + self.lanes
            self.words[block, part, :, token] = written[:, :, None]

    def _locate(self, span: Span, first: int) -> tuple[NDArray[np.int64], ...]:
        """Return this rank's positions from ``first`` on, and their places in ``words``."""
        shard = self.shard
        positions = np.arange(first, span.end)
        positions = positions[positions // shard.interleave % shard.ranks == shard.rank]
        rounds = positions // (shard.interleave * shard.ranks)
        local = rounds * shard.interleave + positions % shard.interleave
        column, offset = np.divmod(local, self.block_size)
        part, token = np.divmod(offset, self.words.shape[3])
        return positions, np.array(span.tables[self.group])[column], part, token


class StateLayer(Layer):
    """A recurrent layer. The state after a token is in the block of that token."""

    def zero(self, blocks: list[int]) -> None:
        """vLLM clears only the pages of attention layers."""

    def forward(self, spans: list[Span], memory: Memory) -> None:
        states = self.words[:, 0, 0, 0, : len(self.lanes)]
        for span in spans:
            if span.begin:
                found = states[span.tables[self.group][(span.begin - 1) // self.block_size]]
                span.read("state", found, memory.tags(span.job)[span.begin - 1] + self.lanes)
        self.write_last_tokens(spans, memory)

    def write_last_tokens(self, spans: list[Span], memory: Memory) -> None:
        """Store each request's state, as a pass does, and as vLLM does again when it knows the
        accepted drafts.
        """
        states = self.words[:, 0, 0, 0, : len(self.lanes)]
        for span in spans:
            # Drafts may cross the end of a block, whose state the prefix cache then keeps.
            for position in range(max(span.begin, span.end - 1 - span.accepted), span.end):
                block = span.tables[self.group][position // self.block_size]
                states[block] = memory.tags(span.job)[position] + self.lanes


def build(config: Any, node: Node) -> dict[str, Layer]:
    """Add a rank's layers to its configuration."""
    tp, model, layers = (
        config.parallel_config.tensor_parallel_size,
        config.model_config,
        dict[str, Layer](),
    )
    count = model.hf_text_config.num_hidden_layers // config.parallel_config.pipeline_parallel_size
    stage = model.hf_text_config.stage

    def share(heads: int) -> Any:
        return node.tp * heads // tp + np.arange(max(1, heads // tp))

    for number in range(node.pp * count, (node.pp + 1) * count):
        name, heads = f"model.layers.{number}.attn", share(model.get_total_num_kv_heads())
        if (kind := stage.layer_types[number % len(stage.layer_types)]) == LINEAR:
            parts = [
                np.repeat(share(HEADS) + HEADS * part, words)
                for part, words in enumerate(STATE_WORDS)
            ]
            layers[name] = StateLayer(_Mixer(tp), tags.lane(number, np.concatenate(parts)))
        elif model.use_mla:
            layers[name] = Layer(_Latent(), tags.lane(number, share(1)))
        else:
            more = {"num_kv_heads": len(heads), "cache_config": config.cache_config, "prefix": name}
            if kind == CHUNKED:
                module = ChunkedLocalAttention(
                    HEADS // tp, HEAD_SIZE, 1.0, stage.attention_chunk_size, **more
                )
            else:
                window = stage.sliding_window if kind == SLIDING else None
                module = Attention(
                    HEADS // tp, HEAD_SIZE, 1.0, per_layer_sliding_window=window, **more
                )
            layers[name] = Layer(module, tags.lane(number, heads))
        config.compilation_config.static_forward_context[name] = layers[name].module
    return layers
