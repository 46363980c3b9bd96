"""Checks the installed SGLang at start-up, and hides the differences between its releases.

This module imports SGLang only inside functions, because its checks run before an import of the
adapter can fail. Differences are found by looking for the feature, not by the version number, so
they also hold for untested releases.
"""

from __future__ import annotations

import inspect
import logging
import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from enum import Enum
from functools import cache
from importlib import import_module
from importlib.util import find_spec
from pkgutil import resolve_name
from typing import TYPE_CHECKING, Final, cast

from kvpoll.engines.containment import logged
from kvpoll.engines.internals import Feature, Internals, Members
from kvpoll.engines.sglang import hooks
from kvpoll.engines.sglang.hooks import MATCH_PREFIX, MATCH_PREFIX_0_5_21, RETRACT, RETRACT_0_5
from kvpoll.engines.sglang.used_names import HARMLESS, USES
from kvpoll.spec.source import BadInput

if TYPE_CHECKING:
    from sglang.srt.disaggregation.pp_consensus_store import PPConsensusStore
    from sglang.srt.environ import EnvField
    from sglang.srt.managers.schedule_batch import Req
    from sglang.srt.managers.scheduler import Scheduler
    from sglang.srt.mem_cache.base_prefix_cache import BasePrefixCache
    from sglang.srt.mem_cache.kv.storage import KVStorage
    from sglang.srt.mem_cache.memory_pool import KVCache, MambaPool
    from sglang.srt.mem_cache.prefill_budget import PrefillBudget
    from sglang.srt.runtime_context import ParallelContext

    from kvpoll.engines.sglang.hooks import Hook


logger = logging.getLogger(__name__)

TESTED: Final = ("0.5.21", "0.5.23", "1.0.1")

PREALLOCATION: Final = "disaggregation.decode.DecodePreallocQueue"
STAGE_STORE: Final = "sglang.srt.disaggregation.pp_consensus_store"

SHARDING: Final = (
    "enable_kv_cache_sharding",
    "enable_dsa_cache_layer_split",
    "enable_cp_tp_group_sharing",
    "cp_kv_layout",
)
"""The settings with which the CP ranks of prefill hold different parts of the cache."""

SENDING_MODULES: Final = (
    "sglang.srt.disaggregation.prefill",
    "sglang.srt.managers.scheduler_pp_mixin",
)

PLUGIN_MEMBERS: Final = {
    "arg_groups.choices.add_disagg_transfer_backend_choices": (),
    "disaggregation.utils.TransferBackend": (),
    "disaggregation.utils.get_kv_class": ("transfer_backend", "class_type"),
    hooks.SETUP_STATE: ("kv_args",),
    "plugins.hook_registry.HookRegistry.register": ("target", "hook", "hook_type"),
    "plugins.hook_registry.HookType.AROUND": (),
    "plugins.hook_registry.HookType.REPLACE": (),
    "runtime_context.get_disagg": (),
    hooks.PUBLISH: (),
}
"""What the plugin uses in every SGLang process, whatever its backend, with the parameters that each
must start with.
"""

ATTRIBUTES: Final = {
    "disaggregation.base.conn.BaseKVReceiver": (
        "init send_metadata poll failure_exception clear abort"
    ),
    "disaggregation.base.conn.BaseKVSender": (
        "init send poll failure_exception get_transfer_metric clear abort"
    ),
    "disaggregation.base.conn.KVArgs": (
        "aux_data_ptrs aux_data_lens aux_item_lens kv_data_ptrs kv_data_lens kv_item_lens "
        "kv_layer_ids kv_cache_dtype_str state_types state_data_ptrs state_data_lens "
        "state_item_lens page_size pp_rank system_dp_rank num_draft_entries is_hybrid_mla_backend "
        "mla_compression_ratios"
    ),
    "disaggregation.base.conn.KVTransferMetric": "transfer_total_bytes",
    "disaggregation.decode.DecodePreallocQueue": "scheduler metadata_buffers",
    "disaggregation.decode.DecodeRequest": "req kv_receiver",
    "disaggregation.prefill.PrefillBootstrapQueue": "scheduler metadata_buffers",
    "disaggregation.utils.MetadataBuffers": "output_hidden_states",
    "managers.schedule_batch.Req": (
        "kv session disagg_kv_sender disagg_prefill_dp_rank origin_input_ids "
        "origin_input_ids_unpadded output_ids lora_id multimodal_inputs input_embeds"
    ),
}
"""The attributes of SGLang's classes that the adapter reads, sets or overrides."""

