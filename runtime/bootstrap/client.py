"""The client of a bootstrap server (SGLang's or kvpoll's), and a thread that makes its calls for a
non-blocking loop.

Network and server errors never raise; the ``Reply`` reports them. The state machines of
registration and resolution decide whether and when to retry.
"""

from __future__ import annotations

import asyncio
import logging
import re
import socket
import threading
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from concurrent.futures import Future
from contextlib import closing, suppress
from functools import partial
from typing import Any, Final, Literal, NamedTuple, Self

import aiohttp
import msgspec

from kvpoll.runtime.bootstrap.proofs import CLAIMED_HEADER, PROOF_HEADER, STALE_PROOF, Prover
from kvpoll.runtime.bootstrap.rows import (
    EPOCH_HEADER,
    TOPOLOGY,
    Coordinate,
    Endpoint,
    Index,
    RankInfo,
    Topology,
    one_line,
)
from kvpoll.runtime.system import threads
from kvpoll.runtime.system.addresses import parse_address
from kvpoll.runtime.system.logs import is_due
from kvpoll.spec.limit_scale import how_to_raise, scale
from kvpoll.spec.protocol import Profile
from kvpoll.spec.source import BadInput

ANSWER_BYTES_MAX: Final = 128 << 10
ANSWER_BYTES_A_ROOM: Final = 64
"""The size limit of a response, and what each room of a query adds to it."""

NOT_AN_ANSWER: Final = 502
"""The status for a response that cannot come from a bootstrap server. No such server sends it."""

CALLS_MAX: Final = 256
"""How many calls may be queued for one server."""

SERVERS_MAX: Final = 128
"""How many servers are called at once, and as many known ones. Each takes a file descriptor."""

CLOSE_LIMIT_S: Final = 3.0

Key = int | tuple[int, int]
"""Identifies a request: (room, attempt), or the bare room (``decisions.entry_key``)."""

_log = logging.getLogger("kvpoll.runtime")
_logged_s: dict[str, float] = {}


class Reply(NamedTuple):
    """The result of a call. status: the HTTP status, "refused" or "timeout".

    body: with 200, what the method describes; with another HTTP status, the server's one-line
    reason; otherwise None.
    """

    status: int | Literal["refused", "timeout"]
    body: Any = None


class _Connector(aiohttp.TCPConnector):
    """Adds the proof to a request, which is possible only once its connection is known."""

    def __init__(self, address: str, prover: Prover | None) -> None:
        super().__init__(resolver=aiohttp.ThreadedResolver())
        self._address = address
        self._prover = prover

    async def connect(
        self, req: aiohttp.ClientRequest, *args: Any, **kwargs: Any
    ) -> aiohttp.connector.Connection:
        connection = await super().connect(req, *args, **kwargs)
        if self._prover is not None and connection.transport is not None:
            req.headers[PROOF_HEADER] = self._prover.proof(self._address, connection.transport)
        return connection


