"""Plans the copies for a set of pages: which bytes of a prefill rank go where on a decode rank.

A plan is a few grids (``transports/plans/compact.py``). It costs a few milliseconds per 100,000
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
from kvpoll.runtime.pools.layout import Layout, Plane
from kvpoll.runtime.pools.matching import is_resharded, mismatch, paired
from kvpoll.runtime.pools.page_list import BATCH_PAGES, NO_PAGE
from kvpoll.runtime.pools.share import Pieces, Share, segment_shares, share
from kvpoll.runtime.transports.interface import Copies, Offsets
from kvpoll.runtime.transports.plans.compact import CompactCopies, Grid, Lattice
from kvpoll.runtime.transports.plans.parts import TINY_BYTES
from kvpoll.runtime.transports.plans.ranges import Integers
from kvpoll.spec.source import BadInput

Pages = Sequence[int] | NDArray[np.integer]

FEW_PAGES: Final = 512
"""Most pages to check without numpy, which has a high fixed cost and releases the GIL to sort."""

MANY_PAGES: Final = 1024
"""Fewest pages of a pool in which a chunk can have many pieces."""


class Copier:
    """The copies from one prefill rank's pool to one decode rank's, for any set of pages.

    Raises BadInput when the layouts do not fit.
    """

    def __init__(self, source: Layout, target: Layout) -> None:
        problem = mismatch(source, target)
        if problem:
            raise BadInput(f"KV layouts: {problem}")
        self.source = source
        self.target = target
        self.row_bytes = min(source.row_bytes, target.row_bytes)
        self._row_lengths = np.array([self.row_bytes])
        # Each copier comes with the first page number of its group on both sides.
        self._copiers = [
            (source_first, target_first, _GroupCopier(ours, theirs, pieces, position))
            for (source_first, ours), (target_first, theirs) in paired(source, target)
            for position in range(page_sizes.ratio_of(ours, theirs))
            for pieces in _all_pieces(ours, theirs, position)
        ]
        self._only_copier: _GroupCopier | None = None  # The fast paths need a single one.
        if len(self._copiers) == 1 and not source.more and not target.more:
            _, _, self._only_copier = self._copiers[0]

    def copies(
        self, source_pages: Pages, target_pages: Pages, rows: tuple[int, int] | None = None
    ) -> Copies:
        """Return the ranges that fill decode's ``target_pages`` from prefill's ``source_pages``.

        rows: prefill's aux row and decode's, if this write carries one. Of two rows of different
        sizes, the shorter length is copied.

        Offsets are those of the two layouts. Ranges do not overlap in the target, and never cross
        from one page into the next. Pages are paired within each group. They are left out if only
        one side has their group, or if this prefill rank has no share in them. A larger page of
        decode is listed once for each page of prefill that fills it (``page_sizes``).

        Raises BadInput when a page or row is outside its pool, a target page is named twice, or the
        two lists have different lengths.
        """
        return self.plan(source_pages, target_pages, rows).expanded()

    def plan(
        self, source_pages: Pages, target_pages: Pages, rows: tuple[int, int] | None = None
    ) -> CompactCopies:
        """Return the same ranges as ``copies``, as grids."""
        if len(target_pages) == 1 and target_pages[0] == NO_PAGE:
            source_pages = target_pages = ()
        grids = self._grids(source_pages, target_pages)
        if rows is None:
            return CompactCopies(grids)
        source = np.array([self.source.row_offset(rows[0])])
        target = np.array([self.target.row_offset(rows[1])])
        return CompactCopies(grids, Copies(source, target, self._row_lengths))

    def _grids(self, source_pages: Pages, target_pages: Pages) -> list[Grid]:
        """Return one grid for each copier whose group has pages here."""
        if self._only_copier is not None and 0 < len(source_pages) <= FEW_PAGES:
            return [self._only_copier.short_grid(source_pages, target_pages)]
        ours = _checked_array("prefill", source_pages, self.source.page_count)
        theirs = _checked_array("decode", target_pages, self.target.page_count)
        grids = []
        by_group: dict[int, tuple[Integers, Integers]] = {}
        for source_first, target_first, copier in self._copiers:
            if source_first not in by_group:  # A group can have many copiers.
                by_group[source_first] = (
                    _pages_in_group(ours, source_first, copier.source.pages),
                    _pages_in_group(theirs, target_first, copier.target.pages),
                )
            sources, targets = by_group[source_first]
            if len(sources) or len(targets):
                grids.append(copier.grid(sources, targets))
        return grids


class _GroupCopier:
    """What ``Copier`` does for the equally long pieces of one group, whose pages count from 0.

    * position: if several of prefill's pages fill one of decode, this copies only the n-th of them.
    """

    def __init__(self, source: Layout, target: Layout, pieces: Pieces, position: int) -> None:
        self.source = source
        self.target = target
        self.nbytes = pieces.nbytes
        self._position = position
        self._ratio = page_sizes.ratio_of(source, target)
        # A tensor that was adopted without names may allow only whole runs of pages.
        self._strictest = max(source.geometry, target.geometry, key=run_of)
        self._run = run_of(self._strictest)

        layers = sorted({*source.layers} & {*target.layers}) if pieces.nbytes else []
        no_pages = np.empty(0, dtype=np.int64)
        self._ours = Lattice(
            _plane_starts(source, layers), no_pages, source.page_stride, pieces.source
        )
        self._theirs = Lattice(
            _plane_starts(target, layers), no_pages, target.page_stride, pieces.target
        )

    def grid(self, source_pages: Integers, target_pages: Integers) -> Grid:
        """Return the grid of pages that are known to be inside their pools. Raises BadInput."""
        if self._ratio > 1:
            # Only the lengths are checked here, because decode's pages are still repeated.
            _check_pairs(len(source_pages), len(target_pages), twice=[])
            source_pages = source_pages[self._position :: self._ratio].copy()
            target_pages = page_sizes.without_repetitions(target_pages, self._ratio)
        ordered = target_pages.astype(np.int32)
        ordered.sort()
        twice = ordered[1:][ordered[1:] == ordered[:-1]]
        _check_pairs(len(source_pages), len(ordered), twice.tolist())
        if self._run > 1:
            self._check_runs(source_pages, target_pages)
        return Grid(
            source=self._ours._replace(pages=source_pages),
            target=self._theirs._replace(pages=target_pages),
            nbytes=self.nbytes,
        )

    def short_grid(self, source_pages: Pages, target_pages: Pages) -> Grid:
        """Check a few pages without numpy, and return their grid. Raises BadInput."""
        sources, targets = self._checked(source_pages, target_pages)
        ours = self._ours
        theirs = self._theirs
        return Grid(
            source=Lattice(ours.planes, np.array(sources, np.int64), ours.stride, ours.slices),
            target=Lattice(
                theirs.planes, np.array(targets, np.int64), theirs.stride, theirs.slices
            ),
            nbytes=self.nbytes,
        )

    def _checked(self, source_pages: Pages, target_pages: Pages) -> tuple[list[int], list[int]]:
        sources = _checked_list("prefill", source_pages, self.source.pages)
        targets = _checked_list("decode", target_pages, self.target.pages)
        twice = []
        if len(set(targets)) < len(targets):
            twice = [page for page in targets if targets.count(page) > 1]
        _check_pairs(len(sources), len(targets), twice)
        if self._run > 1:
            self._check_runs(sources, targets)
        return sources, targets

    def _check_runs(self, source_pages: Pages, target_pages: Pages) -> None:
        """Raise BadInput unless each page keeps its place in its run, and all runs are whole."""
        ours = np.asarray(source_pages)
        theirs = np.asarray(target_pages)
        run_pairs = np.stack([ours // self._run, theirs // self._run])
        _, counts = np.unique(run_pairs, axis=1, return_counts=True)
        keep_places = (ours % self._run == theirs % self._run).all()
        are_whole = (counts == self._run).all()
        if not (keep_places and are_whole):
            raise BadInput(f"pages: {partial_pages(self._strictest)}")


def is_finely_sliced(target: Layout, source_tp: int) -> bool:
    """Return whether a prefill rank of this TP size would fill only a slice of each token."""
    if source_tp <= target.tp_size:
        return False
    return any(group.order == "NHD" and group.local_heads > 1 for _, group in target.groups)


def has_short_pages(target: Layout) -> bool:
    """Return whether scattered pages of this pool are many pieces, each too short for a NIC."""
    groups = (group for _, group in target.groups)
    return any(group.page_bytes < TINY_BYTES and group.pages >= MANY_PAGES for group in groups)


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


def _checked_list(side: str, pages: Pages, count: int) -> list[int]:
    """Return pages as a list. Raises BadInput unless all are inside a pool of ``count`` pages."""
    # ``tolist`` would turn a mask into Python's booleans, which would pass as pages 0 and 1.
    if isinstance(pages, np.ndarray) and pages.dtype.kind != "b":
        pages = pages.tolist()
    try:
        numbers = [*map(index, pages)]
    except TypeError:
        raise BadInput(f"pages: {side}'s page numbers must be a list of whole numbers") from None
    if numbers and not 0 <= min(numbers) <= max(numbers) < count:
        outside = next(page for page in numbers if not 0 <= page < count)
        raise BadInput(f"pages: {side}'s page {outside} is outside its pool of {count} pages")
    return numbers


def _checked_array(side: str, pages: Pages, count: int) -> Integers:
    """Like ``_checked_list``, but return an array, and loop only if something is wrong."""
    found = np.asarray(pages)
    has_integers = found.ndim == 1 and found.dtype.kind in "iu" and len(found) > 0
    if has_integers and 0 <= found.min() <= found.max() < count:
        return found if found.dtype == np.int32 else found.astype(np.int64)
    return np.array(_checked_list(side, pages, count), np.int64)


def _pages_in_group(pages: Integers, first: int, count: int) -> Integers:
    """Return the pages of one group, counted from its first.

    The array lies in a ``bytes`` object, which native code takes without a copy.
    """
    with BytesIO() as buffer:
        for start in range(0, len(pages), BATCH_PAGES):
            batch = pages[start : start + BATCH_PAGES]
            in_group = batch[(batch >= first) & (batch < first + count)]
            buffer.write(np.subtract(in_group, first, dtype=np.int64).data)
        return np.frombuffer(buffer.getvalue(), np.int64)


def _plane_starts(layout: Layout, layers: Sequence[int]) -> Offsets:
    """Return where the planes of these layers begin."""
    planes = [Plane(layer, part) for layer in layers for part in layout.parts]
    return np.array([layout.starts[layout.plane_index[plane]] for plane in planes], dtype=np.int64)


def _all_pieces(source: Layout, target: Layout, position: int) -> list[Pieces]:
    """Return what ``source`` writes of one page, with an entry for each length of piece."""
    if is_resharded(source, target):
        found = _segment_pieces(source, target)
    elif (part := share(source, target)) is None:
        found = []
    elif source.page_tokens == target.page_tokens:
        found = [_pieces(source, target, part)]
    else:
        found = page_sizes.pieces(source, target, part, position)
    # A rank without a share still needs a copier, which checks its pages.
    nothing = np.empty(0, np.int64)
    return found or [Pieces(source=nothing, target=nothing, nbytes=0)]


def _segment_pieces(source: Layout, target: Layout) -> list[Pieces]:
    sources, targets, lengths = np.array(segment_shares(source, target), np.int64).reshape(-1, 3).T
    return [
        Pieces(source=sources[lengths == nbytes], target=targets[lengths == nbytes], nbytes=nbytes)
        for nbytes in sorted(set(lengths.tolist()))
    ]


def _pieces(source: Layout, target: Layout, part: Share) -> Pieces:
    """Return the contiguous pieces of a share, between pages of equally many tokens."""
    # Offsets and lengths first count vectors, each of which is one head of one token.
    if source.order == "HND":
        has_all_tokens = part.tokens == source.page_tokens
        count = 1 if has_all_tokens else part.heads
        length = part.heads * part.tokens if has_all_tokens else part.tokens
        heads = np.arange(count, dtype=np.int64)
        ours = (heads + part.source_head) * source.page_tokens + part.token
        theirs = (heads + part.target_head) * source.page_tokens + part.token
    else:
        has_all_heads = part.heads == source.local_heads == target.local_heads
        count = 1 if has_all_heads else part.tokens
        length = part.tokens * part.heads if has_all_heads else part.heads
        tokens = np.arange(count, dtype=np.int64) + part.token
        ours = tokens * source.local_heads + part.source_head
        theirs = tokens * target.local_heads + part.target_head
    vector_bytes = source.head_bytes
    return Pieces(
        source=ours * vector_bytes, target=theirs * vector_bytes, nbytes=length * vector_bytes
    )
