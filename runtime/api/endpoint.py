"""Provides the two ends of a KV transfer, which a serving engine embeds.

docs/embedding.md is the tutorial.

One endpoint is one rank: it adds a thread and I/O to a ``Sender`` or ``Receiver``, which makes all
decisions. Every call of the engine may come from any thread, and is a message to the endpoint's
thread (``rank_client``). Only ``wait*``, ``drain``, ``close`` and ``check`` wait for more than that
thread's answer. Polls, ``health`` and the metrics do not wait at all.
"""

from __future__ import annotations

import hashlib
import itertools
import logging
import os
import socket
import threading
import time
from collections.abc import Callable
from functools import partial
from http import HTTPStatus
from typing import Final

from kvpoll.runtime.api.decode_transfer import DecodeTransfer
from kvpoll.runtime.api.prefill_check import RoundTrips, look_up_ranks
from kvpoll.runtime.api.prefill_transfer import PrefillTransfer
from kvpoll.runtime.api.rank_endpoint import CLOSE_LIMIT_S, Endpoint
from kvpoll.runtime.api.settings import Settings
from kvpoll.runtime.api.side_clients import DecodeClient, PrefillClient
from kvpoll.runtime.api.transfer import Transfer
from kvpoll.runtime.api.transfer_state import KVPoll, TransferError
from kvpoll.runtime.bootstrap.client import BootstrapClient, ask
from kvpoll.runtime.bootstrap.rows import Coordinate, RankInfo
from kvpoll.runtime.hosting.lookups import rank_info
from kvpoll.runtime.hosting.releases import registered, tables_refusal
from kvpoll.runtime.pools.layout import Layout
from kvpoll.runtime.system import clock
from kvpoll.runtime.system.addresses import is_loopback, parse_address
from kvpoll.runtime.system.log_escaping import escaped
from kvpoll.spec.source import BadInput
from kvpoll.spec.trace import Pair
from kvpoll.spec.vocabulary import DECLINED
from kvpoll.statemachine.decode.receiver import Receiver
from kvpoll.statemachine.prefill.sender import Sender

__all__ = [
    "CLOSE_LIMIT_S",
    "DecodeEndpoint",
    "DecodeTransfer",
    "Endpoint",
    "KVPoll",
    "Layout",
    "PrefillEndpoint",
    "PrefillTransfer",
    "Settings",
    "Transfer",
    "TransferError",
]

_log = logging.getLogger("kvpoll.runtime")

NAME_CHARS: Final = 96
"""A prefill engine's name may be this long, which leaves room for the indices of its ranks."""

_numbers = itertools.count()


class PrefillEndpoint(Endpoint):
    """Sends the KV of one prefill rank; see ``Endpoint``.

    It needs ``Settings.bootstrap``. It registers with that server in the background, and again
    after a restart of the server.
    """

    side = "prefill"
    _client_class = PrefillClient
    rank: Sender

    def _engine_name(self) -> str:
        """Return the bootstrap address, followed by this rank's own if that is on another host.

        The bootstrap address alone identifies nothing: it may be "127.0.0.1:8998" on every host.
        """
        settings = self.settings
        server = parse_address(settings.bootstrap).host
        own = settings.advertise or settings.host
        if server == own or {server, own} <= {"localhost", "127.0.0.1", "::1"}:
            return settings.bootstrap
        name = f"{settings.bootstrap}@{own}"
        if settings.port:
            name += f":{settings.port}"
        if len(name) <= NAME_CHARS:
            return name
        digest = hashlib.blake2b(name.encode(), digest_size=6).hexdigest()
        return f"{name[: NAME_CHARS - len(digest) - 1]}#{digest}"

    def _info(self) -> RankInfo:
        settings = self.settings
        info = rank_info(
            plane=self._plane,
            layout=settings.layout,
            sizes=settings.sizes,
            place=Coordinate(dp=settings.dp, cp=settings.cp, tp=settings.tp, pp=settings.pp),
            follows_room=settings.follows_room,
            dp_attention=self._has_dp_attention,
            tables=self.profile.own_tables,
            http_port=settings.http_port,
        )
        if is_loopback(info.rank_ip) and not is_loopback(settings.bootstrap.rpartition(":")[0]):
            text = (
                "%s: others will look for this rank at %s, where only this host finds it; "
                "give host, or advertise"
            )
            _log.warning(text, self.node, info.rank_ip)
        return info

    def admit(
        self,
        room: int,
        attempt: int | None = None,
        rid: str | None = None,
        on_poll: Callable[[PrefillTransfer, KVPoll], object] | None = None,
        *,
        computing: bool = False,
        prefill_dp: int | None = None,
        on_pages_reusable: Callable[[PrefillTransfer], object] | None = None,
    ) -> PrefillTransfer:
        """Open the transfer of a request that was routed here. Returns at once, at Bootstrapping.

        * room: the bootstrap room that both sides were given, from 1 to 2^64 - 1. It may be reused
          once this transfer is over.
        * attempt: which use of the room this is, from 0 to 2^31 - 1, if the engine counts them on
          both sides.
        * rid: the request id, for logs.
        * on_poll, on_pages_reusable: callbacks; see ``Transfer``.
        * computing: decode gets the request only after the prompt is computed, as in vLLM. The wait
          for decode then starts at ``transfer.computed()``.
        * prefill_dp: the DP rank that the router has named to both sides. If this is another one,
          the transfer fails with "dp_conflict".

        Raises TransferError only in a forked process, and for an ``async`` callback outside an
        event loop. A transfer that cannot start is Failed: "room_in_use", "bad_room",
        "endpoint_draining" or "endpoint_closed".
        """
        transfer = PrefillTransfer(self, rid, room, attempt, on_poll, on_pages_reusable)
        return self.client.open(transfer, self.rank.admit, computing, prefill_dp)

    def suspend(self) -> None:
        """Close this endpoint, and announce that a new one will take its place.

        For an engine that holds new requests while it replaces its KV memory. Decode then waits up
        to ``bootstrap_timeout_s`` for the successor, however many lookups that takes.
        """
        self.host.lookups.is_suspended = True
        self.close()

    def wait_registered(self, timeout_s: float) -> None:
        """Block until the bootstrap server lists this rank, for at most ``timeout_s`` seconds.

        Raises BadInput on a timeout, and at once if the server refuses the rank for good (a wrong
        token, or a conflict with another process). Raises TransferError in a callback.
        """
        self.client.refuse_own_thread("wait_registered")
        address = self.settings.bootstrap
        end_s = clock.wall_s() + timeout_s
        while True:
            if self.status().can_serve:
                return
            response = self.host.lookups.last_response
            answer = response or "no answer yet"
            status = response.status if response and response.route == "PUT /route" else None
            if status in (HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN):
                raise BadInput(
                    f"{address}: this rank may not register ({answer}); give the server's token"
                )
            if status == HTTPStatus.CONFLICT:
                raise BadInput(f"{address}: this rank conflicts with a registered one ({answer})")
            if clock.wall_s() >= end_s:
                raise BadInput(
                    f"{address}: this rank is not registered after {timeout_s:g} s ({answer}); "
                    f"start the server (kvpoll serve --port {address.rpartition(':')[2]}), "
                    "or give its address"
                )
            time.sleep(0.005)


