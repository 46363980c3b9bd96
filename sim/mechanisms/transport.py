"""A transport that copies what the source pages really hold, in components, with a thread and a cache of peers."""

from __future__ import annotations

from collections.abc import Callable
from itertools import pairwise

from kvpoll.sim.mechanisms.stage import Stage
from kvpoll.sim.schedulers.memory import KVMemory
from kvpoll.sim.schedulers.worker import Worker
from kvpoll.sim.transport import Transport, Write
from kvpoll.spec.trace import LoopStopped, Pair, WriteLanded, WritePosted, WriteSettled
from kvpoll.spec.vocabulary import Incarnation
from kvpoll.statemachine.ranks.host import Destination, Host, Writer

Copied = tuple[tuple[Pair, int], ...]
"""For each page that a transfer has read: the request, and the page of its prompt."""


class SourceMemory(KVMemory):
    """Prefill's memory. origin: for each page, the request and the page of its prompt that was last computed there."""

    def __init__(self, host: Host, node: str, size: int) -> None:
        super().__init__(host, node, size)
        self.origin: dict[int, tuple[Pair, int]] = {}

    def reserve(self, incarnation: Incarnation, count: int) -> tuple[int, ...] | None:
        """Allocate more pages for a request, which keeps those that it has."""
        before, pages = self.held.get(incarnation.pair, ()), super().reserve(incarnation, count)
        if pages is not None:
            self.held[incarnation.pair] = before + pages
        return pages

    def computed(self, incarnation: Incarnation, source: str, chunk: int, first: int, pages: tuple[int, ...]) -> None:
        self.origin.update((page, (incarnation.pair, part)) for part, page in enumerate(pages, first))

    def copy(self, pages: tuple[int, ...], own: Pair, theirs: Pair) -> Copied:
        """What a transfer reads from these pages now. own, theirs: its request, as each side numbers it."""
        found = [self.origin.get(page, ((0, 0), 0)) for page in pages]
        return tuple([(theirs if pair == own else pair, part) for pair, part in found])


def paste(memory: KVMemory, source: str, chunk: int, pages: tuple[int, ...], copied: Copied) -> None:
    """Place what a transfer has read in its destination pages."""
    for page, (pair, part) in zip(pages, copied, strict=False):
        memory.place(source, pair, chunk, part, (page,))


class Joined:
    """Reports several writes to their writer as one: failed at the first failure, and over when all are."""

    def __init__(self, writer: Writer, count: int) -> None:
        self.writer = writer
        self.running = count
        self.has_failed = self.is_dropped = False

    def part_ended(self, incarnation: Incarnation, outcome: str) -> None:
        if outcome != "failed":
            self.running -= 1
            self.is_dropped |= outcome == "dropped"
            if not self.running:
                ended = "dropped" if self.is_dropped else "settled"
                self.writer.write_ended(incarnation, ended if self.has_failed else "completed")
        elif not self.has_failed:
            self.has_failed = True
            self.writer.write_ended(incarnation, outcome)


class Component:
    """The writer of one cache group. is_checked: its failure fails the transfer."""

    def __init__(self, joined: Joined, is_checked: bool) -> None:
        self.node, self.epoch, self.unique_index = joined.writer.node, joined.writer.epoch, joined.writer.unique_index
        self._joined, self._is_checked = joined, is_checked

    def write_ended(self, incarnation: Incarnation, outcome: str) -> None:
        if self._is_checked or outcome != "failed":
            self._joined.part_ended(incarnation, outcome)


class DetailedTransport(Transport):
    """The transport of a run with mechanisms."""

    def __init__(self, stage: Stage, worker: Callable[[str], Worker | None]) -> None:
        super().__init__(stage.world, worker)
        self.stage = stage
        self._sources: dict[int, tuple[int, ...]] = {}
        self._agents: dict[tuple[str, int, str], int] = {}
        self._dead_threads: set[tuple[str, int]] = set()

    def post(self, source: Writer, own: Incarnation, destination: Destination, chunk: int, first: int,
             source_pages: tuple[int, ...], last: bool) -> None:  # fmt: skip
        """Post one write for each cache group, each of which has its own share of the pages."""
        if not self._can_start(source, own, destination):
            return
        groups = max(1, min(self.stage.model.cache_groups, len(source_pages)))
        if groups > 1:
            self.world.mark(source.node, "write_in_components")
        joined, edges = Joined(source, groups), [len(source_pages) * each // groups for each in range(groups + 1)]
        for begin, end in pairwise(edges):
            writer = Component(joined, begin == 0 or self.stage.chooses("group_failures", "any"))
            pages = self._sources[self._serial + 1] = source_pages[begin:end]
            super().post(writer, own, destination, chunk, first + begin, pages, last and end == edges[-1])

    def _can_start(self, source: Writer, own: Incarnation, destination: Destination) -> bool:
        world, stage, thread = self.world, self.stage, (source.node, source.epoch)
        if thread in self._dead_threads:
            return False
        known_epoch = self._agents.setdefault((*thread, destination.node), destination.epoch)
        if known_epoch != destination.epoch and stage.chooses("agent_cache", "by_address"):
            world.mark(source.node, "stale_agent")
        elif not stage.strikes("write_error", source.node):
            return True
        elif stage.chooses("transfer_worker", "dies"):
            self._dead_threads.add(thread)
            world.emit(LoopStopped(world.now, source.node, "transfer", f"an exception for room {own.room}"))
            return False
        for outcome in ("failed", "settled"):
            world.after(0.0, source.write_ended, own, outcome)
        return False

    def _place(self, write: Write, pages: tuple[int, ...]) -> None:
        """What lands is what the source pages hold now, which may be another request's KV, or none."""
        super()._place(write, pages)
        source, target = self._worker(write.source.node), self._worker(write.destination.node)
        if source is None or target is None or self.is_writer_gone(write):
            return
        assert isinstance(source.kv, SourceMemory)
        copied = source.kv.copy(self._sources[write.serial], write.own.pair, write.destination.incarnation.pair)
        paste(target.kv, source.node, write.chunk, pages, copied)

    def orphan(self, engine: str) -> None:
        """A read belongs to the reader, so the replaced process cannot resume it: it ends with the connection."""
        super().orphan(engine)
        while self.orphans and self.stage.chooses("transfer", "pull"):
            self._settle(self.orphans.popitem()[1], False)

    def _settle(self, write: Write, ok: bool) -> None:
        self._sources.pop(write.serial, None)
        super()._settle(write, ok)

    def write_locally(self, node: str, own: Incarnation, page: int, duration_s: float) -> None:
        """Trace a write of a rank's own device to one of its pages, so that S1 counts it among the writers."""
        world = self.world
        self._serial += 1
        world.emit(WritePosted(world.now, node, self._serial, own, node, 0, False, (), (page,), None))
        world.after(duration_s, self._land_locally, node, own, page, self._serial)

    def _land_locally(self, node: str, own: Incarnation, page: int, serial: int) -> None:
        world, worker = self.world, self._worker(node)
        if worker is not None and worker.rank.epoch == own.epoch:
            world.emit(WriteLanded(world.now, node, serial, own, (page,)))
            world.emit(WriteSettled(world.now, node, serial, True))
