"""The bytes behind a tcp frame, on their way between a socket and ranges of host or GPU memory."""

from __future__ import annotations

import ctypes
import socket
from collections import deque
from collections.abc import Iterable, Sequence
from contextlib import ExitStack
from typing import Final

import numpy as np

from kvpoll.runtime.transports.gpu.bounce import BOUNCE_BYTES, Bounce, Bounces
from kvpoll.runtime.transports.gpu.cuda_device import Wait
from kvpoll.runtime.transports.plans.compact import Placed
from kvpoll.runtime.transports.plans.memcpy import stream
from kvpoll.runtime.transports.plans.ranges import Integers, Plan, cut

_FEW: Final = 4096
"""Most lengths to add up in Python.

numpy releases the GIL for some hundred elements, and a busy engine keeps it for 5 ms.
"""


def _joined(first: Integers, second: Integers) -> Integers:
    """Concatenate two arrays without releasing the GIL."""
    return np.frombuffer(first.tobytes() + second.tobytes(), np.int64)


class Payload:
    """Checked ranges of host memory, which are sent and received in place.

    done: the bytes that have been moved.
    keep: the owner of memory that would otherwise be freed meanwhile.
    """

    def __init__(
        self, addresses: Integers, nbytes: Integers, done: int = 0, keep: object = None
    ) -> None:
        self.total = sum(nbytes.tolist()) if len(nbytes) <= _FEW else int(nbytes.sum())
        self.done = done
        self._addresses = addresses
        self._nbytes = nbytes
        self._keep = keep

    @staticmethod
    def framed(
        head: bytes, part: Plan | Placed | None = None, bounces: Bounces | None = None
    ) -> list[Payload]:
        """Return a message and the source ranges behind it. Host memory joins it in one payload."""
        memory = np.frombuffer(head, np.uint8)
        address = np.array([memory.ctypes.data])
        nbytes = np.array([len(head)])
        if part is not None and bounces is not None and bounces.touch_device(part.source_region):
            return [Payload(address, nbytes, keep=memory), GpuPayload(part, bounces)]
        if isinstance(part, Plan):
            address = _joined(address, part.source)
            nbytes = _joined(nbytes, part.nbytes)
        return [Payload(address, nbytes, keep=memory)]

    @property
    def left(self) -> int:
        """Bytes that are still to move."""
        return self.total - self.done

    def move(self, connection: socket.socket, sends: bool, stop: bytearray) -> None:
        """Move bytes while the socket keeps up. Nothing is copied after this has returned."""
        self.done = stream(connection, sends, self._addresses, self._nbytes, self.done, stop)


class GpuPayload(Payload):
    """A part that touches GPU memory, and passes through bounce buffers window by window.

    A *window* is as much of the part as fits into one buffer. If a second buffer is free, the GPU
    works on one while the socket has the other. Buffers are held only during one call of ``move``,
    so a peer that stalls keeps none.
    """

    def __init__(self, part: Plan | Placed, bounces: Bounces) -> None:
        self.total = part.total
        self.done = 0
        self._bounces = bounces
        windows = (
            part.blocks(BOUNCE_BYTES)
            if isinstance(part, Placed)
            else cut(part, len(part.nbytes), BOUNCE_BYTES)
        )
        self._windows = deque[Plan | Placed](windows)
        self._within = 0  # The bytes of the first window that have been moved.
        self._kept = bytearray()  # Those bytes, if they were received in earlier calls.

    def move(self, connection: socket.socket, sends: bool, stop: bytearray) -> None:
        copying = deque[Wait]()  # The GPU's copies that are under way, oldest first.
        try:
            with ExitStack() as stack:
                buffers = deque([stack.enter_context(self._bounces.borrowed())])
                if len(self._windows) > 1 and (spare := self._bounces.take()) is not None:
                    stack.callback(spare.give_back)
                    buffers.append(spare)
                # This runs first on exit, so no buffer is given back while the GPU uses it.
                stack.callback(_finish_all, copying)
                move_window = self._send if sends else self._receive
                while self._windows and move_window(buffers, copying, connection, stop):
                    self._windows.popleft()
                    self._within = 0
                    buffers.rotate()
        except RuntimeError as error:  # It comes from torch or the driver.
            raise OSError(f"the copy to or from the GPU failed: {error}") from None

    def _send(
        self,
        buffers: Sequence[Bounce],
        copying: deque[Wait],
        connection: socket.socket,
        stop: bytearray,
    ) -> bool:
        """Gather ahead into each free buffer, and send the first window. True if it is complete."""
        for ahead in range(len(copying), min(len(buffers), len(self._windows))):
            copying.append(buffers[ahead].start_copy(self._windows[ahead], gathers=True))
        finish_gather = copying.popleft()
        finish_gather()
        return self._stream(buffers[0], connection, sends=True, stop=stop)

    def _receive(
        self,
        buffers: Sequence[Bounce],
        copying: deque[Wait],
        connection: socket.socket,
        stop: bytearray,
    ) -> bool:
        """Receive the first window. If it is complete, start to scatter it and return True."""
        if len(copying) == len(buffers):
            # The oldest scatter still reads the buffer that is filled next.
            finish_scatter = copying.popleft()
            finish_scatter()
        address = buffers[0].region.address
        kept = self._kept
        if not self._stream(buffers[0], connection, sends=False, stop=stop):
            # The buffer is about to be given back, so save what has arrived in it.
            kept += ctypes.string_at(address + len(kept), self._within - len(kept))
            return False
        if kept:
            ctypes.memmove(address, bytes(kept), len(kept))
            kept.clear()
        copying.append(buffers[0].start_copy(self._windows[0], gathers=False))
        return True

    def _stream(
        self, bounce: Bounce, connection: socket.socket, sends: bool, stop: bytearray
    ) -> bool:
        """Send or receive the rest of the first window. Returns whether it is complete."""
        before = self._within
        total = self._windows[0].total
        self._within = stream(
            connection, sends, np.array([bounce.region.address]), np.array([total]), before, stop
        )
        self.done += self._within - before
        return self._within == total


def _finish_all(copying: Iterable[Wait]) -> None:
    for finish in copying:
        finish()
