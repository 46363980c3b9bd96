"""Copies what the source pages really hold, in components, and through hooks."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from itertools import pairwise
from typing import Any

from kvpoll.sim import hooks
from kvpoll.sim.inputs.message_fields import AUX_ROW
from kvpoll.sim.schedulers.memory import KVMemory
from kvpoll.sim.schedulers.worker import Worker
from kvpoll.sim.simulator.mechanisms.stage import MechanismContext
from kvpoll.sim.simulator.transport import Transport, Write
from kvpoll.spec.trace import LoopStopped, Pair, WriteLanded, WritePosted, WriteSettled, engine_of
from kvpoll.spec.vocabulary import Incarnation, WriteOutcome
from kvpoll.statemachine.ranks.host import Host, Writer
from kvpoll.statemachine.ranks.messages import Destination

Copied = tuple[tuple[Pair, int], ...]
"""Names the request, and the page of its prompt, for each page that a transfer has read."""


class SourceMemory(KVMemory):
    """Tracks what was computed into each page of prefill's memory.

    origin: for each page, the request and the index in its prompt that was last computed there.
    """

    def __init__(self, host: Host, node: str, size: int) -> None:
        super().__init__(host, node, size)
        self.origin: dict[int, tuple[Pair, int]] = {}

    def reserve(self, incarnation: Incarnation, count: int) -> tuple[int, ...] | None:
        """Allocate more pages for a request, which keeps those that it has."""
        before = self.held.get(incarnation.pair, ())
        pages = super().reserve(incarnation, count)
        if pages is not None:
            self.held[incarnation.pair] = before + pages
        return pages

    def computed(
        self, incarnation: Incarnation, source: str, chunk: int, first: int, pages: tuple[int, ...]
    ) -> None:
        self.origin.update(
            (page, (incarnation.pair, part)) for part, page in enumerate(pages, first)
        )

    def copy(self, pages: tuple[int, ...], own: Pair, theirs: Pair) -> Copied:
        """Return what a transfer reads from these pages now.

        ``own`` and ``theirs`` are its request's (room, attempt) on prefill and on decode.
        """
        found = [self.origin.get(page, ((0, 0), 0)) for page in pages]
        return tuple([(theirs if pair == own else pair, part) for pair, part in found])


def paste(
    memory: KVMemory, source: str, chunk: int, pages: tuple[int, ...], copied: Copied
) -> None:
    """Place what a transfer has read in its destination pages."""
    for page, (pair, part) in zip(pages, copied, strict=False):
        memory.place(source, pair, chunk, part, (page,))


class Posted:
    """Joins the components of a posted write into one outcome for its rank.

    The write has failed at the first failure, and is over when all components are. The rank is
    notified of its end once, however often hooks repeat a step.
    """

    def __init__(
        self, writer: Writer, own: Incarnation, destination: Destination, chunk: int
    ) -> None:
        self.writer = writer
        self.own = own
        self.destination = destination
        self.chunk = chunk
        self.running = 1
        self.has_failed = False
        self.is_dropped = False
        self.is_over = False

    def part_ended(self, outcome: WriteOutcome) -> None:
        if outcome not in ("completed", "failed", "settled", "dropped"):
            raise ValueError(f"{outcome!r} is not an outcome of a write")
        if self.is_over:
            return
        if outcome != "failed":
            self.running -= 1
            self.is_dropped |= outcome == "dropped"
            if not self.running:
                self.is_over = True
                ended: WriteOutcome = "dropped" if self.is_dropped else "settled"
                self.writer.write_ended(self.own, ended if self.has_failed else "completed")
        elif not self.has_failed:
            self.has_failed = True
            self.writer.write_ended(self.own, outcome)


class Submission:
    """Reports the end of one submitted component to the hooks, as its ``Writer``."""

    def __init__(
        self, write: hooks.Write, ended: Callable[[hooks.Write, WriteOutcome], None]
    ) -> None:
        writer = write.posted.writer
        self.node = writer.node
        self.epoch = writer.epoch
        self.unique_index = writer.unique_index
        self._write = write
        self._ended = ended

    def write_ended(self, incarnation: Incarnation, outcome: WriteOutcome) -> None:
        self._ended(self._write, outcome)


class DetailedTransport(Transport):
    """Moves the KV in a run with mechanisms. ``transmit`` is the default of the hook ``send``."""

    def __init__(
        self,
        stage: MechanismContext,
        worker: Callable[[str], Worker | None],
        transmit: Callable[[hooks.Message], None],
    ) -> None:
        super().__init__(stage.world, worker)
        self.stage = stage
        self._transmit = transmit
        self._sources: dict[int, tuple[int, ...]] = {}
        self._hooks: dict[tuple[str, int], Any] = {}

    def hooks_of(self, node: str, epoch: int | None = None) -> Any:
        """Return the transport hooks of one process of a rank; by default, of the latest."""
        epoch = self.world.epochs[engine_of(node)] if epoch is None else epoch
        if (node, epoch) not in self._hooks:
            self._hooks[node, epoch] = self.stage.chains.build(
                hooks.TransportHooks,
                node,
                epoch,
                {
                    "send": self._transmit,
                    "receive": lambda message: message.deliver(*message.arguments),
                    "malformed": lambda message: None,
                    "post": self._post,
                    "submit": self._submit,
                    "ended": lambda write, outcome: write.posted.part_ended(outcome),
                    "raised": self._fail_unstarted,
                    "fail": self._fail_unstarted,
                    "stop": partial(self._stop_thread, node, epoch),
                },
            )
        return self._hooks[node, epoch]

    def _hooks_for(self, write: hooks.Write) -> Any:
        return self.hooks_of(write.posted.writer.node, write.posted.writer.epoch)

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
        """Hand a write to its rank's transfer thread."""
        posted = Posted(source, own, destination, chunk)
        self._take(
            hooks.Write(
                pair=own.pair,
                target=destination.node,
                target_epoch=destination.epoch,
                pages=source_pages,
                last=last,
                first=first,
                posted=posted,
            )
        )

    def _take(self, write: hooks.Write) -> None:
        node = write.posted.writer.node
        epoch = write.posted.writer.epoch
        is_stopped = ("transfer", node, epoch) in self.stage.stopped_threads
        if not is_stopped and not self.stage.defer_if_paused("transfer", node, self._resume, write):
            self._hooks_for(write).post(write)

    def _resume(self, write: hooks.Write) -> None:
        writer = write.posted.writer
        is_current = self.world.epochs[engine_of(writer.node)] == writer.epoch
        if is_current and self._worker(writer.node) is not None:
            self._take(write)

    def _post(self, write: hooks.Write) -> None:
        """Submit one component for each cache group, with that group's share of the pages."""
        node = write.posted.writer.node
        steps = self._hooks_for(write)
        if self.stage.fire_fault("write_error", node):
            steps.raised(write)
            return
        groups = max(1, min(self.stage.model.cache_groups, len(write.pages)))
        write.posted.running = groups
        if groups > 1:
            self.world.mark(node, "write_in_components")
        edges = [len(write.pages) * index // groups for index in range(groups + 1)]
        for group, (begin, end) in enumerate(pairwise(edges)):
            last = write.last and end == edges[-1]
            steps.submit(
                replace(
                    write,
                    pages=write.pages[begin:end],
                    last=last,
                    first=write.first + begin,
                    group=group,
                )
            )

    def _submit(self, write: hooks.Write) -> None:
        posted = write.posted
        writer = Submission(replace(write, tries=write.tries + 1), self._hooks_for(write).ended)
        # ``post`` gives the write the next serial.
        self._sources[self._serial + 1] = write.pages
        super().post(
            writer,
            posted.own,
            posted.destination,
            posted.chunk,
            write.first,
            write.pages,
            write.last,
        )

    def _fail_unstarted(self, write: hooks.Write) -> None:
        for outcome in ("failed", "settled"):
            self.world.after(0.0, write.posted.part_ended, outcome)

    def _stop_thread(self, node: str, epoch: int, thread: str, cause: str) -> None:
        if thread not in ("listener", "transfer"):
            raise ValueError(f'the thread must be "listener" or "transfer", got {thread!r}')
        self.stage.stopped_threads.add((thread, node, epoch))
        self.world.emit(LoopStopped(t=self.world.now, node=node, loop=thread, cause=cause))

    def _place(self, write: Write, pages: tuple[int, ...]) -> None:
        """Place what the source pages hold now, which may be another request's KV, or none."""
        super()._place(write, pages)
        source = self._worker(write.source.node)
        target = self._worker(write.destination.node)
        if source is None or target is None or self.is_writer_gone(write):
            return
        if write.serial not in self._sources:
            return  # The write was given up, so these bytes had already left their source pages.
        assert isinstance(source.kv, SourceMemory)
        # The writer's own KV is still wrong if decode has another prompt in that room.
        theirs = target.tag_for(write.destination.incarnation, write.request)
        copied = source.kv.copy(self._sources[write.serial], write.own.pair, theirs)
        paste(target.kv, source.node, write.chunk, pages, copied)
        row = write.destination.row
        if write.last and row is not None and len(pages) == len(write.pages):
            target.kv.rows[row] = self.stage.altered(source.node, AUX_ROW, target.kv.rows[row])

    def orphan(self, engine: str) -> None:
        """Suspend a replaced engine's writes, but end the reads of the pull protocol.

        A read belongs to the reader, so the replaced process cannot resume it.
        """
        super().orphan(engine)
        while self.orphans and self.stage.chooses("transfer", "pull"):
            _, read = self.orphans.popitem()
            self._settle(read, ok=False)

    def _settle(self, write: Write, ok: bool) -> None:
        self._sources.pop(write.serial, None)
        super()._settle(write, ok)

    def write_locally(self, node: str, own: Incarnation, page: int, duration_s: float) -> None:
        """Trace a device's write to its own rank's page, for the page lifetime check (S1)."""
        world = self.world
        self._serial += 1
        world.emit(
            WritePosted(
                t=world.now,
                node=node,
                write=self._serial,
                incarnation=own,
                target=node,
                chunk=0,
                last=False,
                source_pages=(),
                target_pages=(page,),
                row=None,
            )
        )
        world.after(duration_s, self._land_locally, node, own, page, self._serial)

    def _land_locally(self, node: str, own: Incarnation, page: int, serial: int) -> None:
        world = self.world
        worker = self._worker(node)
        if worker is not None and worker.rank.epoch == own.epoch:
            world.emit(
                WriteLanded(t=world.now, node=node, write=serial, incarnation=own, pages=(page,))
            )
            world.emit(WriteSettled(t=world.now, node=node, write=serial, ok=True))
