"""Plans the copies for a set of pages: which bytes of a prefill rank go where on a decode rank.

A plan for a few pages lists its ranges, computed by a plain loop to avoid numpy's overhead. A
longer one is compact (``transports/plans/compact.py``): it costs a few milliseconds per 100,000
pages, whatever the number of layers.
"""

from __future__ import annotations

from collections.abc import Sequence
from io import BytesIO
from operator import index
from typing import Final

import numpy as np
from numpy.typing import NDArray

from kvpoll.runtime.pools import page_sizes
from kvpoll.runtime.pools.axes import partial_pages, run_of
from kvpoll.runtime.pools.layout import Layout, Plane, is_resharded, mismatch, paired
from kvpoll.runtime.pools.page_list import BATCH_PAGES, NO_PAGE
from kvpoll.runtime.pools.share import Share, segment_shares, share
from kvpoll.runtime.transports.interface import Copies, Offsets
from kvpoll.runtime.transports.plans.compact import CompactCopies, Grid, Lattice
from kvpoll.runtime.transports.plans.ranges import Integers
from kvpoll.spec.source import BadInput

Pages = Sequence[int] | NDArray[np.integer]

FEW_RANGES: Final = 64
"""Up to this many ranges, a loop is faster than numpy."""

FEW_PAGES: Final = 512
"""Up to this many pages are checked without numpy, which is slow to begin and releases the GIL to
sort.
"""

LISTED_RANGES: Final = 2048
"""Up to this many ranges are listed, so that shm can place a small write without waking
a thread.
"""


class Copier:
    """The copies from one prefill rank's pool to one decode rank's, for any set of pages.

    Raises BadInput when the layouts do not fit.
    """

    def __init__(self, source: Layout, target: Layout) -> None:
        problem = mismatch(source, target)
        if problem:
            raise BadInput(f"KV layouts: {problem}")
        self.source, self.target = source, target
        self.row_bytes = min(source.row_bytes, target.row_bytes)
        self._groups = [
            (here, there, _GroupCopier(ours, theirs, *pieces, position=position))
            for (here, ours), (there, theirs) in paired(source, target)
            for position in range(page_sizes.ratio_of(ours, theirs))
            for pieces in _all_pieces(ours, theirs, position)
        ]
        self._is_single = len(self._groups) == 1 and not source.more and not target.more

    def copies(
        self, source_pages: Pages, target_pages: Pages, rows: tuple[int, int] | None = None
    ) -> Copies:
        """The ranges that fill ``target_pages`` of the decode rank from ``source_pages`` of the
        prefill rank, and the one that carries aux row ``rows[0]`` to ``rows[1]``. The caller
        decides which rank sends the row.

        Offsets are those of the two layouts. Ranges do not overlap in the target and never cross
        from one page into the next. Without pages when ``source`` has no share. Pages are paired
        within each group; those of a group that only one side has are left out. Of two aux rows of
        different sizes, the shorter length is copied. A larger page of decode is listed once for
        each page of prefill that fills it (``page_sizes``).

        Raises BadInput when a page or row is outside its pool, a target page is named twice, or the
        two lists have different lengths.
        """
        found = self.plan(source_pages, target_pages, rows)
        return found.expanded() if isinstance(found, CompactCopies) else found

    def plan(
        self,
        source_pages: Pages,
        target_pages: Pages,
        rows: tuple[int, int] | None = None,
        may_list: bool = True,
    ) -> Copies | CompactCopies:
        """The same as ``copies``, but compact where there are many ranges, or more than a few
        without ``may_list``.
        """
        if len(target_pages) == 1 and target_pages[0] == NO_PAGE:
            source_pages = target_pages = ()
        source, target, nbytes = [], [], []
        if rows is not None:
            source, target = [self.source.row_offset(rows[0])], [self.target.row_offset(rows[1])]
            nbytes = [self.row_bytes]
        first = self._groups[0][2] if self._is_single else None
        if first is not None and 0 < len(source_pages) * first.ranges_per_page <= FEW_RANGES:
            ours, theirs = first.few(source_pages, target_pages)
            source, target, nbytes = (
                ours + source,
                theirs + target,
                [first.nbytes] * len(ours) + nbytes,
            )
            return Copies(np.array(source), np.array(target), np.array(nbytes))
        row = Copies(*(np.array(column, np.int64) for column in (source, target, nbytes)))
        compact = CompactCopies(self._grids(source_pages, target_pages), row)
        is_short = may_list and sum(grid.ranges for grid in compact.grids) <= LISTED_RANGES
        return compact.expanded() if is_short else compact

    def _grids(self, source_pages: Pages, target_pages: Pages) -> list[Grid]:
        """One grid for each group and size of piece that has pages here."""
        if self._is_single and 0 < len(source_pages) <= FEW_PAGES:
            return [self._groups[0][2].short_grid(source_pages, target_pages)]
        ours = _numbers("prefill", source_pages, self.source.page_count)
        theirs = _numbers("decode", target_pages, self.target.page_count)
        grids = []
        by_group: dict[int, tuple[Integers, Integers]] = {}
        for here, there, group in self._groups:
            if here not in by_group:  # A group can have many copiers.
                by_group[here] = (
                    _within(ours, here, group.source.pages),
                    _within(theirs, there, group.target.pages),
                )
            sources, targets = by_group[here]
            if len(sources) or len(targets):
                grids.append(group.grid(sources, targets))
        return grids


