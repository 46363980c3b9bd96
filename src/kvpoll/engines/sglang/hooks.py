"""Lists everything that the adapter patches in SGLang (``PATCHES``), and installs the hooks.

SGLang's hook registry only logs a hook that it cannot apply. A server without these hooks would
start and then reuse pages too early, so every target is checked before it is hooked (``releases``),
and again afterwards.

The plugin hooks the loader, the pools and the API as soon as its process has the settings, which is
before those are created. The scheduler's hooks are installed with the backend, which follows the
model's setup on every device and precedes the first step.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping
from pkgutil import resolve_name
from typing import Final

from kvpoll.engines.patching import HEALTH_GAP, LOAD_WEIGHTS, Covered, Gap, Patch, Patches, Process
from kvpoll.spec.source import BadInput

Hook = Callable[..., object]
"""Wraps a function of SGLang. It gets the original function first, and then its arguments.

Most hooks pass ``*args`` and ``**kwargs`` on unread, because signatures differ between releases.
"""

PACKAGE: Final = "sglang.srt"
_COMPONENTS: Final = "managers.scheduler_components"

CREATE_SENDER: Final = "disaggregation.prefill.PrefillBootstrapQueue.create_sender"
CREATE_RECEIVER: Final = "disaggregation.decode.DecodePreallocQueue._create_receiver_and_enqueue"
RELEASE_KV: Final = "mem_cache.common.release_kv_cache"
INGEST_REQUESTS: Final = "managers.scheduler.Scheduler.ingest_requests"
IS_FULLY_IDLE: Final = "managers.scheduler.Scheduler.is_fully_idle"
SETUP_STATE: Final = "disaggregation.utils.setup_state_kv_args"
RETIRE_TRANSFERS: Final = (
    "managers.scheduler_pp_mixin.SchedulerPPMixin.process_decode_transfer_queue"
)
SPLIT_INPUT: Final = (
    f"{_COMPONENTS}.request_receiver.SchedulerRequestReceiver._split_work_and_control_reqs"
)
PREPARE_ABORT: Final = "disaggregation.utils.prepare_abort"
PROCESS_QUEUES: Final = "managers.scheduler.Scheduler.process_decode_queue"
PLAN_DECODE: Final = "managers.scheduler.Scheduler.get_next_disagg_decode_batch_to_run"
UPDATE_BATCH: Final = "managers.scheduler.Scheduler.update_running_batch"
UPDATER: Final = f"{_COMPONENTS}.weight_updater.SchedulerWeightUpdaterManager"
BEGIN_UPDATE: Final = f"{UPDATER}.begin_weight_update"
END_UPDATE: Final = f"{UPDATER}.end_weight_update"
CHECK_WEIGHTS: Final = f"{UPDATER}.check_weights"
RELEASE_MEMORY: Final = f"{UPDATER}.release_memory_occupation"
RECORD_VERSION: Final = "managers.scheduler.Scheduler.record_weight_version_change"
LOAD_LORA: Final = "lora.lora_manager.LoRAManager.load_lora_adapter"
LOAD_LORA_TENSORS: Final = "lora.lora_manager.LoRAManager.load_lora_adapter_from_tensors"
PROCESS_INPUT: Final = "managers.scheduler.Scheduler.process_input_requests"
STREAM_OUTPUT: Final = (
    f"{_COMPONENTS}.output_streamer.SchedulerOutputStreamer._stream_output_generation"
)
SEND_OUTPUT: Final = f"{_COMPONENTS}.output_sender.SenderWrapper.send_output"
PUSH_ABORT: Final = "rust_server.server.RustServer.push_abort"
DRAIN: Final = "rust_server.server.RustServer.drain"
FILL_ROW: Final = "disaggregation.utils.MetadataBuffers.set_buf"
TOKENIZER: Final = "managers.tokenizer_manager.TokenizerManager"
INIT_STATES: Final = f"{TOKENIZER}._init_req_state"
RELEASE_STATES: Final = f"{TOKENIZER}._release_req_states_on_failure"
FINISH_ANSWER: Final = f"{TOKENIZER}._handle_abort_finish_reason"
LAUNCH_SCHEDULERS: Final = "entrypoints.engine.Engine._launch_scheduler_processes"
NORMALIZE: Final = "managers.io_struct.GenerateReqInput.normalize_batch_and_arguments"
MATCH_PREFIX: Final = "mem_cache.common.match_kv_cache"
MATCH_PREFIX_0_5_21: Final = "managers.schedule_policy.match_prefix_for_req"
RETRACT: Final = "managers.schedule_batch.retract_decode"
RETRACT_0_5: Final = "managers.schedule_batch.ScheduleBatch.retract_decode"
ADD_REQUEST: Final = f"{_COMPONENTS}.prefill_admission.PrefillAdder.add_one_req"
ADD_REQUEST_0_5: Final = "managers.schedule_policy.PrefillAdder.add_one_req"
RESTORE_KV: Final = "mem_cache.common.restore_kv_cache"
RESET_STATE: Final = (
    "mem_cache.deepseek_v4_memory_pool.DeepSeekV4TokenToKVPool.clear_request_scoped_state"
)
SEND_PREFIX: Final = "managers.scheduler.Scheduler.maybe_send_cached_prefix_chunk"
CREATE_MODEL: Final = "model_loader.loader._initialize_model"
TAKE_ADAPTER_TENSOR: Final = "lora.lora.LoRAAdapter._process_weight"
BACKENDS: Final = "disaggregation.utils.TransferBackend"
KV_CLASS: Final = "disaggregation.utils.get_kv_class"
PUBLISH: Final = "runtime_context.publish"
CHECK_ARGUMENTS: Final = "arg_groups.pd_disaggregation_hook.handle_pd_disaggregation"
MIDDLEWARE: Final = "entrypoints.http_server.app.user_middleware"

_COMMON: Final = "disaggregation.common.conn"
_MOONCAKE: Final = "disaggregation.mooncake.conn.MooncakeKVManager"
CREATE_MANAGER: Final = f"{_COMMON}.CommonKVManager.__init__"
STATUS_TABLE: Final = f"{_COMMON}.CommonKVManager.request_status"
SEND_METADATA: Final = {
    "mooncake": "disaggregation.mooncake.conn.MooncakeKVReceiver.send_metadata",
    "nixl": "disaggregation.nixl.conn.NixlKVReceiver.send_metadata",
}
RECEIVER_KEY: Final = f"{_COMMON}.CommonKVReceiver.kvpoll_watch_key"
LOOK_UP_PREFILL: Final = f"{_COMMON}.CommonKVManager.try_ensure_parallel_info"
RUN_BOOTSTRAP: Final = f"{_COMMON}.CommonKVBootstrapServer._run_server"
TAKE_CHUNK: Final = "disaggregation.common.utils.FastQueue.get"
THREAD_ERRORS: Final = "threading.excepthook"
WAIT_FOR_WRITE: Final = {
    "mooncake": (
        f"{_MOONCAKE}._await_transfer_futures",
        f"{_MOONCAKE}._send_raw_blocks",
        f"{_MOONCAKE}._transfer_copies",
        f"{_MOONCAKE}._transfer_data",
    ),
    "nixl": (
        "disaggregation.nixl.conn.NixlKVManager._await_handles",
        "disaggregation.nixl.transport.NixlTransport._transfer_sync",
    ),
}
"""By built-in backend: the methods that wait for a write, in any supported release."""

PATCHES: Final = Patches(
    Patch(
        (BACKENDS, KV_CLASS, PUBLISH),
        when="every server",
        why="Registers the backend, and learns whether the server has chosen it.",
        upstream="A registry of transfer backends, which calls the chosen one in each process",
        process=Process.EVERY,
    ),
    Patch(
        (CHECK_ARGUMENTS,),
        when="every server with SGLANG_DISAGG_STAGING_BUFFER",
        why="SGLang refuses that variable with kvpoll, which needs no staging buffer.",
        upstream="A warning instead of the error",
        process=Process.LAUNCHER,
    ),
    Patch(
        (SETUP_STATE,),
        when="kvpoll",
        why="The addresses in KVArgs do not show how a page is laid out.",
        upstream="The KV pools in KVArgs",
        process=Process.SCHEDULER,
    ),
    Patch(
        (CREATE_SENDER, CREATE_RECEIVER),
        when="kvpoll",
        why="A transfer needs its request's prompt, adapter and DP rank.",
        upstream="The request as an argument of the sender and the receiver",
        process=Process.SCHEDULER,
    ),
    Patch(
        (RELEASE_KV, IS_FULLY_IDLE),
        when="kvpoll",
        why="SGLang frees a failed request's pages while a write may still land.",
        upstream="Deferred release that asks the backend, and has no deadline",
        process=Process.SCHEDULER,
    ),
    Patch(
        (INGEST_REQUESTS,),
        when="kvpoll",
        why="Reports progress, frees quarantined pages, and finds the scheduler's streams.",
        upstream="A call of the manager in each step",
        process=Process.SCHEDULER,
    ),
    Patch(
        (PREPARE_ABORT,),
        when="kvpoll",
        why=(
            "A client's mistake or abort would get HTTP 500, which routers hold against the server."
        ),
        upstream="A status code in KVTransferError",
        process=Process.SCHEDULER,
    ),
    Patch(
        (PROCESS_INPUT, STREAM_OUTPUT, SEND_OUTPUT, PUSH_ABORT),
        when="kvpoll; the last only behind the Rust frontend",
        why="The other server would wait for a request that this scheduler has rejected.",
        upstream="A call of the backend for each rejected request",
        process=Process.SCHEDULER,
    ),
    Patch(
        (INIT_STATES, RELEASE_STATES, MIDDLEWARE),
        when="kvpoll",
        why="The other server would wait for a request that this API has rejected.",
        upstream="A call of the backend for each rejected request",
        process=Process.FRONTEND,
        behind_rust=Gap(
            effect="The other server waits until its timeout for a request that only this "
            "frontend rejects",
            remedy="run the same frontend and limits on both servers, or have the router cancel "
            "one leg when the other fails",
        ),
    ),
    Patch(
        (FILL_ROW,),
        when="kvpoll",
        why="A value that does not fit the metadata row would end the server.",
        upstream="Validation of the request",
        process=Process.SCHEDULER,
    ),
    Patch(
        (ADD_REQUEST, ADD_REQUEST_0_5),
        when="prefill",
        why="A prompt that does not fit into the empty pools would block all others.",
        upstream="A check on arrival against every budget of the admission",
        process=Process.SCHEDULER,
    ),
    Patch(
        (NORMALIZE,),
        when="kvpoll",
        why="With n > 1, all samples get the same room.",
        upstream="A room for each sample",
        process=Process.FRONTEND,
        behind_rust=Gap(
            effect="Only /v1/completions serves n > 1 with every router and beside a Python "
            "frontend",
            remedy="on other routes, send each sample as a request of its own",
        ),
    ),
    Patch(
        (DRAIN,),
        when="behind the Rust frontend",
        why="With n > 1, all samples of a completion get the same room.",
        upstream="A room for each sample",
        process=Process.SCHEDULER,
    ),
    Patch(
        (FINISH_ANSWER,),
        when="kvpoll",
        why="A stream would wait for the further samples of a prompt that was rejected.",
        upstream="An abort of the other samples, as without streaming",
        process=Process.FRONTEND,
        behind_rust=Covered(by="That frontend aborts the other samples itself."),
    ),
    Patch(
        (LAUNCH_SCHEDULERS,),
        when="kvpoll",
        why="Opens the board to which the schedulers report the transfers' health.",
        upstream="A health check of the backend",
        process=Process.LAUNCHER,
    ),
    Patch(
        (MIDDLEWARE,),
        when="kvpoll",
        why="Adds the transfers' health to /health and /ready.",
        upstream="A health check of the backend",
        process=Process.FRONTEND,
        behind_rust=HEALTH_GAP,
    ),
    Patch(
        (CREATE_MODEL,),
        when="kvpoll",
        why="The backend is created only after the weights are loaded.",
        upstream="A plugin hook before and after a model is loaded",
        process=Process.SCHEDULER,
    ),
    LOAD_WEIGHTS,
    Patch(
        (
            f"{UPDATER}.update_weights_from_*",
            f"{UPDATER}.plugin_weight_update",
            BEGIN_UPDATE,
            END_UPDATE,
            CHECK_WEIGHTS,
            RECORD_VERSION,
        ),
        when="kvpoll",
        why="KV of other weights would be accepted after an update.",
        upstream="A call of the backend before and after the weights change, with their version",
        process=Process.SCHEDULER,
    ),
    Patch(
        (RELEASE_MEMORY,),
        when="the memory saver",
        why="A release can discard the weights, and all DP ranks must count the releases alike.",
        upstream="A call of the backend for each release, with its tags",
        process=Process.SCHEDULER,
    ),
    Patch(
        (TAKE_ADAPTER_TENSOR, LOAD_LORA, LOAD_LORA_TENSORS),
        when="kvpoll; the last two only with LoRA",
        why="One name may stand for different adapters on the two servers.",
        upstream="A digest of the tensors in LoRARef",
        process=Process.SCHEDULER,
    ),
    Patch(
        (MATCH_PREFIX, MATCH_PREFIX_0_5_21),
        when="decode's prefix cache",
        why="A transfer needs at least one page, with which the first token arrives.",
        upstream="A limit of the cache hit that the backend can set",
        process=Process.SCHEDULER,
    ),
    Patch(
        (RETIRE_TRANSFERS, SPLIT_INPUT),
        when="pipelines; the last only before 1.0",
        why="All stages must learn of a failed transfer, and end it in the same step.",
        upstream="A backend's own data in the messages between stages",
        process=Process.SCHEDULER,
    ),
    Patch(
        (PLAN_DECODE, UPDATE_BATCH, RETRACT, RETRACT_0_5),
        when="decode before 1.0.2 with Mamba state and overlap scheduling",
        why="A retraction saves a state that is one token ahead.",
        upstream="Fixed in 1.0.2",
        process=Process.SCHEDULER,
    ),
    Patch(
        (PROCESS_QUEUES,),
        when="decode before 1.0",
        why="No transfer ends while a retracted request waits, which can deadlock.",
        upstream="Fixed in 1.0",
        process=Process.SCHEDULER,
    ),
    Patch(
        (RESTORE_KV,),
        when="decode of 0.5.21",
        why="A finished request's last pass can overwrite a request that is restored.",
        upstream="Fixed in 0.5.23",
        process=Process.SCHEDULER,
    ),
    Patch(
        (RESET_STATE,),
        when="decode of 0.5 with DeepSeek-V4",
        why="A finished request's last pass can overwrite the reset of the next request's state.",
        upstream="Fixed in 1.0",
        process=Process.SCHEDULER,
    ),
    Patch(
        (SEND_PREFIX,),
        when="prefill of 0.5.21 with HiCache",
        why="A cached prefix is sent while it is still being loaded from the host.",
        upstream="Fixed in 0.5.23",
        process=Process.SCHEDULER,
    ),
    Patch(
        (CREATE_MANAGER, STATUS_TABLE, CREATE_SENDER, CREATE_RECEIVER),
        when="KVPOLL_WATCH",
        why="Records each room of a built-in backend, with its request id and its polls.",
        upstream="An observer of the status table",
        process=Process.SCHEDULER,
    ),
    Patch(
        (LOOK_UP_PREFILL,),
        when="KVPOLL_WATCH",
        why="Records a failed lookup, which SGLang reports as an abort. A filter on the backend's "
        "logger reads the reason, and that of a failed registration.",
        upstream="The reason in the request's failure",
        process=Process.SCHEDULER,
    ),
    Patch(
        (*SEND_METADATA.values(), RECEIVER_KEY, RELEASE_KV),
        when="KVPOLL_WATCH",
        why="Records which pages decode offers to prefill, and when it frees them.",
        upstream="An observer of a transfer's pages",
        process=Process.SCHEDULER,
    ),
    Patch(
        (TAKE_CHUNK, *WAIT_FOR_WRITE["mooncake"], *WAIT_FOR_WRITE["nixl"]),
        when="KVPOLL_WATCH",
        why="Records when each write runs. Only the queue of chunks knows its room.",
        upstream="An observer of writes",
        process=Process.SCHEDULER,
    ),
    Patch(
        (RUN_BOOTSTRAP, THREAD_ERRORS),
        when="KVPOLL_WATCH",
        why="Records a thread of the backend that ends while its process goes on.",
        upstream="A health check of those threads",
        process=Process.EVERY,
    ),
)

WAIT_EVENTS: Final = ("_early_send_wait_event", "_next_send_wait_event")
"""The attributes of a sender in which SGLang leaves the GPU event that the next pages have to wait
for.
"""


def register(name: str, hook: Hook, prefix: str = f"{PACKAGE}.") -> None:
    """Have SGLang's next ``apply_hooks`` wrap a function of ``PACKAGE``, or replace a class."""
    # The start-up check imports this module before it knows that SGLang has the registry.
    from sglang.srt.plugins.hook_registry import HookRegistry, HookType

    PATCHES.require(name)
    kind = HookType.REPLACE if isinstance(hook, type) else HookType.AROUND
    # From 1.0.2 on, a hook that cannot be applied would stop a server with any backend.
    can_be_optional = "required" in inspect.signature(HookRegistry.register).parameters
    options = {"required": False} if can_be_optional else {}
    HookRegistry.register(prefix + name, hook, kind, **options)


def install(hooks: Mapping[str, Hook]) -> None:
    """Wrap functions of ``PACKAGE``, given by name. Raises BadInput if SGLang skips one."""
    _install(hooks, f"{PACKAGE}.")


def install_on_top(hooks: Mapping[str, Hook]) -> None:
    """Do the same as ``install``, even where another plugin has a hook.

    The registry takes each spelling of a name only once, so this uses the one with a colon.
    """
    _install(hooks, f"{PACKAGE}:")


def _install(hooks: Mapping[str, Hook], prefix: str) -> None:
    from sglang.srt.plugins.hook_registry import HookRegistry

    before = {name: resolve_name(f"{PACKAGE}.{name}") for name in hooks}
    for name, hook in hooks.items():
        register(name, hook, prefix)
    HookRegistry.apply_hooks()
    skipped = [name for name in hooks if resolve_name(f"{PACKAGE}.{name}") is before[name]]
    if skipped:
        raise not_applied(skipped)


def not_applied(names: list[str]) -> BadInput:
    """Return the error for hooks that SGLang has skipped."""
    return BadInput(
        f"SGLang did not apply kvpoll's hooks to {', '.join(names)}; "
        "if another plugin hooks the same functions, leave it out with SGLANG_PLUGINS"
    )
