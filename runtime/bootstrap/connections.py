"""Limits the bootstrap server's connections: their number, their bytes, their time and their share
of its thread.

aiohttp limits a line and a body. It accepts any number of connections, waits an hour for a request
and for ever for a client to read, and queues pipelined requests. So a ``Connection`` stands between
each socket and aiohttp's handler.

Reading needs no token, and SGLang's decode has none. A client without it is therefore limited, but
never refused for what other clients do.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable
from typing import Any, Final, cast

from kvpoll.runtime.system import clock
from kvpoll.runtime.system.port_limits import BOOTSTRAP, KIB, ConnectionLimit

AUTHENTICATED_MAX: Final = 4096
"""The most connections that have shown the token."""

ACCEPTED_AT_ONCE: Final = 16
"""A request takes a few turns of the event loop, and the connections accepted meanwhile must not
evict it.
"""

HEAD_BYTES_MAX: Final = 16 * KIB
"""What is read from a connection without the token in all its life, besides bodies whose length it
has announced.
"""

REQUESTS_MAX: Final = 32
"""Without the token, the response to this request closes the connection, which bounds the responses
left unread.
"""

IDLE_S: Final = 75.0
"""How long a connection stays open after a response. It exceeds the usual intervals of heartbeats
and scrapes.
"""

READ_BYTES: Final = 64 * KIB
HEAD_READ_BYTES: Final = 512
"""The size of one read, of an announced body and of anything else. Tiny headers and chunks are slow
to parse.
"""

LONG_READ_INTERVAL_S: Final = 0.001
"""Of the connections without the token that have more to send than one read, one is read in this
time.
"""


class Connections:
    """The open connections of one event loop.

    * request_s: the time for a request, from its first byte to its response.
    * on_malformed: receives what aiohttp's parser raises for a client's bytes.
    """

    def __init__(self, request_s: float, on_malformed: Callable[[Exception], None]) -> None:
        self.request_s = request_s
        self.on_malformed = on_malformed
        self.by_handler: dict[asyncio.Protocol, Connection] = {}
        self.unauthenticated: ConnectionLimit[Connection] = ConnectionLimit(BOOTSTRAP.connections)
        self.authenticated: ConnectionLimit[Connection] = ConnectionLimit(AUTHENTICATED_MAX)
        self.costly_work = asyncio.Lock()
        self.buffer = memoryview(bytearray(READ_BYTES))
        self.waiting_readers: dict[Connection, None] = {}
        self._next_read: asyncio.TimerHandle | None = None

    def read_later(self, connection: Connection) -> None:
        """Queue a connection for its next read."""
        self.waiting_readers[connection] = None
        if self._next_read is None:
            self._resume_next_reader()

    def _resume_next_reader(self) -> None:
        self._next_read = None
        if self.waiting_readers:
            connection = next(iter(self.waiting_readers))
            del self.waiting_readers[connection]
            connection.update_reading()
            self._next_read = asyncio.get_running_loop().call_later(
                LONG_READ_INTERVAL_S, self._resume_next_reader
            )


class _HandlerTransport:
    """The transport as aiohttp sees it. aiohttp resumes reading after each piece of a body, whoever
    has paused it.
    """

    def __init__(self, transport: asyncio.BaseTransport, on_change: Callable[[], None]) -> None:
        self.is_paused = False
        self._transport = transport
        self.on_change = on_change

    def __getattr__(self, name: str) -> Any:
        return getattr(self._transport, name)

    def pause_reading(self) -> None:
        self.is_paused = True
        self.on_change()

    def resume_reading(self) -> None:
        self.is_paused = False
        self.on_change()


class Connection(asyncio.BufferedProtocol):
    """One client's connection, which passes bytes to aiohttp's handler as far as the
    limits allow.
    """

    def __init__(self, connections: Connections, handler: asyncio.Protocol) -> None:
        self._connections = connections
        self._handler = handler
        self._host = ""
        self._is_authenticated = False
        self._is_idle = False
        self._is_discarding = False
        self._allowed_bytes = HEAD_BYTES_MAX
        self._read_bytes = HEAD_READ_BYTES
        self._responses = 0
        self._deadline: asyncio.TimerHandle | None = None
        self._waiting_task: asyncio.Task[object] | None = None

    # -- called by the server for each request

    def authenticate(self) -> None:
        """Lift the limits on bytes and requests, and count the connection where other clients
        cannot evict it.
        """
        self._is_authenticated = True
        self._connections.unauthenticated.discard(self)
        self._mark_as_newest()
        self.update_reading()

    def allow_body(self, body_bytes: int) -> None:
        """Read this many more bytes, for a body that the server is about to consume."""
        if body_bytes:
            self._allowed_bytes += body_bytes
            self._read_bytes = min(READ_BYTES, HEAD_READ_BYTES + body_bytes)
            self._connections.waiting_readers.pop(self, None)
            self.update_reading()

    def update_reading(self) -> None:
        """Read from the socket only while both the limits and the handler permit it."""
        # A client that has used up its bytes is paused and not closed, since they may hold a token
        # or announce a body. If they do not, the deadline ends the connection.
        is_within_limits = self._allowed_bytes > 0 and self not in self._connections.waiting_readers
        is_wanted = self._is_discarding or not self._handler_transport.is_paused
        if self._transport.is_closing():
            return
        if is_wanted and (self._is_authenticated or is_within_limits):
            self._transport.resume_reading()
        else:
            self._transport.pause_reading()

    async def delay_if_pipelined(self) -> None:
        """Make a request wait like a costly one if it was sent before the previous response."""
        if self._is_idle:
            async with self.costly_turn():
                pass

    def discard_body(self, bytes_max: int) -> None:
        """Drop the rest of a refused request. Most clients read the response only after they have
        sent it all.
        """
        self._is_discarding = True
        self.allow_body(bytes_max)

    @contextlib.asynccontextmanager
    async def costly_turn(self) -> AsyncIterator[None]:
        """Let the costly requests without the token take turns, so that cheap ones are served
        between any two.
        """
        if self._is_authenticated:
            yield
            return
        lock = self._connections.costly_work
        self._waiting_task = asyncio.current_task()
        try:
            await lock.acquire()
        finally:
            self._waiting_task = None
        began_s = clock.wall_s()
        try:
            yield
        finally:
            # A pause as long as the work leaves half of the thread, and of the engine's GIL, to
            # everything else.
            asyncio.get_running_loop().call_later(clock.wall_s() - began_s, lock.release)

    def finish_request(self) -> bool:
        """Record that a response is ready. Returns whether the connection may be used for another
        request.
        """
        self._responses += 1
        has_allowance = (
            self._responses < REQUESTS_MAX and self._allowed_bytes >= HEAD_BYTES_MAX // 2
        )
        may_continue = (self._is_authenticated or has_allowance) and not self._is_discarding
        if may_continue and not self._transport.is_closing():
            self._is_idle = True
            self._read_bytes = HEAD_READ_BYTES
            self._close_after(IDLE_S)
            self._mark_as_newest()
        return may_continue

    # -- called by the event loop

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Count the connection, which may evict another, and start its deadline."""
        self._transport = cast("asyncio.Transport", transport)
        if address := transport.get_extra_info("peername"):
            self._host = address[0]
        self._connections.by_handler[self._handler] = self
        self._close_after(self._connections.request_s)
        self._mark_as_newest()
        self._handler_transport = _HandlerTransport(transport, on_change=self.update_reading)
        self._handler.connection_made(cast("asyncio.Transport", self._handler_transport))

    def get_buffer(self, sizehint: int) -> memoryview:
        """Return space for the bytes that the client may still send."""
        if self._is_authenticated:
            return self._connections.buffer
        return self._connections.buffer[: min(self._allowed_bytes, self._read_bytes)]

    def buffer_updated(self, nbytes: int) -> None:
        """Pass received bytes on."""
        if self._is_idle:
            self._is_idle = False
            self._close_after(self._connections.request_s)
            self._mark_as_newest()  # A full port closes the idle connections before this one.
        self._allowed_bytes -= nbytes
        may_have_more = nbytes == self._read_bytes
        if may_have_more and not self._is_authenticated:
            self._connections.read_later(self)
        self.update_reading()
        if self._is_discarding:
            return
        try:
            self._handler.data_received(bytes(self._connections.buffer[:nbytes]))
        except Exception as error:
            # The parser lets some errors through, such as those of an invalid URL.
            self._connections.on_malformed(error)
            self._transport.abort()

    def pause_writing(self) -> None:
        """Make the handler wait until the client has read its responses."""
        self._handler.pause_writing()

    def resume_writing(self) -> None:
        """Let the handler continue."""
        self._handler.resume_writing()

    def connection_lost(self, exc: Exception | None) -> None:
        """Release all that the connection holds."""
        del self._connections.by_handler[self._handler]
        self._limit.discard(self)
        self._connections.waiting_readers.pop(self, None)
        if self._deadline is not None:
            self._deadline.cancel()
        if self._waiting_task is not None:
            self._waiting_task.cancel()  # It holds a body, and no longer counts against any limit.
        self._handler.connection_lost(exc)
        # A reference cycle would keep the handler's buffers.
        self._handler_transport.on_change = lambda: None

    @property
    def _limit(self) -> ConnectionLimit[Connection]:
        return (
            self._connections.authenticated
            if self._is_authenticated
            else self._connections.unauthenticated
        )

    def _mark_as_newest(self) -> None:
        evicted = self._limit.add(self, self._host)
        if evicted is not None:
            # close() would wait until the client has read its responses.
            evicted._transport.abort()

    def _close_after(self, delay_s: float) -> None:
        if self._deadline is not None:
            self._deadline.cancel()
        self._deadline = asyncio.get_running_loop().call_later(delay_s, self._transport.abort)
