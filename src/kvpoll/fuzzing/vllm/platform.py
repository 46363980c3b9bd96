"""Fits vLLM to virtual processes, on a CPU that has none of the CPU platform's restrictions."""

from __future__ import annotations

import functools
import ssl
import sys
from typing import Any, ClassVar, Final

import torch
from vllm import envs, forward_context
from vllm.config import vllm as vllm_config
from vllm.distributed import parallel_state
from vllm.distributed.kv_transfer import kv_transfer_state
from vllm.model_executor.layers.mamba import mamba_utils
from vllm.platforms import current_platform
from vllm.platforms.cpu import CpuPlatform
from vllm.v1.attention.backend import MultipleOf
from vllm.v1.attention.backends.cpu_attn import CPUAttentionBackend
from vllm.v1.engine import core

from kvpoll.fuzzing.case import PAGE_TOKENS
from kvpoll.fuzzing.libraries import device
from kvpoll.fuzzing.virtual import private
from kvpoll.fuzzing.vllm import groups

GROUPS: Final = ("_TP", "_PP", "_WORLD", "_PCP", "_DCP", "_DP")
SPLITTING: Final = frozenset({"kernel_blocks", "larger_prefill_blocks"})
"""The options with which the attention kernel splits a block into pages."""

_with_cuda: Final[set[str]] = set()


def _nothing(*_: Any, **more: Any) -> None:
    pass


def _device_index() -> int:
    """As on one machine, a worker's device has the number of its rank."""
    return int(getattr(parallel_state._WORLD, "local_rank", 0))


def _copy_blocks(source: Any, target: Any, source_blocks: Any, target_blocks: Any) -> None:
    device.current_stream().synchronize()  # as a blocking copy between device and host does
    target[target_blocks] = source[source_blocks]


class Platform(CpuPlatform):
    """options: those of the running cluster."""

    options: ClassVar[frozenset[str]] = frozenset()
    set_device = staticmethod(_nothing)
    discover_numa_topology = staticmethod(list[Any])
    insert_blocks_to_device = swap_out_blocks_to_host = staticmethod(_copy_blocks)

    @classmethod
    def check_and_update_config(cls, vllm_config: Any) -> None:
        """Keeps asynchronous scheduling, and the prefix cache with MLA."""

    @classmethod
    def update_block_size_for_backend(cls, vllm_config: Any) -> None:
        """vLLM fits the pages of attention and Mamba together. With MLA its blocks would be longer
        than any prompt.
        """
        model, cache = vllm_config.model_config, vllm_config.cache_config
        if model.is_hybrid and model.use_mla:
            cache.mamba_page_size_padded = (
                cache.block_size * model.get_head_size() * model.dtype.itemsize
            )
        else:
            super().update_block_size_for_backend(vllm_config)

    @classmethod
    def get_attn_backend_cls(cls, *_: Any, **more: Any) -> str:
        return f"{__name__}.Backend"


class _PlatformOfNixl(Platform):
    """NixlConnector copies through a host buffer only if the cache is on another device."""

    @property
    def device_type(self) -> str:
        return "cuda" if "host_buffer" in self.options else "cpu"


class Backend(CPUAttentionBackend):
    """Has the block sizes of a GPU's backend."""

    @staticmethod
    def get_supported_kernel_block_sizes(*_: Any, **more: Any) -> list[Any]:
        return [
            PAGE_TOKENS if SPLITTING.intersection(Platform.options) else MultipleOf(PAGE_TOKENS)
        ]


def install() -> None:
    """Call this before a connector is imported."""
    current_platform.__class__ = Platform
    torch.set_num_threads(1)
    vars(torch.accelerator).update(current_device_index=_device_index, set_device_index=_nothing)
    device.install()
    # torch keeps this mode by native thread, which all ranks share
    for name in ("__enter__", "__exit__"):
        setattr(torch.inference_mode, name, _nothing)
    vars(torch.distributed)["all_gather_object"] = groups.all_gather_object
    vars(parallel_state)["in_the_same_node_as"] = lambda group, source_rank=0: (
        [True] * group.world_size
    )
    vars(core).update(freeze_gc_heap=_nothing, enable_envs_cache=_nothing)
    vars(vllm_config)["HAS_TRITON"] = True  # or it refuses the model runner that GPUs use
    # slow, for each HTTP client
    vars(ssl)["create_default_context"] = functools.cache(ssl.create_default_context)
    envs.disable_envs_cache()
    # The calling process may have read this setting before the fuzzer set its variable.
    mamba_utils.get_conv_state_layout.cache_clear()
    for name in GROUPS:
        private.variable(parallel_state, name)
    private.variable(kv_transfer_state, "_KV_CONNECTOR_AGENT")
    private.variable(forward_context, "_forward_context")
    private.variable(vllm_config, "_current_vllm_config")


def show_cuda(packages: tuple[str, ...]) -> None:
    """Make these packages find a GPU. vLLM and torch must not, or they would use it."""
    _with_cuda.update(packages)

    def is_available() -> bool:
        return sys._getframe(1).f_globals.get("__name__", "").partition(".")[0] in _with_cuda

    vars(torch.cuda).update(
        is_available=is_available, current_device=_device_index, set_device=_nothing
    )


def adopt(connector: type) -> None:
    """Give each process its own copy of the global variables of a connector's package."""
    package = sys.modules[connector.__module__].__package__ or connector.__module__
    for name, module in list(sys.modules.items()):
        if f"{name}.".startswith(f"{package}."):
            private.module(module)
        if name.startswith("vllm.") and ".nixl." in name and "current_platform" in vars(module):
            vars(module)["current_platform"] = _PlatformOfNixl()
