"""Reports to the schedulers each request that SGLang's API process ends before dispatching it.

The schedulers then notify the other server (``endings``). Each request is reported at most once,
because a second report would count as another request in the same room.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Callable, Iterable
from contextvars import ContextVar
from http import HTTPStatus
from itertools import islice, repeat
from typing import TYPE_CHECKING, Any, Final

from sglang.srt.runtime_context import get_parallel

from kvpoll.engines import http_calls
from kvpoll.engines.containment import logged
from kvpoll.engines.sglang import endings, hooks, releases, samples

if TYPE_CHECKING:
    from sglang.srt.managers.io_struct import GenerateReqInput
    from sglang.srt.managers.tokenizer_manager import ReqState, TokenizerManager


HTTP_SERVER: Final = "sglang.srt.entrypoints.http_server"

_current_call: ContextVar[Call | None] = ContextVar("kvpoll_call", default=None)


def join_api() -> None:
    """Watch this process's tokenizer manager, and its HTTP API if it has one. Raises BadInput."""
    if not (releases.has("endings") and releases.has("refusals")):
        return
    by_target: dict[str, hooks.Hook] = {}
    by_target[hooks.INIT_STATES] = _note_states
    by_target[hooks.RELEASE_STATES] = _report_failure
    by_target[hooks.FINISH_ANSWER] = _finish_answer
    hooks.install(by_target)
    if HTTP_SERVER in sys.modules:
        http_calls.watch(sys.modules[HTTP_SERVER].app, Call)


class Call(http_calls.Call):
    """Follows one HTTP call of SGLang's API.

    states: the states of its requests, once the tokenizer manager has accepted them.
    """

    def __init__(self, scope: http_calls.Message) -> None:
        super().__init__(scope)
        self.states: list[ReqState] = []
        _current_call.set(self)

    async def ended(self) -> None:
        """Report those requests of the call that no scheduler has received."""
        if self.states:
            legs = _take_undispatched(self.states)
        else:
            legs = _legs_in(self.fields("bootstrap_room"))
        if not legs:
            return
        is_ok = self.status == HTTPStatus.OK
        is_aborted = bool(self.states) and is_ok
        status = None if is_aborted else self.status
        answer = "an error in its stream" if is_ok else f"HTTP {self.status}"
        cause = endings.cause_for(status, f"it has answered with {answer}")
        manager = sys.modules[HTTP_SERVER].get_global_state().tokenizer_manager
        _report(manager, legs, cause)


def _legs_in(body: dict[str, object]) -> list[endings.Leg]:
    """Return the legs in the body of a call that SGLang has not parsed.

    In a batch, each field has a list, or one value for all requests.
    """
    rooms, *others = (body.get(name) for name in endings.FIELDS)
    if type(rooms) is int:  # SGLang numbers the prompts of a batch from this room on.
        rooms = list(range(rooms, rooms + _prompt_count(body)))
    columns = [value if isinstance(value, list) else repeat(value) for value in others]
    rows = zip(rooms if isinstance(rooms, list) else [rooms], *columns, strict=False)
    legs = [leg for row in rows if (leg := endings.leg_from(*row))]
    if "messages" in body:
        # The router gives a chat ``n`` rooms. SGLang takes the first as that of its one prompt.
        legs = legs[:1]
    count = _sample_count(body)
    further = (
        leg._replace(room=samples.room_of(leg.room, sample))
        for leg in legs
        for sample in range(1, count)
    )
    return [*legs, *islice(further, samples.SAMPLES_MAX)]


def _prompt_count(body: dict[str, object]) -> int:
    """Return the number of prompts in an unparsed call. A list of tokens is one prompt."""
    prompts = body.get("text") or body.get("input_ids") or body.get("prompt")
    if isinstance(prompts, list) and prompts and not isinstance(prompts[0], int):
        return len(prompts)
    return 1


def _sample_count(body: dict[str, object]) -> int:
    """Return the ``n`` of an unparsed call, in OpenAI's form or SGLang's."""
    parameters = body.get("sampling_params", body)
    if isinstance(parameters, list) and parameters:
        parameters = parameters[0]
    count = parameters.get("n") if isinstance(parameters, dict) else None
    return count if isinstance(count, int) else 1


