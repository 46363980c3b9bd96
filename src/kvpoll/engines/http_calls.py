"""Watches an engine's HTTP API, which can refuse a request before any scheduler has received it.

The watch is the innermost middleware. It sees no call that authentication has refused: the body of
such a call must not make a server contact the address in it.
"""

from __future__ import annotations

import json
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable
from http import HTTPStatus
from importlib import import_module
from typing import Any, Final, Protocol

from kvpoll.engines.containment import logged

GENERATING: Final = ("/generate", "/completions", "/responses", "/messages", "/invocations")
"""The ends of the routes whose requests can have a transfer."""

Message = dict[str, Any]
"""A scope or an event of ASGI, whose keys depend on its type."""


class App(Protocol):
    """Declares what is used of a FastAPI application."""

    user_middleware: list[object]


class Call(ABC):
    """Follows one POST request.

    * status: the status of its response. Until that begins, the one that an exception would give.
    * chunks: the request's body so far.
    """

    def __init__(self, scope: Message) -> None:
        self.scope = scope
        self.status = int(HTTPStatus.INTERNAL_SERVER_ERROR)
        self.chunks: list[bytes] = []

    def fields(self, having: str) -> dict[str, object]:
        """Return the request's JSON object if it has the field ``having``, or else an empty one."""
        body = b"".join(self.chunks)
        try:
            found = json.loads(body) if having.encode() in body else None
        except (ValueError, RecursionError):
            return {}
        return found if isinstance(found, dict) and having in found else {}

    def answered(self, chunk: bytes) -> None:  # noqa: B027
        """Inspect a part of the response's body, which is about to be sent."""

    @abstractmethod
    async def ended(self) -> None:
        """Act on the end of the call, whether its response is complete or not. Called once."""


class Watch:
    """Makes a ``Call`` of this kind for each POST, as ASGI middleware that changes nothing."""

    def __init__(
        self, app: Callable[..., Awaitable[None]], kind: Callable[[Message], Call]
    ) -> None:
        self._app = app
        self._kind = kind

    async def __call__(
        self,
        scope: Message,
        receive: Callable[[], Awaitable[Message]],
        send: Callable[[Message], Awaitable[None]],
    ) -> None:
        is_post = scope["type"] == "http" and scope["method"] == "POST"
        if not is_post or not scope["path"].endswith(GENERATING):
            await self._app(scope, receive, send)
            return
        call = self._kind(scope)
        is_open = True

        async def end() -> None:
            nonlocal is_open
            was_open = is_open
            is_open = False
            if was_open and getattr(scope.get("route"), "path", "").endswith(GENERATING):
                with logged("reporting a request that the API has ended"):
                    await call.ended()

        async def read() -> Message:
            message = await receive()
            chunk = message.get("body")
            if chunk:
                call.chunks.append(chunk)
            return message

        async def write(message: Message) -> None:
            call.status = message.get("status", call.status)
            if message["type"] == "http.response.body":
                call.answered(message.get("body", b""))
                # A background task may keep the call open for seconds more.
                if not message.get("more_body"):
                    await end()
            await send(message)

        try:
            await self._app(scope, read, write)
        finally:
            await end()


def watch(app: App, kind: Callable[[Message], Call]) -> None:
    """Add the watch to a FastAPI application that has not started."""
    app.user_middleware.append(import_module("starlette.middleware").Middleware(Watch, kind=kind))
