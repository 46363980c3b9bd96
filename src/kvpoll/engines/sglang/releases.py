"""Checks the installed SGLang at start-up, and hides the differences between its releases.

This module imports SGLang only inside functions, because its checks run before an import of the
adapter can fail. Where the adapter uses what differs, it looks for the feature, which also holds
for untested releases. Whether SGLang has fixed a fault itself goes by the version: no name is a
lasting sign of that, and the adapter must not need one that it does not use.
"""

from __future__ import annotations

import inspect
import logging
import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import replace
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
from kvpoll.engines.sglang.signatures import SIGNATURES
from kvpoll.engines.sglang.used_names import HARMLESS, USES
from kvpoll.engines.uses import release_of
from kvpoll.spec.source import BadInput

if TYPE_CHECKING:
    from sglang.srt.disaggregation.pp_consensus_store import PPConsensusStore
    from sglang.srt.environ import EnvField
    from sglang.srt.managers.schedule_batch import Req
    from sglang.srt.managers.scheduler import Scheduler
    from sglang.srt.managers.scheduler_components.prefill_admission import (
        AddReqResult,
        PrefillOutcome,
    )
    from sglang.srt.mem_cache.base_prefix_cache import BasePrefixCache
    from sglang.srt.mem_cache.kv.storage import KVStorage
    from sglang.srt.mem_cache.memory_pool import KVCache, MambaPool
    from sglang.srt.mem_cache.prefill_budget import PrefillBudget
    from sglang.srt.runtime_context import ParallelContext

    from kvpoll.engines.sglang.hooks import Hook


logger = logging.getLogger(__name__)

TESTED: Final = ("0.5.21", "0.5.23", "1.0.1", "1.0.2")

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

_SETTINGS_MEMBERS: Final = (
    "plugins.hook_registry.HookRegistry.register",
    "plugins.hook_registry.HookType.AROUND",
    "runtime_context.get_disagg",
    hooks.PUBLISH,
)

PLUGIN_MEMBERS: Final = (
    *_SETTINGS_MEMBERS,
    "arg_groups.choices.add_disagg_transfer_backend_choices",
    hooks.BACKENDS,
    hooks.KV_CLASS,
    hooks.SETUP_STATE,
    "plugins.hook_registry.HookType.REPLACE",
)
"""What the plugin uses in every SGLang process, whatever its backend."""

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

MEMBERS: Final = (
    hooks.CREATE_SENDER,
    hooks.CREATE_RECEIVER,
    hooks.RELEASE_KV,
    hooks.INGEST_REQUESTS,
    hooks.IS_FULLY_IDLE,
    hooks.PREPARE_ABORT,
    "configs.model_config.ModelConfig.from_server_args",
    "configs.model_config.ModelConfig.get_total_num_kv_heads",
    "disaggregation.common.conn.KVTransferError.__init__",
    "managers.schedule_batch.Req.detach_kv",
    "managers.schedule_batch.ReqKvInfo.holds_kv|managers.req.ReqKvInfo.holds_kv",
    "managers.scheduler.Scheduler._engine_paused"
    "|managers.scheduler_components.pause_state.PauseState.paused",
    "mem_cache.base_prefix_cache.BasePrefixCache.claim_kv_row",
    "plugins.hook_registry.HookRegistry.apply_hooks",
    *(f"{kind}.{name}" for kind, names in ATTRIBUTES.items() for name in names.split()),
)
"""What the backend hooks or uses at run time in every server. Alternatives are separated by "|"."""


# -- what only some servers need


def _qualified(members: Members) -> list[str]:
    """Prefix names with ``sglang.srt:`` for ``Internals``. A name with a colon is complete."""
    return [
        "|".join(name if ":" in name else f"sglang.srt:{name}" for name in alternatives.split("|"))
        for alternatives in members
    ]


