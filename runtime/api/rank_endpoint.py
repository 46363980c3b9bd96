"""Starts, drains and closes the rank of either endpoint, and reports its health."""

from __future__ import annotations

import logging
import math
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Callable
from contextlib import ExitStack, suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any, Final, Self

from kvpoll.runtime.api.metrics import EndpointMetrics, serve
from kvpoll.runtime.api.rank_client import RankClient
from kvpoll.runtime.api.settings import Settings, check, resolved, warn_of_unreachable_address
from kvpoll.runtime.api.transfer import Transfer
from kvpoll.runtime.bootstrap.allowed import AllowedPrefills
from kvpoll.runtime.bootstrap.client import checked_address
from kvpoll.runtime.bootstrap.rows import RankInfo, Topology
from kvpoll.runtime.control.plane import ControlPlane
from kvpoll.runtime.hosting.host import Host
from kvpoll.runtime.hosting.lookups import FOREIGN_SERVER
from kvpoll.runtime.hosting.loop import Loop
from kvpoll.runtime.hosting.memory import RankMemory
from kvpoll.runtime.observability import health
from kvpoll.runtime.observability.health import Health
from kvpoll.runtime.observability.trace_file import TraceFile, began, unwritten
from kvpoll.runtime.pools.matching import mismatch
from kvpoll.runtime.system import clock
from kvpoll.runtime.system.addresses import is_loopback
from kvpoll.runtime.system.bounded_calls import finish_within
from kvpoll.runtime.system.own_host import begin_life, next_epoch, own_secret, own_token
from kvpoll.runtime.system.threads import Thread, starting_with
from kvpoll.runtime.transports import listens
from kvpoll.runtime.transports.gpu.cuda_device import selected, selector
from kvpoll.spec.protocol import Profile, Protocol, load
from kvpoll.spec.source import BadInput, Source
from kvpoll.spec.trace import NodeStarted, Pair, Stream, Violated
from kvpoll.statemachine.mapping import Sizes, map_ranks
from kvpoll.statemachine.prefill.sender import Sender
from kvpoll.statemachine.ranks.client import RankConfig
from kvpoll.statemachine.ranks.host import rank_name

CLOSE_LIMIT_S: Final = 5.0
"""``close`` returns within this time, plus the two seconds that a transport may take."""

TRANSPORT_LIMIT_S: Final = 1.8
"""Those two seconds, less a margin. The transport also gets what is left of ``CLOSE_LIMIT_S``."""

ORDERLY_LIMIT_S: Final = 3.0
"""Queued calls, aborts and the Goodbye get this much of ``CLOSE_LIMIT_S``.

The rest is for ending the threads.
"""

_log = logging.getLogger("kvpoll.runtime")

SETTLE_LIMIT_S: Final = 1.0
"""``close`` waits this long for aborted writes to stop, and for the bootstrap server's response."""

STATUS_LIMIT_S: Final = 1.0
"""A caller waits at most this long for the endpoint's thread to measure its status."""

PROGRESS_REPORTS: Final = 100
"""``progressed`` wakes the endpoint's thread at most this often per ``engine_stall_s``."""