MEMBERS: Final = {
    hooks.CREATE_SENDER: ("self", "req"),
    hooks.CREATE_RECEIVER: ("self", "req"),
    hooks.RELEASE_KV: ("req", "tree_cache"),
    hooks.INGEST_REQUESTS: ("self",),
    hooks.IS_FULLY_IDLE: ("self", "for_health_check"),
    hooks.PREPARE_ABORT: ("req", "error_message", "status_code"),
    "configs.model_config.ModelConfig.from_server_args": ("server_args",),
    "configs.model_config.ModelConfig.get_total_num_kv_heads": ("self",),
    "managers.schedule_batch.Req.detach_kv": ("self",),
    "managers.schedule_batch.ReqKvInfo.holds_kv|managers.req.ReqKvInfo.holds_kv": (),
    "managers.scheduler.Scheduler._engine_paused"
    "|managers.scheduler_components.pause_state.PauseState.paused": (),
    "mem_cache.base_prefix_cache.BasePrefixCache.claim_kv_row": ("self", "req"),
    f"{PREALLOCATION}._send_waits_for_forward|managers.scheduler.Scheduler.enable_overlap": (),
    "plugins.hook_registry.HookRegistry.apply_hooks": (),
    **{f"{kind}.{name}": () for kind, names in ATTRIBUTES.items() for name in names.split()},
}
"""What the backend hooks or uses at run time in every server. Alternatives are separated by "|"."""


# -- what only some servers need


def _qualified(members: Members) -> dict[str, Sequence[str]]:
    """Prefix names with ``sglang.srt:`` for ``Internals``. A name with a colon is complete."""
    qualified = {}
    for alternatives, parameters in members.items():
        names = [name if ":" in name else f"sglang.srt:{name}" for name in alternatives.split("|")]
        qualified["|".join(names)] = parameters
    return qualified


def _feature(
    name: str, remedy: str, members: Members, *purposes: str, **attributes: str
) -> Feature:
    """Describe a feature by the internals that it needs.

    remedy: what an operator can do if the release lacks one of them.
    members: functions, each with the parameters that it must start with.
    purposes: the keys of ``USES`` that only this feature needs.
    attributes: for a key of ``OWNERS``, the attributes of that class, separated by spaces.
    """
    needed = dict(members)
    for owner, names in attributes.items():
        for attribute in names.split():
            needed[f"{OWNERS[owner]}.{attribute}"] = ()
    return Feature(name, remedy, _qualified(needed), purposes=purposes)


OWNERS: Final = {
    "envs": "environ.envs",
    "args": "disaggregation.base.conn.KVArgs",
    "abort": "managers.io_struct.AbortReq",
    "generate": "managers.io_struct.GenerateReqInput",
}

SAMPLES: Final = _feature(
    "a room for each sample of n > 1",
    "",
    {hooks.NORMALIZE: ("self",)},
    generate="parallel_sample_num batch_size sampling_params bootstrap_host bootstrap_room",
)
STAGING: Final = _feature(
    "ignoring SGLANG_DISAGG_STAGING_BUFFER", "", {hooks.CHECK_ARGUMENTS: ("server_args",)}
)
WATCHING: Final = _feature("comparing the weights", "", {hooks.CREATE_MODEL: ("model_config",)})
HEALTH: Final = _feature(
    "reporting through /health and ready_port", "", {hooks.LAUNCH_SCHEDULERS: ("server_args",)}
)
# The startup check leaves these two out, because a server with the Python frontend needs neither.
RUST_SAMPLES: Final = _feature("n > 1 behind the Rust frontend", "", {hooks.DRAIN: ("self",)})
RUST_ABORTS: Final = _feature(
    "relaying rejections behind the Rust frontend", "", {hooks.PUSH_ABORT: ("self", "abort", "req")}
)
MEMORY_SAVER: Final = _feature(
    "the memory saver",
    "drop --enable-memory-saver",
    {
        hooks.RELEASE_MEMORY: ("self",),
        f"{hooks.UPDATER}.offload_tags": (),
        f"{PREALLOCATION}.release_memory_occupation": ("self",),
        "disaggregation.prefill.PrefillBootstrapQueue.release_memory_occupation": ("self",),
    },
    "following the memory saver",
)


