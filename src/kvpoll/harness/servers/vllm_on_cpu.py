"""Turns on the features that vLLM's CPU platform turns off or cannot import.

Scheduling, block pools and the connector interface stay vLLM's own.
"""

from __future__ import annotations

import ctypes
import json
import mmap
import os
import sys
from collections.abc import Sequence
from importlib import import_module
from pathlib import Path
from types import ModuleType
from typing import TYPE_CHECKING, Any, Final, Protocol, TypeVar
from unittest import mock

from kvpoll.runtime.transports.nixl.agent import PROGRESS_PAUSE_US

if TYPE_CHECKING:
    from torch import Tensor
    from vllm.config import VllmConfig

T = TypeVar("T")

NIXL_CONNECTORS: Final = ("NixlConnector", "NixlPullConnector", "NixlPushConnector")


class _NixlAgentConfig(Protocol):
    """What is used of NIXL's ``nixlAgentConfig``."""

    pthrDelay: int  # noqa: N815


def install(arguments: Sequence[str]) -> None:
    """Patch vLLM in this process, for a server with this command line."""
    # Even with --enforce-eager, vLLM compiles its sampling helpers with a C++ compiler, which takes
    # minutes.
    import_module("torch").compiler.set_stance(force_backend="eager")
    _inspect_models_in_this_process()
    config = Path(arguments[arguments.index("--model") + 1]) / "config.json"
    if (
        config.exists()
        and json.loads(config.read_text(encoding="utf-8"))["model_type"] == "qwen3_5_text"
    ):
        _register_qwen3_5()
    if os.environ.get("TRITON_INTERPRET") == "1":
        _cut_logits_with_torch()
    if "--async-scheduling" in arguments:
        _keep_async_scheduling()
    if "--enable-sleep-mode" in arguments:
        _release_memory_in_sleep()
    if "--enable-expert-parallel" in arguments:
        _add_uneven_collectives()
        _skip_foreign_experts()
    if any(name in argument for argument in arguments for name in NIXL_CONNECTORS):
        keep_nixl_unpinned()
        _let_nixl_sleep()


def import_text_model(module: str) -> ModuleType:
    """Import a model's module without torchvision, which it needs only for images.

    torchvision does not load beside the CPU build.
    """
    missing = ("torchvision", "torchvision.transforms", "torchvision.transforms.v2")
    sys.modules.update(dict.fromkeys(missing, mock.MagicMock()))
    try:
        return import_module(module)
    finally:
        for name in missing:
            del sys.modules[name]


def _inspect_models_in_this_process() -> None:
    """Stop vLLM from inspecting a model in another interpreter, which doubles the startup.

    It does so only to leave CUDA untouched.
    """
    registry: Any = import_module("vllm.model_executor.models.registry")
    registry._run_in_subprocess = lambda inspect: inspect()


def _cut_logits_with_torch() -> None:
    """Replace the top-k operator of vLLM 0.36, which the compiled operators of 0.32 lack."""
    from vllm.v1.sample.ops import topk_topp_sampler

    topk_topp_sampler.apply_top_k_top_p_cpu = topk_topp_sampler.apply_top_k_top_p_pytorch


def _register_qwen3_5() -> None:
    """vLLM cannot import this model by itself, because it needs torchvision."""
    from vllm import ModelRegistry

    for module, name in (("qwen3_5", "Qwen3_5ForCausalLM"), ("qwen3_5_mtp", "Qwen3_5MTP")):
        ModelRegistry.register_model(
            name, getattr(import_text_model(f"vllm.model_executor.models.{module}"), name)
        )


def keep_nixl_unpinned() -> None:
    """Let a NixlConnector server use all cores, as it does on a GPU.

    On a CPU, the connector pins the thread that also runs the model to the last core of each NUMA
    node. Prefill and decode would then share one core, and any other connector would seem faster.
    """
    from vllm.platforms.cpu import CpuPlatform

    CpuPlatform.discover_numa_topology = staticmethod(list)


def _let_nixl_sleep() -> None:
    """Make NIXL's progress thread wait for events.

    By default it spins, which takes a core from the model.
    """
    bindings = sys.modules[import_module("nixl._api").nixl_agent.__module__].nixlBind
    make_agent = bindings.nixlAgent

    def make_sleeping_agent(name: str, config: _NixlAgentConfig) -> object:
        config.pthrDelay = PROGRESS_PAUSE_US  # kvpoll's own, so that both are measured alike
        return make_agent(name, config)

    bindings.nixlAgent = make_sleeping_agent


