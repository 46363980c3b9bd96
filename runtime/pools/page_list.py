"""Long lists of page numbers, kept as arrays from the engine to the transport.

Short lists are faster as tuples, so every function here takes both.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import partial
from operator import add, index
from typing import Any, Final, overload

import numpy as np
from numpy.typing import NDArray

from kvpoll.statemachine.groups import CompactPages, Pages

TUPLE_PAGES_MAX: Final = 256
"""The longest list that is kept as a tuple."""

LOOP_PAGES_MAX: Final = 16
"""Up to this length, a loop over a list is faster than a call of NumPy."""

BATCH_PAGES: Final = 1 << 15
"""How many pages are processed at once, which limits the temporary arrays."""


NO_PAGE: Final = -(1 << 31)
NO_PAGES: Final = (NO_PAGE,)
"""One placeholder page, which a decode rank publishes for a request that needs no KV.

To the ranks, an empty list means a prefill rank that has no part in the request. With this one they
run an ordinary transfer of one page, of which nothing is copied.
"""


class PageList(CompactPages):
    """An immutable list of pages. ``np.asarray`` and slices do not copy it."""

    __slots__ = ("_top", "array")

    def __init__(self, array: NDArray[np.int32]) -> None:
        self.array = array
        self._top = -1  # It is computed at its first use.

    @property
    def top(self) -> int:
        """The highest page. A negative number counts as a very high one."""
        if self._top < 0:
            self._top = int(self.array.view(np.uint32).max())
        return self._top

    def __array__(self, dtype: Any = None, copy: bool | None = None) -> NDArray[Any]:
        return self.array.astype(dtype or np.int32, copy=bool(copy))

    def __len__(self) -> int:
        return len(self.array)

    def __iter__(self) -> Iterator[int]:
        return iter(self.array.data)

    def __contains__(self, page: object) -> bool:
        return page in self.array

    @overload
    def __getitem__(self, place: int) -> int: ...
    @overload
    def __getitem__(self, place: slice) -> Pages: ...
    def __getitem__(self, place: int | slice) -> int | Pages:
        return (
            _from_array(self.array[place]) if isinstance(place, slice) else int(self.array[place])
        )

    def join(self, parts: Sequence[Pages]) -> Pages:
        """Concatenate lists of either kind, of which this is one."""
        if sum(map(len, parts)) == len(self):
            return self
        return PageList(np.concatenate([np.asarray(part, np.int32) for part in parts]))

    def split(self, firsts: Sequence[int]) -> list[Pages]:
        """Return the pages of each cache group, given where all groups but the first begin."""
        parts = []
        rest = self.array
        for first in firsts:
            is_below = rest < first
            parts.append(_from_array(rest[is_below]))
            rest = rest[~is_below]
        return [*parts, _from_array(rest)]


def _from_array(array: NDArray[np.int32]) -> Pages:
    return PageList(array) if len(array) > TUPLE_PAGES_MAX else tuple(array.tolist())


def page_list(pages: Any) -> Pages:
    """Copy an engine's list, range, array or tensor of pages. Raises TypeError for non-integers."""
    if type(pages) is PageList:
        return pages
    if hasattr(pages, "__len__") and len(pages) > TUPLE_PAGES_MAX:
        with suppress(ValueError):  # A ragged list gets its error below.
            array = _as_array(pages)
            if array.ndim == 1 and array.dtype.kind in "iu" and _fits_int32(array):
                # The engine may reuse its array, so the list gets a copy that nobody can change.
                copied = array.astype(np.int32, copy=False).tobytes()
                return PageList(np.frombuffer(copied, np.int32))
    return tuple(pages.tolist() if hasattr(pages, "tolist") else map(index, pages))


def _as_array(pages: Any) -> NDArray[Any]:
    if isinstance(pages, range):
        return np.arange(pages.start, pages.stop, pages.step)
    return np.asarray(pages.cpu() if hasattr(pages, "cpu") else pages)


def _fits_int32(array: NDArray[Any]) -> bool:
    # One pass suffices: a negative or too large number leaves a high bit in the union of all.
    return array.dtype == np.int32 or 0 <= int(np.bitwise_or.reduce(array)) < 1 << 31


def shifted(pages: Pages, first: int) -> Pages:
    """The pages of a cache group that begins at ``first``, as the pool numbers them."""
    if not first:
        return pages
    if type(pages) is PageList:
        return PageList(pages.array + first)
    return tuple(map(partial(add, first), pages))


def are_below(pages: Pages, count: int) -> bool:
    """Return whether all pages are from 0 to ``count`` - 1."""
    if type(pages) is PageList:
        return pages.top < min(count, 1 << 31)
    return not pages or 0 <= min(pages) <= max(pages) < count


def breaks_of(array: NDArray[np.int32]) -> NDArray[np.bool_]:
    """Return for each page but the last whether a run of consecutive pages ends there."""
    earlier = array[:-1]
    later = array[1:]
    if len(later) <= BATCH_PAGES:
        return np.asarray(later - earlier != 1)
    return np.concatenate(
        [breaks_of(array[at : at + BATCH_PAGES + 1]) for at in range(0, len(later), BATCH_PAGES)]
    )


def are_distinct(pages: Pages) -> bool:
    """Return whether no page is listed twice.

    Allocators mostly give runs of consecutive pages, and sorting those is cheaper than all pages.
    """
    if type(pages) is not PageList:
        return len(set(pages)) == len(pages)
    array = pages.array
    is_break = breaks_of(array)
    is_scattered = np.count_nonzero(is_break) > len(array) // 4
    if is_scattered:
        firsts = lasts = np.sort(array)
    else:
        breaks = np.flatnonzero(is_break)
        firsts = np.sort(np.concatenate([array[:1], array[breaks + 1]]))
        lasts = np.sort(np.concatenate([array[breaks], array[-1:]]))
    return bool((firsts[1:] > lasts[:-1]).all())


class PageMask:
    """A set of the pages of one pool, with one byte for each (``groups.PageSet``)."""

    def __init__(self, count: int) -> None:
        self._array = np.zeros(count, np.uint8)
        self._bytes = self._array.data

    def __contains__(self, page: int) -> bool:
        return bool(self._bytes[page])

    def isdisjoint(self, pages: Pages) -> bool:
        """Return whether none of these pages is in the set."""
        if type(pages) is PageList:
            return not self._array[pages.array].any()
        return pages == NO_PAGES or not any(map(self._bytes.__getitem__, pages))

    def update(self, pages: Pages, value: int = 1) -> None:
        """Add pages."""
        if type(pages) is PageList:
            self._array[pages.array] = value
        elif len(pages) > LOOP_PAGES_MAX:
            self._array.put(pages, value)
        elif pages != NO_PAGES:
            for page in pages:
                self._bytes[page] = value

    def difference_update(self, pages: Pages) -> None:
        """Remove pages."""
        self.update(pages, 0)