def _features() -> dict[str, Feature]:
    """Return the backend's features, by the names that ``has`` and ``require`` take."""
    prefix = {f"{MATCH_PREFIX_0_5_21}|{MATCH_PREFIX}": ("tree_cache", "req", "token_ids")}
    if match_prefix_target() == MATCH_PREFIX:
        prefix = {MATCH_PREFIX: ("req", "tree_cache", "token_ids")}
    pipeline = {
        hooks.RETIRE_TRANSFERS: ("self", "release_rids"),
        hooks.SPLIT_INPUT: ("self", "recv_reqs"),
        "distributed.get_pp_indices": (),
        "sglang.srt.managers.io_struct:AbortReq": (),
    }
    if _has_stage_store():
        pipeline["disaggregation.pp_consensus_store.PPConsensusStore"] = (
            "pp_size",
            "pp_rank",
            "pp_group",
        )
        pipeline["disaggregation.pp_consensus_store.PPConsensusStore.collect"] = ()
    updates = {
        **dict.fromkeys(
            (hooks.BEGIN_UPDATE, hooks.END_UPDATE, hooks.CHECK_WEIGHTS), ("self", "recv_req")
        ),
        f"{hooks.UPDATER}.update_weights_from_disk": ("self", "recv_req"),
        f"{hooks.UPDATER}._select_runners": ("self", "selector"),
        hooks.RECORD_VERSION: ("self", "new_version"),
    }
    lora = {
        hooks.LOAD_LORA: ("self",),
        hooks.LOAD_LORA_TENSORS: ("self", "lora_ref", "tensors", "config_dict"),
        "lora.lora_manager.LoRAManager.lora_refs": (),
    }
    retraction = {"managers.schedule_batch.Req.build_rebootstrap_payload": ("self",)}
    mamba_overlap = {
        hooks.PLAN_DECODE: ("self", "running_batch"),
        hooks.UPDATE_BATCH: ("self", "batch"),
        f"{RETRACT_0_5}|{RETRACT}": (),
    }
    mamba = "state_layer_ids state_dim_per_tensor state_slice_outer_counts state_conv_shard_groups"
    limits = ("BOOTSTRAP_TIMEOUT", "WAITING_TIMEOUT", "HEARTBEAT_INTERVAL", "HEARTBEAT_MAX_FAILURE")
    variables = " ".join(f"SGLANG_DISAGGREGATION_{limit}" for limit in limits)
    return {
        **_rejection_features(),
        "memory saver": MEMORY_SAVER,
        "pipeline": _feature(
            "pipeline stages", "use --pp-size 1", pipeline, abort="rid abort_message"
        ),
        "dp": _feature(
            "DP ranks",
            "use --dp-size 1",
            {},
            envs="SGLANG_DISAGGREGATION_FORCE_QUERY_PREFILL_DP_RANK",
        ),
        "prefix cache": _feature(
            "decode's prefix cache", "drop --disaggregation-decode-enable-radix-cache", prefix
        ),
        "mamba": _feature("Mamba state", "serve a model without it", {}, args=mamba),
        "mamba overlap": _feature(
            "Mamba state with overlap scheduling", "use --disable-overlap-schedule", mamba_overlap
        ),
        "lora": _feature(
            "LoRA adapters", "drop --enable-lora and --lora-paths", lora, "comparing LoRA adapters"
        ),
        "images": _feature(
            "multimodal models", "serve a text model", {}, envs="SGLANG_MM_SKIP_COMPUTE_HASH"
        ),
        "updates": _feature("weight updates that have no weight version", "", updates),
        "retraction": _feature("computing a retracted request again", "", retraction),
        "timeouts": _feature("SGLang's timeout variables", "", {}, envs=variables),
    }