class _GroupCopier:
    """What ``Copier`` does for the equally long pieces of one group, whose pages count from 0.

    * position: if several of prefill's pages fill one of decode, this copies only the n-th of them.
    """

    def __init__(
        self,
        source: Layout,
        target: Layout,
        ours: Offsets,
        theirs: Offsets,
        nbytes: int,
        position: int,
    ) -> None:
        self._position = position
        self._ratio = page_sizes.ratio_of(source, target)
        self.source, self.target, self.nbytes = source, target, nbytes
        self._scattered = max(source.geometry, target.geometry, key=run_of)
        self._run = run_of(self._scattered)
        nothing = np.empty(0, dtype=np.int64)
        layers = sorted({*source.layers} & {*target.layers})
        planes = [_planes(layout, layers) if nbytes else nothing for layout in (source, target)]
        self._ours = Lattice(planes[0], nothing, source.page_stride, ours)
        self._theirs = Lattice(planes[1], nothing, target.page_stride, theirs)
        self.ranges_per_page = len(planes[0]) * len(ours)
        page_0 = np.zeros(int(self.ranges_per_page <= FEW_RANGES), np.int64)
        self._of_page_0 = [
            side._replace(pages=page_0).starts().tolist() for side in (self._ours, self._theirs)
        ]

    def grid(self, source_pages: Integers, target_pages: Integers) -> Grid:
        """The ranges of pages that are inside their pools. Raises BadInput."""
        if self._ratio > 1:
            _check_pairs(len(source_pages), len(target_pages), twice=[])
            source_pages = source_pages[self._position :: self._ratio].copy()
            target_pages = page_sizes.without_repetitions(target_pages, self._ratio)
        ordered = target_pages.astype(np.int32)
        ordered.sort()
        _check_pairs(
            len(source_pages), len(ordered), ordered[1:][ordered[1:] == ordered[:-1]].tolist()
        )
        if self._run > 1:
            self._check_runs(source_pages, target_pages)
        return Grid(
            self._ours._replace(pages=source_pages),
            self._theirs._replace(pages=target_pages),
            self.nbytes,
        )

    def short_grid(self, source_pages: Pages, target_pages: Pages) -> Grid:
        """``grid`` for pages that have not been checked. Raises BadInput."""
        here, there = self._checked(source_pages, target_pages)
        ours, theirs = self._ours, self._theirs
        source = Lattice(ours.planes, np.array(here, np.int64), ours.stride, ours.slices)
        return Grid(
            source,
            Lattice(theirs.planes, np.array(there, np.int64), theirs.stride, theirs.slices),
            self.nbytes,
        )

    def _checked(self, source_pages: Pages, target_pages: Pages) -> tuple[list[int], list[int]]:
        here = _listed("prefill", source_pages, self.source.pages)
        there = _listed("decode", target_pages, self.target.pages)
        twice = (
            [page for page in there if there.count(page) > 1]
            if len(set(there)) < len(there)
            else []
        )
        _check_pairs(len(here), len(there), twice)
        if self._run > 1:
            self._check_runs(here, there)
        return here, there

    def few(self, source_pages: Pages, target_pages: Pages) -> tuple[list[int], list[int]]:
        """Where the ranges of a few pages begin on both sides, by a loop. Raises BadInput."""
        here, there = self._checked(source_pages, target_pages)
        ours, theirs = self._ours.stride, self._theirs.stride
        return (
            [page * ours + at for at in self._of_page_0[0] for page in here],
            [page * theirs + at for at in self._of_page_0[1] for page in there],
        )

    def _check_runs(self, source_pages: Pages, target_pages: Pages) -> None:
        """Raise BadInput unless each page keeps its place in its run, and all runs are whole."""
        ours, theirs = np.asarray(source_pages), np.asarray(target_pages)
        _, counts = np.unique(
            np.stack([ours // self._run, theirs // self._run]), axis=1, return_counts=True
        )
        if (ours % self._run != theirs % self._run).any() or (counts != self._run).any():
            raise BadInput(f"pages: {partial_pages(self._scattered)}")


def is_finely_sliced(target: Layout, source_tp: int) -> bool:
    """Would each rank of a prefill engine of this TP size fill only a part of each token in
    decode's pages?
    """
    groups = (group for _, group in target.groups)
    return source_tp > target.tp_size and any(
        each.order == "NHD" and each.local_heads > 1 for each in groups
    )


def _check_pairs(sources: int, targets: int, twice: list[int]) -> None:
    if sources != targets:
        raise BadInput(
            f"pages: {sources} of prefill for {targets} of decode; each page needs its destination"
        )
    if twice:
        raise BadInput(
            f"pages: decode's page {twice[0]} is named twice; "
            "each page holds one page of the prompt"
        )


def _listed(side: str, pages: Pages, count: int) -> list[int]:
    """Page numbers as a list, all inside a pool of ``count`` pages. Raises BadInput."""
    try:
        numbers = [
            *map(
                index,
                pages.tolist()
                if isinstance(pages, np.ndarray) and pages.dtype.kind != "b"
                else pages,
            )
        ]
    except TypeError:
        raise BadInput(f"pages: {side}'s page numbers must be a list of whole numbers") from None
    if numbers and not 0 <= min(numbers) <= max(numbers) < count:
        outside = next(page for page in numbers if not 0 <= page < count)
        raise BadInput(f"pages: {side}'s page {outside} is outside its pool of {count} pages")
    return numbers


def _numbers(side: str, pages: Pages, count: int) -> Integers:
    """The same as an array, without a loop unless something is wrong."""
    found = np.asarray(pages)
    if (
        found.ndim == 1
        and found.dtype.kind in "iu"
        and len(found)
        and 0 <= found.min() <= found.max() < count
    ):
        return found if found.dtype == np.int32 else found.astype(np.int64)
    return np.array(_listed(side, pages, count), np.int64)


def _within(pages: Integers, first: int, count: int) -> Integers:
    """The pages of one group, counted from its first. They lie in ``bytes``, which native code
    takes without a copy.
    """
    batches = (pages[at : at + BATCH_PAGES] for at in range(0, len(pages), BATCH_PAGES))
    with BytesIO() as found:
        for batch in batches:
            found.write(
                np.subtract(
                    batch[(batch >= first) & (batch < first + count)], first, dtype=np.int64
                ).data
            )
        return np.frombuffer(found.getvalue(), np.int64)


def _planes(layout: Layout, layers: Sequence[int]) -> Offsets:
    """Where the planes of these layers begin."""
    index = [layout.plane_index[Plane(layer, each)] for layer in layers for each in layout.parts]
    return np.array([layout.starts[each] for each in index], dtype=np.int64)


def _all_pieces(
    source: Layout, target: Layout, position: int
) -> list[tuple[Offsets, Offsets, int]]:
    """What ``source`` writes of one page, as ``_pieces`` of each size; one without any if it has no
    share.
    """
    if is_resharded(source, target):
        shares = np.array(segment_shares(source, target), np.int64).reshape(-1, 3)
        found = [
            (*shares[shares[:, 2] == size, :2].T, size) for size in sorted({*shares[:, 2].tolist()})
        ]
    else:
        part = share(source, target)
        if part is None:
            found = []
        elif source.page_tokens == target.page_tokens:
            found = [_pieces(source, target, part)]
        else:
            found = page_sizes.pieces(source, target, part, position)
    return found or [(np.empty(0, np.int64), np.empty(0, np.int64), 0)]


def _pieces(source: Layout, target: Layout, part: Share) -> tuple[Offsets, Offsets, int]:
    """Contiguous pieces of the share inside one page: offsets at the source, at the target, and
    their common size.
    """
    if source.order == "HND":
        run, count = part.tokens, part.heads
        if part.tokens == source.page_tokens:  # heads side by side are one piece
            run, count = run * count, 1
        steps = np.arange(count, dtype=np.int64) * source.page_tokens
        ours, theirs = (
            steps + head * source.page_tokens + part.token
            for head in (part.source_head, part.target_head)
        )
    else:
        run, count = part.heads, part.tokens
        if part.heads == source.local_heads == target.local_heads:
            run, count = run * count, 1
        tokens = np.arange(count, dtype=np.int64) + part.token
        ours = tokens * source.local_heads + part.source_head
        theirs = tokens * target.local_heads + part.target_head
    return ours * source.head_bytes, theirs * source.head_bytes, run * source.head_bytes
