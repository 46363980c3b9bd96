"""The KV memory of a test process, on the host or a GPU.

It is filled and compared where it lies.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable
from typing import Any, Final

import numpy as np

from kvpoll.runtime import KVPool, Layout
from kvpoll.runtime.pools.pool import bytes_of
from kvpoll.runtime.transports.gpu.cuda_device import torch_with_cuda
from kvpoll.spec.source import BadInput

PLANES: Final = 16
PAGE_BYTES: Final = 64 << 10
"""In one plane, so that a page is 1 MiB over all planes."""

MARK_STRIDE: Final = 4 << 10
"""One byte in this many is a *mark*.

Clearing or counting the marks is much faster than a transfer.
"""

SHIFTS: Final = 4093
"""Each plane of each request holds the same random bytes, shifted by one of this many distances."""


class Pages:
    """A pool, and the scattered pages in it that every request uses. No byte of a request is zero.

    * device: "cpu" or "cuda:N". Raises BadInput if there is no such GPU.
    * count: the number of pages in a request.
    * seed: chooses those pages and their order.
    * allocate: takes torch and a shape, and returns the planes on the selected GPU.
    * addresses: where each plane begins.
    """

    def __init__(
        self, device: str, count: int, seed: int, allocate: Callable[[Any, Any], list[Any]]
    ) -> None:
        # The spare pages show whether a write has strayed.
        pool_pages = count + count // 4 + 1
        shape = (PLANES, pool_pages, PAGE_BYTES)
        layers = tuple(range(PLANES // 2))
        layout = Layout(
            layers, pool_pages, 64, heads=8, head_dim=128, dtype="uint8", rows=4, weights="doctor"
        )
        order = np.random.default_rng(seed).permutation(layout.pages)
        # A hash gives the same bytes on both hosts, whatever their versions of numpy.
        noise = hashlib.shake_128().digest(count * PAGE_BYTES + SHIFTS)
        random = np.frombuffer(noise, np.uint8).clip(1)
        self.numbers: list[int] = order[:count].tolist()
        arrays: list[Any] = [order[:count], order[count:], random]
        self._torch = None if device == "cpu" else torch_with_cuda(device)
        if self._torch is None:
            self.pool = KVPool.on_host(layout)
            self._planes = list(bytes_of(self.pool.regions()[0])[: np.prod(shape)].reshape(shape))
            self.addresses: list[int] = [plane.ctypes.data for plane in self._planes]
        else:
            self._select(self._torch, device)
            self._planes = allocate(self._torch, shape)
            self.addresses = [plane.data_ptr() for plane in self._planes]
            self.pool = KVPool.adopt(layout, dict(zip(layout.planes, self._planes, strict=True)))
            arrays = [self._torch.from_numpy(array).to(device) for array in arrays]
        self._used, self._others, self._random = arrays
        self._marks = [plane[:, MARK_STRIDE - 1 :: MARK_STRIDE] for plane in self._planes]
        self.clear()

    def _select(self, torch: Any, device: str) -> None:
        index = torch.device(device).index
        if index >= torch.cuda.device_count():
            raise BadInput(
                f"torch sees {torch.cuda.device_count()} GPUs, so there is no {device}; "
                "change --devices"
            )
        torch.cuda.set_device(index)

    def free_bytes(self) -> int | None:
        """The GPU's free memory, with what torch has reserved in this process; None on the host."""
        if self._torch is None:
            return None
        cuda = self._torch.cuda
        return int(cuda.mem_get_info()[0] + cuda.memory_reserved())

    def fill(self, room: int) -> None:
        """Write the bytes of a request."""
        for number, plane in enumerate(self._planes):
            plane[self._used] = self._expected(room, number)
        self._synchronize()

    def wrong_bytes(self, room: int) -> int:
        """How many bytes differ from those of a request, or from zero outside its pages."""
        return sum(
            self._nonzero(plane[self._used] != self._expected(room, number))
            + self._nonzero(plane[self._others])
            for number, plane in enumerate(self._planes)
        )

    def clear(self) -> None:
        """Zero the pool."""
        self._zero(self._planes)

    def clear_marks(self) -> None:
        """Zero the marks, as the next user of the pages would overwrite them."""
        self._zero(self._marks)

    def _zero(self, arrays: list[Any]) -> None:
        for array in arrays:
            array[:] = 0
        self._synchronize()

    def written_bytes(self) -> int:
        """About how many bytes were written since the marks were zero."""
        return self._nonzero((self._torch or np).stack(self._marks)) * MARK_STRIDE

    def _expected(self, room: int, plane: int) -> Any:
        shift = (room * PLANES + plane) % SHIFTS
        return self._random[shift : shift - SHIFTS].reshape(-1, PAGE_BYTES)

    def _nonzero(self, array: Any) -> int:
        if self._torch is None:
            return int(np.count_nonzero(array))
        return int((array != 0).sum()) if array.any() else 0  # A sum takes eight times the memory.

    def _synchronize(self) -> None:
        if self._torch is not None:
            self._torch.cuda.current_stream().synchronize()