class BootstrapClient:
    """Calls one bootstrap server, inside ``async with``. Synchronous code uses it through
    ``Caller`` or ``ask``.

    * address: "host:port".
    * token: a bearer token. Whatever listens at the address gets it.
    * prover: takes the token's place where the address is not trusted.

    A call takes at most the profile's ``http_timeout_s``, and a query that has to renew its proof
    twice that. Raises BadInput for an invalid address.
    """

    def __init__(
        self, address: str, profile: Profile, token: str | None = None, prover: Prover | None = None
    ) -> None:
        self._prover = prover
        self.address = checked_address(address)
        self._timeout_s = profile.number("http_timeout_s")
        self._token = {} if token is None else {"Authorization": f"Bearer {token}"}

    async def __aenter__(self) -> Self:
        self._session = aiohttp.ClientSession(
            connector=_Connector(self.address, self._prover),
            cookie_jar=aiohttp.DummyCookieJar(),
            headers={"Accept-Encoding": "identity"},
            auto_decompress=False,
        )
        # it would repeat a PUT whose connection broke, and has no option
        self._session._retry_connection = False
        return self

    async def __aexit__(self, *exception: object) -> None:
        await self._session.close()

    async def health(self, rank: RankInfo | None = None) -> Reply:
        """GET /health. body: the server's epoch, None from SGLang's. The status is 404 if a rank is
        given and the server does not list that instance of it; SGLang's server does not tell.
        """
        query = (
            None
            if rank is None
            else {**_query(rank.coordinate), "process_epoch": rank.process_epoch}
        )
        return await self._ask("GET", "/health", query=query)

    async def register(self, info: RankInfo) -> Reply:
        """PUT /route: register a rank. body: the server's epoch, or None from SGLang's server."""
        return await self._ask("PUT", "/route", payload=info.as_json())

    async def unregister(
        self, place: Coordinate, epoch: int | None = None, is_suspended: bool = False
    ) -> Reply:
        """DELETE /route: remove this instance of a rank. SGLang's server lacks this route, and
        answers 405. is_suspended: a successor will register.
        """
        query = {**_query(place), "process_epoch": epoch}
        if is_suspended:
            query["suspended"] = 1
        return await self._ask("DELETE", "/route", query=query)

    async def topology(self) -> Reply:
        """GET /route for the whole engine. body: Topology."""
        return await self._ask("GET", "/route", Topology, {**_query(TOPOLOGY), "server_epoch": 1})

    async def endpoint(self, dp: int, cp: int, tp: int, pp: int) -> Reply:
        """GET /route for one rank. body: Endpoint."""
        return await self._ask("GET", "/route", Endpoint, _query(Coordinate(dp, cp, tp, pp)))

    async def register_dp_rank(self, key: Key, rank: int) -> Reply:
        """POST /register_dp_rank: a request runs on this DP rank."""
        room, attempt = key if isinstance(key, tuple) else (key, None)
        payload = {"bootstrap_room": room, "attempt": attempt, "dp_rank": rank}
        return await self._ask("POST", "/register_dp_rank", payload=payload)

    async def query_dp_ranks(self, keys: Sequence[Key], epoch: int | None = None) -> Reply:
        """POST /query_dp_ranks. body: DP rank of every request that is known, by its key; SGLang's
        server knows no attempts and always answers by room. epoch: of the decode engine that asks.
        """
        payload: dict[str, Any] = {"bootstrap_rooms": keys, "epoch": epoch}
        if keys and isinstance(keys[0], tuple):
            payload["bootstrap_rooms"], payload["attempts"] = zip(*keys, strict=True)
        query = partial(
            self._ask,
            "POST",
            "/query_dp_ranks",
            dict[str, Index],
            payload=payload,
            bytes_max=ANSWER_BYTES_MAX + ANSWER_BYTES_A_ROOM * len(keys),
        )
        reply = await query()
        if reply.status == STALE_PROOF and self._prover is not None:
            reply = await query()  # The server has restarted, and has just sent its new epoch.
        if reply.status != 200:
            return reply
        try:
            return Reply(200, {_key(text): rank for text, rank in reply.body.items()})
        except ValueError as error:
            return self._no_answer(error)

    async def _ask(
        self,
        method: str,
        path: str,
        form: Any = None,
        query: dict[str, Any] | None = None,
        payload: Any = None,
        bytes_max: int = ANSWER_BYTES_MAX,
    ) -> Reply:
        """One request; ``form`` is what a good answer holds, else its body is the epoch of the
        server.
        """
        try:
            async with (
                asyncio.timeout(self._timeout_s),
                self._session.request(
                    method,
                    f"http://{self.address}{path}",
                    json=payload,
                    allow_redirects=False,
                    params={
                        name: value for name, value in (query or {}).items() if value is not None
                    },
                    headers=self._token,
                ) as response,
            ):
                body = await _read(response, bytes_max * scale())
            epoch = self._read_headers(response)
            if response.status != 200 and (response.status, path) != (404, "/health"):
                return Reply(response.status, self._reason(body, is_kvpolls=epoch is not None))
            if form is not None:
                return Reply(200, msgspec.json.decode(body, type=form))
        except TimeoutError:
            return Reply("timeout")
        except aiohttp.ClientConnectionError:
            return Reply("refused")
        except BadInput as error:
            return Reply(NOT_AN_ANSWER, f"not a bootstrap server response: {error}")
        except (aiohttp.ClientError, OSError, ValueError, RecursionError) as error:
            return self._no_answer(error)
        return Reply(response.status, epoch)

    def _reason(self, body: bytes, is_kvpolls: bool) -> str:
        """Return the reason of a kvpoll server's error. Any other body is only logged."""
        if is_kvpolls:
            with suppress(msgspec.MsgspecError, KeyError, ValueError):
                return one_line(msgspec.json.decode(body, type=dict[str, str])["error"])
        return self._logged(body.decode("utf-8", "replace"))

    def _no_answer(self, error: Exception) -> Reply:
        # The text of the error can quote the response.
        return Reply(NOT_AN_ANSWER, f"not a bootstrap server response: {self._logged(error)}")

    def _logged(self, answer: object) -> str:
        """Log what a server has sent, and return the text that takes its place in a failure cause.

        A failure cause can reach the client who has chosen the address.
        """
        if is_due(_logged_s, "foreign_answer"):
            _log.warning("%s has answered: %s", self.address, one_line(answer))
        return "its answer is in this rank's log"

    def _read_headers(self, response: aiohttp.ClientResponse) -> int | None:
        """Return the server's epoch, and keep it for the next proof. Warns of a wrong token."""
        text = response.headers.get(EPOCH_HEADER, "")
        if not re.fullmatch("[0-9]{1,19}", text):
            return None
        if self._prover is not None:
            self._prover.note_epoch(self.address, int(text))
        has_credentials = self._prover is not None or bool(self._token)
        is_untrusted = response.headers.get(CLAIMED_HEADER) == "no"
        if has_credentials and is_untrusted and is_due(_logged_s, "unclaimed"):
            remedy = "give decode the server's token"
            if self._prover is not None:
                remedy += ", and if a proxy is between them, list this address in allowed_prefills"
            _log.warning(
                "%s lets this rank only read DP entries, so a reused room may find an old one; %s",
                self.address,
                remedy,
            )
        return int(text)


