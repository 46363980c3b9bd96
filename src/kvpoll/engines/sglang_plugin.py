"""Makes ``--disaggregation-transfer-backend kvpoll`` known to SGLang, through SGLang's own way for plugins.

SGLang calls ``register`` early in each of its processes, whatever backend is asked for, so nothing of kvpoll's runtime
is imported here. What it leans on is tested (``tests/engines/test_sglang.py``).
"""

from __future__ import annotations

from collections.abc import Callable
from enum import Enum
from typing import Any, Final

BACKEND: Final = "kvpoll"
PLACE: Final = "sglang.srt.disaggregation.utils"
NORMALIZE: Final = "sglang.srt.managers.io_struct.GenerateReqInput.normalize_batch_and_arguments"


def register() -> None:
    """The entry point of the group ``sglang.srt.plugins``."""
    from sglang.srt.arg_groups.choices import add_disagg_transfer_backend_choices
    from sglang.srt.disaggregation.utils import TransferBackend
    from sglang.srt.plugins.hook_registry import HookRegistry, HookType

    add_disagg_transfer_backend_choices([BACKEND])
    names = {each.name: each.value for each in TransferBackend} | {BACKEND.upper(): BACKEND}
    backends = Enum("TransferBackend", names, module=PLACE)  # type: ignore[misc]  # an Enum cannot get another member
    HookRegistry.register(f"{PLACE}.TransferBackend", backends, HookType.REPLACE)
    HookRegistry.register(f"{PLACE}.get_kv_class", kv_class, HookType.AROUND)
    HookRegistry.register(f"{PLACE}.setup_state_kv_args", note_pool, HookType.AROUND)
    HookRegistry.register(NORMALIZE, refuse_samples, HookType.AROUND)


def kv_class(original: Callable[..., Any], transfer_backend: Any, class_type: Any) -> Any:
    """The class of a backend that does this part of a transfer."""
    if transfer_backend.value != BACKEND or class_type.value == "kvargs":
        return original(transfer_backend, class_type)
    from kvpoll.engines.sglang import CLASSES

    return CLASSES[class_type.value]


def note_pool(original: Callable[..., Any], kv_args: Any, pool: Any, *rest: Any, **more: Any) -> Any:
    """Let the backend see the KV pool: the addresses that it is given do not say how a page is laid out."""
    kv_args.kvpoll_pool = pool.view(pool.owner) if hasattr(pool, "owner") else pool  # SGLang 1.0 wraps it in a storage
    return original(kv_args, pool, *rest, **more)


def refuse_samples(original: Callable[..., Any], request: Any, *rest: Any, **more: Any) -> Any:
    """Answer ``n`` > 1 with HTTP 400. SGLang gives all samples the same room, so no backend can serve them."""
    result = original(request, *rest, **more)
    if request.parallel_sample_num > 1 and _is_selected():
        raise ValueError("n > 1 is not supported with prefill/decode disaggregation; send n requests instead")
    return result


def _is_selected() -> bool:
    from sglang.srt.runtime_context import get_disagg

    return bool(get_disagg().disaggregation_transfer_backend == BACKEND and get_disagg().disaggregation_mode != "null")
