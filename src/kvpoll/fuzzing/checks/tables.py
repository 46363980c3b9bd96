"""Finds the requests that the tables of a connector or backend still name.

After a case, such an entry is a leak. The tables' layout is unknown, so the fuzzer gives its
requests rooms and ids that it can recognize in any key.
"""

from __future__ import annotations

import re
from collections import OrderedDict, deque
from collections.abc import Callable, Iterable
from typing import Final

from kvpoll.fuzzing.case import ROOM_BASE

MARK: Final = "room"
"""In vLLM, every id of a request or a transfer has this word, followed by the room."""

_ID: Final = re.compile(rf"{MARK}{ROOM_BASE // 1000}\d\d\d")
"""Matches the id of a case's request, but not that of a probe.

An idle vLLM takes no step, so a connector may still list its last request.
"""

_ROOM: Final = re.compile(rf"(?:{MARK}|\b)(\d{{4}})(?!\d)")
"""Finds the rooms in the text of some keys: in vLLM's ids, or as SGLang's bare numbers."""

_TOMBSTONES: Final = re.compile("tombstone|terminal|retired|expired|recent|history|seen")
"""The names of tables whose purpose is to remember ended requests."""


class Entries(int):
    """A number of leaked entries. It is an ``int``, so that it fits in a driver's table of sizes.

    rooms: those of the requests that they name.
    """

    rooms: frozenset[int] = frozenset()

    def __add__(self, other: int) -> Entries:
        total = Entries(int(self) + int(other))
        total.rooms = self.rooms | getattr(other, "rooms", frozenset())
        return total

    __radd__ = __add__


def is_room(key: object) -> bool:
    """Return whether a key is one of SGLang's rooms, or a tuple with one."""
    if type(key) is tuple:
        return any(map(is_room, key))
    return type(key) is int and ROOM_BASE < key < 2 * ROOM_BASE


def is_request_id(key: object) -> bool:
    """Return whether a key contains one of vLLM's ids."""
    return isinstance(key, str | bytes | tuple) and bool(_ID.search(str(key)))


def requests_in(
    owner: object, is_request: Callable[[object], bool], is_deep: bool = True
) -> dict[str, int]:
    """Count the keys that name a request, in each attribute of an object that can grow for ever.

    * is_deep: also count in the sets and dictionaries that a dictionary holds.
    """
    found: dict[str, int] = {}
    for name, table in list(vars(owner).items()):
        if not (isinstance(table, dict | set | list | deque) and table):
            continue
        if _is_bounded(table) or _TOMBSTONES.search(name):
            continue
        leaked = [key for key in _keys(table, is_deep) if is_request(key)]
        if leaked:
            entries = Entries(len(leaked))
            entries.rooms = frozenset(map(int, _ROOM.findall(str(leaked))))
            found[name] = entries
    return found


def _is_bounded(table: object) -> bool:
    if isinstance(table, OrderedDict):
        # Without values, this is the usual way to write a set that forgets its oldest members.
        return all(value is None for value in table.values())
    return bool(getattr(table, "maxlen", None))


def _keys(table: Iterable[object], is_deep: bool) -> list[object]:
    keys = list(table)
    if is_deep and isinstance(table, dict):
        for value in list(table.values()):
            if isinstance(value, set | dict):
                keys += value
    return keys
