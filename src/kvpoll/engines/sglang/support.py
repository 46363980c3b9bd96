"""Refuses, at start-up, the server settings and models that the adapter does not support."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, Any, Final

from sglang.srt.environ import envs
from sglang.srt.runtime_context import get_disagg, get_exec, get_memory, get_parallel

from kvpoll.engines.sglang import hooks, releases
from kvpoll.engines.sglang.groups import STATES, has_state
from kvpoll.spec.source import BadInput

if TYPE_CHECKING:
    from sglang.srt.configs.model_config import ModelConfig
    from sglang.srt.disaggregation.base.conn import KVArgs
    from sglang.srt.server_args import ServerArgs


WORKAROUNDS: Final = {
    "swa_ring": " (DeepSeek-V4's unified cache on ROCm; unset SGLANG_HACK_FLASHMLA_BACKEND)",
    "dsv4_c128": " (DeepSeek-V4 on an Ascend NPU; use the transfer backend ascend)",
    "kv_canary": " (drop --kv-canary)",
    "kv_canary_swa": " (drop --kv-canary)",
}
"""The state components that kvpoll does not transfer, and how to avoid them."""

SPARSE_STATES: Final = ("dsa", "qsa", "minimax")
"""How the names of a sparse attention's state components begin."""


def check_features(
    args: KVArgs,
    server_args: ServerArgs,
    model: ModelConfig,
    given: dict[str, Any],
    is_mla: bool = False,
) -> None:
    """Raise BadInput for a feature in use that this release lacks, or that cannot be checked."""
    parallel = get_parallel()
    used = {
        "pipeline": parallel.pp_size > 1,
        "dp": releases.dp_size(parallel) > 1,
        "prefix cache": get_disagg().disaggregation_decode_enable_radix_cache,
        "mamba": has_state(args, "mamba"),
        "window": has_state(args, "swa"),
        "mla": is_mla,
        "sparse": any(kind.value.startswith(SPARSE_STATES) for kind in args.state_types),
        "lora": server_args.enable_lora or server_args.lora_paths,
        "images": model.is_multimodal,
        "memory saver": get_exec().features.enable_memory_saver,
    }
    releases.require(name for name, is_used in used.items() if is_used)
    has_random_hashes = model.is_multimodal and envs.SGLANG_MM_SKIP_COMPUTE_HASH.get()
    if has_random_hashes and "images" not in given.get("skip_checks", ()):
        raise BadInput(
            "with SGLANG_MM_SKIP_COMPUTE_HASH, "
            "kvpoll cannot check that prefill has computed a request's own images; "
            "unset it, or give each request its own room and set the option skip_checks to "
            '["images"]'
        )


def check_settings(args: KVArgs) -> None:
    """Raise one BadInput that names every unsupported setting, and what to do instead."""
    if not hasattr(args, "kvpoll_pool"):
        raise hooks.not_applied([hooks.SETUP_STATE])
    refused = ", ".join(_unsupported(args))
    if refused:
        raise BadInput(f"--disaggregation-transfer-backend kvpoll does not support: {refused}")


def _unsupported(args: KVArgs) -> Iterator[str]:
    parallel = get_parallel()
    disagg = get_disagg()
    if parallel.dcp_size > 1:
        yield f"decode context parallelism (--dcp-size {parallel.dcp_size})"
    if parallel.attn_cp_size > 1 and has_state(args, "mamba"):
        yield "context parallelism with Mamba state (use --attn-cp-size 1)"
    for state in dict.fromkeys(kind.value for kind in args.state_types):
        if state not in STATES:
            yield f"the state component {state!r}{WORKAROUNDS.get(state, '')}"

    is_deepseek_v4 = bool(args.mla_compression_ratios)
    # Other components may be empty, such as a draft's ring in a stage without the draft.
    components = zip(args.state_types, args.state_data_ptrs, strict=True)
    of_other_layers = [listed for kind, listed in components if kind.value in ("swa", "mamba")]
    has_all_kinds = len(args.kv_data_ptrs) > args.num_draft_entries and all(of_other_layers)
    if not has_all_kinds and not is_deepseek_v4:
        remedy = "use fewer stages"
        if has_state(args, "swa"):
            remedy += " or --disable-hybrid-swa-memory"
        yield (
            "a model or pipeline stage with only one of the two kinds of layer in a hybrid pool "
            f"({remedy})"
        )
    if is_deepseek_v4 and parallel.pp_size > 1:
        yield "DeepSeek-V4 in a pipeline (use --pp-size 1)"

    flags = {
        "--enable-hisparse": get_memory().enable_hisparse,
        "--enable-pd-role-switch": disagg.enable_pd_role_switch,
        **releases.unsupported(parallel, disagg),
    }
    yield from (flag for flag, is_used in flags.items() if is_used)
