"""Pairs prefill's cache groups with decode's, and finds where the pages of each one go.

A cache is a set of groups, such as full attention, a sliding window, a draft model or Mamba's
state. Each has its own pages. A rank numbers its pages through all of its groups, so a request
holds one list of pages, and one lease covers them all. Within a group, the n-th page that prefill
sends fills the n-th page that decode has published.

Groups are matched by name; those without a name, by position. An optional group may be absent on
the other side, and is then not transferred.
"""

from __future__ import annotations

from abc import abstractmethod
from bisect import bisect_left, bisect_right
from collections.abc import Collection, Iterable, Sequence
from functools import partial
from itertools import count, pairwise
from typing import NamedTuple, Protocol

Pages = Sequence[int]
"""Page numbers come as a tuple or a ``CompactPages``. The ranks never iterate over a long list."""


class PageSet(Protocol):
    """Holds page numbers like a ``set``. A host may supply a faster one for long lists."""

    def isdisjoint(self, pages: Pages, /) -> bool: ...
    def update(self, pages: Pages, /) -> None: ...
    def difference_update(self, pages: Pages, /) -> None: ...
    def __contains__(self, page: int, /) -> bool: ...


class CompactPages(Sequence[int]):
    """Lets a host keep a long list of pages in an array."""

    @abstractmethod
    def join(self, parts: Sequence[Pages]) -> Pages:
        """Return the pages of all parts, in order."""

    @abstractmethod
    def split(self, firsts: Sequence[int]) -> list[Pages]:
        """Split the pages by value, keeping their order. Each of ``firsts`` begins a new part."""


def joined(*parts: Pages) -> Pages:
    """Concatenate lists of pages."""
    whole: tuple[int, ...] = ()
    for part in parts:
        # The exact type is tested first, because isinstance is slow for an abstract class.
        if type(part) is not tuple and isinstance(part, CompactPages):
            return part.join(parts)
        whole += tuple(part)
    return whole


class PageGroup(NamedTuple):
    """Describes one cache group of a rank.

    first: the number of its first page.
    pages: how many pages it has.
    layers: its layer ids, where those are modelled.
    optional_layers: those of them that the other side may lack.
    """

    name: str
    first: int
    pages: int
    optional: bool = False
    layers: tuple[int, ...] = ()
    optional_layers: tuple[int, ...] = ()


class Span(NamedTuple):
    """Locates the pages of one group in a list of published pages."""

    first: int
    pages: int


def partners(prefill: Sequence[PageGroup], decode: Sequence[PageGroup]) -> list[int | None]:
    """Return, for each prefill group, the index of the decode group that it fills, or None."""
    prefill_keys = _keys(prefill, decode)
    decode_keys = _keys(decode, prefill)
    return [decode_keys.index(key) if key in decode_keys else None for key in prefill_keys]


def _keys(groups: Sequence[PageGroup], others: Sequence[PageGroup]) -> list[str | int]:
    """Return what each group is matched by: its name, or its position.

    A peer that names no group is taken to have all of them, or else the required ones.
    """
    is_unnamed = not any(group.name for group in others)
    if is_unnamed and len(others) == len(groups):
        return list(range(len(groups)))
    is_by_position = is_unnamed and len(others) == sum(not group.optional for group in groups)
    position = count()
    keys: list[str | int] = []
    for group in groups:
        is_by_name = group.name and (group.optional or not is_by_position)
        keys.append(group.name if is_by_name else next(position))
    return keys


def unmatched(
    prefill: Sequence[PageGroup], decode: Sequence[PageGroup], is_only_stage: bool
) -> str | None:
    """Return why two caches do not fit, or None.

    is_only_stage: prefill is no pipeline. One of several stages may lack a named group of decode.
    """
    found = partners(prefill, decode)
    for group, partner in zip(prefill, found, strict=True):
        # Decode would count these as written, because prefill lists them among its layers.
        unsent = set(group.layers if group.optional else group.optional_layers)
        unsent.difference_update(() if partner is None else decode[partner].layers)
        if any(not unsent.isdisjoint(other.layers) for other in decode):
            return (
                f"decode has the layers of prefill's cache group {group.name!r} in another group; "
                "use the same names"
            )
    unpaired = [
        ("decode", group) for group, partner in zip(prefill, found, strict=True) if partner is None
    ]
    unpaired += [("prefill", group) for index, group in enumerate(decode) if index not in found]
    for lacking_side, group in unpaired:
        if not group.name:
            problem = (
                f"groups of caches differ: prefill has {len(prefill)}, decode has {len(decode)}"
            )
            return f"{problem}; serve the same model on both sides"
        if not group.optional and (lacking_side == "decode" or is_only_stage):
            return (
                f"{lacking_side} lacks the cache group {group.name!r}; "
                "serve the same model with the same options on both"
            )
    return None


def required_layers(groups: Sequence[PageGroup], stages: Iterable[Collection[int]]) -> list[int]:
    """Return the layers of a decode rank that need a writer.

    An optional part needs none if no prefill stage has any of its layers.
    """
    written = {layer for stage in stages for layer in stage}
    optional = [group.layers if group.optional else group.optional_layers for group in groups]
    absent = {layer for layers in optional if written.isdisjoint(layers) for layer in layers}
    return [layer for group in groups for layer in group.layers if layer not in absent]


def split(groups: Sequence[PageGroup], pages: Pages) -> list[Pages]:
    """Split pages by group, in order. A number outside the pool counts for the nearest group."""
    firsts = [group.first for group in groups[1:]]
    if isinstance(pages, CompactPages):
        return pages.split(firsts)
    group_of = partial(bisect_right, firsts)
    ordered = tuple(sorted(pages, key=group_of))
    edges = [bisect_left(ordered, index, key=group_of) for index in range(len(groups) + 1)]
    return [ordered[begin:end] for begin, end in pairwise(edges)]


def arranged(
    prefill: Sequence[PageGroup], decode: Sequence[PageGroup], pages: Pages
) -> tuple[Pages, tuple[Span | None, ...]]:
    """Sort published pages by group.

    Also returns, for each group of prefill, where its targets are; None if decode lacks it.
    """
    parts = split(decode, pages)
    spans = []
    first = 0
    for part in parts:
        spans.append(Span(first=first, pages=len(part)))
        first += len(part)
    targets = [None if index is None else spans[index] for index in partners(prefill, decode)]
    return joined(*parts), tuple(targets)
