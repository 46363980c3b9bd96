"""What a serving engine embeds: the two ends of a KV transfer.

    prefill = PrefillEndpoint(Settings(layout, bootstrap="127.0.0.1:8998"))
    transfer = prefill.admit(room=4711)                    # Bootstrapping
    ... transfer.poll() is KVPoll.WaitingForInput ...
    transfer.send(pages=[3, 4, 5], last=True)              # Transferring, then Success
    transfer.release()

    decode = DecodeEndpoint(Settings(layout))
    transfer = decode.admit(room=4711, bootstrap="127.0.0.1:8998")
    ... transfer.poll() is KVPoll.WaitingForInput ...
    transfer.publish(pages=[7, 8, 9])
    ... transfer.poll() is KVPoll.Success: the pages are filled ...
    transfer.commit()
    ... the request has ended ...
    transfer.release()

One endpoint is one rank: it adds a thread and I/O to a ``Sender`` or ``Receiver``, which makes all decisions. Every
call of the engine returns at once and may come from any thread (``wait*``, ``drain``, ``close`` and ``check`` wait, for
as long as they say). What happens is learned by ``poll``, by a callback, or by awaiting. Polls are of this rank alone:
ranks of a group merge theirs by minimum, as ``statemachine.agreement`` does it, and reuse pages only when they are free
on every rank (``free_in_group``).

The engine owns the pages and says which ones a transfer uses. It gets them back by ``pages_free``, and not before: a
transfer that has failed keeps its pages until every writer is proven quiet (S1), however long that takes. What waits
for that proof is counted as quarantined. A transfer that is given pages which another one still holds fails.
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
from operator import index
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, TypeVar

from kvpoll.runtime import health
from kvpoll.runtime.addresses import is_loopback, parse_address
from kvpoll.runtime.bootstrap.client import BootstrapClient, ask, checked_address
from kvpoll.runtime.bootstrap.rows import Coordinate, RankInfo, Topology
from kvpoll.runtime.control.plane import ControlPlane
from kvpoll.runtime.host import Host, Memory, rank_info
from kvpoll.runtime.logs import Moments
from kvpoll.runtime.loop import Loop
from kvpoll.runtime.metrics import EndpointMetrics, serve
from kvpoll.runtime.own_host import begin_life, next_epoch, own_secret, own_token
from kvpoll.runtime.page_trace import PageTrace
from kvpoll.runtime.pools.aux_row import read_row
from kvpoll.runtime.pools.layout import Layout, mismatch
from kvpoll.runtime.settings import Settings, check, resolved
from kvpoll.runtime.threads import Thread
from kvpoll.runtime.trace_file import TraceFile, began, unwritten
from kvpoll.runtime.transfer import OTHER_PROMPT, DecodeTransfer, KVPoll, PrefillTransfer, Transfer, TransferError
from kvpoll.runtime.transports import listens
from kvpoll.spec.protocol import load
from kvpoll.spec.source import BadInput
from kvpoll.spec.trace import Committed, Computed, NodeStarted, Pair, Reserved, Stream, Violated
from kvpoll.spec.vocabulary import ROOM_MAX, Incarnation
from kvpoll.statemachine.mapping import Sizes, map_ranks
from kvpoll.statemachine.ranks.client import Entry, RankConfig
from kvpoll.statemachine.ranks.host import rank_name
from kvpoll.statemachine.ranks.receiver import DECLINED, Receiver
from kvpoll.statemachine.ranks.sender import Sender

if TYPE_CHECKING:
    from kvpoll.runtime.live_watch import LiveWatch

__all__ = [
    "CLOSE_LIMIT_S", "DecodeEndpoint", "DecodeTransfer", "Endpoint", "KVPoll", "Layout", "PrefillEndpoint",
    "PrefillTransfer", "Settings", "Transfer", "TransferError",
]  # fmt: skip

_log = logging.getLogger("kvpoll.runtime")

CLOSE_LIMIT_S: Final = 5.0
"""``close`` returns within this time, and the two seconds that a transport may take."""

SETTLE_LIMIT_S: Final = 1.0
"""So long ``close`` waits for writes that were given up to become quiet, and for the bootstrap server's answer."""

