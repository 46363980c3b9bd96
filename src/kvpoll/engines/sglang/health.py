"""Adds kvpoll's readiness to SGLang's ``/ready``, and its liveness to ``/health`` and ``/health_generate``.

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
from kvpoll.runtime.operations.readiness import READY
from kvpoll.runtime.system.addresses import Address

BOARD: Final = "KVPOLL_BOARD"
"""The environment variable in which the main process passes the board's address to its schedulers."""

HTTP_SERVER: Final = "sglang.srt.entrypoints.http_server"
HEALTH_ROUTES: Final = ("/health", "/health_generate")
"""They have one handler in SGLang, and Kubernetes manifests use both as liveness probes."""


def start(given: Mapping[str, Any], server_args: Any) -> None:
    """Open the board for the life of this process, and connect it to SGLang's API if there is one. Raises BadInput."""
    if server_args.node_rank:
        return
    has_one_node = server_args.nnodes == 1
    board = readiness.open_board(given, has_one_node)
    os.environ[BOARD] = str(Address(readiness.board_host(given, has_one_node), board.port))
    outlives_ranks = getattr(server_args, "elastic_ep_backend", None)
    if HTTP_SERVER in sys.modules and not outlives_ranks:
        checks = dict.fromkeys(HEALTH_ROUTES, board.problems if readiness.is_on_health(given) else board.faults)
        with logged("adding kvpoll's health to /health and /ready; use the option ready_port"):
            sys.modules[HTTP_SERVER].app.add_middleware(Gate, checks=checks | {READY: board.problems})


class Gate:
    """ASGI middleware that answers a probe itself if the check of its route finds problems, and passes on the rest."""

    def __init__(self, app: Callable[..., Any], checks: Mapping[str, Callable[[], dict[str, str]]]) -> None:
        self._app, self._checks = app, checks

    async def __call__(self, scope: dict[str, Any], receive: Callable[..., Any], send: Callable[..., Any]) -> None:
        route = scope["path"].removeprefix(scope.get("root_path", "")) if scope["type"] == "http" else ""
        if route not in self._checks or not (problems := self._checks[route]()):
            await self._app(scope, receive, send)
            return
        status, headers = HTTPStatus.SERVICE_UNAVAILABLE.value, [(b"content-type", b"application/json")]
        await send({"type": "http.response.start", "status": status, "headers": headers})
        await send({"type": "http.response.body", "body": json.dumps({"ok": False, "problems": problems}).encode()})
