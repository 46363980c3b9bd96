"""Reads the words that a defect declares for the sender and the receiver (docs/defects.md).

    messages.Renew = { to = "sender" }
    [sender]
    timers.lease = { lasts_s = 30, during = ["Transferring"], limits = "request" }
    counters.misses = 3

Each declaration gives the role's rows new facts, guards, updates or actions. This module names
them, ``statemachine/declared.py`` carries them out, and ``declared_rows.py`` checks their use.
Everything is finite but the sets, so the explorer and the proof need no help from the user.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, field, fields
from typing import Any, Final, NamedTuple

from kvpoll.spec.source import BadInput, Place, Source
from kvpoll.spec.timers import NAMES, TIMERS, Timer
from kvpoll.spec.vocabulary import MESSAGES, POLL_NUMBERS

ROLES: Final = tuple(TIMERS)
"""These roles can have declarations."""

FORMS: Final = {"substates": dict, "timers": dict, "flags": list, "counters": dict, "sets": list}
"""The keys under such a role that declare something."""

SEND: Final = "Send"
REPLY: Final = "Reply"
SENDS_DECLARED: Final = (SEND, REPLY)
"""These actions send a declared message: to all peers of the room, or to the one that asked."""

COUNTER_MAX: Final = 16
"""The explorer and the proof try every value of a counter."""

DURATIONS_S: Final = (0.01, 86_400.0)
"""The range of a timer's duration. A shorter one that restarts itself would occupy its rank."""

_MESSAGE_FORMS: Final = {"to": str, "promises": str}
_TIMER_FORMS: Final = {"lasts_s": float, "during": list, "limits": str, "renewed_by": list}

_CAMEL_CASE: Final = (r"[A-Z][A-Za-z0-9]{0,39}", "CamelCase")
_SNAKE_CASE: Final = (r"[a-z][a-z0-9_]{0,39}", "snake_case")

_TAKEN_MESSAGES: Final = (*MESSAGES, "Status", "AuxRow", "HTTP")
_TAKEN_TIMERS: Final = (*NAMES, "peer", "other_leg")
"""An action reads the last two as a part of its fact."""


class Message(NamedTuple):
    """Declares a message without a payload.

    to: the role that receives it.
    promises: "quiet" if its sender writes no more, as after ``AbortAck``; or "".
    """

    to: str
    promises: str = ""

    @property
    def carrier(self) -> str:
        """Return the built-in message whose fields, path and identity check it has."""
        if self.to == "sender":
            return "KeepAlive"
        return "AbortAck" if self.promises else "KeepAliveAck"


def fact_of(message: str) -> str:
    """Return the fact by which a declared message reaches its table."""
    return f"{message}Received"


@dataclass(frozen=True)
class Declarations:
    """Holds what the defects of a profile, or one defect, declare for one role.

    substates: the poll of each.
    counters: the limit of each.
    received, sent: the messages of each direction.
    """

    substates: Mapping[str, str] = field(default_factory=dict)
    timers: Mapping[str, Timer] = field(default_factory=dict)
    flags: Mapping[str, None] = field(default_factory=dict)
    counters: Mapping[str, int] = field(default_factory=dict)
    sets: Mapping[str, None] = field(default_factory=dict)
    received: Mapping[str, Message] = field(default_factory=dict)
    sent: Mapping[str, Message] = field(default_factory=dict)

    def _parts(self) -> list[Mapping[str, Any]]:
        return [getattr(self, each.name) for each in fields(self)]

    def __bool__(self) -> bool:
        return any(self._parts())

    def __or__(self, other: Declarations) -> Declarations:
        pairs = zip(self._parts(), other._parts(), strict=True)
        return Declarations(*({**own, **theirs} for own, theirs in pairs))

    @property
    def names(self) -> set[str]:
        """Return every declared name."""
        return {name for part in self._parts() for name in part}

    @property
    def meaning(self) -> list[list[tuple[str, Any]]]:
        """Return the declarations in a form that does not depend on their order."""
        return [sorted(part.items()) for part in self._parts()]

    @property
    def facts(self) -> dict[str, str]:
        """Return the message behind each new fact."""
        return {fact_of(name): name for name in self.received}

    def words(self, kind: str) -> list[str]:
        """Return the new words of a kind: "guard", "update", "action" or "cause"."""
        return [
            form.format(name)
            for (of_kind, key), forms in WORD_FORMS.items()
            if of_kind == kind
            for name in getattr(self, key)
            for form in forms
        ]


WORD_FORMS: Final = {
    ("guard", "timers"): ("timer_is_{}",),
    ("guard", "flags"): ("{}",),
    ("guard", "counters"): ("{}", "{}_left"),
    ("guard", "sets"): ("{}", "all_{}", "in_{}"),
    ("update", "flags"): ("set_{}", "clear_{}"),
    ("update", "counters"): ("count_{}", "clear_{}"),
    ("update", "sets"): ("note_{}", "clear_{}"),
    ("action", "timers"): ("ArmDeadline({})", "CancelDeadline({})", "RenewDeadline({})"),
    ("action", "sent"): (SEND + "({})", REPLY + "({})"),
}
"""For each kind of word and of declaration, how the words are made from the declared name."""

