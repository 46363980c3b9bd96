"""Delays or drops the ZeroMQ messages and HTTP responses of a process, but not its KV bytes."""

from __future__ import annotations

import contextlib
import socket
import threading
from typing import Any, Final

import zmq

# The modes of an outbox. Each is one byte, because it reaches a process through a pipe.
PASS: Final = b"p"
DELAY: Final = b"h"
DROP: Final = b"x"
SPARE: Final = b"s"
"""Lets one more message pass before the delay or loss that follows takes effect."""

BETWEEN_PROCESSES: Final = (zmq.PUSH, zmq.DEALER, zmq.ROUTER, zmq.PUB)
"""The types of the sockets that faults act on."""


class Outbox:
    """Takes over ``zmq.Socket.send`` and ``socket.send`` in this process.

    A message's first frame decides whether it passes, so that it is never torn apart. An HTTP
    response is lost by closing its connection. It is never delayed: pausing the server does that.
    """

    def __init__(self) -> None:
        self._lock = threading.RLock()
        self._mode = PASS
        self._spared = 0
        # The sockets that are in the middle of a message: those that pass, and the others' frames.
        self._passing: set[zmq.Socket[bytes]] = set()
        self._collected: dict[zmq.Socket[bytes], list[bytes]] = {}
        self._delayed: list[tuple[zmq.Socket[bytes], list[bytes]]] = []

        self._send_frame = zmq.Socket.send
        send_bytes = socket.socket.send

        def send(
            sender: zmq.Socket[bytes], data: bytes, flags: int = 0, *args: Any, **kwargs: Any
        ) -> object:
            if self._intercepts(sender, data, flags):
                return None
            return self._send_frame(sender, data, flags, *args, **kwargs)

        def respond(connection: socket.socket, data: bytes, *flags: int) -> int:
            if self._mode == DROP and bytes(data[:5]) == b"HTTP/" and not self._use_spare():
                connection.shutdown(socket.SHUT_RDWR)
            return send_bytes(connection, data, *flags)

        zmq.Socket.send = send  # type: ignore[method-assign, assignment]
        socket.socket.send = respond  # type: ignore[method-assign, assignment]

    def switch(self, mode: bytes) -> None:
        """Pass, delay or drop messages from now on. ``PASS`` first sends the delayed ones."""
        with self._lock:
            if mode == SPARE:
                self._spared += 1
                return
            self._mode = mode
            if mode == PASS:
                self._spared = 0
                self._send_delayed()

    def _use_spare(self) -> bool:
        with self._lock:
            if not self._spared:
                return False
            self._spared -= 1
            return True

    def _intercepts(self, sender: zmq.Socket[bytes], data: bytes, flags: int) -> bool:
        """Keep a frame unless its message passes, and return whether it was kept."""
        has_more = flags & zmq.SNDMORE
        with self._lock:
            if self._passes(sender):
                if has_more:
                    self._passing.add(sender)
                else:
                    self._passing.discard(sender)
                return False
            self._collected.setdefault(sender, []).append(bytes(data))
            if not has_more:
                frames = self._collected.pop(sender)
                if self._mode != DROP:
                    self._delayed.append((sender, frames))
                # The fault may have ended since the first frame, and then this sends the message.
                self.switch(self._mode)
            return True

    def _passes(self, sender: zmq.Socket[bytes]) -> bool:
        if sender in self._collected:
            return False
        if self._mode == PASS or sender in self._passing or sender.type not in BETWEEN_PROCESSES:
            return True
        # A spared message must not overtake a delayed one.
        return not self._delayed and self._use_spare()

    def _send_delayed(self) -> None:
        while self._delayed:
            sender, frames = self._delayed.pop(0)
            *leading, last = frames
            # The socket may have been closed, or its queue may be full.
            with contextlib.suppress(zmq.ZMQError):
                for frame in leading:
                    self._send_frame(sender, frame, zmq.DONTWAIT | zmq.SNDMORE)
                self._send_frame(sender, last, zmq.DONTWAIT)
