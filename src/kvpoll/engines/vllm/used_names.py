"""The internals of vLLM that the adapter touches, by what it needs them for.

A missing one refuses the server, unless its purpose is ``HARMLESS`` or belongs to a feature in
``releases``. That module lists the other internals. A test fails if the adapter touches a name that
is in neither place.
"""

from __future__ import annotations

from typing import Final

from kvpoll.engines.uses import Mention, Use

HARMLESS: Final = (
    "the connector's hooks that only save time",
    "serving behind the Rust frontend",
    "ending a request with an error",
    "letting decode skip tokenizing",
    "passing on KV checksums",
    "freeing prefill's blocks when decode rejects a request",
    "keeping the samples of a call on one DP rank",
    "dividing blocks for a peer with another block size",
    "waking an idle engine",
    "reporting its health and metrics",
)
"""The purposes on which right KV does not depend."""

USES: Final[dict[str, list[Use]]] = {
    "the connector's hooks": [
        Use(
            "distributed.kv_transfer.kv_connector.v1.base:KVConnectorBase_V1",
            "_kv_transfer_config _vllm_config _kv_cache_config _get_connector_metadata "
            "has_connector_metadata get_num_new_matched_tokens get_transfer_results "
            "has_pending_push_work",
        ),
        Use(
            "distributed.kv_transfer.kv_connector.v1.base:SupportsHMA",
            "request_finished_all_groups",
        ),
        Use(
            "distributed.kv_transfer.kv_connector.v1.base:KVConnectorBase_V1",
            "get_loaded_kv_cache_group_ids",
            since="0.32",
        ),
        Use(
            "distributed.kv_transfer.kv_connector.v1.base:KVConnectorBase_V1",
            "unregister_kv_caches restore_kv_caches",
            since="0.33",
        ),
        Use(
            "distributed.kv_transfer.kv_connector.v1.base:KVConnectorBase_V1",
            "kv_cache_access",
            since="0.34",
        ),
        Use("distributed.kv_transfer.kv_connector.v1.base:KVConnectorRole", "SCHEDULER"),
        Use("distributed.kv_transfer.kv_connector.v1.base:KVConnectorWorkerMetadata", "aggregate"),
        Use("v1.outputs:KVConnectorOutput", "finished_sending"),
    ],
    "the connector's hooks that only save time": [
        Use(
            "distributed.kv_transfer.kv_connector.v1.base:KVConnectorBase_V1",
            "wait_for_layer_load save_kv_layer request_finished get_required_kvcache_layout",
        ),
        Use(
            "distributed.kv_transfer.kv_connector.v1.base:KVConnectorBase_V1",
            "supports_transfer_polling",
            since="0.35",
        ),
    ],
    "serving behind the Rust frontend": [Mention("envs", "VLLM_USE_RUST_FRONTEND", since="0.32")],
    "finding the worker and the engine core": [
        Use("v1.engine.core:EngineCore", "collective_rpc step model_executor vllm_config"),
        Use("v1.executor.abstract:Executor", "collective_rpc"),
        Use("v1.worker.gpu_worker:Worker", "get_model initialize_from_config"),
    ],
    "reading the server's settings": [
        Use("config.cache:CacheConfig", "block_size cache_dtype enable_prefix_caching"),
        Use("config.cache:CacheConfig", "enable_extensible_kv_cache", since="0.34"),
        Use(
            "config.kv_transfer:KVTransferConfig",
            "kv_connector kv_connector_extra_config kv_role kv_buffer_device "
            "enable_permute_local_kv",
        ),
        Use("config.load:LoadConfig", "download_dir load_format"),
        Use(
            "config.model:ModelConfig",
            "dtype enable_sleep_mode hf_config hf_text_config max_model_len model model_weights "
            "revision use_mla",
        ),
        Use(
            "config.parallel:ParallelConfig",
            "data_parallel_size pipeline_parallel_size tensor_parallel_size",
        ),
        Use(
            "config.vllm:VllmConfig",
            "cache_config compilation_config kv_transfer_config load_config model_config "
            "parallel_config",
        ),
        Use(
            "distributed.parallel_state:GroupCoordinator",
            "broadcast_object rank_in_group world_size cpu_group",
        ),
    ],
    "describing the KV caches": [
        Use("config.compilation:CompilationConfig", "static_forward_context"),
        Use("v1.attention.backend:AttentionBackend", "get_name"),
        Use("v1.kv_cache_interface", "MambaSpec MLAAttentionSpec"),
        Use("v1.kv_cache_interface:AttentionSpec", "num_kv_heads max_tp_shards"),
        Use("v1.kv_cache_interface:KVCacheConfig", "global_kv_cache_groups", since="0.36"),
        Use(
            "v1.kv_cache_interface:KVCacheGroup",
            "manager_config host_resident prefix_cacheable",
            since="0.35",
        ),
        Use("v1.kv_cache_interface:KVCacheGroup", "distinct_specs", since="0.35", until="0.35"),
        Use("v1.kv_cache_interface:KVCacheGroupSpec", "host_resident kv_cache_spec", until="0.34"),
        Use("v1.kv_cache_interface:KVCacheSpec", "block_size"),
        Use("v1.kv_cache_interface:KVCacheSpec", "prefix_cacheable", until="0.34"),
        Use("v1.kv_cache_interface:KVCacheSpec", "slice_for_tp_transfer", since="0.36"),
        Use("v1.kv_cache_interface:ManagerConfig", "params", since="0.35"),
        Use("v1.kv_cache_interface:UniformTypeKVCacheSpecs", "kv_cache_specs", until="0.34"),
    ],
    "describing a recurrent state": [
        Use("v1.attention.backends.registry:MambaAttentionBackendEnum", "MAMBA2 GDN_ATTN")
    ],
    "finding the layers of a draft model": [
        Mention("config.speculative", "eagle eagle3 mtp dflash dspark draft_model"),
        Use("config.speculative:SpeculativeConfig", "speculator_config", since="0.34"),
        Use(
            "v1.worker.gpu.spec_decode.speculator_config:SpeculatorConfig",
            "base_method",
            since="0.34",
        ),
    ],
    "serving a peer with another block size": [
        Use("v1.core.kv_cache_coordinator:KVCacheCoordinator", "single_type_managers"),
        Use("v1.core.kv_cache_manager:KVCacheManager", "coordinator"),
        Use(
            "v1.core.single_type_kv_cache_manager:SingleTypeKVCacheManager",
            "num_cached_block get_num_skipped_tokens",
        ),
        Use("v1.worker.worker_base:WorkerBase", "vllm_config"),
    ],
    "dividing blocks for a peer with another block size": [
        Use("model_executor.layers.attention_layer_base:AttentionLayerBase", "get_attn_backend"),
        Mention("v1.attention.backends.cpu_attn", "isa vec vec16"),
    ],
    "counting each layer's KV heads": [
        Use("config.model:ModelConfig", "model_arch_config"),
        Use("config.model_arch:ModelArchitectureConfig", "per_layer_overrides total_num_kv_heads"),
        Use("model_executor.layers.attention.attention:Attention", "layer_name"),
        Use("model_executor.models.llama:LlamaAttention", "total_num_kv_heads"),
    ],
    "keeping queued kernels from overwriting received KV": [
        Use("config.cache:CacheConfig", "use_replayssm"),
        Use("config.vllm:VllmConfig", "max_concurrent_batches"),
        Use("v1.core.kv_cache_utils:KVCacheBlockCopy", "src_block_id dst_block_id"),
        Use("v1.core.sched.output:SchedulerOutput", "new_block_ids_to_zero kv_cache_block_copies"),
        Use("v1.core.sched.scheduler:Scheduler", "defer_block_free"),
    ],
    "leaving the wait for a drafter to vLLM": [
        Use(
            "distributed.kv_transfer.kv_connector.v1.base:KVConnectorBase_V1",
            "has_unordered_loads",
            since="0.36",
        ),
        Mention("v1.worker.gpu.model_runner", "requires_step_completion", since="0.36"),
    ],
    "recovering from a failed or aborted load": [
        Use("v1.core.kv_cache_manager:KVCacheManager", "get_block_ids evict_blocks"),
        Use("v1.core.sched.scheduler:Scheduler", "kv_cache_manager requests _inflight_prefills"),
        Use(
            "v1.core.sched.scheduler:Scheduler", "_unreserve_parked _aborted_kv_loads", since="0.34"
        ),
        Use("v1.request:Request", "skip_reading_prefix_cache", until="0.33"),
        Use("v1.request:Request", "skip_reading_external_kv prefix_cache_hit_limit", since="0.34"),
        Use("v1.request:Request", "has_failed_kv_load", since="0.36"),
    ],
    "shortening a prompt": [Use("v1.request:Request", "truncate_block_hashes", since="0.34")],
    "ending a request with an error": [
        Use("outputs", "RequestError", since="0.32"),
        Use("v1.engine:EngineCoreOutput", "finish_reason request_id"),
        Use("v1.engine:EngineCoreOutput", "error", since="0.33"),
        Use("v1.engine:EngineCoreOutputs", "outputs"),
        Use("v1.engine:FinishReason", "ERROR"),
    ],
    "handing over prefill's first token": [
        Mention("envs", "VLLM_COMPUTE_NANS_IN_LOGITS"),
        Use("sampling_params:SamplingParams", "output_kind stream_interval skip_clone"),
        Use("v1.engine:EngineCoreOutputs", "packed_logprobs", since="0.36"),
        Use("v1.outputs:LogprobsLists", "cu_num_generated_tokens logprobs", since="0.36"),
        Use("v1.request:Request", "ec_transfer_params"),
        Use("config.model:ModelConfig", "seed"),
        Use("config.model:ModelConfig", "masked_token_ids", since="0.35"),
        Use("v1.worker.gpu.model_runner:GPUModelRunner", "sample_tokens sampler"),
        Use("v1.worker.gpu.buffer_utils:UvaBackedTensor", "gpu"),
        Use("v1.worker.gpu.sample.logit_bias:LogitBiasState", "min_lens"),
        Use(
            "v1.worker.gpu.sample.sampler:Sampler",
            "sample sampling_states req_states logits_processors use_flashinfer",
        ),
        Use("v1.worker.gpu.sample.states:SamplingStates", "add_request seeds_set"),
        Use("v1.worker.gpu.states:RequestState", "index_to_req_id"),
        Use(
            "v1.sample.logits_processor", "LogitsProcessors MinTokensLogitsProcessor", until="0.33"
        ),
        Use(
            "v1.sample.metadata:SamplingMetadata",
            "generators logitsprocs thinking_budget_state_holder",
            until="0.33",
        ),
        Use("v1.sample.sampler:Sampler", "forward", until="0.33"),
        Use(
            "v1.worker.gpu_input_batch:CachedRequestState",
            "num_computed_tokens num_prompt_tokens output_token_ids sampling_params",
            until="0.33",
        ),
        Use("v1.worker.gpu_input_batch:InputBatch", "add_request req_ids", until="0.33"),
        Use(
            "v1.worker.gpu_model_runner:GPUModelRunner",
            "input_batch requests sample_tokens sampler",
            until="0.33",
        ),
    ],
    "letting decode skip tokenizing": [
        Mention("entrypoints.openai.chat_completion.serving", "chatcmpl"),
        Mention("renderers.online_renderer", "prompt_token_ids"),
    ],
    "passing on KV checksums": [
        Mention("distributed.kv_transfer.kv_checksum.scheduler", "kv_checksums", since="0.36"),
        Use(
            "distributed.kv_transfer.kv_connector.v1.base:KVConnectorBase_V1",
            "_cache_hit_source",
            since="0.32",
        ),
        Use("v1.core.sched.scheduler:Scheduler", "kv_checksum", since="0.36"),
        Use("v1.engine:EngineCoreOutput", "kv_transfer_params"),
        Use("v1.metrics.cache_hit_source:CacheHitSource", "P2P", since="0.32"),
    ],
    "serving media that only prefill has": [
        Use("config.model:ModelConfig", "uses_mrope"),
        Use("config.vllm:VllmConfig", "use_v2_model_runner", until="0.33"),
        Use(
            "distributed.kv_transfer.kv_connector.utils",
            "get_transferred_mrope_position_delta",
            since="0.35",
        ),
        Use("multimodal.inputs:MultiModalFieldElem", "data"),
        Use("multimodal.inputs:PlaceholderRange", "offset length"),
        Mention("platforms", "current_platform"),
        Use("platforms.cpu:CpuPlatform", "uses_standalone_cpu_model_runner", since="0.34"),
        Use("v1.request:Request", "sampling_params"),
    ],
    "freeing prefill's blocks when decode rejects a request": [
        Use("entrypoints.launchers.app", "init_entrypoints_middleware"),
        Use("v1.engine.async_llm:AsyncLLM", "engine_core notify_kv_transfer_request_rejected"),
        Use("v1.request:Request", "abort_immediately"),
    ],
    "keeping the samples of a call on one DP rank": [
        Use("sampling_params:SamplingParams", "extra_args")
    ],
    "waking an idle engine": [Use("v1.engine.core:EngineCoreProc", "input_queue")],
    "reporting its health and metrics": [
        Use(
            "config.parallel:ParallelConfig",
            "data_parallel_external_lb data_parallel_hybrid_lb data_parallel_master_ip "
            "data_parallel_rank_local distributed_executor_backend nnodes",
        ),
        Use("distributed.kv_transfer.kv_connector.v1.metrics:KVConnectorPromMetrics", "observe"),
        Use(
            "distributed.kv_transfer.kv_connector.v1.metrics:KVConnectorStats",
            "data aggregate is_empty reduce reset",
        ),
        Use("entrypoints.serve.instrumentator.health", "router"),
        Use("v1.engine.async_llm:AsyncLLM", "check_health errored vllm_config"),
        Use("v1.engine.core:EngineCoreProc", "shutdown_state"),
        Use("v1.engine.core:EngineCoreProc", "reject_new_requests", since="0.33"),
        Use("v1.engine.core:EngineShutdownState", "RUNNING"),
    ],
    "comparing the weights": [
        Use("config.model:ModelConfig", "is_moe"),
        Use(
            "config.parallel:ParallelConfig",
            "enable_elastic_ep enable_eplb enable_ep_weight_filter enable_expert_parallel",
        ),
        Use("distributed.parallel_state", "get_ep_group"),
        Use("lora.layers.base_linear:BaseLinearLayerWithLoRA", "base_layer"),
        Use("model_executor.layers.linear:ColumnParallelLinear", "output_partition_sizes"),
        Use("model_executor.layers.linear:LinearBase", "quant_method input_size"),
        Use(
            "model_executor.layers.vocab_parallel_embedding:VocabParallelEmbedding", "shard_indices"
        ),
        Use(
            "model_executor.layers.vocab_parallel_embedding:VocabParallelEmbeddingShardIndices",
            "org_vocab_start_index org_vocab_end_index",
        ),
        Use(
            "model_executor.model_loader.base_loader",
            "initialize_model process_weights_after_loading",
        ),
        Mention("model_executor.model_loader.default_loader", "load_weights"),
        Use("v1.worker.gpu_worker:Worker", "get_draft_model"),
        Use("v1.worker.worker_base:WorkerWrapperBase", "init_device vllm_config worker"),
    ],
    "following updates of the weights": [
        Use("config.parallel:ParallelConfig", "worker_extension_cls"),
        Use("config.vllm:VllmConfig", "weight_transfer_config"),
        Use("config.weight_transfer:WeightTransferConfig", "backend"),
        Use(
            "distributed.weight_transfer.nccl_engine:NCCLWeightTransferEngine",
            "_plan_metadata",
            since="0.34",
        ),
        Mention("envs", "VLLM_PLUGINS"),
        Use("v1.engine.core:EngineCore", "set_weight_version reset_prefix_cache resume_scheduler"),
        Mention("v1.engine.core_client", "InprocClient"),
        Use(
            "v1.worker.gpu_worker:Worker",
            "reload_weights init_weight_transfer_engine start_weight_update "
            "start_draft_weight_update update_weights finish_weight_update sleep wake_up "
            "weight_transfer_engine checkpoint_prepare checkpoint_restore elastic_ep_execute",
        ),
    ],
    "comparing LoRA adapters": [
        Use("lora.request:LoRARequest", "load_inplace"),
        Use("lora.worker_manager:WorkerLoRAManager", "add_adapter list_adapters"),
        Use("v1.worker.gpu_worker:Worker", "model_runner"),
        Use("v1.worker.lora_model_runner_mixin:LoRAModelRunnerMixin", "lora_manager"),
    ],
}
