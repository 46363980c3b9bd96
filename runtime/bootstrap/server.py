"""The bootstrap server: SGLang's HTTP API on top of the protocol's state machines, embedded in
prefill or standalone.

This module only handles HTTP; ``table.RankTable`` and ``table.DpEntries`` hold the state. Responses
with 200, 404 and 503 match SGLang's field by field. Where SGLang's server answers 500 after a
partial change, this one answers 4xx with ``{"error": reason}`` and changes nothing.

Every response has the server's epoch in the header ``X-Kvpoll-Epoch``. The topology includes it as
``server_epoch`` only on request (``&server_epoch=1``), since SGLang's client cannot read a topology
with an unknown field.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import hmac
import logging
import os
import socket
import threading
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, Final, NamedTuple, TypeVar

import msgspec
from aiohttp import web
from aiohttp.http_exceptions import HttpProcessingError
from prometheus_client import (
    CONTENT_TYPE_LATEST,
    CollectorRegistry,
    Counter,
    Gauge,
    generate_latest,
)

from kvpoll.runtime.bootstrap.connections import ACCEPTED_AT_ONCE, Connection, Connections
from kvpoll.runtime.bootstrap.proofs import CLAIMED_HEADER, PROOF_HEADER, STALE_PROOF, proven_epoch
from kvpoll.runtime.bootstrap.rows import (
    EPOCH_HEADER,
    RANKS_MAX,
    TOPOLOGY,
    Place,
    Refused,
    Registration,
    RoomEntry,
    RoomQuery,
    one_line,
    query_token,
    read,
)
from kvpoll.runtime.bootstrap.table import DpEntries, RankTable
from kvpoll.runtime.system import clock as runtime_clock
from kvpoll.runtime.system import threads
from kvpoll.runtime.system.addresses import Address, is_loopback, parse_host
from kvpoll.runtime.system.forks import keep_port_from_children
from kvpoll.runtime.system.logs import is_due
from kvpoll.runtime.system.own_host import next_epoch, own_token
from kvpoll.runtime.system.port_limits import BACKLOG, BOOTSTRAP, KIB, listen_for_requests
from kvpoll.spec.protocol import REFERENCE, Profile, Protocol, load
from kvpoll.spec.source import BadInput
from kvpoll.spec.trace import NodeStarted, NodeStopped
from kvpoll.statemachine.machine import Machine

PORT: Final = 8998
"""SGLang's default (--disaggregation-bootstrap-port)."""
MISSING_NAMED: Final = 64
"""How many missing ranks ``GET /ready`` names. All are counted."""
ENTRIES_MAX: Final = 262_144
"""The most rooms whose DP rank is stored at a time."""
BODY_BYTES_MAX: Final = 1 << 20
DISCARDED_BYTES_MAX: Final = 16 << 20
"""How much of a refused body is read and dropped, so that its sender gets to see the response."""
START_LIMIT_S: Final = 10.0
CLOSE_LIMIT_S: Final = 5.0
QUERY_ROOMS_MAX: Final = 65_536
UNAUTHENTICATED_QUERY_ROOMS_MAX: Final = 8192
"""The most rooms in one query, with the token and without it."""
CHEAP_QUERY_BYTES: Final = 8 * KIB
CHEAP_QUERY_NUMBERS: Final = 256
"""A query that exceeds either of these counts as costly."""
HANDLERS_LIMIT_S: Final = 1.0
"""How long requests in progress may take to end when the server is closed."""

logger = logging.getLogger(__name__)
S = TypeVar("S")
_Handler = Callable[[web.Request], Awaitable[web.StreamResponse]]


class Limits(NamedTuple):
    """What a server accepts at most: ranks of the engine, stored DP ranks, bytes of a request,
    rooms in a query.

    By default the last two are lower for a client without the token. Any other value applies to all
    clients.
    """

    ranks: int = RANKS_MAX
    dp_entries: int = ENTRIES_MAX
    body_bytes: int = BODY_BYTES_MAX
    query_rooms: int | None = None


