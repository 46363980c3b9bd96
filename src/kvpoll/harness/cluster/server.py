"""A bootstrap server that faults can delay, fail, or restart with its tables."""

from __future__ import annotations

import asyncio
import contextlib
import pickle
import random
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple

from aiohttp import web
from aiohttp.typedefs import Handler

from kvpoll.runtime.bootstrap.server import BootstrapServer
from kvpoll.runtime.system import clock


class TableMethod(NamedTuple):
    """A method of one of a server's tables. ``table`` is the attribute of the server."""

    table: str
    name: str

    def of(self, server: BootstrapServer) -> Callable[..., object]:
        """Return it, bound to this server's table."""
        method: Callable[..., object] = getattr(getattr(server, self.table), self.name)
        return method


CHANGING_CALLS: Final = (
    TableMethod("table", "register"),
    TableMethod("table", "unregister"),
    TableMethod("entries", "register"),
    TableMethod("entries", "rank"),
)
"""The methods by which a server changes its tables."""


class _Record(NamedTuple):
    """One successful call in a journal's file, which is a sequence of pickles."""

    time_s: float
    method: TableMethod
    arguments: tuple[object, ...]


class Journal:
    """Keeps a server's tables across SIGKILL, as a standby would. Delete its file to lose them.

    It records each call that changes a table, and repeats them all on the next server.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._replayed_s: float | None = None

    def now_s(self) -> float:
        """Return the server's time: during a replay that of the call, so an entry keeps its age."""
        return clock.now_s() if self._replayed_s is None else self._replayed_s

    def attach(self, server: BootstrapServer) -> None:
        """Repeat the recorded calls on a new server, and record its own from now on."""
        self._replay(server)
        for method in CHANGING_CALLS:
            recording = partial(self._call_and_record, method, method.of(server))
            setattr(getattr(server, method.table), method.name, recording)

    def _replay(self, server: BootstrapServer) -> None:
        self._path.touch()
        with self._path.open("r+b") as file:
            complete_bytes = 0
            # SIGKILL may have cut the last record, whose request then got no response.
            with contextlib.suppress(EOFError, pickle.UnpicklingError):
                while True:
                    record: _Record = pickle.load(file)
                    self._replayed_s = record.time_s
                    record.method.of(server)(*record.arguments)
                    complete_bytes = file.tell()
            file.truncate(complete_bytes)
        self._replayed_s = None

    def _call_and_record(
        self, method: TableMethod, original: Callable[..., object], *arguments: object
    ) -> object:
        result = original(*arguments)
        with self._path.open("ab") as file:
            pickle.dump(_Record(self.now_s(), method, arguments), file)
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
        opened_journal = Journal(journal)
        super().__init__(*arguments, clock=opened_journal.now_s, **options)
        opened_journal.attach(self)
        self.slow_s = 0.0
        self.error_share = 0.0
        self._on_hit = on_hit

    @web.middleware
    async def _guard(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        """Delay or fail a request before the real server sees it."""
        if self.slow_s:
            self._on_hit("server_slow")
            await asyncio.sleep(self.slow_s)
        if random.random() < self.error_share:
            self._on_hit("server_errors")
            return web.Response(status=500, text="staged")
        return await super()._guard(request, handler)