def _keep_async_scheduling() -> None:
    from vllm.platforms.cpu import CpuPlatform

    check = CpuPlatform.check_and_update_config

    def check_and_keep(config: VllmConfig) -> None:
        check(config)
        config.scheduler_config.async_scheduling = True

    CpuPlatform.check_and_update_config = staticmethod(check_and_keep)


def _add_uneven_collectives() -> None:
    """Give the CPU's communicator the calls for unequal batches that expert parallelism needs."""
    import torch
    from vllm.distributed.device_communicators.cpu_communicator import CpuCommunicator

    def of_all_ranks(communicator: CpuCommunicator, own: T) -> list[T]:
        found: list[Any] = [None] * communicator.world_size
        torch.distributed.all_gather_object(found, own, communicator.cpu_group)
        return found

    def all_gatherv(
        communicator: CpuCommunicator,
        own: Tensor | list[Tensor],
        dim: int = 0,
        sizes: list[int] | None = None,
    ) -> Tensor | list[Tensor]:
        tensors = own if isinstance(own, list) else [own]
        by_rank = of_all_ranks(communicator, [tensor.clone() for tensor in tensors])
        joined = [torch.cat(parts, dim) for parts in zip(*by_rank, strict=True)]
        return joined if isinstance(own, list) else joined[0]

    def reduce_scatterv(
        communicator: CpuCommunicator, own: Tensor, dim: int = -1, sizes: list[int] | None = None
    ) -> Tensor:
        total: Any = torch.stack(of_all_ranks(communicator, own.clone())).sum(0)
        shares = (
            total.chunk(communicator.world_size, dim) if sizes is None else total.split(sizes, dim)
        )
        own_share: Tensor = shares[communicator.rank_in_group]
        return own_share

    CpuCommunicator.all_gatherv = all_gatherv
    CpuCommunicator.reduce_scatterv = reduce_scatterv


def _skip_foreign_experts() -> None:
    """Give the CPU's kernel local expert numbers, and a weight of 0 for another rank's experts.

    It ignores ``expert_map``.
    """
    from vllm.model_executor.layers.fused_moe.experts.cpu_moe import CPUUnquantizedExperts

    apply = CPUUnquantizedExperts.apply

    def apply_own(
        experts: CPUUnquantizedExperts,
        *,
        topk_ids: Tensor,
        topk_weights: Tensor,
        expert_map: Tensor | None,
        **more: object,
    ) -> object:
        if expert_map is not None:
            topk_ids = expert_map.to(topk_ids.dtype)[topk_ids]
            is_foreign = topk_ids < 0
            topk_ids = topk_ids.masked_fill(is_foreign, 0)
            topk_weights = topk_weights.masked_fill(is_foreign, 0)
        return apply(
            experts, topk_ids=topk_ids, topk_weights=topk_weights, expert_map=expert_map, **more
        )

    CPUUnquantizedExperts.apply = apply_own


def _release_memory_in_sleep() -> None:
    """As on a GPU, the KV cache keeps its addresses and loses its contents.

    Any access while it sleeps is a crash.
    """
    from vllm.distributed.kv_transfer import get_kv_transfer_group
    from vllm.platforms.cpu import CpuPlatform
    from vllm.v1.worker.cpu_worker import CPUWorker

    libc = ctypes.CDLL(None)

    def protect(worker: CPUWorker, access: int) -> None:
        layers = worker.vllm_config.compilation_config.static_forward_context.values()
        attention = next(layer for layer in layers if hasattr(layer, "impl"))
        storage = attention.kv_cache.untyped_storage()
        # Only the pages that lie wholly inside the storage can be protected.
        begin = (storage.data_ptr() + mmap.PAGESIZE - 1) // mmap.PAGESIZE * mmap.PAGESIZE
        end = (storage.data_ptr() + storage.nbytes()) // mmap.PAGESIZE * mmap.PAGESIZE
        pages = ctypes.c_void_p(begin), ctypes.c_size_t(end - begin)
        if libc.madvise(*pages, mmap.MADV_DONTNEED) or libc.mprotect(*pages, access):
            raise OSError("the KV cache cannot be released")

    def sleep(worker: CPUWorker, level: int = 1) -> None:
        getattr(get_kv_transfer_group(), "unregister_kv_caches", lambda: None)()
        protect(worker, 0)

    def wake_up(worker: CPUWorker, tags: list[str] | None = None) -> None:
        protect(worker, mmap.PROT_READ | mmap.PROT_WRITE)
        getattr(get_kv_transfer_group(), "restore_kv_caches", lambda: None)()

    CpuPlatform.is_sleep_mode_available = lambda self: True
    CpuPlatform.is_cumem_allocator_available = lambda self: True
    CPUWorker.sleep = sleep
    CPUWorker.wake_up = wake_up