NAME_CHARS: Final = 96
"""The longest name of a prefill engine, which leaves room for the indices of its ranks."""

ATTEMPT_MAX: Final = 2**31 - 1

PROGRESS_REPORTS: Final = 100
"""``progressed`` wakes the endpoint's thread at most this often per ``engine_stall_s``."""

T = TypeVar("T", bound=Transfer)
POLLS: Final = {poll.name: poll for poll in KVPoll}
_numbers = itertools.count()


class Endpoint(ABC):
    """What both ends share: the thread, the memory, the transport. Use ``PrefillEndpoint`` or ``DecodeEndpoint``.

    It is the ``Client`` of its rank, and passes the rank's events on to the transfers.
    node: this rank's name. epoch: this life of it. pool: its memory (``KVPool``). transfers: by (room, attempt), until
    they are over. violations: what monitored mode has found.
    callback_errors: callbacks of the engine that raised.

    Raises BadInput, one line with the mend, when it cannot start; then nothing is left of it: no thread, no socket.
    """

    side = ""
    host: Host
    rank: Sender | Receiver

    def __init__(self, settings: Settings) -> None:
        settings = resolved(settings)
        check(settings, self.side)
        self.settings = settings
        self.protocol = load()
        self.profile = self.protocol.sound(
            self.protocol.changed(self.protocol.profile(settings.profile), values=settings.numbers)
        )
        self.epoch = settings.epoch if settings.epoch is not None else next_epoch()
        self.name = self._engine_name()
        sizes = settings.sizes
        self.node = rank_name(self.name, sizes, settings.dp, settings.pp, settings.tp, settings.cp)
        self.transfers: dict[tuple[int, int], Transfer] = {}
        self.violations: list[Violated] = []
        self.callback_errors = 0
        self.is_draining = False
        self.is_closed = False
        self.log = Moments(self.node, self.epoch)
        self._counting = threading.RLock()
        self._process = os.getpid()
        self._has_ended = False
        self._progress_due_s = 0.0
        self._closing = threading.Lock()  # taken once, and never waited for: a signal handler may be who closes
        self._trace: TraceFile | None = None
        self._metrics_closes: list[Callable[[], None]] = []
        with ExitStack() as undo:
            self._plane = ControlPlane(
                self.node, self.epoch, settings.host, settings.port, advertise=settings.advertise,
                secret=own_secret() if settings.secret is None else settings.secret,
            )  # fmt: skip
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
    def _make_rank(self, host: Host, config: RankConfig, watch: LiveWatch | None) -> Sender | Receiver:
        """Create the rank."""

    # -- being built

    def _build(self, undo: ExitStack) -> None:
        settings, stream, watch = self.settings, Stream(), None
        if settings.monitored:
            from kvpoll.runtime.live_watch import LiveWatch

            watch = LiveWatch(stream, self.protocol.bounds_of(self.profile), self._violated)
        loop = Loop(self._plane)
        if settings.trace is not None:
            self._trace = self._record(Path(settings.trace), loop.origin)
            undo.callback(self._trace.close)
            stream.subscribe_all(self._trace)
        options = {**listens(settings.transport, settings.host, settings.advertise), **settings.options}

        layout, fallback = settings.layout, listens("tcp", settings.host, settings.advertise)
        memory = Memory(layout, settings.transport, options, settings.pool, fallback)
        config = RankConfig(
            self.name, self.node, self.epoch, settings.sizes, layout.page_count, layout.rows, settings.dp, settings.pp,
            settings.tp, settings.cp, layout.all_layers, settings.follows_room,
        )  # fmt: skip

        def make_rank(host: Host) -> Sender | Receiver:
            self.rank = self._make_rank(host, config, watch)
            return self.rank

        servers = {self.name: settings.bootstrap} if settings.bootstrap else {}
        self.host = host = Host(
            self.protocol, self.profile, self._plane, loop, _Lengths(layout.page_tokens), servers,
            memory, make_rank,
            seed=self.epoch, token=self._token(), info=self._info(), fits=self._problem, moment=self.log,
            stream=stream, watch=watch,
        )  # fmt: skip
        undo.callback(host.close)
        undo.callback(host.transport.close)
        self._end_life = begin_life(self.node, self.epoch)
        undo.callback(self._end_life)
        self.pool, self.transport = host.pool, host.transport
        self._page_trace = PageTrace(host, self.node, layout.page_count)
        self.metrics = EndpointMetrics(self)
        host.emit(NodeStarted(host.now, self.node, self.epoch))
        host.start()

    def _info(self) -> RankInfo | None:
        """What this rank registers as, if it does."""
        return None

    def _token(self) -> str | None:
        """What the bootstrap server wants to see; the user's own is shown to servers of this host only."""
        if self.settings.token is None and is_loopback(self.settings.bootstrap.rpartition(":")[0]):
            return own_token()
        return self.settings.token

    def _record(self, path: Path, origin: float) -> TraceFile:
        header = {
            "node": self.node, "epoch": self.epoch, "profile": self.profile.name, "spec": self.profile.digest,
            "part": True, **began(origin),
        }  # fmt: skip
        try:
            return TraceFile(unwritten(path), header)
        except OSError as error:
            raise BadInput(f"{path}: the trace cannot be written: {error.strerror}; choose another path") from None

    # -- from the engine

    def do(self, function: Callable[..., Any], *arguments: Any) -> None:
        """Have the endpoint's thread call a function; of a closed endpoint, nothing. Raises TransferError in a process
        that was forked from the endpoint's, where there is no such thread.
        """
        if os.getpid() != self._process:
            raise TransferError(f"{self.node} belongs to process {self._process}; make endpoints after the fork")
        self.host.loop.post(function, *arguments)

    def contained(self, transfer: Transfer, function: Callable[..., Any], arguments: tuple[Any, ...]) -> None:
        """Carry out what an engine ordered. A defect of ours on the way fails this transfer and no other."""
        try:
            function(*arguments)
        except Exception:
            try:
                self.rank.abort(transfer.pair, "internal_error")
            finally:
                if transfer.poll() not in (KVPoll.Failed, KVPoll.Success):
                    transfer.move(KVPoll.Failed, "internal_error")
                    self.note_failure("internal_error", transfer.pair, transfer.rid)
                # What was given and never came as far as the rank.
                self._give_back(transfer.pair, transfer.pages_held() - len(self.rank.held.get(transfer.pair, ())))
            raise

    def refuse_own_thread(self, what: str) -> None:
        """Raises TransferError in the endpoint's thread, which is where callbacks run: it would wait for itself."""
        if threading.current_thread() is self._thread:
            raise TransferError(f"{what} was called in a callback and would wait for itself; call it in another thread")

    def _open(self, transfer: T, begin: Callable[..., object], *arguments: Any) -> T:
        """Have the loop begin a transfer; one that cannot begin has failed."""
        room, attempt = transfer.pair
        if not 0 < room <= ROOM_MAX or not 0 <= attempt <= ATTEMPT_MAX:
            transfer.refuse(
                f"bad_room: {transfer.pair}; rooms are whole numbers from 1 to 2^64 - 1, attempts from 0 to 2^31 - 1"
            )
        elif self.is_closed or self.is_draining:
            transfer.refuse("endpoint_closed" if self.is_closed else "endpoint_draining")
        elif self.transfers.setdefault(transfer.pair, transfer) is not transfer:
            transfer.refuse("room_in_use")
        elif self._has_ended:  # meanwhile; who ended it may not have seen this transfer
            del self.transfers[transfer.pair]
            transfer.refuse("endpoint_closed")
        else:
            self.log("admitted", transfer.pair, rid=transfer.rid)
            self.do(self.contained, transfer, begin, (transfer.pair, *arguments))
        return transfer

    def _pair(self, room: int, attempt: int | None) -> Pair:
        with self._counting:
            return self.rank.pair_of(_whole(room), None if attempt is None else _whole(attempt))

    def progressed(self) -> None:
        """Report that the engine's scheduler has taken a step, and is not paused. Cheap enough for every step.

        Once an engine has called this, its requests are renewed only for ``engine_stall_s`` after the latest call.
        """
        now_s = time.monotonic()
        if now_s >= self._progress_due_s:
            self._progress_due_s = now_s + (self.profile.number("engine_stall_s") or math.inf) / PROGRESS_REPORTS
            self.do(self.rank.progressed)

    def note_failure(self, cause: str, pair: Pair | None = None, rid: str | None = None) -> None:
        """Log and count a request that has failed without a transfer, such as one that the engine cannot admit."""
        self.log("failed", pair, rid=rid, cause=cause)
        self.do(self.metrics.count_failure, cause, False)

    def health(self) -> dict[str, Any]:
        """Whether a request can finish here (``ok``), and why. Any thread. ``runtime.health`` describes the keys."""
        is_ending = self.is_draining or self.is_closed
        state = "closed" if not self._thread.is_alive() else "draining" if is_ending else None
        return health.report(self.host, state, len(self.transfers), self.waiting_for_rows())

    def waiting_for_rows(self) -> int:
        """How many transfers wait for an aux row of this rank. Any thread."""
        return len(self.rank.rowless) if isinstance(self.rank, Receiver) else self.host.writes.waiting

    def serve_metrics(self, port: int, host: str = "127.0.0.1") -> int:
        """Serve ``metrics.text()`` at /metrics over HTTP until ``close``; port 0 is any. Returns the port.

        Raises BadInput when the address is taken or is none of this machine.
        """
        found, close = serve(self.metrics.registry, port, host, defects=self.host.loop.defects)
        self._metrics_closes.append(close)
        return found

    def declare_dead(self, engine: str, epoch: int) -> None:
        """Whoever runs the processes (Kubernetes, systemd) has seen all ranks of an engine of the other side end: pages
        that were kept for them come back. Never to be said of one that may only be stopped: it could still write (S1).

        engine: a bootstrap address, as ``admit`` was given it, or a decode engine's name. epoch: which life of it.
        """
        if self.side == "decode":
            with suppress(BadInput):  # the name of one rank is no address
                engine = checked_address(engine)
        self.do(self.host.saw_end, engine, epoch)

    def drain(self, timeout_s: float) -> bool:
        """Planned scale-down: reject new requests, and wait until the admitted ones are released and their pages free.
        None of them fails because of it: prefill stays registered until decode has published for each. Returns True
        when nothing is left; only then does ``close`` lose nothing. Raises TransferError in a callback.
        """
        self.refuse_own_thread("drain")
        if not self.is_draining:
            self.is_draining = True
            self.do(self.rank.drain)
        end_s = time.monotonic() + timeout_s
        while True:
            if not self.transfers and self.rank.is_quiet:
                return True
            if time.monotonic() >= end_s or not self._thread.is_alive():
                return False
            time.sleep(0.005)

    def close(self) -> None:
        """Give up what is not over, tell the peers, and end the thread, the sockets and the transport; within
        CLOSE_LIMIT_S and two seconds. From any thread, also in a signal handler, also while others admit and send. A
        second close does nothing. In a callback it returns at once, and another thread does the rest.

        Peers are told Goodbye when no write of this rank is under way any more; their quarantined pages come back with
        it. Else they will find out by themselves, since nothing may be promised to them. Pages of this rank that are
        not free by then will never be: the process must keep the memory, or end.
        """
        if os.getpid() != self._process or not self._closing.acquire(blocking=False):
            return
        self.is_closed = True
        if threading.current_thread() is self._thread:
            Thread(f"kvpoll {self.node} closing", self._close, daemon=False).start()
        else:
            self._close()

    def _close(self) -> None:
        with self.log.held():
            self.do(self._end)
            self._thread.join(CLOSE_LIMIT_S)
        for close in (self._close_transport, *self._metrics_closes, *([self._trace.close] if self._trace else [])):
            try:
                close()
            except Exception as error:
                self.host.loop.note(error)
        self.log("closed")

    def _close_transport(self) -> None:
        self.transport.close()
        if not len(self.host.writes):  # peers take the end of this instance as proof that it no longer writes
            self._end_life()

    def __enter__(self) -> Any:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

    # -- in the endpoint's thread

    def _run(self) -> None:
        with ExitStack() as last:  # all of it, whatever one of them raises; the last one first
            last.callback(self._fail_all)
            last.callback(self._plane.close, linger_s=0.2)
            last.callback(self.host.close)
            self.host.loop.run(self.host.receive)

    def _fail_all(self) -> None:
        self._has_ended = True
        for transfer in list(self.transfers.values()):
            if transfer.poll() not in (KVPoll.Failed, KVPoll.Success):
                transfer.move(KVPoll.Failed, "endpoint_closed")

    def _end(self) -> None:
        contain = self.host.loop.contain
        for pair in list(self.transfers):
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

    def finish(self, pair: Pair) -> None:
        """Carry out the engine's ``release``. The transfer is forgotten when its pages are free too."""
        self.rank.release(pair)
        transfer = self.transfers.get(pair)
        if transfer is not None:
            transfer.is_finished = True
            self._give_back(pair, 0)

    # -- events of the rank (``statemachine.ranks.client.Client``)

    def polled(self, pair: Pair, poll: str, cause: str | None) -> None:
        """Pass a new poll state on to its transfer."""
        found = POLLS.get(poll)
        transfer = self.transfers.get(pair) if found is not None else None  # nobody polls Announced or Retired
        if transfer is None or found is None or found is transfer.poll():  # that a room was opened is no news
            return
        if found is KVPoll.Success and isinstance(transfer, DecodeTransfer) and not transfer.has_expected_payload():
            transfer.abort(OTHER_PROMPT)
            found, cause = KVPoll.Failed, OTHER_PROMPT
        if cause == "endpoint_draining" and self.is_closed:  # it was admitted just as ``close`` began
            cause = "endpoint_closed"
        cause = self._prepare(transfer, found, cause)
        self.metrics.moved(transfer, found, cause)
        transfer.move(found, cause)
        if found is KVPoll.Failed:
            self.log("failed", pair, rid=transfer.rid, cause=cause)
            if not transfer.pages_free:
                self.log("quarantined", pair, rid=transfer.rid, cause=cause, pages=transfer.pages_held())
        elif found is KVPoll.Success:
            self.log("succeeded", pair, rid=transfer.rid)

    def _prepare(self, transfer: Transfer, poll: KVPoll, cause: str | None) -> str | None:
        """Make ready what the engine reads once it sees this poll. Returns the failure text."""
        return self.host.why(transfer.pair, cause) if poll is KVPoll.Failed and cause is not None else None

    def pages_taken(self, entry: Entry, pages: tuple[int, ...]) -> None:
        """Trace the pages."""
        if self.host.wants(Reserved):
            self._page_trace.taken(entry.incarnation, pages)

    def pages_freed(self, own: Incarnation, pages: tuple[int, ...], were_taken: bool) -> None:
        """Return pages to the engine."""
        if were_taken and self.host.wants(Reserved):
            self._page_trace.freed(pages)
        self._give_back(own[:2], len(pages))

    def _give_back(self, pair: Pair, count: int) -> None:
        transfer = self.transfers.get(pair)
        if transfer is not None:
            transfer.give_back(count)
            if count and transfer.poll() is KVPoll.Failed:
                self.log("released", pair, rid=transfer.rid, pages=count)
            if transfer.is_finished and transfer.pages_free:
                self.transfers.pop(pair, None)

    def clear_row(self, row: int) -> None:
        """Erase an aux row."""
        self.pool.put_row(row, bytes(self.pool.layout.row_bytes))

    def committed(self, entry: Entry) -> None:
        """Trace the commit, with what the aux row says. Where the layout has no rows, none can be another's."""
        rank, own = self.rank, entry.incarnation
        if self.host.wants(Committed) and isinstance(rank, Receiver):
            routes = rank.routes.get(rank.key(own), ())
            owner = read_row(self.pool, entry.row, routes) if entry.row >= 0 else (own.pair, None)
            self.host.emit(Committed(self.host.now, self.node, own, (), None, *owner))

    def setup_finished(self, entry: Entry) -> None:  # noqa: B027
        """No-op: the transfer sees the poll."""

    def health_changed(self) -> None:  # noqa: B027
        """No-op: ``health`` looks when it is asked."""

    def _violated(self, event: Violated) -> None:
        self.violations.append(event)
        self.log("violated", event.pair, invariant=event.invariant, text=event.text)

    def _problem(self, topology: Topology) -> str | None:
        """Why a prefill engine cannot serve this rank: one line with the mend, or None."""
        own = replace(self.settings.layout, more=(), offsets=(), stride=0)
        theirs: dict[str, Any] = {"page_tokens": topology.page_size or 0, "dtype": topology.kv_cache_dtype or own.dtype}
        try:
            map_ranks(Sizes(pp=topology.pp_size), Sizes(pp=self.settings.sizes.pp), 0)
        except ValueError as error:
            return str(error)
        try:
            return mismatch(replace(own, tp_rank=0, tp_size=topology.attn_tp_size, **theirs), own)
        except BadInput as error:
            return str(error)


