"""Which bytes of a prefill rank go where on a decode rank: the copies of a set of pages.

A plan of 100,000 ranges is computed by arrays, without a Python loop over them. One of a few ranges is
computed by such a loop, which has ended before numpy has begun.
"""

from __future__ import annotations

import functools
from collections import Counter
from collections.abc import Sequence
from operator import index
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from kvpoll.runtime.pools.layout import Layout, Plane, mismatch
from kvpoll.runtime.pools.share import Share, share
from kvpoll.runtime.transports.interface import Copies, Offsets
from kvpoll.spec.source import BadInput

Pages = Sequence[int] | NDArray[np.integer]

Columns = Sequence[Any]
"""Source, target and length of ranges: three lists, or three arrays."""

FEW_RANGES: Final = 64
"""Up to so many ranges a loop is quicker than arrays."""


class Copier:
    """The copies from one prefill rank's pool to one decode rank's, for any set of pages.

    Raises BadInput when the layouts do not fit.
    """

    def __init__(self, source: Layout, target: Layout) -> None:
        problem = mismatch(source, target)
        if problem:
            raise BadInput(f"KV layouts: {problem}")
        self.source, self.target = source, target
        pairs = zip(source.groups, target.groups, strict=True)
        self._groups = [(here, there, _GroupCopier(ours, theirs)) for (here, ours), (there, theirs) in pairs]

    def copies(self, source_pages: Pages, target_pages: Pages, rows: tuple[int, int] | None = None) -> Copies:
        """The ranges that fill ``target_pages`` of the decode rank from ``source_pages`` of the prefill rank, and the
        one that carries aux row ``rows[0]`` to ``rows[1]``. Who of several sends it, the caller decides.

        Offsets are those of the two layouts. Ranges do not overlap in the target and never cross from one page into the
        next. Without pages when ``source`` has no share.

        Raises BadInput when a page or row is outside its pool, a target page is named twice, or the two lists have
        different lengths.
        """
        if len(self._groups) == 1:
            columns = self._groups[0][2].columns(source_pages, target_pages)
        else:
            columns = self._by_group(source_pages, target_pages)
        source, target, nbytes = columns
        if rows is not None:
            source = _and(source, self.source.row_offset(rows[0]))
            target = _and(target, self.target.row_offset(rows[1]))
            nbytes = _and(nbytes, self.source.row_bytes)
        return Copies(np.asarray(source), np.asarray(target), np.asarray(nbytes))

    def _by_group(self, source_pages: Pages, target_pages: Pages) -> Columns:
        """The same of several groups of caches. Each page goes to one of its own group."""
        parts = []
        for here, there, group in self._groups:
            ours = [page - here for page in source_pages if here <= page < here + group.source.pages]
            theirs = [page - there for page in target_pages if there <= page < there + group.target.pages]
            parts.append([np.asarray(column, np.int64) for column in group.columns(ours, theirs)])
        return tuple(np.concatenate(column) for column in zip(*parts, strict=True))


def _and(column: Any, last: int) -> Any:
    return [*column, last] if isinstance(column, list) else np.concatenate((column, (last,)))


class _GroupCopier:
    """What ``Copier`` does for one group of caches, whose pages count from 0."""

    def __init__(self, source: Layout, target: Layout) -> None:
        self.source, self.target = source, target
        part = share(source, target)
        nothing = np.empty(0, dtype=np.int64)
        ours, theirs, self._nbytes = (nothing, nothing, 0) if part is None else _pieces(source, target, part)
        planes = [nothing if part is None else _planes(layout, part) for layout in (source, target)]
        self._sides = _Side("prefill", source, planes[0], ours), _Side("decode", target, planes[1], theirs)

    def columns(self, source_pages: Pages, target_pages: Pages) -> Columns:
        """Source, target and length of the ranges. Raises BadInput."""
        ours, theirs = self._sides
        here, there = ours.checked(source_pages), theirs.checked(target_pages)
        if len(here) != len(there):
            raise BadInput(f"pages: {len(here)} of prefill for {len(there)} of decode; each page needs its destination")
        if len(set(there)) < len(there):
            [(twice, _)] = Counter(there).most_common(1)
            raise BadInput(f"pages: decode's page {twice} is named twice; each page holds one page of the prompt")
        count = len(here) * ours.of_page.size
        if 0 < count <= FEW_RANGES:
            return ours.few(here), theirs.few(there), [self._nbytes] * count
        return ours.many(here), theirs.many(there), np.full(count, self._nbytes)


