"""The memory behind a Layout: newly allocated, a given region, or an engine's own tensors in place.

Host memory needs only numpy; torch is imported for tensors and CUDA memory. The pool gives access
to the memory, but does not track which pages are free, reserved or quarantined.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final, TypeAlias

import numpy as np
from numpy.typing import NDArray

from kvpoll.runtime.pools.adoption import Axes, planes_in
from kvpoll.runtime.pools.axes import partial_pages, run_of
from kvpoll.runtime.pools.layout import Layout, Plane
from kvpoll.runtime.pools.side_stream import SideStream
from kvpoll.runtime.transports.gpu.scatter import scatter_as_rows
from kvpoll.runtime.transports.interface import Region
from kvpoll.runtime.transports.shm.memory import allocate, as_array
from kvpoll.spec.source import BadInput

if TYPE_CHECKING:
    import torch

Bytes = NDArray[np.uint8]
LayerTensors: TypeAlias = "torch.Tensor | Sequence[torch.Tensor]"
Tensors: TypeAlias = """(
    Mapping[tuple[int, str], torch.Tensor] | Mapping[Plane, torch.Tensor]
    | Mapping[int, LayerTensors] | Sequence[LayerTensors] | torch.Tensor
)"""
_log = logging.getLogger("kvpoll.runtime")

ALIGNMENT: Final = 64
"""Alignment of a pool in bytes. It suits every dtype, cache lines, and a kernel's vector loads."""


