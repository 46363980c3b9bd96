"""Page contents that identify their origin, with which real runs fill and verify KV pages.

A page repeats one *record*: its room, attempt, position in the prompt and chunk, and the source
rank's name. Each 8-byte word is XORed with a number derived from its place in the model: layer, key
or value, head, token, and word of the head. The reader undoes that, and must find the same record
throughout a rank's share. Otherwise the share is corrupt: a flipped byte, a missing layer, a
misplaced head, layer or token, or half of another page. A stale page, another request's page, or
the right slice from the wrong rank is well-formed but names another room, attempt, position or
source, which the caller checks (invariant S5).

Writer and reader share no state, and the reader needs no list of candidates.
"""

from __future__ import annotations

import functools
import struct
from collections.abc import Callable, Mapping
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from kvpoll.harness.cluster.config import place
from kvpoll.runtime.pools.aux_row import read_row
from kvpoll.runtime.pools.layout import Layout, Plane
from kvpoll.runtime.pools.pool import KVPool
from kvpoll.runtime.pools.share import Share, share
from kvpoll.sim.schedulers.memory import KVMemory, RowOwner
from kvpoll.spec.source import BadInput
from kvpoll.spec.trace import Contents, PageTag, Pair
from kvpoll.spec.vocabulary import Incarnation
from kvpoll.statemachine.decode.finder import PeerRank

Words = NDArray[np.uint64]

CORRUPT: Final = "corrupt"
"""The prefix of a tag's source when its share does not verify."""

_RECORD: Final = struct.Struct("<QHHI16s")
_WORDS: Final = _RECORD.size // 8


def fill(pool: KVPool, page: int, tag: PageTag) -> None:
    """Write the pattern of ``tag`` to one page of every plane: all that this prefill rank keeps of
    it.

    tag.source is the name of the rank whose pool this is. Raises BadInput when the page is outside
    the pool, the tag does not fit into a record, or a head does not hold whole records.
    """
    layout, page = _group_of(pool.layout, page)
    numbers = _numbers(layout)
    content = numbers ^ np.resize(_record(tag), numbers.shape[-1])
    for plane, words in zip(layout.planes, content, strict=True):
        lying = words.swapaxes(0, 1) if layout.order == "HND" else words
        pool.put(*plane, page, np.ascontiguousarray(lying).reshape(-1).view(np.uint8))


def read(pool: KVPool, page: int, sources: Mapping[str, Layout]) -> dict[str, PageTag]:
    """Read one page of a decode rank: the tag of each prefill rank in ``sources`` (name -> layout)
    that has a share of it.

    An untouched (all zero) share is left out. A share that does not verify gets a tag whose source
    is "corrupt" followed by the location; see ``is_corrupt``. Nothing else is checked: a
    well-formed tag may name another room, attempt, position or source than the caller expects.
    Raises BadInput if a layout does not fit.
    """
    layout, page = _group_of(pool.layout, page)
    planes = [
        pool.get(*plane, page).view(np.uint64).reshape(*layout.page_shape[:2], -1)
        for plane in layout.planes
    ]
    words = np.stack([plane.swapaxes(0, 1) if layout.order == "HND" else plane for plane in planes])
    found = {}
    for name, theirs in sources.items():
        part = next(
            (share(each, layout) for _, each in theirs.groups if each.name == layout.name), None
        )
        tag = _read_share(layout, words, part) if part else None
        if tag is not None:
            found[name] = tag
    return found


def _group_of(layout: Layout, page: int) -> tuple[Layout, int]:
    """The group of a page, and the page's number in it."""
    first, group = next(
        (each for each in reversed(layout.groups) if each[0] <= page), layout.groups[0]
    )
    return group, page - first


def is_corrupt(tag: PageTag) -> bool:
    """Whether this tag stands for bytes that do not verify."""
    return tag.source.startswith(CORRUPT)


