"""The owner's side of shm: one thread that hands the pool to writers, and reports their exit.

It never touches a page. ``wire.py`` says why the end of a connection proves a writer's exit.
"""

from __future__ import annotations

import os
import secrets
import selectors
import socket
import struct
import threading
from collections.abc import Sequence
from functools import partial
from typing import Final

import msgspec

from kvpoll.runtime.system import threads
from kvpoll.runtime.system.forks import keep_from_children
from kvpoll.runtime.transports.interface import Death
from kvpoll.runtime.transports.shm.wire import BYE, MESSAGE_MAX, Answer
from kvpoll.runtime.transports.writing.descriptors import (
    BAD_HELLO,
    SECRET_BYTES,
    Hello,
    refusal_of,
    try_decode,
)
from kvpoll.runtime.transports.writing.discards import Discards
from kvpoll.runtime.transports.writing.writer_thread import accept

_UNIDENTIFIED_MAX: Final = 64
"""Most connections without a hello. Beyond it the oldest is closed; a writer sends one at once."""

_CREDENTIALS: Final = struct.Struct("3i")
"""The result of SO_PEERCRED: process id, user id and group id."""


class _Client:
    """One accepted connection. ``instance`` is the writer's (node, epoch), once it is admitted."""

    def __init__(self, connection: socket.socket) -> None:
        self.connection = connection
        self.instance: tuple[str, int] | None = None
        self.sent_bye = False


class Listener:
    """Listens for writers.

    files: the file descriptors of the shareable regions.
    discards: counts refused writers.
    """

    def __init__(self, files: Sequence[int], on_death: Death, discards: Discards) -> None:
        self._discards = discards
        self.secret = secrets.token_bytes(SECRET_BYTES)
        self._files = list(files)
        self._on_death = on_death
        self._fenced: set[tuple[str, int]] = set()
        self._admitting = threading.Lock()
        self._clients: dict[_Client, None] = {}  # An ordered set, oldest first.
        self._stopping = False
        # An abstract address has no file that a killed owner would leave behind. It is visible
        # only within one network namespace.
        self.address = f"\0kvpoll-{secrets.token_hex(16)}"
        self._socket = keep_from_children(socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET))
        self._socket.bind(self.address)
        self._socket.listen(128)
        self._socket.setblocking(False)
        self._wake = os.eventfd(0, os.EFD_CLOEXEC | os.EFD_NONBLOCK)
        self._thread = threads.Thread("kvpoll-shm-owner", self._run)
        self._thread.start()

    def fence(self, node: str, epoch: int) -> bool:
        """Lock out a writer instance. Returns True if it has no connection, and so no mapping."""
        with self._admitting:
            self._fenced.add((node, epoch))
            return all(client.instance != (node, epoch) for client in list(self._clients))

    def close(self) -> None:
        """Stop listening and let go of all writers; no death is reported any more."""
        self._stopping = True
        os.eventfd_write(self._wake, 1)
        self._thread.join(2.0)
        if not self._thread.is_alive():
            os.close(self._wake)
            # A thread that has died has left them open, since their writers could still write.
            self._close_sockets()

    def _close_sockets(self) -> None:
        for client in self._clients:
            client.connection.close()
        self._socket.close()

    # -- the thread

    def _run(self) -> None:
        with selectors.DefaultSelector() as selector:
            selector.register(self._socket, selectors.EVENT_READ)
            selector.register(self._wake, selectors.EVENT_READ)
            threads.repeat(partial(self._step, selector), lambda: not self._stopping)
        self._close_sockets()

    def _step(self, selector: selectors.BaseSelector) -> None:
        """Handle what has arrived. No exception drops an admitted writer, which may still write."""
        for key, _ in selector.select():
            if key.fileobj is self._socket:
                self._accept(selector)
            elif not isinstance(key.data, _Client):
                # ``close`` has signalled. If that was in a forked child, this loop goes on, and
                # would spin unless the signal is cleared.
                os.eventfd_read(self._wake)
            elif key.data in self._clients:
                self._receive(selector, key.data)

    def _accept(self, selector: selectors.BaseSelector) -> None:
        if (connection := accept(self._socket)) is None:
            return
        try:
            unidentified = [client for client in self._clients if client.instance is None]
            if len(unidentified) >= _UNIDENTIFIED_MAX:
                self._disconnect(selector, unidentified[0])
            connection.setblocking(False)
            client = _Client(connection)
            selector.register(connection, selectors.EVENT_READ, client)
        except BaseException:
            connection.close()  # Otherwise its writer would wait for an answer.
            raise
        self._clients[client] = None

    def _receive(self, selector: selectors.BaseSelector, client: _Client) -> None:
        try:
            message = client.connection.recv(MESSAGE_MAX)
        except (BlockingIOError, ConnectionResetError):
            # A writer that closes with our answer unread causes a reset, which precedes its BYE.
            return
        except OSError:
            message = b""
        if not message:
            self._disconnect(selector, client)
        elif client.instance is None:
            self._admit(selector, client, message)
        elif message == BYE:
            client.sent_bye = True

    def _admit(self, selector: selectors.BaseSelector, client: _Client, message: bytes) -> None:
        is_welcome = False
        try:
            is_welcome = self._answer(client, try_decode(message, Hello))
        finally:
            if not is_welcome:
                # It has not been given the memory, so its end must not be reported as an exit.
                client.instance = None
                self._disconnect(selector, client)

    def _answer(self, client: _Client, hello: Hello | None) -> bool:
        """Answer a hello. True if the writer is admitted, and has been sent the files."""
        # The writer is recorded before it gets the memory, or ``fence`` could overlook it.
        with self._admitting:
            refusal = self._refusal_of(client.connection, hello)
            if refusal is None and hello is not None:
                client.instance = (hello.node, hello.epoch)
        if refusal is not None and hello is not None:
            self._discards.add("not_admitted", hello.node, None, refusal)
        files = self._files if refusal is None else []
        answer = msgspec.msgpack.encode(Answer(refusal, len(files)))
        try:
            if files:
                socket.send_fds(client.connection, [answer], files)
            else:
                client.connection.send(answer)
        except OSError:
            return False
        return refusal is None

    def _refusal_of(self, connection: socket.socket, hello: Hello | None) -> str | None:
        if hello is None:
            return BAD_HELLO
        credentials = connection.getsockopt(
            socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size
        )
        _, user, _ = _CREDENTIALS.unpack(credentials)
        if user not in (0, os.geteuid()):
            return "the process belongs to another user"
        if (hello.node, hello.epoch) in self._fenced:
            return "this process was replaced and is fenced; a restarted one needs a new epoch"
        return refusal_of(hello, (self.secret,))

    def _disconnect(self, selector: selectors.BaseSelector, client: _Client) -> None:
        """Close a connection, and report the writer's end if that proves it."""
        selector.unregister(client.connection)
        client.connection.close()
        self._clients.pop(client, None)
        if client.instance is None or self._stopping:
            return
        if client.sent_bye and client.instance not in self._fenced:
            # It may connect again. A fenced writer cannot, and the rank waits for its end.
            return
        if any(other.instance == client.instance for other in self._clients):
            return  # It has connected again before its old connection was seen to end.
        threads.contain(self._on_death, *client.instance)