def _drop_traceback(error: BaseException | None) -> None:
    """Break the reference cycle between a failed request and the exception that aiohttp stores for
    it.

    The client's bytes would otherwise stay until a full garbage collection, which an engine rarely
    runs.
    """
    if error is not None:
        error.__traceback__ = None


class _Seldom(logging.Filter):
    """Reduces aiohttp's tracebacks for malformed HTTP, which anyone can send, to one rate-limited
    line.
    """

    def __init__(self) -> None:
        super().__init__()
        self._told: dict[str, float] = {}

    def filter(self, record: logging.LogRecord) -> bool:
        """Is it time for another line?"""
        error = record.exc_info[1] if record.exc_info else None
        if isinstance(error, HttpProcessingError | web.RequestPayloadError):
            record.msg, record.args, record.exc_info = (
                "malformed HTTP request: %s",
                (one_line(error),),
                None,
            )
            record.levelno, record.levelname = logging.WARNING, "WARNING"
            record.exc_text = None
            _drop_traceback(error)
        return is_due(self._told, str(record.msg))


_http = logging.getLogger(f"{__name__}.http")
_http.addFilter(_Seldom())


def _log_malformed(error: BaseException) -> None:
    _http.warning("malformed HTTP request: %s", one_line(error))


def _note(loop: asyncio.AbstractEventLoop, about: dict[str, Any]) -> None:
    """Handle an event loop error. Out of file descriptors, asyncio retries each second and would
    log a hundred tracebacks each time, and as many if the listener has been closed meanwhile.
    """
    error = about.get("exception")
    if isinstance(error, OSError) and error.errno in (errno.EMFILE, errno.ENFILE):
        _http.error("cannot accept connections: %s (ulimit -n)", error.strerror)
    elif error is None or isinstance(error, OSError):
        loop.default_exception_handler(about)
    elif not (isinstance(error, ValueError) and "_start_serving" in about["message"]):
        threads.note(error)


