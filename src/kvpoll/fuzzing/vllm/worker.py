"""A worker, which calls the connector's hooks in the order of vLLM's GPU model runner.

Its forward pass writes and checks tags.
"""

from __future__ import annotations

import functools
import inspect
from collections import deque
from collections.abc import Callable, Collection
from functools import partial
from types import SimpleNamespace
from typing import TYPE_CHECKING, Final, NamedTuple, TypeVar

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

if TYPE_CHECKING:
    from vllm.config import VllmConfig
    from vllm.v1.core.sched.output import SchedulerOutput
    from vllm.v1.kv_cache_interface import KVCacheConfig, KVCacheSpec
    from vllm.v1.outputs import KVConnectorOutput

ResultT = TypeVar("ResultT")

AVAILABLE_BYTES: Final = 1 << 24
"""More than any pool needs. A case sets the number of blocks itself."""


@functools.cache
def _parameters(function: Callable[..., object]) -> Collection[str]:
    return inspect.signature(function).parameters


def _call_with(function: Callable[..., ResultT], *args: object, **offered: object) -> ResultT:
    """Call a function with those of the offered arguments that it has in this release."""
    known = {name: value for name, value in offered.items() if name in _parameters(function)}
    return function(*args, **known)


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


class _Request(NamedTuple):
    """What a worker knows of a request.

    * tables: its blocks, by cache group.
    * prefill_tokens: how many tokens it must compute before it samples.
    """

    tables: list[list[int]]
    prefill_tokens: int


class _Pass(NamedTuple):
    """A pass that has been launched, and not collected yet.

    add_transfer_results: in newer releases, this completes the output once the pass has ended.
    """

    output: _PendingOutput
    add_transfer_results: Callable[[ModelRunnerOutput], None] | None
    spans: list[Span]


