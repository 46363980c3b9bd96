"""The bytes behind a tcp frame, on their way between a socket and ranges of host or GPU memory."""

from __future__ import annotations

import ctypes
import socket
from collections import deque
from collections.abc import Iterable, Sequence
from contextlib import ExitStack
from itertools import groupby
from typing import Final

import numpy as np

from kvpoll.runtime.transports.gpu.bounce import BOUNCE_BYTES, Bounce, Bounces
from kvpoll.runtime.transports.gpu.cuda_device import Wait
from kvpoll.runtime.transports.plans.memcpy import stream
from kvpoll.runtime.transports.plans.plan import Plan
from kvpoll.runtime.transports.plans.ranges import Integers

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
        head: bytes, window: Plan | None = None, bounces: Bounces | None = None
    ) -> list[Payload]:
        """Return a message and a window's source behind it. Host memory joins it in one payload."""
        memory = np.frombuffer(head, np.uint8)
        address = np.array([memory.ctypes.data])
        nbytes = np.array([len(head)])
        if window is None:
            return [Payload(address, nbytes, keep=memory)]
        from_device, _ = window.kinds()
        if from_device:
            assert bounces is not None
            behind = GpuPayload(window.windows(BOUNCE_BYTES), bounces)
            return [Payload(address, nbytes, keep=memory), behind]
        source, _, lengths = window.listed()
        addresses = window.source.locate(source).addresses
        return [Payload(_joined(address, addresses), _joined(nbytes, lengths), keep=memory)]

    @staticmethod
    def arriving(plan: Plan, bounces: Bounces) -> list[Payload]:
        """Return the target of a plan, whose bytes arrive in its order."""
        payloads: list[Payload] = []
        for (_, to_device), windows in groupby(plan.windows(BOUNCE_BYTES), Plan.kinds):
            if to_device:
                payloads.append(GpuPayload(windows, bounces))
                continue
            for window in windows:
                _, target, lengths = window.listed()
                payloads.append(Payload(plan.target.locate(target).addresses, lengths))
        return payloads

    @property
    def left(self) -> int:
        """Bytes that are still to move."""
        return self.total - self.done

    def move(self, connection: socket.socket, sends: bool, stop: bytearray) -> None:
        """Move bytes while the socket keeps up. Nothing is copied after this has returned."""
        self.done = stream(connection, sends, self._addresses, self._nbytes, self.done, stop)


class GpuPayload(Payload):
    """GPU memory, which passes through bounce buffers window by window.

    Each window fits into one buffer. If a second buffer is free, the GPU works on one while the
    socket has the other. Buffers are held only during one call of ``move``, so a peer that stalls
    keeps none.
    """

    def __init__(self, windows: Iterable[Plan], bounces: Bounces) -> None:
        self._windows = deque(windows)
        self.total = sum(window.total for window in self._windows)
        self.done = 0
        self._bounces = bounces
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