NOTHING: Final = Declarations()


def duration_s(name: str, given: float) -> float:
    """Return a declared timer's duration. Raises BadInput if it is out of range."""
    least_s, most_s = DURATIONS_S
    if not least_s <= given <= most_s:
        raise BadInput(f"{name} must be from {least_s:g} to {most_s:g} seconds, got {given!r}")
    return given


def read_messages(source: Source, place: Place, table: Mapping[str, Any]) -> dict[str, Message]:
    """Parse a defect's ``messages``. Raises BadInput."""
    _require_names(source, place, table, _CAMEL_CASE, _TAKEN_MESSAGES)
    for name, entry in table.items():
        at = (*place, name)
        if isinstance(entry, dict) and (keys := entry.keys() & {"fields", "payload"}):
            problem = "a declared message has no payload; declare one message for each value"
            raise source.error((*at, min(keys)), problem)
        source.require_forms(at, entry, _MESSAGE_FORMS, ("to",), f"message {name!r}")
        source.require_known((*at, "to"), [entry["to"]], ROLES, "role")
        if "promises" in entry:
            source.require_known((*at, "promises"), [entry["promises"]], ["quiet"], "promise")
            if entry["to"] != "receiver":
                problem = 'only prefill writes, so only a message with to = "receiver" can promise'
                raise source.error((*at, "promises"), f"{problem} to be quiet")
    return {name: Message(**entry) for name, entry in table.items()}


def of_messages(role: str, messages: Mapping[str, Message]) -> Declarations:
    """Return the declarations of a role that has only these messages."""
    return Declarations(
        received={name: each for name, each in messages.items() if each.to == role},
        sent={name: each for name, each in messages.items() if each.to != role},
    )


def read_declarations(
    source: Source,
    place: Place,
    table: Mapping[str, Any],
    states: Collection[str],
    facts: Collection[str],
) -> Declarations:
    """Parse the ``FORMS`` under one role. Raises BadInput.

    states, facts: the role's polls and leases, and its facts with those of declared messages.
    """
    substates = table.get("substates", {})
    at = (*place, "substates")
    source.require_forms(at, substates, dict.fromkeys(substates, str))
    _require_names(source, at, substates, _CAMEL_CASE, (*states, *POLL_NUMBERS, *facts))
    for name, poll in substates.items():
        source.require_known((*at, name), [poll], POLL_NUMBERS.keys() & states, "poll")

    variables: list[str] = []
    for key in ("flags", "counters", "sets"):
        _require_names(source, (*place, key), table.get(key, ()), _SNAKE_CASE, [*variables, "not"])
        variables += table.get(key, ())
    for name, limit in table.get("counters", {}).items():
        if type(limit) is not int or not 1 <= limit <= COUNTER_MAX:
            problem = f"`{name}` must be the counter's limit, from 1 to {COUNTER_MAX}"
            raise source.error((*place, "counters", name), f"{problem}, got {limit!r}")

    timers = _read_timers(
        source, (*place, "timers"), table.get("timers", {}), (*states, *substates), facts
    )
    return Declarations(
        substates=substates,
        timers=dict(timers),
        flags=dict.fromkeys(table.get("flags", ())),
        counters=table.get("counters", {}),
        sets=dict.fromkeys(table.get("sets", ())),
    )


def _read_timers(
    source: Source,
    place: Place,
    table: Mapping[str, Any],
    states: Collection[str],
    facts: Collection[str],
) -> Iterator[tuple[str, Timer]]:
    _require_names(source, place, table, _SNAKE_CASE, _TAKEN_TIMERS)
    for name, entry in table.items():
        at = (*place, name)
        source.require_forms(at, entry, _TIMER_FORMS, ("lasts_s",), f"timer {name!r}")
        with source.blames((*at, "lasts_s")):
            duration_s("lasts_s", entry["lasts_s"])
        during = entry.get("during", ())
        source.require_known((*at, "during"), during, states, "state")
        if first := {"Absent", "Unreserved"}.intersection(during):
            problem = f"a room never enters {min(first)}, so the timer would not start there"
            raise source.error((*at, "during"), f"{problem}; name the states that follow")
        renewed_by = entry.get("renewed_by", ())
        source.require_known((*at, "renewed_by"), renewed_by, facts, "fact")
        if "limits" in entry:
            source.require_known((*at, "limits"), [entry["limits"]], ["request"], "limit")
        timer = Timer(
            lasts=f"{name}_s",
            limits=entry.get("limits", "nothing"),
            during=tuple(sorted(set(during))),
            renewed_by=tuple(sorted(set(renewed_by))),
        )
        yield name, timer


def _require_names(
    source: Source, place: Place, names: Iterable[str], form: tuple[str, str], taken: Iterable[str]
) -> None:
    pattern, style = form
    used = set(taken)
    for name in names:
        if not re.fullmatch(pattern, name):
            problem = f"write the name {name!r} in {style}, with at most 40 characters"
            raise source.error((*place, name), problem)
        if name in used:
            raise source.error((*place, name), f"the name {name!r} is taken; choose another")
        used.add(name)