class KVPool:
    """All KV pages and aux rows of one rank. Create it with ``on_host``, ``on_cuda`` or ``adopt``.

    * layout: the layout, with the real offsets.
    * kind: "host" or "cuda".
    * gpu: the index of its CUDA device, or None.

    A *plane* is one tensor of the pool, such as the keys of one layer. Methods name it by a layer
    and a part ("k", "v", "kv" or "latent"), and count pages from 0 within that layer's group. They
    raise BadInput for a plane or page that does not exist. The pool has no lock.
    """

    def __init__(self, layout: Layout, regions: Sequence[Region]) -> None:
        self.layout = layout
        self.kind = regions[0].kind
        self.gpu: int | None = regions[0].keep.device.index if self.kind == "cuda" else None
        self._regions = tuple(regions)
        self._side = SideStream(regions[0].keep)
        self._region_bytes = [bytes_of(region) for region in regions]
        self._starts = np.cumsum([0, *(region.nbytes for region in regions)])
        self._groups = [group for _, group in layout.groups]
        self._planes = {
            plane: self._table(start, group.pages, group.page_stride, group.page_bytes)
            for group in self._groups
            for plane, start in zip(group.planes, group.starts, strict=True)
        }
        first_row = layout.row_offset(0) if layout.rows else 0
        rows = self._table(first_row, layout.rows, layout.row_bytes, layout.row_bytes).reshape(-1)
        # For the few bytes of a row, a memoryview is much faster than numpy.
        self._rows = rows.data if isinstance(rows, np.ndarray) else rows

    def _table(self, start: int, count: int, stride: int, nbytes: int) -> Any:
        """View pages or rows as uint8 [count, nbytes]: a numpy array, or a tensor on CUDA."""
        index = int(np.searchsorted(self._starts, start, side="right")) - 1
        region = self._regions[index]
        block = self._region_bytes[index]
        offset = start - int(self._starts[index])
        if count and offset + (count - 1) * stride + nbytes > region.nbytes:
            raise BadInput(
                f"KV pool: {count} pages or rows from offset {start} on reach beyond their region"
            )
        if region.kind == "cuda":
            return block.as_strided((count, nbytes), (stride, 1), block.storage_offset() + offset)
        return np.lib.stride_tricks.as_strided(block[offset:], (count, nbytes), (stride, 1))

    @classmethod
    def on_host(cls, layout: Layout, region: Region | None = None) -> KVPool:
        """A pool in host memory: in this region, from its first byte, or in fresh zeroed memory.

        Raises BadInput when the region is not host memory, too small, or not aligned to 64 bytes.
        """
        if region is None:
            region = zeros(layout.total_bytes)
        if region.kind != "host":
            raise BadInput(
                f"KV pool: a {region.kind} region cannot be a pool in host memory; use adopt"
            )
        if region.nbytes < layout.total_bytes:
            raise BadInput(
                f"KV pool: {region.nbytes} bytes are too few for the layout, which takes "
                f"{layout.total_bytes}; give more memory, or fewer than {layout.pages} pages"
            )
        if region.address % ALIGNMENT:
            raise BadInput(
                f"KV pool: address {region.address:#x} is not aligned to {ALIGNMENT} bytes"
            )
        return cls(layout, (region,))

    @classmethod
    def on_cuda(cls, layout: Layout, device: int = 0) -> KVPool:
        """Allocate a zeroed pool on a CUDA device. Raises BadInput if there is no such device."""
        torch = _torch()
        if not 0 <= device < torch.cuda.device_count():
            raise BadInput(
                f"KV pool: torch {torch.__version__} sees no CUDA device {device}; use host memory"
            )
        tensors: dict[tuple[int, str], Any] = {}
        for _, group in layout.groups:
            shape = (len(group.planes), group.pages, *group.page_shape)
            planes = torch.zeros(shape, dtype=getattr(torch, group.dtype), device=f"cuda:{device}")
            tensors.update(zip(group.planes, planes, strict=True))
        pool = cls.adopt(layout, tensors)
        pool._finish_copies()
        return pool

    @classmethod
    def adopt(
        cls,
        layout: Layout,
        tensors: Tensors,
        within: Sequence[Region] = (),
        *,
        axes: Axes | None = None,
    ) -> KVPool:
        """Wrap an engine's own tensors without copying. Pass the pool's ``layout`` to ``Settings``:
        it has their offsets and their ``order``.

        * tensors: for all groups, in one of these forms. A list with an entry for each of the
          layout's layers, or a dictionary by layer id; an entry is a tensor or a pair (keys,
          values). A dictionary by (layer, part), where the part is "k" or "v", "kv" or "latent",
          according to the layout's ``kind``. Or one tensor for all layers.
        * axes: the names of the tensors' axes, such as "pages tokens heads dim". For groups that
          differ, a dictionary by group name. Sizes, strides and dtype are checked against the
          layout.
        * within: the memory that holds the tensors; by default their own storages. With ``shm``,
          prefill can map only memory from ``transports.shm.allocate``, and writes to other memory
          over ``tcp``. Create the tensors as views of ``transports.shm.as_tensor(region)``, and
          pass ``[region]``.

        | Axis | Counts |
        |---|---|
        | ``pages`` | Pages, at any distance. There may be more than the layout has. |
        | ``tokens`` | The tokens of a page. Without ``pages``, the tokens of consecutive pages. |
        | ``heads`` | This rank's KV heads. Optional if there is one. |
        | ``dim`` | The elements of one head of one token |
        | ``kv`` | Keys, then values |
        | ``layers`` | The layout's layers |
        | ``batch`` | The sequences of a cache without pages. Page numbers run through all. |

        A page's tokens, heads and dim must be contiguous in memory, with dim innermost. The axes
        themselves may be in any order, as in a transposed view.

        Without ``axes``, a tensor is either contiguous and of exactly the plane's size, or [pages,
        ...] with contiguous pages. If its shape contradicts the layout, the transfers that would
        misread it fail: one to another TP size or axis order, or one of a page that holds only a
        part of its tokens. Axes of equal size cannot be told apart.

        The aux rows get separate host memory. Raises BadInput, which names the first tensor that
        does not fit and the arguments that would.
        """
        _torch()
        layout = layout.with_payload_room()
        found = planes_in(layout, tensors, axes)
        planes = [tensor for _, own in found for tensor in own]
        devices = {str(tensor.device) for tensor in planes}
        if len(devices) > 1:
            raise BadInput(
                f"KV pool: tensors on {' and '.join(sorted(devices))}; all must be on one device"
            )
        regions = [*(within or _storages(planes))]
        placed = [
            replace(group, offsets=tuple(_offset(tensor.data_ptr(), regions) for tensor in own))
            for group, own in found
        ]
        for group in placed:
            # This is no error, since an engine that always transfers whole runs gets right bytes.
            if run_of(group.geometry) > 1:
                _log.warning("KV pool: %s", partial_pages(group.geometry))
        rows_at = sum(region.nbytes for region in regions)
        if layout.rows:
            regions.append(allocate(layout.aux_bytes))
        return cls(replace(placed[0], more=tuple(placed[1:]), rows_at=rows_at), regions)

    def regions(self) -> tuple[Region, ...]:
        """Return the memory, for ``Transport.register``. End to end it has the layout's offsets."""
        return self._regions

    def all_on_device(self) -> KVPool:
        """Return this pool with its aux rows on the GPU, for a transport without host memory."""
        *pages, rows = self._regions
        if self.kind == "host" or rows.kind == "cuda":
            return self
        moved = _torch().zeros(rows.nbytes, dtype=_torch().uint8, device=pages[0].keep.device)
        self._finish_copies()
        return KVPool(self.layout, [*pages, Region(moved.data_ptr(), rows.nbytes, "cuda", moved)])

    def get(self, layer: int, part: str, page: int) -> Bytes:
        """The bytes of one page of one plane, uint8 [page_bytes]: a view on the host, a copy from
        CUDA.
        """
        return to_host(self._page(layer, part, page))

    def put(self, layer: int, part: str, page: int, data: Bytes) -> None:
        """Overwrite one page of one plane."""
        self._page(layer, part, page)[:] = self._from_host(data)

    def page_view(self, layer: int, part: str, page: int) -> Bytes:
        """A writable view of one page of one plane, uint8 [page_bytes]. Raises BadInput on CUDA."""
        if self.kind != "host":
            raise BadInput("KV pool: page_view needs host memory; use get and put")
        return self.get(layer, part, page)

    def clear_page(self, page: int) -> None:
        """Zero one page in every plane of the first group."""
        for plane in self.layout.planes:
            self._page(*plane, page)[:] = 0
        self._finish_copies()

    def copy(self, other: KVPool, pages: Sequence[int]) -> None:
        """Overwrite these pages, numbered through all groups, with those of another pool of this
        layout. The bytes pass through the host, on the caller's stream.
        """
        numbers = np.asarray(pages, np.int64)
        for first, group in self.layout.groups:
            in_group = numbers[(numbers >= first) & (numbers < first + group.pages)] - first
            if len(in_group) == 0:
                continue
            for plane in group.planes:
                table = self._planes[plane]
                values = self._from_host(to_host(other._planes[plane][in_group]))
                if self.kind == "host":
                    table[in_group] = values
                elif _torch().are_deterministic_algorithms_enabled():
                    # An indexed assignment would rewrite the pages of other requests too.
                    scatter_as_rows(table, pages=in_group, values=values.to(table.device))
                else:
                    table[in_group] = values.to(table.device)
        self._finish_copies()

    def beside_model(self) -> AbstractContextManager[None]:
        """Run a ``with`` block's GPU work on the pool's own stream, and wait only for that."""
        return self._side.until_done()

    def _finish_copies(self) -> None:
        """Wait for this thread's GPU copies, since engine and transport read on other streams."""
        # An emulated GPU has the kind "cuda", but keeps a CPU tensor.
        if self.kind == "cuda" and self._regions[0].keep.is_cuda:
            _torch().cuda.current_stream(self._regions[0].keep.device).synchronize()

    def get_row(self, row: int) -> bytes:
        """The bytes of an aux row, copied."""
        return self._read(self._row(row))

    def _read(self, data: Any) -> bytes:
        if isinstance(self._rows, memoryview):
            return bytes(data)
        with self._side.until_done():
            return bytes(to_host(data))

    def put_row(self, row: int, data: bytes) -> None:
        """Overwrite an aux row; what ``data`` leaves of it becomes zero. Raises BadInput when data
        is longer.
        """
        if len(data) > self.layout.row_bytes:
            raise BadInput(
                f"KV pool: {len(data)} bytes do not fit into an aux row of {self.layout.row_bytes}"
            )
        padded = data.ljust(self.layout.row_bytes, b"\0")
        if isinstance(self._rows, memoryview):
            self._row(row)[:] = padded
        else:
            with self._side.until_done():
                self._row(row)[:] = self._from_host(np.frombuffer(padded, dtype=np.uint8))

    def row_view(self, row: int) -> Bytes:
        """A writable view of one aux row, uint8 [row_bytes]. Raises BadInput on CUDA."""
        if self.kind != "host":
            raise BadInput("KV pool: row_view needs host memory; use get_row and put_row")
        return np.frombuffer(self._row(row), np.uint8)

    def tensors(self) -> dict[Plane, torch.Tensor]:
        """Every plane as a torch tensor [pages, *layout.page_shape] of the layout's dtype, sharing
        the memory.

        Raises BadInput where torch is not installed.
        """
        torch = _torch()
        found = {}
        for group in self._groups:
            for plane in group.planes:
                table = self._planes[plane]
                if self.kind == "host":
                    table = torch.from_numpy(table)
                elements = table.view(getattr(torch, group.dtype))
                found[plane] = elements.unflatten(1, group.page_shape)
        return found

    def _page(self, layer: int, part: str, page: int) -> Any:
        table = self._planes.get(Plane(layer, part))
        if table is None:
            raise BadInput(f"KV pool: no plane {part!r} of layer {layer}")
        if not 0 <= page < len(table):
            raise BadInput(f"KV pool: page {page} is outside the pool of {len(table)} pages")
        return table[page]

    def _row(self, row: int) -> Any:
        self.layout.row_offset(row)  # This raises BadInput if there is no such row.
        return self._rows[row * self.layout.row_bytes : (row + 1) * self.layout.row_bytes]

    def _from_host(self, data: Bytes) -> Any:
        """Convert bytes to the array type of this pool."""
        return data if self.kind == "host" else _torch().from_numpy(np.array(data))