def _rejection_features() -> dict[str, Feature]:
    """Return the features that handle a request which SGLang rejects or cannot serve."""
    endings = {
        hooks.PROCESS_INPUT: ("self", "recv_reqs"),
        hooks.STREAM_OUTPUT: ("self", "reqs"),
        hooks.SEND_OUTPUT: ("self", "output", "recv_obj"),
    }
    refusals = {
        hooks.INIT_STATES: ("self", "obj"),
        hooks.RELEASE_STATES: ("self",),
        hooks.FINISH_ANSWER: ("self", "out", "state"),
        f"{hooks.TOKENIZER}.abort_request": ("self", "rid"),
        f"{hooks.TOKENIZER}._dispatch_to_scheduler": ("self", "obj"),
        "managers.tokenizer_manager.ReqState.dispatched": (),
    }
    row = {
        hooks.FILL_ROW: ("self", "req"),
        "disaggregation.utils.MetadataBuffers.output_top_logprobs_val": (),
        "managers.schedule_batch.Req.logprob": (),
    }
    admission = {f"{hooks.ADD_REQUEST}|{hooks.ADD_REQUEST_0_5}": ("self", "req")}
    return {
        "admission": _feature("ending a request that prefill never admits", "", admission),
        "endings": _feature(
            "relaying the scheduler's rejections", "", endings, abort="rid abort_message"
        ),
        "refusals": _feature("relaying the API's rejections", "", refusals),
        "row": _feature("surviving a request that overflows its metadata row", "", row),
    }


@cache
def _internals() -> tuple[Internals, dict[str, Feature]]:
    features = _features()
    all_features = [*features.values(), SAMPLES, STAGING, WATCHING, HEALTH]
    members = _qualified(MEMBERS)
    internals = Internals(
        "SGLang", "sglang", TESTED, members, features=all_features, uses=USES, harmless=HARMLESS
    )
    return internals, features


def has(feature: str) -> bool:
    """Return whether the installed release has all that this feature of the backend needs."""
    internals, features = _internals()
    return internals.has(features[feature])


def require(used: Iterable[str]) -> None:
    """Raise BadInput, with cause and remedy, if the release cannot run one of these features."""
    internals, features = _internals()
    internals.require(_version(), [features[name] for name in used])


def plugin_has(feature: Feature) -> bool:
    """Return whether the release can run one of the plugin's features, such as ``SAMPLES``.

    Unlike ``has``, this imports nothing that only the backend needs.
    """
    return Internals("SGLang", "sglang", TESTED).has(feature)


# -- the start-up check


class _PluginInternals(Internals):
    """Checks only what the plugin needs, and so leaves out the imports of the backend."""

    def imports(self) -> Iterator[str]:
        return iter(())


def check_plugin() -> None:
    """Raise BadInput if the plugin cannot add its backend without affecting the others."""
    # Servers with another backend need no warning about the release.
    quiet = logging.Logger(__name__, logging.ERROR)
    internals = _PluginInternals("SGLang", "sglang", TESTED, _qualified(PLUGIN_MEMBERS))
    internals.check(_version(), quiet)
    backends = resolve_name("sglang.srt.disaggregation.utils:TransferBackend")
    methods = [
        name
        for name in vars(backends)
        if not name.startswith("_") and name not in getattr(backends, "__members__", ())
    ]
    if backends.__bases__ != (Enum,) or methods:  # The plugin's replacement would lose them.
        raise internals.refusal(_version(), ["TransferBackend is not a plain Enum"])


def check() -> None:
    """Raise BadInput, naming every internal that all servers need and this release lacks.

    It logs a warning for each feature that is off, and one if the release is untested.
    """
    _internals.cache_clear()
    internals, _ = _internals()
    internals.check(_version(), logger, _event_problems())


def _version() -> str:
    return str(getattr(import_module("sglang"), "__version__", "(unknown version)"))


def _event_problems() -> list[str]:
    """Check that the scheduler sets only known attributes on a sender, and return the problems.

    SGLang hands over a GPU event by such an assignment. Under an unknown name the event would be
    ignored, and pages would be read before they are computed.
    """
    try:
        source = "".join(inspect.getsource(import_module(name)) for name in SENDING_MODULES)
    except (ImportError, OSError):
        return [f"the source of {' or '.join(SENDING_MODULES)} is missing"]
    assigned = set(re.findall(r"sender\.(\w+) = ", source))
    known = hooks.WAIT_EVENTS
    if not assigned:
        return [f"the scheduler does not set sender.{known[-1]}"]
    unknown = sorted(assigned.difference(known))
    return [f"the scheduler sets an unknown sender.{name}" for name in unknown]


# -- settings


