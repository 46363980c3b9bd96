"""The fields of the simulated messages, by which a fault or a hook reads and changes one.

A message in flight is the argument tuple of the call that delivers it, and everything inside is a
tuple too. So a field is a *path*: the indexes that lead to it. The arguments are:

* (receiver, message) between ranks, where the paths follow from the message's type;
* (engine, request, command) from the router, as in ``sim/schedulers/messages.py``;
* (request, side, cause) to the router.
"""

from __future__ import annotations

from typing import Any, Final, get_args

from kvpoll.sim.schedulers.messages import EngineMessage
from kvpoll.spec.vocabulary import MESSAGES, Incarnation
from kvpoll.statemachine.ranks.host import Request
from kvpoll.statemachine.ranks.messages import Destination, Message

Path = tuple[int, ...]

AUX_ROW: Final = "AuxRow"
"""The aux row's name in the fault ``message_field``. Its paths lead into a ``RowOwner``."""

TYPES: Final[dict[str, Any]] = {kind.__name__: kind for kind in get_args(Message | EngineMessage)}
"""The types of the messages between ranks, by the first word of their names in traces."""

HIDDEN: Final = frozenset({
    "name", "reason", "ring", "memory", "nbytes", "groups", "spans", "is_read",
    "receipt", "digest_bytes", "writer_sizes",
})  # fmt: skip
"""The fields that have no effect in a simulation, or no value that a scenario could give."""


def _paths_in(record: Any, path: Path) -> dict[str, Path]:
    """Return the paths of a named tuple's fields, with those of the tuples inside it."""
    paths: dict[str, Path] = {}
    for index, name in enumerate(record._fields):
        field_path = (*path, index)
        if name == "addressed":
            # A message that has a default there is about no particular room.
            if name not in record._field_defaults:
                paths |= _incarnation_paths("", field_path)
        elif name in ("sender", "incarnation"):
            paths |= _incarnation_paths("sender_", field_path)
        elif name == "destination":
            paths |= _paths_in(Destination, field_path)
        elif name == "report":
            paths["poll"] = (*field_path, 0)
        elif name not in HIDDEN:
            paths[name] = field_path
    return paths


def _incarnation_paths(prefix: str, path: Path) -> dict[str, Path]:
    return {prefix + name: (*path, index) for index, name in enumerate(Incarnation._fields)}


def _request_paths() -> dict[str, Path]:
    """Return the paths into the router's command ("open", request)."""
    request = (2, 1)
    pair = (*request, Request._fields.index("pair"))
    paths: dict[str, Path] = {"room": (*pair, 0), "attempt": (*pair, 1)}
    for name in ("input_tokens", "output_tokens", "prefill", "prefill_dp"):
        paths[name] = (*request, Request._fields.index(name))
    return paths


def _all_paths() -> dict[str, dict[str, Path]]:
    paths: dict[str, dict[str, Path]] = {name: {} for name in MESSAGES}
    paths["Request"] = _request_paths()
    paths["Cancel"] = {"rid": (2, 1), "cause": (2, 2)}
    paths["FirstToken"] = {"rid": (0, 0)}
    paths["Error"] = {"rid": (0, 0), "cause": (2,)}
    for name in MESSAGES:
        type_name, _, _ = name.partition(" ")
        if type_name in TYPES:
            paths[name] = _paths_in(TYPES[type_name], (1,))
    paths[AUX_ROW] = {"room": (0, 0), "attempt": (0, 1), "first_token": (1,)}
    return paths


FIELDS: Final = _all_paths()
"""Message -> field -> path.

``room``, ``attempt`` and ``epoch`` are the receiver's, as the sender knows them.
"""


def fields_in(name: str, parts: Any) -> dict[str, Path]:
    """Return the fields of a message in flight. A declared one has those of its type."""
    return FIELDS[name if name in FIELDS else type(parts[1]).__name__]


EMPTY: Final[dict[str, Any]] = {
    **dict.fromkeys(("node", "outcome", "rid", "cause", "first_token"), ""),
    **dict.fromkeys(("pages", "commands", "batch", "verdicts", "rids"), ()),
    **dict.fromkeys(("asks_first", "has_published"), False),
    "row": None,
}
"""What an emptied field holds, if not 0. This also gives each field's type."""


def problem_with(field: str, value: object) -> str | None:
    """Return what a scenario must give for this field in place of ``value``, or None if that fits.

    "" is valid for a field of any type, and empties it.
    """
    if value == "":
        return None
    if field == "pages":
        is_page_list = isinstance(value, list) and all(map(_is_count, value))
        return None if is_page_list else "a list of page numbers"
    empty = EMPTY.get(field, 0)
    if isinstance(empty, tuple):
        return "left out, which empties it"
    if isinstance(empty, bool):
        return None if isinstance(value, bool) else "true or false"
    if isinstance(empty, str):
        return None if isinstance(value, str) else "text"
    return None if _is_count(value) else "a non-negative integer"


def _is_count(value: object) -> bool:
    return type(value) is int and value >= 0  # ``isinstance`` would accept a bool.


def value_for(field: str, given: Any) -> Any:
    """Return what a field holds after a scenario has given it this value."""
    if given == "":
        return EMPTY.get(field, 0)
    return tuple(given) if isinstance(given, list) else given


def read(parts: Any, path: Path) -> Any:
    """Return the value at a path in nested tuples."""
    for index in path:
        parts = parts[index]
    return parts


def changed(parts: Any, path: Path, value: Any) -> Any:
    """Return a copy of nested tuples with another value at a path."""
    if not path:
        return value
    index = path[0]
    items = list(parts)
    items[index] = changed(items[index], path[1:], value)
    # This builds plain and named tuples alike, whose constructors take different arguments.
    return tuple.__new__(type(parts), items)
