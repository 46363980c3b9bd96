"""Two answers for a whole server: whether it can serve now (readiness), and whether it needs a
restart (liveness).

Each rank runs a ``Reporter``, which posts its endpoints' health to the server's ``Board``. The
board answers probes from what it has, so a probe never waits for a rank.

A server is ready while the health of every rank is ok, and no scheduler refuses requests. A rank
that stops reporting counts as not ready. A server is live unless a rank that has been ready keeps
reporting a ``fault_of`` its own. Supervisors end a server that is not live, so silence, load, a
pause and sick peers must never count there.
"""

from __future__ import annotations

import hmac
import http.client
import json
import logging
import threading
from collections.abc import Callable, Mapping, Sequence
from http import HTTPStatus
from typing import Any, Final

import msgspec

from kvpoll.runtime.api.endpoint import Endpoint
from kvpoll.runtime.observability.metrics_server import MetricsServer
from kvpoll.runtime.system import clock as runtime_clock
from kvpoll.runtime.system import threads
from kvpoll.runtime.system.addresses import Address
from kvpoll.runtime.system.decoding import decodable
from kvpoll.spec.source import BadInput

REPORT_S, SICK_REPORT_S = 1.0, 0.25
"""The interval of a rank's reports while it is ready, and while it is not or its last report was
lost.
"""

SILENCE_S: Final = 10.0
"""A rank is not ready after this long without a report."""

FATAL_S: Final = 60.0
"""A server is not live once a rank has reported a fault for this long without a break."""

POST_LIMIT_S: Final = 2.0
BODY_BYTES_MAX: Final = 4096
RANKS_MAX: Final = 65_536
REQUESTS_PER_S: Final = 4096
"""The board serves this many reports and probes, which is enough for a thousand ranks that are not
ready.
"""

READY, LIVE = "/ready", "/live"
PROBES: Final = (READY, "/health", LIVE)

_log = logging.getLogger("kvpoll.runtime")


@decodable
class _Report(msgspec.Struct):
    """The body of ``POST /report``. ranks: how many the server has. problem: "" if the rank is
    ready.
    fault: the part of the problem that only a restart cures. is_scheduler: it is from a
    ``RefusalReporter``.
    """

    rank: int
    ranks: int
    problem: str
    fault: str = ""
    is_scheduler: bool = False


class Board:
    """Serves ``GET /ready`` and ``GET /live`` (200 or 503, without a token) from a background
    thread, until ``close``.

    token: what the reporters must show. port: the real one, where 0 asked for any. Raises BadInput
    if it cannot listen.
    """

    def __init__(
        self, address: Address, token: str, clock: Callable[[], float] | None = None
    ) -> None:
        self._token = token
        self._clock = clock or runtime_clock.now_s
        self._ranks = 1
        self._reports: dict[int, tuple[float, str]] = {}
        self._refusals: dict[str, str] = {}
        self._were_ready: set[int] = set()
        # with the times of the first report and the last
        self._faults: dict[int, tuple[float, float, str]] = {}
        try:
            server = MetricsServer(self._answer, *address, None, requests_per_s=REQUESTS_PER_S)
        except OSError as error:
            raise BadInput(
                f"ready_port: cannot listen on {address}: {error.strerror}; choose another port"
            ) from None
        self.port, self.close = server.port, server.close

    def problems(self) -> dict[str, str]:
        """Why the server is not ready, by the number of the rank; empty if it is. Any thread; never
        blocks.
        """
        now_s, found = self._clock(), {}
        for rank in range(self._ranks):
            at_s, problem = self._reports.get(rank, (now_s, "has not reported yet"))
            if now_s - at_s > SILENCE_S:
                problem = f"has not reported for {now_s - at_s:.0f} s"
            if problem:
                found[f"rank {rank}"] = problem
        return found | {name: why for name, why in self._refusals.copy().items() if why}

    def faults(self) -> dict[str, str]:
        """Why the server needs a restart, by the number of the rank; empty if it is live. Any
        thread; never blocks.
        """
        return {
            f"rank {rank}": f"{fault} for {last_s - first_s:.0f} s"
            for rank, (first_s, last_s, fault) in self._faults.copy().items()
            if last_s - first_s >= FATAL_S
        }

    def _answer(self, request: dict[str, Any], start: Callable[..., Any]) -> list[bytes]:
        method, path = request["REQUEST_METHOD"], request["PATH_INFO"]
        body: dict[str, Any]
        if method in ("GET", "HEAD") and path in PROBES:
            problems = self.faults() if path == LIVE else self.problems()
            status = HTTPStatus.SERVICE_UNAVAILABLE if problems else HTTPStatus.OK
            body = {"ok": not problems, "problems": problems}
        elif (method, path) == ("POST", "/report"):
            status, body = self._take(request), {}
        else:
            status, body = HTTPStatus.NOT_FOUND, {"error": f"use GET {READY} or GET {LIVE}"}
        start(f"{status.value} {status.phrase}", [("Content-Type", "application/json")])
        return [] if method == "HEAD" else [json.dumps(body).encode() + b"\n"]

    def _take(self, request: dict[str, Any]) -> HTTPStatus:
        try:
            length = min(max(0, int(request.get("CONTENT_LENGTH") or 0)), BODY_BYTES_MAX)
            report = msgspec.json.decode(request["wsgi.input"].read(length), type=_Report)
        except (ValueError, msgspec.MsgspecError, RecursionError):
            return HTTPStatus.BAD_REQUEST
        if not hmac.compare_digest(
            request.get("HTTP_AUTHORIZATION", "").encode(), _bearer(self._token).encode()
        ):
            return HTTPStatus.UNAUTHORIZED
        if not 0 <= report.rank < report.ranks <= RANKS_MAX:
            return HTTPStatus.BAD_REQUEST
        if report.is_scheduler:
            self._refusals[f"scheduler {report.rank}"] = report.problem
            return HTTPStatus.OK
        self._ranks = max(self._ranks, report.ranks)
        self._reports[report.rank] = self._clock(), report.problem
        self._follow_fault(report)
        return HTTPStatus.OK

    def _follow_fault(self, report: _Report) -> None:
        if not report.problem:
            self._were_ready.add(report.rank)
        # a restart would lead to the same state
        if not report.fault or report.rank not in self._were_ready:
            self._faults.pop(report.rank, None)
            return
        now_s = self._clock()
        first_s, last_s, _ = self._faults.get(report.rank, (now_s, now_s, ""))
        # a process that resumes takes its own threads for stuck
        was_stopped = now_s - last_s > SILENCE_S
        self._faults[report.rank] = now_s if was_stopped else first_s, now_s, report.fault


