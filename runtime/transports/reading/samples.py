"""Samples of offered pages. Prefill sends them, and decode reads the same bytes through the path
that it must prove.

Each region can be a mapping of its own, and has no byte that kvpoll may change. So the value that
is read back is KV from a random page of the offer, and not a number of kvpoll's.
"""

from __future__ import annotations

import random
from typing import NamedTuple

import numpy as np

from kvpoll.runtime.transports.agents.agent_peer import SCRATCH_BYTES
from kvpoll.runtime.transports.gpu.cuda_device import CudaDevice, peek
from kvpoll.runtime.transports.interface import Region
from kvpoll.runtime.transports.plans.compact import CompactCopies
from kvpoll.runtime.transports.plans.ranges import Space

_random = random.SystemRandom()  # engines seed the shared generator


class Samples(NamedTuple):
    """Offsets and lengths in prefill's memory, and the bytes there, end to end."""

    offsets: list[int]
    lengths: list[int]
    content: bytes

    def check(self, space: Space, regions: set[int]) -> None:
        """Raises ValueError unless there is one short sample in each of these regions."""
        offsets, lengths = np.array([self.offsets, self.lengths], np.int64)
        if (
            sorted(space.regions_of("source", offsets, lengths).tolist()) != sorted(regions)
            or lengths.max() > SCRATCH_BYTES
        ):
            raise ValueError("the samples do not fit the offer")


def take(
    copies: CompactCopies, space: Space, regions: tuple[Region, ...], device: CudaDevice | None
) -> Samples:
    """One sample from each region that these copies read."""
    ranges = list(zip(copies.rest.source.tolist(), copies.rest.nbytes.tolist(), strict=True))
    for (planes, pages, stride, slices), _, nbytes in copies.grids:
        ranges += [
            (int(plane + pages[_random.randrange(len(pages))] * stride + slices[0]), nbytes)
            for plane in planes
        ]
    _random.shuffle(ranges)
    chosen = dict(
        zip(space.regions_of("source", *np.array(ranges).T).tolist(), ranges, strict=True)
    )
    lengths = [min(nbytes, SCRATCH_BYTES) for _, nbytes in chosen.values()]
    pieces = [
        regions[place]._replace(
            address=regions[place].address + at - int(space.starts[place]), nbytes=length
        )
        for (place, (at, _)), length in zip(chosen.items(), lengths, strict=True)
    ]
    return Samples([at for at, _ in chosen.values()], lengths, peek(pieces, device))
