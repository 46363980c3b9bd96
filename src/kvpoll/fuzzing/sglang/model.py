"""A model without weights, which writes and checks tags in the pools that SGLang has built."""

from __future__ import annotations

import copy
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

from kvpoll.fuzzing.checks import tags
from kvpoll.fuzzing.checks.memory import Memory
from kvpoll.fuzzing.checks.tags import Words
from kvpoll.fuzzing.libraries.device import current_stream
from kvpoll.fuzzing.playing.cluster import Job
from kvpoll.fuzzing.sglang import host  # noqa: F401  # before SGLang
from kvpoll.fuzzing.sglang.options import MAMBA_CHUNK_TOKENS, has_windows

# isort: split
import torch
from sglang.srt.distributed import get_pp_indices, parallel_state
from sglang.srt.layers.logits_processor import LogitsProcessorOutput
from sglang.srt.model_executor.forward_batch_info import PPProxyTensors

if TYPE_CHECKING:
    from sglang.srt.model_executor.forward_batch_info import ForwardBatch
    from sglang.srt.model_executor.model_runner import ModelRunner
    from transformers import PretrainedConfig

SECOND_PART: Final = 128
"""What is added to the layer in the tags of its second buffer: values, or the temporal state."""

CERTAIN: Final = 1e4
"""The logit of the answer, which wins at any temperature and penalty."""

Indices = NDArray[np.integer[Any]]


class Shell(torch.nn.Module):
    """What SGLang loads as its model. ``Model`` does the work."""

    def __init__(self, config: PretrainedConfig, **_: object) -> None:
        super().__init__()
        self.config = config
        pipeline = parallel_state.get_pp_group()
        self.start_layer, self.end_layer = get_pp_indices(
            config.num_hidden_layers, pipeline.rank_in_group, pipeline.world_size
        )

    def get_attention_sliding_window_size(self) -> int | None:
        """Return how many tokens a window has before the present one."""
        return self.config.sliding_window - 1 if has_windows(self.config.architectures) else None

    def forward(self, pp_proxy_tensors: PPProxyTensors | None = None) -> None:
        """Never called. The parameter's name shows SGLang that the model supports pipelines."""


class Plane(NamedTuple):
    """One buffer of a layer.

    * words: its memory, as [slots, heads, words].
    * lanes: what each head adds to a token's tag, as [heads, 1].
    """

    words: Words
    lanes: Words


class Buffer(NamedTuple):
    """One of SGLang's tensors, and which of the whole model's heads this rank has in it."""

    tensor: torch.Tensor
    heads: Indices


class Span(NamedTuple):
    """The tokens of one request that a pass computes.

    * row: the request's row in SGLang's ``req_to_token`` table.
    * begin, end: their positions in the request.
    * slots: where their KV goes, in the full pool.
    """

    job: Job
    row: int
    begin: int
    end: int
    slots: Indices