class Reporter:
    """Reports the endpoints of one rank to the board at this address, from a background thread,
    until ``close``.

    rank: its number among the ``ranks`` of the server, from 0. The board may start later.
    """

    is_scheduler = False

    def __init__(
        self, endpoints: Sequence[Endpoint], board: Address, token: str, rank: int, ranks: int
    ) -> None:
        self._endpoints, self._board, self._token = endpoints, board, token
        self._rank, self._ranks = rank, ranks
        self._closed = threading.Event()
        self._heard_s, self._has_warned = runtime_clock.now_s(), False
        self._thread = threads.Thread("kvpoll-readiness", self._run)
        self._thread.start()

    def close(self) -> None:
        """Report that the rank is not ready, and stop."""
        self._closed.set()
        self._thread.join(2 * POST_LIMIT_S)

    def _run(self) -> None:
        threads.repeat(self._step, lambda: not self._closed.is_set())
        self._post("closed")

    def _step(self) -> None:
        healths = [each.health() for each in self._endpoints]
        problem, fault = (
            "; ".join(filter(None, map(describe, healths))) for describe in (problem_of, fault_of)
        )
        if (lost := self._post(problem, fault)) is None:
            self._heard_s, self._has_warned = runtime_clock.now_s(), False
        elif runtime_clock.now_s() > self._heard_s + SILENCE_S and not self._has_warned:
            self._has_warned = True
            text = (
                "rank %d cannot report its readiness to %s: %s; check the options host, "
                "ready_port and token_file"
            )
            _log.warning(text, self._rank, self._board, lost)
        self._closed.wait(SICK_REPORT_S if problem or lost else REPORT_S)

    def _post(self, problem: str, fault: str = "") -> str | None:
        """Returns why the report was lost, or None."""
        connection = http.client.HTTPConnection(*self._board, timeout=POST_LIMIT_S)
        body = msgspec.json.encode(
            _Report(self._rank, self._ranks, problem[:512], fault[:512], self.is_scheduler)
        )
        try:
            connection.request("POST", "/report", body, {"Authorization": _bearer(self._token)})
            answer = connection.getresponse()
            answer.read()
        except (OSError, http.client.HTTPException) as error:
            return f"{type(error).__name__}: {error}"
        finally:
            connection.close()
        return None if answer.status == HTTPStatus.OK else f"HTTP {answer.status}"


class RefusalReporter(Reporter):
    """Reports when the scheduler of a DP rank begins or ceases to refuse all requests. refusal:
    returns why, or "".
    """

    is_scheduler = True

    def __init__(
        self, refusal: Callable[[], str], board: Address, token: str, replica: int
    ) -> None:
        self._refusal = refusal
        self._reported: str | None = None
        super().__init__((), board, token, replica, RANKS_MAX)

    def _step(self) -> None:
        if (why := self._refusal()) != self._reported:
            self._reported = why if self._post(why) is None else None
        self._closed.wait(SICK_REPORT_S)


def problem_of(health: Mapping[str, Any]) -> str:
    """An endpoint's health in a few words that name no peer and no request; "" if it is ok."""
    if health["ok"]:
        return ""
    flags = [
        name
        for name, value in health.items()
        if value is True or (name == "broken_threads" and value)
    ]
    return ", ".join(
        [
            health["state"],
            *flags,
            *health.get("obstacles", ()),
            *(f"used up: {each}" for each in health["used_up"]),
        ]
    )


def fault_of(health: Mapping[str, Any]) -> str:
    """What is wrong inside an engine's own processes, so that restarting them cures it; "" if
    nothing is.

    Both engines run prefill's bootstrap server in one of those processes.
    """
    faults = {
        "a thread of kvpoll has died or is stuck": health["broken_threads"]
        or health["state"] == "closed",
        "the bootstrap server does not answer": health["bootstrap_down"],
    }
    return ", ".join(text for text, is_there in faults.items() if is_there)


def _bearer(token: str) -> str:
    """A token may hold any bytes, and a header may not."""
    return f"Bearer {token.encode(errors='surrogateescape').hex()}"