class PrefillEndpoint(Endpoint):
    """The prefill end of one rank. It registers by itself, and again when the bootstrap server was restarted."""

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
        return name if len(name) <= NAME_CHARS else f"{name[: NAME_CHARS - len(digest) - 1]}#{digest}"

    def _info(self) -> RankInfo:
        settings = self.settings
        place = Coordinate(settings.dp, settings.cp, settings.tp, settings.pp)
        where = (settings.sizes, place, settings.follows_room, False)
        info = rank_info(self._plane, settings.layout, *where, settings.http_port)
        if is_loopback(info.rank_ip) and not is_loopback(settings.bootstrap.rpartition(":")[0]):
            told = "%s: others will look for this rank at %s, where only this host finds it; give host, or advertise"
            _log.warning(told, self.node, info.rank_ip)
        return info

    def _make_rank(self, host: Host, config: RankConfig, watch: LiveWatch | None) -> Sender:
        return Sender(host, self, config)

    def _prepare(self, transfer: Transfer, poll: KVPoll, cause: str | None) -> str | None:
        if poll is KVPoll.WaitingForInput and isinstance(transfer, PrefillTransfer):
            transfer.wanted = self.rank.wanted(transfer.pair)
        return super()._prepare(transfer, poll, cause) if cause else None

    def pages_taken(self, entry: Entry, pages: tuple[int, ...]) -> None:
        """Trace the pages as computed, and copy them to where the transport reads, if that is elsewhere."""
        super().pages_taken(entry, pages)
        if self.host.wants(Computed):
            self.host.emit(Computed(self.host.now, self.node, entry.incarnation, entry.chunks, pages))
        self.host.fetch(pages)

    def admit(
        self,
        room: int,
        attempt: int | None = None,
        rid: str | None = None,
        on_poll: Callable[[PrefillTransfer, KVPoll], None] | None = None,
        on_pages_free: Callable[[PrefillTransfer], None] | None = None,
        *,
        computing: bool = False,
        prefill_dp: int | None = None,
    ) -> PrefillTransfer:
        """A request was routed here. room: the number both sides were given, from 1 to 2^64 - 1. It may come again once
        this use of it is over; an engine that counts the uses may say which one this is (attempt), on both sides. The
        callbacks are those of ``Transfer``. computing: decode gets the request only after the prompt is computed, as
        in vLLM; the wait for decode then starts with ``transfer.computed()``. prefill_dp: the DP rank that the
        router has named to both sides; the request fails ("dp_conflict") if this is another one.

        Never raises: a transfer that cannot begin is Failed, and ``failure`` says why ("room_in_use", "bad_room",
        "endpoint_draining", "endpoint_closed").
        """
        transfer = PrefillTransfer(self, self.rank, rid, self._pair(room, attempt), on_poll, on_pages_free)
        return self._open(transfer, self.rank.admit, computing, prefill_dp)

    def wait_registered(self, timeout_s: float) -> None:
        """Block until the bootstrap server lists this rank. Raises BadInput, naming the server, when it does not in
        time, and at once when the server refuses this rank for good (a wrong token, or a conflict with another
        process).
        """
        self.refuse_own_thread("wait_registered")
        address, end_s = self.settings.bootstrap, time.monotonic() + timeout_s
        while not self.rank.can_serve():
            answer = self.host.last_answer or "no answer yet"
            if answer.startswith(("PUT /route 401", "PUT /route 403")):
                raise BadInput(f"{address}: this rank may not register ({answer}); give the server's token")
            if answer.startswith("PUT /route 409"):
                raise BadInput(f"{address}: this rank conflicts with a registered one ({answer})")
            if time.monotonic() >= end_s:
                raise BadInput(
                    f"{address}: this rank is not registered after {timeout_s:g} s ({answer}); "
                    f"start the server (kvpoll serve --port {address.rpartition(':')[2]}), or give its address"
                )
            time.sleep(0.005)


