"""Checks the requests that wait for the device. A batch shares one event, which is queried once."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection, Iterable
from typing import Final

from kvpoll.statemachine.ranks.client import Entry
from kvpoll.statemachine.ranks.host import Timers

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


def need_polling(queries: Iterable[Query], on_event: Callable[[], None]) -> bool:
    """Return whether any of these events must be polled.

    A query may have a method ``announce``, which returns True if it will call ``on_event``.
    """
    for query in queries:
        announce = getattr(query, "announce", None)
        if announce is None or not announce(on_event):
            return True
    return False


def check_now(timers: Timers, interval_s: float, check_device: Callable[[], bool]) -> None:
    """Check the device after an announced event, and poll it if the check asks for that."""
    should_poll = True
    try:
        should_poll = check_device()
    finally:  # An exception in one request must not leave the others waiting.
        if should_poll:
            timers.repeat(interval_s, check_device)
