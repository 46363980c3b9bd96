"""The sweep's steps without a fault. Their lengths follow from those of pages, chunks and pools."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from kvpoll.fuzzing.case import PAGE_TOKENS, PROMPT_MAX, Case, Fault, Request, Step, Wait
from kvpoll.fuzzing.playing.cluster import Cluster

Script = tuple[Step, ...]
"""The steps of one case."""

POOL_PAGES: Final = 10
"""The size of the pools in the cases that fill them. The longest request just fits."""

TINY_POOL_PAGES: Final = 6
"""The size of a pool that the longest prompt does not fit into."""

ANSWERED: Final = Wait(until="answer")

STORED: Final = Wait(turns=4, until="answer")
"""A cache stores a request a few steps after its answer."""

BOUNDARY: Final = 4 * PAGE_TOKENS
"""A length at which a page, a chunk and a window end."""


def shared_prefix() -> Script:
    """Return a long prompt, and then one that begins like it and one that equals it."""
    return (
        Request(room=1, tokens=BOUNDARY + 6, shared=BOUNDARY + 6),
        ANSWERED,
        Request(room=2, tokens=BOUNDARY + 6, shared=40, second=True),
        Request(room=3, tokens=BOUNDARY + 6, shared=BOUNDARY + 6),
    )


def boundaries() -> Script:
    """Return the shortest prompt, and those that end just after, at and just before a boundary."""
    steps: list[Step] = []
    for room, tokens in enumerate((1, BOUNDARY + 1, BOUNDARY, BOUNDARY - 1), start=1):
        steps += [Request(room=room, tokens=tokens, shared=tokens), ANSWERED]
    return tuple(steps[:-1])


def full_pool() -> Iterator[Script]:
    """Yield two prompts that fill decode's pool, and two whose answers outgrow it."""
    half = POOL_PAGES * PAGE_TOKENS // 2
    for tokens, answer in ((half - 1, 4), (half - PAGE_TOKENS - 4, PAGE_TOKENS + 8)):
        yield tuple(Request(room=room, tokens=tokens, answer=answer) for room in (1, 2))


def near_limit() -> Iterator[Script]:
    """Yield prompts around the size of a tiny pool, each with a short one queued behind it."""
    shortest = (TINY_POOL_PAGES - 2) * PAGE_TOKENS
    for tokens in range(shortest, PROMPT_MAX + 1, PAGE_TOKENS // 4):
        yield Request(room=1, tokens=tokens), Request(room=2)


def conversation(driver: type[Cluster], base: Case) -> Script:
    """Return a turn whose answer ends at a boundary, and the next one after its eviction."""
    first = Request(room=1, tokens=BOUNDARY - 2, shared=BOUNDARY - 2, answer=2)
    second = Request(room=2, tokens=BOUNDARY + 6, shared=first.tokens, answered=first.answer)
    return (first, STORED, *eviction(driver, base), second)


def eviction(driver: type[Cluster], base: Case) -> Script:
    """Return the steps after which only a cache has the earlier prompts. Empty without a cache."""
    if driver.cache_faults:
        return tuple(Fault("flush", side, 0.0) for side in base.topology.sides)
    if driver.evicting_pages(base):
        # A flush would empty the engine's own host cache too.
        return (Request(room=11, tokens=PROMPT_MAX), Request(room=12, tokens=PROMPT_MAX), STORED)
    return ()


def fields(driver: type[Cluster]) -> Script:
    """Return a request with each of the driver's request fields."""
    names = enumerate(sorted(driver.fields), start=1)
    return tuple(Request(room=room, tokens=20, shared=20, fields=(name,)) for room, name in names)
