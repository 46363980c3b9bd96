"""A worker: calls the connector's hooks in the order of vLLM's GPU model runner, around a pass that
writes tags.
"""

from __future__ import annotations

import functools
import inspect
from collections import deque
from collections.abc import Callable, Collection
from functools import partial
from types import SimpleNamespace
from typing import Any

import torch
from vllm.config import set_current_vllm_config
from vllm.distributed.kv_transfer import ensure_kv_transfer_initialized, get_kv_transfer_group
from vllm.forward_context import set_forward_context
from vllm.utils.torch_utils import set_default_torch_dtype
from vllm.v1.attention.backend import CommonAttentionMetadata
from vllm.v1.outputs import DraftTokenIds, ModelRunnerOutput
from vllm.v1.worker.gpu.kv_connector import ActiveKVConnector
from vllm.v1.worker.utils import allocate_kv_cache, copy_kv_cache_blocks_inplace

from kvpoll.fuzzing.case import PAGE_TOKENS, Node
from kvpoll.fuzzing.checks import gaps, tags
from kvpoll.fuzzing.checks.memory import Holders, Memory
from kvpoll.fuzzing.libraries.device import Event, current_stream
from kvpoll.fuzzing.playing.cluster import Job
from kvpoll.fuzzing.vllm import layers, leaks
from kvpoll.fuzzing.vllm.layers import Span
from kvpoll.fuzzing.vllm.platform import SPLITTING, Platform


@functools.cache
def _parameters(function: Any) -> Collection[str]:
    return inspect.signature(function).parameters


def _call(function: Any, *arguments: Any, **offered: Any) -> Any:
    """Call a function with those of the offered arguments that it has in this release."""
    return function(
        *arguments,
        **{name: value for name, value in offered.items() if name in _parameters(function)},
    )


class _AttentionMetadata(gaps.StandIn):
    real = CommonAttentionMetadata

    def __init__(self, count: int) -> None:
        self.num_actual_tokens = count


class _PendingOutput:
    """The output of a pass that may still be running, like vLLM's ``AsyncModelRunnerOutput``."""

    def __init__(self, output: ModelRunnerOutput, done: Event) -> None:
        self._output = output
        self._done = done

    def get_output(self) -> ModelRunnerOutput:
        self._done.synchronize()
        return self._output


