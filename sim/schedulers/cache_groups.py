"""The cache groups of a simulated model beside its attention cache: ``[topology.groups.NAME]`` of a
scenario.

Each group has its own range of page numbers on a rank. Its pages are allocated with the attention
pages that they belong to, as SGLang does for drafts and windows, so no group runs out before the
attention cache does.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final, NamedTuple

from kvpoll.statemachine.groups import Group

Pages = tuple[int, ...]

SIDES: Final = ("both", "prefill", "decode")
GROUPS_MAX: Final = 16


@dataclass(frozen=True)
class CacheGroup:
    """One group of the model.

    tokens: it holds only so many tokens at the end of a prompt (a window; 1 for a state), or all if
    0. on: the sides that have it. optional: the other side may lack it. last_stage: of a pipeline,
    only the last stage has it.
    """

    name: str = ""
    tokens: int = 0
    on: str = "both"
    optional: bool = False
    last_stage: bool = False


class Run(NamedTuple):
    """Pages of one group. part: the place of the first among all pages of the request, in decode's
    order.
    """

    part: int
    pages: Pages


class RankCache(NamedTuple):
    """The groups of one rank. kinds: first those that most prefill ranks write. firsts: the first
    page of each.
    """

    kinds: tuple[CacheGroup, ...]
    firsts: tuple[int, ...]
    pages: int
    page_tokens: int

    @property
    def groups(self) -> tuple[Group, ...]:
        """As ``RankConfig`` takes them."""
        named = [
            Group(each.name, first, self.pages, each.optional)
            for each, first in zip(*self[:2], strict=True)
        ]
        return (Group("", 0, self.pages), *sorted(named, key=lambda each: each.first))

    def runs(self, prompt: Pages, first: int, end: int) -> Iterator[Run]:
        """What belongs to the attention pages ``prompt[first:end]``: themselves, and the pages of
        each group.
        """
        yield Run(first, prompt[first:end])
        part = len(prompt)
        for kind, start in zip(self.kinds, self.firsts, strict=True):
            oldest = max(0, len(prompt) + -kind.tokens // self.page_tokens) if kind.tokens else 0
            begin = max(first, oldest)
            yield Run(part + begin - oldest, tuple([start + page for page in prompt[begin:end]]))
            part += len(prompt) - oldest

    def spread(self, prompt: Pages, first: int = 0, end: int | None = None) -> Pages:
        """The pages of all ``runs``."""
        return tuple(
            [
                page
                for run in self.runs(prompt, first, len(prompt) if end is None else end)
                for page in run[1]
            ]
        )

    def written_by(self, is_last_stage: bool, published: Pages) -> Pages:
        """Those of decode's pages that a prefill rank has to write."""
        count = sum(
            each.on == "both" and (is_last_stage or not each.last_stage) for each in self.kinds
        )
        return tuple([page for page in published if page < self.pages * (1 + count)])


def rank_cache(
    model: tuple[CacheGroup, ...], side: str, is_last_stage: bool, pages: int, page_tokens: int
) -> RankCache | None:
    """The groups of a rank; None without any. Prefill numbers them in reverse, so that only their
    names match them.
    """
    own = [
        each
        for each in model
        if each.on in ("both", side) and (is_last_stage or not each.last_stage)
    ]
    own.sort(key=lambda each: (each.on != "both", each.last_stage))
    firsts = [pages * (1 + index) for index in range(len(own))]
    return (
        RankCache(tuple(own), tuple(firsts[:: -1 if side == "prefill" else 1]), pages, page_tokens)
        if own
        else None
    )
