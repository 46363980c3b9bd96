"""The API that a serving engine embeds: the two ends of a KV transfer. docs/embedding.md is its
tutorial.

One endpoint is one rank: it adds a thread and I/O to a ``Sender`` or ``Receiver``, which makes all
decisions. Every call of the engine may come from any thread, and is a message to the endpoint's
thread (``rank_client``). Only ``wait*``, ``drain``, ``close`` and ``check`` wait for more than that
thread's answer. Polls, ``health`` and the metrics do not wait at all.
"""

from __future__ import annotations

import hashlib
import itertools
import logging
import math
import os
import socket
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Callable
from contextlib import ExitStack, suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, Self

from kvpoll.runtime.api.decode_transfer import DecodeTransfer
from kvpoll.runtime.api.metrics import EndpointMetrics, serve
from kvpoll.runtime.api.prefill_transfer import PrefillTransfer
from kvpoll.runtime.api.rank_client import RankClient
from kvpoll.runtime.api.settings import Settings, check, resolved
from kvpoll.runtime.api.transfer import SUCCESS, WAITING, KVPoll, Transfer, TransferError
from kvpoll.runtime.bootstrap.client import BootstrapClient, ask, checked_address
from kvpoll.runtime.bootstrap.rows import Coordinate, RankInfo, Topology
from kvpoll.runtime.control.plane import ControlPlane
from kvpoll.runtime.hosting.host import Host
from kvpoll.runtime.hosting.lookups import UNLISTED_LAYERS, rank_info
from kvpoll.runtime.hosting.loop import Loop
from kvpoll.runtime.hosting.memory import Memory
from kvpoll.runtime.observability import health
from kvpoll.runtime.observability.health import Health
from kvpoll.runtime.observability.page_trace import PageTrace
from kvpoll.runtime.observability.trace_file import TraceFile, began, unwritten
from kvpoll.runtime.pools.layout import Layout, mismatch
from kvpoll.runtime.pools.page_list import NO_PAGES, PageMask
from kvpoll.runtime.system import clock
from kvpoll.runtime.system.addresses import is_loopback, parse_address
from kvpoll.runtime.system.own_host import begin_life, next_epoch, own_secret, own_token
from kvpoll.runtime.system.threads import Thread
from kvpoll.runtime.transports import listens
from kvpoll.runtime.transports.gpu.cuda_device import selected
from kvpoll.spec.protocol import Profile, Protocol, load
from kvpoll.spec.source import BadInput
from kvpoll.spec.trace import Computed, NodeStarted, Pair, Stream, Violated
from kvpoll.spec.vocabulary import DECLINED, Incarnation
from kvpoll.statemachine.decode.receiver import Receiver
from kvpoll.statemachine.groups import Pages, required_layers
from kvpoll.statemachine.mapping import Sizes, map_ranks
from kvpoll.statemachine.prefill.sender import Sender
from kvpoll.statemachine.ranks.client import Entry, RankConfig
from kvpoll.statemachine.ranks.host import rank_name

if TYPE_CHECKING:
    from kvpoll.runtime.hosting.live_watch import LiveWatch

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

CLOSE_LIMIT_S: Final = 5.0
"""``close`` returns within this time, plus the two seconds that a transport may take."""

ORDERLY_LIMIT_S: Final = 3.0
"""The part of ``CLOSE_LIMIT_S`` for queued calls, aborts and the Goodbye. The rest is for ending
the threads.
"""

SETTLE_LIMIT_S: Final = 1.0
"""How long ``close`` waits for aborted writes to stop, and for the bootstrap server's response."""

NAME_CHARS: Final = 96
"""The longest name of a prefill engine, which leaves room for the indices of its ranks."""

STATUS_LIMIT_S: Final = 1.0
"""The longest wait for the endpoint's thread to measure its status."""

PROGRESS_REPORTS: Final = 100
"""``progressed`` wakes the endpoint's thread at most this often per ``engine_stall_s``."""

_numbers = itertools.count()


