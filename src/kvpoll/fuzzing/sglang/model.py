"""A model without weights, which writes and checks tags in the pools that SGLang has built for its
configuration.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, NamedTuple

import numpy as np

from kvpoll.fuzzing.checks import tags
from kvpoll.fuzzing.checks.memory import Memory
from kvpoll.fuzzing.libraries.device import current_stream
from kvpoll.fuzzing.playing.cluster import Job
from kvpoll.fuzzing.sglang import host  # noqa: F401  # before SGLang
from kvpoll.fuzzing.sglang.options import MAMBA_CHUNK_TOKENS, has_windows

# isort: split
import torch
from sglang.srt.distributed import get_pp_indices, parallel_state
from sglang.srt.layers.logits_processor import LogitsProcessorOutput
from sglang.srt.model_executor.forward_batch_info import PPProxyTensors

SECOND_PART = 128
"""Is added to the layer in the tags of values, and of the temporal state, to tell them from the
layer's other part.
"""

CERTAIN = 1e4
"""The logit of the answer, which wins at any temperature and penalty."""


class Shell(torch.nn.Module):
    """What SGLang loads. ``Model`` does the work."""

    def __init__(self, config: Any, **_: Any) -> None:
        super().__init__()
        self.config, group = config, parallel_state.get_pp_group()
        place = group.rank_in_group, group.world_size
        self.start_layer, self.end_layer = get_pp_indices(config.num_hidden_layers, *place)

    def get_attention_sliding_window_size(self) -> int | None:
        """How many tokens before the present one a window has."""
        return self.config.sliding_window - 1 if has_windows(self.config.architectures) else None

    def forward(self, pp_proxy_tensors: Any = None) -> None:
        """Never called. The name of the parameter tells SGLang that the model
        supports pipelines.
        """


class Plane(NamedTuple):
    """One buffer of a layer. words: int64 [slots, heads, words]. lanes: int64 [heads, 1]."""

    words: Any
    lanes: Any


class Model:
    """The forward pass of one rank. planes: of its pools "kv", "window" and "mamba".

    lags: a pass reads and writes its pools only when the host waits for it. is_discarded: whether
    nobody will use a pass's result for a request. It still writes, but what it reads is not
    checked.
    """

    lags = False

    def __init__(self, runner: Any, memory: Memory, tp: int, tp_size: int) -> None:
        self._runner, self._memory, self._tp, self._tp_size = runner, memory, tp, tp_size
        self.is_discarded: Callable[[Job], bool] = lambda job: False
        self.planes: dict[str, list[Plane]] = {"kv": [], "window": [], "mamba": []}
        self._config = config = runner.model.config
        for layer in range(runner.model.start_layer, runner.model.end_layer):
            is_linear = config.model_type == "qwen3_next" and layer in config.linear_layer_ids
            kind = "mamba" if is_linear else "kv"
            if (
                hasattr(runner.token_to_kv_pool, "swa_kv_pool")
                and layer in runner.model_config.swa_attention_layer_ids
            ):
                kind = "window"
            for part, (buffer, heads) in enumerate(
                self._states(layer) if kind == "mamba" else self._caches(layer)
            ):
                words = buffer.view(len(buffer), len(heads), -1).view(torch.int64).numpy()
                self.planes[kind].append(
                    Plane(words, tags.lane(layer + part * SECOND_PART, heads)[:, None])
                )

    def _caches(self, layer: int) -> Iterator[tuple[Any, Any]]:
        pool, total = self._runner.token_to_kv_pool, self._config.num_key_value_heads
        if self._runner.use_mla_backend:
            yield pool.get_key_buffer(layer), np.zeros(1, int)
        else:
            heads = self._tp * total // self._tp_size + np.arange(max(1, total // self._tp_size))
            yield from ((each, heads) for each in pool.get_kv_buffer(layer))

    def _states(self, layer: int) -> Iterator[tuple[Any, Any]]:
        """A rank's convolution has its share of the query's channels, then of the key's, and then
        of the value's.
        """
        requests = self._runner.req_to_token_pool
        state = requests.mamba_pool.mamba2_layer_cache(requests.mamba_map[layer])
        for buffer, parts in ((state.conv[0], 3), (state.temporal, 1)):
            yield (
                buffer,
                np.arange(buffer.shape[1] * self._tp_size)
                .reshape(parts, self._tp_size, -1)[:, self._tp]
                .ravel(),
            )

    def forward(self, batch: Any, jobs: list[Job | None]) -> Any:
        """The logits, or what an earlier pipeline stage passes on. jobs: None for those that are
        not checked.
        """
        if jobs:
            self._compute(batch, jobs)
        if self._runner.model.end_layer < self._config.num_hidden_layers:
            hidden = torch.zeros(len(batch.input_ids), self._config.hidden_size)
            return PPProxyTensors({"hidden_states": hidden})
        logits = np.zeros((len(jobs), tags.VOCABULARY), np.float32)
        logits[range(len(jobs)), [tags.answer(job) if job else 0 for job in jobs]] = CERTAIN
        return LogitsProcessorOutput(next_token_logits=torch.from_numpy(logits))

    def _compute(self, batch: Any, jobs: list[Job | None]) -> None:
        requests, first = self._runner.req_to_token_pool, 0
        counts = (
            batch.extend_seq_lens.tolist() if batch.forward_mode.is_extend() else [1] * len(jobs)
        )
        table, new, inputs = (
            requests.req_to_token.numpy(),
            batch.out_cache_loc.numpy().copy(),
            batch.input_ids.tolist(),
        )
        if self.planes["mamba"] and batch.forward_mode.is_extend():
            self._launch(self._prepare_states, copy.copy(batch))
        for job, row, end, count in zip(
            jobs, batch.req_pool_indices.tolist(), batch.seq_lens.tolist(), counts, strict=True
        ):
            own, first, begin = slice(first, first + count), first + count, end - count
            if job is None:
                continue
            self._memory.forward(job, begin, inputs[own])
            right = self._memory.tags(job)[:end, None, None]
            self._launch(self._attend, job, "kv", new[own], table[row, :end].copy(), right)
            if self.planes["window"]:
                oldest, slots = max(0, begin - self._config.sliding_window + 1), self.window_slots()
                self._launch(
                    self._attend,
                    job,
                    "window",
                    slots[new[own]],
                    slots[table[row, oldest:end]],
                    right[oldest:],
                )
            if self.planes["mamba"]:
                self._launch(
                    self._recur,
                    job,
                    int(requests.req_index_to_mamba_index_mapping[row]),
                    begin,
                    right,
                )
        if self.planes["mamba"] and getattr(batch, "mamba_track_mask", None) is not None:
            self._track_states(batch, jobs, counts)

    def _track_states(self, batch: Any, jobs: list[Job | None], counts: list[int]) -> None:
        """Save the states that the scheduler wants for its prefix cache, as a GPU's kernels do."""
        for index, job in enumerate(jobs):
            if job is None or not batch.mamba_track_mask[index]:
                continue
            end = int(batch.seq_lens[index])
            if batch.forward_mode.is_extend():
                # The kernel has a state only at the end of each of its chunks.
                begin = end - counts[index]
                chunk = max(MAMBA_CHUNK_TOKENS, self._runner.page_size)
                end = begin + (int(batch.mamba_track_seqlens[index]) - begin) // chunk * chunk
            slot = int(batch.mamba_track_indices[index])
            self._launch(self._recur, job, slot, 0, self._memory.tags(job)[:end, None, None])

    def _launch(self, kernel: Callable[..., None], *arguments: Any) -> None:
        current_stream().launch(partial(kernel, *arguments), self.lags)

    def _recur(self, job: Job, slot: int, begin: int, right: Any) -> None:
        for words, lanes in self.planes["mamba"]:
            if begin and not self.is_discarded(job):
                self._memory.check(job, "Mamba state", words[slot], right[begin - 1] + lanes)
            words[slot] = right[-1] + lanes

    def window_slots(self) -> Any:
        """For each slot of the full pool, that of the window pool, or 0."""
        return self._runner.token_to_kv_pool_allocator.full_to_swa_index_mapping.numpy()

    def _attend(self, job: Job, pool: str, new: Any, slots: Any, right: Any) -> None:
        for words, lanes in self.planes[pool]:
            expected = right + lanes
            words[new] = expected[len(expected) - len(new) :]
            if not self.is_discarded(job):
                self._memory.check(
                    job, "KV" if pool == "kv" else "window KV", words[slots], expected
                )

    def _prepare_states(self, batch: Any) -> None:
        """Newer schedulers leave it to the pass to clear a new state, and to copy one from the
        prefix cache.
        """
        cleared, sources = (
            getattr(batch, f"mamba_{name}_indices", None) for name in ("clear", "cow_src")
        )
        for words, _ in self.planes["mamba"]:
            if cleared is not None:
                words[cleared.numpy()] = 0
            if sources is not None:
                words[batch.mamba_cow_dst_indices.numpy()] = words[sources.numpy()]
