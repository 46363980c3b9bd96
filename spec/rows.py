"""Parses one row of a transition table. For example:

    Failed if not has_routes -> Retired because found_late: note_routes, NotifyPrefill(Abort)  # why

In these states, if all guards hold, go to that state (without an arrow: stay), record the cause
unless the room already has one, apply the updates (snake_case, see ``statemachine/words.py``) and
emit the actions (CamelCase). A row that does nothing ends with ``ignored`` or ``illegal``.
``Failed with Exposed -> Draining`` matches a pair of states, poll and lease. A list element that
begins with a space continues the previous row.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator
from typing import Final, NamedTuple

from kvpoll.spec.source import Place, Source

Actions = tuple[tuple[str, tuple[str, ...]], ...]
"""Lists action names, each with its arguments."""

IGNORED: Final = "ignored"
ILLEGAL: Final = "illegal"
POSITION: Final = "@"
"""Only a migrated defect has this sign. The rows that it adds next go above the marked row."""

FORM: Final = "'States if guards -> State because cause: updates, Actions' or 'States ignored'"

_COMMA_OUTSIDE_PARENTHESES: Final = re.compile(r", (?![^(]*\))")
_STATES = r"[A-Z]\w*(?:, [A-Z]\w*)*"
_GUARDS = r"(?:not )?[a-z]\w*(?:, (?:not )?[a-z]\w*)*"
_EFFECT = r"(?:[a-z]\w*|[A-Z]\w*(?:\(\w+(?:, \w+)*\))?)"
_ROW: Final = re.compile(
    rf"(?P<states>{_STATES})(?: with (?P<leases>{_STATES}))?(?: if (?P<guards>{_GUARDS}))?"
    rf"(?: (?P<end>{IGNORED}|{ILLEGAL})|(?: -> (?P<to>[A-Z]\w*))?(?: because (?P<cause>\w+))?"
    rf"(?:: (?P<effects>{_EFFECT}(?:, {_EFFECT})*))?)"
)


class Row(NamedTuple):
    """Describes one transition, which is taken if its guards hold.

    to: the next state, or "" to stay.
    end: "", IGNORED or ILLEGAL.
    cause: what the room records as its first failure cause; "detail" takes it from the fact.
    why: the row's comment.
    place: "file:line".
    defect: the defect that added the row, or "" for the reference.
    """

    guards: tuple[str, ...]
    to: str
    end: str
    cause: str
    updates: tuple[str, ...]
    actions: Actions
    why: str = ""
    place: str = ""
    defect: str = ""

    @property
    def behaviour(self) -> tuple[object, ...]:
        """Return the row's guards and effects, without its comment and origin."""
        return self.guards, self.to, self.end, self.cause, self.updates, self.actions

    def does(self, other: Row) -> bool:
        """Return whether both rows have the same guards and effects."""
        return self.behaviour == other.behaviour

    def __str__(self) -> str:
        """Format the row as in a file, without its states."""
        guards = f" if {', '.join(self.guards)}" if self.guards else ""
        if self.end:
            return f"{guards} {self.end}"
        to = f" -> {self.to}" if self.to else ""
        cause = f" because {self.cause}" if self.cause else ""
        effects = ", ".join([*self.updates, *map(written, self.actions)])
        return guards + to + cause + (f": {effects}" if effects else "")


WORDS: Final[dict[str, Callable[[Row], Iterable[str]]]] = {
    "guard": lambda row: [guard.removeprefix("not ") for guard in row.guards],
    "update": lambda row: row.updates,
    "action": lambda row: map(written, row.actions),
    "cause": lambda row: [row.cause] if row.cause else [],
}
"""For each kind of word, a function here lists those of a row. Code must implement each of them."""


class Line(NamedTuple):
    """Pairs a parsed row with the states that it applies to.

    sign: "+", "-" or POSITION in a defect, else "".
    leases: the states after ``with``, which only a row for pairs has.
    """

    sign: str
    states: tuple[str, ...]
    leases: tuple[str, ...]
    row: Row
    place: Place


def written(action: tuple[str, tuple[str, ...]]) -> str:
    """Format an action as it is written in a file."""
    name, arguments = action
    return f"{name}({', '.join(arguments)})" if arguments else name


def read_lines(source: Source, place: Place, texts: list[str], defect: str = "") -> Iterator[Line]:
    """Parse a list of rows. Raises BadInput for a syntax error."""
    rows: list[tuple[Place, str, str]] = []
    for index, text in enumerate(texts):
        body, _, comment = (part.strip() for part in text.partition("#"))
        if text.startswith(" ") and rows:
            first_place, body_so_far, first_comment = rows.pop()
            rows.append((first_place, f"{body_so_far} {body}", first_comment or comment))
        else:
            rows.append(((*place, index), body, comment))

    for row_place, body, comment in rows:
        sign = body[0] if body.startswith(("+ ", "- ")) else ""
        match = _ROW.fullmatch(body.removeprefix(f"{sign} "))
        # Every part after the states is optional, but states alone are not a row.
        if match is None or match["states"] == match.string:
            raise source.error(row_place, f"{body!r} is not a valid row; write {FORM}")
        updates, actions = read_effects(match["effects"] or "")
        row = Row(
            guards=_names(match["guards"]),
            to=match["to"] or "",
            end=match["end"] or "",
            cause=match["cause"] or "",
            updates=updates,
            actions=actions,
            why=comment,
            place=source.where(row_place),
            defect=defect,
        )
        yield Line(
            sign=sign,
            states=_names(match["states"]),
            leases=_names(match["leases"]),
            row=row,
            place=row_place,
        )


def read_effects(text: str) -> tuple[tuple[str, ...], Actions]:
    """Split a list such as "note_arrival, AnswerDecode(Failed, peer)" into updates and actions."""
    updates = []
    actions = []
    for effect in _COMMA_OUTSIDE_PARENTHESES.split(text):
        name, _, arguments = effect.rstrip(")").partition("(")
        if name[:1].isupper():
            actions.append((name, _names(arguments)))
        elif name[:1].islower():
            updates.append(name)
    return tuple(updates), tuple(actions)


def _names(text: str | None) -> tuple[str, ...]:
    return tuple(text.split(", ")) if text else ()