def _read_share(layout: Layout, words: Words, part: Share) -> PageTag | None:
    """The tag of a share, None when it is untouched, or a tag that says what is corrupt."""
    planes = [Plane(layer, each) for layer in part.layers for each in layout.parts]
    within = (
        [layout.plane_index[plane] for plane in planes],
        slice(part.token, part.token + part.tokens),
        slice(part.target_head, part.target_head + part.heads),
    )
    if not words[within].any():
        return None
    records = (words[within] ^ _numbers(layout)[within]).reshape(-1, _WORDS)
    if (records == records[0]).all():
        return _tag(records[0])
    guesses = [(records != records[place]).any(axis=1) for place in (0, len(records) // 2, -1)]
    is_wrong = min(guesses, key=np.count_nonzero)
    tag, wrong = _tag(records[is_wrong.argmin()]), np.flatnonzero(is_wrong)
    if len(wrong) == len(records) - 1:
        return PageTag((-1, -1), f"{CORRUPT}: no record can be read", -1, -1)
    shape = (
        len(planes),
        part.tokens,
        part.heads,
        len(records) // (len(planes) * part.tokens * part.heads),
    )
    plane, token, head, _ = np.unravel_index(wrong[0], shape)
    where = (
        f"layer {planes[plane].layer} {planes[plane].part} token {part.token + token} head {head}"
    )
    return tag._replace(
        source=f"{CORRUPT}: {tag.source} but for {len(wrong)} of {len(records)}, first at {where}"
    )


def _record(tag: PageTag) -> Words:
    """The tag as words. Raises BadInput when it does not fit."""
    name, (room, attempt) = tag.source.encode(), tag.pair
    try:
        record = _RECORD.pack(room, attempt, tag.chunk, tag.part, name)
    except struct.error:
        raise BadInput(f"page pattern: a number is negative or too large in {tag}") from None
    if not 0 < len(name) <= 16 or name.startswith(CORRUPT.encode()):
        raise BadInput(f"page pattern: {tag.source!r} is no rank name of at most 16 bytes")
    return np.frombuffer(record, np.uint64)


def _tag(record: Words) -> PageTag:
    room, attempt, chunk, part, name = _RECORD.unpack(record.tobytes())
    return PageTag((room, attempt), name.rstrip(b"\0").decode(errors="replace"), part, chunk)


@functools.lru_cache(maxsize=32)
def _numbers(layout: Layout) -> Words:
    """What the words of a page are mixed with, [planes, tokens, heads, words]: the same on every
    rank that has them.
    """
    if layout.head_bytes % _RECORD.size:
        raise BadInput(
            f"page pattern: heads of {layout.head_bytes} bytes; "
            f"it needs a multiple of {_RECORD.size}"
        )
    parts, heads = layout.parts, layout.first_head + np.arange(layout.local_heads)
    planes = np.array(
        [plane.layer * len(parts) + parts.index(plane.part) for plane in layout.planes]
    )
    tokens, words = np.arange(layout.page_tokens), np.arange(layout.head_bytes // 8)
    plane, token, head, word = np.ix_(planes << 48, tokens << 16, heads << 32, words)
    # as splitmix64 does
    mixed = (plane + token + head + word).astype(np.uint64) + np.uint64(0x9E3779B97F4A7C15)
    mixed = (mixed ^ (mixed >> np.uint64(30))) * np.uint64(0xBF58476D1CE4E5B9)
    mixed = (mixed ^ (mixed >> np.uint64(27))) * np.uint64(0x94D049BB133111EB)
    even: Words = mixed ^ (mixed >> np.uint64(31))
    return even


class PatternPool(KVMemory):
    """The pages of a staged rank, filled with the pattern when computed and read back when
    committed.

    The simulator's pool remembers what was placed in a page. This one reads it, so that S5 checks
    real memory.

    sources: layouts of the prefill ranks, by their position in a replica ("pp0/tp1"). request_of:
    maps this rank's (room, attempt) to the router's. Pages carry the router's, since the two sides
    may count differently. committing: both pairs of the request being read; ``read`` reports this
    rank's. bytes_verified: the size of all pages read so far in which every byte verified.
    """

    def __init__(
        self,
        host: Any,
        node: str,
        memory: KVPool,
        sources: dict[str, Layout],
        request_of: Callable[[Pair], Pair] = lambda pair: pair,
    ) -> None:
        super().__init__(host, node, memory.layout.pages)
        self.memory = memory
        self.sources = sources
        self.request_of = request_of
        self.committing: tuple[Pair, ...] = ()
        self.bytes_verified = 0

    def computed(
        self, incarnation: Incarnation, source: str, chunk: int, first: int, pages: tuple[int, ...]
    ) -> None:
        """Fill these pages as a forward pass would. first: the position of the first one in the
        prompt.
        """
        for part, page in enumerate(pages, first):
            fill(self.memory, page, PageTag(self.request_of(incarnation.pair), source, part, chunk))

    def clear_row(self, row: int) -> None:
        """Zero an aux row."""
        self.memory.put_row(row, bytes(self.memory.layout.row_bytes))

    def read_row(self, row: int, routes: tuple[PeerRank, ...]) -> RowOwner:
        """The owner that the bytes of an aux row name."""
        return read_row(self.memory, row, routes) if row >= 0 else (None, None)

    def read(self, pages: tuple[int, ...], sources: tuple[str, ...]) -> Contents:
        """For each source, the tag found in its share of each page."""
        layouts = {name: self.sources[place(name)] for name in sources}
        found = [read(self.memory, page, layouts) for page in pages]
        sound = sum(bool(tags) and not any(map(is_corrupt, tags.values())) for tags in found)
        self.bytes_verified += (
            sound * self.memory.layout.page_bytes * len(self.memory.layout.planes)
        )
        swapped = dict(zip(self.committing, reversed(self.committing), strict=True))
        found = [
            {name: tag._replace(pair=swapped.get(tag.pair, tag.pair)) for name, tag in tags.items()}
            for tags in found
        ]
        return {name: tuple([tags.get(name) for tags in found]) for name in sources}
