"""Makes SGLang's ``/health``, ``/health_generate`` and ``/ready`` answer 503 while a rank of the server cannot serve.

The main process of the first node opens the readiness board before it starts the schedulers, which inherit its address.
SGLang's own status is left alone: it exits without draining if that is unhealthy.
"""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Callable, Mapping
from http import HTTPStatus
from typing import Any, Final

from kvpoll.engines import readiness
from kvpoll.engines.containment import logged
from kvpoll.runtime.observability.readiness import Board
from kvpoll.runtime.system.addresses import Address

BOARD: Final = "KVPOLL_BOARD"
"""The environment variable in which the main process passes the board's address to its schedulers."""

HTTP_SERVER: Final = "sglang.srt.entrypoints.http_server"
ROUTES: Final = ("/health", "/health_generate", "/ready")


def start(given: Mapping[str, Any], server_args: Any) -> None:
    """Open the board for the life of this process, and connect it to SGLang's API if there is one. Raises BadInput."""
    if server_args.node_rank:
        return
    has_one_node = server_args.nnodes == 1
    board = readiness.open_board(given, has_one_node)
    os.environ[BOARD] = str(Address(readiness.board_host(given, has_one_node), board.port))
    outlives_ranks = getattr(server_args, "elastic_ep_backend", None)
    if HTTP_SERVER in sys.modules and not outlives_ranks:
        with logged("adding kvpoll's health to /health; use the option ready_port"):
            sys.modules[HTTP_SERVER].app.add_middleware(Gate, board=board)


class Gate:
    """ASGI middleware that answers a probe itself if the board has a problem, and passes everything else on."""

    def __init__(self, app: Callable[..., Any], board: Board) -> None:
        self._app, self._board = app, board

    async def __call__(self, scope: dict[str, Any], receive: Callable[..., Any], send: Callable[..., Any]) -> None:
        is_probe = scope["type"] == "http" and scope["path"].removeprefix(scope.get("root_path", "")) in ROUTES
        if not is_probe or not (problems := self._board.problems()):
            await self._app(scope, receive, send)
            return
        status, headers = HTTPStatus.SERVICE_UNAVAILABLE.value, [(b"content-type", b"application/json")]
        await send({"type": "http.response.start", "status": status, "headers": headers})
        await send({"type": "http.response.body", "body": json.dumps({"ok": False, "problems": problems}).encode()})
