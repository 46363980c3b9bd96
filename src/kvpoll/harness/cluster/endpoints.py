"""The endpoints of a test cluster: real ones, with the cluster's names, clock and profile.

They differ from an engine's in how they are built and observed, not in how they serve a request.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable
from dataclasses import replace
from typing import Any, Final, Protocol, TypeVar

from kvpoll.harness.cluster.channel import Command, decode_command
from kvpoll.harness.cluster.config import RankConfig
from kvpoll.runtime.api.endpoint import DecodeEndpoint, Endpoint, PrefillEndpoint
from kvpoll.runtime.api.rank_client import RankClient
from kvpoll.runtime.api.settings import Settings
from kvpoll.runtime.api.side_clients import DecodeClient, PrefillClient
from kvpoll.runtime.api.transfer import Transfer
from kvpoll.runtime.control.messages import Envelope, Message
from kvpoll.runtime.hosting.host import Host
from kvpoll.runtime.hosting.loop import Loop
from kvpoll.spec import protocol as spec
from kvpoll.spec.source import BadInput
from kvpoll.spec.trace import Assigned, Pair
from kvpoll.spec.vocabulary import Incarnation
from kvpoll.statemachine.ranks.client import Entry
from kvpoll.statemachine.ranks.host import Request

_log: Final = logging.getLogger("kvpoll.runtime")

ResultT = TypeVar("ResultT")

READ_LIMIT_S: Final = 5.0
"""The longest wait for the endpoint's thread to answer ``read``."""


class Observer(Protocol):
    """Gets the events of a rank that an engine does not get, in the endpoint's thread."""

    def committed(self, entry: Entry, request: Pair) -> None:
        """The engine decodes from a request's pages."""

    def setup_finished(self, entry: Entry) -> None:
        """The lookup of a request's prefill ranks has ended."""

    def health_changed(self) -> None:
        """``Rank.can_serve`` or ``Rank.stopped`` may have changed."""


def rid_of(request: Request) -> str:
    """Return the id under which an engine admits a request.

    It carries the router's (room, attempt), which the rank may not see otherwise.
    """
    room, attempt = request.pair
    return f"{request.rid}#{room}#{attempt}"


def request_of(transfer: Transfer) -> Pair:
    """The router's (room, attempt) of a transfer."""
    _, room, attempt = transfer.rid.rsplit("#", 2)
    return int(room), int(attempt)


class _ObservedClient(RankClient):
    """Passes a rank's further events on to an ``Observer``."""

    def __init__(self, observer: Observer, *arguments: Any) -> None:
        self.observer = observer
        super().__init__(*arguments)
        # The engine's allocator traces the pages, so the client must not trace them again.
        self._page_trace = None

    def _choose_pair(self, transfer: Transfer) -> Pair:
        pair = super()._choose_pair(transfer)
        if not transfer.is_counted:
            # The rank has numbered the attempt itself, so the trace must link it to the router's.
            incarnation = Incarnation(*pair, self.epoch)
            self.host.emit(Assigned(self.host.now, self.node, incarnation, request_of(transfer)))
        return pair

    def committed(self, entry: Entry) -> None:
        self.observer.committed(entry, request_of(self._transfers[entry.incarnation.pair]))

    def setup_finished(self, entry: Entry) -> None:
        self.observer.setup_finished(entry)

    def health_changed(self) -> None:
        self.observer.health_changed()


class _PrefillClient(_ObservedClient, PrefillClient):
    """The client of a prefill rank."""


class _DecodeClient(_ObservedClient, DecodeClient):
    """The client of a decode rank."""