def unsupported(parallel: ParallelContext, disagg: object) -> dict[str, bool]:
    """Return the refused settings that depend on the release, each with whether it is in use."""
    policy = getattr(disagg, "disaggregation_decode_allocation_policy", None)
    return {
        **{f"--{name.replace('_', '-')}": getattr(parallel, name, False) for name in SHARDING},
        "--disaggregation-decode-allocation-policy prefill_complete": policy == "prefill_complete",
        f"--pp-size {parallel.pp_size} in SGLang {_version()} (it needs 0.5.23 or later)": (
            parallel.pp_size > 1 and not _has_stage_store()
        ),
    }


def seed_of_sample(seed: int, sample: int) -> int:
    """Return the seed that a single server gives to one sample. Before 1.0, all get the same."""
    parameters = import_module("sglang.srt.sampling.sampling_params").SamplingParams
    if not hasattr(parameters, "for_sample"):
        return seed
    return int(parameters(sampling_seed=seed).for_sample(sample).sampling_seed)


def http_workers_app() -> EnvField:
    """Return SGLang's variable for the application of its HTTP workers.

    Raises BadInput if there is none, as in 0.5.21.
    """
    name = "SGLANG_HTTP_SERVER_APP_PATH"
    if (variable := getattr(import_module("sglang.srt.environ").envs, name, None)) is None:
        raise BadInput(
            f"kvpoll cannot reach the tokenizer workers of SGLang {_version()}, which lacks {name} "
            f"(use --tokenizer-worker-num 1); or install SGLang {TESTED[-1]}"
        )
    return variable


def dp_size(parallel: ParallelContext) -> int:
    """Return the number of DP ranks.

    With DP attention, 0.5.21 counts the same ranks in both of SGLang's sizes.
    """
    if parallel.attn_dp_size > 1 and getattr(parallel, "enable_dp_attention", False):
        return int(parallel.attn_dp_size)
    return int(parallel.dp_size * parallel.attn_dp_size)


def kv_pool(storage: KVStorage | KVCache) -> KVCache:
    """Return the KV pool in the second argument of ``setup_state_kv_args``.

    SGLang 1.0 wraps it in a storage. The storage's ``view`` would not do: of a hybrid pool it has
    only the attention part, so the recurrent state that a draft shares would seem to be its own.
    """
    return storage._allocator.get_kvcache() if hasattr(storage, "owner") else storage


def state_pool(storage: KVStorage | KVCache, req_to_token_pool: object) -> MambaPool | None:
    """Return the pool of recurrent states, or None.

    It belongs to the pool of requests, and in SGLang 1.0 to the storage.
    """
    allocator = getattr(storage, "_allocator", None)
    state = getattr(allocator, "state", None)
    pool_before_1_0 = getattr(req_to_token_pool, "mamba_pool", None)
    return getattr(state, "pool", pool_before_1_0)


# -- the scheduler


def remaining_window_tokens(budget: PrefillBudget) -> int | None:
    """Return the free and evictable tokens of a sliding window's pool, or None without one."""
    if not hasattr(budget, "swa_never_fits"):
        return None
    if hasattr(budget, "remaining_window_tokens"):
        return int(budget.remaining_window_tokens)
    return int(budget.remaining_swa)


def is_paused(scheduler: Scheduler) -> bool:
    """Return True between ``/pause_generation`` and ``/continue_generation``."""
    if hasattr(scheduler, "pause_state"):  # SGLang has this from 1.0 on.
        return bool(scheduler.pause_state.paused)
    return bool(scheduler._engine_paused)


def holds_requests_while_released() -> bool:
    """Return whether a request waits while the memory saver has released the cache, as in 1.0."""
    scheduler = import_module("sglang.srt.managers.scheduler").Scheduler
    return hasattr(scheduler, "maybe_init_kv_release_gate")


def stops_receiving() -> bool:
    """Return whether decode leaves its transfers alone while a retracted request waits.

    SGLang 1.0 moves them in each step.
    """
    queue = getattr(import_module("sglang.srt.disaggregation.decode"), "DecodeTransferQueue", None)
    return hasattr(queue, "pop_transferred") and not hasattr(queue, "move_transferred")


def waits_to_publish() -> bool:
    """Return whether decode holds new pages back until the pass in flight has ended, as SGLang 1.0
    does.
    """
    return hasattr(resolve_name(f"sglang.srt.{PREALLOCATION}"), "_send_waits_for_forward")


def waits_to_send() -> bool:
    """Return whether a pipeline stage gives the sender an event for each chunk, as in 1.0."""
    return hasattr(
        resolve_name("sglang.srt.managers.scheduler.Scheduler"), "disagg_prefill_result_wait_event"
    )


