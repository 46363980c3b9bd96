"""Moves a grid on a GPU with one launch of the kernel in ``kernel_source.py``.

It gathers, scatters and copies from page to page alike, because a buffer is one more lattice. The
kernel takes bare addresses, and a wrong one would end the engine's CUDA context. So each launch is
checked against the regions, whoever has checked its plan before.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Sequence
from functools import lru_cache
from typing import TYPE_CHECKING, Final

import numpy as np

from kvpoll.runtime.transports.gpu.cuda_device import CudaDevice, Mapped, space_of, uploaded
from kvpoll.runtime.transports.gpu.strided import StridedCopies
from kvpoll.runtime.transports.interface import TransportError, one_line
from kvpoll.runtime.transports.plans.compact import Grid, Lattice
from kvpoll.runtime.transports.plans.plan import checked
from kvpoll.runtime.transports.plans.ranges import BadRange, Integers, Space

if TYPE_CHECKING:
    from torch import Tensor

WORD_BYTES: Final = (1, 2, 4, 8, 16)
"""The kernel is compiled for each of these. A launch takes the widest that its grid allows."""

BLOCK_WORDS: Final = 1024
WARPS: Final = 8

BLOCKS: Final = 32
BLOCKS_MAX: Final = 1024
"""The most blocks of a launch, by default and by the option. The other SMs stay with the model."""

BYTES_PER_BLOCK: Final = 16 << 20
LAUNCH_BYTES_MAX: Final = 1 << 30
"""Limits of a launch, for which a revocation waits. The kernel counts its words in an int32."""

_log = logging.getLogger("kvpoll.runtime")


def kernel_blocks(option: object) -> int:
    """Return the blocks that the option ``copy_kernel`` allows, or 0. Raises TransportError."""
    if isinstance(option, bool):
        return BLOCKS if option else 0
    if not (isinstance(option, int) and 0 < option <= BLOCKS_MAX):
        raise TransportError(
            f"the option copy_kernel is {option!r}; "
            f"give true, false, or the most blocks of a launch (1 to {BLOCKS_MAX})"
        )
    return option


def gpu_copies(
    device: CudaDevice, regions: Sequence[Mapped], blocks: int
) -> KernelCopies | StridedCopies:
    """Return the kernel if it is asked for and passes its check, and otherwise strided copies."""
    if blocks:
        try:
            return KernelCopies(device, regions, blocks)
        except Exception as error:  # Triton, its C compiler and the driver share no class.
            text = "the copy kernel is not used, and strided copies take its place: %s"
            _log.warning(text, one_line(error))
    return StridedCopies(device, regions)


class KernelCopies:
    """Copies to and from the regions of one GPU. Any thread may use it.

    The constructor compiles the kernel and checks it, and raises if that fails.

    launch_bytes: the most that one launch moves.
    """

    name = "kernel"

    def __init__(self, device: CudaDevice, regions: Sequence[Mapped], blocks: int) -> None:
        from kvpoll.runtime.transports.gpu.kernel_source import move_grid

        self._kernel = move_grid
        self._device = device
        self._blocks = blocks
        self.launch_bytes = min(blocks * BYTES_PER_BLOCK, LAUNCH_BYTES_MAX)
        self.space = space_of(regions)
        if device.torch.cuda.is_current_stream_capturing():
            raise TransportError("the endpoint is created during a graph capture")
        for word_bytes in WORD_BYTES:
            self._check(word_bytes)

    def launch(self, grid: Grid, buffer: Tensor, scatters: bool) -> None:
        """As ``StridedCopies.launch``. Raises BadRange."""
        in_buffer = _space_of_buffer(buffer.data_ptr(), buffer.numel())
        if scatters:
            self.copy(grid, source=in_buffer, target=self.space)
        else:
            self.copy(grid, source=self.space, target=in_buffer)

    def copy(self, grid: Grid, source: Space, target: Space) -> None:
        """Queue a grid on the current stream. Raises BadRange.

        source, target: memory that this GPU reaches.
        """
        checked([grid], source, target)
        for window in grid.windows(self.launch_bytes):
            table, word_bytes = _table(window, source, target)
            blocks = min(self._blocks, math.ceil(window.total / (word_bytes * BLOCK_WORDS)))
            self._kernel[(blocks,)](
                uploaded(table, self._device.device),
                WORD=word_bytes,
                BLOCK=BLOCK_WORDS,
                num_warps=WARPS,
            )

    def _check(self, word_bytes: int) -> None:
        """Move a grid of such words in scratch memory, and compare it. Raises TransportError."""
        # With an odd number of words, no wider word fits, and the last block is incomplete.
        nbytes = 101 * word_bytes
        planes = np.array([0, 20 * nbytes])
        grid = Grid(
            source=Lattice(planes, np.array([3, 0, 4]), 3 * nbytes, np.array([0, 2 * nbytes])),
            target=Lattice(planes, np.array([1, 5, 2]), 2 * nbytes, np.array([0, nbytes])),
            nbytes=nbytes,
        )
        halves = np.random.default_rng(word_bytes).integers(0, 256, (2, 40 * nbytes), np.uint8)
        with self._device.until_done():
            memory = [uploaded(half, self._device.device) for half in halves]
            self.copy(grid, *(_space_of_buffer(each.data_ptr(), each.numel()) for each in memory))
            found = memory[1].cpu().numpy()
        within = np.arange(nbytes)
        sources, targets = (side.starts()[:, None] + within for side in (grid.source, grid.target))
        wanted = halves[1].copy()
        wanted[targets] = halves[0][sources]
        if not np.array_equal(found, wanted):
            raise TransportError(f"it has copied wrong bytes, with words of {word_bytes}")


@lru_cache(64)
def _space_of_buffer(address: int, nbytes: int) -> Space:
    return Space([nbytes], [address], on_device=[0])


def _table(grid: Grid, source: Space, target: Space) -> tuple[Integers, int]:
    """Return the kernel's table for a checked grid, and its word size. Raises BadRange."""
    ours, theirs, nbytes = grid
    located = source.locate(ours.planes), target.locate(theirs.planes)
    if any(False in each.kinds for each in located):
        raise BadRange("a grid for the GPU has host memory")
    shape = [len(ours.planes), len(ours.pages), len(ours.slices), nbytes]
    table = np.concatenate(
        [
            shape,
            *(each.addresses for each in located),
            ours.pages * ours.stride,
            theirs.pages * theirs.stride,
            ours.slices,
            theirs.slices,
        ]
    )
    word_bytes = math.gcd(max(WORD_BYTES), int(np.bitwise_or.reduce(table[3:])))
    table[3] //= word_bytes
    return table, word_bytes
