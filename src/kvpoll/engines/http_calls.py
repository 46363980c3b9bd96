"""Watches the HTTP calls of an engine's API, which can refuse a request before any scheduler has
heard of it.

The watch is the innermost middleware. It sees no call that authentication has refused: the body of
such a call must not make a server contact the address in it.
"""

from __future__ import annotations

import json
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable
from http import HTTPStatus
from importlib import import_module
from typing import Any, Final

from kvpoll.engines.containment import logged

GENERATING: Final = ("/generate", "/completions", "/responses", "/messages", "/invocations")
"""The ends of the routes whose requests can have a transfer."""

Message = dict[str, Any]


class Call(ABC):
    """One POST. status: of its response; until that begins, the one that an exception would give
    it.
    """

    def __init__(self, scope: Message) -> None:
        self.scope = scope
        self.status = int(HTTPStatus.INTERNAL_SERVER_ERROR)
        self.chunks: list[bytes] = []

    def fields(self, having: str) -> Message:
        """The JSON object that the client has sent, if it has this field; else an empty one."""
        body = b"".join(self.chunks)
        try:
            found = json.loads(body) if having.encode() in body else None
        except (ValueError, RecursionError):
            return {}
        return found if isinstance(found, dict) and having in found else {}

    def answered(self, chunk: bytes) -> None:  # noqa: B027
        """A part of the response's body is being sent."""

    @abstractmethod
    async def ended(self) -> None:
        """The response is complete, or will never be. Called once."""


class Watch:
    """ASGI middleware that makes a ``Call`` of this kind for each POST, and changes nothing."""

    def __init__(
        self, app: Callable[..., Awaitable[None]], kind: Callable[[Message], Call]
    ) -> None:
        self._app, self._kind = app, kind

    async def __call__(
        self, scope: Message, receive: Callable[..., Any], send: Callable[..., Any]
    ) -> None:
        if (
            scope["type"] != "http"
            or scope["method"] != "POST"
            or not scope["path"].endswith(GENERATING)
        ):
            await self._app(scope, receive, send)
            return
        call, is_open = self._kind(scope), True

        async def end() -> None:
            nonlocal is_open
            was_open, is_open = is_open, False
            if was_open and getattr(scope.get("route"), "path", "").endswith(GENERATING):
                with logged("reporting a request that the API has ended"):
                    await call.ended()

        async def read() -> Any:
            message = await receive()
            if chunk := message.get("body"):
                call.chunks.append(chunk)
            return message

        async def write(message: Message) -> None:
            call.status = message.get("status", call.status)
            if message["type"] == "http.response.body":
                call.answered(message.get("body", b""))
                # a background task may keep the call open for seconds more
                if not message.get("more_body"):
                    await end()
            await send(message)

        try:
            await self._app(scope, read, write)
        finally:
            await end()


def watch(app: Any, kind: Callable[[Message], Call]) -> None:
    """Add the watch to a FastAPI application that has not started."""
    app.user_middleware.append(import_module("starlette.middleware").Middleware(Watch, kind=kind))
