"""GPU memory from the allocator that the engine takes its KV cache from.

NVLink and RDMA cannot reach every kind.
"""

from __future__ import annotations

import math
import os
from importlib import import_module
from importlib.util import find_spec
from typing import Any, Final

from kvpoll.engines import library_settings
from kvpoll.spec.source import BadInput

KINDS: Final = ("torch", "mooncake-nvlink", "mooncake-barex", "vllm-cumem", "vllm-extensible")
SGLANG_POOLS: Final = {
    "true": "mooncake-nvlink",
    "NVLINK": "mooncake-nvlink",
    "BAREX": "mooncake-barex",
}


def default_kind(engine: str, transport: str) -> str:
    """The kind that the installed engine chooses without further flags.

    The GPU must be selected.
    """
    if engine == "sglang":
        # SGLang 1.0.2 prefers the shorter name.
        former = os.environ.get("SGLANG_MOONCAKE_CUSTOM_MEM_POOL", "")
        pool = os.environ.get("SGLANG_CUSTOM_MEM_POOL", former)
        return SGLANG_POOLS.get(pool) or SGLANG_POOLS.get(pool.lower(), "torch")
    if not find_spec("vllm") or not find_spec("vllm.utils.vmm_driver"):
        return "torch"
    driver = import_module("vllm.utils.vmm_driver")
    if not hasattr(driver, "imex_channel_available"):
        raise BadInput("this vLLM's choice of an allocator is not known; name it with --memory")
    handles = _handle_types(transport)
    if handles and not driver.imex_channel_available():
        return "torch"
    return "torch" if driver.vmm_unavailable_reason(handles) else "vllm-extensible"


def allocate(
    torch: Any, kind: str, transport: str, device: str, shape: tuple[int, ...]
) -> tuple[list[Any], object]:
    """A tensor of bytes for each plane, and what must live as long as they do.

    shape: begins with the planes.

    Each is an allocation of its own, except in vLLM's extensible cache. Raises BadInput if the
    allocator is missing.
    """
    nbytes = math.prod(shape)
    try:
        if kind == "vllm-extensible":
            library_settings.for_extensible_cache(transport)
            make = import_module("vllm.utils.extensible_tensor").ExtensibleTensor
            owner = make(nbytes, device=device, export_handle_types=_handle_types(transport))
            owner.resize_per_segment_(nbytes)
            return list(owner.full_view().view(shape)), owner
        if kind == "vllm-cumem":
            owner = import_module("vllm.device_allocator.cumem").CuMemAllocator.get_instance()
            scope = owner.use_memory_pool(tag="kv_cache")
        elif kind != "torch":
            pools = import_module("mooncake.allocator")
            pool = pools.NVLinkAllocator if kind == "mooncake-nvlink" else pools.BarexAllocator
            owner = torch.cuda.MemPool(pool.get_allocator(device).allocator())
            scope = torch.cuda.use_mem_pool(owner)
        else:
            owner = None
            scope = torch.cuda.device(device)
    except ImportError as error:
        raise BadInput(
            f"{kind} memory: {error}; run this in the server's environment, or change --memory"
        ) from None
    with scope:
        planes = [torch.empty(shape[1:], dtype=torch.uint8, device=device) for _ in range(shape[0])]
        return planes, owner


def _handle_types(transport: str) -> int:
    """What the vLLM adapter asks for: only NIXL exports fabric handles."""
    if transport != "nixl":
        return 0
    return int(import_module("vllm.utils.vmm_driver").MEM_HANDLE_TYPE_FABRIC)
