"""Simulates a model's cache groups beside its attention cache (``[topology.groups.NAME]``).

Each group has its own range of page numbers on a rank. Its pages are allocated with the attention
pages that they belong to, as SGLang does for drafts and windows, so no group runs out before the
attention cache does.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final, NamedTuple

from kvpoll.statemachine.groups import PageGroup

Pages = tuple[int, ...]

SIDES: Final = ("both", "prefill", "decode")
GROUPS_MAX: Final = 16


@dataclass(frozen=True)
class CacheGroup:
    """Describes one cache group of the model.

    tokens: how many tokens at the end of a prompt it holds: a window, 1 for a state, 0 for all.
    on: the sides that have it.
    optional: the other side may lack it.
    last_stage: only the last pipeline stage has it.
    """

    name: str = ""
    tokens: int = 0
    on: str = "both"
    optional: bool = False
    last_stage: bool = False


class Run(NamedTuple):
    """Lists a request's pages in one cache group.

    part: the index of the first among all pages of the request, in decode's order.
    """

    part: int
    pages: Pages


class RankCache(NamedTuple):
    """Lays out the cache groups of one rank beside its attention cache.

    kinds: the groups, beginning with those that most prefill ranks write.
    firsts: the first page number of each group.
    pages: the number of pages in each group.
    """

    kinds: tuple[CacheGroup, ...]
    firsts: tuple[int, ...]
    pages: int
    page_tokens: int

    @property
    def groups(self) -> tuple[PageGroup, ...]:
        """Return all groups in the order of their pages, as ``RankConfig`` takes them."""
        attention = PageGroup(name="", first=0, pages=self.pages)
        others = [
            PageGroup(name=kind.name, first=first, pages=self.pages, optional=kind.optional)
            for kind, first in zip(self.kinds, self.firsts, strict=True)
        ]
        return (attention, *sorted(others, key=lambda group: group.first))

    def runs(self, prompt: Pages, first: int, end: int) -> Iterator[Run]:
        """Yield the attention pages ``prompt[first:end]``, then their pages in each group."""
        yield Run(first, prompt[first:end])
        part = len(prompt)
        for kind, start in zip(self.kinds, self.firsts, strict=True):
            window_pages = -(-kind.tokens // self.page_tokens) if kind.tokens else len(prompt)
            oldest = max(0, len(prompt) - window_pages)
            begin = max(first, oldest)
            pages = tuple(start + page for page in prompt[begin:end])
            yield Run(part=part + begin - oldest, pages=pages)
            part += len(prompt) - oldest

    def spread(self, prompt: Pages, first: int = 0, end: int | None = None) -> Pages:
        """Return the pages of all ``runs``."""
        if end is None:
            end = len(prompt)
        return tuple(page for run in self.runs(prompt, first, end) for page in run.pages)

    def written_by(self, is_last_stage: bool, published: Pages) -> Pages:
        """Return those of decode's pages that a prefill rank has to write."""
        count = sum(
            kind.on == "both" and (is_last_stage or not kind.last_stage) for kind in self.kinds
        )
        # Decode numbers these groups first, right after the attention cache.
        return tuple([page for page in published if page < self.pages * (1 + count)])


def rank_cache(
    model: tuple[CacheGroup, ...], side: str, is_last_stage: bool, pages: int, page_tokens: int
) -> RankCache | None:
    """Return the cache groups of a rank, or None if it has only the attention cache."""
    kinds = [
        kind
        for kind in model
        if kind.on in ("both", side) and (is_last_stage or not kind.last_stage)
    ]
    kinds.sort(key=lambda kind: (kind.on != "both", kind.last_stage))
    if not kinds:
        return None
    firsts = [pages * (1 + index) for index in range(len(kinds))]
    if side == "prefill":
        # The sides number their groups differently, so that only the names can match them.
        firsts.reverse()
    return RankCache(kinds=tuple(kinds), firsts=tuple(firsts), pages=pages, page_tokens=page_tokens)