Act = Callable[[BootstrapClient], Awaitable[Reply]]


def ask(client: BootstrapClient, act: Act) -> Reply:
    """Make one call and block until its reply. Works in any thread, even one that runs an event
    loop.
    """
    reply: Future[Reply] = Future()
    try:
        caller = Caller(lambda then: then(), lambda address: client)
    except OSError:  # no files are left
        return Reply("refused")
    with closing(caller):
        caller.submit(client.address, act, reply.set_result)
        return reply.result()


class _EventLoop(asyncio.SelectorEventLoop):
    """Resolves each name in a daemon thread of its own. In asyncio's pool, one name that hangs
    would take all threads, and nothing is resolved once the main thread has ended.
    """

    def __init__(self) -> None:
        super().__init__()
        self._look_ups: dict[Any, Future[Any]] = {}

    async def getaddrinfo(self, host: Any, port: Any, **how: int) -> Any:
        found = self._look_ups.get((host, port))
        if found is None:
            found = self._look_ups[host, port] = Future()
            found.set_running_or_notify_cancel()  # so that no call that gives up cancels it
            look_up = partial(self._look_up, host, port, found)
            thread = threads.Thread(
                "kvpoll http look-up", look_up, lambda reason: found.set_exception(OSError(reason))
            )
            try:
                thread.start()
            except RuntimeError:  # Python 3.12 starts none at exit
                thread.run()
        return await asyncio.wrap_future(found)

    def _look_up(self, host: str, port: int, found: Future[Any]) -> None:
        try:
            found.set_result(socket.getaddrinfo(host, port, type=socket.SOCK_STREAM))
        except (OSError, ValueError) as error:
            found.set_exception(error)
        finally:
            del self._look_ups[host, port]


class _Workers:
    """The number of running workers, and the servers that wait for one."""

    def __init__(self) -> None:
        self.count = 0
        self.ready: deque[str] = deque()


