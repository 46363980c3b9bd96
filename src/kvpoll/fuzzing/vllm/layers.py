"""The model's layers, which describe their caches with vLLM's classes and fill them with tags."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final, NamedTuple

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
from kvpoll.fuzzing.checks.tags import Words
from kvpoll.fuzzing.playing.cluster import Job
from kvpoll.fuzzing.vllm.platform import Backend
from kvpoll.fuzzing.vllm.shapes import HEAD_SIZE, HEADS

if TYPE_CHECKING:
    from vllm.config import VllmConfig
    from vllm.v1.kv_cache_interface import KVCacheSpec

Indices = NDArray[np.int64]
StateShapes = tuple[tuple[int, ...], ...]

PROJECTIONS: Final = {"x": 32, "B": 16, "C": 16}
"""The channels of a Mamba2 layer's convolution, on all ranks together."""

STATE_WORDS: Final = (6, 3, 3, 16)
"""The 64-bit words of one head: in each projection, and in the recurrent state."""


class Misread(NamedTuple):
    """Wrong tags that a pass has read. what: the kind of cache, as a finding names it."""

    what: str
    found: Words
    expected: Words


class Slots(NamedTuple):
    """Some positions of a request, and where each is in ``Layer.words``."""

    positions: Indices
    block: Indices
    kernel_block: Indices
    token: Indices


@dataclass
class Span:
    """The positions of a request that one pass computes.

    * tables: its blocks, by cache group.
    * accepted: how many of the last positions are accepted drafts.
    """

    job: Job
    tables: list[list[int]]
    begin: int
    end: int
    accepted: int = 0
    misreads: list[Misread] = field(default_factory=list)

    def read(self, what: str, found: Words, expected: Words) -> None:
        """Keep wrong tags for the end of the step: the connector may yet report a failed load."""
        if (found != expected).any():
            self.misreads.append(Misread(what, found.copy(), expected))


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

    kv_cache_dtype = "auto"
    head_size = 2 * HEAD_SIZE
    attn_backend = Backend
    non_causal_multi_token_decode = False
    sliding_window = None
    indexer = None
    topk_buffer_width = None
    impl = None

    def __init__(self) -> None:
        torch.nn.Module.__init__(self)


