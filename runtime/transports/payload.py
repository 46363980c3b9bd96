"""The bytes behind a tcp frame, on their way between a socket and ranges of host or GPU memory."""

from __future__ import annotations

import socket
from typing import Final

import numpy as np

from kvpoll.runtime.transports.bounce import BOUNCE_BYTES, Bounce, Bounces
from kvpoll.runtime.transports.memcpy import stream
from kvpoll.runtime.transports.ranges import Integers, Plan, split

_FEW: Final = 4096
"""numpy releases the GIL for arrays of some hundred elements, and beside a busy engine it takes 5 ms to get it back."""


def _joined(first: Integers, second: Integers) -> Integers:
    return np.frombuffer(first.tobytes() + second.tobytes(), np.int64)


class Payload:
    """Checked ranges of this process, and how many of their bytes have been moved.

    Host memory is sent and received in place. GPU memory passes through a bounce buffer, which is held only during one
    call of ``move``, so a peer that stalls keeps none.
    """

    def __init__(self, addresses: Integers, nbytes: Integers, regions: Integers, bounces: Bounces | None) -> None:
        self.total, self.done = sum(nbytes.tolist()) if len(nbytes) <= _FEW else int(nbytes.sum()), 0
        self._keep: object = None
        self._bounces = bounces if bounces is not None and bounces.touch_device(regions) else None
        if self._bounces is not None:
            addresses, _, nbytes, regions, _ = split(Plan(addresses, addresses, nbytes, regions, regions), BOUNCE_BYTES)
            self._ends = np.cumsum(nbytes)
        self._addresses, self._nbytes, self._regions = addresses, nbytes, regions

    @classmethod
    def framed(cls, head: bytes, part: Plan | None = None, bounces: Bounces | None = None) -> list[Payload]:
        """A message and the source ranges that follow it. From host memory they go in one call."""
        memory = np.frombuffer(head, np.uint8)
        own = [np.array([each]) for each in (memory.ctypes.data, len(head), 0)]
        if part is None:
            made = [cls(own[0], own[1], own[2], None)]
        elif bounces is not None and bounces.touch_device(part.source_region):
            made = [cls(own[0], own[1], own[2], None), cls(part.source, part.nbytes, part.source_region, bounces)]
        else:
            made = [cls(_joined(own[0], part.source), _joined(own[1], part.nbytes), own[2], None)]
        made[0]._keep = memory
        return made

    @property
    def left(self) -> int:
        """Bytes that are still to move."""
        return self.total - self.done

    def move(self, connection: socket.socket, sends: bool, stop: bytearray) -> None:
        """Move bytes while the socket keeps up (``memcpy.stream``). What was received is in place when this returns."""
        if self._bounces is None:
            self.done = stream(connection, sends, self._addresses, self._nbytes, self.done, stop)
            return
        try:
            with self._bounces.borrowed() as bounce:
                self._move_through(bounce, connection, sends, stop)
        except RuntimeError as error:  # of torch or the driver
            raise OSError(f"the copy to or from the GPU failed: {error}") from None

    def _move_through(self, bounce: Bounce, connection: socket.socket, sends: bool, stop: bytearray) -> None:
        """Move the next window: as many whole ranges as the buffer holds, the first of which may be partly done."""
        first = int(np.searchsorted(self._ends, self.done, side="right"))
        base = int(self._ends[first] - self._nbytes[first])
        last = int(np.searchsorted(self._ends, base + BOUNCE_BYTES, side="right"))
        if sends:
            bounce.gather(self._addresses[first:last], self._nbytes[first:last], self._regions[first:last])
        buffer = np.array([bounce.region.address]), self._ends[last - 1 : last] - base
        reached = base + stream(connection, sends, *buffer, self.done - base, stop)
        while not sends and self.done < reached:
            self._scatter(bounce, base, reached)
        self.done = reached

    def _scatter(self, bounce: Bounce, base: int, reached: int) -> None:
        """Place the next whole ranges, or else a part of one: only aligned ranges make one quick copy on a GPU."""
        first, last = np.searchsorted(self._ends, (self.done, reached), side="right").tolist()
        within = self.done - int(self._ends[first] - self._nbytes[first])
        chosen = slice(first, first + 1 if within or first == last else last)
        nbytes = np.minimum(self._nbytes[chosen] - within, reached - self.done)
        bounce.scatter(self._addresses[chosen] + within, nbytes, self._regions[chosen], self.done - base)
        self.done += int(nbytes.sum())
