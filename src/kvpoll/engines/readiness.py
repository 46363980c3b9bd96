"""The readiness and liveness URLs of a server (option ``ready_port``), for any engine.

One process on the server's first node opens the *board*, a small HTTP server that answers these
URLs. Every rank reports to it:

    if place.rank(tp) == 0:
        board = readiness.open_board(options)
    address = Address(first_node, options["ready_port"])
    reporter = readiness.report(endpoints, options, place, address)

``first_node`` is ``readiness.board_host(options)`` of the process that has the board. Close both
with the endpoints. ``place.replicas`` must count the engines behind the server's API port, if each
DP rank is an engine of its own.
"""

from __future__ import annotations

import http.client
import json
import math
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

from kvpoll.engines import options
from kvpoll.runtime.api.endpoint import Endpoint
from kvpoll.runtime.operations.readiness import (
    LIVE,
    READY,
    SILENCE_S,
    Board,
    RefusalReporter,
    Reporter,
)
from kvpoll.runtime.system.addresses import Address, advertised, listening_host, parse_address
from kvpoll.runtime.system.own_host import own_token

ASK_LIMIT_S: Final = 0.5


class RemoteBoard:
    """Queries the ``Board`` of another process, at "host:port".

    Each call blocks for about ``ASK_LIMIT_S`` at most.
    """

    def __init__(self, address: str) -> None:
        self._address = address
        self._last: tuple[float, dict[str, str]] = -math.inf, {}

    def problems(self) -> dict[str, str]:
        """Return why the server is not ready.

        If the board is slow, its last answer counts for ``SILENCE_S``.
        """
        now_s = time.monotonic()
        answer = self._ask(READY)
        if answer is not None:
            self._last = now_s, answer
        answered_s, problems = self._last
        if now_s - answered_s > SILENCE_S:
            return {f"the process at {self._address}": "does not answer"}
        return problems

    def faults(self) -> dict[str, str]:
        """Return why the server needs a restart. Silence is no reason: load can cause it."""
        return self._ask(LIVE) or {}

    def _ask(self, route: str) -> dict[str, str] | None:
        connection = http.client.HTTPConnection(*parse_address(self._address), timeout=ASK_LIMIT_S)
        try:
            connection.request("GET", route)
            return dict(json.load(connection.getresponse())["problems"])
        except (OSError, http.client.HTTPException, ValueError, KeyError):
            return None
        finally:
            connection.close()


def open_board(given: Mapping[str, Any], has_one_node: bool = False) -> Board:
    """Listen at ``ready_port`` of the option ``host``, or without that option at any free port.

    Raises BadInput.

    has_one_node: without ``ready_port``, listen on loopback only.
    """
    is_private = has_one_node and "ready_port" not in given
    host = (
        "127.0.0.1" if is_private else listening_host(options.host(given), given.get("advertise"))
    )
    return Board(Address(host, given.get("ready_port", 0)), _token(given))


def board_host(given: Mapping[str, Any], has_one_node: bool = False) -> str:
    """Return the host at which the ranks reach the board of ``open_board`` with these arguments."""
    if not has_one_node:
        return advertised(options.host(given), given.get("advertise"))
    if "ready_port" not in given or options.host(given) in ("0.0.0.0", "::"):
        return "127.0.0.1"
    return options.host(given)


def report(
    endpoints: Sequence[Endpoint], given: Mapping[str, Any], place: options.Place, board: Address
) -> Reporter:
    """Start to report the health of one rank's endpoints."""
    return Reporter(
        endpoints, board, _token(given), place.rank(endpoints[0].settings.tp), place.ranks
    )


def report_refusals(
    refusal: Callable[[], str], given: Mapping[str, Any], replica: int, board: Address
) -> Reporter:
    """Start to report why the scheduler of a DP rank refuses all requests."""
    return RefusalReporter(refusal, board, _token(given), replica)


def is_on_health(given: Mapping[str, Any]) -> bool:
    """Return whether the engine's ``/health`` reports readiness instead of liveness."""
    return given.get("health") == "readiness"


def _token(given: Mapping[str, Any]) -> str:
    """Return the board's token. Without ``token_file``, all ranks are on one machine."""
    return options.read(given, "token") or own_token()
