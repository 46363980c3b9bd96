"""Runs SGLang's HiCache on the stand-in device. Only its copy kernels and its pinned memory are
replaced.

The tags travel through SGLang's own host pools, so a wrong host slot shows in the pass that reads
it back.
"""

from __future__ import annotations

import contextlib
import functools
from typing import Any

from kvpoll.fuzzing.libraries.device import current_stream
from kvpoll.fuzzing.sglang import host
from kvpoll.fuzzing.virtual import private

# isort: split
import torch


class Kernels:
    """Those of ``--hicache-io-backend direct``, with their names and parameters.

    A layer is indexed by token. A page-first ("pf") host buffer has the axes page, layer and token.
    lag: this process's copies run as late as their events allow, like its forward passes.
    """

    lag = False

    def transfer_kv_direct(
        self, src_layers: Any, dst_layers: Any, src_indices: Any, dst_indices: Any, page_size: int
    ) -> None:
        for source, target in zip(src_layers, dst_layers, strict=True):
            self._copy(source, src_indices.clone(), target, dst_indices.clone())

    def transfer_kv_per_layer_direct_pf_lf(
        self,
        src_ptrs: Any,
        dst_ptrs: Any,
        src_indices: Any,
        dst_indices: Any,
        layer_id: int,
        page_size: int,
    ) -> None:
        for source, target in zip(src_ptrs, dst_ptrs, strict=True):
            self._copy(
                source, _paged(src_indices, layer_id, page_size), target, dst_indices.clone()
            )

    def transfer_kv_all_layer_direct_lf_pf(
        self, src_ptrs: Any, dst_ptrs: Any, src_indices: Any, dst_indices: Any, page_size: int
    ) -> None:
        """The sources are the keys of all layers, and then their values."""
        for number, source in enumerate(src_ptrs):
            part, layer = divmod(number, len(src_ptrs) // len(dst_ptrs))
            self._copy(
                source, src_indices.clone(), dst_ptrs[part], _paged(dst_indices, layer, page_size)
            )

    def _copy(self, source: Any, read: Any, target: Any, written: Any) -> None:
        def copy() -> None:
            target[written] = source[read]

        current_stream().launch(copy, self.lag)


def _paged(tokens: Any, layer: int, page_size: int) -> tuple[Any, int, Any]:
    return tokens // page_size, layer, tokens % page_size


def _allocate(dims: Any, dtype: Any, *_: Any, **more: Any) -> Any:
    """SGLang would map shared memory, which the forks of all cases would write to."""
    return torch.zeros(dims, dtype=dtype)


@functools.cache
def load_native_hash() -> None:
    """Load the extension that hashes pages for a storage tier. SGLang may have to compile it."""
    if load := host.find("mem_cache.cpp_utils.native_hash:_load_native_hash_module"):
        # If the build fails, the engine that needs it reports why.
        with contextlib.suppress(RuntimeError):
            load()


def install() -> None:
    """Call this before a scheduler starts."""
    private.variable(Kernels, "lag")
    kernels = {
        name: getattr(Kernels(), name) for name in vars(Kernels) if name.startswith("transfer")
    }
    pools = (f"mem_cache.pool_host.{name}" for name in ("base", "common", "mha", "mla", "mamba"))
    for members in map(vars, host.modules("mem_cache.memory_pool_host", *pools)):
        members.update(kernels, HICACHE_HOST_MEMORY_RESERVE_BYTES=0)
        members.get("ALLOC_MEMORY_FUNCS", {})["cpu"] = _allocate