class Endpoint(RankClient, ABC):
    """The base of ``PrefillEndpoint`` and ``DecodeEndpoint``: one rank with its thread, KV memory
    and transport.

    The constructor opens the sockets and starts the thread; ``close`` or a ``with`` block ends
    them. If it cannot start, it raises BadInput with the cause and the fix, and leaves no thread or
    socket behind. Any thread may call the public methods, but a callback must not call one that
    blocks. Create endpoints after a fork, not before: a child closes its parent's listening
    sockets, except those of NIXL and Mooncake.

    * settings: the settings, with addresses and defaults resolved.
    * name, node: the name of the engine, and of this rank.
    * epoch: identifies this process instance.
    * pool: the ``KVPool`` that the transport reads or writes.
    * metrics: the Prometheus collector.
    * transfers: those that are not over, by (room, attempt).
    * violations: the invariant violations that monitored mode has found.
    * callback_errors: how many of the engine's callbacks have raised.
    """

    side = ""
    _has_dp_attention = False

    def __init__(self, settings: Settings) -> None:
        settings = resolved(settings)
        check(settings, self.side)
        self.settings = settings
        self.protocol, self.profile = self._load_profile()
        self.name = self._engine_name()
        node = rank_name(
            self.name, settings.sizes, settings.dp, settings.pp, settings.tp, settings.cp
        )
        super().__init__(node, settings.epoch if settings.epoch is not None else next_epoch())
        self.violations: list[Violated] = []
        self._progress_due_s = 0.0
        # taken once, and never waited for: a signal handler may call close
        self._closing = threading.Lock()
        self._trace: TraceFile | None = None
        self._metrics_closes: list[Callable[[], None]] = []
        with selected(settings.pool.regions() if settings.pool else ()), ExitStack() as undo:
            self._plane = ControlPlane(
                self.node,
                self.epoch,
                settings.host,
                settings.port,
                advertise=settings.advertise,
                secret=own_secret() if settings.secret is None else settings.secret,
            )
            undo.callback(self._plane.close)
            self._build(undo)
            self._thread = Thread(f"kvpoll {self.node}", self._run, defects=self.host.loop.defects)
            self._plane.hand_over()
            self._thread.start()
            undo.pop_all()

    @abstractmethod
    def _engine_name(self) -> str:
        """The name under which peers know this engine."""

    @abstractmethod
    def _make_rank(
        self, host: Host, config: RankConfig, watch: LiveWatch | None
    ) -> Sender | Receiver:
        """Create the rank."""

    # -- construction

    def _load_profile(self) -> tuple[Protocol, Profile]:
        protocol, settings = load(), self.settings
        return protocol, protocol.sound(
            protocol.changed(protocol.profile(settings.profile), values=settings.numbers)
        )

    def _make_loop(self) -> Loop:
        return Loop(self._plane)

    def _servers(self) -> dict[str, str]:
        """The bootstrap addresses of the engines that are known from the start."""
        return {self.name: self.settings.bootstrap} if self.settings.bootstrap else {}

    def _build(self, undo: ExitStack) -> None:
        settings, stream, watch = self.settings, Stream(), None
        if settings.monitored:
            from kvpoll.runtime.hosting.live_watch import LiveWatch

            watch = LiveWatch(stream, self.protocol.bounds_of(self.profile), self._violated)
        loop = self._make_loop()
        if settings.trace is not None:
            self._trace = self._record(Path(settings.trace), loop.origin)
            undo.callback(self._trace.close)
            stream.subscribe_all(self._trace)
        options = {
            **listens(settings.transport, settings.host, settings.advertise),
            **settings.options,
        }

        layout, fallback = settings.layout, listens("tcp", settings.host, settings.advertise)
        memory = Memory(layout, settings.transport, options, settings.pool, fallback)
        config = RankConfig(
            self.name,
            self.node,
            self.epoch,
            settings.sizes,
            layout.page_count,
            layout.rows,
            settings.dp,
            settings.pp,
            settings.tp,
            settings.cp,
            layout.all_layers,
            settings.follows_room,
            self._has_dp_attention,
            layout.rank_groups,
        )

        def make_rank(host: Host) -> Sender | Receiver:
            self.rank = self._make_rank(host, config, watch)
            self.rank.numbers.on_change = self._publish_upcoming
            return self.rank

        self.host = host = Host(
            self.protocol,
            self.profile,
            self._plane,
            loop,
            _Lengths(layout.page_tokens),
            self._servers(),
            memory,
            make_rank,
            seed=self.epoch,
            token=self._token(),
            info=self._info(),
            # prefill refuses that, so both sides learn of it
            fits=partial(self._problem, tensor_shape=()),
            moment=self.log,
            stream=stream,
            watch=watch,
        )
        undo.callback(host.close)
        undo.callback(host.transport.close)
        self._end_life = begin_life(self.node, self.epoch)
        undo.callback(self._end_life)
        self.pool, self.transport = host.pool, host.transport
        self._page_trace = PageTrace(host, self.node, layout.page_count)
        self.metrics = EndpointMetrics(self)
        self._start()
        self._measure()
        host.on_tick = self._measure

    def _start(self) -> None:
        self.host.emit(NodeStarted(self.host.now, self.node, self.epoch))
        self.host.start()

    def _info(self) -> RankInfo | None:
        """This rank's registration, or None on decode."""
        return None

    def _token(self) -> str | None:
        """The bootstrap server's bearer token. The user's default token is sent only to servers on
        this host.
        """
        if self.settings.token is None and is_loopback(self.settings.bootstrap.rpartition(":")[0]):
            return own_token()
        return self.settings.token

    def _record(self, path: Path, origin: float) -> TraceFile:
        header = {
            "node": self.node,
            "epoch": self.epoch,
            "profile": self.profile.name,
            "spec": self.profile.digest,
            "part": True,
            **began(origin),
        }
        try:
            return TraceFile(unwritten(path), header)
        except OSError as error:
            raise BadInput(
                f"{path}: the trace cannot be written: {error.strerror}; choose another path"
            ) from None

    # -- from the engine

    def progressed(self) -> None:
        """Report that the engine's scheduler has taken a step, and is not paused. Cheap enough for
        every step.

        Once an engine has called this, its requests are renewed only for ``engine_stall_s`` after
        the latest call.
        """
        now_s = clock.now_s()
        if now_s >= self._progress_due_s:
            self._progress_due_s = (
                now_s + (self.profile.number("engine_stall_s") or math.inf) / PROGRESS_REPORTS
            )
            self.do(self.rank.progressed)

    def status(self) -> health.Status:
        """Return the rank's status after all calls so far. Blocks for at most ``STATUS_LIMIT_S``.

        If the endpoint's thread has ended or does not answer in time, the rank's fields are from
        its last answer.
        """
        if threading.current_thread() is self._thread:
            self._measure()
        else:
            self._catch_up(STATUS_LIMIT_S, self._measure)
        return self.last_status()

    def last_status(self) -> health.Status:
        """Return the status that the endpoint's thread has published last. Never blocks.

        It includes every change that a transfer shows. The rest is at most a quarter of a heartbeat
        interval old.
        """
        if self._asked_s is None:  # an answer that does not come shows that the thread is stuck
            self._asked_s = clock.now_s()
            self.host.loop.post(self._measure)
        is_ending, defects = self.is_draining or self.is_closed, self.host.loop.defects
        return health.completed(self._status._replace(**self._counts), self.host)._replace(
            ending="closed" if not self._thread.is_alive() else "draining" if is_ending else None,
            transfers=len(self._admitted),
            defects=tuple(defects.counts),
            broken_threads=(*defects.broken_names(), *[self._thread.name] * self._is_stuck()),
        )

    def health_changed(self) -> None:
        """Have the status measured again, before the engine sees any other effect of this step."""
        self._is_measured = False
        self.host.loop.soon(self._publish)

    def health(self) -> Health:
        """Return whether a request can finish here (``ok``), and why. Never blocks
        (``last_status``).

        ``Health`` describes the keys.
        """
        return health.report(self.last_status(), self.metrics.uncompared)

    def waiting_for_rows(self) -> int:
        """Return how many transfers wait for an aux row of this rank."""
        return self.status().waiting_writes

    def serve_metrics(self, port: int, host: str = "127.0.0.1") -> int:
        """Serve Prometheus metrics at ``/metrics`` until ``close``. Returns the port; 0 picks a
        free one.

        Raises BadInput if the address is in use or does not belong to this machine.
        """
        found, close = serve(self.metrics.registry, port, host, defects=self.host.loop.defects)
        self._metrics_closes.append(close)
        return found

    def declare_dead(self, engine: str, epoch: int) -> None:
        """Report that all ranks of a peer engine have exited, which frees the pages quarantined for
        them.

        For a supervisor (Kubernetes, systemd) that has seen the exit. Never call it for an engine
        that may only be paused or unreachable: it could still write to the pages (S1).

        * engine: prefill's bootstrap address as given to ``admit``, or a decode engine's name.
        * epoch: the instance that has exited. ``health()["waiting_for"]`` lists both values.
        """
        if self.side == "decode":
            with suppress(BadInput):  # the name of one rank is no address
                engine = checked_address(engine)
        self.do(self.host.saw_end, engine, epoch)

    def drain(self, timeout_s: float) -> bool:
        """Reject new requests, and block until the admitted ones are released and their pages are
        free.

        For a planned scale-down. No admitted request fails because of it: prefill stays registered
        until decode has published for each. Returns False if some remain after ``timeout_s``
        seconds; ``close`` would then abort them. Raises TransferError in a callback. A request that
        only decode has admitted fails with "never_opened", and decode then looks prefill up again.
        """
        self.refuse_own_thread("drain")
        if not self.is_draining:
            self.is_draining = True
            self.do(self.rank.drain)
        end_s = clock.wall_s() + timeout_s
        while not self.status().is_drained:
            if clock.wall_s() >= end_s or not self._thread.is_alive():
                return False
            time.sleep(0.005)
        return True

    def close(self) -> None:
        """Abort the unfinished transfers, notify the peers, and end the thread, the sockets and the
        transport.

        Blocks for at most ``CLOSE_LIMIT_S`` plus two seconds. Idempotent, and safe in a signal
        handler and while other threads admit and send. In a callback it returns at once, and
        another thread does the work.

        Peers get a Goodbye, which frees their quarantined pages, only if all transfers were aborted
        within ``ORDERLY_LIMIT_S`` and no write of this rank is still in flight. Otherwise they must
        detect the exit themselves, and the remaining transfers fail without being logged or
        counted. Pages of this rank that are not free by then never will be: the process must keep
        that memory allocated, or exit. The pool stays readable as long as something refers to it. A
        pending DNS lookup can outlast the call.
        """
        if os.getpid() != self._process or not self._closing.acquire(blocking=False):
            return
        self.is_closed = True
        if threading.current_thread() is self._thread:
            Thread(f"kvpoll {self.node} closing", self._close, daemon=False).start()
        else:
            self._close()

    def _close(self) -> None:
        with self.log.held(Thread):
            self.do(self._end)
            self._thread.join(ORDERLY_LIMIT_S)
            self.host.loop.stop()
            self._thread.join(CLOSE_LIMIT_S - ORDERLY_LIMIT_S)
        for close in (
            self._close_transport,
            *self._metrics_closes,
            *([self._trace.close] if self._trace else []),
        ):
            try:
                close()
            except Exception as error:
                self.host.loop.note(error)
        self.log("closed")

    def _close_transport(self) -> None:
        self.transport.close()
        # Peers take the end of this instance as proof that it no longer writes.
        if self._has_ended and not self._status.writes:
            self._end_life()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

    # -- in the endpoint's thread

    def _run(self) -> None:
        with ExitStack() as last:  # all run, in reverse order, even if one raises
            last.callback(self._fail_all)
            last.callback(self._measure)
            last.callback(self._plane.close, linger_s=0.2)
            last.callback(self.host.close)
            self.host.loop.run(self.host.receive)

    def _measure(self) -> None:
        self._asked_s, self._is_measured = None, True
        self._counts, self._status = (
            health.counts(self.host, self._dropped),
            health.measure(self.host),
        )

    def _publish(self) -> None:
        try:
            if self._is_measured:
                self._counts = health.counts(self.host, self._dropped)
            else:
                self._measure()
        finally:
            super()._publish()

    def _end(self) -> None:
        contain = self.host.loop.contain
        for pair in self._transfers.copy():
            # no Goodbye: a room that is not aborted could still start a write
            if self.host.loop.stopped:
                return
            contain(self.rank.abort, pair, "endpoint_closed")
        contain(self.rank.drain)
        self._leave(self.host.now + SETTLE_LIMIT_S)

    def _leave(self, until: float) -> None:
        """Give the rank a moment to settle its writes and to unregister, then stop the loop."""
        is_leaving = isinstance(self.rank, Sender) and self.rank.registrar.state != "Left"
        if (is_leaving or not self.rank.is_quiet) and self.host.now < until:
            self.host.after(0.005, self._leave, until)
            return
        self.host.loop.contain(self.rank.say_goodbye)
        self.host.loop.stop()

    def _violated(self, event: Violated) -> None:
        self.violations.append(event)
        self.log("violated", event.pair, invariant=event.invariant, text=event.text)

    def _problem(self, topology: Topology, **ignored: Any) -> str | None:
        """Return why a prefill engine cannot serve this rank, and the fix; or None. ignored: blank
        layout fields.
        """
        if (
            topology.pp_size > 1
            and topology.server_epoch is None
            and "layers" not in self.settings.skip_checks
        ):
            return UNLISTED_LAYERS
        own = replace(self.settings.layout, more=(), offsets=(), stride=0, segments=(), **ignored)
        theirs: dict[str, Any] = {
            "page_tokens": topology.page_size or 0,
            "dtype": topology.kv_cache_dtype or own.dtype,
        }
        if own.name:  # the server reports prefill's first group, which may be another one
            theirs = {}
        try:
            map_ranks(Sizes(pp=topology.pp_size), Sizes(pp=self.settings.sizes.pp), 0)
        except ValueError as error:
            return str(error)
        try:
            return mismatch(replace(own, tp_rank=0, tp_size=topology.attn_tp_size, **theirs), own)
        except BadInput as error:
            return str(error)


