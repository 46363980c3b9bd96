"""In SGLang's API process: reports to the schedulers each request that ends before they have got it
(``endings``).

A request is reported only if it was never dispatched. A second report would count as another use of
its room.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Callable, Iterable
from contextvars import ContextVar
from http import HTTPStatus
from itertools import repeat
from typing import Any, Final

from sglang.srt.runtime_context import get_parallel

from kvpoll.engines import http_calls
from kvpoll.engines.containment import logged
from kvpoll.engines.sglang import endings, hooks, releases

HTTP_SERVER: Final = "sglang.srt.entrypoints.http_server"

_call: ContextVar[Call | None] = ContextVar("kvpoll_call", default=None)


def join_api() -> None:
    """Watch this process's tokenizer manager, and its HTTP API if it has one. Raises BadInput."""
    if not (releases.has("endings") and releases.has("refusals")):
        return
    hooks.install({hooks.INIT_STATES: _note_states, hooks.RELEASE_STATES: _report_failure})
    if HTTP_SERVER in sys.modules:
        http_calls.watch(sys.modules[HTTP_SERVER].app, Call)


class Call(http_calls.Call):
    """A call of SGLang's API. states: of its requests, once the tokenizer manager has accepted
    them.
    """

    def __init__(self, scope: http_calls.Message) -> None:
        super().__init__(scope)
        self.states: list[Any] = []
        _call.set(self)

    async def ended(self) -> None:
        legs = (
            _take_undispatched(self.states)
            if self.states
            else _legs_in(self.fields(endings.FIELDS[0]))
        )
        if legs:
            is_aborted = self.states and self.status == HTTPStatus.OK
            why = (
                f"HTTP {self.status}" if self.status != HTTPStatus.OK else "an error in its stream"
            )
            cause = endings.cause_for(
                None if is_aborted else self.status, f"it has answered with {why}"
            )
            _report(sys.modules[HTTP_SERVER].get_global_state().tokenizer_manager, legs, cause)


def _legs_in(body: dict[str, Any]) -> list[endings.Leg]:
    """The legs of a call that SGLang has not parsed. A batch has a list in each field, or one value
    for all.
    """
    rooms, *others = (body.get(name) for name in endings.FIELDS)
    columns = [each if isinstance(each, list) else repeat(each) for each in others]
    rows = zip(rooms if isinstance(rooms, list) else [rooms], *columns, strict=False)
    return [leg for row in rows if (leg := endings.leg_from(*row))]


def _note_states(init: Callable[..., Any], manager: Any, obj: Any, *rest: Any, **more: Any) -> Any:
    with logged("routing a request without a room"):
        _route_roomless(obj)
    result = init(manager, obj, *rest, **more)
    if (call := _call.get()) is not None:
        with logged("noting a new request"):
            call.states += [
                manager.rid_to_state[rid]
                for rid in (obj.rid if isinstance(obj.rid, list) else [obj.rid])
            ]
    return result


def _route_roomless(obj: Any) -> None:
    """Before 1.0, a DP controller that follows rooms exits on a request without one. A scheduler
    just rejects it.
    """
    rooms = getattr(obj, "bootstrap_room", 0)
    is_lost = None in (rooms if isinstance(rooms, list) else [rooms]) and obj.routed_dp_rank is None
    if (
        is_lost
        and get_parallel().load_balance_method == "follow_bootstrap_room"
        and releases.needs_room_to_route()
    ):
        obj.routed_dp_rank = 0


def _report_failure(
    release: Callable[..., Any], manager: Any, rids: Any, *rest: Any, **more: Any
) -> Any:
    """SGLang calls this while it handles the exception that has ended a request, with or without
    HTTP.
    """
    with logged("reporting a request that the API has ended"):
        states = (
            rids.values()
            if isinstance(rids, dict)
            else filter(None, map(manager.rid_to_state.get, rids))
        )
        if legs := _take_undispatched(states):
            error = sys.exc_info()[1]
            _report(manager, legs, endings.cause_for(_status_of(error), str(error)))
    return release(manager, rids, *rest, **more)


def _status_of(error: BaseException | None) -> int | None:
    if isinstance(error, asyncio.CancelledError | GeneratorExit):
        return None
    usual = (
        HTTPStatus.BAD_REQUEST
        if isinstance(error, ValueError)
        else HTTPStatus.INTERNAL_SERVER_ERROR
    )
    return int(getattr(error, "status_code", None) or usual)


def _take_undispatched(states: Iterable[Any]) -> list[endings.Leg]:
    """The legs of those requests that have neither gone to a scheduler nor been reported."""
    taken = [
        each for each in states if not each.dispatched and not hasattr(each, "kvpoll_is_reported")
    ]
    for each in taken:
        each.kvpoll_is_reported = True
    return [leg for each in taken if (leg := endings.leg_of(each.obj))]


def _report(manager: Any, legs: list[endings.Leg], cause: str) -> None:
    manager._dispatch_to_scheduler(endings.carrier(legs, cause))
