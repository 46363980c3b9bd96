"""Notifies the other server of each request that SGLang ends without failing its transfer.

SGLang rejects requests in dozens of places, most of them before a transfer exists, and its router
then waits for both servers. So this does not hook those places. It watches where requests enter the
scheduler and where their answers leave it. The API process reports the requests that it keeps from
the scheduler (``refusals``).
"""

from __future__ import annotations

import json
from collections import deque
from collections.abc import Callable, Iterable
from http import HTTPStatus
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from sglang.srt.managers.io_struct import AbortReq
from sglang.srt.runtime_context import get_disagg

from kvpoll.engines.containment import logged
from kvpoll.engines.sglang import hooks, releases, rust_frontend
from kvpoll.engines.sglang.samples import FAKE_HOST
from kvpoll.engines.sglang.transfers import ABORTED, Transfer, decline_on_prefill
from kvpoll.runtime import DecodeEndpoint, PrefillEndpoint
from kvpoll.runtime.system.addresses import Address
from kvpoll.spec.bounded import put_newest
from kvpoll.spec.vocabulary import BAD_REQUEST, NOT_SERVED, ROOM_MAX

if TYPE_CHECKING:
    from sglang.srt.managers.io_struct import BaseReq
    from sglang.srt.managers.schedule_batch import Req
    from sglang.srt.managers.scheduler import Scheduler
    from sglang.srt.managers.scheduler_components.output_streamer import SchedulerOutputStreamer

    from kvpoll.engines.sglang.hooks import Hook
    from kvpoll.engines.sglang.quarantine import PageUser


CARRIER_RID: Final = "kvpoll-endings"
"""The API's reports travel as the abort of a request with this id, which SGLang gives to every
rank.
"""

FIELDS: Final = ("bootstrap_room", "bootstrap_host", "bootstrap_port", "disagg_prefill_dp_rank")
RETRYABLE_STATUSES: Final = (HTTPStatus.REQUEST_TIMEOUT, HTTPStatus.TOO_MANY_REQUESTS)
REASON_CHARS: Final = 500

WITHOUT_TRANSFER_MAX: Final = 1 << 16
"""A request waits for its transfer only while its grammar is compiled. This bounds those that get
no answer.
"""


class Leg(NamedTuple):
    """Identifies one server's half of a request, so that the other server can be notified.

    room: the bootstrap room.
    host, port: the address of prefill's bootstrap server.
    dp: the prefill DP rank, if the router has named one.
    """

    room: int
    host: str
    port: int | None
    dp: int | None


def leg_from(room: object, host: object, port: object, dp: object) -> Leg | None:
    """Build a leg from the values of ``FIELDS``. Returns None if no server can be waiting for it.

    A client has chosen the values, so they may have any type.
    """
    if type(room) is not int or not 0 < room <= ROOM_MAX or host == FAKE_HOST:
        return None
    return Leg(
        room=room,
        host=host if type(host) is str else "",
        port=port if type(port) is int else None,
        dp=dp if type(dp) is int else None,
    )


def leg_of(request: object) -> Leg | None:
    """Return the leg of one of SGLang's requests, in any of its forms."""
    return leg_from(*(getattr(request, name, None) for name in FIELDS))


def cause_for(status: int | None, message: str) -> str:
    """Return the cause of failure that is sent to the other server. No status means an abort.

    After a client's error, the other server answers HTTP 400 too, so that a router does not retry.
    """
    if status is None:
        return ABORTED
    is_client_error = status < HTTPStatus.INTERNAL_SERVER_ERROR and status not in RETRYABLE_STATUSES
    cause = BAD_REQUEST if is_client_error else NOT_SERVED
    side = get_disagg().disaggregation_mode
    return f"{cause}: {side} has ended the request: {message[:REASON_CHARS]}"


def carrier(legs: Iterable[Leg], cause: str) -> AbortReq:
    """Return the message by which the API process reports requests that no scheduler has got."""
    return AbortReq(rid=CARRIER_RID, abort_message=json.dumps([cause, *legs]))