class PrefillEndpoint(Endpoint):
    """The sending end of one prefill rank. ``Settings.bootstrap`` is required; see ``Endpoint`` for
    the rest.

    It registers with the bootstrap server in the background, and again after a restart of that
    server.
    """

    side = "prefill"
    rank: Sender

    def _engine_name(self) -> str:
        """The bootstrap address, qualified by this rank's own unless it is on the same host.

        The text alone is no identity: on every host of a fleet it may be "127.0.0.1:8998".
        """
        settings = self.settings
        server = parse_address(settings.bootstrap).host
        own = settings.advertise or settings.host
        if server == own or {server, own} <= {"localhost", "127.0.0.1", "::1"}:
            return settings.bootstrap
        name = f"{settings.bootstrap}@{own}" + (f":{settings.port}" if settings.port else "")
        digest = hashlib.blake2b(name.encode(), digest_size=6).hexdigest()
        return (
            name if len(name) <= NAME_CHARS else f"{name[: NAME_CHARS - len(digest) - 1]}#{digest}"
        )

    def _info(self) -> RankInfo:
        settings = self.settings
        place = Coordinate(settings.dp, settings.cp, settings.tp, settings.pp)
        where = (settings.sizes, place, settings.follows_room, self._has_dp_attention)
        info = rank_info(self._plane, settings.layout, *where, settings.http_port)
        if is_loopback(info.rank_ip) and not is_loopback(settings.bootstrap.rpartition(":")[0]):
            text = (
                "%s: others will look for this rank at %s, where only this host finds it; "
                "give host, or advertise"
            )
            _log.warning(text, self.node, info.rank_ip)
        return info

    def _make_rank(self, host: Host, config: RankConfig, watch: LiveWatch | None) -> Sender:
        return Sender(host, self, config)

    def _prepare(
        self, transfer: Transfer, poll: KVPoll, cause: str | None
    ) -> tuple[KVPoll, str | None]:
        if poll is WAITING:
            pending = transfer.pending
            pending.wanted = wanted = self.rank.wanted_by_group(pending.pair)
            published = (
                self.rank.decodes.of(Incarnation(*pending.pair, self.epoch))
                if sum(wanted) == 1
                else ()
            )
            if published and any(each.pages == NO_PAGES for each in published):
                pending.wanted = (0,) * len(wanted)
                pending.filler = (self.settings.layout.outline[wanted.index(1)].first,)
        return (poll, None) if cause is None else super()._prepare(transfer, poll, cause)

    def pages_taken(self, entry: Entry, pages: Pages) -> None:
        """Trace the pages as computed, and copy them to where the transport reads, if that is
        elsewhere.
        """
        super().pages_taken(entry, pages)
        if self._page_trace is not None and self.host.wants(Computed):
            self.host.emit(
                Computed(self.host.now, self.node, entry.incarnation, entry.chunks, tuple(pages))
            )
        self.host.fetch(pages)

    def admit(
        self,
        room: int,
        attempt: int | None = None,
        rid: str | None = None,
        on_poll: Callable[[PrefillTransfer, KVPoll], object] | None = None,
        on_pages_free: Callable[[PrefillTransfer], object] | None = None,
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
        * on_poll, on_pages_reusable, on_pages_free: callbacks; see ``Transfer``.
        * computing: decode gets the request only after the prompt is computed, as in vLLM. The wait
          for decode then starts at ``transfer.computed()``.
        * prefill_dp: the DP rank that the router has named to both sides. If this is another one,
          the transfer fails with "dp_conflict".

        Raises TransferError only in a forked process, and for an ``async`` callback outside an
        event loop. A transfer that cannot start is Failed: "room_in_use", "bad_room",
        "endpoint_draining" or "endpoint_closed".
        """
        transfer = PrefillTransfer(
            self, self.rank, rid, room, attempt, on_poll, on_pages_free, on_pages_reusable
        )
        return self._open(transfer, self.rank.admit, computing, prefill_dp)

    def wait_registered(self, timeout_s: float) -> None:
        """Block until the bootstrap server lists this rank, for at most ``timeout_s`` seconds.

        Raises BadInput on a timeout, and at once if the server refuses the rank for good (a wrong
        token, or a conflict with another process). Raises TransferError in a callback.
        """
        self.refuse_own_thread("wait_registered")
        address, end_s = self.settings.bootstrap, clock.wall_s() + timeout_s
        while not (status := self.status()).can_serve:
            answer = status.last_answer or "no answer yet"
            if answer.startswith(("PUT /route 401", "PUT /route 403")):
                raise BadInput(
                    f"{address}: this rank may not register ({answer}); give the server's token"
                )
            if answer.startswith("PUT /route 409"):
                raise BadInput(f"{address}: this rank conflicts with a registered one ({answer})")
            if clock.wall_s() >= end_s:
                raise BadInput(
                    f"{address}: this rank is not registered after {timeout_s:g} s ({answer}); "
                    f"start the server (kvpoll serve --port {address.rpartition(':')[2]}), "
                    "or give its address"
                )
            time.sleep(0.005)


class DecodeEndpoint(Endpoint):
    """The receiving end of one decode rank; see ``Endpoint``.

    It can receive from any number of prefill engines, since each request names its own in
    ``admit``.
    """

    side = "decode"
    rank: Receiver

    def _engine_name(self) -> str:
        return self.settings.name or f"decode@{socket.gethostname()}:{os.getpid()}.{next(_numbers)}"

    def _make_rank(self, host: Host, config: RankConfig, watch: LiveWatch | None) -> Receiver:
        rank = Receiver(host, self, config, PageMask(config.pages))
        host.presumed = None if watch is None else watch.presumed(rank)
        return rank

    def _prepare(
        self, transfer: Transfer, poll: KVPoll, cause: str | None
    ) -> tuple[KVPoll, str | None]:
        pair = transfer.pending.pair
        entry = self.rank.entries.get(pair)
        if poll is SUCCESS and isinstance(transfer, DecodeTransfer):
            transfer.pending.row = -1 if entry is None else entry.row
            if entry is not None and self.rank.config.groups:
                transfer.absent_layers = self._absent_layers(entry.engine)
            self.host.bring(self.rank.held.get(pair, ()))
        elif entry is not None and cause is not None and cause.startswith(("topology_", "route_")):
            return poll, f"{cause}: {self.host.lookups.misfits.get(entry.engine)}"
        return (poll, None) if cause is None else super()._prepare(transfer, poll, cause)

    def _absent_layers(self, engine: str) -> frozenset[int]:
        stages = {peer.layers for peer in self.rank.peers.instances(engine)}
        if not stages or not all(stages):
            return frozenset()
        return frozenset(self.rank.config.layers).difference(
            required_layers(self.rank.config.groups, stages)
        )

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
        on_pages_free: Callable[[DecodeTransfer], object] | None = None,
        *,
        prefill_dp: int | None = None,
        on_pages_reusable: Callable[[DecodeTransfer], object] | None = None,
    ) -> DecodeTransfer:
        """Open the transfer of a request that was routed here. Returns at once, at Bootstrapping.

        * bootstrap: "host:port" of the bootstrap server of the request's prefill engine.
        * prefill_dp: the prefill DP rank, if the router has named it to both sides. Otherwise it is
          derived from the room, or looked up at the bootstrap server.

        The other arguments and the failures are those of ``PrefillEndpoint.admit``. An invalid
        address fails the transfer with "bad_address".
        """
        transfer = DecodeTransfer(
            self, self.rank, rid, room, attempt, on_poll, on_pages_free, on_pages_reusable
        )
        return self._open_towards(
            transfer, partial(self._admit, prefill_dp=prefill_dp), str(bootstrap)
        )

    def _open_towards(
        self, transfer: DecodeTransfer, begin: Callable[..., object], bootstrap: str
    ) -> DecodeTransfer:
        try:
            bootstrap = checked_address(bootstrap)
        except BadInput as error:
            handle = transfer._for_engine()
            transfer.refuse(f"bad_address: {error}")
            return handle
        transfer._bootstrap = bootstrap
        return self._open(transfer, begin, bootstrap)

    def decline(self, room: int, bootstrap: str, attempt: int | None = None) -> None:
        """Notify prefill that this engine will not serve a request, so that it stops waiting and
        counts no failure.

        The arguments are those of ``admit``. Returns at once.
        """
        transfer = DecodeTransfer(self, self.rank, None, room, attempt)
        transfer.given_up_as = DECLINED
        self._open_towards(transfer, self.rank.decline, str(bootstrap)).release()

    def check(self, bootstrap: str) -> None:
        """Check that the prefill engine at this bootstrap address can serve this rank. Blocks up to
        ``http_timeout_s``.

        Raises BadInput if its server is unreachable or not ready, or if page size, dtype or
        topology do not match.
        """
        status, body = ask(BootstrapClient(bootstrap, self.profile), BootstrapClient.topology)
        if status != 200:
            text = f": {body}" if body else ""
            raise BadInput(
                f"{bootstrap}: no topology ({status}{text}); "
                "is the prefill engine up and all of it registered?"
            )
        problem = self._problem(body)
        if problem is not None:
            raise BadInput(f"{bootstrap}: {problem}")


@dataclass(frozen=True)
class _Lengths:
    page_tokens: int
    chunk_tokens: int = 0
