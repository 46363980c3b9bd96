"""Tells the other server about each request that SGLang ends without failing its sender or
receiver.

SGLang rejects requests in dozens of places, most of them before a transfer exists, and its router
then waits for both servers. So this does not hook those places. It watches where requests enter the
scheduler and where their answers leave it. The API process reports the requests that it keeps from
the scheduler (``refusals``).
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable
from http import HTTPStatus
from typing import Any, Final, NamedTuple

from sglang.srt.managers.io_struct import AbortReq
from sglang.srt.runtime_context import get_disagg

from kvpoll.engines.containment import logged
from kvpoll.engines.sglang import hooks
from kvpoll.engines.sglang.transfers import ABORTED, Transfer
from kvpoll.runtime import DecodeEndpoint, PrefillEndpoint
from kvpoll.runtime.system.addresses import Address
from kvpoll.spec.bounded import put_newest
from kvpoll.spec.vocabulary import BAD_REQUEST, NOT_SERVED, ROOM_MAX

CARRIER: Final = "kvpoll-endings"
"""The API's reports travel as the abort of a request with this id, which SGLang gives to every
rank.
"""

FAKE_HOST: Final = "2.2.2.2"
FIELDS: Final = ("bootstrap_room", "bootstrap_host", "bootstrap_port", "disagg_prefill_dp_rank")
RETRIED: Final = (HTTPStatus.REQUEST_TIMEOUT, HTTPStatus.TOO_MANY_REQUESTS)
REASON_CHARS: Final = 500

UNOPENED_MAX: Final = 1 << 16
"""A request waits for its transfer only while its grammar is compiled. This bounds those that get
no answer.
"""


class Leg(NamedTuple):
    """What one server's part of a request knows of the other. dp: the prefill DP rank that the
    router has named.
    """

    room: int
    host: str
    port: int | None
    dp: int | None


def leg_from(room: Any, host: Any, port: Any, dp: Any) -> Leg | None:
    """The leg with these values of ``FIELDS``, which a client has chosen; None if no server can be
    waiting for it.
    """
    if type(room) is not int or not 0 < room <= ROOM_MAX or host == FAKE_HOST:
        return None
    return Leg(
        room,
        host if type(host) is str else "",
        *(each if type(each) is int else None for each in (port, dp)),
    )


def leg_of(request: Any) -> Leg | None:
    """The leg of one of SGLang's requests, in any of its forms."""
    return leg_from(*(getattr(request, name, None) for name in FIELDS))


def cause_for(status: int | None, message: str) -> str:
    """What the other server is told. It answers HTTP 400 where this one has, so that a router does
    not retry.
    """
    if status is None:
        return ABORTED
    cause = (
        BAD_REQUEST
        if status < HTTPStatus.INTERNAL_SERVER_ERROR and status not in RETRIED
        else NOT_SERVED
    )
    return (
        f"{cause}: {get_disagg().disaggregation_mode} has ended the request: "
        f"{message[:REASON_CHARS]}"
    )


def carrier(legs: Iterable[Leg], cause: str) -> Any:
    """The message by which the API process reports requests that no scheduler has got."""
    return AbortReq(rid=CARRIER, abort_message=json.dumps([cause, *legs]))


class Endings:
    """The requests of one scheduler. All its ranks see the same ones, so they count the same uses
    of each room.

    transfer_of: the sender or receiver of a request, if it has one.
    """

    endpoint: PrefillEndpoint | DecodeEndpoint

    def __init__(self, transfer_of: Callable[[Any], Any]) -> None:
        self._transfer_of = transfer_of
        self._unopened: dict[str, Leg] = {}

    @property
    def hooks(self) -> dict[str, Callable[..., Any]]:
        """The hooks for ``hooks.install``."""
        return {
            hooks.PROCESS_INPUT: self._arrive,
            hooks.STREAM_OUTPUT: self._stream,
            hooks.SEND_OUTPUT: self._send,
        }

    def opened(self, req: Any) -> None:
        """A request has got its sender or receiver."""
        self._unopened.pop(req.rid, None)

    def _arrive(
        self, process: Callable[..., Any], scheduler: Any, recv_reqs: Any, *rest: Any, **more: Any
    ) -> Any:
        for received in recv_reqs:
            with logged("noting a new request"):
                if isinstance(received, AbortReq) and received.rid == CARRIER:
                    self._decline_own(*json.loads(received.abort_message))
                for request in getattr(received, "batch", None) or [received]:
                    if (leg := leg_of(request)) is not None:
                        put_newest(self._unopened, request.rid, leg, UNOPENED_MAX)
        return process(scheduler, recv_reqs, *rest, **more)

    def _stream(
        self, stream: Callable[..., Any], streamer: Any, reqs: Any, *rest: Any, **more: Any
    ) -> Any:
        for req in reqs:
            if req.finished_reason is not None:
                with logged("reporting a request that has ended"):
                    self._ended(req, req.finished_reason.to_json())
        return stream(streamer, reqs, *rest, **more)

    def _send(
        self, send: Callable[..., Any], sender: Any, output: Any, *rest: Any, **more: Any
    ) -> Any:
        if isinstance(output, AbortReq):
            with logged("reporting a request that has ended"):
                req = next(iter((*rest, *more.values())), None) or output
                self._ended(req, output.finished_reason or {"type": "abort"})
        return send(sender, output, *rest, **more)

    def _ended(self, req: Any, reason: dict[str, Any]) -> None:
        """The client gets its last answer."""
        cause = cause_for(reason.get("status_code"), str(reason.get("message")))
        if (leg := self._unopened.pop(req.rid, None)) is not None:
            self._decline(leg, cause)
        elif reason.get("type") == "abort" and not isinstance(req, AbortReq):
            transfer = self._transfer_of(req)
            if isinstance(transfer, Transfer) and transfer.is_open:
                transfer.give_up(cause)

    def _decline_own(self, cause: str, *legs: list[Any]) -> None:
        """One DP rank speaks for a request: on prefill, the one on which decode will look."""
        settings, is_prefill = self.endpoint.settings, isinstance(self.endpoint, PrefillEndpoint)
        for leg in map(Leg._make, legs):
            if (
                leg.dp if is_prefill and leg.dp is not None else leg.room
            ) % settings.sizes.dp == settings.dp:
                self._decline(leg, cause)

    def _decline(self, leg: Leg, cause: str) -> None:
        if isinstance(endpoint := self.endpoint, PrefillEndpoint):
            endpoint.do(endpoint.rank.decline, leg.room, *cause.partition(": ")[::2], leg.dp)
        elif leg.host:
            prefill = Address(
                leg.host.strip("[]"), leg.port or get_disagg().disaggregation_bootstrap_port
            )
            transfer = endpoint.admit(leg.room, str(prefill), prefill_dp=leg.dp)
            transfer.abort(cause)
            transfer.release()
