"""Fits vLLM to virtual processes, on a CPU that has none of the CPU platform's restrictions."""

from __future__ import annotations

import functools
import ssl
import sys
from typing import TYPE_CHECKING, ClassVar, Final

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

if TYPE_CHECKING:
    from vllm.config import VllmConfig

GROUPS: Final = ("_TP", "_PP", "_WORLD", "_PCP", "_DCP", "_DP")
"""The variables of ``parallel_state`` that hold a process's groups."""

SPLITTING: Final = frozenset({"kernel_blocks", "larger_prefill_blocks"})
"""The options with which the attention kernel splits a block into pages."""

_packages_with_cuda: Final[set[str]] = set()


def _no_op(*_: object, **kwargs: object) -> None:
    pass


def _device_index() -> int:
    """As on one machine, a worker's device has the number of its rank."""
    return int(getattr(parallel_state._WORLD, "local_rank", 0))


def _copy_blocks(
    source: torch.Tensor,
    target: torch.Tensor,
    source_blocks: torch.Tensor,
    target_blocks: torch.Tensor,
) -> None:
    device.current_stream().synchronize()  # As a blocking copy between device and host does.
    target[target_blocks] = source[source_blocks]


class Platform(CpuPlatform):
    """vLLM's platform. options: those of the running cluster."""

    options: ClassVar[frozenset[str]] = frozenset()
    set_device = staticmethod(_no_op)
    discover_numa_topology = staticmethod(list[object])
    insert_blocks_to_device = staticmethod(_copy_blocks)
    swap_out_blocks_to_host = staticmethod(_copy_blocks)

    @classmethod
    def check_and_update_config(cls, vllm_config: VllmConfig) -> None:
        """No-op: the CPU's would turn off asynchronous scheduling, and MLA's prefix cache."""

    @classmethod
    def update_block_size_for_backend(cls, vllm_config: VllmConfig) -> None:
        """Give attention and Mamba pages of one size, as vLLM does by growing the blocks.

        With MLA a block would grow beyond any prompt, so there the Mamba page is padded instead.
        """
        model = vllm_config.model_config
        cache = vllm_config.cache_config
        if model.is_hybrid and model.use_mla:
            token_bytes = model.get_head_size() * model.dtype.itemsize
            cache.mamba_page_size_padded = cache.block_size * token_bytes
        else:
            super().update_block_size_for_backend(vllm_config)

    @classmethod
    def get_attn_backend_cls(cls, *_: object, **kwargs: object) -> str:
        return f"{__name__}.Backend"


class _PlatformOfNixl(Platform):
    """NixlConnector copies through a host buffer only if the cache is on another device."""

    @property
    def device_type(self) -> str:
        return "cuda" if "host_buffer" in self.options else "cpu"


class Backend(CPUAttentionBackend):
    """The CPU's attention backend, with the block sizes of a GPU's."""

    @staticmethod
    def get_supported_kernel_block_sizes(*_: object, **kwargs: object) -> list[int | MultipleOf]:
        if SPLITTING.intersection(Platform.options):
            return [PAGE_TOKENS]
        return [MultipleOf(PAGE_TOKENS)]


def _in_the_same_node_as(group: groups.Group, source_rank: int = 0) -> list[bool]:
    return [True] * group.world_size


def install() -> None:
    """Adapt vLLM and torch, before a connector is imported."""
    current_platform.__class__ = Platform
    torch.set_num_threads(1)
    vars(torch.accelerator).update(current_device_index=_device_index, set_device_index=_no_op)
    device.install()
    # torch keeps this mode for each native thread, and all ranks share one.
    for name in ("__enter__", "__exit__"):
        setattr(torch.inference_mode, name, _no_op)
    vars(torch.distributed)["all_gather_object"] = groups.all_gather_object
    vars(parallel_state)["in_the_same_node_as"] = _in_the_same_node_as
    vars(core).update(freeze_gc_heap=_no_op, enable_envs_cache=_no_op)
    # Without Triton, vLLM refuses the model runner that GPUs use.
    vars(vllm_config)["HAS_TRITON"] = True
    # Each HTTP client would load the certificates again, which is slow.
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
    _packages_with_cuda.update(packages)

    def is_available() -> bool:
        calling_module = sys._getframe(1).f_globals.get("__name__", "")
        return calling_module.partition(".")[0] in _packages_with_cuda

    vars(torch.cuda).update(
        is_available=is_available, current_device=_device_index, set_device=_no_op
    )


def adopt(connector: type) -> None:
    """Give each process its own copy of the global variables of a connector's package.

    Also give vLLM's NIXL modules the platform with which they can use a host buffer.
    """
    package = sys.modules[connector.__module__].__package__ or connector.__module__
    for name, module in list(sys.modules.items()):
        if name == package or name.startswith(f"{package}."):
            private.module(module)
        is_of_nixl = name.startswith("vllm.") and ".nixl." in name
        if is_of_nixl and "current_platform" in vars(module):
            vars(module)["current_platform"] = _PlatformOfNixl()