class _Mixer(MambaBase):
    """A Mamba2 layer without weights."""

    mamba_type = MambaAttentionBackendEnum.MAMBA2

    def __init__(self, tp: int) -> None:
        self._tp = tp

    def get_state_shape(self) -> StateShapes:
        convolution = (sum(PROJECTIONS.values()) // self._tp, 3)
        recurrent = (HEADS // self._tp, 8, 4)
        return convolution, recurrent

    def get_state_dtype(self) -> tuple[torch.dtype, ...]:
        return torch.bfloat16, torch.float32

    def get_kv_cache_spec(self, vllm_config: VllmConfig) -> KVCacheSpec:
        spec = super().get_kv_cache_spec(vllm_config)
        if not hasattr(mamba_utils, "create_conv_temporal_state_spec"):  # An older release.
            return spec
        channels = {name: size // self._tp for name, size in PROJECTIONS.items()}
        return mamba_utils.create_conv_temporal_state_spec(spec, channels)


class Model(LlamaForCausalLM):
    """The class that vLLM asks about the model when it sizes the caches. It has no instances."""

    @classmethod
    def get_mamba_state_shape_from_config(cls, vllm_config: VllmConfig) -> StateShapes:
        return _Mixer(vllm_config.parallel_config.tensor_parallel_size).get_state_shape()

    @classmethod
    def get_mamba_state_dtype_from_config(cls, vllm_config: VllmConfig) -> tuple[torch.dtype, ...]:
        return _Mixer(tp=1).get_state_dtype()


class Layer:
    """One rank's share of an attention layer. module: vLLM's object. lanes: see ``tags.lane``."""

    def __init__(self, module: Attention | MLAAttention | MambaBase, lanes: Words) -> None:
        self.module = module
        self.lanes = lanes
        self.shard = Shard()

    def bind(self, cache: torch.Tensor, group: int, block_size: int, blocks: int) -> None:
        """Use this tensor. ``words`` views it as [block, kernel block, head, token, word]."""
        self.module.kv_cache = cache
        self.group = group
        self.block_size = block_size
        self.words: Words = torch.unflatten(cache.view(torch.int64), 0, (blocks, -1)).numpy()

    def zero(self, blocks: list[int]) -> None:
        """Clear new blocks."""
        self.words[blocks] = 0

    def forward(self, spans: list[Span], memory: Memory) -> None:
        """Write the KV of the new positions, and check all that they attend to."""
        window = self.module.sliding_window or tags.TOKENS_MAX
        chunk = getattr(self.module, "attention_chunk_size", tags.TOKENS_MAX)
        what = "KV in a window" if min(window, chunk) < tags.TOKENS_MAX else "KV"
        reads = []
        for span in spans:
            chunk_start = span.begin // chunk * chunk
            slots = self._locate(span, first=max(chunk_start, span.begin - window + 1))
            expected = self._tags_at(span, slots, memory)
            new = slots.positions >= span.begin
            self.words[slots.block[new], slots.kernel_block[new], :, slots.token[new]] = expected[
                new
            ]
            reads.append((span, slots, expected))
        # All writes come before the reads, because the requests of a batch may share a new prefix.
        for span, slots, expected in reads:
            span.read(what, self.words[slots.block, slots.kernel_block, :, slots.token], expected)

    def write_last_tokens(self, spans: list[Span], memory: Memory) -> None:
        """Write each request's last position again, as a drafter does.

        The tags are the same, so only a block's next owner sees a change.
        """
        for span in spans:
            slots = self._locate(span, first=span.end - 1)
            written = self._tags_at(span, slots, memory)
            self.words[slots.block, slots.kernel_block, :, slots.token] = written

    def _tags_at(self, span: Span, slots: Slots, memory: Memory) -> Words:
        """Return the right content of some slots, as [position, head, 1]."""
        by_head = memory.tags(span.job)[slots.positions, None] + self.lanes
        return by_head[:, :, None]

    def _locate(self, span: Span, first: int) -> Slots:
        """Return the slots of those positions from ``first`` on that this rank stores."""
        shard = self.shard
        positions = np.arange(first, span.end)
        owners = positions // shard.interleave % shard.ranks
        positions = positions[owners == shard.rank]
        rounds = positions // (shard.interleave * shard.ranks)
        local_positions = rounds * shard.interleave + positions % shard.interleave
        column, offset = np.divmod(local_positions, self.block_size)
        kernel_block, token = np.divmod(offset, self.words.shape[3])
        block = np.array(span.tables[self.group])[column]
        return Slots(positions, block, kernel_block, token)


class StateLayer(Layer):
    """A recurrent layer. The state after a token is in the block of that token."""

    def zero(self, blocks: list[int]) -> None:
        """No-op: vLLM clears only the pages of attention layers."""

    def forward(self, spans: list[Span], memory: Memory) -> None:
        for span in spans:
            if span.begin:
                previous = span.begin - 1
                expected = memory.tags(span.job)[previous] + self.lanes
                span.read("state", self._state_after(span, previous), expected)
        self.write_last_tokens(spans, memory)

    def write_last_tokens(self, spans: list[Span], memory: Memory) -> None:
        """Store each request's state. vLLM does so again when it knows the accepted drafts."""
        for span in spans:
            # Drafts may cross the end of a block, whose state the prefix cache then keeps.
            first = max(span.begin, span.end - 1 - span.accepted)
            for position in range(first, span.end):
                self._state_after(span, position)[:] = memory.tags(span.job)[position] + self.lanes

    def _state_after(self, span: Span, position: int) -> Words:
        """Return a view of the state's words, without the page's padding."""
        block = span.tables[self.group][position // self.block_size]
        return self.words[block, 0, 0, 0, : len(self.lanes)]


def build(config: VllmConfig, node: Node) -> dict[str, Layer]:
    """Make a rank's layers, and register them in its configuration."""
    all_layers = config.model_config.hf_text_config.num_hidden_layers
    stage_layers = all_layers // config.parallel_config.pipeline_parallel_size
    layers = {}
    for number in range(node.pp * stage_layers, (node.pp + 1) * stage_layers):
        name = f"model.layers.{number}.attn"
        layers[name] = _build_layer(config, node.tp, number, name)
        config.compilation_config.static_forward_context[name] = layers[name].module
    return layers


def _build_layer(config: VllmConfig, tp_rank: int, number: int, name: str) -> Layer:
    tp = config.parallel_config.tensor_parallel_size
    model = config.model_config
    stage = model.hf_text_config.stage
    kind = stage.layer_types[number % len(stage.layer_types)]

    def share_of(heads: int) -> Indices:
        """Return this rank's heads. With more ranks than heads, several have the same."""
        first = tp_rank * heads // tp
        return np.arange(first, first + max(1, heads // tp))

    if kind == LINEAR:
        # Each word is tagged with its head, and each part of the state has heads of its own.
        parts = [
            np.repeat(share_of(HEADS) + HEADS * part, words)
            for part, words in enumerate(STATE_WORDS)
        ]
        return StateLayer(_Mixer(tp), tags.lane(number, np.concatenate(parts)))
    if model.use_mla:
        return Layer(_Latent(), tags.lane(number, share_of(1)))
    kv_heads = share_of(model.get_total_num_kv_heads())
    sizes = (HEADS // tp, HEAD_SIZE, 1.0)  # Query heads, their size, and the scale.
    common = {"num_kv_heads": len(kv_heads), "cache_config": config.cache_config, "prefix": name}
    if kind == CHUNKED:
        module = ChunkedLocalAttention(*sizes, stage.attention_chunk_size, **common)
    else:
        window = stage.sliding_window if kind == SLIDING else None
        module = Attention(*sizes, per_layer_sliding_window=window, **common)
    return Layer(module, tags.lane(number, kv_heads))
