"""Installs the adapter's hooks in SGLang's scheduler, and refuses an SGLang that lacks their targets.

SGLang's hook registry only logs a hook that it cannot apply. A server without these hooks would start and then reuse
pages too early, so every target is checked before it is hooked, and again afterwards.
"""

from __future__ import annotations

import inspect
import re
from collections.abc import Callable, Mapping
from pkgutil import resolve_name
from typing import Any, Final

from sglang import version
from sglang.srt.plugins.hook_registry import HookRegistry, HookType

from kvpoll.spec.source import BadInput

SUPPORTED: Final = "0.5.23 or 1.0.1"
PACKAGE: Final = "sglang.srt"

CREATE_SENDER: Final = "disaggregation.prefill.PrefillBootstrapQueue.create_sender"
CREATE_RECEIVER: Final = "disaggregation.decode.DecodePreallocQueue._create_receiver_and_enqueue"
MATCH_PREFIX: Final = "mem_cache.common.match_kv_cache"
RELEASE_KV: Final = "mem_cache.common.release_kv_cache"
INGEST_REQUESTS: Final = "managers.scheduler.Scheduler.ingest_requests"
IS_FULLY_IDLE: Final = "managers.scheduler.Scheduler.is_fully_idle"
SETUP_STATE: Final = "disaggregation.utils.setup_state_kv_args"
RETIRE_TRANSFERS: Final = "managers.scheduler_pp_mixin.SchedulerPPMixin.process_decode_transfer_queue"
PREPARE_ABORT: Final = "disaggregation.utils.prepare_abort"

WAIT_EVENTS: Final = ("_early_send_wait_event", "_next_send_wait_event")
"""The attributes of a sender in which SGLang leaves the GPU event that the next pages have to wait for."""

SENDING_MODULES: Final = ("disaggregation.prefill", "managers.scheduler_pp_mixin")

INTERNALS: Final[Mapping[str, tuple[str, ...]]] = {
    CREATE_SENDER: ("self", "req"),
    CREATE_RECEIVER: ("self", "req"),
    MATCH_PREFIX: ("req", "tree_cache", "token_ids"),
    RELEASE_KV: ("req", "tree_cache"),
    INGEST_REQUESTS: ("self",),
    IS_FULLY_IDLE: ("self", "for_health_check"),
    RETIRE_TRANSFERS: ("self", "release_rids"),
    PREPARE_ABORT: ("req", "error_message", "status_code"),
    "disaggregation.pp_consensus_store.PPConsensusStore": ("pp_size", "pp_rank", "pp_group"),
    "managers.schedule_batch.Req.build_rebootstrap_payload": ("self",),
    "managers.schedule_batch.Req.detach_kv": ("self",),
    "mem_cache.base_prefix_cache.BasePrefixCache.claim_kv_row": ("self", "req"),
}
"""The functions in ``PACKAGE`` that the adapter hooks or calls, and the parameters that each must start with."""


def check_internals() -> None:
    """Raises BadInput, naming every function of ``INTERNALS`` that is missing or has other parameters."""
    problems = _event_problems()
    for name, expected in INTERNALS.items():
        try:
            found = tuple(inspect.signature(resolve_name(f"{PACKAGE}.{name}")).parameters)
        except (ImportError, AttributeError):
            problems.append(f"{name} is missing")
            continue
        if found[: len(expected)] != expected:
            problems.append(f"{name} takes ({', '.join(found)}), not ({', '.join(expected)}, ...)")
    if problems:
        raise BadInput(
            f"kvpoll cannot run in SGLang {version.__version__}: {'; '.join(problems)}; install SGLang {SUPPORTED}"
        )


def _event_problems() -> list[str]:
    """SGLang hands over a GPU event by assigning it to the sender. Under another name it would be ignored, and pages
    would be read before they are computed; so every such assignment in its source must be a known one.
    """
    try:
        source = "".join(inspect.getsource(resolve_name(f"{PACKAGE}.{name}")) for name in SENDING_MODULES)
    except (ImportError, AttributeError, OSError):
        return [f"the source of {' or '.join(SENDING_MODULES)} is missing"]
    assigned = set(re.findall(r"sender\.(\w+) = ", source))
    unknown = [f"the scheduler sets an unknown sender.{name}" for name in sorted(assigned - {*WAIT_EVENTS})]
    return unknown if assigned else [f"the scheduler does not set sender.{WAIT_EVENTS[-1]}"]


def install(hooks: Mapping[str, Callable[..., Any]]) -> None:
    """Wrap functions of ``INTERNALS``. Each hook gets the original function, then its arguments. Raises BadInput."""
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