class BootstrapServer:
    """The bootstrap server of one prefill engine, in its own thread. Use ``start`` and ``close``,
    or a ``with`` block.

    * protocol, profile: by default ``load()``, and the protocol's profile "reference".
    * host, port: where to listen. Port 0 picks a free one, which the attribute ``port`` has after
      ``start``.
    * token: writes (PUT and DELETE /route, POST /register_dp_rank) need
      ``Authorization: Bearer <token>``. On loopback it defaults to a token that the same user's
      ranks send automatically. A query claims DP entries only if it shows or proves the token.
    * is_open: writes need no token. SGLang's prefill ranks send none, so they can register only at
      an open server. SGLang's decode always works.
    * epoch: must differ from that of every earlier server at this address; generated by default.
    * clock: returns the time in seconds. It expires the DP entries, which record the prefill DP
      rank of each room.
    * emit, now, node: ``emit`` receives the trace events NodeStarted and NodeStopped in the
      server's thread, with ``now()`` as their time and ``node`` as their name.
    * limits: see ``Limits``.

    Raises BadInput for an unusable host, port or token, before anything is started.
    """

    def __init__(
        self,
        protocol: Protocol | None = None,
        profile: Profile | None = None,
        host: str = "127.0.0.1",
        port: int = PORT,
        token: str | None = None,
        *,
        is_open: bool = False,
        epoch: int | None = None,
        clock: Callable[[], float] | None = None,
        emit: Callable[[Any], None] | None = None,
        now: Callable[[], float] | None = None,
        node: str = "bootstrap",
        limits: Limits | None = None,
    ) -> None:
        self.limits = limits = limits or Limits()
        if not 0 <= port <= 65535:
            raise BadInput(f"port {port} is not between 0 and 65535; 0 picks a free port")
        host = parse_host(host)
        if token is None and not is_open and not is_loopback(host):
            raise BadInput(
                f"host {host}: other hosts could register ranks; set a token: "
                "`openssl rand -hex 32 > token`, then --token-file token"
            )
        if token is not None and not (
            token.isascii() and token.isprintable() and token and " " not in token
        ):
            raise BadInput("the token must be printable ASCII without spaces, and not empty")
        protocol = protocol or load()
        profile = profile or protocol.profile(REFERENCE)
        self.profile = profile
        self.host = host
        self.port = port
        self.node = node
        self.epoch = epoch
        self.table = RankTable(protocol, profile)
        clock = clock or runtime_clock.now_s
        self.entries = DpEntries(Machine("dp_entry", profile), profile, limits.dp_entries, clock)
        self.metrics = CollectorRegistry()
        self._requests = Counter(
            "kvpoll_bootstrap_requests",
            "HTTP requests by route and status.",
            ["route", "code"],
            registry=self.metrics,
        )
        self._refused = Counter(
            "kvpoll_bootstrap_refused",
            "Requests that changed nothing, by reason.",
            ["reason"],
            registry=self.metrics,
        )
        self._token = None if is_open else token or own_token()
        self._accepted_tokens = (
            () if self._token is None else (self._token, query_token(self._token))
        )
        self._emit = emit or (lambda event: None)
        self._now = now or runtime_clock.now_s
        self._listener: socket.socket | None = None
        self._thread: threading.Thread | None = None
        self._loop: asyncio.AbstractEventLoop | None = None
        self._stop: asyncio.Event | None = None
        self._failure: BaseException | None = None
        self._is_closing = False
        self.defects = threads.Defects(node)
        self._watch_tables()

    # -- start and close

    @property
    def address(self) -> str:
        """The server's ``host:port``, for clients."""
        return str(Address(self.host, self.port))

    def listen(self) -> None:
        """Bind the port before ``start``. Clients that connect meanwhile are served afterwards.
        Raises BadInput.
        """
        self._listener = self._listener or self._bind()

    def start(self) -> BootstrapServer:
        """Start to serve, and return the server. Raises BadInput if it cannot listen, and leaves no
        thread or socket then. Raises RuntimeError on a second call, or if the thread fails to
        start.
        """
        if self._thread is not None:
            raise RuntimeError("this server was already started; create a new one")
        self.listen()
        started = threading.Event()
        assert self._listener is not None
        work = partial(self._run_thread, self._listener, started)
        self._thread = threads.Thread(f"bootstrap {self.address}", work, defects=self.defects)
        self._thread.start()
        if not started.wait(START_LIMIT_S) or self._failure is not None:
            self.close()
            raise RuntimeError(
                f"the bootstrap server at {self.address} did not start"
            ) from self._failure
        return self

    def _run_thread(self, listener: socket.socket, started: threading.Event) -> None:
        """Serve until ``close``. An event loop that dies is replaced, and the port and the tables
        stay.
        """

        def serve() -> None:
            try:
                asyncio.run(self._serve(listener, started))
            except BaseException as error:
                if not started.is_set():
                    self._failure = error
                raise

        with contextlib.ExitStack() as last:
            last.callback(started.set)
            last.callback(keep_port_from_children(*listener.getsockname()[:2]))
            last.callback(listener.close)
            threads.repeat(serve, lambda: not self._is_closing and self._failure is None)

    def close(self) -> None:
        """Stop listening and end the thread, within five seconds. Thread-safe and idempotent."""
        self._is_closing = self._thread is not None
        loop, stop, thread = self._loop, self._stop, self._thread
        if loop is not None and stop is not None:
            with contextlib.suppress(RuntimeError):  # the loop has ended by itself
                loop.call_soon_threadsafe(stop.set)
        if thread is not None and thread is not threading.current_thread():
            thread.join(CLOSE_LIMIT_S)

    def __enter__(self) -> BootstrapServer:
        return self.start()

    def __exit__(self, *exception: object) -> None:
        self.close()

    def _bind(self) -> socket.socket:
        """A listening socket, made before anything is started, so that a bad address leaves nothing
        behind.
        """
        try:
            listener = listen_for_requests(self.host, self.port, BOOTSTRAP)
        except socket.gaierror:
            raise BadInput(
                f"{self.host!r}: is not an address or name of this machine; try 127.0.0.1"
            ) from None
        except OSError as error:
            cause = os.strerror(error.errno) if error.errno is not None else str(error)
            fix = "choose another port, or stop the process that uses it"
            if error.errno != errno.EADDRINUSE:
                fix = "choose an address of this machine and a port that you may use"
            raise BadInput(f"{self.address}: cannot listen: {cause}; {fix}") from None
        self.port = listener.getsockname()[1]
        return listener

    async def _serve(self, listener: socket.socket, started: threading.Event) -> None:
        self._loop = asyncio.get_running_loop()
        self._loop.set_exception_handler(_note)
        self._stop = asyncio.Event()
        request_s = max(BOOTSTRAP.request_s, 2 * self.profile.number("http_timeout_s"))
        self._connections = Connections(request_s=request_s, on_malformed=_log_malformed)
        self.epoch = epoch = next_epoch() if self.epoch is None else self.epoch
        app = web.Application(middlewares=[self._guard], client_max_size=self.limits.body_bytes)
        app.add_routes(
            [
                web.get("/health", self._health),
                web.get("/ready", self._ready),
                web.get("/metrics", self._metrics),
                web.get("/route", self._get_route, allow_head=False),
                web.put("/route", self._put_route),
                web.delete("/route", self._delete_route),
                web.post("/register_dp_rank", self._register_dp_rank),
                web.post("/query_dp_ranks", self._query_dp_ranks),
            ]
        )
        runner = web.AppRunner(
            app,
            logger=_http,
            access_log=None,
            shutdown_timeout=HANDLERS_LIMIT_S,
            auto_decompress=False,
        )
        async with contextlib.AsyncExitStack() as last:
            # asyncio closes it, and the port must outlive this event loop
            own = last.enter_context(listener.dup())
            last.push_async_callback(runner.cleanup)
            await runner.setup()
            assert runner.server is not None
            accept = await self._loop.create_server(
                partial(self._accept, runner.server), sock=own, backlog=ACCEPTED_AT_ONCE
            )
            last.callback(accept.close)
            # asyncio uses one number for the kernel's queue and for the accepts of a turn.
            listener.listen(BACKLOG)
            if not started.is_set():
                self._tell(NodeStarted(self._now(), self.node, epoch))
                started.set()
            if not self._is_closing:
                await self._stop.wait()
            listener.close()
        self._tell(NodeStopped(self._now(), self.node, epoch))

    def _accept(self, server: web.Server) -> Connection:
        return Connection(self._connections, handler=server())

    def _tell(self, event: Any) -> None:
        """Emit a trace event. An observer's exception must not affect the server."""
        try:
            self._emit(event)
        except Exception:
            logger.exception("the listener of the bootstrap server's trace raised at %s", event)

    def _watch_tables(self) -> None:
        def watch(name: str, help_text: str, read: Callable[[], float]) -> None:
            Gauge(f"kvpoll_bootstrap_{name}", help_text, registry=self.metrics).set_function(read)

        watch("ranks_registered", "Distinct ranks in the table.", lambda: len(self.table))
        watch(
            "ranks_expected",
            "Ranks of the engine; 0 before the first registered.",
            lambda: self.table.expected or 0,
        )
        watch(
            "ready",
            "1 when every expected distinct rank is registered.",
            lambda: float(self._is_complete()),
        )
        watch("dp_entries", "Rooms with a registered DP rank.", lambda: len(self.entries))
        watch(
            "defects", "Unexpected exceptions in this server.", lambda: self.defects.counts.total()
        )
        watch("epoch", "Process epoch of this server.", lambda: self.epoch or 0)

    # -- every request

    @web.middleware
    async def _guard(self, request: web.Request, handler: _Handler) -> web.StreamResponse:
        """Turn every outcome into a response with the server's epoch, and count it."""
        connection = self._connections.by_handler.get(request.protocol)
        if connection is not None and self._is_authenticated(request):
            connection.authenticate()
        elif connection is not None:
            await connection.delay_if_pipelined()
        try:
            self.entries.expire()  # also those that nobody asks for any more
            response = await handler(request)
        except Refused as refusal:
            self._refused.labels(refusal.reason).inc()
            response = _error(refusal.status, str(refusal))
            if refusal.status == 401:
                response.headers["WWW-Authenticate"] = "Bearer"
        except web.HTTPException as error:
            _drop_traceback(error)
            self._refused.labels(_REASONS.get(error.status, "not_http")).inc()
            response = _error(error.status, error.reason)
            if "Allow" in error.headers:
                response.headers["Allow"] = error.headers["Allow"]
        except Exception as error:
            self.defects.note(error, f"{request.method} {request.path!r}")
            response = _error(500, "internal error in the bootstrap server; see its log")
        self._finish(request, response)
        response.headers[EPOCH_HEADER] = str(self.epoch)
        resource = request.match_info.route.resource
        self._requests.labels(
            resource.canonical if resource else "other", str(response.status)
        ).inc()
        return response

    def _finish(self, request: web.Request, response: web.StreamResponse) -> None:
        """Make a response close its connection if that has reached a limit, or has not sent its
        whole body.
        """
        connection = self._connections.by_handler.get(request.protocol)
        if connection is None:
            return
        if not request.content.is_eof():
            connection.discard_body(bytes_max=DISCARDED_BYTES_MAX)
        if not connection.finish_request():
            response.force_close()

    def _connection(self, request: web.Request) -> Connection:
        """Return the connection of a request. Raises Refused if it has ended."""
        connection = self._connections.by_handler.get(request.protocol)
        if connection is None:
            raise Refused(400, "cut_off", "the connection ended before the response")
        return connection

    async def _body(self, request: web.Request) -> bytes:
        """Receive the body of a request. Raises Refused."""
        bytes_max = self.limits.body_bytes
        if bytes_max == BODY_BYTES_MAX and not self._is_trusted(request):
            bytes_max = BOOTSTRAP.request_bytes
        too_large = f"the body is larger than {bytes_max} bytes"
        announced_bytes = request.content_length or 0
        if announced_bytes > bytes_max:
            raise Refused(413, "too_large", too_large)
        self._connection(request).allow_body(announced_bytes)
        try:
            # The client has given up after this time; one that sends a byte a minute must not keep
            # us.
            async with asyncio.timeout(self.profile.number("http_timeout_s")):
                return await request.read()
        except TimeoutError:
            raise Refused(408, "too_slow", "the body did not arrive in time") from None
        except ConnectionError:
            raise Refused(400, "cut_off", "the connection ended before the body did") from None
        except (web.RequestPayloadError, HttpProcessingError) as error:
            raise Refused(400, "malformed", one_line(error)) from None
        except web.HTTPRequestEntityTooLarge:
            raise Refused(413, "too_large", too_large) from None
        finally:
            _drop_traceback(request.content.exception())

    def _is_authenticated(self, request: web.Request) -> bool:
        """Return whether a request has a proof, the token, or the derived one for queries."""
        if self._proven_epoch(request) is not None:
            return True
        return any(_shows(request, token) for token in self._accepted_tokens)

    def _proven_epoch(self, request: web.Request) -> str | None:
        proof = request.headers.get(PROOF_HEADER)
        if proof is None or self._token is None or request.transport is None:
            return None
        return proven_epoch(self._token, proof, request.transport)

    def _is_trusted(self, request: web.Request) -> bool:
        """Return whether a request may claim DP entries and be of the full size, as any may at an
        open server.
        """
        return self._token is None or self._is_authenticated(request)

    def _require_token(self, request: web.Request) -> None:
        if self._token is not None and not _shows(request, self._token):
            raise Refused(401, "unauthorized", "this request needs the server's bearer token")

    # -- routes

    async def _health(self, request: web.Request) -> web.Response:
        """SGLang's heartbeat. A rank that names itself in the query gets 404 unless that instance
        is registered.
        """
        if request.query:
            asked = read(Place, request.query)
            if not self.table.lists(asked.coordinate, asked.process_epoch):
                raise Refused(404, "unknown_rank", "this rank is not registered")
        return web.Response(text="OK")

    async def _ready(self, request: web.Request) -> web.Response:
        """Report whether every distinct rank is registered, regardless of the number of PUTs."""
        async with self._connection(request).costly_turn():
            is_complete = self._is_complete()
            missing = self.table.missing(MISSING_NAMED)
        answer = {
            "ready": is_complete,
            "registered": len(self.table),
            "expected": self.table.expected,
            "missing": missing,
            "server_epoch": self.epoch,
        }
        return web.json_response(answer, status=200 if is_complete else 503)

    async def _metrics(self, request: web.Request) -> web.Response:
        async with self._connection(request).costly_turn():
            return web.Response(
                body=generate_latest(self.metrics), headers={"Content-Type": CONTENT_TYPE_LATEST}
            )

    async def _get_route(self, request: web.Request) -> web.Response:
        place = read(Place, request.query).coordinate
        if place != TOPOLOGY:
            return web.json_response(msgspec.to_builtins(self.table.endpoint(place)))
        answer = self.table.topology().as_json()
        if "server_epoch" in request.query:
            answer["server_epoch"] = self.epoch
        return web.json_response(answer)

    async def _put_route(self, request: web.Request) -> web.Response:
        self._require_token(request)
        info = read(Registration, await self._body(request))
        count = info.topology.rank_count
        if count > self.limits.ranks:
            raise Refused(
                400,
                "malformed",
                f"an engine of {count} ranks; a server takes {self.limits.ranks} at most",
            )
        self.table.register(info)
        return web.Response(text="OK")

    async def _delete_route(self, request: web.Request) -> web.Response:
        self._require_token(request)
        asked = read(Place, request.query)
        self.table.unregister(asked.coordinate, asked.process_epoch, asked.suspended)
        return web.Response(text="OK")

    async def _register_dp_rank(self, request: web.Request) -> web.Response:
        self._require_token(request)
        entry = read(RoomEntry, await self._body(request))
        self.entries.register((entry.bootstrap_room, entry.attempt), entry.dp_rank)
        return web.Response(text="OK")

    async def _query_dp_ranks(self, request: web.Request) -> web.Response:
        body = await self._body(request)
        if self._proven_epoch(request) not in (None, str(self.epoch)):
            raise Refused(STALE_PROOF, "stale_epoch", "the proof is for another server epoch")
        is_cheap = len(body) <= CHEAP_QUERY_BYTES and body.count(b",") < CHEAP_QUERY_NUMBERS
        if is_cheap:
            return self._answer_query(body, is_trusted=self._is_trusted(request))
        async with self._connection(request).costly_turn():
            return self._answer_query(body, is_trusted=self._is_trusted(request))

    def _answer_query(self, body: bytes, *, is_trusted: bool) -> web.Response:
        query = read(RoomQuery, body)
        rooms_max = self.limits.query_rooms
        if rooms_max is None:
            rooms_max = QUERY_ROOMS_MAX if is_trusted else UNAUTHENTICATED_QUERY_ROOMS_MAX
        if len(query.bootstrap_rooms) > rooms_max:
            raise Refused(413, "too_large", f"a query may name {rooms_max} rooms at most")
        # A query with an epoch claims its entries, which hides them from every other decode
        # replica.
        if query.epoch is not None and not is_trusted:
            ranks = {pair: self.entries.peek(pair) for pair in query.asked}
        else:
            ranks = {pair: self.entries.rank(pair, query.epoch) for pair in query.asked}
        return web.json_response(
            {_shown(pair): rank for pair, rank in ranks.items() if rank is not None},
            headers={CLAIMED_HEADER: "yes" if is_trusted else "no"},
        )

    def _is_complete(self) -> bool:
        return self.table.is_ready and not self.table.missing(1)


_REASONS: Final = {404: "not_found", 405: "not_allowed", 413: "too_large"}


def _shows(request: web.Request, token: str) -> bool:
    given = request.headers.get("Authorization", "").encode("utf-8", "surrogateescape")
    return hmac.compare_digest(given, f"Bearer {token}".encode())


def _shown(pair: tuple[int, int | None]) -> str:
    """A room as SGLang's clients read it; with the attempt where the client named it, as one room
    may occur twice.
    """
    room, attempt = pair
    return str(room) if attempt is None else f"{room}/{attempt}"


def _error(status: int, reason: str) -> web.Response:
    return web.json_response({"error": reason}, status=status)