class _Side:
    """Where ranges begin in one of the two pools. of_page: those of page 0, int64 [planes, 1, pieces]."""

    def __init__(self, name: str, layout: Layout, planes: Offsets, pieces: Offsets) -> None:
        self._name, self._pages, self._stride = name, layout.pages, layout.page_stride
        self.of_page = planes[:, None, None] + pieces
        self._few: list[int] = self.of_page.ravel()[:FEW_RANGES].tolist()

    def checked(self, pages: Pages) -> list[int]:
        """Page numbers, all inside the pool. Raises BadInput."""
        try:
            numbers = [*map(index, pages)]
        except TypeError:
            raise BadInput(f"pages: {self._name}'s page numbers must be a list of whole numbers") from None
        for page in numbers:
            if not 0 <= page < self._pages:
                raise BadInput(f"pages: {self._name}'s page {page} is outside its pool of {self._pages} pages")
        return numbers

    def few(self, pages: list[int]) -> list[int]:
        """By a loop."""
        stride = self._stride
        return [page * stride + at for at in self._few for page in pages]

    def many(self, pages: list[int]) -> Offsets:
        """By arrays."""
        return (self.of_page + np.array(pages, np.int64)[:, None] * self._stride).ravel()


class Published:
    """What a decode rank lets prefill write: these pages of every plane, and this aux row, where the layout has any."""

    def __init__(self, layout: Layout, pages: Pages, row: int) -> None:
        self._layout, self._pages, self._row = layout, np.asarray(pages, dtype=np.int64), row

    @functools.cached_property
    def _stretches(self) -> tuple[Offsets, Offsets]:
        """Where each stretch of memory begins and ends that may be written. What lies side by side is one."""
        layout, begins, ends = self._layout, [np.empty(0, np.int64)], [np.empty(0, np.int64)]
        for first, group in layout.groups:
            own = self._pages[(self._pages >= first) & (self._pages < first + group.pages)] - first
            begins.append((np.array(group.starts)[:, None] + own * group.page_stride).ravel())
            ends.append(begins[-1] + group.page_bytes)
        if layout.rows:
            begins.append(np.array([layout.row_offset(self._row)]))
            ends.append(begins[-1] + layout.row_bytes)
        begin, end = np.sort(np.concatenate(begins)), np.sort(np.concatenate(ends))
        is_apart = begin[1:] > end[:-1]
        return begin[np.append(True, is_apart)], end[np.append(is_apart, True)]

    def __call__(self, target: Offsets, nbytes: Offsets) -> bool:
        """Do all of these ranges lie in it? What lies side by side may come as one: pages, planes, and the row."""
        begins, ends = self._stretches
        place = np.searchsorted(begins, target, side="right") - 1
        return bool((place >= 0).all() and (target + nbytes <= ends[place]).all())


def _planes(layout: Layout, part: Share) -> Offsets:
    """Where the planes of the share's layers begin."""
    index = [layout.plane_index[Plane(layer, each)] for layer in part.layers for each in layout.parts]
    return np.array([layout.starts[each] for each in index], dtype=np.int64)


def _pieces(source: Layout, target: Layout, part: Share) -> tuple[Offsets, Offsets, int]:
    """Contiguous pieces of the share inside one page: offsets at the source, at the target, and their common size."""
    if source.order == "HND":
        run, count = part.tokens, part.heads
        if part.tokens == source.page_tokens:  # heads side by side are one piece
            run, count = run * count, 1
        steps = np.arange(count, dtype=np.int64) * source.page_tokens
        ours, theirs = (steps + head * source.page_tokens + part.token for head in (part.source_head, part.target_head))
    else:
        run, count = part.heads, part.tokens
        if part.heads == source.local_heads == target.local_heads:
            run, count = run * count, 1
        tokens = np.arange(count, dtype=np.int64) + part.token
        ours = tokens * source.local_heads + part.source_head
        theirs = tokens * target.local_heads + part.target_head
    return ours * source.head_bytes, theirs * source.head_bytes, run * source.head_bytes
