"""Lists what the adapter relies on in the functions of vLLM that it wraps, calls or overrides.

``kvpoll.engines.signatures`` explains the notation. A function that differs counts as missing,
wherever ``releases`` or ``used_names`` lists it.
"""

from __future__ import annotations

from typing import Final

_CONNECTOR: Final = "distributed.kv_transfer.kv_connector"

SIGNATURES: Final[dict[str, list[str]]] = {
    "config.ModelConfig": [
        "get_total_num_hidden_layers(self) -> int",
        "get_total_num_kv_heads(self) -> int",
        "get_vocab_size(self) -> int",
    ],
    f"{_CONNECTOR}.utils": [
        "get_current_attn_backends(vllm_config, layer_names) -> list",
        "get_transferred_mrope_position_delta(vllm_config, sampling_params) -> int | None",
    ],
    # ``internals.check_hooks`` compares the parameters of all other hooks with the connector's.
    f"{_CONNECTOR}.v1.base.KVConnectorBase_V1": [
        "build_kv_connector_stats(cls, data) -> KVConnectorStats | None",
        "build_prom_metrics(cls, vllm_config, metric_types, labelnames, per_engine_labelvalues)"
        " -> KVConnectorPromMetrics | None",
        "get_kv_connector_stats(self) -> KVConnectorStats | None",
        "get_loaded_kv_cache_group_ids(*rest) -> tuple[int, ...]",
        "get_num_new_matched_tokens(*rest) -> tuple[int | None, bool]",
        "get_transfer_results(*rest) -> KVConnectorTransferResults",
        "has_pending_push_work(*rest) -> bool",
        "kv_cache_access(cls, kv_transfer_config) -> KVCacheAccess",
    ],
    f"{_CONNECTOR}.v1.base.SupportsHMA": [
        "request_finished_all_groups(*rest) -> tuple[bool, dict | None]"
    ],
    "distributed.parallel_state.GroupCoordinator": ["broadcast_object(self, obj)"],
    "entrypoints.launchers.app": ["init_entrypoints_middleware(args, app, *rest)"],
    "entrypoints.serve.instrumentator.health": ["engine_client(request, /) -> EngineClient | None"],
    "logger": ["init_logger(name)"],
    "lora.worker_manager.WorkerLoRAManager": [
        "add_adapter(self, adapter_request, /)",
        "list_adapters(self) -> set[int]",
    ],
    "model_executor.model_loader.base_loader": [
        "initialize_model(vllm_config, *rest, model_config) -> Module",
        "process_weights_after_loading(model, model_config, *rest)",
    ],
    "v1.core.block_pool.BlockPool": ["free_blocks(self, ordered_blocks)", "touch(self, blocks)"],
    "v1.core.kv_cache_manager.KVCacheManager": [
        "allocate_slots(self, request, *, num_new_tokens, delay_cache_blocks, reserved_blocks)"
        " -> KVCacheBlocks | None",
        "cache_blocks(self, request, num_computed_tokens)",
        "estimate_cached_tokens(self, request) -> int",
        "evict_blocks(self, block_ids)",
        "get_block_ids(self, request_id) -> tuple[list[int], ...]",
    ],
    "v1.core.sched.interface.SchedulerInterface": [
        "finish_requests(self, request_ids, finished_status) -> list[Request]",
        "set_pause_state(self, *rest) -> None",
        "update_from_output(self, scheduler_output, model_runner_output, *rest)"
        " -> dict[int, EngineCoreOutputs]",
    ],
    "v1.core.sched.scheduler.Scheduler": [
        "_handle_failed_recving(self, failed_req_ids, /)",
        "_inflight_prefill_reserved_blocks(self) -> int",
        "_preempt_request(self, request, timestamp, *, drop_stale_output)",
        "_unreserve_parked(self, request)",
    ],
    "v1.core.sched.utils": ["check_stop(request, max_model_len) -> bool"],
    "v1.core.single_type_kv_cache_manager.SingleTypeKVCacheManager": [
        "get_num_skipped_tokens(self, num_computed_tokens) -> int"
    ],
    "v1.engine.async_llm.AsyncLLM": [
        "check_health(self) -> Coroutine",
        "notify_kv_transfer_request_rejected(self, request_id, kv_transfer_params, *, "
        "data_parallel_rank) -> Coroutine",
    ],
    "v1.engine.core.EngineCore": [
        "collective_rpc(self, method, timeout, args, kwargs, *rest)",
        "preprocess_add_request(self, *rest) -> tuple[Request, int]",
        "reset_prefix_cache(*rest)",
        "resume_scheduler(*rest)",
        "set_weight_version(self, weight_version, *rest)",
    ],
    "v1.engine.core_client.AsyncMPClient": [
        "_call_utility_async(self, method, *, engine) -> Coroutine"
    ],
    "v1.engine.core_client.DPLBAsyncMPClient": [
        "get_core_engine_for_request(self, request, /) -> EngineIdentity"
    ],
    "v1.executor.abstract.Executor": ["collective_rpc(self, method, *, args) -> list | Future"],
    "v1.kv_cache_interface.KVCacheSpec": ["slice_for_tp_transfer(self, cache) -> dict"],
    "v1.metrics.stats.PrefillStats": ["finalize(self, num_cached_tokens)"],
    "v1.outputs.AsyncModelRunnerOutput": ["get_output(self, /) -> ModelRunnerOutput"],
    "v1.request.Request": [
        "append_output_token_ids(self, token_ids)",
        "record_event(self, event_type, timestamp)",
        "take_prefill_stats(self) -> PrefillStats | None",
        "truncate_block_hashes(self, hash_block_size, num_hash_lookahead_tokens)",
        "update_block_hashes(self)",
    ],
    "v1.sample.sampler.Sampler": ["forward(self, logits, sampling_metadata) -> SamplerOutput"],
    "v1.worker.gpu.model_runner.GPUModelRunner": [
        "sample_tokens(*rest) -> AsyncOutput | AsyncModelRunnerOutput | ModelRunnerOutput | None"
    ],
    "v1.worker.gpu.sample.sampler.Sampler": [
        "sample(self, logits, *rest, idx_mapping_np) -> tuple[Tensor, Tensor]"
    ],
    "v1.worker.gpu.sample.states.SamplingStates": [
        "add_request(self, req_idx, sampling_params, /)"
    ],
    "v1.worker.gpu_input_batch.InputBatch": ["add_request(self, request, /)"],
    "v1.worker.gpu_model_runner.GPUModelRunner": [
        "sample_tokens(*rest) -> AsyncModelRunnerOutput | ModelRunnerOutput | IntermediateTensors"
    ],
    "v1.worker.gpu_worker.Worker": [
        "finish_weight_update(*rest)",
        "get_draft_model(self) -> Module | None",
        "get_model(self) -> Module",
        "init_weight_transfer_engine(*rest)",
        "reload_weights(*rest)",
        "sleep(self, level, *rest)",
        "start_draft_weight_update(*rest)",
        "start_weight_update(*rest)",
        "update_weights(*rest)",
        "wake_up(self, tags, *rest)",
    ],
    "v1.worker.worker_base.WorkerWrapperBase": ["init_device(self, *rest)"],
}