class Worker:
    """One rank's model and connector. The executor calls the public methods by name.

    * jobs: by request id.
    * lags: a kernel runs only when the host waits for it, as a GPU runs behind its host.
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
        self.node = node
        self._options = options
        self._memory = memory
        self._holders = holders
        self._jobs = jobs
        self._lags = lags
        self._requests: dict[str, _Request] = {}
        self._passes: deque[_Pass] = deque()
        # By request whose load has failed: the position at which its discarded pass ends.
        self._discarded_until: dict[str, int] = {}
        self._sampled: dict[str, list[int]] = {}  # By request of the latest step.
        # A connector may wrap this, to read the sampled tokens.
        self.model_runner = SimpleNamespace(sample_tokens=_PendingOutput)

    # -- start

    def get_model(self) -> None:
        """The stub has no weights. kvpoll's connector recognizes a worker by this method."""

    def compile_or_warm_up_model(self) -> None:
        """A connector may wrap this. The executor skips it, since the stub needs no warm-up."""

    def load_model(self, config: VllmConfig) -> None:
        self._config = config
        parallel = config.parallel_config
        parallel.rank = self.node.pp * parallel.tensor_parallel_size + self.node.tp
        with set_current_vllm_config(config), set_default_torch_dtype(config.model_config.dtype):
            self._layers = layers.build(config, self.node)
            Platform.update_block_size_for_backend(config)

    def get_kv_cache_spec(self) -> dict[str, KVCacheSpec]:
        return {
            name: layer.module.get_kv_cache_spec(self._config)
            for name, layer in self._layers.items()
        }

    def get_kv_cache_layer_configs(self) -> dict[str, object]:
        return {
            name: layer.module.get_kv_cache_config(self._config)
            for name, layer in self._layers.items()
        }

    def get_supported_kv_cache_layouts(self) -> list[str]:
        if "permuted" in self._options and self.node.side == "decode":
            return ["LBNHC"]
        return ["BLHNC"] if "blocks_first" in self._options else ["LBHNC", "LBNHC", "BLHNC"]

    def set_kv_cache_layout(self, name: str, interleave: int | None = None, *_: object) -> None:
        self._config.cache_config.kv_cache_layout = name
        if interleave is not None:
            self._config.parallel_config.cp_kv_cache_interleave_size = interleave

    def set_mamba_block_size(self, size: int) -> None:
        self._config.cache_config.mamba_block_size = size

    def determine_available_memory(self) -> int:
        return AVAILABLE_BYTES

    def initialize_from_config(self, configs: list[KVCacheConfig]) -> None:
        config = self._config
        kv_config = configs[config.parallel_config.rank]
        self._blocks = kv_config.num_blocks
        config.cache_config.num_gpu_blocks = kv_config.num_blocks
        for name in ("hash_block_size", "cache_hit_alignment_tokens"):  # Not in every release.
            if name in vars(kv_config) and name in vars(config.cache_config):
                setattr(config.cache_config, name, getattr(kv_config, name))
        with set_current_vllm_config(config):
            ensure_kv_transfer_initialized(config, kv_config)
            caches = self._allocate_caches(kv_config)
            self.connector = get_kv_transfer_group()
            self._hooks = _call_with(
                ActiveKVConnector,
                config,
                kv_cache_config=kv_config,
                kv_caches_dict=caches,
                output_copy_stream=None,
            )
        # This comes last, because a connector may have changed the interleaving.
        ranks = config.parallel_config.decode_context_parallel_size
        interleave = config.parallel_config.cp_kv_cache_interleave_size
        for layer in self._layers.values():
            layer.shard = layers.Shard(self.node.tp % ranks, ranks, interleave)
        self._caches = list(caches.values())
        host_buffers: list[torch.Tensor] = []
        for part in leaks.parts(self.connector):
            host_buffers += getattr(part, "host_xfer_buffers", {}).values()
        self._watch(self._caches + host_buffers)

    def _allocate_caches(self, kv_config: KVCacheConfig) -> dict[str, torch.Tensor]:
        """Allocate the KV cache with vLLM's code, and give each layer its tensor."""
        groups = kv_config.kv_cache_groups
        block_sizes = [
            getattr(group, "block_size", None) or group.kv_cache_spec.block_size for group in groups
        ]
        group_of = {name: index for index, group in enumerate(groups) for name in group.layer_names}
        kernel_block_sizes = list(block_sizes)
        if SPLITTING.intersection(self._options):
            for name, layer in self._layers.items():
                if not isinstance(layer, layers.StateLayer):
                    kernel_block_sizes[group_of[name]] = PAGE_TOKENS
        layout = self._config.cache_config.get_resolved_kv_cache_layout()
        caches: dict[str, torch.Tensor] = allocate_kv_cache(
            kv_config, torch.device("cpu"), layout, kernel_block_sizes
        )
        for name, layer in self._layers.items():
            layer.bind(caches[name], group_of[name], block_sizes[group_of[name]], self._blocks)
        return caches

    def _watch(self, tensors: list[torch.Tensor]) -> None:
        """Give ``Memory`` each buffer once. Layers may share pages, or lie side by side in them."""
        buffers = []
        covered_until = 0
        for tensor in sorted(tensors, key=torch.Tensor.data_ptr):
            address = tensor.data_ptr()
            if address >= covered_until:
                block_bytes = tensor.stride(0) * tensor.element_size() * len(tensor) // self._blocks
                buffers.append((address, block_bytes, self._blocks))
                covered_until = address + block_bytes * self._blocks
        self._memory.watch("kv", self._holders, buffers)

    def notify_kv_cache_ready(self) -> None:
        self.connector.on_kv_cache_ready()

    def get_kv_connector_handshake_metadata(self) -> dict[tuple[int, int], object] | None:
        metadata = self.connector.get_handshake_metadata()
        return None if metadata is None else {(self.node.pp, self.node.tp): metadata}

    # -- steps

    def execute_model(self, step: SchedulerOutput) -> ModelRunnerOutput | None:
        """Return the output of a step without a pass. ``collect`` returns that of the others."""
        hooks = self._hooks
        stream = current_stream()
        if hasattr(hooks, "handle_preemptions"):
            hooks.handle_preemptions(step)
        self._update_tables(step)
        spans = self._sample(step)
        prepares_blocks = bool(step.new_block_ids_to_zero or step.kv_cache_block_copies)
        stream.launch(partial(self._prepare_blocks, step), lags=self._lags and prepares_blocks)
        if not spans:
            return hooks.no_forward(step)

        rids = list(self._sampled)
        self._forward(step, rids, spans)
        output = _call_with(
            ModelRunnerOutput,
            rids,
            req_id_to_index={rid: index for index, rid in enumerate(rids)},
            sampled_token_ids=list(self._sampled.values()),
        )
        done = stream.record_event()
        add_transfer_results = None
        if hasattr(hooks, "transfer_results_taker"):
            add_transfer_results = hooks.transfer_results_taker()
        output.kv_connector_output = self._finish_step(step, spans)
        if self._config.speculative_config and getattr(hooks, "requires_step_completion", False):
            done = stream.record_event()  # From 0.36 on, the output waits for the drafter.
        pending = self.model_runner.sample_tokens(output, done)
        self._passes.append(_Pass(pending, add_transfer_results, spans))
        return None

    def _forward(self, step: SchedulerOutput, rids: list[str], spans: list[Span]) -> None:
        tokens = step.total_num_scheduled_tokens
        indices = torch.arange(len(rids))
        batch = SimpleNamespace(idx_mapping=indices, req_ids=rids, num_tokens=tokens)
        attention = dict.fromkeys(self._layers, _AttentionMetadata(tokens))
        with set_forward_context(attention, self._config, num_tokens=tokens):
            _call_with(self._hooks.pre_forward, step, input_batch=batch)
            for name in self._layers:
                self._run_layer(name, spans, attention[name])
        if hasattr(self._hooks, "finish_forward"):
            self._hooks.finish_forward()

    def _run_layer(self, name: str, spans: list[Span], attention: _AttentionMetadata) -> None:
        layer = self._layers[name]
        is_attention = not isinstance(layer, layers.StateLayer)
        has_hooks = is_attention and self.connector.has_connector_metadata()
        if has_hooks:
            self.connector.wait_for_layer_load(name)
        current_stream().launch(partial(layer.forward, spans, self._memory), lags=True)
        if not self._lags:
            current_stream().synchronize()
        if has_hooks:
            self.connector.save_kv_layer(name, layer.module.kv_cache, attention)

    def _finish_step(self, step: SchedulerOutput, spans: list[Span]) -> KVConnectorOutput:
        """Call the connector's last hooks, and queue the drafter among them if there is one."""
        hooks = self._hooks
        if not self._config.speculative_config:
            return hooks.post_forward(step.finished_req_ids)
        if not hasattr(hooks, "finalize_step"):  # Before 0.33.
            self._queue_drafter(spans)
            return hooks.post_forward(step.finished_req_ids)
        connector_output = hooks.post_forward(step.finished_req_ids, defer_finalize=True)
        self._queue_drafter(spans)
        hooks.finalize_step()
        return connector_output

    def _queue_drafter(self, spans: list[Span]) -> None:
        for layer in self._layers.values():
            kernel = partial(layer.write_last_tokens, spans, self._memory)
            current_stream().launch(kernel, lags=self._lags)

    def collect(self) -> ModelRunnerOutput:
        """Wait for the oldest pass, and return its output."""
        oldest = self._passes.popleft()
        output = oldest.output.get_output()
        if oldest.add_transfer_results:
            oldest.add_transfer_results(output)
        self._report_misreads(output, oldest.spans)
        return output

    def _report_misreads(self, output: ModelRunnerOutput, spans: list[Span]) -> None:
        """Report the wrong tags that a pass has read, unless vLLM discards its result.

        After a failed synchronous load, vLLM discards the pass, and the next one if it has
        scheduled that ahead.
        """
        invalid_blocks = set(getattr(output.kv_connector_output, "invalid_block_ids", ()))
        failed_requests = set(getattr(output.kv_connector_output, "failed_recving", ()))
        for rid, span in zip(output.req_ids, spans, strict=True):
            has_invalid_block = any(invalid_blocks.intersection(table) for table in span.tables)
            if rid in failed_requests or has_invalid_block:
                self._discarded_until[rid] = span.end
                continue
            follows_discarded_pass = self._discarded_until.pop(rid, None) == span.begin
            if not follows_discarded_pass:
                for misread in span.misreads:
                    self._memory.check(span.job, misread.what, misread.found, misread.expected)

    def take_draft_token_ids(self) -> DraftTokenIds:
        count = self._config.speculative_config.num_speculative_tokens
        drafts = [tokens[:1] * count for tokens in self._sampled.values()]
        return DraftTokenIds(list(self._sampled), drafts)

    def _prepare_blocks(self, step: SchedulerOutput) -> None:
        if step.new_block_ids_to_zero:
            for layer in self._layers.values():
                layer.zero(step.new_block_ids_to_zero)
        if step.kv_cache_block_copies:
            copy_kv_cache_blocks_inplace(self._caches, self._blocks, step.kv_cache_block_copies)

    def _update_tables(self, step: SchedulerOutput) -> None:
        for rid in (*step.finished_req_ids, *(step.preempted_req_ids or ())):
            self._requests.pop(rid, None)
        for new in step.scheduled_new_reqs:
            tables = [list(blocks) for blocks in new.block_ids]
            self._requests[new.req_id] = _Request(tables, len(new.prefill_token_ids))
        cached = step.scheduled_cached_reqs
        for rid, new_blocks in zip(cached.req_ids, cached.new_block_ids, strict=True):
            for table, blocks in zip(self._requests[rid].tables, new_blocks or (), strict=False):
                table.extend(blocks)

    def _sample(self, step: SchedulerOutput) -> list[Span]:
        """Choose each request's new tokens, and return the positions that the pass computes.

        With asynchronous scheduling all drafts are accepted, and otherwise none.
        """
        cached = step.scheduled_cached_reqs
        computed = dict(zip(cached.req_ids, cached.num_computed_tokens, strict=True))
        computed |= {new.req_id: new.num_computed_tokens for new in step.scheduled_new_reqs}
        self._sampled = {}
        spans = []
        for rid, scheduled in step.num_scheduled_tokens.items():
            job = self._jobs[rid]
            request = self._requests[rid]
            drafts = len(step.scheduled_spec_decode_tokens.get(rid, ()))
            accepted = drafts if self._config.scheduler_config.async_scheduling else 0
            begin = computed[rid]
            end = begin + scheduled - drafts + accepted
            spans.append(Span(job, request.tables, begin=begin, end=end, accepted=accepted))
            new_tokens = 1 + accepted if end >= request.prefill_tokens else 0
            self._sampled[rid] = [tags.answer(job)] * new_tokens
            self._memory.forward(job, begin)
        return spans
