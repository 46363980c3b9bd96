"""Delays or drops what a process sends: ZeroMQ messages, and a server's HTTP responses. KV bytes
are not affected.
"""

from __future__ import annotations

import contextlib
import socket
import threading
from typing import Any, Final

import zmq

PASS, DELAY, DROP = b"p", b"h", b"x"
SPARE: Final = b"s"
"""Lets one more message pass before the delay or loss that follows takes effect."""

BETWEEN_PROCESSES: Final = (zmq.PUSH, zmq.DEALER, zmq.ROUTER, zmq.PUB)


class Outbox:
    """Takes over ``zmq.Socket.send`` and ``socket.send`` in this process. The frames of one message
    share one fate.

    An HTTP response is lost by closing its connection. It is never delayed: pausing the server does
    that.
    """

    def __init__(self) -> None:
        self._mode, self._spared, self._send = PASS, 0, zmq.Socket.send
        self._lock = threading.RLock()
        self._frames: dict[Any, list[bytes]] = {}
        self._held: list[tuple[Any, list[bytes]]] = []
        self._passing: set[Any] = set()
        send_bytes = socket.socket.send

        def send(sender: Any, data: Any, flags: int = 0, *rest: Any, **options: Any) -> Any:
            if self._intercepts(sender, data, flags):
                return None
            return self._send(sender, data, flags, *rest, **options)

        def respond(connection: Any, data: Any, *flags: int) -> int:
            if self._mode == DROP and bytes(data[:5]) == b"HTTP/" and not self._spares():
                connection.shutdown(socket.SHUT_RDWR)
            return send_bytes(connection, data, *flags)

        zmq.Socket.send = send  # type: ignore[method-assign, assignment]
        socket.socket.send = respond  # type: ignore[method-assign]

    def _spares(self) -> bool:
        with self._lock:
            self._spared, had = max(self._spared - 1, 0), self._spared
            return had > 0

    def _intercepts(self, sender: Any, data: Any, flags: int) -> bool:
        has_more = flags & zmq.SNDMORE
        with self._lock:
            is_exempt = (
                self._mode == PASS
                or sender in self._passing
                or sender.type not in BETWEEN_PROCESSES
            )
            if sender not in self._frames and (is_exempt or (not self._held and self._spares())):
                (self._passing.add if has_more else self._passing.discard)(sender)
                return False
            self._frames.setdefault(sender, []).append(bytes(data))
            if not has_more:
                frames = self._frames.pop(sender)
                self._held += [(sender, frames)] * (self._mode != DROP)
                self.switch(self._mode)
            return True

    def switch(self, mode: bytes) -> None:
        """Pass, delay or drop messages from now on. With ``PASS``, the delayed ones are
        sent first.
        """
        with self._lock:
            if mode == SPARE:
                self._spared += 1
                return
            self._mode, self._spared = mode, 0 if mode == PASS else self._spared
            while self._held and mode == PASS:
                sender, frames = self._held.pop(0)
                # the socket was closed, or its queue is full
                with contextlib.suppress(zmq.ZMQError):
                    for left, frame in enumerate(frames, 1 - len(frames)):
                        self._send(sender, frame, zmq.DONTWAIT | (zmq.SNDMORE if left else 0))
