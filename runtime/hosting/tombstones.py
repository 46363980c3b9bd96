"""Keeps the records of finished requests out of the engine's garbage collections.

A busy rank has tens of thousands of tombstones, and a full collection stops every thread while it
visits them. CPython stops tracking a plain tuple that cannot be part of a cycle, but never a named
one. This module applies the same rule to the records of a tombstone. They stay the same objects,
and reference counting frees them.
"""

from __future__ import annotations

import ctypes
from collections.abc import Callable, Iterable
from gc import is_tracked
from typing import Any, Final, cast

from kvpoll.spec.timers import limiting
from kvpoll.spec.vocabulary import Incarnation
from kvpoll.statemachine.decode.receiver import Receiver
from kvpoll.statemachine.prefill.sender import Sender
from kvpoll.statemachine.ranks.host import Clock
from kvpoll.statemachine.ranks.rank import Rank
from kvpoll.statemachine.ranks.timers import Timers

BATCH: Final = 16
"""Tombstones to handle at once, which is cheaper for each than one at a time."""

_RECORD_TIMERS: Final = limiting("record")

_untrack: Final = ctypes.PYFUNCTYPE(None, ctypes.py_object)(
    ("PyObject_GC_UnTrack", ctypes.pythonapi)
)


def untrack(values: Iterable[Any]) -> bool:
    """Stop tracking the tuples and dictionaries that contain nothing tracked.

    Returns whether none of the values is tracked any more.
    """
    are_all_untracked = True
    for value in filter(is_tracked, values):
        if type(value) is dict:
            is_plain = untrack(value) and untrack(value.values())
        elif isinstance(value, tuple) and not type(value).__dictoffset__:
            # A tuple with a ``__dict__`` is left alone, because it could later join a cycle.
            is_plain = not any(map(is_tracked, value)) or untrack(value)
        else:
            is_plain = False
        if is_plain:
            _untrack(value)
        else:
            are_all_untracked = False
    return are_all_untracked


def records_of(rank: Rank, own: Incarnation) -> tuple[object, ...]:
    """Return what a rank keeps for a room that has ended."""
    number = own.room
    key = rank.key(own)
    rooms = own, rank.rooms.get(number), rank.former.get(number)
    if isinstance(rank, Sender):
        decodes = rank.decodes
        tables = decodes.destinations, decodes.askers, decodes.waiters
        return *rooms, rank.attempts.uses.get(number), *[table.get(key) for table in tables]
    receiver = cast(Receiver, rank)
    return *rooms, receiver.routes.get(key), receiver.endings.ends.get(own)


class UntrackingTimers(Timers):
    """Runs a rank's timers, and untracks a room's records after it has become a tombstone."""

    def __init__(
        self,
        host: Clock,
        durations_s: dict[str, float],
        fire: Callable[[Incarnation, str], None],
        records: Callable[[Incarnation], Iterable[object]],
    ) -> None:
        super().__init__(host, durations_s, fire)
        self._records = records
        self._recent: list[Incarnation] = []

    def arm(self, incarnation: Incarnation, name: str) -> None:
        """Start a timer."""
        Timers.arm(self, incarnation, name)
        if name in _RECORD_TIMERS:
            # This room is left for the next batch, because its step is still changing its records.
            if len(self._recent) >= BATCH:
                untrack([record for own in self._recent for record in self._records(own)])
                self._recent.clear()
            self._recent.append(incarnation)
