"""The KV memory of a simulated engine on one rank: its page allocator, and what each page holds."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import repeat
from typing import NamedTuple

from kvpoll.sim.schedulers.cache_groups import RankCache
from kvpoll.spec.trace import Contents, PageTag, Pair, Released, Reserved
from kvpoll.spec.vocabulary import Incarnation
from kvpoll.statemachine.decode.finder import PeerRank
from kvpoll.statemachine.ranks.host import Host
from kvpoll.statemachine.ranks.pool import Pool

RowOwner = tuple[Pair | None, str | None]
"""The request for which an aux row was filled, and the prefill rank that filled it."""


class Placed(NamedTuple):
    """The pages that one write has filled, with the tag that describes them."""

    tag: PageTag
    pages: tuple[int, ...]


class KVMemory(Pool):
    """The KV page allocator of one rank, which also tracks what each page holds.

    contents: what each prefill rank last wrote to each page, regardless of its owner. This makes a
        stale or foreign write visible as wrong data.
    fail_next: each entry makes one allocation fail, and is called when it does.
    cache: the further cache groups, if any. ``size``, ``free`` and ``held`` count only the
        attention pages.
    """

    cache: RankCache | None = None

    def __init__(self, host: Host, node: str, size: int, cache: RankCache | None = None) -> None:
        super().__init__(host, node, "kv", size)
        if cache is not None:
            self.cache = cache
        self.contents: dict[str, dict[int, Placed]] = {}
        self.rows: dict[int, RowOwner] = {}
        self.fail_next: list[Callable[[], None]] = []

    def reserve(self, incarnation: Incarnation, count: int) -> tuple[int, ...] | None:
        if self.fail_next:
            self.fail_next.pop(0)()
            return None
        pages = super().reserve(incarnation, count)
        if pages and self.cache is not None:
            self.host.emit(
                Reserved(self.host.now, self.node, "kv", incarnation, self.spread(pages)[count:])
            )
        return pages

    def release(self, incarnation: Incarnation) -> None:
        if self.cache is None:
            super().release(incarnation)
            return
        pages = self.held.pop(incarnation.pair, ())
        self.free.extend(pages)
        free = self.size * len(self.cache.groups) - sum(
            len(self.spread(each)) for each in self.held.values()
        )
        self.host.emit(
            Released(self.host.now, self.node, "kv", incarnation, self.spread(pages), free)
        )

    def spread(
        self, prompt: tuple[int, ...], first: int = 0, end: int | None = None
    ) -> tuple[int, ...]:
        """The attention pages ``prompt[first:end]``, and the pages of the other groups that belong
        to them.
        """
        return prompt[first:end] if self.cache is None else self.cache.spread(prompt, first, end)

    def part_of(self, incarnation: Incarnation, pages: tuple[int, ...], default: int) -> int:
        """Which of a request's pages, counted through all groups, the first of these source pages
        really holds.
        """
        own = self.spread(self.held.get(incarnation.pair, ()))
        return own.index(pages[0]) if pages and pages[0] in own else default

    def computed(
        self, incarnation: Incarnation, source: str, chunk: int, first: int, pages: tuple[int, ...]
    ) -> None:
        """The forward pass has filled these source pages. No-op: only real memory has bytes to
        write.
        """

    def place(
        self, source: str, pair: Pair, chunk: int, first: int, pages: tuple[int, ...]
    ) -> None:
        """Record a write of a prompt's pages from ``first`` on, regardless of who owns the target
        pages now.
        """
        placed = tuple.__new__(
            Placed, (tuple.__new__(PageTag, (pair, source, first, chunk, len(pages))), pages)
        )
        self.contents.setdefault(source, {}).update(zip(pages, repeat(placed)))

    def place_row(self, row: int | None, pair: Pair, source: str) -> None:
        """The last write of a prefill rank fills the aux row, if that rank was given one."""
        if row is not None:
            self.rows[row] = (pair, source)

    def clear_row(self, row: int) -> None:
        """Erase an aux row."""
        self.rows.pop(row, None)

    def read(self, pages: tuple[int, ...], sources: tuple[str, ...]) -> Contents:
        """What these pages hold from each prefill rank that should have written its share
        of them.
        """
        return {name: tuple(_tags(self.contents.get(name, {}), pages)) for name in sources}

    def read_row(self, row: int, routes: tuple[PeerRank, ...]) -> RowOwner:
        """What an aux row holds. routes: the prefill ranks that may have filled it."""
        return self.rows.get(row, (None, None))


def _tags(contents: dict[int, Placed], pages: tuple[int, ...]) -> Iterator[PageTag | None]:
    """The tags of these pages, in order. Pages that still hold one whole write share one tag."""
    place = 0
    while place < len(pages):
        placed = contents.get(pages[place])
        if placed is None:
            yield None
            place += 1
            continue
        tag, theirs = placed
        length, mine = len(theirs), pages[place : place + len(theirs)]
        if (mine is not theirs and mine != theirs) or [*map(contents.get, theirs)].count(
            placed
        ) < length:
            tag, length = tag._replace(part=tag.part + theirs.index(pages[place]), length=1), 1
        yield tag
        place += length
