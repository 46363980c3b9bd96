"""Writes the steps of an order (``order.py``) as lines of text, and parses them back.

An order is a scenario's fixed interleaving, such as a counterexample of the explorer.

Both directions follow the same two tables, so they cannot disagree: the ``SENTENCE`` of each class,
and ``_SYNTAX`` for the fields in it. This is the only code that looks into a line.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from enum import StrEnum
from functools import cache, partial
from string import Formatter
from typing import Any, Final, NamedTuple, TypeVar

from msgspec.structs import replace

from kvpoll.sim.inputs.order import (
    STEP_KINDS,
    AbortingSide,
    HttpFault,
    HttpRequest,
    OrderStep,
    PendingCall,
    Phrase,
    TimerId,
    Unsettled,
    Urgency,
    WriteId,
)

PhraseT = TypeVar("PhraseT", bound=Phrase)

THEN: Final = " + "
"""Precedes each of the calls that follow a step."""


def line_of(step: OrderStep) -> str:
    """Return the line that stores a step in a file."""
    return THEN.join(text_of(phrase) for phrase in (step, *step.then))


def text_of(phrase: Phrase) -> str:
    """Return the text of something that a step refers to, or of a step without its ``then``."""
    words = {name: _SYNTAX[name].write(getattr(phrase, name)) for name in _fields(type(phrase))}
    return phrase.SENTENCE.format_map(words)


def parse_line(line: str) -> OrderStep | None:
    """Return the step that a line stores, or None if it has no valid form."""
    sentence, *following = line.split(THEN)
    if sentence.endswith(" restarts"):  # This form may leave out its second half.
        sentence += ": and is back"
    if not all(following):  # A " + " has no call after it.
        return None
    for kind in STEP_KINDS:
        if _regex(kind).fullmatch(sentence):
            step = _parse(kind, sentence)
            calls = tuple(_parse(PendingCall, text) for text in following)
            return replace(step, then=calls)
    return None


def nodes_in(line: str) -> list[str]:
    """Return every engine, rank and bootstrap server that a line mentions, also within a name."""
    return re.findall(r"\b[BDP]\d+(?:/\w+)*", line)


def _parse(kind: type[PhraseT], text: str) -> PhraseT:
    """Parse a text that is known to have the form of ``kind``."""
    found = _regex(kind).fullmatch(text)
    assert found is not None, f"{text!r} is no {kind.SENTENCE!r}"
    return kind(**{name: _SYNTAX[name].read(words) for name, words in found.groupdict().items()})


@cache
def _fields(kind: type[Phrase]) -> tuple[str, ...]:
    """Return the names of the fields in a sentence."""
    return tuple(name for _, name, _, _ in Formatter().parse(kind.SENTENCE) if name)


@cache
def _regex(kind: type[Phrase]) -> re.Pattern[str]:
    """Return the regular expression of a sentence, with a named group for each field."""
    pattern = ""
    for literal, name, _, _ in Formatter().parse(kind.SENTENCE):
        pattern += re.escape(literal)
        if name:
            pattern += f"(?P<{name}>{_SYNTAX[name].pattern})"
    return re.compile(pattern)


# -- the syntax of each field


class _Syntax(NamedTuple):
    """How a field is written.

    * pattern: a regular expression for its text, without capturing groups.
    * read, write: convert that text to the field's value, and back.
    """

    pattern: str
    read: Callable[[str], Any] = str
    write: Callable[[Any], str] = str


def _table(texts: dict[Any, str]) -> _Syntax:
    """Return the syntax of a field with few values, given the text of each."""
    values = {text: value for value, text in texts.items()}
    return _Syntax("|".join(map(re.escape, values)), values.__getitem__, texts.__getitem__)


def _flag(if_true: str, if_false: str = "") -> _Syntax:
    return _table({True: if_true, False: if_false})


def _enum(kind: type[StrEnum]) -> _Syntax:
    return _table({member: member.value for member in kind})


def _optional(prefix: str, pattern: str) -> _Syntax:
    """Return the syntax of a string that follows ``prefix``. None is left out, with the prefix."""
    return _Syntax(
        pattern=f"(?:{prefix}{pattern})??",
        read=lambda text: text.removeprefix(prefix) if text else None,
        write=lambda value: "" if value is None else prefix + value,
    )


def _nested(kind: type[Phrase], pattern: str) -> _Syntax:
    """Return the syntax of a field that has a sentence of its own, which ``pattern`` matches."""
    return _Syntax(pattern, partial(_parse, kind), text_of)


def _write_seconds(seconds: float) -> str:
    # The format "g" would give a large number an exponent, which a line cannot have.
    return str(int(seconds)) if seconds == int(seconds) else f"{seconds:g}"


def _write_state(state: Unsettled) -> str:
    article = "an" if state is Unsettled.UNCONFIRMED else "a"
    return f"{article} {state}"


_WORD: Final = _Syntax(r"\S+")
_NUMBER: Final = _Syntax(r"\d+", read=int)
_ANY_NODE: Final = _Syntax(r"[BDPR]\S*")
_RANKS: Final = _Syntax(r"[DP]\d\S*")
_FIRST_TOKEN: Final = "first token"

_SYNTAX: Final[dict[str, _Syntax]] = {
    # Nodes
    "node": _ANY_NODE,
    "sender": _ANY_NODE,
    "other_node": _ANY_NODE,
    "process": _RANKS,
    "peer": _RANKS,
    "engine": _Syntax(r"[DP]\d+"),
    "prefill": _Syntax(r"P\d+"),
    "server": _Syntax(r"B\d+"),
    "target": _WORD,
    # Requests
    "rid": _WORD,
    "room": _NUMBER,
    "attempt": _NUMBER,
    "shift": _NUMBER,
    "side": _enum(AbortingSide),
    "method": _WORD,
    # Messages
    "message": _Syntax(r".+"),
    "commands": _Syntax(r".+", read=lambda text: tuple(text.split(", ")), write=", ".join),
    "cause": _Syntax(
        r".+",
        read=lambda text: None if text == _FIRST_TOKEN else text,
        write=lambda cause: cause or _FIRST_TOKEN,
    ),
    "is_duplicated": _flag(" twice"),
    "loses_messages": _flag("are lost", "arrive"),
    # The bootstrap server
    "request": _nested(HttpRequest, r"\S+ \S+(?: .*)?"),
    "route": _Syntax(r"\S+ \S+"),
    "detail": _optional(" ", r".*?"),
    "caller": _optional(" for ", r"\S+"),
    "http_fault": _table({None: ""} | {fault: f" {fault}" for fault in HttpFault}),
    "late_servers": _Syntax(
        r"(?: without B\d+(?:, B\d+)*)?",
        read=lambda text: tuple(re.findall(r"B\d+", text)),
        write=lambda servers: f" without {', '.join(servers)}" if servers else "",
    ),
    "has_amnesia": _flag("forgets", "remembers"),
    # Pending calls and time
    "call": _nested(PendingCall, r".+"),
    "may_be_absent": _flag(" if pending"),
    "name": _Syntax(r".+?"),
    "index": _Syntax(  # The text counts from 1, and the first of several has no number.
        r"(?: #[1-9]\d*)?",
        read=lambda text: int(text.removeprefix(" #")) - 1 if text else 0,
        write=lambda index: f" #{index + 1}" if index else "",
    ),
    "urgency": _enum(Urgency),
    "timer": _nested(TimerId, r"\S+ of room \d+/\d+"),
    "timer_name": _WORD,
    "is_early": _flag(" early"),
    "is_alone": _flag(" before all others"),
    "seconds": _Syntax(r"\d+(?:\.\d+)?", read=float, write=_write_seconds),
    # Writes and reads
    "write": _nested(WriteId, r"chunk \d+ of room \d+/\d+ to \S+"),
    "chunk": _NUMBER,
    "is_read": _flag("read from", "write of"),
    "is_late": _flag("late "),
    "is_unconfirmed": _flag(" unconfirmed"),
    "state": _Syntax(
        f"an? (?:{'|'.join(Unsettled)})",
        read=lambda text: Unsettled(text.split()[-1]),
        write=_write_state,
    ),
}
"""The syntax of each field, by its name. A name means the same in every sentence."""
