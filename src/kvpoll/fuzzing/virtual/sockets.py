"""Stream sockets between virtual processes. All are on one host, and buffers have no limit.

A message fault delays a process's streams, except HTTP. It loses an HTTP response by closing the
connection.
"""

from __future__ import annotations

import contextlib
import errno
import re
import socket
from collections.abc import Iterable
from select import POLLIN, POLLOUT
from typing import Any, Final

from kvpoll.fuzzing.virtual.files import File, error
from kvpoll.fuzzing.virtual.kernel import Message, Process, running, wait

HTTP: Final = re.compile(rb"HTTP/1\.\d \d+|[A-Z]+ /\S* HTTP/")


class Stream(File):
    """The kernel's side of a socket. backlog: the connections to accept, if it listens."""

    def __init__(self, process: Process | None = None) -> None:
        super().__init__(process)
        self.address: Any = ("0.0.0.0", 0)
        self.peer: Stream | None = None
        self.backlog: list[Stream] | None = None
        self.received, self.handles = bytearray(), 0
        self.has_ended = self.is_shut = self.is_http = False

    def events(self) -> int:
        return (POLLIN if self.received or self.has_ended or self.backlog else 0) | (
            POLLOUT if self.peer else 0
        )

    def write(self, data: bytes) -> None:
        """Send bytes, or the end of the stream if there are none."""
        if (peer := self.peer) is None:
            return

        def deliver() -> None:
            peer.received += b"" if peer.has_ended else data
            peer.has_ended |= not data
            peer.changed.notify()

        if peer.process is self.process or self.process.is_dead:
            deliver()
            return
        head, kernel = HTTP.match(data), self.process.kernel
        self.is_http |= head is not None
        is_sent = self.process.send(
            deliver, may_drop=data.startswith(b"HTTP/"), may_delay=not self.is_http
        )
        if head:
            now = kernel.clock.now
            kernel.messages.append(
                Message(
                    self.process.name, peer.process.name, (data,), now, now if is_sent else None
                )
            )
        if not is_sent:
            self.write(b"")

    def discard(self) -> None:
        listeners = self.process.kernel.listeners
        if listeners.get(key_of(self.address)) is self:
            del listeners[key_of(self.address)]
        for each in self.backlog or ():
            each.discard()
        self.has_ended = self.is_shut = True
        self.write(b"")
        super().discard()


def key_of(address: Any) -> Any:
    """The port of an internet address, or the path of a Unix one."""
    return int(address[1]) if isinstance(address, tuple) else address


class Socket(socket.socket):
    """``socket.socket``. It inherits ``makefile`` and ``close``, and never has a
    real descriptor.
    """

    family: Any = socket.AF_INET
    type: Any = socket.SOCK_STREAM
    timeout: Any = None

    def __init__(
        self, family: int = -1, type: int = -1, proto: int = -1, fileno: int | None = None
    ) -> None:
        self._io_refs, self._closed, self.timeout = 0, False, socket.getdefaulttimeout()
        self.family = socket.AF_INET if family < 0 else socket.AddressFamily(family)
        self.type = socket.SOCK_STREAM if type < 0 else socket.SocketKind(type & 0xF)
        if fileno is not None and fileno not in running.kernel.files:
            raise error(errno.EBADF)
        self._stream: Stream = Stream() if fileno is None else running.kernel.files[fileno]
        self._stream.handles += 1
        self._is_open = True

    def _real_close(self) -> None:
        self._stream.handles, self._is_open = self._stream.handles - self._is_open, False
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

    def getsockopt(self, *_: Any, **more: Any) -> Any:
        return 0

    setsockopt = set_inheritable = getsockopt

    def getsockname(self) -> Any:
        return self._stream.address

    def getpeername(self) -> Any:
        if self._stream.peer is None:
            raise error(errno.ENOTCONN)
        return self._stream.peer.address

    def bind(self, address: Any) -> None:
        if isinstance(address, tuple):
            address = (address[0] or "0.0.0.0", address[1] or next(running.kernel.ports))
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
        own, listener = self._stream, running.kernel.listeners.get(key_of(address))
        own.address = ("127.0.0.1", next(running.kernel.ports))
        if self.type == socket.SOCK_DGRAM:  # programs do this to find their own address
            return 0
        if not isinstance(listener, Stream) or listener.backlog is None:
            return errno.ECONNREFUSED
        own.peer = theirs = Stream(listener.process)
        theirs.peer, theirs.address = own, address
        listener.backlog.append(theirs)
        listener.changed.notify()
        return 0

    def connect(self, address: Any) -> None:
        if number := self.connect_ex(address):
            raise error(number)

    def shutdown(self, how: int) -> None:
        if how != socket.SHUT_RD:
            self._stream.is_shut = True
            self._stream.write(b"")
        if how != socket.SHUT_WR:
            self._stream.has_ended = True
            self._stream.changed.notify()

    def send(self, data: Any, flags: int = 0) -> int:
        own = self._stream
        if own.is_shut or own.peer is None:
            raise error(errno.EPIPE)
        own.is_shut = not own.peer.is_open  # the first write to a closed peer succeeds
        if data := bytes(data):
            own.write(data)
        return len(data)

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
        return self.recvmsg_into([memoryview(buffer).cast("B")[: nbytes or None]], 0, flags)[0]

    def recvmsg_into(
        self, buffers: Iterable[Any], ancillary: int = 0, flags: int = 0
    ) -> tuple[int, Any, int, Any]:
        views = [memoryview(each).cast("B") for each in buffers]
        data, done = self.recv(sum(map(len, views)), flags), 0
        for view in views:
            part = data[done : done + len(view)]
            view[: len(part)] = part
            done += len(part)
        return done, [], 0, None

    def _await_input(self, flags: int) -> None:
        own, timeout_s = self._stream, 0 if flags & socket.MSG_DONTWAIT else self.timeout
        if not wait(lambda: own.events() & POLLIN, (own.changed,), timeout_s):
            raise error(errno.EAGAIN) if timeout_s == 0 else TimeoutError("timed out")
        if not own.is_open:
            raise error(errno.EBADF)


def socketpair(*_: Any) -> tuple[Socket, Socket]:
    """``socket.socketpair``."""
    near, far = Socket(socket.AF_UNIX), Socket(socket.AF_UNIX)
    near._stream.peer, far._stream.peer = far._stream, near._stream
    return near, far