class DecodeEndpoint(Endpoint):
    """The decode end of one rank."""

    side = "decode"
    rank: Receiver

    def _engine_name(self) -> str:
        return self.settings.name or f"decode@{socket.gethostname()}:{os.getpid()}.{next(_numbers)}"

    def _make_rank(self, host: Host, config: RankConfig, watch: LiveWatch | None) -> Receiver:
        rank = Receiver(host, self, config)
        host.presumed = None if watch is None else watch.presumed(rank)
        return rank

    def _prepare(self, transfer: Transfer, poll: KVPoll, cause: str | None) -> str | None:
        if poll is KVPoll.Success:
            self.host.bring(self.rank.held.get(transfer.pair, ()))
        if cause is None:
            return None
        entry = self.rank.entries.get(transfer.pair)
        if entry is not None and cause.startswith(("topology_", "route_")):
            return f"{cause}: {self.host.misfits.get(entry.engine)}"
        return super()._prepare(transfer, poll, cause)

    def _admit(self, pair: Pair, bootstrap: str, prefill_dp: int | None) -> None:
        self.host.watch_server(bootstrap)
        self.rank.admit(pair, bootstrap, prefill_dp)

    def admit(
        self,
        room: int,
        bootstrap: str,
        attempt: int | None = None,
        rid: str | None = None,
        on_poll: Callable[[DecodeTransfer, KVPoll], None] | None = None,
        on_pages_free: Callable[[DecodeTransfer], None] | None = None,
        *,
        prefill_dp: int | None = None,
    ) -> DecodeTransfer:
        """A request was routed here, and its prefill to the engine whose bootstrap server this is ("host:port").

        prefill_dp: the prefill DP rank, if the router has named it to both sides. Otherwise it is derived from the
        room, or asked of the bootstrap server.

        Never raises, as ``PrefillEndpoint.admit``; an address that is none is "bad_address".
        """
        transfer = DecodeTransfer(self, self.rank, rid, self._pair(room, attempt), on_poll, on_pages_free)
        return self._open_towards(transfer, partial(self._admit, prefill_dp=prefill_dp), str(bootstrap))

    def _open_towards(self, transfer: DecodeTransfer, begin: Callable[..., object], bootstrap: str) -> DecodeTransfer:
        try:
            bootstrap = checked_address(bootstrap)
        except BadInput as error:
            transfer.refuse(f"bad_address: {error}")
            return transfer
        return self._open(transfer, begin, bootstrap)

    def decline(self, room: int, bootstrap: str, attempt: int | None = None) -> None:
        """This engine will not serve a request whose prefill may wait: prefill is told, and counts no failure."""
        transfer = DecodeTransfer(self, self.rank, None, self._pair(room, attempt))
        transfer.given_up_as = DECLINED
        self._open_towards(transfer, self.rank.decline, str(bootstrap)).release()

    def check(self, bootstrap: str) -> None:
        """Ask a prefill engine's bootstrap server whether the two fit. Raises BadInput: unreachable, not ready, or a
        page size, dtype or topology that differs, with the mend. Waits for the answer, at most http_timeout_s.
        """
        status, body = ask(BootstrapClient(bootstrap, self.profile), BootstrapClient.topology)
        if status != 200:
            told = f": {body}" if body else ""
            raise BadInput(
                f"{bootstrap}: no topology ({status}{told}); is the prefill engine up and all of it registered?"
            )
        problem = self._problem(body)
        if problem is not None:
            raise BadInput(f"{bootstrap}: {problem}")


def _whole(number: Any) -> int:
    """As Python's own, whoever made it; what is no whole number is -1, which none may be."""
    try:
        return index(number)
    except TypeError:
        return -1


@dataclass(frozen=True)
class _Lengths:
    page_tokens: int
    chunk_tokens: int = 0