def _feature(
    name: str, remedy: str, members: Members, *purposes: str, **attributes: str
) -> Feature:
    """Describe a feature by the internals that it needs.

    remedy: what an operator can do if the release lacks one of them.
    purposes: the keys of ``USES`` that only this feature needs.
    attributes: for a key of ``OWNERS``, the attributes of that class, separated by spaces.
    """
    needed = list(members)
    for owner, names in attributes.items():
        needed += [f"{OWNERS[owner]}.{attribute}" for attribute in names.split()]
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
    [hooks.NORMALIZE],
    generate="parallel_sample_num batch_size sampling_params bootstrap_host bootstrap_room",
)
SETTINGS: Final = _feature("learning which backend a server has", "", _SETTINGS_MEMBERS)
STAGING: Final = _feature("ignoring SGLANG_DISAGG_STAGING_BUFFER", "", [hooks.CHECK_ARGUMENTS])
WATCHING: Final = _feature("comparing the weights", "", [hooks.CREATE_MODEL])
HEALTH: Final = _feature("reporting through /health and ready_port", "", [hooks.LAUNCH_SCHEDULERS])
# The startup check leaves these two out, because a server with the Python frontend needs neither.
RUST_SAMPLES: Final = _feature("n > 1 behind the Rust frontend", "", [hooks.DRAIN])
RUST_ABORTS: Final = _feature(
    "relaying rejections behind the Rust frontend", "", [hooks.PUSH_ABORT]
)
MEMORY_SAVER: Final = _feature(
    "the memory saver",
    "drop --enable-memory-saver",
    [hooks.RELEASE_MEMORY, f"{hooks.UPDATER}.offload_tags"],
    "following the memory saver",
)


def _features() -> dict[str, Feature]:
    """Return the backend's features, by the names that ``has`` and ``require`` take."""
    pipeline = [
        hooks.RETIRE_TRANSFERS,
        "distributed.get_pp_indices",
        "sglang.srt.managers.io_struct:AbortReq",
    ]
    if _has_stage_store():
        store = "disaggregation.pp_consensus_store.PPConsensusStore"
        pipeline += [f"{store}.__init__", f"{store}.collect"]
    prefix = MATCH_PREFIX
    if match_prefix_target() != MATCH_PREFIX:  # If both are missing, the error names both.
        prefix += f"|{MATCH_PREFIX_0_5_21}"
    updates = [
        hooks.BEGIN_UPDATE,
        hooks.END_UPDATE,
        hooks.CHECK_WEIGHTS,
        hooks.RECORD_VERSION,
        f"{hooks.UPDATER}._select_runners",
    ]
    lora = [hooks.LOAD_LORA, hooks.LOAD_LORA_TENSORS, "lora.lora_manager.LoRAManager.lora_refs"]
    retraction = ["managers.schedule_batch.Req.build_rebootstrap_payload"]
    limits = ("BOOTSTRAP_TIMEOUT", "WAITING_TIMEOUT", "HEARTBEAT_INTERVAL", "HEARTBEAT_MAX_FAILURE")
    variables = " ".join(f"SGLANG_DISAGGREGATION_{limit}" for limit in limits)
    return {
        **_rejection_features(),
        **_model_features(),
        "memory saver": MEMORY_SAVER,
        "pipeline": _feature(
            "pipeline stages",
            "use --pp-size 1",
            pipeline,
            "connecting the pipeline stages",
            abort="rid abort_message",
        ),
        "dp": _feature(
            "DP ranks",
            "use --dp-size 1",
            [],
            envs="SGLANG_DISAGGREGATION_FORCE_QUERY_PREFILL_DP_RANK",
        ),
        "prefix cache": _feature(
            "decode's prefix cache",
            "drop --disaggregation-decode-enable-radix-cache",
            [prefix],
        ),
        "mamba overlap": _feature(
            "Mamba state with overlap scheduling",
            "use --disable-overlap-schedule",
            [],
            "postponing a retraction",
        ),
        "lora": _feature(
            "LoRA adapters", "drop --enable-lora and --lora-paths", lora, "comparing LoRA adapters"
        ),
        "updates": _feature(
            "weight updates that have no weight version", "", updates, "hooking each kind of update"
        ),
        "retraction": _feature("computing a retracted request again", "", retraction),
        "timeouts": _feature("SGLang's timeout variables", "", [], envs=variables),
    }


def _model_features() -> dict[str, Feature]:
    """Return the features that only some models need."""
    remedy = "serve a model without it"
    mamba = "state_layer_ids state_dim_per_tensor state_slice_outer_counts state_conv_shard_groups"
    return {
        "mamba": _feature("Mamba state", remedy, [], "describing Mamba state", args=mamba),
        "window": _feature(
            "a pool for sliding windows",
            "use --disable-hybrid-swa-memory",
            [],
            "describing a pool for windows",
        ),
        "mla": _feature("MLA", remedy, [], "describing an MLA cache"),
        "sparse": _feature(
            "sparse attention", remedy, [], "describing a sparse attention's caches"
        ),
        "images": _feature(
            "multimodal models",
            "serve a text model",
            [],
            "comparing images",
            envs="SGLANG_MM_SKIP_COMPUTE_HASH",
        ),
    }


