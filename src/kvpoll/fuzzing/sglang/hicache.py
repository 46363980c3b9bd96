"""Runs SGLang's HiCache on the stand-in device.

Only its copy kernels and its pinned memory are replaced. The tags travel through SGLang's own host
pools, so a wrong host slot shows in the pass that reads it back.
"""

from __future__ import annotations

import contextlib
import functools
import hashlib
import os
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from types import ModuleType
from unittest import mock

from kvpoll.fuzzing.libraries.device import current_stream
from kvpoll.fuzzing.sglang import host
from kvpoll.fuzzing.virtual import private

# isort: split
import torch
from torch import Tensor

PagedIndex = tuple[Tensor, int, Tensor]
"""An index into a page-first ("pf") host buffer, whose axes are page, layer and token."""


class Kernels:
    """The kernels of ``--hicache-io-backend direct``, with their names and parameters.

    A layer-first ("lf") buffer is one layer, indexed by token.
    """

    lags = False
    """Whether this process's copies run as late as their events allow, like its forward passes."""

    def transfer_kv_direct(
        self,
        src_layers: Sequence[Tensor],
        dst_layers: Sequence[Tensor],
        src_indices: Tensor,
        dst_indices: Tensor,
        page_size: int,
    ) -> None:
        for source, target in zip(src_layers, dst_layers, strict=True):
            self._copy(source, src_indices.clone(), target, dst_indices.clone())

    def transfer_kv_per_layer_direct_pf_lf(
        self,
        src_ptrs: Sequence[Tensor],
        dst_ptrs: Sequence[Tensor],
        src_indices: Tensor,
        dst_indices: Tensor,
        layer_id: int,
        page_size: int,
    ) -> None:
        for source, target in zip(src_ptrs, dst_ptrs, strict=True):
            read = _paged(src_indices, layer_id, page_size)
            self._copy(source, read, target, dst_indices.clone())

    def transfer_kv_all_layer_direct_lf_pf(
        self,
        src_ptrs: Sequence[Tensor],
        dst_ptrs: Sequence[Tensor],
        src_indices: Tensor,
        dst_indices: Tensor,
        page_size: int,
    ) -> None:
        """The sources are the keys of all layers, and then their values."""
        for number, source in enumerate(src_ptrs):
            layers = len(src_ptrs) // len(dst_ptrs)
            part, layer = divmod(number, layers)
            written = _paged(dst_indices, layer, page_size)
            self._copy(source, src_indices.clone(), dst_ptrs[part], written)

    def _copy(
        self,
        source: Tensor,
        read: Tensor | PagedIndex,
        target: Tensor,
        written: Tensor | PagedIndex,
    ) -> None:
        def copy() -> None:
            target[written] = source[read]

        current_stream().launch(copy, self.lags)


def _paged(tokens: Tensor, layer: int, page_size: int) -> PagedIndex:
    return tokens // page_size, layer, tokens % page_size


def _allocate(dims: Sequence[int], dtype: torch.dtype, *_: object, **kwargs: object) -> Tensor:
    """SGLang would map shared memory, which the forks of all cases would write to."""
    return torch.zeros(dims, dtype=dtype)


@functools.cache
def load_native_hash() -> None:
    """Load the extension that hashes pages for a storage tier. SGLang may have to compile it."""
    if load := host.find("mem_cache.cpp_utils.native_hash:_load_native_hash_module"):
        # If the build fails, the engine that needs it reports why.
        with contextlib.suppress(RuntimeError, OSError), _built_once(sys.modules[load.__module__]):
            load()


@contextlib.contextmanager
def _built_once(module: ModuleType) -> Iterator[None]:
    """Let a module build its extension in a folder that is named after the C++ source.

    torch has one folder for all source trees, and compiles again whenever the path differs. Two
    trees that are compared would each do that at every start, and overwrite each other's library.
    """
    from torch.utils.cpp_extension import get_default_build_root

    own = Path(str(module.__file__))
    sources = {path.name: path.read_bytes() for path in sorted(own.parent.glob("*.[ch]*"))}
    digest = hashlib.sha256(repr(sources).encode()).hexdigest()[:16]
    root = os.environ.get("TORCH_EXTENSIONS_DIR") or get_default_build_root()
    folder = Path(root, f"kvpoll-{sys.implementation.cache_tag}-{digest}")
    folder.mkdir(parents=True, exist_ok=True)
    for name, text in sources.items():
        if not (folder / name).exists():
            partial = folder / f"{name}.{os.getpid()}"
            partial.write_bytes(text)
            partial.replace(folder / name)
    with (
        mock.patch.object(module, "__file__", str(folder / own.name)),
        mock.patch.dict(os.environ, TORCH_EXTENSIONS_DIR=str(folder)),
    ):
        yield


def install() -> None:
    """Replace the kernels and the allocator of the host pools, before a scheduler starts."""
    private.variable(Kernels, "lags")
    names = [name for name in vars(Kernels) if name.startswith("transfer")]
    kernels = {name: getattr(Kernels(), name) for name in names}
    pools = [f"mem_cache.pool_host.{name}" for name in ("base", "common", "mha", "mla", "mamba")]
    for module in host.modules("mem_cache.memory_pool_host", *pools):
        vars(module).update(kernels, HICACHE_HOST_MEMORY_RESERVE_BYTES=0)
        if "ALLOC_MEMORY_FUNCS" in vars(module):
            module.ALLOC_MEMORY_FUNCS["cpu"] = _allocate