def _note_states(
    init: Callable[..., object],
    manager: TokenizerManager,
    obj: GenerateReqInput,
    *args: object,
    **kwargs: object,
) -> object:
    """Give the current HTTP call the states that the tokenizer manager creates for it."""
    with logged("routing a request without a room"):
        _route_roomless(obj)
    result = init(manager, obj, *args, **kwargs)
    if (call := _current_call.get()) is not None:
        with logged("noting a new request"):
            rids = obj.rid if isinstance(obj.rid, list) else [obj.rid]
            call.states += [manager.rid_to_state[rid] for rid in rids]
    return result


def _route_roomless(obj: GenerateReqInput) -> None:
    """Send a request without a room to DP rank 0, whose scheduler rejects it.

    Before SGLang 1.0, a DP controller that routes by room would exit on such a request.
    """
    rooms = getattr(obj, "bootstrap_room", 0)
    if not isinstance(rooms, list):
        rooms = [rooms]
    if None not in rooms or obj.routed_dp_rank is not None:
        return
    follows_room = get_parallel().load_balance_method == "follow_bootstrap_room"
    if follows_room and releases.needs_room_to_route():
        obj.routed_dp_rank = 0


def _report_failure(
    release: Callable[..., object],
    manager: TokenizerManager,
    rids: Iterable[str],
    *args: object,
    **kwargs: object,
) -> object:
    """Report the requests that an exception has ended, with or without HTTP.

    SGLang calls the hooked method while it handles that exception, so ``sys.exc_info`` has it.
    """
    with logged("reporting a request that the API has ended"):
        states = (
            rids.values()
            if isinstance(rids, dict)
            else filter(None, map(manager.rid_to_state.get, rids))
        )
        legs = _take_undispatched(states)
        if legs:
            error = sys.exc_info()[1]
            _report(manager, legs, endings.cause_for(_status_of(error), str(error)))
    return release(manager, rids, *args, **kwargs)


def _finish_answer(
    finish: Callable[..., object],
    manager: TokenizerManager,
    out: dict[str, Any],
    state: ReqState,
    *args: object,
    **kwargs: object,
) -> object:
    """Abort the further samples of a prompt whose first sample was rejected.

    The other server may have only that sample's room, so nothing else would end them.
    """
    with logged("ending the samples of a rejected prompt"):
        status = out["meta_info"]["finish_reason"].get("status_code")
        if status == HTTPStatus.BAD_REQUEST and (leg := endings.leg_of(state.obj)):
            _abort_further_samples(manager, leg.room)
    return finish(manager, out, state, *args, **kwargs)


def _abort_further_samples(manager: TokenizerManager, prompt_room: int) -> None:
    rid_by_room = {
        leg.room: rid
        for rid, state in manager.rid_to_state.items()
        if (leg := endings.leg_of(state.obj))
    }
    sample = 1
    while rid := rid_by_room.get(samples.room_of(prompt_room, sample)):
        manager.abort_request(rid)
        sample += 1


def _status_of(error: BaseException | None) -> int | None:
    """Return the HTTP status for an exception, or None if the call was cancelled."""
    if isinstance(error, asyncio.CancelledError | GeneratorExit):
        return None
    usual = (
        HTTPStatus.BAD_REQUEST
        if isinstance(error, ValueError)
        else HTTPStatus.INTERNAL_SERVER_ERROR
    )
    return int(getattr(error, "status_code", None) or usual)


def _take_undispatched(states: Iterable[ReqState]) -> list[endings.Leg]:
    """Mark as reported the requests that no scheduler has got, and return the new ones' legs."""
    taken = [
        state
        for state in states
        if not state.dispatched and not hasattr(state, "kvpoll_is_reported")
    ]
    for state in taken:
        state.kvpoll_is_reported = True
    return [leg for state in taken if (leg := endings.leg_of(state.obj))]


def _report(manager: TokenizerManager, legs: list[endings.Leg], cause: str) -> None:
    manager._dispatch_to_scheduler(endings.carrier(legs, cause))
