"""Simulates one-sided KV writes over shared links.

Each rank has one network card of ``link_bytes_per_s``. A write occupies the writer's and the
target's card from the moment both are free, so writes queue behind each other as they do on real
links. A write is posted, later lands, and then settles; with a fault it lands in part, fails, or
lands late, when its pages may belong to another request. A failed write may still move bytes, so it
settles only later. Over a transport that cannot confirm it (``Topology.settles_writes``), one that
was cut off settles only when its target has fenced it. Where the writer can destroy its own agent
(``Topology.drops_writes``), such a write is dropped if it has not settled by then: it reads no
more, and may still land. A fence also ends the writes that are merely late.

Where decode reads (``Destination.is_read``), a write stands for an offer and its read. Decode's
``ReadRunner`` takes and answers it. A read that lands after prefill has settled its offer, or has
died, brings bytes of no request.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple, Protocol

from kvpoll.sim.inputs.faults import Fault
from kvpoll.sim.schedulers.reader import Answer, Read, ReadRunner, offer_name
from kvpoll.sim.schedulers.simulated import GENERATION_S, generation_key, is_fenced, is_refused
from kvpoll.sim.schedulers.worker import Worker, prompt_digest
from kvpoll.sim.simulator.world import World
from kvpoll.spec.trace import Pair, WriteLanded, WritePosted, WriteSettled, covers, engine_of
from kvpoll.spec.vocabulary import Incarnation, WriteOutcome
from kvpoll.statemachine.decode.reads import frees_source
from kvpoll.statemachine.ranks.host import PeerInstance, Writer
from kvpoll.statemachine.ranks.messages import Destination, Status


class Write(NamedTuple):
    """Records one posted write from a prefill rank to a decode rank.

    serial: its number among all writes of the run.
    own: the incarnation on the writer.
    first: the index of its first page in the prompt.
    pages: the pages that it fills on decode.
    last: whether it ends the prompt, and so fills the aux row.
    source_epoch: the writer's process instance.
    request: the router's id of the prompt, if the run follows prompts.
    """

    serial: int
    source: Writer
    own: Incarnation
    destination: Destination
    chunk: int
    first: int
    pages: tuple[int, ...]
    last: bool
    source_epoch: int
    request: Pair | None = None

    @property
    def read(self) -> Read:
        """Return decode's handle for this write, if it is an offer."""
        return Read(
            room=self.destination.incarnation,
            generation=self.destination.generation,
            name=self.serial,
        )


class WriteFault(Protocol):
    """Hits ``share`` of the writes of ``target`` while its fault is active."""

    fault: Fault
    target: str
    share: float

    def strike(self, transport: Transport, write: Write, duration_s: float) -> None:
        """Decide how a simulated write ends that would otherwise take ``duration_s``."""


class _Offer:
    """Delivers an offer in flight. The step of its arrival is named after ``node`` in an order."""

    def __init__(self, write: Write, deliver: Callable[[Write], None]) -> None:
        self.node = offer_name(write.source.node, write.chunk, write.destination)
        self._write = write
        self._deliver = deliver

    def arrives(self) -> None:
        self._deliver(self._write)


