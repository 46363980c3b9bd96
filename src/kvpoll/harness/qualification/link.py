"""The connection over which decode's host calls prefill's side.

Both prove that they know the secret.

Messages are MessagePack, never pickles. They are not encrypted, like the KV itself.
"""

from __future__ import annotations

import socket
import struct
import time
from collections.abc import Callable
from multiprocessing import AuthenticationError
from multiprocessing.connection import Connection, answer_challenge, deliver_challenge
from typing import Any, Final

from msgspec import DecodeError, msgpack

from kvpoll.harness.peer_check import Failed
from kvpoll.harness.qualification.side import Call
from kvpoll.runtime.system.addresses import Address, listen
from kvpoll.runtime.transports.tcp.wire import keep_alive
from kvpoll.spec.source import BadInput

MEETING_LIMIT_S: Final = 600.0
"""How long each host waits for the command to be started on the other."""

HANDSHAKE_LIMIT_S: Final = 5
MESSAGE_BYTES_MAX: Final = 16 << 20
REFUSALS: Final = (AuthenticationError, AssertionError, ValueError, EOFError, OSError)
"""What multiprocessing's handshake raises for a peer with another secret or protocol."""

ADVICE: Final = "run the same command on both hosts, and check the firewall"


class Lost(Exception):
    """The other host's command has ended, or cannot be reached any more."""


class Link:
    """One end of the connection.

    Decode's is a ``Call``. handshake: its two challenges, in this end's order.
    """

    def __init__(
        self, opened: socket.socket, secret: bytes, *handshake: Callable[[Connection, bytes], None]
    ) -> None:
        with opened:
            opened.settimeout(None)
            keep_alive(opened)
            opened.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            opened.setsockopt(
                socket.SOL_SOCKET, socket.SO_RCVTIMEO, struct.pack("ll", 3 * HANDSHAKE_LIMIT_S, 0)
            )
            self._connection = Connection(opened.detach())
        for challenge in handshake:
            challenge(self._connection, secret)

    def __call__(self, method: str, *arguments: Any) -> Any:
        self._send([method, *arguments])
        problem, result = self._receive()
        if problem is not None:
            raise Failed(problem)
        return result

    def answer(self, call: Call) -> None:
        """Serve one call. Raises Lost."""
        try:
            self._send([None, call(*self._receive())])
        except Failed as error:
            self._send([str(error), None])

    def close(self) -> None:
        self._connection.close()

    def _send(self, message: list[Any]) -> None:
        try:
            self._connection.send_bytes(msgpack.encode(message))
        except OSError:
            raise Lost from None

    def _receive(self) -> Any:
        """Each side limits its own calls, and TCP keep-alives find a host that has vanished."""
        try:
            self._connection.poll(None)
            return msgpack.decode(self._connection.recv_bytes(MESSAGE_BYTES_MAX))
        except (EOFError, OSError, DecodeError):
            raise Lost from None


def accept(address: Address, secret: bytes, warn: Callable[[str], None]) -> Link:
    """Wait for decode's host. Raises BadInput."""
    until_s = time.monotonic() + MEETING_LIMIT_S
    try:
        with listen(*address) as listener:
            while True:
                listener.settimeout(max(0.001, until_s - time.monotonic()))
                opened, origin = listener.accept()
                try:
                    return Link(opened, secret, deliver_challenge, answer_challenge)
                except REFUSALS:
                    warn(f"refused a connection from {origin[0]} that does not have this secret")
    except TimeoutError:
        raise BadInput(
            f"decode's host has not connected to {address} in {MEETING_LIMIT_S:g} s; {ADVICE}"
        ) from None
    except OSError as error:
        raise BadInput(
            f"cannot listen on {address}: {error.strerror}; choose another --port"
        ) from None


def connect(address: Address, secret: bytes) -> Link:
    """Wait for prefill's host. Raises BadInput."""
    until_s = time.monotonic() + MEETING_LIMIT_S
    while True:
        try:
            opened = socket.create_connection(address, HANDSHAKE_LIMIT_S)
            break
        except OSError as error:
            if time.monotonic() > until_s:
                raise BadInput(f"{address}: {error.strerror or error}; {ADVICE}") from None
            time.sleep(0.2)
    try:
        return Link(opened, secret, answer_challenge, deliver_challenge)
    except AuthenticationError:
        raise BadInput(
            f"{address} rejects this secret; give both hosts the same --secret-file"
        ) from None
    except REFUSALS:
        raise BadInput(
            f"{address} does not answer as `kvpoll doctor --hosts`; choose another --port"
        ) from None
