"""The fields of the simulated messages, by which a fault or a hook reads and changes one.

A field is a path into the arguments of the call that delivers a message. For a typed message, those
are (receiver, message), and the fields follow from its type.
"""

from __future__ import annotations

from typing import Any, Final, get_args

from kvpoll.sim.schedulers.messages import EngineMessage
from kvpoll.spec.vocabulary import MESSAGES, Incarnation
from kvpoll.statemachine.ranks.host import Destination, Request
from kvpoll.statemachine.ranks.messages import Message

Path = tuple[int, ...]

AUX_ROW: Final = "AuxRow"
"""The name under which the fault ``message_field`` finds the aux row. Its paths lead into a
``RowOwner``.
"""


TYPES: Final[dict[str, Any]] = {each.__name__: each for each in get_args(Message | EngineMessage)}
"""The typed messages, by the first word of their names."""

HIDDEN: Final = frozenset({"reason", "ring", "memory", "nbytes", "groups", "spans", "is_read"})
"""The fields that have no effect in a simulation, or no value that a scenario could give."""


def _fields(kind: Any, path: Path) -> dict[str, Path]:
    """The fields of a named tuple, with those of the tuples inside it."""
    found: dict[str, Path] = {}
    for place, name in enumerate(kind._fields):
        inner = (*path, place)
        if name == "addressed":
            found |= {} if name in kind._field_defaults else _incarnation("", inner)
        elif name in ("sender", "incarnation"):
            found |= _incarnation("sender_", inner)
        elif name == "destination":
            found |= _fields(Destination, inner)
        elif name == "report":
            found["poll"] = (*inner, 0)
        elif name not in HIDDEN:
            found[name] = inner
    return found


def _incarnation(prefix: str, path: Path) -> dict[str, Path]:
    return {prefix + name: (*path, place) for place, name in enumerate(Incarnation._fields)}


def _inside(path: Path, fields: tuple[str, ...], *names: str) -> dict[str, Path]:
    return {name: (*path, fields.index(name)) for name in names}


FIELDS: Final[dict[str, dict[str, Path]]] = {name: {} for name in MESSAGES} | {
    "Request": {"room": (2, 1, 1, 0), "attempt": (2, 1, 1, 1)}
    | _inside((2, 1), Request._fields, "input_tokens", "output_tokens", "prefill", "prefill_dp"),
    "Cancel": {"rid": (2, 1), "cause": (2, 2)},
    "FirstToken": {"rid": (0, 0)},
    "Error": {"rid": (0, 0), "cause": (2,)},
    **{
        name: _fields(kind, (1,))
        for name in MESSAGES
        if (kind := TYPES.get(name.partition(" ")[0]))
    },
    AUX_ROW: {"room": (0, 0), "attempt": (0, 1), "first_token": (1,)},
}
"""Message -> field -> path. ``room``, ``attempt`` and ``epoch`` are the receiver's, as the sender
knows them.
"""

EMPTY: Final[dict[str, Any]] = {
    **dict.fromkeys(("node", "outcome", "rid", "cause", "first_token"), ""),
    **dict.fromkeys(("pages", "commands", "batch", "verdicts", "rids"), ()),
    **dict.fromkeys(("asks_first", "has_published"), False),
    "row": None,
}
"""What an emptied field holds, if not 0."""


def problem_with(field: str, value: object) -> str | None:
    """Why a scenario cannot give a field this value, or None. "" empties a field of any type."""
    empty = EMPTY.get(field, 0)
    if value == "":
        return None
    if field == "pages":
        fits = isinstance(value, list) and all(type(each) is int and each >= 0 for each in value)
        return None if fits else "a list of page numbers"
    if empty == ():
        return "left out, which empties it"
    if isinstance(empty, bool | str):
        return None if type(value) is type(empty) else "true or false" if empty is False else "text"
    return None if type(value) is int and value >= 0 else "a non-negative integer"


def value_for(field: str, given: Any) -> Any:
    """What a field holds after a scenario has given it this value."""
    return (
        EMPTY.get(field, 0) if given == "" else tuple(given) if isinstance(given, list) else given
    )


def read(parts: Any, path: Path) -> Any:
    """The value at a path."""
    for place in path:
        parts = parts[place]
    return parts


def changed(parts: Any, path: Path, value: Any) -> Any:
    """A copy with another value at a path."""
    if not path:
        return value
    place = path[0]
    return tuple.__new__(
        type(parts), (*parts[:place], changed(parts[place], path[1:], value), *parts[place + 1 :])
    )
