"""Reads as much of a trace as can be shown.

It stops at a damaged line, and keeps at most a window around the first violation.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from typing import Any, Final

from kvpoll.judge.trace import Trace
from kvpoll.spec.source import BadInput
from kvpoll.spec.trace import Violated

EVENTS_MAX: Final = 600_000
"""The most events that an excerpt keeps.

Browsers limit the height of a page, and so the number of its rows.
"""


class Salvaged(Trace):
    """A trace that ends at its first unreadable line instead of raising.

    damage: the error, if there was one.
    """

    damage: str | None = None

    def __iter__(self) -> Iterator[Any]:
        try:
            yield from super().__iter__()
        except BadInput as error:
            self.damage = str(error)


class Excerpt:
    """Keeps the last ``limit`` events.

    If there are more, it stops collecting soon after the first violation.
    """

    def __init__(self, limit: int = EVENTS_MAX) -> None:
        self.events: deque[Any] = deque(maxlen=limit)
        self._limit = limit
        self._seen = 0
        self._stop: int | None = None

    def append(self, event: Any) -> None:
        """Offer the next event."""
        self._seen += 1
        if self._stop is None and isinstance(event, Violated):
            self._stop = max(self._limit, self._seen + self._limit // 4)
        if self._stop is None or self._seen <= self._stop:
            self.events.append(event)

    @property
    def notices(self) -> list[str]:
        """What was left out, if anything."""
        if self._seen <= self._limit:
            return []
        last = min(self._seen, self._stop or self._seen)
        return [f"Only events {last - self._limit + 1:,} to {last:,} of {self._seen:,} are shown."]