def restores_too_early() -> bool:
    """Return whether decode copies a retracted request back without waiting for the pass in flight,
    as 0.5.21 does.
    """
    names = _names_in(f"{PREALLOCATION}.resume_retracted_reqs")
    return "restore_kv_cache" in names and "wait_stream" not in names


def sends_prefix_too_early() -> bool:
    """Return whether prefill sends a prefix that HiCache may still be loading, as in 0.5.21."""
    names = _names_in(hooks.SEND_PREFIX)
    return "send_kv_chunk" in names and "allow_send" not in names


def _names_in(function: str) -> tuple[str, ...]:
    """Return the names that a function uses; none if this release lacks it."""
    try:
        code = inspect.unwrap(resolve_name(f"sglang.srt.{function}")).__code__
    except (ImportError, AttributeError):
        return ()
    return *code.co_names, *code.co_varnames


@cache
def needs_room_to_route() -> bool:
    """Return whether the DP controller asserts that a request has a room.

    SGLang 1.0 routes it by round robin.
    """
    controller = import_module("sglang.srt.managers.data_parallel_controller")
    return "assert req.bootstrap_room" in inspect.getsource(controller)


def match_prefix_target() -> str:
    """Return the function with which decode looks a prompt up in its prefix cache."""
    return _newer_or(MATCH_PREFIX, MATCH_PREFIX_0_5_21)


def retract_target() -> str:
    """Return the function that retracts running requests when decode's pool is full."""
    return _newer_or(RETRACT, RETRACT_0_5)


def add_request_target() -> str:
    """Return the method with which prefill admits a request to a batch."""
    return _newer_or(hooks.ADD_REQUEST, hooks.ADD_REQUEST_0_5)


def _newer_or(newer: str, older: str) -> str:
    try:
        resolve_name(f"sglang.srt.{newer}")
    except (ImportError, AttributeError):
        return older
    return newer


def match_prefix_hook(limit_of: Callable[[Req], int | None]) -> dict[str, Hook]:
    """Return the hook that limits a request's cache hit to ``limit_of(req)`` tokens, unless that is
    None.
    """

    def with_limit(
        match: Callable[..., object], req: Req, *args: object, **kwargs: object
    ) -> object:
        if (limit := limit_of(req)) is not None:
            sglang_limit = cast("int | None", kwargs.get("max_prefix_len"))
            kwargs["max_prefix_len"] = limit if sglang_limit is None else min(sglang_limit, limit)
        return match(req, *args, **kwargs)

    def with_fewer_tokens(
        match: Callable[..., object],
        tree_cache: BasePrefixCache,
        req: Req,
        token_ids: Sequence[int] | None = None,
        **kwargs: object,
    ) -> object:
        if token_ids is not None and (limit := limit_of(req)) is not None:
            token_ids = token_ids[:limit]
        return match(tree_cache, req, token_ids, **kwargs)

    target = match_prefix_target()
    return {target: with_limit if target == MATCH_PREFIX else with_fewer_tokens}


def drop_cache_lock(req: Req) -> None:
    """Remove the prefix cache lock from a request whose copy will release it.

    In 0.5.21 a request has no such lock.
    """
    if hasattr(req, "lock"):
        req.lock = None


# -- pipeline stages


def _has_stage_store() -> bool:
    return find_spec(STAGE_STORE) is not None


def stage_store(parallel: ParallelContext) -> PPConsensusStore:
    """Return the store through which pipeline stages report to stage 0.

    SGLang has it from 0.5.23 on. This is a collective.
    """
    return import_module(STAGE_STORE).PPConsensusStore(
        parallel.pp_size, parallel.pp_rank, parallel.pp_group
    )


def relay_failures(
    retire: Callable[..., object], scheduler: Scheduler, release_rids: Iterable[str]
) -> object:
    """Add the failed transfers to those that a decode stage reports as ended to the next one.

    SGLang 0.5.23 lists only the successes, so later stages would keep every failed request and
    its pages. Later releases pass all outcomes in a dict, which is left alone.
    """
    ended = retire(scheduler, release_rids)
    if isinstance(ended, list):
        with logged("relaying failures to the next pipeline stage"):
            waiting = {
                decode_req.req.rid for decode_req in scheduler.disagg_decode_transfer_queue.queue
            }
            ended = [rid for rid in release_rids if rid not in waiting]
    return ended
