"""Delays or drops the ZeroMQ messages that a process sends. KV bytes and HTTP do not pass through here."""

from __future__ import annotations

import contextlib
import threading
from typing import Any, Final

import zmq

PASS, DELAY, DROP = b"p", b"h", b"x"
BETWEEN_PROCESSES: Final = (zmq.PUSH, zmq.DEALER, zmq.ROUTER, zmq.PUB)


class Outbox:
    """Takes over ``zmq.Socket.send`` in this process. The frames of one message share one fate."""

    def __init__(self) -> None:
        self._mode, self._send = PASS, zmq.Socket.send
        self._lock = threading.RLock()
        self._frames: dict[Any, list[bytes]] = {}
        self._held: list[tuple[Any, list[bytes]]] = []
        self._passing: set[Any] = set()

        def send(socket: Any, data: Any, flags: int = 0, *rest: Any, **options: Any) -> Any:
            if self._intercepts(socket, data, flags):
                return None
            return self._send(socket, data, flags, *rest, **options)

        zmq.Socket.send = send  # type: ignore[method-assign, assignment]

    def _intercepts(self, socket: Any, data: Any, flags: int) -> bool:
        has_more = flags & zmq.SNDMORE
        with self._lock:
            is_passing = self._mode == PASS or socket in self._passing or socket.type not in BETWEEN_PROCESSES
            if is_passing and socket not in self._frames:
                (self._passing.add if has_more else self._passing.discard)(socket)
                return False
            self._frames.setdefault(socket, []).append(bytes(data))
            if not has_more:
                frames = self._frames.pop(socket)
                self._held += [(socket, frames)] * (self._mode != DROP)
                self.switch(self._mode)
            return True

    def switch(self, mode: bytes) -> None:
        """Pass, delay or drop messages from now on. With ``PASS``, the delayed ones are sent first."""
        with self._lock:
            self._mode = mode
            while self._held and mode == PASS:
                socket, frames = self._held.pop(0)
                with contextlib.suppress(zmq.ZMQError):  # the socket was closed, or its queue is full
                    for left, frame in enumerate(frames, 1 - len(frames)):
                        self._send(socket, frame, zmq.DONTWAIT | (zmq.SNDMORE if left else 0))
