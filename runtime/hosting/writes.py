"""The writes of one prefill rank: posts them to the transport, and reports their outcome to the
rank.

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

from kvpoll.runtime.hosting import silences
from kvpoll.runtime.hosting.loop import Loop
from kvpoll.runtime.hosting.outages import Outages
from kvpoll.runtime.pools.aux_row import AuxRow, Offer, pack
from kvpoll.runtime.pools.layout import Layout, mismatch
from kvpoll.runtime.pools.plan import Copier
from kvpoll.runtime.pools.pool import KVPool
from kvpoll.runtime.system import clock
from kvpoll.runtime.transports.capabilities import capabilities_of
from kvpoll.runtime.transports.interface import Progress, Tag, Transport, TransportError
from kvpoll.runtime.transports.tcp.owner import REVOKED
from kvpoll.spec.source import BadInput
from kvpoll.spec.trace import WriteLanded, WritePosted, WriteSettled
from kvpoll.spec.vocabulary import Incarnation, WriteOutcome
from kvpoll.statemachine.groups import Group, Pages, required_layers
from kvpoll.statemachine.mapping import unwritten_layers
from kvpoll.statemachine.prefill.aux_rows import RowWrite
from kvpoll.statemachine.prefill.sender import Sender
from kvpoll.statemachine.ranks.host import Destination, Host, Writer, engine_of

Pair = tuple[int, int]
POLL_RETRY_S: Final = 0.5

PEERS_KEPT: Final = 1024
"""The size of the caches of peers' layouts, and of the checks of their memory."""

_EMPTY_ROW: Final = AuxRow(0, 0, None, 0, 0, 0)
_log = logging.getLogger("kvpoll.runtime")


class WriteHost(Host, Protocol):
    """The host of the writes."""

    node: str
    loop: Loop


class Reach(NamedTuple):
    """How to reach a decode rank's memory (``Destination.memory``): transport descriptor, encoded
    layout, epoch.
    """

    descriptor: bytes
    layout: bytes
    epoch: int


class _Write(NamedTuple):
    """One write: its number in the trace, this rank's room, where it goes, and to whom its end is
    reported.
    """

    serial: int
    own: Incarnation
    destination: Destination
    pages: Pages
    writer: Writer
    nbytes: int
    peer: Any
    posted_s: float

    @property
    def instance(self) -> silences.Instance:
        """The decode rank that it goes to."""
        return self.destination.node, self.destination.epoch