class Model:
    """The forward pass of one rank.

    * planes: the buffers of its pools "kv", "window" and "mamba".
    * lags: a pass reads and writes its pools only when the host waits for it.
    * is_discarded: whether nobody will use a pass's result for a request. The pass still writes,
      but what it reads is not checked.
    """

    def __init__(self, runner: ModelRunner, memory: Memory, tp: int, tp_size: int) -> None:
        self._runner = runner
        self._config = runner.model.config
        self._memory = memory
        self._tp = tp
        self._tp_size = tp_size
        self.lags = False
        self.is_discarded: Callable[[Job], bool] = lambda job: False
        self.planes: dict[str, list[Plane]] = {"kv": [], "window": [], "mamba": []}
        for layer in range(runner.model.start_layer, runner.model.end_layer):
            self._add_planes(layer)

    # -- finding the buffers

    def _add_planes(self, layer: int) -> None:
        pool = self._pool_of(layer)
        buffers = self._state_buffers(layer) if pool == "mamba" else self._kv_buffers(layer)
        for part, (tensor, heads) in enumerate(buffers):
            words = tensor.view(len(tensor), len(heads), -1).view(torch.int64).numpy()
            lanes = tags.lane(layer + part * SECOND_PART, heads)[:, None]
            self.planes[pool].append(Plane(words, lanes))

    def _pool_of(self, layer: int) -> str:
        has_window_pool = hasattr(self._runner.token_to_kv_pool, "swa_kv_pool")
        if has_window_pool and layer in self._runner.model_config.swa_attention_layer_ids:
            return "window"
        if self._config.model_type == "qwen3_next" and layer in self._config.linear_layer_ids:
            return "mamba"
        return "kv"

    def _kv_buffers(self, layer: int) -> list[Buffer]:
        pool = self._runner.token_to_kv_pool
        if self._runner.use_mla_backend:
            return [Buffer(pool.get_key_buffer(layer), heads=np.zeros(1, int))]
        all_heads = self._config.num_key_value_heads
        first_head = self._tp * all_heads // self._tp_size
        # With more ranks than heads, several ranks have the same head.
        heads = first_head + np.arange(max(1, all_heads // self._tp_size))
        return [Buffer(tensor, heads) for tensor in pool.get_kv_buffer(layer)]

    def _state_buffers(self, layer: int) -> list[Buffer]:
        requests = self._runner.req_to_token_pool
        state = requests.mamba_pool.mamba2_layer_cache(requests.mamba_map[layer])
        # The convolution has this rank's share of the query's channels, the key's and the value's.
        return [self._sharded(state.conv[0], sections=3), self._sharded(state.temporal, sections=1)]

    def _sharded(self, tensor: torch.Tensor, sections: int) -> Buffer:
        """Number the channels of a state whose sections are each split among the TP ranks."""
        all_channels = np.arange(tensor.shape[1] * self._tp_size)
        by_rank = all_channels.reshape(sections, self._tp_size, -1)
        return Buffer(tensor, heads=by_rank[:, self._tp].ravel())

    def window_slots(self) -> Indices:
        """Return the slot in the window pool for each slot of the full pool, or 0."""
        mapping: torch.Tensor = self._runner.token_to_kv_pool_allocator.full_to_swa_index_mapping
        return mapping.numpy()

    # -- a pass

    def forward(
        self, batch: ForwardBatch, jobs: list[Job | None]
    ) -> LogitsProcessorOutput | PPProxyTensors:
        """Return the logits, or what a stage passes on. jobs: None for requests not to check."""
        if jobs:
            self._compute(batch, jobs)
        is_last_stage = self._runner.model.end_layer >= self._config.num_hidden_layers
        if not is_last_stage:
            hidden = torch.zeros(len(batch.input_ids), self._config.hidden_size)
            return PPProxyTensors({"hidden_states": hidden})
        logits = np.zeros((len(jobs), tags.VOCABULARY), np.float32)
        for index, job in enumerate(jobs):
            logits[index, tags.answer(job) if job else 0] = CERTAIN
        return LogitsProcessorOutput(next_token_logits=torch.from_numpy(logits))

    def _compute(self, batch: ForwardBatch, jobs: list[Job | None]) -> None:
        is_extend = batch.forward_mode.is_extend()
        counts = batch.extend_seq_lens.tolist() if is_extend else [1] * len(jobs)
        # A lagging kernel runs after the scheduler has reused the batch, so it gets copies.
        new_slots = batch.out_cache_loc.numpy().copy()
        token_ids = batch.input_ids.tolist()
        if self.planes["mamba"] and is_extend:
            self._launch(self._prepare_states, copy.copy(batch))
        rows = batch.req_pool_indices.tolist()
        ends = batch.seq_lens.tolist()
        offset = 0
        for job, row, end, count in zip(jobs, rows, ends, counts, strict=True):
            in_batch = slice(offset, offset + count)
            offset += count
            if job is not None:
                span = Span(job, row, begin=end - count, end=end, slots=new_slots[in_batch])
                self._memory.forward(job, span.begin, token_ids[in_batch])
                self._launch_layers(span)
        if self.planes["mamba"] and getattr(batch, "mamba_track_mask", None) is not None:
            self._track_states(batch, jobs, counts)

    def _launch_layers(self, span: Span) -> None:
        job = span.job
        requests = self._runner.req_to_token_pool
        context = requests.req_to_token.numpy()[span.row, : span.end].copy()
        expected = self._tags_until(job, span.end)
        self._launch(self._attend, job, "kv", span.slots, context, expected)
        if self.planes["window"]:
            oldest = max(0, span.begin - self._config.sliding_window + 1)
            to_window = self.window_slots()
            new_slots = to_window[span.slots]
            window = to_window[context[oldest:]]
            self._launch(self._attend, job, "window", new_slots, window, expected[oldest:])
        if self.planes["mamba"]:
            slot = int(requests.req_index_to_mamba_index_mapping[span.row])
            self._launch(self._advance_state, job, slot, span.begin, expected)

    def _track_states(self, batch: ForwardBatch, jobs: list[Job | None], counts: list[int]) -> None:
        """Save the states that the scheduler wants for its prefix cache, as a GPU's kernels do."""
        for index, job in enumerate(jobs):
            if job is None or not batch.mamba_track_mask[index]:
                continue
            end = int(batch.seq_lens[index])
            if batch.forward_mode.is_extend():
                # The kernel has a state only at the end of each of its chunks.
                begin = end - counts[index]
                chunk_tokens = max(MAMBA_CHUNK_TOKENS, self._runner.page_size)
                chunks = (int(batch.mamba_track_seqlens[index]) - begin) // chunk_tokens
                end = begin + chunks * chunk_tokens
            slot = int(batch.mamba_track_indices[index])
            self._launch(self._advance_state, job, slot, 0, self._tags_until(job, end))

    def _tags_until(self, job: Job, end: int) -> Words:
        """Return the tags of a request's first tokens, as [tokens, 1, 1]."""
        return self._memory.tags(job)[:end, None, None]

    def _launch(self, kernel: Callable[..., None], *arguments: object) -> None:
        current_stream().launch(partial(kernel, *arguments), self.lags)

    # -- kernels

    def _attend(
        self, job: Job, pool: str, new_slots: Indices, context: Indices, token_tags: Words
    ) -> None:
        """Write the KV of the new tokens, which end the context, and check the whole context."""
        label = "KV" if pool == "kv" else "window KV"
        for words, lanes in self.planes[pool]:
            expected = token_tags + lanes
            words[new_slots] = expected[len(expected) - len(new_slots) :]
            if not self.is_discarded(job):
                self._memory.check(job, label, words[context], expected)

    def _advance_state(self, job: Job, slot: int, begin: int, token_tags: Words) -> None:
        """Check and replace a Mamba state, which here is the tag of the last token in it."""
        for words, lanes in self.planes["mamba"]:
            if begin and not self.is_discarded(job):
                self._memory.check(job, "Mamba state", words[slot], token_tags[begin - 1] + lanes)
            words[slot] = token_tags[-1] + lanes

    def _prepare_states(self, batch: ForwardBatch) -> None:
        """Clear new states and copy cached ones. Newer schedulers leave that to the pass."""
        cleared = getattr(batch, "mamba_clear_indices", None)
        sources = getattr(batch, "mamba_cow_src_indices", None)
        for words, _ in self.planes["mamba"]:
            if cleared is not None:
                words[cleared.numpy()] = 0
            if sources is not None:
                words[batch.mamba_cow_dst_indices.numpy()] = words[sources.numpy()]
