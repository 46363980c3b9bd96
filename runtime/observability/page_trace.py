"""Trace events for an endpoint's KV pages. The engine allocates them, so they are traced as the
rank takes them.
"""

from __future__ import annotations

from kvpoll.spec.trace import Released, Reserved
from kvpoll.spec.vocabulary import Incarnation
from kvpoll.statemachine.groups import Pages
from kvpoll.statemachine.ranks.host import Host


class PageTrace:
    """Emits Reserved and Released. Several requests may read one source page, as they do with a
    common prefix; a trace knows one owner of a page, which is the first reader until the last one
    has left.
    """

    def __init__(self, host: Host, node: str, size: int) -> None:
        self._host, self._node, self._size = host, node, size
        self._readers: dict[int, list[Incarnation]] = {}

    def taken(self, own: Incarnation, pages: Pages) -> None:
        """A request holds these pages now."""
        fresh = tuple(dict.fromkeys(page for page in pages if page not in self._readers))
        for page in pages:
            self._readers.setdefault(page, []).append(own)
        if fresh:
            self._host.emit(Reserved(self._host.now, self._node, "kv", own, fresh))

    def freed(self, pages: Pages) -> None:
        """A request no longer holds these pages."""
        left: dict[Incarnation, list[int]] = {}
        for page in filter(self._readers.__contains__, pages):
            readers = self._readers[page]
            if len(readers) > 1:
                readers.pop()
            else:
                left.setdefault(readers[0], []).append(page)
        for owner, theirs in left.items():
            for page in theirs:
                self._readers.pop(page, None)
            free = self._size - len(self._readers)
            self._host.emit(Released(self._host.now, self._node, "kv", owner, tuple(theirs), free))
