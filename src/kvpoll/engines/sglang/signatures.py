"""Lists what the adapter relies on in the functions of SGLang that it hooks, calls or overrides.

``kvpoll.engines.signatures`` explains the notation. A function that differs counts as missing,
wherever ``releases`` or ``used_names`` lists it.
"""

from __future__ import annotations

from typing import Final

_COMPONENTS: Final = "srt.managers.scheduler_components"

SIGNATURES: Final[dict[str, list[str]]] = {
    "srt.arg_groups.pd_disaggregation_hook": ["handle_pd_disaggregation(server_args, *rest)"],
    "srt.configs.model_config.ModelConfig": [
        "from_server_args(server_args, model_path, model_revision, *, is_draft_model)"
        " -> ModelConfig",
        "get_total_num_kv_heads(self) -> int",
    ],
    "srt.disaggregation.base.conn.BaseKVReceiver": [
        "init(self, prefill_dp_rank, /) -> None",
        "send_metadata(self, kv_indices, aux_index, state_indices, decode_prefix_len) -> None",
        "poll(self) -> KVPoll",
        "failure_exception(self)",
        "clear(self) -> None",
        "abort(self) -> None",
    ],
    "srt.disaggregation.base.conn.BaseKVSender": [
        "init(self, num_kv_indices, aux_index, /) -> None",
        "send(self, kv_indices, state_indices) -> None",
        "poll(self) -> KVPoll",
        "failure_exception(self)",
        "get_transfer_metric(self) -> KVTransferMetric",
        "clear(self) -> None",
        "abort(self) -> None",
    ],
    "srt.disaggregation.common.conn.KVTransferError": [
        "__init__(self, bootstrap_room, failure_reason)"
    ],
    "srt.disaggregation.decode.DecodePreallocQueue": [
        "_create_receiver_and_enqueue(self, req, is_rebootstrap, *rest) -> DecodeRequest | None"
    ],
    "srt.disaggregation.decode.DecodeTransferQueue": ["pop_transferred(self) -> list"],
    "srt.disaggregation.decode.SchedulerDisaggregationDecodeMixin": [
        "get_next_disagg_decode_batch_to_run(self, *rest) -> NextBatchPlan",
        "process_decode_queue(self, *rest)",
    ],
    "srt.disaggregation.pp_consensus_store.PPConsensusStore": [
        "__init__(self, pp_size, pp_rank, pp_group)",
        "collect(self, key) -> list",
    ],
    "srt.disaggregation.prefill.PrefillBootstrapQueue": ["create_sender(self, req, *rest)"],
    "srt.disaggregation.prefill.SchedulerDisaggregationPrefillMixin": [
        "maybe_send_cached_prefix_chunk(self, *rest) -> None",
        "resolve_waiting_queue_bootstrap(self)",
    ],
    "srt.disaggregation.utils": [
        "get_kv_class(transfer_backend, class_type, *rest) -> type | None",
        "prepare_abort(req, error_message, status_code, *rest) -> None",
        "setup_state_kv_args(kv_args, token_to_kv_pool, draft_token_to_kv_pool, *rest, "
        "req_to_token_pool)",
        "setup_state_kv_args(kv_args, storage, draft_token_to_kv_pool, *rest)",
    ],
    "srt.disaggregation.utils.MetadataBuffers": ["set_buf(self, req, *rest) -> None"],
    "srt.distributed": ["get_pp_indices(num_hidden_layers, pp_rank, pp_size) -> tuple[int, int]"],
    "srt.distributed.parallel_state.GroupCoordinator": ["broadcast_object(self, obj, *, src)"],
    "srt.entrypoints.engine.Engine": ["_launch_scheduler_processes(cls, server_args, *rest)"],
    "srt.lora.lora.LoRAAdapter": ["_process_weight(self, name, loaded_weight, *rest)"],
    "srt.lora.lora_manager.LoRAManager": [
        "load_lora_adapter(self, *rest)",
        "load_lora_adapter_from_tensors(self, *rest)",
    ],
    "srt.managers.io_struct.GenerateReqInput": ["normalize_batch_and_arguments(self, *rest)"],
    "srt.managers.schedule_batch": ["retract_decode(*rest)"],
    "srt.managers.schedule_batch.Req": [
        "build_rebootstrap_payload(self) -> dict",
        "detach_kv(self) -> ReqKvInfo",
    ],
    "srt.managers.schedule_batch.ScheduleBatch": ["retract_decode(*rest)"],
    "srt.managers.schedule_policy": ["match_prefix_for_req(tree_cache, req, token_ids, *rest)"],
    "srt.managers.schedule_policy.PrefillAdder": ["add_one_req(self, req, *rest) -> AddReqResult"],
    "srt.managers.scheduler.Scheduler": [
        "ingest_requests(self, *rest) -> list",
        "is_fully_idle(self, for_health_check, *rest) -> bool",
        "process_input_requests(self, recv_reqs, *rest)",
        "record_weight_version_change(self, new_version, /)",
        "update_running_batch(self, batch, *rest) -> ScheduleBatch | None",
    ],
    f"{_COMPONENTS}.output_sender.SenderWrapper": ["send_output(self, output, recv_obj, *rest)"],
    f"{_COMPONENTS}.output_streamer.SchedulerOutputStreamer": [
        "_stream_output_generation(self, reqs, *rest)"
    ],
    f"{_COMPONENTS}.prefill_admission.PrefillAdder": [
        "add_one_req(self, req, *rest) -> AddReqResult | PrefillOutcome"
    ],
    f"{_COMPONENTS}.request_receiver.SchedulerRequestReceiver": [
        "_split_work_and_control_reqs(self, recv_reqs, /) -> tuple[list, list]"
    ],
    f"{_COMPONENTS}.weight_updater.SchedulerWeightUpdaterManager": [
        "_select_runners(self, selector) -> list[tuple[str, object]]",
        "begin_weight_update(self, recv_req, *rest) -> BeginWeightUpdateReqOutput",
        "check_weights(self, recv_req, *rest)",
        "end_weight_update(self, *rest) -> EndWeightUpdateReqOutput",
        "plugin_weight_update(self, recv_req, *rest) -> PluginWeightUpdateReqOutput",
        "release_memory_occupation(self, *rest)",
        "update_weights_from_disk(self, recv_req, *rest) -> UpdateWeightFromDiskReqOutput",
        # SGLang annotates a tuple here, which it never returns.
        "update_weights_from_distributed(self, recv_req, *rest)"
        " -> UpdateWeightsFromDistributedReqOutput | tuple[bool, str]",
        "update_weights_from_ipc(self, recv_req, *rest) -> UpdateWeightsFromIPCReqOutput",
        "update_weights_from_tensor(self, recv_req, *rest) -> UpdateWeightsFromTensorReqOutput",
    ],
    "srt.managers.scheduler_pp_mixin.SchedulerPPMixin": [
        "process_decode_transfer_queue(self, release_rids, *rest) -> list | dict | None"
    ],
    "srt.managers.tokenizer_manager.TokenizerManager": [
        "_dispatch_to_scheduler(self, obj)",
        "_handle_abort_finish_reason(self, out, state, *rest) -> Coroutine",
        "_init_req_state(self, obj, *rest)",
        "_release_req_states_on_failure(self, rids, *rest)",
        "_release_req_states_on_failure(self, request_states, *rest)",
        "abort_request(self, rid)",
    ],
    "srt.mem_cache.base_prefix_cache.BasePrefixCache": ["claim_kv_row(self, req) -> bool"],
    "srt.mem_cache.common": [
        "match_kv_cache(req, *rest, max_prefix_len)",
        "release_kv_cache(req, tree_cache, *rest) -> None",
        "restore_kv_cache(*rest)",
    ],
    "srt.mem_cache.deepseek_v4_memory_pool.DeepSeekV4TokenToKVPool": [
        "clear_request_scoped_state(*rest)"
    ],
    "srt.model_loader.loader": ["_initialize_model(model_config, *rest) -> Module"],
    "srt.plugins.hook_registry.HookRegistry": [
        "apply_hooks(cls)",
        "register(cls, target, hook, hook_type)",
    ],
    "srt.runtime_context": ["publish(*rest)"],
    "srt.rust_server.server.RustServer": [
        "drain(*rest) -> list",
        "push_abort(self, abort, req, *rest)",
    ],
    "srt.sampling.sampling_params.SamplingParams": [
        "for_sample(self, sample_index) -> SamplingParams"
    ],
}
