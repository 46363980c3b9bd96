"""The small HTTP server behind ``/metrics`` and the admin routes, within the limits of
``port_limits.METRICS``.
"""

from __future__ import annotations

import io
import socket
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, Final, NamedTuple
from wsgiref.simple_server import WSGIRequestHandler

from kvpoll.runtime.system import clock, threads
from kvpoll.runtime.system.forks import keep_port_from_children
from kvpoll.runtime.system.port_limits import (
    METRICS,
    ConnectionLimit,
    client_host,
    listen_for_requests,
)
from kvpoll.runtime.transports.writing.writer_thread import accept

SCRAPES_PER_S: Final = 50
"""A scrape holds the engine's GIL for milliseconds. Clients beyond this rate wait in the kernel's
queue.
"""

BURST_S: Final = 2.0
"""After a quiet time, the requests of this many seconds are served without a pause."""

QUEUE_S: Final = 5.0
"""The kernel queues the connections of this many seconds. The clients in a longer queue would have
given up.
"""

EVICTION_GRACE_S: Final = 0.05
CLOSE_LIMIT_S: Final = 1.0


class _RequestCut(ConnectionAbortedError):
    """A request has ended early or has reached a limit. wsgiref closes its connection without a
    response.
    """


class _LimitedRequest(io.RawIOBase):
    """The bytes of one request. Reading raises _RequestCut once it is too long or has taken too
    long.
    """

    def __init__(self, connection: socket.socket) -> None:
        self._connection = connection
        self._left_bytes = METRICS.request_bytes
        self._deadline_s = clock.wall_s() + METRICS.request_s

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        left_s = self._deadline_s - clock.wall_s()
        if left_s <= 0 or not self._left_bytes:
            raise _RequestCut("the request is too long or too slow")
        self._connection.settimeout(left_s)  # The last one set also bounds sending the response.
        try:
            received = self._connection.recv_into(buffer, min(len(buffer), self._left_bytes))
        except TimeoutError:
            raise _RequestCut("the request is too slow") from None
        # http.server would take this for the end of the headers, and serve half a request.
        if not received:
            raise _RequestCut("the request is incomplete")
        self._left_bytes -= received
        return received


class _Client(NamedTuple):
    connection: socket.socket
    thread: threading.Thread

    def evict(self) -> None:
        """End the connection, but give a request that has arrived completely a moment to be
        answered.
        """
        with suppress(OSError):
            self.connection.shutdown(socket.SHUT_RD)
        self.thread.join(EVICTION_GRACE_S)
        self.hang_up()
        # Otherwise the limit would bound the sockets, but not the threads.
        self.thread.join(CLOSE_LIMIT_S)

    def hang_up(self) -> None:
        with suppress(OSError):
            self.connection.shutdown(socket.SHUT_RDWR)


class _QuietHandler(WSGIRequestHandler):
    def setup(self) -> None:
        """Read the request through its limits."""
        super().setup()
        self.rfile.close()
        self.rfile = io.BufferedReader(_LimitedRequest(self.connection))

    def get_environ(self) -> dict[str, Any]:
        """Serve HTTP/0.9 too: Python 3.14 gives its headers a type that wsgiref cannot read."""
        self.headers = self.headers or self.MessageClass()
        return super().get_environ()

    def get_stderr(self) -> io.StringIO:
        """Discard wsgiref's traceback for a response that could not be sent. ``_respond`` records
        all others.
        """
        return io.StringIO()

    def log_message(self, format: str, *arguments: Any) -> None:
        """No-op: there is no access log, and anyone can send a malformed request."""


class MetricsServer:
    """Serves a WSGI application until ``close``. port: the real one, where 0 asked for any. Raises
    OSError.
    """

    def __init__(
        self,
        app: Callable[..., Any],
        host: str,
        port: int,
        defects: threads.Defects | None,
        *,
        requests_per_s: float = SCRAPES_PER_S,
    ) -> None:
        self._app = app
        self._listener = listen_for_requests(host, port, METRICS)
        self._listener.listen(int(QUEUE_S * requests_per_s))
        ip, self.port = self._listener.getsockname()[:2]
        # wsgiref reads it
        self.base_environ = {"SERVER_NAME": ip, "SERVER_PORT": str(self.port), "SCRIPT_NAME": ""}
        self._forget_port = keep_port_from_children(ip, self.port)
        self._clients: ConnectionLimit[_Client] = ConnectionLimit(METRICS.connections)
        self._request_interval_s = 1 / requests_per_s
        self._next_accept_s = clock.wall_s() - BURST_S
        self._lock = threading.Lock()
        self._closed = threading.Event()
        work = partial(threads.repeat, self._accept, lambda: not self._closed.is_set())
        self._thread = threads.Thread("kvpoll-metrics-server", work, defects=defects)
        self._thread.start()

    def close(self) -> None:
        """Stop listening, and end all connections."""
        self._closed.set()
        with suppress(OSError):
            self._listener.shutdown(socket.SHUT_RDWR)  # wakes the thread
        self._thread.join(CLOSE_LIMIT_S)
        self._listener.close()
        for client in self._clients.oldest_first():
            client.hang_up()
        self._forget_port()

    def get_app(self) -> Callable[..., Any]:
        """The application, as wsgiref's handler asks for it."""
        return self._respond

    def _accept(self) -> None:
        pause_s = self._next_accept_s - clock.wall_s()
        if pause_s > 0:
            self._closed.wait(pause_s)
        if (connection := accept(self._listener)) is None:
            return
        thread = threads.Thread(
            "kvpoll-metrics-request", partial(self._serve, connection), threads.no_recovery
        )
        client = _Client(connection=connection, thread=thread)
        host = client_host(connection)
        with self._lock:
            evicted = self._clients.add(client, host)
        if evicted is not None:
            evicted.evict()
        try:
            thread.start()
        except BaseException:
            self._release(client)
            raise

    def _release(self, client: _Client) -> None:
        with self._lock:
            self._clients.discard(client)
        client.connection.close()

    def _serve(self, connection: socket.socket) -> None:
        try:
            with suppress(OSError, ValueError):  # the client has left, or its request is malformed
                _QuietHandler(connection, connection.getpeername(), self)  # type: ignore[arg-type]
                connection.shutdown(socket.SHUT_WR)
        finally:
            self._release(_Client(connection=connection, thread=threading.current_thread()))

    def _respond(self, request: dict[str, Any], start: Callable[..., Any]) -> Any:
        with self._lock:
            self._next_accept_s = (
                max(self._next_accept_s, clock.wall_s() - BURST_S) + self._request_interval_s
            )
        try:
            return self._app(request, start)
        except _RequestCut:
            # The client's body has not arrived, which is no defect of the application.
            raise
        except BaseException as error:
            threads.note(error)
            start("500 Internal Server Error", [("Content-Type", "text/plain")], sys.exc_info())
            return [b"internal error; see the log\n"]
