"""The small HTTP server behind ``/metrics`` and the admin routes."""

from __future__ import annotations

import socket
import sys
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, Final
from wsgiref.simple_server import WSGIRequestHandler

from kvpoll.runtime.system import threads
from kvpoll.runtime.system.addresses import listen
from kvpoll.runtime.system.forks import keep_port_from_children
from kvpoll.runtime.transports.writing.writer_thread import accept

CONNECTIONS_MAX: Final = 16
"""Each connection has a thread. When there are more, the oldest is closed."""

CLOSE_LIMIT_S: Final = 1.0


class _QuietHandler(WSGIRequestHandler):
    def log_message(self, format: str, *arguments: Any) -> None:
        """No-op: there is no access log, and anyone can send a malformed request."""


class MetricsServer:
    """Serves a WSGI application until ``close``. port: the real one, where 0 asked for any. Raises OSError."""

    def __init__(self, app: Callable[..., Any], host: str, port: int, defects: threads.Defects | None) -> None:
        self._app = app
        self._listener = listen(host, port)
        ip, self.port = self._listener.getsockname()[:2]
        self.base_environ = {"SERVER_NAME": ip, "SERVER_PORT": str(self.port), "SCRIPT_NAME": ""}  # wsgiref reads it
        self._forget_port = keep_port_from_children(ip, self.port)
        self._connections: deque[socket.socket] = deque()
        self._is_open = True
        work = partial(threads.repeat, self._accept, lambda: self._is_open)
        self._thread = threads.Thread("kvpoll-metrics-server", work, defects=defects)
        self._thread.start()

    def close(self) -> None:
        """Stop listening, and end all connections."""
        self._is_open = False
        with suppress(OSError):
            self._listener.shutdown(socket.SHUT_RDWR)  # wakes the thread
        self._thread.join(CLOSE_LIMIT_S)
        self._listener.close()
        self._keep(0)
        self._forget_port()

    def get_app(self) -> Callable[..., Any]:
        """The application, as wsgiref's handler asks for it."""
        return self._respond

    def _accept(self) -> None:
        if (connection := accept(self._listener)) is None:
            return
        self._connections.append(connection)
        self._keep(CONNECTIONS_MAX)
        try:
            threads.Thread("kvpoll-metrics-request", partial(self._serve, connection), threads.no_recovery).start()
        except BaseException:
            connection.close()
            raise

    def _keep(self, count: int) -> None:
        while len(self._connections) > count:
            with suppress(OSError):
                self._connections.popleft().shutdown(socket.SHUT_RDWR)

    def _serve(self, connection: socket.socket) -> None:
        with connection, suppress(OSError, ValueError):  # the client has left, or its request is malformed
            _QuietHandler(connection, connection.getpeername(), self)  # type: ignore[arg-type]
            connection.shutdown(socket.SHUT_WR)

    def _respond(self, request: dict[str, Any], start: Callable[..., Any]) -> Any:
        try:
            return self._app(request, start)
        except BaseException as error:
            threads.note(error)
            start("500 Internal Server Error", [("Content-Type", "text/plain")], sys.exc_info())
            return [b"internal error; see the log\n"]
