"""Adds kvpoll's readiness to SGLang's ``/ready``, and its liveness to ``/health`` and
``/health_generate``.

The main process of the first node opens the readiness board before it starts the schedulers, which
inherit its address. SGLang's own status is left alone: it exits without draining if that is
unhealthy.
"""

from __future__ import annotations

import asyncio
import json
import os
import sys
from collections.abc import Callable, Mapping
from http import HTTPStatus
from typing import Any, Final

from kvpoll.engines import readiness
from kvpoll.engines.containment import logged
from kvpoll.runtime.operations.readiness import LIVE, READY, Board
from kvpoll.runtime.system.addresses import Address

BOARD: Final = "KVPOLL_BOARD"
"""The environment variable in which the main process passes the board's address to its other
processes.
"""

HTTP_SERVER: Final = "sglang.srt.entrypoints.http_server"
HEALTH_ROUTES: Final = ("/health", "/health_generate")
"""They have one handler in SGLang, and Kubernetes manifests use both as liveness probes."""


def start(given: Mapping[str, Any], server_args: Any) -> Board:
    """On the first node, open the board for the life of this process. Raises BadInput."""
    has_one_node = server_args.nnodes == 1
    board = readiness.open_board(given, has_one_node)
    os.environ[BOARD] = str(Address(readiness.board_host(given, has_one_node), board.port))
    return board


def probes(given: Mapping[str, Any], server_args: Any) -> dict[str, str]:
    """The routes of SGLang's API that include kvpoll's state, each with ``READY`` or ``LIVE``."""
    if getattr(server_args, "elastic_ep_backend", None):  # the server outlives its ranks
        return {}
    return dict.fromkeys(HEALTH_ROUTES, READY if readiness.is_on_health(given) else LIVE) | {
        READY: READY
    }


def join_routes(routes: Mapping[str, str], board: Board | readiness.RemoteBoard) -> None:
    """Connect these ``probes`` to the board, if this process has SGLang's API."""
    if HTTP_SERVER in sys.modules and routes:
        with logged("adding kvpoll's health to /health and /ready; use the option ready_port"):
            sys.modules[HTTP_SERVER].app.add_middleware(Gate, routes=routes, board=board)


class Gate:
    """ASGI middleware that answers a probe itself if the board has problems for its route, and
    passes on the rest.
    """

    def __init__(
        self,
        app: Callable[..., Any],
        routes: Mapping[str, str],
        board: Board | readiness.RemoteBoard,
    ) -> None:
        self._app, self._routes, self._board = app, routes, board

    async def __call__(
        self, scope: dict[str, Any], receive: Callable[..., Any], send: Callable[..., Any]
    ) -> None:
        route = (
            scope["path"].removeprefix(scope.get("root_path", ""))
            if scope["type"] == "http"
            else ""
        )
        if route not in self._routes or not (problems := await self._problems(self._routes[route])):
            await self._app(scope, receive, send)
            return
        status, headers = (
            HTTPStatus.SERVICE_UNAVAILABLE.value,
            [(b"content-type", b"application/json")],
        )
        await send({"type": "http.response.start", "status": status, "headers": headers})
        await send(
            {
                "type": "http.response.body",
                "body": json.dumps({"ok": False, "problems": problems}).encode(),
            }
        )

    async def _problems(self, probe: str) -> dict[str, str]:
        check = self._board.faults if probe == LIVE else self._board.problems
        return check() if isinstance(self._board, Board) else await asyncio.to_thread(check)
