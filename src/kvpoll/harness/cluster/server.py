"""A bootstrap server that faults can delay, fail, or restart with its tables."""

from __future__ import annotations

import asyncio
import contextlib
import pickle
import random
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any, Final

from aiohttp import web

from kvpoll.runtime.bootstrap.server import BootstrapServer
from kvpoll.runtime.system import clock

CHANGING_CALLS: Final = (
    ("table", "register"),
    ("table", "unregister"),
    ("entries", "register"),
    ("entries", "rank"),
)
"""The attribute and the method of each call by which a server changes its tables."""


class Journal:
    """Keeps a server's tables across SIGKILL, as a standby would. Delete its file to lose them."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._replayed_s: float | None = None

    def now_s(self) -> float:
        """Return the server's time. A replayed entry keeps its age."""
        return clock.now_s() if self._replayed_s is None else self._replayed_s

    def attach(self, server: BootstrapServer) -> None:
        """Repeat the recorded calls on a new server, and record its own from now on."""
        self._replay(server)
        for attribute, name in CHANGING_CALLS:
            table = getattr(server, attribute)
            setattr(table, name, partial(self._record, attribute, name, getattr(table, name)))

    def _replay(self, server: BootstrapServer) -> None:
        self._path.touch()
        with self._path.open("r+b") as file:
            complete_bytes = 0
            # SIGKILL may have cut the last record, whose request then got no response.
            with contextlib.suppress(EOFError, pickle.UnpicklingError):
                while True:
                    self._replayed_s, attribute, name, arguments = pickle.load(file)
                    getattr(getattr(server, attribute), name)(*arguments)
                    complete_bytes = file.tell()
            file.truncate(complete_bytes)
        self._replayed_s = None

    def _record(
        self, attribute: str, name: str, method: Callable[..., Any], *arguments: Any
    ) -> Any:
        result = method(*arguments)
        with self._path.open("ab") as file:
            pickle.dump((self.now_s(), attribute, name, arguments), file)
        return result


class FaultyBootstrapServer(BootstrapServer):
    """Applies the active faults to each request.

    * slow_s: the delay of a request, in wall-clock seconds.
    * error_share: the share of requests that get status 500.
    """

    def __init__(
        self, *arguments: Any, journal: Path, on_hit: Callable[[str], None], **options: Any
    ) -> None:
        """Restore the tables from ``journal``. ``on_hit`` gets each effect that meets a request."""
        history = Journal(journal)
        super().__init__(*arguments, clock=history.now_s, **options)
        history.attach(self)
        self.slow_s = 0.0
        self.error_share = 0.0
        self._on_hit = on_hit

    @web.middleware
    async def _guard(self, request: web.Request, handler: Any) -> web.StreamResponse:
        if self.slow_s:
            self._on_hit("server_slow")
            await asyncio.sleep(self.slow_s)
        if random.random() < self.error_share:
            self._on_hit("server_errors")
            return web.Response(status=500, text="staged")
        return await super()._guard(request, handler)