def _rejection_features() -> dict[str, Feature]:
    """Return the features that handle a request which SGLang rejects or cannot serve."""
    endings = [hooks.PROCESS_INPUT, hooks.STREAM_OUTPUT, hooks.SEND_OUTPUT]
    refusals = [
        hooks.INIT_STATES,
        hooks.RELEASE_STATES,
        hooks.FINISH_ANSWER,
        f"{hooks.TOKENIZER}.abort_request",
        f"{hooks.TOKENIZER}._dispatch_to_scheduler",
        "managers.tokenizer_manager.ReqState.dispatched",
    ]
    row = [
        hooks.FILL_ROW,
        "disaggregation.utils.MetadataBuffers.output_top_logprobs_val",
        "managers.schedule_batch.Req.logprob",
    ]
    admission = [add_request_target()]
    return {
        "admission": _feature("ending a request that prefill never admits", "", admission),
        "endings": _feature(
            "relaying the scheduler's rejections", "", endings, abort="rid abort_message"
        ),
        "refusals": _feature("relaying the API's rejections", "", refusals),
        "row": _feature("surviving a request that overflows its metadata row", "", row),
    }


def _without_names() -> Internals:
    return Internals("SGLang", "sglang", TESTED, signatures=SIGNATURES)


@cache
def _internals() -> tuple[Internals, dict[str, Feature]]:
    features = _features()
    all_features = [*features.values(), SAMPLES, STAGING, WATCHING, HEALTH]
    internals = replace(
        _without_names(),
        members=_qualified(MEMBERS),
        features=all_features,
        uses=USES,
        harmless=HARMLESS,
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
    return _without_names().has(feature)


# -- the start-up check


class _PluginInternals(Internals):
    """Checks only what the plugin needs, and so leaves out the imports of the backend."""

    def imports(self) -> Iterator[str]:
        return iter(())


def check_plugin() -> None:
    """Raise BadInput if the plugin cannot add its backend without affecting the others."""
    # Servers with another backend need no warning about the release.
    quiet = logging.Logger(__name__, logging.ERROR)
    members = _qualified(PLUGIN_MEMBERS)
    internals = _PluginInternals("SGLang", "sglang", TESTED, members, signatures=SIGNATURES)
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


def _is_at_least(release: str) -> bool:
    """Return whether the installed SGLang counts as this tested release, or as a later one."""
    return _without_names().reference(_version()) >= release_of(release)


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
    policy = getattr(disagg, "disaggregation_decode_allocation_policy", "early")
    return {
        **{f"--{name.replace('_', '-')}": getattr(parallel, name, False) for name in SHARDING},
        f"--disaggregation-decode-allocation-policy {policy}": policy != "early",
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


def admission_verdict(result: AddReqResult | PrefillOutcome) -> str:
    """Return the name of the verdict of ``add_one_req``. From 1.0.2 on, its result holds more."""
    return str(getattr(result, "scan_verdict", result).name)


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
    return _is_at_least("1.0.1")


def stops_receiving() -> bool:
    """Return whether decode leaves its transfers alone while a retracted request waits.

    SGLang 1.0 moves them in each step.
    """
    return not _is_at_least("1.0.1")


def retracts_too_early() -> bool:
    """Return whether decode saves a retracted request's state while a pass is in flight.

    SGLang 1.0.2 first takes the result of that pass.
    """
    return not _is_at_least("1.0.2")


def waits_for_passes() -> bool:
    """Return whether SGLang orders transfers after the passes in flight, as 1.0 does.

    Its decode holds new pages back, and a pipeline stage gives the sender an event for each chunk.
    """
    return _is_at_least("1.0.1")


def broadcasts_aborts() -> bool:
    """Return whether, with DP attention, all DP ranks get the aborts of the first, as in 0.5."""
    return not _is_at_least("1.0.1")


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
    retire: Callable[..., object],
    scheduler: Scheduler,
    release_rids: Iterable[str],
    *args: object,
    **kwargs: object,
) -> object:
    """Add the failed transfers to those that a decode stage reports as ended to the next one.

    SGLang 0.5.23 lists only the successes, so later stages would keep every failed request and
    its pages. Later releases pass all outcomes in a dict, which is left alone.
    """
    ended = retire(scheduler, release_rids, *args, **kwargs)
    if isinstance(ended, list):
        with logged("relaying failures to the next pipeline stage"):
            waiting = {
                decode_req.req.rid for decode_req in scheduler.disagg_decode_transfer_queue.queue
            }
            ended = [rid for rid in release_rids if rid not in waiting]
    return ended
