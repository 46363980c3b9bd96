"""Adds kvpoll's readiness to SGLang's ``/ready``, and its liveness to the health routes.

The *board* is a small server to which every rank reports its state. The main process of the first
node opens it before it starts the schedulers, which inherit its address. SGLang's own status is
left alone, because SGLang exits without draining if that is unhealthy.
"""

from __future__ import annotations

import asyncio
import json
import os
import sys
from collections.abc import Awaitable, Callable, Mapping
from http import HTTPStatus
from typing import TYPE_CHECKING, Any, Final

from kvpoll.engines import readiness
from kvpoll.engines.containment import logged
from kvpoll.runtime.operations.readiness import LIVE, READY, Board
from kvpoll.runtime.system.addresses import Address

if TYPE_CHECKING:
    from sglang.srt.server_args import ServerArgs

    from kvpoll.engines.http_calls import Message


BOARD: Final = "KVPOLL_BOARD"
"""The environment variable in which the main process passes the board's address to its other
processes.
"""

HTTP_SERVER: Final = "sglang.srt.entrypoints.http_server"
HEALTH_ROUTES: Final = ("/health", "/health_generate")
"""They have one handler in SGLang, and Kubernetes manifests use both as liveness probes."""


def start(given: Mapping[str, Any], server_args: ServerArgs) -> Board:
    """On the first node, open the board for the life of this process. Raises BadInput."""
    has_one_node = server_args.nnodes == 1
    board = readiness.open_board(given, has_one_node)
    os.environ[BOARD] = str(Address(readiness.board_host(given, has_one_node), board.port))
    return board


def probes(given: Mapping[str, Any], server_args: ServerArgs) -> dict[str, str]:
    """Return the routes that include kvpoll's state, each with ``READY`` or ``LIVE``."""
    # With elastic EP, the server outlives its ranks.
    if getattr(server_args, "elastic_ep_backend", None):
        return {}
    health_probe = READY if readiness.is_on_health(given) else LIVE
    routes = dict.fromkeys(HEALTH_ROUTES, health_probe)
    routes[READY] = READY
    return routes


def join_routes(routes: Mapping[str, str], board: Board | readiness.RemoteBoard) -> None:
    """Connect these ``probes`` to the board, if this process has SGLang's API."""
    if HTTP_SERVER in sys.modules and routes:
        with logged("adding kvpoll's health to /health and /ready; use the option ready_port"):
            sys.modules[HTTP_SERVER].app.add_middleware(Gate, routes=routes, board=board)


class Gate:
    """This ASGI middleware answers a probe with HTTP 503 while the board has problems for it."""

    def __init__(
        self,
        app: Callable[..., Awaitable[None]],
        routes: Mapping[str, str],
        board: Board | readiness.RemoteBoard,
    ) -> None:
        self._app = app
        self._routes = routes
        self._board = board

    async def __call__(
        self,
        scope: Message,
        receive: Callable[[], Awaitable[Message]],
        send: Callable[[Message], Awaitable[None]],
    ) -> None:
        problems: dict[str, str] = {}
        if scope["type"] == "http":
            route = scope["path"].removeprefix(scope.get("root_path", ""))
            if route in self._routes:
                problems = await self._problems(self._routes[route])
        if not problems:
            await self._app(scope, receive, send)
            return
        status = HTTPStatus.SERVICE_UNAVAILABLE.value
        headers = [(b"content-type", b"application/json")]
        body = json.dumps({"ok": False, "problems": problems}).encode()
        await send({"type": "http.response.start", "status": status, "headers": headers})
        await send({"type": "http.response.body", "body": body})

    async def _problems(self, probe: str) -> dict[str, str]:
        check = self._board.faults if probe == LIVE else self._board.problems
        if isinstance(self._board, Board):
            return check()
        # Asking a board in another process would block the event loop.
        return await asyncio.to_thread(check)
