"""Installs the adapter's hooks in SGLang's scheduler, and refuses an SGLang that lacks their targets.

SGLang's hook registry only logs a hook that it cannot apply. A server without these hooks would start and then reuse
pages too early, so every target is checked before it is hooked, and again afterwards.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping
from pkgutil import resolve_name
from typing import Any, Final

from sglang import version
from sglang.srt.plugins.hook_registry import HookRegistry, HookType

from kvpoll.spec.source import BadInput

SUPPORTED: Final = "0.5.23"
PACKAGE: Final = "sglang.srt"

CREATE_SENDER: Final = "disaggregation.prefill.PrefillBootstrapQueue.create_sender"
CREATE_RECEIVER: Final = "disaggregation.decode.DecodePreallocQueue._create_receiver_and_enqueue"
RELEASE_KV: Final = "mem_cache.common.release_kv_cache"
INGEST_REQUESTS: Final = "managers.scheduler.Scheduler.ingest_requests"
IS_FULLY_IDLE: Final = "managers.scheduler.Scheduler.is_fully_idle"

INTERNALS: Final[Mapping[str, tuple[str, ...]]] = {
    CREATE_SENDER: ("self", "req"),
    CREATE_RECEIVER: ("self", "req"),
    RELEASE_KV: ("req", "tree_cache"),
    INGEST_REQUESTS: ("self",),
    IS_FULLY_IDLE: ("self", "for_health_check"),
    "managers.schedule_batch.Req.detach_kv": ("self",),
    "mem_cache.base_prefix_cache.BasePrefixCache.claim_kv_row": ("self", "req"),
}
"""The functions in ``PACKAGE`` that the adapter hooks or calls, and the parameters that each must start with."""


def check_internals() -> None:
    """Raises BadInput, naming every function of ``INTERNALS`` that is missing or has other parameters."""
    problems = []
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


def install(hooks: Mapping[str, Callable[..., Any]]) -> None:
    """Wrap functions of ``INTERNALS``. Each hook gets the original function, then its arguments. Raises BadInput."""
    before = {name: resolve_name(f"{PACKAGE}.{name}") for name in hooks}
    for name, hook in hooks.items():
        HookRegistry.register(f"{PACKAGE}.{name}", hook, HookType.AROUND)
    HookRegistry.apply_hooks()
    skipped = [name for name in hooks if resolve_name(f"{PACKAGE}.{name}") is before[name]]
    if skipped:
        raise BadInput(
            f"SGLang did not apply kvpoll's hooks to {', '.join(skipped)}; "
            "if another plugin hooks the same functions, leave it out with SGLANG_PLUGINS"
        )
