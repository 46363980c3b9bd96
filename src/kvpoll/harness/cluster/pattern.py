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
    """Write the pattern of ``tag`` to one page of every plane of a prefill rank's pool.

    ``tag.source`` is the name of that rank. Raises BadInput if the page is outside the pool, the
    tag does not fit into a record, or a head does not hold whole records.
    """
    layout, page = _group_of(pool.layout, page)
    masks = _masks(layout)
    content = masks ^ np.resize(_record(tag), masks.shape[-1])
    for plane, words in zip(layout.planes, content, strict=True):
        stored = np.ascontiguousarray(_swap_if_head_major(words, layout))
        pool.put(*plane, page, stored.reshape(-1).view(np.uint8))


def read(pool: KVPool, page: int, sources: Mapping[str, Layout]) -> dict[str, PageTag]:
    """Read one page of a decode rank, and return the tag in each prefill rank's share of it.

    ``sources`` has the layouts of the prefill ranks, by name. An untouched (all zero) share is left
    out. For a share that does not verify, see ``is_corrupt``: the tag's source says where it is
    wrong. Nothing else is checked, so a well-formed tag may name another room, attempt, position or
    source than the caller expects. Raises BadInput if a layout does not fit.
    """
    layout, page = _group_of(pool.layout, page)
    planes = []
    for plane in layout.planes:
        stored = pool.get(*plane, page).view(np.uint64).reshape(*layout.page_shape[:2], -1)
        planes.append(_swap_if_head_major(stored, layout))
    words = np.stack(planes)

    tags = {}
    for name, source in sources.items():
        part = _share_of(source, layout)
        tag = _read_share(layout, words, part) if part else None
        if tag is not None:
            tags[name] = tag
    return tags


def _swap_if_head_major(words: Words, layout: Layout) -> Words:
    """Convert a page between [tokens, heads, words] and the order in which it is stored."""
    return words.swapaxes(0, 1) if layout.order == "HND" else words


def _share_of(source: Layout, target_group: Layout) -> Share | None:
    """Return the part of a page of this cache group that a prefill rank writes, if any."""
    for _, group in source.groups:
        if group.name == target_group.name:
            return share(group, target_group)
    return None


def _group_of(layout: Layout, page: int) -> tuple[Layout, int]:
    """Return the cache group of a page, and the page's number in it."""
    for first, group in reversed(layout.groups):
        if first <= page:
            return group, page - first
    first, group = layout.groups[0]  # The page is negative, which the pool will refuse.
    return group, page - first


def is_corrupt(tag: PageTag) -> bool:
    """Whether this tag stands for bytes that do not verify."""
    return tag.source.startswith(CORRUPT)


def _read_share(layout: Layout, words: Words, part: Share) -> PageTag | None:
    """Return the tag of a share, or None if it is untouched."""
    planes = [Plane(layer, name) for layer in part.layers for name in layout.parts]
    within = (
        [layout.plane_index[plane] for plane in planes],
        slice(part.token, part.token + part.tokens),
        slice(part.target_head, part.target_head + part.heads),
    )
    if not words[within].any():
        return None
    records = (words[within] ^ _masks(layout)[within]).reshape(-1, _WORDS)
    if (records == records[0]).all():
        return _tag(records[0])
    return _corrupt_tag(records, planes, part)


def _corrupt_tag(records: Words, planes: list[Plane], part: Share) -> PageTag:
    """Return a tag that says which record most of a share holds, and where the first other is."""
    # Of the first, middle and last record, the one that most others equal counts as right.
    candidates = (records[0], records[len(records) // 2], records[-1])
    differences = [(records != candidate).any(axis=1) for candidate in candidates]
    is_wrong = min(differences, key=np.count_nonzero)
    wrong = np.flatnonzero(is_wrong)
    if len(wrong) == len(records) - 1:
        return PageTag((-1, -1), f"{CORRUPT}: no record can be read", -1, -1)

    records_per_head = len(records) // (len(planes) * part.tokens * part.heads)
    shape = (len(planes), part.tokens, part.heads, records_per_head)
    plane_index, token, head, _ = np.unravel_index(wrong[0], shape)
    plane = planes[plane_index]
    where = f"layer {plane.layer} {plane.part} token {part.token + token} head {head}"
    tag = _tag(records[is_wrong.argmin()])
    return tag._replace(
        source=f"{CORRUPT}: {tag.source} but for {len(wrong)} of {len(records)}, first at {where}"
    )


def _record(tag: PageTag) -> Words:
    """The tag as words. Raises BadInput when it does not fit."""
    name = tag.source.encode()
    room, attempt = tag.pair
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
def _masks(layout: Layout) -> Words:
    """Return what each word of a page is XORed with, as [planes, tokens, heads, words].

    A mask depends only on the word's place in the model, so it is the same on every rank.
    """
    if layout.head_bytes % _RECORD.size:
        raise BadInput(
            f"page pattern: heads of {layout.head_bytes} bytes; "
            f"it needs a multiple of {_RECORD.size}"
        )
    parts = layout.parts
    planes = np.array(
        [plane.layer * len(parts) + parts.index(plane.part) for plane in layout.planes]
    )
    tokens = np.arange(layout.page_tokens)
    heads = layout.first_head + np.arange(layout.local_heads)
    words = np.arange(layout.head_bytes // 8)
    plane, token, head, word = np.ix_(planes << 48, tokens << 16, heads << 32, words)
    return _splitmix64((plane + token + head + word).astype(np.uint64))


def _splitmix64(values: Words) -> Words:
    """Hash each value, so that the masks of neighbouring places differ in about half their bits."""
    mixed: Words = values + np.uint64(0x9E3779B97F4A7C15)
    mixed = (mixed ^ (mixed >> np.uint64(30))) * np.uint64(0xBF58476D1CE4E5B9)
    mixed = (mixed ^ (mixed >> np.uint64(27))) * np.uint64(0x94D049BB133111EB)
    return mixed ^ (mixed >> np.uint64(31))


class PatternPool(KVMemory):
    """A rank's pages, which are filled when computed and read back when committed.

    The simulator's pool remembers what was placed in a page. This one reads it, so that S5 checks
    real memory.

    * sources: the layouts of the prefill ranks, by their position in a replica ("pp0/tp1").
    * request_of: maps this rank's (room, attempt) to the router's. Pages carry the router's, since
      the two sides may count attempts differently.
    * committing: this rank's pair and the router's, of the request that is being read.
    * bytes_verified: the size of all pages read so far in which every byte verified.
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
        """Fill pages as a forward pass would.

        ``first`` is the first one's position in the prompt.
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
        """Return for each source the tag found in its share of each page."""
        layout = self.memory.layout
        layouts = {name: self.sources[place(name)] for name in sources}
        tags_by_page = [read(self.memory, page, layouts) for page in pages]
        for tags in tags_by_page:
            if tags and not any(map(is_corrupt, tags.values())):
                self.bytes_verified += layout.page_bytes * len(layout.planes)
        return {
            name: tuple(self._with_own_pair(tags.get(name)) for tags in tags_by_page)
            for name in sources
        }

    def _with_own_pair(self, tag: PageTag | None) -> PageTag | None:
        """Translate the router's pair to this rank's, which S5 expects.

        The two are swapped, so that another request's page cannot pass for this one's.
        """
        if tag is None or tag.pair not in self.committing:
            return tag
        own_pair, router_pair = self.committing
        return tag._replace(pair=own_pair if tag.pair == router_pair else router_pair)