class ClusterEndpoint(Endpoint):
    """Runs only posted calls until ``Command.BEGIN``, and then sets ``has_begun``."""

    def __init__(self, settings: Settings, config: RankConfig, observer: Observer) -> None:
        self.config = config
        self.observer = observer
        self.has_begun = threading.Event()
        self._has_dp_attention = config.plan.lengths.dp_attention
        super().__init__(settings)

    def _engine_name(self) -> str:
        return self.config.engine

    def _load_profile(self) -> tuple[spec.Protocol, spec.Profile]:
        return self.config.load_profile()

    def _make_loop(self) -> Loop:
        return Loop(self._plane, self.config.origin, self.config.speed)

    def _seed(self) -> str:
        return self.config.plan.seed

    def _make_client(self, make_host: Callable[..., Host]) -> RankClient:
        client_class = _PrefillClient if self.config.is_prefill else _DecodeClient
        arguments = self.settings, self._rank_config(), self._thread, self.metrics, make_host
        return client_class(self.observer, *arguments)

    def _start(self) -> None:
        """Put off the real start, which ``_run`` makes once the launcher has sent BEGIN."""

    def _run(self) -> None:
        host = self.host
        early = self._wait_to_begin()
        super()._start()
        self.has_begun.set()
        for envelope, message in early:
            host.loop.contain(host.take, envelope, message)
        super()._run()

    def _wait_to_begin(self) -> list[tuple[Envelope, Message]]:
        """Wait for the origin of time. Return the messages of peers that have begun sooner."""
        host = self.host
        early = []
        has_begun = False
        while not has_begun:
            host.plane.wait(1.0)
            host.loop.call_posted()
            for envelope, message in host.plane.receive():
                kind, content = decode_command(envelope, message)
                if kind == Command.BEGIN:
                    host.loop.origin = content["origin"]
                    has_begun = True
                else:
                    early.append((envelope, message))
        return early

    def read(self, function: Callable[[], ResultT]) -> ResultT | None:
        """Call a function in the endpoint's thread. Return None if that thread does not answer."""
        results: list[ResultT] = []
        self.client.catch_up(READ_LIMIT_S, lambda: results.append(function()))
        return results[0] if results else None

    def wait_for_posted_calls(self) -> None:
        """Wait until the endpoint's thread has run every call that was posted so far."""
        self.read(lambda: None)


class ClusterPrefill(ClusterEndpoint, PrefillEndpoint):
    """A prefill rank."""


class ClusterDecode(ClusterEndpoint, DecodeEndpoint):
    """A decode rank. It names a prefill engine as traces do ("P0"), not by its address."""

    def _servers(self) -> dict[str, str]:
        return self.config.servers

    def _admit(self, pair: Pair, bootstrap: str, prefill_dp: int | None) -> None:
        engine = next(name for name, address in self.config.servers.items() if address == bootstrap)
        super()._admit(pair, engine, prefill_dp)


def open_endpoint(
    config: RankConfig, observer: Observer, secret: bytes, token: str
) -> ClusterPrefill | ClusterDecode:
    """Open a rank's endpoint at its previous port, or elsewhere if that is taken."""
    plan = config.plan
    endpoint_class: type[ClusterPrefill | ClusterDecode] = (
        ClusterPrefill if config.is_prefill else ClusterDecode
    )
    side = "prefill" if config.is_prefill else "decode"
    settings = Settings(
        plan.layout_of(config.shape, config.pp, config.tp, side),
        config.servers[config.engine] if config.is_prefill else "",
        sizes=config.shape.sizes,
        dp=config.dp,
        pp=config.pp,
        tp=config.tp,
        follows_room=plan.lengths.follows_room,
        port=config.control_port,
        transport=plan.transport,
        options=plan.transport_options,
        epoch=config.epoch,
        secret=secret,
        token=token,
        # The scheduler or the checker compares the KV with its request.
        skip_checks=["prompt"],
    )
    try:
        return endpoint_class(settings, config, observer)
    except BadInput as error:
        if not config.control_port:
            raise
        _log.warning("%s: %s; listening elsewhere", config.node, error)
        return endpoint_class(replace(settings, port=0), config, observer)