class Writes:
    """Posts copies and polls them. Belongs to the loop's thread; ``wake`` may be called from any.

    outages: of the data path. With one peer alone, nothing tells whose fault they are.
    """

    rank: Sender
    """The rank that has posted them."""

    def __init__(
        self, host: WriteHost, pool: KVPool, transport: Transport, has_all_layers: bool = False
    ) -> None:
        """has_all_layers: no other pipeline stage writes the layers that this rank lacks."""
        self.has_all_layers = has_all_layers
        self.host = host
        self.pool = pool
        self.use(transport)
        self.bytes_done = 0
        self.failed = 0
        self._serial = 0
        self._pending: dict[int, _Write] = {}
        self._unsettled: dict[int, _Write] = {}
        self._of_room: dict[Pair, dict[int, _Write]] = {}  # the pending writes
        # those of them whose peer reports signs of life
        self._of_peer: dict[object, dict[int, _Write]] = {}
        self._failed_to: dict[silences.Instance, dict[int, _Write]] = {}
        # writes that have not settled, by instance and node
        self._open: dict[silences.Instance | str, int] = {}
        self._copier = lru_cache(PEERS_KEPT)(
            lambda encoded: Copier(pool.layout, Layout.from_bytes(encoded))
        )
        self.groups_in = lru_cache(PEERS_KEPT)(_groups_in)
        self._checked_memory = lru_cache(PEERS_KEPT)(self._check_memory)
        self._poll_again: list[int] = []
        self._given_up: set[int] = set()
        self._is_polling = self._is_looking = self._is_retrying = False
        self._silences = silences.Silences()
        self._departed: set[silences.Instance] = set()
        self.outages = Outages(engines_min=2)

    def use(self, transport: Transport) -> None:
        """Post through this transport, which may wrap the former one."""
        self.transport, self.can = transport, capabilities_of(transport)

    def __len__(self) -> int:
        """Writes that have not settled."""
        return len(self._pending) + len(self._unsettled) + self.waiting

    @property
    def waiting(self) -> int:
        """Writes that the rank holds back until they get an aux row."""
        return self.rank.rows.waiting_count if hasattr(self, "rank") else 0

    def problem(self, destination: Destination) -> str | None:
        """Why this rank cannot write to a destination's memory: one line, or None. Nothing
        is sent.
        """
        reach: Reach = destination.memory
        if len(destination.pages) > self.most_pages(destination.groups):
            return (
                f"decode published more pages than the {self.pool.layout.page_count} of this "
                "prefill rank"
            )
        return self._checked_memory(destination.node, reach.descriptor, reach.layout, reach.epoch)

    def most_pages(self, theirs: tuple[Group, ...]) -> int:
        """How many pages a decode rank with these groups may publish. It may have groups that this
        rank lacks.
        """
        return self.pool.layout.page_count * (1 + sum(bool(each.name) for each in theirs))

    def _check_memory(self, node: str, descriptor: bytes, layout: bytes, epoch: int) -> str | None:
        try:
            ours, theirs = self.pool.layout, Layout.from_bytes(layout)
            found = mismatch(ours, theirs)
            if found is None and self.has_all_layers:
                found = unwritten_layers(
                    required_layers(theirs.outline, [ours.all_layers]), [ours.all_layers]
                )
            self.transport.connect(descriptor, node, epoch)
        except (BadInput, TransportError, ValueError) as error:
            return str(error)
        return found

    def abort(self, pair: Pair) -> None:
        """Ask the transport to stop the writes of a failed request. They are reported as usual when
        they have stopped.
        """
        for handle in self._of_room.get(pair, ()):
            self._given_up.add(handle)
            self.transport.abort(handle)

    def settle(self, node: str, epoch: int) -> None:
        """Report the failed writes to an instance as settled, without waiting for the transport."""
        for handle, write in list(self._failed_to.get((node, epoch), {}).items()):
            self._drained(handle, write)

    def fenced(self, node: str, epoch: int, below: int) -> None:
        """A decode rank has closed its generations below this one, so the writes through them
        settle.
        """
        if self.can.agents is not None:
            self.can.agents.generations_closed(node, epoch, below)

    def forget(self, node: str, epoch: int) -> None:
        """Disconnect from an instance that is lost or has ended, as soon as all writes to it have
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
        if self.can.disconnect is not None:
            self.can.disconnect(*instance)
        elif instance[0] not in self._open:
            self.transport.let_go(instance[0])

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
        serial, host = self._serial, self.host
        targets = destination.pages[first : first + len(pages)]
        row = writer.row if isinstance(writer, RowWrite) else None
        if host.wants(WritePosted):
            target_row = destination.row if last else None
            posted = (
                destination.incarnation,
                destination.node,
                chunk,
                last,
                (*pages,),
                (*targets,),
                target_row,
            )
            host.emit(WritePosted(host.now, host.node, serial, *posted))
        ranges = None
        try:
            sent = (
                sum(span.pages for span in destination.spans if span)
                if destination.spans
                else first + len(pages)
            )
            peer, ranges = self._ranges(own, destination, pages, targets, row, sent, aux)
            handle = self.transport.post(peer, ranges, Tag(destination.incarnation, serial))
        except Exception as error:
            if not isinstance(error, BadInput | TransportError | ValueError | LookupError):
                # the transport may have begun the write, so its pages must stay held
                if ranges is not None:
                    host.loop.soon(self.rank.abort, own.pair, "internal_error")
                    raise
                host.loop.note(error)
            _log.warning(
                "%s: write %d to %s cannot be posted: %s",
                host.node,
                serial,
                destination.node,
                error,
            )
            host.explain(own, str(error))
            host.loop.soon(self._refused, writer, own, serial)
            return
        write = self._pending[handle] = _Write(
            serial, own, destination, targets, writer, ranges.total, peer, clock.now_s()
        )
        self._of_room.setdefault(own.pair, {})[handle] = write
        self._count(write, 1)
        progress = self.transport.poll(handle)
        if progress.state != "pending":  # it was small, and is over already
            host.loop.soon(self._ended, handle, write, progress)
        elif self.can.heard_s(peer) is not None:
            self._of_peer.setdefault(peer, {})[handle] = write
            if not self._is_looking:
                self._look_later()

    def _count(self, write: _Write, change: int) -> None:
        for key in (write.instance, write.destination.node):
            if count := self._open.pop(key, 0) + change:
                self._open[key] = count

    def _look_later(self) -> None:
        self._is_looking = True
        self.host.loop.after(
            silences.LOOK_S * self.host.loop.speed, self._fail_overdue, clock.now_s()
        )

    def _fail_overdue(self, looked_s: float) -> None:
        """Fail the writes that have had their time with an unreachable peer."""
        expire = self.can.expire or (lambda handle, reason: self.transport.abort(handle))
        self._is_looking, now_s = False, clock.now_s()
        wall_s = clock.wall_s()  # transports report their signs of life in real time
        if self._pending:
            self._look_later()
        heard_s: dict[silences.Instance, float] = {}
        instances = {
            peer: next(iter(writes.values())).instance for peer, writes in self._of_peer.items()
        }
        for peer, instance in instances.items():
            heard_s[instance] = max(
                heard_s.get(instance, 0.0), min(wall_s, self.can.heard_s(peer) or 0.0)
            )
        unreachable = self._silences.look(heard_s, now_s - looked_s)
        for peer, instance in instances.items():
            for handle, write in self._of_peer[peer].items() if instance in unreachable else ():
                if now_s > write.posted_s + silences.GRACE_S:
                    cause = f"{write.destination.node} {silences.SILENT} for {silences.LIMIT_S:g} s"
                    expire(handle, f"{cause}; check that its host accepts packets on all its ports")

    def _refused(self, writer: Writer, own: Incarnation, serial: int) -> None:
        """Nothing was sent, so nothing is in flight: failed and settled are one moment."""
        self.failed += 1
        writer.write_ended(own, "failed")
        self._settle(serial, False)
        writer.write_ended(own, "settled")

    def _ranges(
        self,
        own: Incarnation,
        destination: Destination,
        pages: Pages,
        targets: Pages,
        row: int | None,
        sent: int,
        aux: AuxRow | Offer | None,
    ) -> tuple[Any, Any]:
        reach: Reach = destination.memory
        known = self._copier(reach.layout)
        plan: Any = known.copies if self.can.plans == "listed" else known.plan
        if self.can.plans == "grids":
            plan = partial(plan, may_list=False)
        peer = self.transport.connect(reach.descriptor, destination.node, reach.epoch)
        if row is None or destination.row is None:
            return peer, plan(pages, targets)
        (room, attempt, _), data = destination.incarnation, aux or _EMPTY_ROW
        trailer = data.trailer(bool(known.target.stamped)) if isinstance(data, Offer) else b""
        if isinstance(data, Offer):
            data = data.fitted(known.row_bytes - len(trailer))
        tokens = data.first_token, data.prompt_tokens, data.cached_tokens
        whole = AuxRow(room, attempt, *tokens, sent, self.rank.unique_index, data.payload)
        self.pool.put_row(row, pack(whole, known.row_bytes - len(trailer)) + trailer)
        return peer, plan(pages, targets, (row, destination.row))

    # -- outcomes

    def wake(self) -> None:
        """Make the loop poll the writes soon. Any thread."""
        if not self._is_polling:
            self._is_polling = True
            self.host.loop.post(self._poll)

    def _poll(self) -> None:
        self._is_polling = False
        changed = (
            [*self._pending, *self._unsettled] if self.can.changed is None else self.can.changed()
        )
        again, self._poll_again = self._poll_again, []
        for handle in dict.fromkeys([*again, *changed]):
            if (write := self._pending.get(handle) or self._unsettled.get(handle)) is None:
                continue
            try:
                self._poll_one(handle, write)
            except Exception as error:  # the other writes must still be polled
                self._poll_again.append(handle)
                self.host.loop.note(error)
                self.host.loop.soon(self.rank.abort, write.own.pair, "internal_error")
        if self._poll_again and not self._is_retrying:  # such a write may never change again
            self._is_retrying = True
            self.host.loop.after(POLL_RETRY_S, self._retry_polls)

    def _retry_polls(self) -> None:
        self._is_retrying = False
        self.wake()

    def _poll_one(self, handle: int, write: _Write) -> None:
        if handle in self._pending and (progress := self.transport.poll(handle)).state != "pending":
            self._ended(handle, write, progress)
        if handle not in self._unsettled:
            return
        if self.transport.poll(handle).drained:
            self._drained(handle, write)
        elif self.can.agents is not None and self.can.agents.is_dropped(handle):
            self._drained(handle, write, "dropped")

    def _ended(self, handle: int, write: _Write, progress: Progress) -> None:
        """A write is no longer pending."""
        if self._pending.pop(handle, None) is None:
            return  # already reported
        _remove(self._of_room, write.own.pair, handle)
        if self._of_peer:
            _remove(self._of_peer, write.peer, handle)
        if progress.state == "done":
            self._completed(handle, write)
        else:
            self._failed(handle, write, progress.reason, progress.drained)

    def _completed(self, handle: int, write: _Write) -> None:
        host, destination = self.host, write.destination
        self._given_up.discard(handle)
        self.transport.forget(handle)
        self._count(write, -1)
        self.bytes_done += write.nbytes
        self._silences.forget(write.instance)
        self.outages.worked(engine_of(destination.node))
        if host.wants(WriteLanded):
            host.emit(
                WriteLanded(
                    host.now,
                    destination.node,
                    write.serial,
                    destination.incarnation,
                    (*write.pages,),
                )
            )
        self._settle(write.serial, True)
        write.writer.write_ended(write.own, "completed")
        if self._departed:
            self._disconnect_if_idle(write.instance)

    def _failed(self, handle: int, write: _Write, reason: str | None, drained: bool) -> None:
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
        self._unsettled[handle] = self._failed_to.setdefault(write.instance, {})[handle] = write
        if handle not in self._given_up and reason != REVOKED:
            self.outages.failed(
                engine_of(write.destination.node), silences.SILENT in (reason or "")
            )
        if reason is not None:
            self.host.explain(write.own, reason)
        write.writer.write_ended(write.own, "failed")
        if drained:
            self._drained(handle, write)

    def _drained(self, handle: int, write: _Write, outcome: WriteOutcome = "settled") -> None:
        if self._unsettled.pop(handle, None) is None:
            return  # the rank has had it settled meanwhile
        _remove(self._failed_to, write.instance, handle)
        self._count(write, -1)
        self._given_up.discard(handle)
        self.transport.forget(handle)
        self._settle(write.serial, False)
        write.writer.write_ended(write.own, outcome)
        if self._departed:
            self._disconnect_if_idle(write.instance)

    def _settle(self, serial: int, ok: bool) -> None:
        if self.host.wants(WriteSettled):
            self.host.emit(WriteSettled(self.host.now, self.host.node, serial, ok))


def _remove(index: dict[Any, dict[int, _Write]], key: object, handle: int) -> None:
    if index.get(key, {}).pop(handle, None) is not None and not index[key]:
        del index[key]


def _groups_in(layout: bytes) -> tuple[Group, ...]:
    """The groups of a peer's layout. One that cannot be read has none; ``problem`` reports it."""
    try:
        return Layout.from_bytes(layout).rank_groups
    except BadInput:
        return ()