class Worker:
    """The executor calls the public methods by name.

    jobs: by request id. lags: a kernel runs only when the host waits for it, as a GPU runs behind
    its host.
    """

    def __init__(
        self,
        node: Node,
        options: Collection[str],
        memory: Memory,
        holders: Holders,
        jobs: dict[str, Job],
        lags: bool,
    ) -> None:
        self.node, self._options, self._memory = node, options, memory
        self._holders, self._jobs, self._lags = holders, jobs, lags
        # the blocks, and the length before sampling
        self._requests: dict[str, tuple[list[list[int]], int]] = {}
        # Each with what completes it, and what its pass computes.
        self._outputs: deque[tuple[_PendingOutput, Any, list[Span]]] = deque()
        self._failed: dict[str, int] = {}  # by request: the end of its pass after a failed load
        self._sampled: dict[str, list[int]] = {}
        # A connector may wrap this, to read the sampled tokens.
        self.model_runner = SimpleNamespace(sample_tokens=_PendingOutput)

    # -- start

    def get_model(self) -> None:
        """The stub has no weights. kvpoll's connector recognizes a worker by this method."""

    def compile_or_warm_up_model(self) -> None:
        """A connector may wrap this. The executor skips it, since the stub needs no warm-up."""

    def load_model(self, config: Any) -> None:
        self._config, parallel = config, config.parallel_config
        parallel.rank = self.node.pp * parallel.tensor_parallel_size + self.node.tp
        with set_current_vllm_config(config), set_default_torch_dtype(config.model_config.dtype):
            self._layers = layers.build(config, self.node)
            Platform.update_block_size_for_backend(config)

    def get_kv_cache_spec(self) -> dict[str, Any]:
        return {
            name: each.module.get_kv_cache_spec(self._config) for name, each in self._layers.items()
        }

    def get_kv_cache_layer_configs(self) -> dict[str, Any]:
        return {
            name: each.module.get_kv_cache_config(self._config)
            for name, each in self._layers.items()
        }

    def get_supported_kv_cache_layouts(self) -> list[str]:
        if "permuted" in self._options and self.node.side == "decode":
            return ["LBNHC"]
        return ["BLHNC"] if "blocks_first" in self._options else ["LBHNC", "LBNHC", "BLHNC"]

    def set_kv_cache_layout(self, name: str, interleave: int | None = None, *_: Any) -> None:
        self._config.cache_config.kv_cache_layout = name
        if interleave is not None:
            self._config.parallel_config.cp_kv_cache_interleave_size = interleave

    def set_mamba_block_size(self, size: int) -> None:
        self._config.cache_config.mamba_block_size = size

    def determine_available_memory(self) -> int:
        return 1 << 24

    def initialize_from_config(self, configs: list[Any]) -> None:
        config, cache, own = (
            self._config,
            self._config.cache_config,
            configs[self._config.parallel_config.rank],
        )
        self._blocks = cache.num_gpu_blocks = own.num_blocks
        for name in (
            {"hash_block_size", "cache_hit_alignment_tokens"}
            & vars(own).keys()
            & vars(cache).keys()
        ):
            setattr(cache, name, getattr(own, name))
        sizes = [
            getattr(each, "block_size", None) or each.kv_cache_spec.block_size
            for each in own.kv_cache_groups
        ]
        groups = {
            name: at for at, each in enumerate(own.kv_cache_groups) for name in each.layer_names
        }
        split = {
            groups[name]
            for name, each in self._layers.items()
            if not isinstance(each, layers.StateLayer)
        }
        split = split if SPLITTING.intersection(self._options) else set()
        kernel_sizes = [PAGE_TOKENS if at in split else size for at, size in enumerate(sizes)]
        with set_current_vllm_config(config):
            ensure_kv_transfer_initialized(config, own)
            caches = allocate_kv_cache(
                own, torch.device("cpu"), cache.get_resolved_kv_cache_layout(), kernel_sizes
            )
            for name, layer in self._layers.items():
                layer.bind(caches[name], groups[name], sizes[groups[name]], self._blocks)
            more = {"kv_cache_config": own, "kv_caches_dict": caches, "output_copy_stream": None}
            self.connector, self._hooks = (
                get_kv_transfer_group(),
                _call(ActiveKVConnector, config, **more),
            )
        # A connector may have changed the interleaving.
        ranks = config.parallel_config.decode_context_parallel_size
        interleave = config.parallel_config.cp_kv_cache_interleave_size
        for layer in self._layers.values():
            layer.shard = layers.Shard(
                rank=self.node.tp % ranks, ranks=ranks, interleave=interleave
            )
        self._caches = list(caches.values())
        hosted = [getattr(each, "host_xfer_buffers", {}) for each in leaks.parts(self.connector)]
        self._watch(self._caches + [tensor for each in hosted for tensor in each.values()])

    def _watch(self, tensors: list[Any]) -> None:
        """Layers may share their pages, or lie side by side in each block."""
        buffers, end = [], 0
        for tensor in sorted(tensors, key=torch.Tensor.data_ptr):
            if tensor.data_ptr() >= end:
                stride = tensor.stride(0) * tensor.element_size() * len(tensor) // self._blocks
                buffers.append((tensor.data_ptr(), stride, self._blocks))
                end = tensor.data_ptr() + stride * self._blocks
        self._memory.watch("kv", self._holders, buffers)

    def notify_kv_cache_ready(self) -> None:
        self.connector.on_kv_cache_ready()

    def get_kv_connector_handshake_metadata(self) -> Any:
        found = self.connector.get_handshake_metadata()
        return None if found is None else {(self.node.pp, self.node.tp): found}

    # -- steps

    def execute_model(self, step: Any) -> Any:
        """Returns the output of a step without a pass. ``collect`` returns that of the others."""
        hooks, stream = self._hooks, current_stream()
        if hasattr(hooks, "handle_preemptions"):
            hooks.handle_preemptions(step)
        spans = self._spans(step)
        prepares_blocks = bool(step.new_block_ids_to_zero or step.kv_cache_block_copies)
        stream.launch(partial(self._prepare_blocks, step), lags=self._lags and prepares_blocks)
        if not spans:
            return hooks.no_forward(step)
        ids, count = list(self._sampled), step.total_num_scheduled_tokens
        batch = SimpleNamespace(idx_mapping=torch.arange(len(ids)), req_ids=ids, num_tokens=count)
        attention = dict.fromkeys(self._layers, _AttentionMetadata(count))
        with set_forward_context(attention, self._config, num_tokens=count):
            _call(hooks.pre_forward, step, input_batch=batch)
            for name, layer in self._layers.items():
                self._run_layer(name, partial(layer.forward, spans, self._memory), attention[name])
        getattr(hooks, "finish_forward", bool)()
        places = {rid: at for at, rid in enumerate(ids)}
        output = _call(
            ModelRunnerOutput,
            ids,
            req_id_to_index=places,
            sampled_token_ids=[*self._sampled.values()],
        )
        done, take = stream.record_event(), getattr(hooks, "transfer_results_taker", lambda: None)()
        output.kv_connector_output = self._finish_step(step, spans)
        if self._config.speculative_config and getattr(hooks, "requires_step_completion", False):
            done = stream.record_event()  # from 0.36 on, the output waits for the drafter
        self._outputs.append((self.model_runner.sample_tokens(output, done), take, spans))
        return None

    def _finish_step(self, step: Any, spans: list[Span]) -> Any:
        """Queue the drafter, if there is one, among the connector's last hooks. Returns the
        connector's output.
        """
        hooks = self._hooks
        if not self._config.speculative_config:
            return hooks.post_forward(step.finished_req_ids)
        if not hasattr(hooks, "finalize_step"):  # before 0.33
            self._queue_drafter(spans)
            return hooks.post_forward(step.finished_req_ids)
        connector_output = hooks.post_forward(step.finished_req_ids, defer_finalize=True)
        self._queue_drafter(spans)
        hooks.finalize_step()
        return connector_output

    def _queue_drafter(self, spans: list[Span]) -> None:
        for layer in self._layers.values():
            current_stream().launch(
                partial(layer.write_last_tokens, spans, self._memory), lags=self._lags
            )

    def _run_layer(self, name: str, forward: Callable[[], None], attention: Any) -> None:
        layer = self._layers[name]
        has_hooks = (
            not isinstance(layer, layers.StateLayer) and self.connector.has_connector_metadata()
        )
        if has_hooks:
            self.connector.wait_for_layer_load(name)
        current_stream().launch(forward, lags=True)
        if not self._lags:
            current_stream().synchronize()
        if has_hooks:
            self.connector.save_kv_layer(name, layer.module.kv_cache, attention)

    def collect(self) -> Any:
        """The output of the oldest pass."""
        pending, take, spans = self._outputs.popleft()
        output = pending.get_output()
        if take:
            take(output)
        self._check(output, spans)
        return output

    def _check(self, output: Any, spans: list[Span]) -> None:
        """After a failed synchronous load, vLLM discards the pass, and the next one if it has
        scheduled that ahead.
        """
        invalid, failed = (
            set(getattr(output.kv_connector_output, name, ()))
            for name in ("invalid_block_ids", "failed_recving")
        )
        for rid, span in zip(output.req_ids, spans, strict=True):
            if rid in failed or any(map(invalid.intersection, span.tables)):
                self._failed[rid] = span.end
            elif self._failed.pop(rid, None) != span.begin:
                for misread in span.misreads:
                    self._memory.check(span.job, *misread)

    def take_draft_token_ids(self) -> Any:
        count = self._config.speculative_config.num_speculative_tokens
        return DraftTokenIds(
            list(self._sampled), [each[:1] * count for each in self._sampled.values()]
        )

    def _prepare_blocks(self, step: Any) -> None:
        for layer in self._layers.values() if step.new_block_ids_to_zero else ():
            layer.zero(step.new_block_ids_to_zero)
        if step.kv_cache_block_copies:
            copy_kv_cache_blocks_inplace(self._caches, self._blocks, step.kv_cache_block_copies)

    def _spans(self, step: Any) -> list[Span]:
        """Update the block tables, and sample. With asynchronous scheduling all drafts are
        accepted, otherwise none.
        """
        cached, spans = step.scheduled_cached_reqs, []
        begins = dict(zip(cached.req_ids, cached.num_computed_tokens, strict=True))
        for rid in (*step.finished_req_ids, *(step.preempted_req_ids or ())):
            self._requests.pop(rid, None)
        for new in step.scheduled_new_reqs:
            self._requests[new.req_id] = (
                [list(each) for each in new.block_ids],
                len(new.prefill_token_ids),
            )
            begins[new.req_id] = new.num_computed_tokens
        for rid, blocks in zip(cached.req_ids, cached.new_block_ids, strict=True):
            for table, more in zip(self._requests[rid][0], blocks or (), strict=False):
                table += more
        self._sampled = {}
        for rid, count in step.num_scheduled_tokens.items():
            job, (tables, length) = self._jobs[rid], self._requests[rid]
            drafts = len(step.scheduled_spec_decode_tokens.get(rid, ()))
            accepted = drafts * bool(self._config.scheduler_config.async_scheduling)
            end = begins[rid] + count - drafts + accepted
            spans.append(Span(job, tables, begin=begins[rid], end=end, accepted=accepted))
            self._sampled[rid] = [tags.answer(job)] * (1 + accepted) * (spans[-1].end >= length)
            self._memory.forward(job, begins[rid])
        return spans
