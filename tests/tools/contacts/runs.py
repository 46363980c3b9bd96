"""Plays one case on one path, and says what went wrong.

Every request of a case is healthy: an engine ends only between two rounds.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Any, Final, NamedTuple

import pytest
from support import nixl_double
from tools.contacts.cases import Case, DataPath, Restart, Round
from tools.contacts.engines import LIMIT_S, SUCCESS, Decode, Prefill, Start

from kvpoll.harness.workers.worker import Place, Worker, WorkerEnded
from kvpoll.runtime import BootstrapServer
from kvpoll.runtime.transports.nixl.transport import NixlTransport
from kvpoll.statemachine.decode.reads import REVOKED

ENGINES: Final = {"prefill": Prefill, "decode": Decode}

KEEPS_PREFILL: Final = "decode keeps a prefill that is gone"
REVOKES: Final = "a healthy request is revoked"
UNTOLD: Final = "a dummy is never told"
KNOWN: Final = (KEEPS_PREFILL, REVOKES, UNTOLD)
"""The faults of 0.10.0."""


class Problem(NamedTuple):
    """kind: one of ``KNOWN``, or another short text."""

    kind: str
    details: str


class _Local:
    """Stands in for a ``Worker`` whose engine runs in this process, and so cannot be killed."""

    def start(self, build: Callable[..., Any], start: Start) -> None:
        self._engine = build(None, start)

    def call(self, method: str, *arguments: Any) -> Any:
        return getattr(self._engine, method)(*arguments)

    def kill(self) -> None:
        self._engine.close()


class Run(ExitStack):
    """The engines and the bootstrap server of one case.

    * log: gets the output of the engines' processes.
    * limit_s: how long anything may take that has to happen by itself.
    """

    def __init__(self, case: Case, path: DataPath, log: Path, limit_s: float) -> None:
        super().__init__()
        self._case = case
        self._path = path
        self._place = Place(environment={**os.environ, **path.variables}, log=log)
        self._limit_s = limit_s
        self._engines: dict[str, Any] = {}
        self._epoch = 0

    def problem(self) -> Problem | None:
        """Play the rounds, up to the first problem."""
        if self._path.needs == "double":
            patch = self.enter_context(pytest.MonkeyPatch.context())
            nixl_double.Library(patch)
            for name, value in self._path.variables.items():
                patch.setenv(name, value)
            patch.setattr(NixlTransport, "_find_links", lambda *given: ("rdma",))
        self._server = self.enter_context(BootstrapServer(port=0)).address
        self._start("prefill")
        self._start("decode")
        for number, each in enumerate(self._case.rounds, 1):
            is_last = number == len(self._case.rounds)
            problem = self._serve(each) or (each.restart and self._restart(each.restart, is_last))
            if problem is not None:
                return problem._replace(details=f"round {number}: {problem.details}")
        return None

    def _start(self, side: str, ports: list[int] | None = None) -> None:
        # The exit of a process is recorded by name and epoch, and every case has a decode "D".
        self._epoch = max(self._epoch + 1, time.time_ns() // 1000)
        ports = ports or [0] * len(getattr(self._case, side).ranks)
        is_local = self._path.needs == "double"
        engine = self._engines[side] = _Local() if is_local else Worker(side, self._place, LIMIT_S)
        engine.start(ENGINES[side], Start(self._case, self._path, self._server, self._epoch, ports))
        self.callback(engine.kill)
        engine.call("ports")

    def _serve(self, each: Round) -> Problem | None:
        prefill, decode = self._engines["prefill"], self._engines["decode"]
        prefill.call("begin", each.requests, each.prefill_delays_s)
        decode.call("begin", each.requests, each.decode_delays_s)
        prefill.call("resume")
        self._lasting(lambda: None in self._results().values())
        bad = {key: result for key, result in self._results().items() if result != SUCCESS}
        if bad:
            return Problem(self._kind(bad), f"(side, room, (stage, TP index)): {bad}")
        ways = decode.call("ways")
        # A request without pages may take no path, and a predecessor's loss can remove its entry.
        shows_way = each is self._case.rounds[0] and any(request.pages for request in each.requests)
        if ways.keys() - {self._path.way} or (shows_way and self._path.way and not ways):
            return Problem("the KV takes another way", str(ways))
        troubles = self._lasting(lambda: prefill.call("troubles") + decode.call("troubles"))
        return Problem("a rank is not healthy", str(troubles)) if troubles else None

    def _results(self) -> dict[tuple[Any, ...], str | None]:
        return {
            (side, *key): result
            for side, engine in self._engines.items()
            for key, result in engine.call("results").items()
        }

    def _kind(self, bad: dict[tuple[Any, ...], str | None]) -> str:
        if any(REVOKED in (result or "") for result in bad.values()):
            return REVOKES
        if any(bad.values()):
            return "a healthy request fails"
        has_dummies = self._case.is_mla and self._case.prefill.tp > self._case.decode.tp
        only_prefill_waits = all(side == "prefill" for side, *_ in bad)
        return UNTOLD if has_dummies and only_prefill_waits else "a request does not end"

    def _restart(self, restart: Restart, is_last: bool) -> Problem | None:
        ending = self._engines.pop(restart.side)
        ((other_side, other),) = self._engines.items()
        ports = ending.call("ports")
        if not restart.is_killed:
            ending.call("close")
        if restart.hangs and isinstance(ending, Worker):
            ending.pause()
        else:
            ending.kill()
        if restart.is_noticed:
            kept = self._lasting(lambda: other.call("kept_for_peers") + other.call("troubles"))
            if kept:
                return Problem(f"{other_side} keeps a {restart.side} that is gone", str(kept))
        ending.kill()
        if restart.side == "prefill":
            self._case = self._case.after_restart()
        if not is_last:
            self._start(restart.side, ports if restart.keeps_ports else None)
        return None

    def _lasting(self, find: Callable[[], Any]) -> Any:
        """Wait until ``find`` finds nothing, and return what it still finds at the limit."""
        end_s = time.monotonic() + self._limit_s
        while (found := find()) and time.monotonic() < end_s:
            time.sleep(0.02)
        return found


def play(case: Case, path: DataPath, log: Path, limit_s: float) -> Problem | None:
    """Return the first problem of a case, or None. The arguments are those of ``Run``."""
    with Run(case, path, log, limit_s) as run:
        try:
            return run.problem()
        except WorkerEnded as error:
            return Problem("an engine crashes", str(error))