class Endings:
    """Follows the requests of one scheduler from their arrival to their last answer.

    All its ranks see the same requests, so they count the same uses of each room.

    transfer_of: returns the sender or receiver of a request, if it has one.
    """

    endpoint: PrefillEndpoint | DecodeEndpoint

    def __init__(self, transfer_of: Callable[[Req], PageUser | None]) -> None:
        self._transfer_of = transfer_of
        self._without_transfer: dict[str, Leg] = {}
        self._postponed: deque[tuple[Leg, str]] = deque(maxlen=WITHOUT_TRANSFER_MAX)

    def attach(self, endpoint: PrefillEndpoint | DecodeEndpoint) -> None:
        """Use a new endpoint, and decline the requests that have ended while there was none."""
        self.endpoint = endpoint
        for _ in range(len(self._postponed)):
            with logged("reporting a request that has ended"):
                self._decline(*self._postponed.popleft())

    @property
    def hooks(self) -> dict[str, Hook]:
        """The hooks for ``hooks.install``."""
        by_target: dict[str, Hook] = {}
        by_target[hooks.PROCESS_INPUT] = self._process_input
        by_target[hooks.STREAM_OUTPUT] = self._stream_output
        by_target[hooks.SEND_OUTPUT] = self._send_output
        if rust_frontend.is_in_use() and releases.plugin_has(releases.RUST_ABORTS):
            # The rank with the frontend passes its aborts there. The other ranks still send them.
            by_target[hooks.PUSH_ABORT] = self._send_output
        return by_target

    def opened(self, req: Req) -> None:
        """Note that a request now has a sender or receiver, which will report its end."""
        self._without_transfer.pop(req.rid, None)

    def _process_input(
        self,
        process: Callable[..., object],
        scheduler: Scheduler,
        recv_reqs: list[BaseReq],
        *args: object,
        **kwargs: object,
    ) -> object:
        """Note the scheduler's new requests, and decline those that the API has ended."""
        for received in recv_reqs:
            with logged("noting a new request"):
                if isinstance(received, AbortReq) and received.rid == CARRIER_RID:
                    self._decline_on_this_dp_rank(*json.loads(received.abort_message))
                for request in getattr(received, "batch", None) or [received]:
                    if (leg := leg_of(request)) is not None:
                        put_newest(self._without_transfer, request.rid, leg, WITHOUT_TRANSFER_MAX)
        return process(scheduler, recv_reqs, *args, **kwargs)

    def _stream_output(
        self,
        stream: Callable[..., object],
        streamer: SchedulerOutputStreamer,
        reqs: list[Req],
        *args: object,
        **kwargs: object,
    ) -> object:
        """Catch the requests that end in the scheduler's regular output."""
        for req in reqs:
            if req.finished_reason is not None:
                with logged("reporting a request that has ended"):
                    self._ended(req, req.finished_reason.to_json())
        return stream(streamer, reqs, *args, **kwargs)

    def _send_output(
        self,
        send: Callable[..., object],
        sender: object,
        output: object,
        *args: object,
        **kwargs: object,
    ) -> object:
        """Catch the requests that the scheduler answers directly with an abort."""
        if isinstance(output, AbortReq):
            with logged("reporting a request that has ended"):
                # SGLang may pass the request as the next argument, by position or by keyword.
                req = next(iter((*args, *kwargs.values())), None) or output
                self._ended(req, output.finished_reason or {"type": "abort"})
        return send(sender, output, *args, **kwargs)

    def _ended(self, req: Req, reason: dict[str, Any]) -> None:
        """Notify the other server, if it still waits, that the client has got its last answer."""
        cause = cause_for(reason.get("status_code"), str(reason.get("message")))
        leg = self._without_transfer.pop(req.rid, None)
        if leg is not None:
            self._decline(leg, cause)
        elif reason.get("type") == "abort" and not isinstance(req, AbortReq):
            transfer = self._transfer_of(req)
            if isinstance(transfer, Transfer) and transfer.is_open:
                transfer.give_up(cause)

    def _decline_on_this_dp_rank(self, cause: str, *legs: list[object]) -> None:
        """Decline the legs that belong to this DP rank. Every DP rank receives all of them."""
        settings = self.endpoint.settings
        is_prefill = isinstance(self.endpoint, PrefillEndpoint)
        for leg in map(Leg._make, legs):
            # On prefill it must be the rank on which decode will look for the request.
            routing_key = leg.dp if is_prefill and leg.dp is not None else leg.room
            if routing_key % settings.sizes.dp == settings.dp:
                self._decline(leg, cause)

    def _decline(self, leg: Leg, cause: str) -> None:
        """Make the other server fail a request for which this one has no transfer."""
        endpoint = self.endpoint
        if endpoint.is_closed:  # The memory is released, and the other server waits for it.
            self._postponed.append((leg, cause))
        elif isinstance(endpoint, PrefillEndpoint):
            name, _, details = cause.partition(": ")
            endpoint.do(endpoint.rank.decline, leg.room, name, details, leg.dp)
        elif leg.host:
            port = leg.port or get_disagg().disaggregation_bootstrap_port
            prefill = Address(leg.host.strip("[]"), port)
            decline_on_prefill(endpoint, leg.room, str(prefill), leg.dp, cause)
