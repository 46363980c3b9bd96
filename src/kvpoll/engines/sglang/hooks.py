"""Installs the adapter's hooks in SGLang's scheduler.

SGLang's hook registry only logs a hook that it cannot apply. A server without these hooks would start and then reuse
pages too early, so every target is checked before it is hooked (``releases``), and again afterwards.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from pkgutil import resolve_name
from typing import Any, Final

from kvpoll.spec.source import BadInput

PACKAGE: Final = "sglang.srt"

CREATE_SENDER: Final = "disaggregation.prefill.PrefillBootstrapQueue.create_sender"
CREATE_RECEIVER: Final = "disaggregation.decode.DecodePreallocQueue._create_receiver_and_enqueue"
RELEASE_KV: Final = "mem_cache.common.release_kv_cache"
INGEST_REQUESTS: Final = "managers.scheduler.Scheduler.ingest_requests"
IS_FULLY_IDLE: Final = "managers.scheduler.Scheduler.is_fully_idle"
SETUP_STATE: Final = "disaggregation.utils.setup_state_kv_args"
RETIRE_TRANSFERS: Final = "managers.scheduler_pp_mixin.SchedulerPPMixin.process_decode_transfer_queue"
SPLIT_INPUT: Final = (
    "managers.scheduler_components.request_receiver.SchedulerRequestReceiver._split_work_and_control_reqs"
)
PREPARE_ABORT: Final = "disaggregation.utils.prepare_abort"
PROCESS_QUEUES: Final = "managers.scheduler.Scheduler.process_decode_queue"
PLAN_DECODE: Final = "managers.scheduler.Scheduler.get_next_disagg_decode_batch_to_run"
UPDATE_BATCH: Final = "managers.scheduler.Scheduler.update_running_batch"
UPDATER: Final = "managers.scheduler_components.weight_updater.SchedulerWeightUpdaterManager"
BEGIN_UPDATE: Final = f"{UPDATER}.begin_weight_update"
END_UPDATE: Final = f"{UPDATER}.end_weight_update"
CHECK_WEIGHTS: Final = f"{UPDATER}.check_weights"
RECORD_VERSION: Final = "managers.scheduler.Scheduler.record_weight_version_change"
LOAD_LORA: Final = "lora.lora_manager.LoRAManager.load_lora_adapter"
LOAD_LORA_TENSORS: Final = "lora.lora_manager.LoRAManager.load_lora_adapter_from_tensors"
PROCESS_INPUT: Final = "managers.scheduler.Scheduler.process_input_requests"
STREAM_OUTPUT: Final = "managers.scheduler_components.output_streamer.SchedulerOutputStreamer._stream_output_generation"
SEND_OUTPUT: Final = "managers.scheduler_components.output_sender.SenderWrapper.send_output"
FILL_ROW: Final = "disaggregation.utils.MetadataBuffers.set_buf"
TOKENIZER: Final = "managers.tokenizer_manager.TokenizerManager"
INIT_STATES: Final = f"{TOKENIZER}._init_req_state"
RELEASE_STATES: Final = f"{TOKENIZER}._release_req_states_on_failure"
LAUNCH_SCHEDULERS: Final = "entrypoints.engine.Engine._launch_scheduler_processes"
NORMALIZE: Final = "managers.io_struct.GenerateReqInput.normalize_batch_and_arguments"

WAIT_EVENTS: Final = ("_early_send_wait_event", "_next_send_wait_event")
"""The attributes of a sender in which SGLang leaves the GPU event that the next pages have to wait for."""


def install(hooks: Mapping[str, Callable[..., Any]]) -> None:
    """Wrap functions in ``PACKAGE``. Each hook gets the original function, then its arguments. Raises BadInput."""
    from sglang.srt.plugins.hook_registry import HookRegistry, HookType  # the start-up check imports this module

    before = {name: resolve_name(f"{PACKAGE}.{name}") for name in hooks}
    for name, hook in hooks.items():
        HookRegistry.register(f"{PACKAGE}.{name}", hook, HookType.AROUND)
    HookRegistry.apply_hooks()
    skipped = [name for name in hooks if resolve_name(f"{PACKAGE}.{name}") is before[name]]
    if skipped:
        raise not_applied(skipped)


def not_applied(names: list[str]) -> BadInput:
    """The error for hooks that SGLang has skipped."""
    return BadInput(
        f"SGLang did not apply kvpoll's hooks to {', '.join(names)}; "
        "if another plugin hooks the same functions, leave it out with SGLANG_PLUGINS"
    )
