"""One row of a table, as people write it and as a machine takes it.

    Failed if not has_routes -> Retired because found_late: note_routes, NotifyPrefill(Abort)  # why

Read it as: in these states, if all guards hold, go there (without an arrow: stay), remember this first cause of a
failure, keep these books (snake_case: ``statemachine/words.py``) and order these actions (CamelCase). ``ignored`` and
``illegal`` end a row that does nothing. ``Failed with Exposed -> Draining`` is a row of a pair of states, poll and
lease. An element of a list that begins with a space goes on with the row before it.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator
from typing import Final, NamedTuple

from kvpoll.spec.source import Place, Source

Actions = tuple[tuple[str, tuple[str, ...]], ...]
"""Names of actions, each with the words in its brackets."""

IGNORED: Final = "ignored"
ILLEGAL: Final = "illegal"
FORM: Final = "'States if guards -> State because cause: updates, Actions' or 'States ignored'"

_STATES = r"[A-Z]\w*(?:, [A-Z]\w*)*"
_GUARDS = r"(?:not )?[a-z]\w*(?:, (?:not )?[a-z]\w*)*"
_EFFECT = r"(?:[a-z]\w*|[A-Z]\w*(?:\(\w+(?:, \w+)*\))?)"
_ROW: Final = re.compile(
    rf"(?P<states>{_STATES})(?: with (?P<leases>{_STATES}))?(?: if (?P<guards>{_GUARDS}))?"
    rf"(?: (?P<end>{IGNORED}|{ILLEGAL})|(?: -> (?P<to>[A-Z]\w*))?(?: because (?P<cause>\w+))?"
    rf"(?:: (?P<effects>{_EFFECT}(?:, {_EFFECT})*))?)"
)


class Row(NamedTuple):
    """What is done in a cell of a table if the guards hold.

    to: "" stays. end: "", IGNORED or ILLEGAL. cause: what the room remembers as its first failure cause ("detail":
    taken from the fact). place: file and line. defect: which one brought the row; "" is the protocol itself.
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

    def does(self, other: Row) -> bool:
        """Do both rows say the same?"""
        return self[:6] == other[:6]

    def __str__(self) -> str:
        """The row as in a file, without its states."""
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
"""What a row says that code has to understand, by kind."""


class Line(NamedTuple):
    """A row with the states in which it stands, and the sign before it: "+", "-" or "". leases: of a row of pairs."""

    sign: str
    states: tuple[str, ...]
    leases: tuple[str, ...]
    row: Row
    place: Place


def written(action: tuple[str, tuple[str, ...]]) -> str:
    """An action as in a file."""
    name, arguments = action
    return f"{name}({', '.join(arguments)})" if arguments else name


def read_lines(source: Source, place: Place, texts: list[str], defect: str = "") -> Iterator[Line]:
    """The rows of a list. Raises BadInput for what is no row."""
    rows: list[tuple[Place, str, str]] = []
    for index, text in enumerate(texts):
        body, _, why = (part.strip() for part in text.partition("#"))
        if text.startswith(" ") and rows:
            begun, before, reason = rows.pop()
            rows.append((begun, f"{before} {body}", reason or why))
        else:
            rows.append(((*place, index), body, why))
    for where, body, why in rows:
        sign = body[0] if body.startswith(("+ ", "- ")) else ""
        found = _ROW.fullmatch(body.removeprefix(f"{sign} "))
        if found is None or found.end("states") == len(found.string):
            raise source.error(where, f"{body!r} is not a valid row; write {FORM}")
        guards, to, end, cause = _names(found["guards"]), found["to"] or "", found["end"] or "", found["cause"] or ""
        updates, actions = read_effects(found["effects"] or "")
        row = Row(guards, to, end, cause, updates, actions, why, source.where(where), defect)
        yield Line(sign, _names(found["states"]), _names(found["leases"]), row, where)


def read_effects(text: str) -> tuple[tuple[str, ...], Actions]:
    """Updates and actions of a list such as "note_arrival, AnswerDecode(Failed, peer)"."""
    parts = [part.rstrip(")").partition("(") for part in re.split(r", (?![^(]*\))", text) if part]
    actions = tuple((name, _names(arguments)) for name, _, arguments in parts if name[0].isupper())
    return tuple(name for name, _, _ in parts if name[0].islower()), actions


def _names(text: str | None) -> tuple[str, ...]:
    return tuple(text.split(", ")) if text else ()
