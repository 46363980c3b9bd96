"""Finds the requests that the tables of a connector or backend still name."""

from __future__ import annotations

import re
from collections import OrderedDict, deque
from collections.abc import Callable
from typing import Any, Final

from kvpoll.fuzzing.case import ROOM_BASE

MARK: Final = "room"
"""In vLLM, every id of a request or a transfer has this word, followed by the room."""

_ID: Final = re.compile(rf"{MARK}{ROOM_BASE // 1000}\d\d\d")
"""Leaves out the probes: an idle vLLM takes no step, so a connector may still list its last
request.
"""

_ROOM: Final = re.compile(rf"(?:{MARK}|\b)(\d{{4}})(?!\d)")

_TOMBSTONES: Final = re.compile("tombstone|terminal|retired|expired|recent|history|seen")
"""The names of tables whose purpose is to remember ended requests."""


class Entries(int):
    """A number of leaked entries. rooms: those of the requests that they name."""

    rooms: frozenset[int] = frozenset()

    def __add__(self, other: int) -> Entries:
        total = Entries(int(self) + int(other))
        total.rooms = self.rooms | getattr(other, "rooms", frozenset())
        return total

    __radd__ = __add__


def is_room(key: Any) -> bool:
    """Whether a key is one of SGLang's rooms, or a tuple with one."""
    return (
        any(map(is_room, key))
        if type(key) is tuple
        else type(key) is int and ROOM_BASE < key < 2 * ROOM_BASE
    )


def is_request_id(key: Any) -> bool:
    """Whether a key contains one of vLLM's ids."""
    return isinstance(key, str | bytes | tuple) and bool(_ID.search(str(key)))


def _is_bounded(table: object) -> bool:
    """An ``OrderedDict`` without values is the usual way to write a set that forgets its oldest
    members.
    """
    if isinstance(table, OrderedDict):
        return all(each is None for each in table.values())
    return bool(getattr(table, "maxlen", None))


def requests_in(
    owner: Any, is_request: Callable[[Any], bool], is_deep: bool = True
) -> dict[str, int]:
    """For each unbounded container among an object's attributes, how many of its keys or items name
    a request.

    is_deep: also count in the sets and dictionaries that a dictionary holds. SGLang cleans those at
    its next heartbeat.
    """
    found: dict[str, int] = {}
    for name, table in list(vars(owner).items()):
        if isinstance(table, dict | set | list | deque) and table and not _is_bounded(table):
            values = table.values() if is_deep and isinstance(table, dict) else ()
            keys = [
                *table,
                *(key for each in values if isinstance(each, set | dict) for key in each),
            ]
            if (named := list(filter(is_request, keys))) and not _TOMBSTONES.search(name):
                found[name] = entries = Entries(len(named))
                entries.rooms = frozenset(map(int, _ROOM.findall(str(named))))
    return found
