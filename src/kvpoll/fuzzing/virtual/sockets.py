"""Stream sockets between virtual processes. All are on one host, and buffers have no limit.

A message fault delays a process's streams, except HTTP. It loses an HTTP response by closing the
connection.
"""

from __future__ import annotations

import contextlib
import errno
import re
import socket
from collections.abc import Hashable, Iterable
from select import POLLIN
from typing import Any, Final

from kvpoll.fuzzing.virtual.files import File, error, event_mask
from kvpoll.fuzzing.virtual.kernel import Message, Process, running, wait

HTTP: Final = re.compile(rb"HTTP/1\.\d \d+|[A-Z]+ /\S* HTTP/")
"""The start of an HTTP response or request."""

END_OF_STREAM: Final = b""

SOCKET_KIND_MASK: Final = 0xF
"""The other bits of a socket's type are flags, such as SOCK_CLOEXEC."""


class Stream(File):
    """The kernel's side of a socket.

    * backlog: the connections to accept, or None unless it listens.
    * handles: how many ``Socket`` objects refer to it.
    * has_ended: nothing more will be received.
    * is_shut: nothing more can be sent.
    """

    def __init__(self, process: Process | None = None) -> None:
        super().__init__(process)
        self.address: Any = ("0.0.0.0", 0)
        self.peer: Stream | None = None
        self.backlog: list[Stream] | None = None
        self.received = bytearray()
        self.handles = 0
        self.has_ended = False
        self.is_shut = False
        self.is_http = False

    def events(self) -> int:
        is_readable = self.received or self.has_ended or self.backlog
        return event_mask(is_readable, is_writable=self.peer)

    def write(self, data: bytes) -> None:
        """Send some bytes, or END_OF_STREAM."""
        peer = self.peer
        if peer is None:
            return
        if peer.process is self.process or self.process.is_dead:
            peer.receive(data)  # No message fault applies.
            return
        begins_http = HTTP.match(data) is not None
        self.is_http |= begins_http
        is_sent = self.process.send(
            lambda: peer.receive(data),
            may_drop=data.startswith(b"HTTP/"),
            may_delay=not self.is_http,
        )
        if begins_http:
            kernel = self.process.kernel
            sent_t = kernel.clock.now
            arrived_t = sent_t if is_sent else None
            message = Message(self.process.name, peer.process.name, (data,), sent_t, arrived_t)
            kernel.messages.append(message)
        if not is_sent:
            self.write(END_OF_STREAM)

    def receive(self, data: bytes) -> None:
        """Take what the peer has written."""
        if data == END_OF_STREAM:
            self.has_ended = True
        elif not self.has_ended:
            self.received += data
        self.changed.notify()

    def discard(self) -> None:
        listeners = self.process.kernel.listeners
        key = key_of(self.address)
        if listeners.get(key) is self:
            del listeners[key]
        for unaccepted in self.backlog or ():
            unaccepted.discard()
        self.has_ended = True
        self.is_shut = True
        self.write(END_OF_STREAM)
        super().discard()


def key_of(address: Hashable) -> Hashable:
    """Return the port of an internet address, or the path of a Unix one."""
    return int(address[1]) if isinstance(address, tuple) else address