class Endpoint(ABC):
    """Runs one rank with its thread, KV memory and transport. It is the base of both endpoints.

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
    * violations: the invariant violations that monitored mode has found.
    """

    side = ""
    _client_class: type[RankClient]
    _has_dp_attention = False

    def __init__(self, settings: Settings) -> None:
        settings = resolved(settings)
        check(settings, self.side)
        warn_of_unreachable_address(settings)
        self.settings = settings
        self._allowed = AllowedPrefills(settings.allowed_prefills)
        self._allowed.warn_of_typos()
        self.protocol, self.profile = self._load_profile()
        self.name = self._engine_name()
        self.node = rank_name(
            self.name, settings.sizes, settings.dp, settings.pp, settings.tp, settings.cp
        )
        self.epoch = settings.epoch if settings.epoch is not None else next_epoch()
        self.metrics = EndpointMetrics(self)
        self.violations: list[Violated] = []
        self._progress_due_s = 0.0
        # A signal handler may call ``close``, so this lock is taken once and never waited for.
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
            loop = self._make_loop()
            self._thread = Thread(f"kvpoll {self.node}", self._run, defects=loop.defects)
            self.client = self._make_client(partial(self._make_host, loop, undo))
            self.host = self.client.host
            self.rank = self.client.rank
            self.pool = self.host.pool
            self.transport = self.host.transport
            self.log = self.client.log
            # Peers on this machine watch a file lock, which shows whether this instance has ended.
            self._release_instance_lock = begin_life(self.node, self.epoch)
            undo.callback(self._release_instance_lock)
            self._start()
            self._plane.hand_over()
            self._thread.start()
            undo.pop_all()

    @abstractmethod
    def _engine_name(self) -> str:
        """Return the name under which peers know this engine."""

    # -- construction

    def _load_profile(self) -> tuple[Protocol, Profile]:
        given = self.settings.defects
        files = [given] if isinstance(given, str | Path) else given
        defects = [load().read_defect(Source(Path(file))) for file in files]
        for defect in defects:
            if defect.hooks:
                problem = "hooks run only in the simulator; leave them out for an endpoint"
                raise BadInput(f"{defect.places['hooks']}: {problem}")
        protocol = load().with_defects(defects) if defects else load()
        named = protocol.profile(self.settings.profile)
        names = dict.fromkeys(defect.name for defect in defects)
        profile = protocol.changed(named, names, self.settings.numbers)
        protocol.sound(profile)
        for text in protocol.limit_warnings(profile):
            _log.warning("%s", text)
        return protocol, profile

    def _make_loop(self) -> Loop:
        return Loop(self._plane)

    def _servers(self) -> dict[str, str]:
        """Return the bootstrap addresses of the engines that are known from the start."""
        return {self.name: self.settings.bootstrap} if self.settings.bootstrap else {}

    def _seed(self) -> int | str:
        """Return the seed of the random delays between retries."""
        return self.epoch

    def _make_client(self, make_host: Callable[..., Host]) -> RankClient:
        config = self._rank_config()
        return self._client_class(self.settings, config, self._thread, self.metrics, make_host)

    def _make_host(self, loop: Loop, undo: ExitStack, **of_client: Any) -> Host:
        """Create the host with its rank. ``undo`` gets what must be closed if the start fails."""
        settings = self.settings
        stream = Stream()
        watch = None
        if settings.monitored:
            from kvpoll.runtime.hosting.live_watch import LiveWatch

            watch = LiveWatch(stream, self.protocol.bounds_of(self.profile), self._violated)
        if settings.trace is not None:
            self._trace = self._record(Path(settings.trace), loop.origin)
            undo.callback(self._trace.close)
            stream.subscribe_all(self._trace)

        host = Host(
            protocol=self.protocol,
            profile=self.profile,
            plane=self._plane,
            loop=loop,
            lengths=_Lengths(page_tokens=settings.layout.page_tokens),
            servers=self._servers(),
            memory=self._describe_memory(),
            seed=self._seed(),
            token=self._token(),
            info=self._info(),
            # Another tensor shape is left for prefill to refuse, so that both sides learn of it.
            fits=partial(self._problem, tensor_shape=()),
            allowed=self._allowed,
            stream=stream,
            watch=watch,
            **of_client,
        )
        undo.callback(host.close)
        undo.callback(host.transport.close)
        return host

    def _describe_memory(self) -> RankMemory:
        settings = self.settings
        address = listens(settings.transport, settings.host, settings.advertise)
        return RankMemory(
            layout=settings.layout,
            transport=settings.transport,
            options={**address, **settings.options},
            pool=settings.pool,
            listens=listens("tcp", settings.host, settings.advertise),
        )

    def _rank_config(self) -> RankConfig:
        settings = self.settings
        layout = settings.layout
        return RankConfig(
            engine=self.name,
            node=self.node,
            epoch=self.epoch,
            sizes=settings.sizes,
            pages=layout.page_count,
            rows=layout.rows,
            dp=settings.dp,
            pp=settings.pp,
            tp=settings.tp,
            cp=settings.cp,
            layers=layout.all_layers,
            follows_room=settings.follows_room,
            dp_attention=self._has_dp_attention,
            groups=layout.rank_groups,
        )

    def _start(self) -> None:
        self.host.emit(NodeStarted(t=self.host.now, node=self.node, epoch=self.epoch))
        self.host.start()

    def _info(self) -> RankInfo | None:
        """Return this rank's registration, or None on decode."""
        return None

    def _token(self) -> str | None:
        """Return the bearer token for the bootstrap server."""
        server_host = self.settings.bootstrap.rpartition(":")[0]
        # The user's default token must not leave this machine.
        if self.settings.token is None and is_loopback(server_host):
            return own_token()
        return self.settings.token

    def _record(self, path: Path, origin: float) -> TraceFile:
        """Open the trace file, or a numbered one beside it if it exists. Raises BadInput."""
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

    @property
    def transfers(self) -> dict[Pair, Transfer]:
        """Return the transfers that are not over, by (room, attempt)."""
        return self.client.transfers

    @property
    def callback_errors(self) -> int:
        """Return how many of the engine's callbacks have raised."""
        return self.client.callback_errors

    @property
    def is_closed(self) -> bool:
        """Return whether ``close`` has been called."""
        return self.client.is_closed

    def do(self, function: Callable[..., Any], *arguments: Any) -> None:
        """Run a function in the endpoint's thread, unless that has ended."""
        self.client.do(function, *arguments)

    def note_failure(self, cause: str, pair: Pair | None = None, rid: str | None = None) -> None:
        """Log and count a request that has failed before it had a transfer."""
        self.client.note_failure(cause, pair, rid)

    def progressed(self) -> None:
        """Report that the engine's scheduler has taken a step, and is not paused.

        It is cheap enough for every step. The first call turns on the detection of a hung
        scheduler: if no call follows for ``engine_stall_s``, the endpoint stops its keep-alives, so
        that the engine's requests can time out.
        """
        now_s = clock.now_s()
        if now_s < self._progress_due_s:
            return
        stall_s = self.profile.number("engine_stall_s") or math.inf  # 0 means no limit.
        self._progress_due_s = now_s + stall_s / PROGRESS_REPORTS
        self.do(self.rank.progressed)

    def status(self) -> health.Status:
        """Return the rank's status after all calls so far. Blocks for at most ``STATUS_LIMIT_S``.

        If the endpoint's thread has ended or does not answer in time, the rank's fields are from
        its last answer.
        """
        if threading.current_thread() is self._thread:
            self.client.measure()
        else:
            self.client.catch_up(STATUS_LIMIT_S, self.client.measure)
        return self.last_status()

    def last_status(self) -> health.Status:
        """Return the status that the endpoint's thread has stored last. Never blocks.

        It includes every change that a transfer shows. The rest is at most a quarter of a heartbeat
        interval old.
        """
        return self.client.last_status()

    def health(self) -> Health:
        """Return whether a request can finish here (``ok``), and why. It never blocks.

        docs/monitoring.md describes the keys.
        """
        return health.report(self.last_status(), self.metrics.uncompared)

    def waiting_for_rows(self) -> int:
        """Return how many transfers wait for an aux row of this rank."""
        return self.status().waiting_writes

    def serve_metrics(self, port: int, host: str = "127.0.0.1") -> int:
        """Serve Prometheus metrics at ``/metrics`` until ``close``, and return the port.

        Port 0 picks a free one.

        Raises BadInput if the address is in use or does not belong to this machine.
        """
        found, close = serve(self.metrics.registry, port, host, defects=self.host.loop.defects)
        self._metrics_closes.append(close)
        return found

    def declare_dead(self, engine: str, epoch: int) -> None:
        """Report that all ranks of a peer engine have exited, which ends their quarantines.

        For a supervisor (Kubernetes, systemd) that has seen the exit. Never call it for an engine
        that may only be paused or unreachable: it could still write to the pages (S1).

        * engine: prefill's bootstrap address as given to ``admit``, or a decode engine's name.
        * epoch: the instance that has exited. ``health()["waiting_for"]`` lists both values.
        """
        if self.side == "decode":
            with suppress(BadInput):  # the name of one rank is no address
                engine = checked_address(engine)
        self.do(self.rank.peers.engine_ended, engine, epoch)

    def drain(self, timeout_s: float) -> bool:
        """Reject new requests, and block until the admitted ones are released and hold no pages.

        Use it for a planned scale-down. It fails no request that this endpoint has admitted:
        prefill stays registered until decode has published its pages for each of them.

        If prefill drains, a request that only decode has admitted fails with "never_opened". Decode
        then looks prefill up again.

        Returns False if requests remain after ``timeout_s`` seconds; ``close`` would abort them.
        Raises TransferError in a callback.
        """
        self.client.refuse_own_thread("drain")
        if not self.client.is_draining:
            self.client.is_draining = True
            self.do(self.rank.drain)
        end_s = clock.wall_s() + timeout_s
        while not self.status().is_drained:
            if clock.wall_s() >= end_s or not self._thread.is_alive():
                return False
            time.sleep(0.005)
        return True

    def close(self) -> None:
        """Abort the unfinished transfers, notify the peers, and release all resources.

        It blocks for at most seven seconds, and a second call has no effect. It is safe in a signal
        handler, and while other threads admit and send. In a callback it returns at once, and
        another thread does the work.

        Peers receive a Goodbye message, which frees the pages that they have quarantined for this
        rank. It is sent only if all transfers were aborted within three seconds, and no write of
        this rank is still in flight. Otherwise the peers must detect the exit themselves, and the
        remaining transfers fail without being logged or counted.

        Pages of this rank that are not reusable by then never will be. The process must keep that
        memory allocated, or exit. The pool stays readable as long as something refers to it.

        A pending DNS lookup can outlast the call. So can the transport's shutdown, if the GPU or
        its library hangs. The transport then keeps the pool allocated, and a warning is logged.
        """
        if self.client.is_forked():  # A forked child must leave its parent's sockets alone.
            return
        is_first = self._closing.acquire(blocking=False)
        if not is_first:
            return
        self.client.is_closed = True
        if threading.current_thread() is self._thread:
            Thread(f"kvpoll {self.node} closing", self._close, daemon=False).start()
        else:
            self._close()

    def _close(self) -> None:
        until_s = clock.wall_s() + CLOSE_LIMIT_S + TRANSPORT_LIMIT_S
        # A signal handler may have interrupted a log call, whose lock our threads would wait for.
        with self.log.held(Thread):
            self.do(self._end)
            self._thread.join(ORDERLY_LIMIT_S)
            self.host.loop.stop()
            self._thread.join(CLOSE_LIMIT_S - ORDERLY_LIMIT_S)
            with starting_with(selector(self.pool.regions())):
                is_released = finish_within(until_s - clock.wall_s(), "kvpoll-close", self._release)
        if not is_released:
            text = "%s: %s is still closing, and keeps the KV memory; its GPU or library may hang"
            _log.warning(text, self.node, self.transport.name)
        self.log("closed")

    def _release(self) -> None:
        # The transport comes last, since it is the one that may never return.
        closers = self._metrics_closes.copy()
        if self._trace:
            closers.append(self._trace.close)
        for close in (*closers, self._close_transport):
            try:
                close()
            except Exception as error:  # The others must still be closed.
                self.host.loop.note(error)

    def _close_transport(self) -> None:
        self.transport.close()
        # Peers take the end of this instance as proof that it no longer writes.
        if self.client.has_ended and not self.client.measured.writes:
            self._release_instance_lock()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

    # -- in the endpoint's thread

    def _run(self) -> None:
        with ExitStack() as last:  # all run, in reverse order, even if one raises
            last.callback(self.client.fail_all)
            last.callback(self.client.measure)
            last.callback(self._plane.close, linger_s=0.2)
            last.callback(self.host.close)
            self.host.loop.run(self.host.receive)

    def _end(self) -> None:
        """Abort all requests, and begin to leave."""
        # If the time is up, no Goodbye may follow, because the remaining rooms could still write.
        if not self.client.abort_all():
            return
        self.host.loop.contain(self.rank.drain)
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
        """Return why a prefill engine cannot serve this rank and how to fix that, or None.

        ignored: empty values for the fields of the layout that are not to be compared.
        """
        settings = self.settings
        if topology.size_problem is not None:
            return topology.size_problem
        if topology.server_epoch is None:
            return FOREIGN_SERVER
        try:
            map_ranks(Sizes(pp=topology.pp_size), Sizes(pp=settings.sizes.pp), 0)
        except ValueError as error:
            return str(error)

        # The server reports only a few fields of prefill's layout. The rest is taken as equal here,
        # and prefill compares it before its first write.
        own = replace(settings.layout, more=(), offsets=(), stride=0, segments=(), **ignored)
        reported: dict[str, Any] = {"tp_rank": 0, "tp_size": topology.attn_tp_size}
        # With named groups, prefill's first group may be another one than ours.
        if not own.name:
            reported["page_tokens"] = topology.page_size or 0
            reported["dtype"] = topology.kv_cache_dtype or own.dtype
        try:
            return mismatch(replace(own, **reported), own)
        except BadInput as error:
            return str(error)


@dataclass(frozen=True)
class _Lengths:
    """Gives the ``Lengths`` of a real engine, whose chunk size is unused: it chooses its own."""

    page_tokens: int
    chunk_tokens: int = 0