class Caller:
    """Makes HTTP calls in one background thread, one at a time to each server.

    A server that hangs delays no other, unless ``SERVERS_MAX`` of them hang. Known servers have
    workers of their own, so that requests with made-up addresses cannot delay them.

    * post: runs a function in the user's loop, and must be thread-safe.
    * connect: creates the client for a server's address.
    """

    def __init__(
        self,
        post: Callable[[Callable[[], None]], object],
        connect: Callable[[str], BootstrapClient],
    ) -> None:
        self._post = post
        self._connect = connect
        # the first call is under way
        self._lines: dict[str, deque[tuple[Act, Callable[[Reply], None]]]] = {}
        self._known = _Workers()
        self._unknown = _Workers()
        self._changing = threading.Lock()
        self._is_open = True
        self._tasks: set[asyncio.Task[None]] = set()
        self._loop = _EventLoop()
        self._closed = asyncio.Event()
        self._thread = threads.Thread("kvpoll http", self._run)
        self._thread.start()

    def submit(
        self, server: str, act: Act, then: Callable[[Reply], None], is_known: bool = False
    ) -> bool:
        """Call ``act(client)`` soon and hand its reply to ``then`` through ``post``. Never waits.

        False when too many calls wait for this server, or the caller is closed: nothing will be
        called then.
        """
        with self._changing:
            line = self._lines.setdefault(server, deque())
            if not self._is_open or len(line) > CALLS_MAX:
                return False
            line.append((act, then))
            if len(line) == 1:
                workers = self._known if is_known else self._unknown
                workers.ready.append(server)
                if workers.count < SERVERS_MAX:
                    self._loop.call_soon_threadsafe(self._start_worker, workers)
                    workers.count += 1
            return True

    def close(self) -> None:
        """Drop the queued calls, cancel the running ones, and end the thread. Idempotent."""
        with self._changing:
            if self._is_open:
                self._is_open = False
                self._loop.call_soon_threadsafe(self._closed.set)
        self._thread.join(CLOSE_LIMIT_S)

    def _run(self) -> None:
        with asyncio.Runner(loop_factory=lambda: self._loop):
            try:
                closed = self._loop.create_task(self._closed.wait())
                threads.repeat(
                    lambda: self._loop.run_until_complete(closed), lambda: not closed.done()
                )
            finally:
                with self._changing:
                    self._is_open = False

    def _start_worker(self, workers: _Workers) -> None:
        task = self._loop.create_task(self._work(workers))
        self._tasks.add(task)  # the event loop keeps only a weak reference
        task.add_done_callback(self._tasks.discard)

    def _next(self, workers: _Workers) -> str | None:
        """A server that waits for a worker; without one this worker ends."""
        with self._changing:
            if workers.ready and self._is_open:
                return workers.ready.popleft()
            workers.count -= 1
            return None

    async def _work(self, workers: _Workers) -> None:
        while (server := self._next(workers)) is not None:
            line = self._lines[server]
            while line and self._is_open:
                try:
                    async with self._connect(server) as client:
                        while line and self._is_open:
                            act, _ = line[0]
                            threads.contain(self._finish, server, await act(client))
                except BaseException as error:
                    # a defect: it fails one call, and the next one gets a new client
                    if not self._is_open:
                        return
                    threads.note(error)
                    if line:
                        threads.contain(
                            self._finish,
                            server,
                            Reply(NOT_AN_ANSWER, f"{type(error).__name__} in the call"),
                        )

    def _finish(self, server: str, reply: Reply) -> None:
        """Hand over the reply to the call that is under way, and take the call out of its line."""
        line = self._lines[server]
        try:
            self._post(partial(line[0][1], reply))
        finally:
            with self._changing:
                line.popleft()
                if not line:
                    del self._lines[server]


def checked_address(address: str) -> str:
    """Normalize an address to HOST:PORT. Raises BadInput if it is invalid."""
    return str(parse_address(address))


def _query(place: Coordinate) -> dict[str, Any]:
    names = ("prefill_dp_rank", "prefill_cp_rank", "target_tp_rank", "target_pp_rank")
    return dict(zip(names, place, strict=True))


async def _read(response: aiohttp.ClientResponse, bytes_max: int) -> bytes:
    """The body. Raises BadInput when it is too long."""
    body = bytearray()
    async for part in response.content.iter_any():
        body += part
        if len(body) > bytes_max:
            raise BadInput(f"over {bytes_max} bytes; check the address, or {how_to_raise()}")
    return bytes(body)


def _key(text: str) -> Key:
    room, slash, attempt = text.partition("/")
    return (int(room), int(attempt)) if slash else int(room)