class Socket(socket.socket):
    """A ``socket.socket`` without a real descriptor. It inherits ``makefile`` and ``close``.

    Addresses and buffers are typed as ``Any``, as in the base class.
    """

    family: Any = socket.AF_INET
    type: Any = socket.SOCK_STREAM
    timeout: Any = None

    def __init__(
        self, family: int = -1, type: int = -1, proto: int = -1, fileno: int | None = None
    ) -> None:
        # The inherited methods use these two.
        self._io_refs = 0
        self._closed = False
        self.timeout = socket.getdefaulttimeout()
        self.family = socket.AF_INET if family < 0 else socket.AddressFamily(family)
        self.type = socket.SOCK_STREAM if type < 0 else socket.SocketKind(type & SOCKET_KIND_MASK)
        if fileno is not None and fileno not in running.kernel.files:
            raise error(errno.EBADF)
        self._stream: Stream = Stream() if fileno is None else running.kernel.files[fileno]
        self._stream.handles += 1
        self._is_open = True

    def _real_close(self) -> None:
        """``close`` calls this once no file from ``makefile`` is open."""
        if self._is_open:
            self._is_open = False
            self._stream.handles -= 1
        if self._stream.is_open and not self._stream.handles:
            self._stream.discard()

    def dup(self) -> Any:
        return Socket(self.family, self.type, fileno=self.fileno())

    def fileno(self) -> int:
        return self._stream.number if self._is_open and self._stream.is_open else -1

    def settimeout(self, timeout_s: float | None) -> None:
        self.timeout = timeout_s

    def gettimeout(self) -> Any:
        return self.timeout

    def setblocking(self, blocks: bool) -> None:
        self.timeout = None if blocks else 0.0

    def getblocking(self) -> bool:
        return bool(self.timeout != 0)

    def getsockopt(self, *_: object, **kwargs: object) -> Any:
        """Options are ignored, and read as 0."""
        return 0

    setsockopt = getsockopt
    set_inheritable = getsockopt

    def getsockname(self) -> Any:
        return self._stream.address

    def getpeername(self) -> Any:
        if self._stream.peer is None:
            raise error(errno.ENOTCONN)
        return self._stream.peer.address

    def bind(self, address: Any) -> None:
        if isinstance(address, tuple):
            host = address[0] or "0.0.0.0"
            port = address[1] or next(running.kernel.ports)
            address = (host, port)
        if key_of(address) in running.kernel.listeners:
            raise error(errno.EADDRINUSE)
        self._stream.address = address

    def listen(self, backlog: int = 0) -> None:
        if self._stream.backlog is None:
            self.bind(self._stream.address)
            self._stream.backlog = []
            running.kernel.listeners[key_of(self._stream.address)] = self._stream

    def accept(self) -> tuple[Socket, Any]:
        self._await_input(0)
        if not self._stream.backlog:
            raise error(errno.EINVAL)
        accepted = Socket(self.family, fileno=self._stream.backlog.pop(0).number)
        return accepted, accepted.getpeername()

    def connect_ex(self, address: Any) -> int:
        near = self._stream
        listener = running.kernel.listeners.get(key_of(address))
        near.address = ("127.0.0.1", next(running.kernel.ports))
        if self.type == socket.SOCK_DGRAM:  # Programs do this to find their own address.
            return 0
        if not isinstance(listener, Stream) or listener.backlog is None:
            return errno.ECONNREFUSED
        far = Stream(listener.process)
        far.address = address
        _connect(near, far)
        listener.backlog.append(far)
        listener.changed.notify()
        return 0

    def connect(self, address: Any) -> None:
        if number := self.connect_ex(address):
            raise error(number)

    def shutdown(self, how: int) -> None:
        if how != socket.SHUT_RD:
            self._stream.is_shut = True
            self._stream.write(END_OF_STREAM)
        if how != socket.SHUT_WR:
            self._stream.has_ended = True
            self._stream.changed.notify()

    def send(self, data: Any, flags: int = 0) -> int:
        stream = self._stream
        if stream.is_shut or stream.peer is None:
            raise error(errno.EPIPE)
        # As with TCP, the first write to a closed peer succeeds, and only the next one fails.
        stream.is_shut = not stream.peer.is_open
        payload = bytes(data)
        if payload:
            stream.write(payload)
        return len(payload)

    def sendall(self, data: Any, flags: int = 0) -> None:
        self.send(data)

    def sendmsg(self, buffers: Iterable[Any], ancillary: Any = (), *_: Any) -> int:
        if ancillary:
            raise error(errno.EOPNOTSUPP)
        return self.send(b"".join(buffers))

    def recv(self, size: int, flags: int = 0) -> bytes:
        self._await_input(flags)
        data = bytes(self._stream.received[:size])
        if not flags & socket.MSG_PEEK:
            del self._stream.received[:size]
        if flags & socket.MSG_WAITALL and 0 < len(data) < size:
            with contextlib.suppress(OSError):
                data += self.recv(size - len(data), flags)
        return data

    def recv_into(self, buffer: Any, nbytes: int = 0, flags: int = 0) -> int:
        view = memoryview(buffer).cast("B")
        if nbytes:
            view = view[:nbytes]
        received, *_ = self.recvmsg_into([view], 0, flags)
        return received

    def recvmsg_into(
        self, buffers: Iterable[Any], ancillary: int = 0, flags: int = 0
    ) -> tuple[int, list[Any], int, None]:
        views = [memoryview(buffer).cast("B") for buffer in buffers]
        data = self.recv(sum(map(len, views)), flags)
        copied = 0
        for view in views:
            part = data[copied : copied + len(view)]
            view[: len(part)] = part
            copied += len(part)
        return copied, [], 0, None

    def _await_input(self, flags: int) -> None:
        stream = self._stream
        timeout_s = 0 if flags & socket.MSG_DONTWAIT else self.timeout
        if not wait(lambda: stream.events() & POLLIN, (stream.changed,), timeout_s):
            raise error(errno.EAGAIN) if timeout_s == 0 else TimeoutError("timed out")
        if not stream.is_open:
            raise error(errno.EBADF)


def socketpair(*_: object) -> tuple[Socket, Socket]:
    """Stand in for ``socket.socketpair``."""
    near = Socket(socket.AF_UNIX)
    far = Socket(socket.AF_UNIX)
    _connect(near._stream, far._stream)
    return near, far


def _connect(near: Stream, far: Stream) -> None:
    near.peer = far
    far.peer = near
