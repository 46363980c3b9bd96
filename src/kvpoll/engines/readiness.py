"""The readiness and liveness URLs of a server (option ``ready_port``), for any engine.

One process on the server's first node opens the board, and every rank reports to it:

    board = readiness.open_board(options) if "ready_port" in options and place.rank(tp) == 0 else None
    reporter = readiness.report(endpoints, options, place, Address(first_node, options["ready_port"]))

``first_node`` is ``readiness.board_host(options)`` of the process that has the board. Close both with the endpoints.
``place.replicas`` must count the engines behind the server's API port, if each DP rank is an engine of its own.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from kvpoll.engines import options
from kvpoll.runtime.api.endpoint import Endpoint
from kvpoll.runtime.operations.readiness import Board, Reporter
from kvpoll.runtime.system.addresses import Address, advertised, listening_host
from kvpoll.runtime.system.own_host import own_token


def open_board(given: Mapping[str, Any], has_one_node: bool = False) -> Board:
    """Listen at ``ready_port`` of the option ``host``, or without that option at any free port. Raises BadInput.

    has_one_node: without ``ready_port``, listen on loopback only.
    """
    is_private = has_one_node and "ready_port" not in given
    host = "127.0.0.1" if is_private else listening_host(options.host(given), given.get("advertise"))
    return Board(Address(host, given.get("ready_port", 0)), _token(given))


def board_host(given: Mapping[str, Any], has_one_node: bool = False) -> str:
    """The host at which the server's ranks reach a board that this process opens with the same arguments."""
    if has_one_node and ("ready_port" not in given or options.host(given) in ("0.0.0.0", "::")):
        return "127.0.0.1"
    return options.host(given) if has_one_node else advertised(options.host(given), given.get("advertise"))


def report(endpoints: Sequence[Endpoint], given: Mapping[str, Any], place: options.Place, board: Address) -> Reporter:
    """Start to report the health of one rank's endpoints."""
    return Reporter(endpoints, board, _token(given), place.rank(endpoints[0].settings.tp), place.ranks)


def is_on_health(given: Mapping[str, Any]) -> bool:
    """Is the engine's ``/health`` to report readiness, instead of liveness?"""
    return given.get("health") == "readiness"


def _token(given: Mapping[str, Any]) -> str:
    """Without ``token_file``, all ranks are on one machine."""
    return options.read(given, "token") or own_token()
