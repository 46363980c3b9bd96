"""Posts the writes of one prefill rank to the transport, and reports their outcomes to the rank.

A write is reported as "completed"; or as "failed" and, perhaps much later, as "settled" once no
byte can move any more (``transports.interface``). A write whose agent was destroyed is "dropped"
instead. Until then it is kept here, and its source pages stay in use. The rank decides which write
gets an aux row (``statemachine.prefill.aux_rows``). Writes to a peer that has become unreachable
are failed here (``silences``).
"""

from __future__ import annotations

import logging
from functools import lru_cache, partial
from typing import Any, Final, NamedTuple, Protocol

from kvpoll.runtime.control.messages import Status
from kvpoll.runtime.hosting import silences
from kvpoll.runtime.hosting.loop import Loop
from kvpoll.runtime.hosting.outages import Outages
from kvpoll.runtime.pools import page_sizes
from kvpoll.runtime.pools.aux_row import AuxRow, Offer, pack
from kvpoll.runtime.pools.layout import Layout
from kvpoll.runtime.pools.matching import mismatch
from kvpoll.runtime.pools.plan import Copier
from kvpoll.runtime.pools.pool import KVPool
from kvpoll.runtime.system import clock
from kvpoll.runtime.transports.capabilities import capabilities_of
from kvpoll.runtime.transports.interface import Progress, Tag, Transport, TransportError
from kvpoll.runtime.transports.shm.or_tcp import FOLLOWED
from kvpoll.spec.node_name import OwnName
from kvpoll.spec.source import BadInput
from kvpoll.spec.trace import WriteLanded, WritePosted, WriteSettled, engine_of
from kvpoll.spec.vocabulary import Incarnation, WriteOutcome
from kvpoll.statemachine.decode.reads import REVOKED
from kvpoll.statemachine.groups import PageGroup, Pages, required_layers, unmatched
from kvpoll.statemachine.mapping import unwritten_layers
from kvpoll.statemachine.prefill.aux_rows import RowWrite
from kvpoll.statemachine.prefill.sender import Sender
from kvpoll.statemachine.ranks.host import Host, Writer
from kvpoll.statemachine.ranks.messages import Destination
from kvpoll.statemachine.ranks.rank import Rank

Pair = tuple[int, int]
POLL_RETRY_S: Final = 0.5

PEERS_KEPT: Final = 1024
"""The layouts of this many peers are cached, and so are the checks of their memory."""

_EMPTY_ROW: Final = AuxRow(
    room=0, attempt=0, first_token=None, prompt_tokens=0, cached_tokens=0, pages=0
)
_log = logging.getLogger("kvpoll.runtime")


class WriteHost(Host, Protocol):
    """Declares what ``Writes`` needs from its host."""

    node: str
    loop: Loop
    rank: Rank


class Reach(NamedTuple):
    """Describes how to reach a decode rank's memory. The rank carries it in ``Destination.memory``.

    descriptor: what decode's transport has given for connecting to it.
    layout: decode's encoded layout.
    node, epoch: those of the decode rank.
    """

    descriptor: bytes
    layout: bytes
    node: OwnName
    epoch: int


class _Write(NamedTuple):
    """Records one write that has been posted.

    serial: its number in the trace.
    own: this rank's incarnation of the room.
    pages: the pages that it writes to.
    writer: who gets the report of its end.
    peer: the transport's connection to the destination.
    instance: the name and epoch of the decode rank that it goes to.
    """

    serial: int
    own: Incarnation
    destination: Destination
    pages: Pages
    writer: Writer
    nbytes: int
    peer: object
    instance: silences.Instance
    posted_s: float