class Transport:
    """Moves bytes in virtual time and applies the write faults.

    orphans: the unsettled writes of an engine that was replaced while paused.
    slow, faults: the active faults, as in ``fault_targets.FaultTransport``.
    refused: the rooms and generations for which a decode rank accepts no more bytes.
    """

    def __init__(self, world: World, worker: Callable[[str], Worker | None]) -> None:
        self.world = world
        self.orphans: dict[int, Write] = {}
        self._worker = worker
        self._unsettled: dict[int, Write] = {}
        self._failed: dict[int, Write] = {}
        self._undelivered_offers: set[int] = set()
        self.slow: list[tuple[str, float]] = []
        self.faults: list[WriteFault] = []
        self.refused: set[tuple[str, Incarnation]] = set()
        self._busy_until_s: dict[str, float] = {}
        self._in_flight: dict[int, tuple[Write, float]] = {}
        # Each write that a fault has hit, the time at which it would have ended, and the fault.
        self._struck: dict[int, tuple[Write, float, WriteFault]] = {}
        self._serial = 0
        self._rng = world.random("writes")
        topology = world.topology
        self._page_bytes = topology.page_tokens * topology.kv_bytes_per_token
        widest_tp = max(topology.prefill.sizes.tp, topology.decode.sizes.tp)
        self._shards = topology.prefill.sizes.pp * widest_tp

    def post(
        self,
        source: Writer,
        own: Incarnation,
        destination: Destination,
        chunk: int,
        first: int,
        source_pages: tuple[int, ...],
        last: bool,
    ) -> None:
        """Post a write of ``len(source_pages)`` pages."""
        world = self.world
        self._serial += 1
        target = destination.node
        pages = tuple(destination.pages[first : first + len(source_pages)])
        row = destination.row if last else None
        serial = self._serial
        if world.observers[WritePosted]:
            world.emit(
                WritePosted(
                    t=world.now,
                    node=source.node,
                    write=serial,
                    incarnation=destination.incarnation,
                    target=target,
                    chunk=chunk,
                    last=last,
                    source_pages=source_pages,
                    target_pages=pages,
                    row=row,
                )
            )
        worker = self._worker(source.node)
        request = None if worker is None else worker.request_of(own)
        if destination.spans and worker is not None:
            first = worker.kv.part_of(own, source_pages, first)
        # This runs for every chunk, and tuple.__new__ skips the NamedTuple's slow constructor.
        write = tuple.__new__(
            Write,
            (serial, source, own, destination, chunk, first, pages, last, source.epoch, request),
        )
        self._unsettled[serial] = write
        if destination.is_read:
            self._undelivered_offers.add(serial)
            world.after(world.topology.latency_s, _Offer(write, self._deliver_offer).arrives)
        fault = self._draw_fault(source.node)
        if fault is None:
            self._begin(write)
        else:
            self._strike(write, fault)

    def _strike(self, write: Write, fault: WriteFault) -> None:
        """Let a fault decide how a write ends, given the current speed of the links."""
        end_s = self._reserve_links(write)
        self._struck[write.serial] = write, end_s, fault
        fault.strike(self, write, end_s - self.world.now)

    def end_struck(self, write: Write, delay_s: float, end: Callable[[Write], None]) -> None:
        """Call a fault's ``end`` for a write after a delay, unless it is rescheduled by then."""
        self.world.expect_effect(delay_s)  # The write holds pages, however late it ends.
        self.world.after(delay_s, self._end_struck, self._struck[write.serial], end)

    def _end_struck(
        self, struck: tuple[Write, float, WriteFault], end: Callable[[Write], None]
    ) -> None:
        write, _, _ = struck
        if self._struck.get(write.serial) is struck:
            del self._struck[write.serial]
            end(write)

    def _begin(self, write: Write) -> None:
        """Schedule the end of a write, at the current speed of the links."""
        end_s = self._reserve_links(write)
        self._in_flight[write.serial] = write, end_s
        self.world.after(end_s - self.world.now, self.finish, write, end_s)

    def _reserve_links(self, write: Write) -> float:
        """Reserve both network cards for a write, and return the time at which it ends."""
        source = write.source.node
        target = write.destination.node
        busy = self._busy_until_s
        start_s = max(self.world.now, busy.get(source, 0.0), busy.get(target, 0.0))
        end_s = start_s + self._duration_s(source, target, len(write.pages))
        busy[source] = end_s
        busy[target] = end_s
        return end_s

    def hurry(self) -> None:
        """Reschedule all writes in flight, after a slow link has recovered."""
        self._busy_until_s.clear()
        for write, _ in list(self._in_flight.values()):
            self._begin(write)
        for write, end_s, fault in list(self._struck.values()):
            if end_s > self.world.now:
                self._strike(write, fault)

    def _duration_s(self, source: str, target: str, pages: int) -> float:
        topology = self.world.topology
        size = max(1, pages) * self._page_bytes / self._shards
        factor = 1.0
        for prefix, slowdown in self.slow:
            if covers(prefix, source) or covers(prefix, target):
                self.world.network.on_hit("slow_link", prefix)
                factor *= slowdown
        return topology.latency_s + factor * size / topology.link_bytes_per_s

    def _draw_fault(self, node: str) -> WriteFault | None:
        for fault in self.faults:
            if covers(fault.target, node) and self._rng.random() < fault.share:
                return fault
        return None

    def finish(self, write: Write, end_s: float | None = None) -> None:
        """End a write: place its pages and notify the writer, or fail it if its target is
        unreachable.

        end_s: the end for which this call was scheduled. The call is ignored if the write was
        rescheduled since.
        """
        network = self.world.network
        _, scheduled_s = self._in_flight.get(write.serial, (write, None))
        if end_s is not None and scheduled_s != end_s:
            return
        if network.paused and network.defer_if_paused(
            (write.source.node,), self.finish, write, end_s
        ):
            return
        self._in_flight.pop(write.serial, None)
        if write.destination.is_read:
            self._answer(write, self._land_read(write, write.pages) or "failed")
            return
        if self.is_writer_gone(write):
            return
        if self._is_cut(write):
            self.fail(write, settle_s=1.0, is_confirmed=False)
            return
        self._place(write, write.pages)
        self._settle(write, ok=True)
        write.source.write_ended(write.own, "completed")

    def _is_late_read(self, write: Write) -> bool:
        """Return whether prefill no longer holds the source pages for this read."""
        return write.serial not in self._unsettled

    def _reader(self, write: Write) -> ReadRunner | None:
        """Return the ``ReadRunner`` that takes an offer, or None if it is unreachable."""
        return None if self._is_cut(write) else self.world.reader_of(write.destination.node)

    def _deliver_offer(self, write: Write) -> None:
        if write.serial not in self._undelivered_offers:
            return
        reader = self._reader(write)
        if reader is not None:
            self._undelivered_offers.remove(write.serial)
            self._answer(write, reader.offered(write.read))

    def _land_read(self, write: Write, pages: tuple[int, ...]) -> Answer:
        """Place pages of a read, if decode runs it."""
        self._deliver_offer(write)
        world = self.world
        reader = self._reader(write)
        target = self._worker(write.destination.node)
        if reader is None or target is None:
            return ""
        if write.read not in reader.running or write.serial in self.orphans:
            return ""
        if self._is_late_read(write):
            world.mark(target.node, "late_read")
            world.emit(
                WriteLanded(
                    t=world.now,
                    node=target.node,
                    write=write.serial,
                    incarnation=write.destination.incarnation,
                    pages=pages,
                )
            )
            target.read_late(write.destination, write.source.node, pages, write.last)
        else:
            self._place(write, pages)
        return reader.landed(write.read) if pages == write.pages else ""

    def _answer(self, write: Write, answer: Answer) -> None:
        """Deliver decode's answer, if prefill still waits for it."""
        if not answer or self._is_late_read(write) or self.is_writer_gone(write):
            return
        if answer == "failed":
            self._report_failure(write, 0.0, is_confirmed=False)
        else:
            self._settle(write, ok=True)
            write.source.write_ended(write.own, "completed")

    def withdraw_offers(self, node: str, own: Incarnation) -> None:
        """Fail the offers of a room on prefill. Their reads go on."""
        for write in list(self._unsettled.values()):
            if write.own == own and write.destination.is_read and write.source.node == node:
                self._answer(write, "failed")

    def _is_cut(self, write: Write) -> bool:
        """Return whether a write's target has died, refuses it, or is behind a partition."""
        world = self.world
        target = write.destination
        engine = engine_of(target.node)
        if not world.alive[engine] or world.epochs[engine] != target.epoch:
            return True
        may_be_refused = self.refused and not target.is_read
        if may_be_refused and is_refused(target, self.refused) and not self._is_reopened(target):
            return True
        world.network.note_blocked(write.source.node, target.node)
        return world.network.is_severed(write.source.node, target.node)

    def _is_reopened(self, destination: Destination) -> bool:
        """Return whether a later request with the same attempt number has published its pages.

        That lifts a refusal, as it does in the ``tcp`` transport.
        """
        worker = self._worker(destination.node)
        if worker is None:
            return False
        entry = worker.rank.entries.get(destination.incarnation.pair)
        is_waiting = entry is not None and worker.rank.poll(entry) == "WaitingForInput"
        return is_waiting and not is_fenced(destination, self.refused)

    def is_writer_gone(self, write: Write) -> bool:
        """Return whether the writer has died, so that nothing more is read, placed or reported."""
        engine = engine_of(write.source.node)
        return not self.world.alive[engine] or self.world.epochs[engine] != write.source_epoch

    def land(self, write: Write, count: int) -> None:
        """Place the first ``count`` pages of a write, regardless of their current owner.

        A full last write fills the aux row.
        """
        if write.destination.is_read:
            self._answer(write, self._land_read(write, write.pages[:count]))
        elif not self._is_cut(write) and not self.is_writer_gone(write):
            self._place(write, write.pages[:count])

    def _place(self, write: Write, pages: tuple[int, ...]) -> None:
        world = self.world
        target = self._worker(write.destination.node)
        assert target is not None
        pair = target.tag_for(write.destination.incarnation, write.request)
        source = write.source.node
        target.kv.place(source, pair, write.chunk, write.first, pages)
        if write.last and len(pages) == len(write.pages):
            target.kv.place_row(write.destination.row, pair, source)
        if world.observers[WriteLanded]:
            world.emit(
                WriteLanded(
                    t=world.now,
                    node=target.node,
                    write=write.serial,
                    incarnation=write.destination.incarnation,
                    pages=pages,
                )
            )

    def fail(self, write: Write, settle_s: float, is_confirmed: bool = True) -> None:
        """Report a write as failed.

        It settles later; if its end is not confirmed, only where the transport can.
        """
        if write.destination.is_read:
            reader = self._reader(write)
            answer = reader.failed(write.read) if reader else ""
            self._answer(write, answer or "failed")
        elif not self.is_writer_gone(write):
            self._report_failure(write, settle_s, is_confirmed)

    def _report_failure(self, write: Write, settle_s: float, is_confirmed: bool) -> None:
        self._failed[write.serial] = write
        write.source.write_ended(write.own, "failed")
        if frees_source(write.destination.is_read, may_move=True):
            self.settle_failed(write)
        if write.serial not in self._failed:
            return
        if is_confirmed or self.world.topology.settles_writes:
            self.world.after(settle_s, self.settle_failed, write)
            return
        if self.world.topology.drops_writes:
            number = self.world.profile.number
            delay_s = number("drain_timeout_s") + 2 * number("heartbeat_interval_s")
            self.world.after(delay_s + 2 * GENERATION_S, self.drop, write)
        if self.world.topology.fences_writes:
            self.await_fence(write)

    def drop(self, write: Write) -> None:
        """Report a failed write as dropped, because the writer has destroyed its agent."""
        self.settle_failed(write, "dropped")

    def refuse(self, node: str, own: Incarnation) -> None:
        """Let no more bytes land for a room of a decode rank, or for a ``generation_key``."""
        world = self.world
        self.refused.add((node, own))
        # An order names the end of each write itself.
        if own.room or not world.RUNS_FREELY:
            return
        for write in self._unsettled.values():
            target = write.destination
            is_meant = generation_key(target.node, target.epoch, target.generation) == (node, own)
            if is_meant and not target.is_read and write.serial not in self._failed:
                world.after(world.profile.number("heartbeat_interval_s"), self._end_fenced, write)

    def _end_fenced(self, write: Write) -> None:
        """Fail a write that was still running, once a heartbeat reports its generation closed."""
        if write.serial not in self._unsettled or write.serial in self._failed:
            return
        world = self.world
        if world.is_silent(write.source.node, write.destination.node):
            world.after(world.profile.number("heartbeat_interval_s"), self._end_fenced, write)
        elif self._is_cut(write):
            self._struck.pop(write.serial, None)
            self._in_flight.pop(write.serial, None)
            self.fail(write, settle_s=0.0, is_confirmed=False)

    def await_fence(self, write: Write) -> None:
        """Settle an unconfirmed write once a heartbeat reports its generation as closed."""
        world = self.world
        target = write.destination
        engine = engine_of(target.node)
        is_target_gone = not world.alive[engine] or world.epochs[engine] != target.epoch
        if write.serial not in self._failed or self.is_writer_gone(write) or is_target_gone:
            return
        if is_fenced(target, self.refused) and not world.is_silent(write.source.node, target.node):
            self.settle_failed(write)
        else:
            world.after(world.profile.number("heartbeat_interval_s"), self.await_fence, write)

    def settle_writes(self, node: str, peer: PeerInstance) -> None:
        """Report a rank's failed writes to a peer as settled, even if that is unconfirmed."""
        for write in list(self._failed.values()):
            is_to_peer = (
                write.destination.node == peer.name and write.destination.epoch == peer.epoch
            )
            if write.source.node == node and is_to_peer:
                self.settle_failed(write)

    def settle_failed(self, write: Write, outcome: WriteOutcome = "settled") -> None:
        failed = self._failed.pop(write.serial, None)
        if failed is not None and not self.is_writer_gone(write):
            self._settle(write, ok=False)
            write.source.write_ended(write.own, outcome)

    def _settle(self, write: Write, ok: bool) -> None:
        self._unsettled.pop(write.serial, None)
        world = self.world
        if world.observers[WriteSettled]:
            world.emit(WriteSettled(t=world.now, node=write.source.node, write=write.serial, ok=ok))

    def orphan(self, engine: str) -> None:
        """Suspend the writes of an engine that is being replaced, until ``resume``."""
        self.orphans |= {
            number: write
            for number, write in self._unsettled.items()
            if covers(engine, write.source.node)
        }

    def resume(self, write: Write) -> None:
        """Finish a write of a replaced process: the bytes land unless they are refused, and it
        reports Success.
        """
        del self.orphans[write.serial]
        if write.destination.is_read:
            self._unsettled[write.serial] = write  # The replaced process still holds the pages.
            lands = self._land_read(write, write.pages) == "completed"
        elif self._is_cut(write):
            lands = False
        else:
            lands = True
            self._place(write, write.pages)
        self._settle(write, lands)
        # Only a prompt of one chunk succeeds. Of a longer one, another chunk may have been lost.
        if lands and write.last and not write.first:
            status = Status(
                addressed=write.destination.incarnation,
                bit=write.source.unique_index,
                node=write.source.node,
                outcome="Success",
                receipt=write.destination.receipt(prompt_digest(write.request)),
            )
            self.world.send(write.source.node, write.destination.node, status)

    def forget(self, engine: str) -> None:
        """Drop the writes of an engine that has died, and free its network cards."""
        for node in [node for node in self._busy_until_s if engine_of(node) == engine]:
            del self._busy_until_s[node]
        self._unsettled = {
            serial: write
            for serial, write in self._unsettled.items()
            if not covers(engine, write.source.node)
        }
