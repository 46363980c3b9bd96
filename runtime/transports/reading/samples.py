"""Samples of offered pages. Prefill sends them, and decode reads the same bytes through the path
that it must check.

Each region can be a mapping of its own, and has no byte that kvpoll may change. So the value that
is read back is KV from a random page of the offer, and not a number of kvpoll's.
"""

from __future__ import annotations

import random
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from kvpoll.runtime.transports.agents.agent_peer import SCRATCH_BYTES
from kvpoll.runtime.transports.gpu.cuda_device import CudaDevice, peek
from kvpoll.runtime.transports.interface import Region
from kvpoll.runtime.transports.plans.compact import Grid
from kvpoll.runtime.transports.plans.ranges import Space

# Engines seed the shared generator, and drawing from it would change their results.
_random = random.SystemRandom()


class Samples(NamedTuple):
    """Offsets and lengths in prefill's memory, and the bytes there, end to end."""

    offsets: list[int]
    lengths: list[int]
    content: bytes

    def check(self, space: Space, regions: set[int]) -> None:
        """Raise ValueError unless there is one short sample in each of these regions."""
        offsets, lengths = np.array([self.offsets, self.lengths], np.int64)
        sampled = space.regions_of("source", offsets, lengths).tolist()
        if sorted(sampled) != sorted(regions) or lengths.max() > SCRATCH_BYTES:
            raise ValueError("the samples do not fit the offer")


def take(
    grids: Sequence[Grid], space: Space, regions: tuple[Region, ...], device: CudaDevice | None
) -> Samples:
    """Take one sample from each region that these grids read."""
    candidates = _candidates(grids)
    _random.shuffle(candidates)
    starts, sizes = np.array(candidates).T
    indices = space.regions_of("source", starts, sizes).tolist()
    one_per_region = dict(zip(indices, candidates, strict=True))

    offsets = []
    pieces = []
    for index, (offset, nbytes) in one_per_region.items():
        region = regions[index]
        address = region.address + offset - int(space.starts[index])
        offsets.append(offset)
        pieces.append(region._replace(address=address, nbytes=min(nbytes, SCRATCH_BYTES)))
    lengths = [piece.nbytes for piece in pieces]
    return Samples(offsets=offsets, lengths=lengths, content=peek(pieces, device))


def _candidates(grids: Sequence[Grid]) -> list[tuple[int, int]]:
    """Return offset and length of a range of a random page in each plane."""
    ranges = []
    for grid in grids:
        planes, pages, stride, slices = grid.source
        for plane in planes:
            page = pages[_random.randrange(len(pages))]
            ranges.append((int(plane + page * stride + slices[0]), grid.nbytes))
    return ranges
