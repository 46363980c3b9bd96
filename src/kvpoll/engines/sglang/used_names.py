"""Lists the internals of SGLang that the adapter touches, by their purpose.

A missing one refuses the server, unless its purpose is ``HARMLESS`` or belongs to a feature in
``releases``. That module lists the other internals. A test fails if the adapter touches a name that
is in neither place.
"""

from __future__ import annotations

from typing import Final

from kvpoll.engines.uses import Mention, Use

HARMLESS: Final = (
    "answering SGLang's calls of a backend",
    "ending a request that prefill never admits",
    "relaying rejections to the other server",
    "making a batch of a request's samples",
    "serving behind the Rust frontend",
    "reaching the tokenizer workers",
)
"""The purposes on which right KV does not depend."""

USES: Final[dict[str, list[Use]]] = {
    "the backend's hooks": [
        Mention("srt.disaggregation.decode", "is_rebootstrap"),
        Mention("srt.disaggregation.utils", "kvargs"),
    ],
    # The backend has these for SGLang. One that SGLang drops costs nothing, and under a new name it
    # raises an AttributeError or loses speed.
    "answering SGLang's calls of a backend": [
        Use("srt.disaggregation.base.conn:BaseKVManager", "register_to_bootstrap"),
        Mention(
            "srt.disaggregation.decode",
            "kv_args prefill_info_table submit_prefill_recompute kv_mgr bootstrap_addr",
        ),
        Mention("srt.disaggregation.decode", "should_verify_kv_checksum", since="0.5.23"),
        Mention("srt.disaggregation.prefill", "is_dummy_cp_rank"),
        Mention(
            "srt.disaggregation.prefill",
            "enable_all_cp_ranks_for_transfer supports_host_tensor_indices",
            since="0.5.23",
        ),
        Mention("srt.disaggregation.prefill", "deferred_bootstrap kv_shard_size", since="1.0.1"),
        Mention("srt.disaggregation.utils", "poll_pp_consensus", since="0.5.23"),
        Mention(
            "srt.disaggregation.utils", "poll_pp_release failed_by_requested_abort", since="1.0.1"
        ),
    ],
    "ending a request that prefill never admits": [
        Use("srt.disaggregation.prefill:PrefillBootstrapQueue", "max_total_num_tokens"),
        Use(
            "srt.disaggregation.prefill:SchedulerDisaggregationPrefillMixin",
            "resolve_waiting_queue_bootstrap",
        ),
        Use("srt.managers.scheduler:Scheduler", "is_hybrid_swa tree_cache waiting_queue"),
        Mention("srt.managers.scheduler", "token_to_kv_pool_allocator"),
        Use(
            "srt.managers.scheduler_components.prefill_admission:PrefillOutcome",
            "scan_verdict",
            since="1.0.2",
        ),
        Mention("srt.managers.scheduler", "can_run_list NO_TOKEN"),
        Mention("srt.managers.schedule_policy", "memory_budget", until="0.5.23"),
        Mention(
            "srt.managers.scheduler_components.prefill_admission", "memory_budget", since="1.0.1"
        ),
        Mention(
            "srt.mem_cache.prefill_budget",
            "allocator remaining_total size_swa swa_never_fits",
        ),
        Mention("srt.mem_cache.prefill_budget", "remaining_swa", until="0.5.23"),
        Mention("srt.mem_cache.prefill_budget", "remaining_window_tokens", since="1.0.1"),
        Use("srt.mem_cache.allocator.base:BaseTokenToKVPoolAllocator", "size_full"),
        Mention("srt.mem_cache.unified_radix_cache", "disable cache_controller"),
        Mention("srt.sampling.sampling_params", "ignore_eos"),
    ],
    "reading the server's settings": [
        Use("srt.arg_groups.fields.device:Device", "device"),
        Use(
            "srt.arg_groups.fields.disagg:Disagg",
            "disaggregation_mode disaggregation_transfer_backend disaggregation_bootstrap_port "
            "disaggregation_ib_device disaggregation_decode_enable_radix_cache",
        ),
        Use("srt.arg_groups.fields.exec_:ExecMoe", "elastic_ep_backend enable_eplb"),
        Use("srt.arg_groups.fields.exec_:ExecMoe", "enable_paged_experts", since="0.5.23"),
        Use("srt.arg_groups.fields.lora:Lora", "enable_lora lora_paths"),
        Use("srt.arg_groups.fields.model:Model", "custom_weight_loader download_dir load_format"),
        Use("srt.arg_groups.fields.observability:Observability", "enable_metrics forward_hooks"),
        Use(
            "srt.arg_groups.fields.parallel:Parallel",
            "nnodes node_rank dist_init_addr load_balance_method dwdp_size",
        ),
        Use("srt.arg_groups.fields.serving:Serving", "port weight_version tokenizer_worker_num"),
        Use(
            "srt.arg_groups.fields.spec:Spec",
            "speculative_algorithm speculative_draft_model_path speculative_draft_model_revision",
        ),
        Use("srt.environ:EnvField", "get set is_set"),
        Mention("srt.arg_groups.fields.parallel", "follow_bootstrap_room"),
    ],
    "finding a rank's place": [
        Use("srt.arg_groups.fields.device:Device", "gpu_id"),
        Use(
            "srt.arg_groups.fields.parallel:Parallel",
            "attn_cp_rank attn_cp_size attn_dp_rank attn_dp_size attn_tp_group attn_tp_rank "
            "attn_tp_size dp_size pp_group pp_rank pp_size world_group",
        ),
        Use("srt.arg_groups.fields.parallel:Parallel", "enable_dp_attention", until="0.5.23"),
        Use(
            "srt.distributed.parallel_state:GroupCoordinator",
            "broadcast_object cpu_group world_size rank_in_group",
        ),
    ],
    "refusing settings that it does not support": [
        Mention("srt.arg_groups.fields.disagg", "early", since="0.5.23"),
        Use("srt.arg_groups.fields.disagg:Disagg", "enable_pd_role_switch"),
        Use(
            "srt.arg_groups.fields.disagg:Disagg",
            "disaggregation_decode_allocation_policy",
            since="0.5.23",
        ),
        Use("srt.arg_groups.fields.memory:Memory", "enable_hisparse"),
        Use("srt.arg_groups.fields.parallel:Parallel", "dcp_size enable_dsa_cache_layer_split"),
        Use(
            "srt.arg_groups.fields.parallel:Parallel",
            "enable_kv_cache_sharding enable_cp_tp_group_sharing",
            since="0.5.23",
        ),
        Use("srt.arg_groups.fields.parallel:Parallel", "cp_kv_layout", since="1.0.1"),
    ],
    "describing the KV caches": [
        Use(
            "srt.configs.model_config:ModelConfig",
            "context_len dtype head_dim hf_config hf_text_config is_multimodal model_path "
            "num_hidden_layers revision",
        ),
        Use("srt.disaggregation.base.conn:KVArgs", "kv_layout", since="0.5.23"),
        Use("srt.disaggregation.base.conn:KVArgs", "draft_kv_ring_paged", since="1.0.1"),
        Use("srt.disaggregation.base.conn:KVArgs", "watermark_policy", since="1.0.2"),
        Use(
            "srt.mem_cache.allocator.base:BaseTokenToKVPoolAllocator",
            "get_kvcache",
            since="1.0.1",
        ),
        Use("srt.mem_cache.kv.storage:KVStorage", "owner _allocator", since="1.0.1"),
        Use("srt.mem_cache.memory_pool:KVCache", "dtype start_layer"),
        Use("srt.mem_cache.memory_pool:MHATokenToKVPool", "head_num kv_cache_layout"),
    ],
    "describing Mamba state": [
        Use("srt.mem_cache.allocator.base:BaseTokenToKVPoolAllocator", "state", since="1.0.1"),
        Use("srt.mem_cache.kv.state_storage:StateStorage", "pool", since="1.0.1"),
        Use("srt.mem_cache.memory_pool:HybridLinearKVPool", "full_kv_pool"),
        Use("srt.mem_cache.memory_pool:HybridReqToTokenPool", "mamba_pool", until="0.5.23"),
        Use("srt.mem_cache.memory_pool:MambaPool", "get_state_layer_ids"),
    ],
    "describing a pool for windows": [
        Mention("srt.configs.model_config", "swa_num_key_value_heads"),
        Use(
            "srt.configs.model_config:ModelConfig",
            "full_attention_layer_ids swa_attention_layer_ids",
        ),
        Use("srt.managers.scheduler:Scheduler", "sliding_window_size"),
        Use(
            "srt.mem_cache.swa_memory_pool:SWAKVPool",
            "full_kv_pool swa_kv_pool get_state_buf_infos",
        ),
    ],
    "describing an MLA cache": [Use("srt.mem_cache.memory_pool:MLATokenToKVPool", "kv_lora_rank")],
    "describing a sparse attention's caches": [
        Use("srt.disaggregation.base.conn:KVArgs", "dsa_kv_format", since="1.0.2"),
        Use(
            "srt.mem_cache.memory_pool:DSATokenToKVPool",
            "get_state_buf_infos get_compress_tail_buf_infos index_kpool tail_extra_slots",
        ),
        Use("srt.mem_cache.memory_pool:MiniMaxSparseKVPool", "main_pool"),
        Use(
            "srt.mem_cache.minimax_m3_nvfp4_pool:MiniMaxM3Nvfp4MainKVPool",
            "is_minimax_m3_nvfp4_main k_buffer k_scale_buffer v_buffer v_scale_buffer",
            since="0.5.23",
        ),
        Use(
            "srt.mem_cache.qsa_kv_pool:QSATokenToKVPool",
            "get_qsa_pending_state_buf_infos get_qsa_compressed_state_buf_infos",
        ),
    ],
    "connecting the pipeline stages": [
        Use(
            "srt.managers.scheduler_components.request_receiver:SchedulerRequestReceiver",
            "_split_work_and_control_reqs",
            until="0.5.23",
        )
    ],
    "keeping transfers and queued kernels apart": [
        Use("srt.arg_groups.fields.memory:Memory", "enable_hierarchical_cache", until="0.5.21"),
        Use(
            "srt.disaggregation.decode:DecodePreallocQueue", "resume_retracted_reqs", until="0.5.23"
        ),
        Mention(
            "srt.disaggregation.prefill", "_early_send_wait_event send_kv_chunk", until="0.5.23"
        ),
        Mention("srt.disaggregation.prefill", "allow_send", since="0.5.23", until="0.5.23"),
        Mention("srt.disaggregation.prefill", "_next_send_wait_event", since="1.0.1"),
        Use(
            "srt.disaggregation.prefill:SchedulerDisaggregationPrefillMixin",
            "maybe_send_cached_prefix_chunk",
            until="0.5.23",
        ),
        Mention("srt.managers.scheduler", "forward_stream req_to_token_pool", until="0.5.23"),
        Use(
            "srt.managers.scheduler:Scheduler",
            "enable_overlap device_module schedule_stream disaggregation_mode result_queue",
            until="0.5.23",
        ),
        Use(
            "srt.managers.schedule_batch:ScheduleBatch", "reqs req_pool_indices_cpu", until="0.5.23"
        ),
        Mention(
            "srt.mem_cache.allocator.swa",
            "free_pages full_attn_allocator swa_attn_allocator",
            until="0.5.23",
        ),
        Mention(
            "srt.disaggregation.decode", "free_slots mamba_allocator req_pool_idx", until="0.5.23"
        ),
        Use("srt.managers.scheduler_pp_mixin:SchedulerPPMixin", "launch_event", until="0.5.23"),
        Use("srt.mem_cache.common", "restore_kv_cache", until="0.5.23"),
        Use(
            "srt.mem_cache.deepseek_v4_memory_pool:DeepSeekV4TokenToKVPool",
            "clear_request_scoped_state",
            until="0.5.23",
        ),
    ],
    "reading a request": [
        Use(
            "srt.managers.req:Req",
            "rid bootstrap_host bootstrap_port bootstrap_room return_logprob",
            since="1.0.1",
        ),
        Use("srt.managers.req:ReqLogprob", "top_logprobs_num", since="1.0.1"),
        Use(
            "srt.managers.schedule_batch:Req",
            "rid bootstrap_host bootstrap_port bootstrap_room return_logprob",
            until="0.5.23",
        ),
        Use("srt.managers.schedule_batch:ReqLogprob", "top_logprobs_num", until="0.5.23"),
    ],
    "comparing images": [
        Use("srt.managers.req_types:MultimodalDataItem", "hash", since="1.0.1"),
        Use("srt.managers.req_types:MultimodalInputs", "mm_items", since="1.0.1"),
        Use("srt.managers.schedule_batch:MultimodalDataItem", "hash", until="0.5.23"),
        Use("srt.managers.schedule_batch:MultimodalInputs", "mm_items", until="0.5.23"),
    ],
    "keeping unsent or quarantined pages out of the prefix cache": [
        Use("srt.managers.req:Req", "lock skip_radix_cache_insert", since="1.0.1"),
        Use("srt.managers.schedule_batch:Req", "skip_radix_cache_insert", until="0.5.23"),
        Use("srt.managers.schedule_batch:Req", "lock", since="0.5.23", until="0.5.23"),
    ],
    "retracting and pausing requests": [
        Use("srt.disaggregation.decode:DecodePreallocQueue", "retracted_queue", until="0.5.23"),
        Use(
            "srt.disaggregation.decode:DecodeTransferQueue", "pop_transferred queue", until="0.5.23"
        ),
        Use(
            "srt.disaggregation.decode:SchedulerDisaggregationDecodeMixin",
            "process_decode_queue",
            until="0.5.23",
        ),
        Use(
            "srt.managers.scheduler:Scheduler",
            "disagg_decode_prealloc_queue disagg_decode_transfer_queue waiting_queue",
            until="0.5.23",
        ),
        Use("srt.managers.scheduler:Scheduler", "pause_state", since="1.0.1"),
    ],
    "postponing a retraction": [
        Use("srt.arg_groups.fields.schedule:Schedule", "disable_overlap_schedule", until="1.0.1"),
        Use(
            "srt.disaggregation.decode:SchedulerDisaggregationDecodeMixin",
            "get_next_disagg_decode_batch_to_run",
            until="1.0.1",
        ),
        Use("srt.managers.schedule_batch", "retract_decode", since="1.0.1", until="1.0.1"),
        Use(
            "srt.managers.schedule_batch:NextBatchPlan", "batch_to_run running_batch", until="1.0.1"
        ),
        Use("srt.managers.schedule_batch:ScheduleBatch", "forward_mode is_empty", until="1.0.1"),
        Use("srt.managers.schedule_batch:ScheduleBatch", "retract_decode", until="0.5.23"),
        Use("srt.managers.scheduler:Scheduler", "last_batch update_running_batch", until="1.0.1"),
        Use("srt.model_executor.forward_batch_info:ForwardMode", "is_idle", until="0.5.23"),
        Use("srt.model_executor.forward_mode:ForwardMode", "is_idle", since="1.0.1", until="1.0.1"),
    ],
    "relaying rejections to the other server": [
        Use("srt.entrypoints.http_server", "app get_global_state"),
        Use("srt.entrypoints.http_server:_GlobalState", "tokenizer_manager"),
        Use("srt.managers.io_struct:AbortReq", "finished_reason"),
        Use("srt.managers.io_struct:BatchTokenizedGenerateReqInput", "batch"),
        Use(
            "srt.managers.io_struct:GenerateReqInput",
            "rid bootstrap_port disagg_prefill_dp_rank routed_dp_rank",
        ),
        Use(
            "srt.managers.io_struct:TokenizedGenerateReqInput",
            "bootstrap_room bootstrap_host bootstrap_port disagg_prefill_dp_rank",
        ),
        Use("srt.managers.req:Req", "finished_reason", since="1.0.1"),
        Use("srt.managers.req_types:FINISH_ABORT", "to_json status_code message", since="1.0.1"),
        Use(
            "srt.managers.schedule_batch:FINISH_ABORT",
            "to_json status_code message",
            until="0.5.23",
        ),
        Use("srt.managers.schedule_batch:Req", "finished_reason", until="0.5.23"),
        Mention("srt.managers.tokenizer_manager", "meta_info finish_reason"),
        Use("srt.managers.tokenizer_manager:ReqState", "obj"),
        Use("srt.managers.tokenizer_manager:TokenizerManager", "rid_to_state"),
    ],
    "following the memory saver": [
        Mention("srt.arg_groups.fields.exec_", "features"),
        Use(
            "srt.arg_groups.fields.exec_:ExecFeatures",
            "enable_memory_saver enable_weights_cpu_backup enable_draft_weights_cpu_backup",
        ),
        Mention(
            "srt.disaggregation.decode", "deregister_buffer_to_engine register_buffer_to_engine"
        ),
        Mention(
            "srt.disaggregation.prefill", "deregister_buffer_to_engine register_buffer_to_engine"
        ),
    ],
    "making a batch of a request's samples": [
        Use("srt.arg_groups.fields.serving:Serving", "preferred_sampling_params"),
        Mention("srt.managers.io_struct", "_sub_obj_cache"),
        Use("srt.sampling.sampling_params:SamplingParams", "sampling_seed custom_params"),
        Use("srt.sampling.sampling_params:SamplingParams", "for_sample", since="1.0.1"),
    ],
    "serving behind the Rust frontend": [
        Use("srt.environ:Envs", "SGLANG_RUST_SERVER"),
        Use("srt.rust_server.server:RustServer", "drain"),
        Use("srt.rust_server.server:RustServer", "push_abort", since="0.5.23"),
    ],
    "reaching the tokenizer workers": [
        Use("srt.environ:Envs", "SGLANG_HTTP_SERVER_APP_PATH", since="0.5.23"),
        Use("srt.plugins", "load_plugins"),
    ],
    "comparing the weights": [
        Use("srt.configs.model_config:ModelConfig", "is_draft_model"),
        Mention("srt.layers.amx_utils", "use_intel_amx_backend"),
        Use("srt.layers.linear:ColumnParallelLinear", "output_partition_sizes"),
        Use("srt.layers.linear:LinearBase", "quant_method input_size"),
        Use("srt.layers.vocab_parallel_embedding:VocabParallelEmbedding", "shard_indices"),
        Use(
            "srt.layers.vocab_parallel_embedding:VocabParallelEmbeddingShardIndices",
            "org_vocab_start_index org_vocab_end_index",
        ),
        Use("srt.lora.layers:BaseLayerWithLoRA", "base_layer"),
        Mention("srt.model_loader.loader", "load_weights"),
    ],
    "following updates of the weights": [
        Use("srt.environ:Envs", "SGLANG_PLUGINS"),
        Use("srt.managers.io_struct:CheckWeightsReqInput", "action"),
        Use("srt.managers.io_struct:UpdateWeightVersionReqInput", "new_version"),
        Use(
            "srt.managers.io_struct:UpdateWeightsFromTensorReqInput",
            "load_format selector weight_version",
        ),
        Use("srt.managers.io_struct:BeginWeightUpdateReqOutput", "success"),
        Use("srt.managers.io_struct:EndWeightUpdateReqOutput", "success"),
        Use("srt.managers.io_struct:UpdateWeightsFromTensorReqOutput", "success"),
        Mention("srt.model_executor.weight_checker", "reset_tensors", since="1.0.1"),
        Mention("srt.utils.weight_checker", "reset_tensors", until="0.5.23"),
    ],
    # A missing one may have a name that ``updates.LOADS`` overlooks.
    "hooking each kind of update": [
        Use(
            "srt.managers.scheduler_components.weight_updater:SchedulerWeightUpdaterManager",
            "update_weights_from_disk update_weights_from_distributed update_weights_from_ipc "
            "update_weights_from_tensor",
        ),
        Use(
            "srt.managers.scheduler_components.weight_updater:SchedulerWeightUpdaterManager",
            "plugin_weight_update",
            since="1.0.1",
        ),
    ],
    "comparing LoRA adapters": [
        Use("srt.lora.lora:LoRAAdapter", "_process_weight config"),
        Use("srt.lora.lora_config:LoRAConfig", "hf_config path"),
        Use("srt.lora.lora_manager:LoRAManager", "loras"),
        Use("srt.lora.lora_registry:LoRARef", "lora_id lora_name lora_path"),
        Use("srt.managers.scheduler:Scheduler", "tp_worker"),
        Use("srt.managers.tp_worker:TpModelWorker", "model_runner"),
        Use("srt.model_executor.model_runner:ModelRunner", "lora_manager"),
    ],
}