class Writes:
    """Posts writes and polls them. Only ``wake`` may be called outside the loop's thread.

    can: the capabilities of the transport.
    outages: the failures of the data path. With a single peer, nothing tells whose fault they are.

    The private tables hold writes by the transport's handle:

    _pending: the writes that have neither completed nor failed.
    _of_room: the pending writes by room and attempt.
    _of_peer: the pending writes by connection, where the transport reports signs of life.
    _unsettled: the writes that have failed, and may still move bytes.
    _failed_to: the unsettled writes by decode instance.
    """

    def __init__(
        self, host: WriteHost, pool: KVPool, transport: Transport, has_all_layers: bool = False
    ) -> None:
        """Start with no writes.

        has_all_layers: no other pipeline stage writes the layers that this rank lacks.
        """
        self.has_all_layers = has_all_layers
        self.host = host
        self.pool = pool
        self.use(transport)
        self.bytes_done = 0
        self.failed = 0
        self._serial = 0
        self._pending: dict[int, _Write] = {}
        self._unsettled: dict[int, _Write] = {}
        self._of_room: dict[Pair, dict[int, _Write]] = {}
        self._of_peer: dict[object, dict[int, _Write]] = {}
        self._failed_to: dict[silences.Instance, dict[int, _Write]] = {}
        self._open: dict[silences.Instance, int] = {}  # How many writes have not settled.
        # Every request of a peer has the same layout, so what follows from it is cached.
        self._copier = lru_cache(PEERS_KEPT)(
            lambda encoded: Copier(pool.layout, Layout.from_bytes(encoded))
        )
        self.groups_in = lru_cache(PEERS_KEPT)(_groups_in)
        self.size_differences = lru_cache(PEERS_KEPT)(partial(page_sizes.differences, pool.layout))
        self._checked_memory = lru_cache(PEERS_KEPT)(self._check_memory)
        self._poll_again: list[int] = []
        self._given_up: set[int] = set()
        self._is_polling = False
        self._is_looking = False
        self._is_retrying = False
        self._silences = silences.Silences()
        self._departed: set[silences.Instance] = set()
        self.outages = Outages(engines_min=2)

    def use(self, transport: Transport) -> None:
        """Post through this transport, which may wrap the former one."""
        self.transport = transport
        self.can = capabilities_of(transport)

    def __len__(self) -> int:
        """Return how many writes have not settled."""
        return len(self._pending) + len(self._unsettled) + self.waiting

    @property
    def waiting(self) -> int:
        """Count the writes that the rank holds back until they get an aux row."""
        rank = self.host.rank
        return rank.rows.waiting_count if isinstance(rank, Sender) else 0

    def problem(self, destination: Destination) -> str | None:
        """Return why this rank cannot write to a destination's memory, or None. It
        sends nothing.
        """
        reach: Reach = destination.memory
        if len(destination.pages) > self.most_pages(destination.groups):
            return (
                f"decode published more pages than the {self.pool.layout.page_count} of this "
                "prefill rank"
            )
        return self._checked_memory(reach)

    def most_pages(self, theirs: tuple[PageGroup, ...]) -> int:
        """Return how many pages a decode rank with these groups may publish."""
        # Each named group may be one that this rank lacks.
        named_groups = [group for group in theirs if group.name] if theirs else ()
        return self.pool.layout.page_count * (1 + len(named_groups))

    def note_outcome(self, name: str, status: Status) -> None:
        """Learn from prefill's status whether the data path works.

        Decode cannot see a write that fails to reach it.
        """
        if status.outcome == "Success":
            self.outages.worked(engine_of(name))
            return
        cause = status.cause or ""
        # A write that this rank has rejected says nothing against the path.
        if cause.startswith("transfer_error") and REVOKED not in cause:
            self.outages.failed(engine_of(name), has_lasted=silences.SILENT in cause)

    def fit_problem(self, layout: bytes, transport: str) -> str | None:
        """Return why this rank could write to no decode with this layout and transport, or None."""
        names = {self.transport.name, transport}
        if len(names) > 1 and not names <= FOLLOWED.keys():
            return (
                f"prefill has the transport {self.transport.name}, and decode {transport}: "
                "use the same transport on both sides"
            )
        return self._layout_problem(layout) or unmatched(
            self.pool.layout.outline, Layout.from_bytes(layout).outline, self.has_all_layers
        )

    def _check_memory(self, reach: Reach) -> str | None:
        layout_problem = self._layout_problem(reach.layout)
        if layout_problem is not None:
            return layout_problem
        try:
            self.transport.connect(reach.descriptor, reach.node, reach.epoch)
        except (BadInput, TransportError, ValueError) as error:
            return str(error)
        return None

    def _layout_problem(self, layout: bytes) -> str | None:
        ours = self.pool.layout
        try:
            theirs = Layout.from_bytes(layout)
            problem = mismatch(ours, theirs)
        except (BadInput, ValueError) as error:
            return str(error)
        if problem is not None or not self.has_all_layers:
            return problem
        stages = [ours.all_layers]
        return unwritten_layers(required_layers(theirs.outline, stages), stages)

    def abort(self, pair: Pair) -> None:
        """Ask the transport to stop a failed request's writes. Their ends are reported as usual."""
        for handle in self._of_room.get(pair, ()):
            self._given_up.add(handle)
            self.transport.abort(handle)

    def settle(self, node: OwnName, epoch: int) -> None:
        """Report the failed writes to an instance as settled, without waiting for the transport."""
        for handle, write in list(self._failed_to.get((node, epoch), {}).items()):
            self._settle(handle, write)

    def fenced(self, node: OwnName, epoch: int, below: int) -> None:
        """Settle the writes through the generations under ``below``, which decode has closed."""
        if self.can.agents is not None:
            self.can.agents.generations_closed(node, epoch, below)

    def forget(self, node: OwnName, epoch: int) -> None:
        """Disconnect from an instance that is lost or has ended, once all writes to it have
        settled.
        """
        self._departed.add((node, epoch))
        self._poll()
        self._disconnect_if_idle((node, epoch))

    def _disconnect_if_idle(self, instance: silences.Instance) -> None:
        if instance not in self._departed or instance in self._open:
            return
        self._departed.remove(instance)
        self._silences.forget(instance)
        node, epoch = instance
        if self.can.disconnect is not None:
            self.can.disconnect(node, epoch)
        elif all(name != node for name, _ in self._open):
            # This takes no epoch, so it has to spare the writes to a successor.
            self.transport.let_go(node)

    def post(
        self,
        writer: Writer,
        own: Incarnation,
        destination: Destination,
        chunk: int,
        first: int,
        pages: Pages,
        last: bool,
        aux: AuxRow | Offer | None = None,
    ) -> None:
        """Write pages of a prompt to the destination's, and the aux row if the write holds one."""
        self._serial += 1
        serial = self._serial
        host = self.host
        targets = destination.pages[first : first + len(pages)]
        row_write = writer if isinstance(writer, RowWrite) else None
        if host.wants(WritePosted):
            posted = WritePosted(
                t=host.now,
                node=host.node,
                write=serial,
                incarnation=destination.incarnation,
                target=destination.node,
                chunk=chunk,
                last=last,
                source_pages=tuple(pages),
                target_pages=tuple(targets),
                row=destination.row if last else None,
            )
            host.emit(posted)
        ranges = None
        try:
            pages_sent = first + len(pages)
            if destination.spans:
                pages_sent = sum(span.pages for span in destination.spans if span)
            peer, ranges = self._ranges(
                own, destination, pages, targets, row_write, pages_sent, aux
            )
            handle = self.transport.post(peer, ranges, Tag(destination.incarnation, serial))
        except Exception as error:
            is_expected = isinstance(error, BadInput | TransportError | ValueError | LookupError)
            if not is_expected:
                if ranges is not None:
                    # The transport may have begun the write, so its pages must stay held.
                    host.loop.soon(host.rank.abort, own.pair, "internal_error")
                    raise
                host.loop.note(error)
            text = "%s: write %d to %s cannot be posted: %s"
            _log.warning(text, host.node, serial, destination.node, error)
            host.explain(own, str(error))
            host.loop.soon(self._refused, writer, own, serial)
            return
        reach: Reach = destination.memory
        write = _Write(
            serial=serial,
            own=own,
            destination=destination,
            pages=targets,
            writer=writer,
            nbytes=ranges.total,
            peer=peer,
            instance=(reach.node, reach.epoch),
            posted_s=clock.now_s(),
        )
        self._follow(handle, write)

    def _follow(self, handle: int, write: _Write) -> None:
        """Enter a new write in the tables."""
        self._pending[handle] = write
        self._of_room.setdefault(write.own.pair, {})[handle] = write
        self._count(write, 1)
        progress = self.transport.poll(handle)
        if progress.state != "pending":
            # A small write is over already. The rank is in the middle of a step, so it is told
            # later.
            self.host.loop.soon(self._ended, handle, write, progress)
        elif self.can.heard_s(write.peer) is not None:
            self._of_peer.setdefault(write.peer, {})[handle] = write
            if not self._is_looking:
                self._look_later()

    def _count(self, write: _Write, change: int) -> None:
        """Update ``_open``, which has no entry for a count of zero."""
        count = self._open.pop(write.instance, 0) + change
        if count:
            self._open[write.instance] = count

    def _look_later(self) -> None:
        self._is_looking = True
        self.host.loop.after(
            silences.LOOK_S * self.host.loop.speed, self._fail_overdue, clock.now_s()
        )

    def _fail_overdue(self, looked_s: float) -> None:
        """Fail the writes to peers that have become unreachable.

        looked_s: the time of the previous check.
        """
        self._is_looking = False
        now_s = clock.now_s()
        wall_s = clock.wall_s()  # Transports report their signs of life in real time.
        if self._pending:
            self._look_later()

        # An instance can have several connections, and a sign of life on any of them counts.
        instances = {}
        heard_s: dict[silences.Instance, float] = {}
        for peer, writes in self._of_peer.items():
            instance = next(iter(writes.values())).instance
            instances[peer] = instance
            last_sign_s = min(wall_s, self.can.heard_s(peer) or 0.0)
            heard_s[instance] = max(heard_s.get(instance, 0.0), last_sign_s)

        unreachable = self._silences.look(heard_s, now_s - looked_s)
        for peer, instance in instances.items():
            if instance not in unreachable:
                continue
            for handle, write in self._of_peer[peer].items():
                if now_s > write.posted_s + silences.GRACE_S:
                    self._expire(handle, write)

    def _expire(self, handle: int, write: _Write) -> None:
        if self.can.expire is None:
            self.transport.abort(handle)
            return
        cause = f"{write.destination.node} {silences.SILENT} for {silences.LIMIT_S:g} s"
        self.can.expire(handle, f"{cause}; check that its host accepts packets on all its ports")

    def _refused(self, writer: Writer, own: Incarnation, serial: int) -> None:
        """Report a write that could not be posted. No byte has moved, so it settles at once."""
        self.failed += 1
        writer.write_ended(own, "failed")
        self._trace_settled(serial, ok=False)
        writer.write_ended(own, "settled")

    def _ranges(
        self,
        own: Incarnation,
        destination: Destination,
        pages: Pages,
        targets: Pages,
        row_write: RowWrite | None,
        sent: int,
        aux: AuxRow | Offer | None,
    ) -> tuple[Any, Any]:
        """Connect to the destination, fill the aux row, and plan the copies of a write.

        Returns the connection and the plan, whose types depend on the transport.

        row_write: holds this rank's aux row, if the write has one.
        sent: how many pages the prompt has with this write, which the aux row records.
        """
        reach: Reach = destination.memory
        copier = self._copier(reach.layout)
        plan: Any = copier.copies if self.can.plans == "listed" else copier.plan
        peer = self.transport.connect(reach.descriptor, reach.node, reach.epoch)
        if row_write is None or destination.row is None:
            return peer, plan(pages, targets)

        data = aux or _EMPTY_ROW
        trailer = b""
        if isinstance(data, Offer):
            trailer = data.trailer(bool(copier.target.stamped))
            data = data.fitted(copier.row_bytes - len(trailer))
        # Decode checks the row against its own attempt number, which may differ from this rank's.
        room, attempt, _epoch = destination.incarnation
        filled = AuxRow(
            room=room,
            attempt=attempt,
            first_token=data.first_token,
            prompt_tokens=data.prompt_tokens,
            cached_tokens=data.cached_tokens,
            pages=sent,
            writer=row_write.unique_index,
            payload=data.payload,
        )
        self.pool.put_row(row_write.row, pack(filled, copier.row_bytes - len(trailer)) + trailer)
        return peer, plan(pages, targets, (row_write.row, destination.row))

    # -- outcomes

    def wake(self) -> None:
        """Make the loop poll the writes soon. Any thread may call this."""
        if not self._is_polling:
            self._is_polling = True
            self.host.loop.post(self._poll)

    def _poll(self) -> None:
        self._is_polling = False
        changed = (
            [*self._pending, *self._unsettled] if self.can.changed is None else self.can.changed()
        )
        again = self._poll_again
        self._poll_again = []
        for handle in dict.fromkeys([*again, *changed]):
            write = self._pending.get(handle) or self._unsettled.get(handle)
            if write is None:
                continue
            try:
                self._poll_one(handle, write)
            except Exception as error:  # the other writes must still be polled
                self._poll_again.append(handle)
                self.host.loop.note(error)
                self.host.loop.soon(self.host.rank.abort, write.own.pair, "internal_error")
        if self._poll_again and not self._is_retrying:  # such a write may never change again
            self._is_retrying = True
            self.host.loop.after(POLL_RETRY_S, self._retry_polls)

    def _retry_polls(self) -> None:
        self._is_retrying = False
        self.wake()

    def _poll_one(self, handle: int, write: _Write) -> None:
        if handle in self._pending:
            progress = self.transport.poll(handle)
            if progress.state != "pending":
                self._ended(handle, write, progress)
        if handle not in self._unsettled:
            return
        if self.transport.poll(handle).drained:
            self._settle(handle, write)
        elif self.can.agents is not None and self.can.agents.is_dropped(handle):
            self._settle(handle, write, "dropped")

    def _ended(self, handle: int, write: _Write, progress: Progress) -> None:
        """Report a write that has completed or failed."""
        if handle not in self._pending:  # A poll has already reported it.
            return
        del self._pending[handle]
        _remove(self._of_room, write.own.pair, handle)
        if self._of_peer:
            _remove(self._of_peer, write.peer, handle)
        if progress.state == "done":
            self._completed(handle, write)
        else:
            self._failed(handle, write, progress.reason, progress.drained)

    def _completed(self, handle: int, write: _Write) -> None:
        host = self.host
        destination = write.destination
        self._given_up.discard(handle)
        self.transport.forget(handle)
        self._count(write, -1)
        self.bytes_done += write.nbytes
        self._silences.forget(write.instance)
        self.outages.worked(engine_of(destination.node))
        if host.wants(WriteLanded):
            host.emit(
                WriteLanded(
                    t=host.now,
                    node=destination.node,
                    write=write.serial,
                    incarnation=destination.incarnation,
                    pages=(*write.pages,),
                )
            )
        self._trace_settled(write.serial, ok=True)
        write.writer.write_ended(write.own, "completed")
        if self._departed:
            self._disconnect_if_idle(write.instance)

    def _failed(self, handle: int, write: _Write, reason: str | None, settled: bool) -> None:
        self.failed += 1
        level = logging.DEBUG if handle in self._given_up else logging.WARNING
        _log.log(
            level,
            "%s: write %d to %s failed: %s",
            self.host.node,
            write.serial,
            write.destination.node,
            reason,
        )
        self._unsettled[handle] = write
        self._failed_to.setdefault(write.instance, {})[handle] = write
        # A write that either side has stopped on purpose says nothing against the path.
        if handle not in self._given_up and reason != REVOKED:
            self.outages.failed(
                engine_of(write.destination.node), has_lasted=silences.SILENT in (reason or "")
            )
        if reason is not None:
            self.host.explain(write.own, reason)
        write.writer.write_ended(write.own, "failed")
        if settled:
            self._settle(handle, write)

    def _settle(self, handle: int, write: _Write, outcome: WriteOutcome = "settled") -> None:
        """Report that a failed write no longer reads its source pages."""
        if handle not in self._unsettled:  # The rank has called ``settle`` meanwhile.
            return
        del self._unsettled[handle]
        _remove(self._failed_to, write.instance, handle)
        self._count(write, -1)
        self._given_up.discard(handle)
        self.transport.forget(handle)
        self._trace_settled(write.serial, ok=False)
        write.writer.write_ended(write.own, outcome)
        if self._departed:
            self._disconnect_if_idle(write.instance)

    def _trace_settled(self, serial: int, ok: bool) -> None:
        if self.host.wants(WriteSettled):
            self.host.emit(WriteSettled(t=self.host.now, node=self.host.node, write=serial, ok=ok))


def _remove(index: dict[Any, dict[int, _Write]], key: object, handle: int) -> None:
    writes = index.get(key)
    if writes is None:
        return
    writes.pop(handle, None)
    if not writes:
        del index[key]


def _groups_in(layout: bytes) -> tuple[PageGroup, ...]:
    """Return the groups of a peer's layout.

    One that cannot be read has none; ``problem`` reports it.
    """
    try:
        return Layout.from_bytes(layout).rank_groups
    except BadInput:
        return ()