class DecodeEndpoint(Endpoint):
    """Receives the KV of one decode rank; see ``Endpoint``.

    It can receive from any number of prefill engines, since each request names its own in
    ``admit``.
    """

    side = "decode"
    _client_class = DecodeClient
    rank: Receiver

    def _engine_name(self) -> str:
        return self.settings.name or f"decode@{socket.gethostname()}:{os.getpid()}.{next(_numbers)}"

    def _admit(self, pair: Pair, bootstrap: str, prefill_dp: int | None) -> None:
        self.host.lookups.watch_server(bootstrap)
        self.rank.admit(pair, bootstrap, prefill_dp)

    def admit(
        self,
        room: int,
        bootstrap: str,
        attempt: int | None = None,
        rid: str | None = None,
        on_poll: Callable[[DecodeTransfer, KVPoll], object] | None = None,
        *,
        prefill_dp: int | None = None,
        on_pages_reusable: Callable[[DecodeTransfer], object] | None = None,
    ) -> DecodeTransfer:
        """Open the transfer of a request that was routed here. Returns at once, at Bootstrapping.

        * bootstrap: "host:port" of the bootstrap server of the request's prefill engine.
        * prefill_dp: the prefill DP rank, if the router has named it to both sides. Otherwise it is
          derived from the room, or looked up at the bootstrap server.

        The other arguments and the failures are those of ``PrefillEndpoint.admit``. An invalid
        address, or one outside ``Settings.allowed_prefills``, fails it with "bad_address".
        """
        transfer = DecodeTransfer(self, rid, room, attempt, on_poll, on_pages_reusable)
        return self._open_towards(
            transfer, partial(self._admit, prefill_dp=prefill_dp), str(bootstrap)
        )

    def _open_towards(
        self, transfer: DecodeTransfer, begin: Callable[..., object], bootstrap: str
    ) -> DecodeTransfer:
        try:
            bootstrap = self._allowed.check_server(bootstrap)
        except BadInput as error:
            handle = transfer._for_engine()
            transfer.refuse(f"bad_address: {error}")
            return handle
        transfer._bootstrap = bootstrap
        return self.client.open(transfer, begin, bootstrap)

    def decline(self, room: int, bootstrap: str, attempt: int | None = None) -> None:
        """Notify prefill that this engine will not serve a request.

        Prefill then stops waiting, and counts no failure.

        The arguments are those of ``admit``. Returns at once.
        """
        transfer = DecodeTransfer(self, None, room, attempt)
        transfer.given_up_as = DECLINED
        self._open_towards(transfer, self.rank.decline, str(bootstrap)).release()

    def check(self, bootstrap: str) -> None:
        """Check that the prefill engine at this bootstrap address can serve this rank.

        It looks up each rank that this one would use, and exchanges a heartbeat with it, except in
        a callback. Each of these steps blocks for up to ``http_timeout_s``.

        Raises BadInput if the server or a rank is not allowed, unreachable or not ready, or if
        layout, transport, topology, wire version or secret do not match. It moves no KV;
        ``kvpoll doctor --peer`` tests the data path.
        """
        client = BootstrapClient(self._allowed.check_server(bootstrap), self.profile)
        status, body = ask(client, BootstrapClient.topology)
        if status != 200:
            text = f": {body}" if body else ""
            raise BadInput(
                f"{bootstrap}: no topology ({status}{text}); "
                "is the prefill engine up and all of it registered?"
            )
        problem = self._problem(body)
        if problem is not None:
            raise BadInput(f"{bootstrap}: {problem}")
        ranks = look_up_ranks(client, body, self.rank.config, self._allowed)
        for rank in ranks.values():
            if problem := tables_refusal("prefill", registered(rank.features), self.profile):
                raise BadInput(f"{bootstrap}: {escaped(problem)}")
        if threading.current_thread() is self._thread:  # It would have to receive the answers.
            return
        limit_s = self.profile.number("http_timeout_s")
        problem = RoundTrips(self.host, ranks).problem(self.do, limit_s)
        if problem is not None:
            raise BadInput(f"{bootstrap}: {problem}")
