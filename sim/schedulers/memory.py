"""Simulates one rank's KV memory: its page allocator, and what each page holds."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from itertools import repeat
from typing import Final, NamedTuple, cast

from kvpoll.sim.schedulers.cache_groups import RankCache
from kvpoll.spec.trace import Contents, PageTag, Pair, Released, Reserved
from kvpoll.spec.vocabulary import Incarnation
from kvpoll.statemachine.decode.finder import PeerRank
from kvpoll.statemachine.ranks.host import Host
from kvpoll.statemachine.ranks.pool import Pool

RowOwner = tuple[Pair | None, str | None]
"""Names the request for which an aux row was filled, and the prefill rank that filled it."""

LISTED_PAGES_MAX: Final = 1 << 16
"""A larger pool does not list its unused pages: with pages of one token, it has millions."""


class SparseFreeList:
    """Behaves as ``list(range(size))`` from whose end pages are taken, and to which they return.

    unused: the pages below this number have never been taken.
    returned: the other free pages.
    """

    def __init__(self, size: int) -> None:
        self.unused = size
        self.returned: list[int] = []

    def __len__(self) -> int:
        return self.unused + len(self.returned)

    def __getitem__(self, tail: slice) -> list[int]:
        return [*range(tail.start, self.unused), *self.returned[max(0, tail.start - self.unused) :]]

    def __delitem__(self, tail: slice) -> None:
        del self.returned[max(0, tail.start - self.unused) :]
        self.unused = min(self.unused, tail.start)

    def extend(self, pages: Iterable[int]) -> None:
        """Put pages back."""
        self.returned.extend(pages)

    def sort(self) -> None:
        """Put the pages in order."""
        self.returned.sort()


class Placed(NamedTuple):
    """Lists the pages that one write has filled, with the tag that describes them."""

    tag: PageTag
    pages: tuple[int, ...]


class KVMemory(Pool):
    """Allocates the KV pages of one rank, and tracks what each page holds.

    contents: what each prefill rank last wrote to each page, regardless of its owner. This makes a
        stale or foreign write visible as wrong data.
    fail_next: each entry makes one allocation fail, and is called when it does.
    cache: the further cache groups, if any. ``size``, ``free`` and ``held`` count only the
        attention pages.
    """

    cache: RankCache | None = None

    def __init__(self, host: Host, node: str, size: int, cache: RankCache | None = None) -> None:
        is_listed = size <= LISTED_PAGES_MAX
        super().__init__(host, node, "kv", size if is_listed else 0)
        if not is_listed:
            self.size = size
            self.free = cast(list[int], SparseFreeList(size))
        if cache is not None:
            self.cache = cache
        self.contents: dict[str, dict[int, Placed]] = {}
        self.rows: dict[int, RowOwner] = {}
        self.fail_next: list[Callable[[], None]] = []
        self._answer_pages: dict[Pair, int] = {}

    def reserve(self, incarnation: Incarnation, count: int) -> tuple[int, ...] | None:
        if self.fail_next:
            record_fault = self.fail_next.pop(0)
            record_fault()
            return None
        pages = super().reserve(incarnation, count)
        if pages and self.cache is not None:
            # The base class has traced the attention pages.
            group_pages = self.spread(pages)[count:]
            self.host.emit(
                Reserved(
                    t=self.host.now,
                    node=self.node,
                    pool="kv",
                    incarnation=incarnation,
                    pages=group_pages,
                )
            )
        return pages

    def extend(self, incarnation: Incarnation, count: int) -> None:
        """Allocate attention pages for an answer. A defect may have left fewer than ``count``."""
        remaining = max(0, len(self.free) - count)
        pages = tuple(self.free[remaining:])
        del self.free[remaining:]
        pair = incarnation.pair
        self.held[pair] = self.held.get(pair, ()) + pages
        if self.cache is not None:
            self._answer_pages[pair] = self._answer_pages.get(pair, 0) + len(pages)
        self.host.emit(Reserved(self.host.now, self.node, "kv", incarnation, pages))

    def _in_all_groups(self, pair: Pair) -> tuple[int, ...]:
        """Return the pages of a request's prompt in every cache group, and those of its answer."""
        pages = self.held.get(pair, ())
        prompt = len(pages) - self._answer_pages.get(pair, 0)
        return (self.spread(pages[:prompt]) if prompt else ()) + pages[prompt:]

    def release(self, incarnation: Incarnation) -> None:
        if self.cache is None:
            super().release(incarnation)
            return
        pages = self._in_all_groups(incarnation.pair)
        self.free.extend(self.held.pop(incarnation.pair, ()))
        self._answer_pages.pop(incarnation.pair, None)
        used = sum(len(self._in_all_groups(pair)) for pair in self.held)
        free = self.size * len(self.cache.groups) - used
        self.host.emit(
            Released(
                t=self.host.now,
                node=self.node,
                pool="kv",
                incarnation=incarnation,
                pages=pages,
                free=free,
            )
        )

    def spread(
        self, prompt: tuple[int, ...], first: int = 0, end: int | None = None
    ) -> tuple[int, ...]:
        """Return the attention pages ``prompt[first:end]`` and their pages in the other groups."""
        return prompt[first:end] if self.cache is None else self.cache.spread(prompt, first, end)

    def part_of(self, incarnation: Incarnation, pages: tuple[int, ...], default: int) -> int:
        """Return the index of ``pages[0]`` among a request's pages in all groups,
        or ``default``.
        """
        request_pages = self.spread(self.held.get(incarnation.pair, ()))
        return request_pages.index(pages[0]) if pages and pages[0] in request_pages else default

    def computed(
        self, incarnation: Incarnation, source: str, chunk: int, first: int, pages: tuple[int, ...]
    ) -> None:
        """No-op: only real memory has bytes for a forward pass to write."""

    def place(
        self, source: str, pair: Pair, chunk: int, first: int, pages: tuple[int, ...]
    ) -> None:
        """Record a write of a prompt's pages from ``first`` on, regardless of who owns the target
        pages now.
        """
        # This runs for every write, and tuple.__new__ skips the NamedTuple's slow constructor.
        tag = tuple.__new__(PageTag, (pair, source, first, chunk, len(pages)))
        placed = tuple.__new__(Placed, (tag, pages))
        self.contents.setdefault(source, {}).update(zip(pages, repeat(placed)))

    def place_row(self, row: int | None, pair: Pair, source: str) -> None:
        """Fill the aux row at a prefill rank's last write, if that rank was given one."""
        if row is not None:
            self.rows[row] = (pair, source)

    def clear_row(self, row: int) -> None:
        """Erase an aux row."""
        self.rows.pop(row, None)

    def read(self, pages: tuple[int, ...], sources: tuple[str, ...]) -> Contents:
        """Return what these pages hold from each prefill rank that should have written them."""
        return {name: tuple(_tags(self.contents.get(name, {}), pages)) for name in sources}

    def read_row(self, row: int, routes: tuple[PeerRank, ...]) -> RowOwner:
        """Return what an aux row holds. Only real memory needs the ``routes`` to tell that."""
        return self.rows.get(row, (None, None))


def _tags(contents: dict[int, Placed], pages: tuple[int, ...]) -> Iterator[PageTag | None]:
    """Yield the tags of these pages, in order.

    Pages that still hold one whole write share one tag.
    """
    index = 0
    while index < len(pages):
        placed = contents.get(pages[index])
        if placed is None:
            yield None
            index += 1
            continue
        tag, written = placed
        length = len(written)
        next_pages = pages[index : index + length]
        # The identity test and ``count`` keep a long prompt out of a Python loop.
        is_aligned = next_pages is written or next_pages == written
        is_intact = is_aligned and list(map(contents.get, written)).count(placed) == length
        if not is_intact:
            length = 1
            tag = tag._replace(part=tag.part + written.index(pages[index]), length=length)
        yield tag
        index += length
