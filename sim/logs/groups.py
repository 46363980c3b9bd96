"""Counts the lines of each known message, over all logs."""

from __future__ import annotations

import re
from collections.abc import Iterable
from dataclasses import dataclass, field
from string import ascii_letters
from typing import Final, NamedTuple

from kvpoll.sim.logs.errors import is_source, is_tolerated, printable
from kvpoll.sim.logs.history import Log, Sighting
from kvpoll.spec.messages import LogMessage, Pattern

RAY_REPEATS: Final = re.compile(r"\[repeated (?P<count>\d{1,9})x across cluster\].*")
"""What Ray appends to a line in place of its repetitions."""


@dataclass
class Group:
    """The lines with one known message.

    * example: the first of them, without its prefixes. ``log``, ``line`` and ``time_s`` are its.
    * is_hint: none of them proves the set-up fault that the message stands for.
    * warnings: the warnings of native libraries that came shortly before the example.
    """

    message: LogMessage
    example: str
    log: Log
    line: int
    time_s: int = 0
    count: int = 0
    is_hint: bool = False
    warnings: tuple[Sighting, ...] = field(init=False)

    def __post_init__(self) -> None:
        # The log keeps only its latest warnings, so they are taken while it is at this line.
        self.warnings = self.log.warnings_before(self.line)

    @property
    def place(self) -> str:
        """The file and line of the example."""
        return self.log.place(self.line)


class Recognized(NamedTuple):
    """The known messages in one line.

    * example: the line from the first of them on.
    * messages: those that are more than hints.
    """

    example: str
    messages: list[LogMessage]


class Groups(dict[str, Group]):
    """The groups by the name of their message, in the order of first appearance."""

    def count_line(
        self,
        line: str,
        log: Log,
        number: int,
        candidates: Iterable[Pattern],
        is_survived: bool = False,
    ) -> Recognized:
        """Count the messages in a line, of those ``candidates``.

        is_survived: the line reports an error that the server has survived.
        """
        lowered = line.lower()
        matching = []
        starts = []
        for pattern in candidates:
            found = pattern.regex.search(line) if pattern.anchor in lowered else None
            if found is not None:
                matching.append(pattern)
                starts.append(found.start())
        if not matching:
            return Recognized("", [])

        example = _example(line, min(starts))
        repeats = RAY_REPEATS.search(line)
        is_mild = is_survived or is_tolerated(line) or is_source(line)
        messages = []
        for pattern in _most_informative(matching):
            message = pattern.message
            is_hint = pattern.is_hint or (message.cause is not None and is_mild)
            new = Group(message, example, log, number, log.scanner.time_s, is_hint=is_hint)
            self._merge(new).count += int(repeats["count"]) if repeats else 1
            if not is_hint:
                messages.append(message)
        return Recognized(example, messages)

    def _merge(self, new: Group) -> Group:
        """Keep whichever has the better example: a new group, or the existing one. Returns that."""
        name = new.message.name
        old = self.get(name)
        if old is None or (old.is_hint and not new.is_hint):
            self.pop(name, None)  # A proof replaces the hints, with their count and position.
            self[name] = new
        elif old.log is not new.log and old.is_hint == new.is_hint and 0 < new.time_s < old.time_s:
            # A file that is read later has the message earlier.
            new.count = old.count
            self[name] = new
        return self[name]


def _example(line: str, start: int) -> str:
    """Return a line from the word at ``start`` on."""
    # A text may begin inside a word, as "Error: " does in "ImportError: ".
    if line[start].isalpha():
        start = len(line[:start].rstrip(ascii_letters))
    return printable(RAY_REPEATS.sub("", line[start:]))


def _most_informative(matching: list[Pattern]) -> list[Pattern]:
    """Select one pattern for each message in a line. A general one is only the fallback."""
    names = {pattern.message.name for pattern in matching}

    def is_superseded(pattern: Pattern) -> bool:
        cause = pattern.message.cause
        return cause is not None and cause.yields_to in names

    def explains_line(pattern: Pattern) -> bool:
        message = pattern.message
        return message.cause is not None or message.is_normal or message.is_specific

    matching = [pattern for pattern in matching if not is_superseded(pattern)]
    selected = [pattern for pattern in matching if not pattern.message.is_general]
    if not any(map(explains_line, selected)):
        general_causes = [pattern for pattern in matching if pattern.message.cause]
        selected += general_causes[:1]
    # In reverse, the first of a message's patterns is the one that stays.
    by_name = {pattern.message.name: pattern for pattern in reversed(selected or matching[:1])}
    return list(by_name.values())
