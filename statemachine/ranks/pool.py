"""Allocates a receiver's aux rows and a simulated engine's KV pages."""

from __future__ import annotations

from kvpoll.spec.trace import Pair, Released, Reserved
from kvpoll.spec.vocabulary import Incarnation
from kvpoll.statemachine.ranks.host import Tracer


class Pool:
    """Keeps a free list of "kv" or "aux" pages. It is LIFO, so a freed page is reused soon."""

    def __init__(self, host: Tracer, node: str, kind: str, size: int) -> None:
        self.host = host
        self.node = node
        self.kind = kind
        self.size = size
        self.free: list[int] = list(range(size))
        self.held: dict[Pair, tuple[int, ...]] = {}

    def reserve(self, incarnation: Incarnation, count: int) -> tuple[int, ...] | None:
        """Allocate ``count`` pages for a request. Returns None if there are too few."""
        remaining = len(self.free) - count
        if remaining < 0:
            return None
        pages = tuple(self.free[remaining:])
        self.held[incarnation.pair] = pages
        del self.free[remaining:]
        host = self.host
        if host.wants(Reserved):
            host.emit(Reserved(host.now, self.node, self.kind, incarnation, pages))
        return pages

    def release(self, incarnation: Incarnation) -> None:
        """Free the pages of a request. A second release is traced too, so that S8 sees it."""
        pages = self.held.pop(incarnation.pair, ())
        self.free.extend(pages)
        host = self.host
        if host.wants(Released):
            host.emit(Released(host.now, self.node, self.kind, incarnation, pages, len(self.free)))
