"""Checks the requests that wait for the device. A batch shares one event, which is queried once."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection
from typing import Final

from kvpoll.statemachine.ranks.client import Entry

Query = Callable[[], bool]

BATCHES_MAX: Final = 4
"""A request's event is compared with this many pending events.

The requests of a batch are usually adjacent.
"""


def check(
    entries: Collection[Entry],
    awaited: Callable[[Entry], Query | None],
    advance: Callable[[Entry], None],
) -> None:
    """Call ``advance`` for each request, unless its event has just been found pending.

    awaited: the event that a request waits for, if any. A finished event is not shared in this way,
        because the engine may record it again for the next request.
    """
    pending: deque[Query] = deque(maxlen=BATCHES_MAX)
    for entry in list(entries):
        # Advancing one request can remove others from the collection.
        if entry not in entries or awaited(entry) in pending:
            continue
        advance(entry)
        query = awaited(entry)
        if query is not None:
            pending.appendleft(query)
