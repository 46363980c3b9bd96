"""The bytes behind a tcp frame, on their way between a socket and ranges of host or GPU memory."""

from __future__ import annotations

import socket
from collections.abc import Callable
from contextlib import ExitStack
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

    Host memory is sent and received in place. GPU memory passes through bounce buffers, which are held only during one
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

    @classmethod
    def begun(cls, addresses: Integers, nbytes: Integers, done: int) -> Payload:
        """Ranges of host memory, of which ``done`` bytes have been moved."""
        made = cls(addresses, nbytes, nbytes[:0], None)
        made.done = done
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
                if sends:
                    self._send_through(self._bounces, bounce, connection, stop)
                else:
                    self._receive_through(bounce, connection, stop)
        except RuntimeError as error:  # of torch or the driver
            raise OSError(f"the copy to or from the GPU failed: {error}") from None

    def _window(self, done: int) -> tuple[slice, int, int]:
        """As many whole ranges as a buffer holds, from the one with byte ``done``; and where they begin and end."""
        first = int(np.searchsorted(self._ends, done, side="right"))
        base = int(self._ends[first] - self._nbytes[first])
        last = int(np.searchsorted(self._ends, base + BOUNCE_BYTES, side="right"))
        return slice(first, last), base, int(self._ends[last - 1])

    def _stream(self, bounce: Bounce, connection: socket.socket, sends: bool, stop: bytearray) -> int:
        """Send or receive the rest of the current window. Returns how far that got."""
        _, base, end = self._window(self.done)
        buffer = np.array([bounce.region.address]), np.array([end - base])
        return base + stream(connection, sends, *buffer, self.done - base, stop)

    def _start_gathering(self, bounce: Bounce, done: int) -> Callable[[], object]:
        ranges = self._window(done)[0]
        return bounce.start_gathering(self._addresses[ranges], self._nbytes[ranges], self._regions[ranges])

    def _send_through(self, bounces: Bounces, bounce: Bounce, connection: socket.socket, stop: bytearray) -> None:
        """Send window after window. If a second buffer is free, the GPU fills it while the first is being sent."""
        copying: list[Callable[[], object]] = []
        with ExitStack() as stack:
            spare = bounces.take() if self._window(self.done)[2] < self.total else None
            if spare is not None:
                stack.callback(spare.give_back)
            stack.callback(lambda: [finish() for finish in copying])  # no copy may outlast this call
            copying.append(self._start_gathering(bounce, self.done))
            while True:
                end = self._window(self.done)[2]
                if spare is not None and end < self.total:
                    copying.append(self._start_gathering(spare, end))
                copying.pop(0)()
                self.done = self._stream(bounce, connection, True, stop)
                if spare is None or not copying or self.done < end:
                    return
                bounce, spare = spare, bounce

    def _receive_through(self, bounce: Bounce, connection: socket.socket, stop: bytearray) -> None:
        base, reached = self._window(self.done)[1], self._stream(bounce, connection, False, stop)
        while self.done < reached:
            self._scatter(bounce, base, reached)

    def _scatter(self, bounce: Bounce, base: int, reached: int) -> None:
        """Place the next whole ranges, or else a part of one: only aligned ranges make one quick copy on a GPU."""
        first, last = np.searchsorted(self._ends, (self.done, reached), side="right").tolist()
        within = self.done - int(self._ends[first] - self._nbytes[first])
        chosen = slice(first, first + 1 if within or first == last else last)
        nbytes = np.minimum(self._nbytes[chosen] - within, reached - self.done)
        bounce.scatter(self._addresses[chosen] + within, nbytes, self._regions[chosen], self.done - base)
        self.done += int(nbytes.sum())
