"""The bytes behind a tcp frame, on their way between a socket and ranges of host or GPU memory."""

from __future__ import annotations

import ctypes
import socket
from collections import deque
from collections.abc import Sequence
from contextlib import ExitStack
from typing import Final

import numpy as np

from kvpoll.runtime.transports.gpu.bounce import BOUNCE_BYTES, Bounce, Bounces
from kvpoll.runtime.transports.gpu.cuda_device import Wait
from kvpoll.runtime.transports.plans.compact import Placed
from kvpoll.runtime.transports.plans.memcpy import stream
from kvpoll.runtime.transports.plans.ranges import Integers, Plan, cut

_FEW: Final = 4096
"""numpy releases the GIL for arrays of some hundred elements, and beside a busy engine it takes 5
ms to get it back.
"""


def _joined(first: Integers, second: Integers) -> Integers:
    return np.frombuffer(first.tobytes() + second.tobytes(), np.int64)


class Payload:
    """Checked ranges of host memory, which are sent and received in place. done: the bytes that
    have been moved.
    """

    def __init__(
        self, addresses: Integers, nbytes: Integers, done: int = 0, keep: object = None
    ) -> None:
        self.total, self.done = (
            sum(nbytes.tolist()) if len(nbytes) <= _FEW else int(nbytes.sum()),
            done,
        )
        self._addresses, self._nbytes, self._keep = addresses, nbytes, keep

    @staticmethod
    def framed(
        head: bytes, part: Plan | Placed | None = None, bounces: Bounces | None = None
    ) -> list[Payload]:
        """A message and the source ranges that follow it. From host memory they go in one call."""
        memory = np.frombuffer(head, np.uint8)
        address, nbytes = np.array([memory.ctypes.data]), np.array([len(head)])
        if part is not None and bounces is not None and bounces.touch_device(part.source_region):
            return [Payload(address, nbytes, keep=memory), GpuPayload(part, bounces)]
        if isinstance(part, Plan):
            address, nbytes = _joined(address, part.source), _joined(nbytes, part.nbytes)
        return [Payload(address, nbytes, keep=memory)]

    @property
    def left(self) -> int:
        """Bytes that are still to move."""
        return self.total - self.done

    def move(self, connection: socket.socket, sends: bool, stop: bytearray) -> None:
        """Move bytes while the socket keeps up (``memcpy.stream``). Nothing is copied after this
        has returned.
        """
        self.done = stream(connection, sends, self._addresses, self._nbytes, self.done, stop)


class GpuPayload(Payload):
    """A part that touches GPU memory, and passes through bounce buffers window by window.

    If a second buffer is free, the GPU works on one while the socket has the other. Buffers are
    held only during one call of ``move``, so a peer that stalls keeps none.
    """

    def __init__(self, part: Plan | Placed, bounces: Bounces) -> None:
        self.total, self.done, self._bounces = part.total, 0, bounces
        windows = (
            part.blocks(BOUNCE_BYTES)
            if isinstance(part, Placed)
            else cut(part, len(part.nbytes), BOUNCE_BYTES)
        )
        self._windows = deque[Plan | Placed](windows)
        self._within = 0  # the bytes of the first window that have been moved
        self._kept = bytearray()  # those bytes, if they were received in earlier calls

    def move(self, connection: socket.socket, sends: bool, stop: bytearray) -> None:
        copying = deque[Wait]()
        try:
            with ExitStack() as stack:
                buffers = deque([stack.enter_context(self._bounces.borrowed())])
                if len(self._windows) > 1 and (spare := self._bounces.take()) is not None:
                    stack.callback(spare.give_back)
                    buffers.append(spare)
                stack.callback(lambda: [finish() for finish in copying])
                move_window = self._send if sends else self._receive
                while self._windows and move_window(buffers, copying, connection, stop):
                    self._windows.popleft()
                    self._within = 0
                    buffers.rotate()
        except RuntimeError as error:  # of torch or the driver
            raise OSError(f"the copy to or from the GPU failed: {error}") from None

    def _send(
        self,
        buffers: Sequence[Bounce],
        copying: deque[Wait],
        connection: socket.socket,
        stop: bytearray,
    ) -> bool:
        for ahead in range(len(copying), min(len(buffers), len(self._windows))):
            copying.append(buffers[ahead].start_copy(self._windows[ahead], gathers=True))
        copying.popleft()()
        return self._stream(buffers[0], connection, True, stop)

    def _receive(
        self,
        buffers: Sequence[Bounce],
        copying: deque[Wait],
        connection: socket.socket,
        stop: bytearray,
    ) -> bool:
        if len(copying) == len(buffers):
            copying.popleft()()
        address, kept = buffers[0].region.address, self._kept
        if not self._stream(buffers[0], connection, False, stop):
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
        before, total = self._within, self._windows[0].total
        self._within = stream(
            connection, sends, np.array([bounce.region.address]), np.array([total]), before, stop
        )
        self.done += self._within - before
        return self._within == total