def _torch() -> Any:
    try:
        import torch
    except ImportError as error:
        raise BadInput(
            f"KV pool: tensors need torch, which cannot be imported ({error}); pip install torch"
        ) from None
    return torch


def zeros(nbytes: int) -> Region:
    """Allocate zeroed host memory. Raises BadInput if there is not enough."""
    try:
        block = np.zeros(nbytes + ALIGNMENT, dtype=np.uint8)
    except MemoryError:
        raise BadInput(
            f"KV pool: this machine has no room for {nbytes} bytes; give fewer pages"
        ) from None
    padding = -block.ctypes.data % ALIGNMENT
    return Region(block.ctypes.data + padding, nbytes, kind="host", keep=block)


def bytes_of(region: Region) -> Any:
    """The region as bytes, an array or a tensor that keeps alive whatever owns the memory."""
    if region.kind == "host":
        return as_array(region)
    torch = _torch()
    storage = region.keep.untyped_storage()
    # A view that is made in inference mode could not be written by threads outside that mode.
    with torch.inference_mode(False):
        whole = torch.empty(0, dtype=torch.uint8, device=region.keep.device)
        return whole.set_(storage, region.address - storage.data_ptr(), (region.nbytes,))


def _storages(tensors: list[torch.Tensor]) -> list[Region]:
    """The memory of these tensors, each storage once."""
    found = {}
    for tensor in tensors:
        kind: Any = tensor.device.type.replace("cpu", "host")
        if kind not in ("host", "cuda"):
            raise BadInput(f"KV pool: tensors on {tensor.device}; a pool is on cpu or cuda")
        storage = tensor.untyped_storage()
        found[storage.data_ptr()] = Region(storage.data_ptr(), storage.nbytes(), kind, tensor)
    return list(found.values())


def _offset(address: int, regions: list[Region]) -> int:
    """Where an address lies in the regions, laid end to end. Raises BadInput when it is in none."""
    region_start = 0
    for region in regions:
        if region.address <= address < region.address + region.nbytes:
            return region_start + address - region.address
        region_start += region.nbytes
    raise BadInput("KV pool: a tensor lies in none of the regions that were given")


def to_host(data: Any) -> Bytes:
    """Bytes of a pool as an array: the same memory, or from CUDA a copy."""
    host: Bytes = data if isinstance(data, np.ndarray) else data.cpu().numpy()
    return host
