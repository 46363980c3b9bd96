"""Groups the transfer errors of logs, and ranks the known races that can produce them."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

from kvpoll.sim.logs.messages import LogMessage, Pattern, known_messages, patterns
from kvpoll.sim.logs.reading import COLOUR, LogFile, unwrapped
from kvpoll.sim.outcomes.catalogue import Race

EXAMPLE_CHARACTERS_MAX: Final = 400
RAY_REPEATS: Final = re.compile(r"\[repeated (\d{1,9})x across cluster\].*")


@dataclass
class Group:
    """The lines with one kind of error. example: the first, without its prefixes. place: its file and line."""

    message: LogMessage
    example: str
    place: str
    count: int = 0


class Candidate(NamedTuple):
    """A race that can produce some of the errors. evidence: their names. missing: its other messages."""

    race: Race
    evidence: list[str]
    missing: list[str]
    score: float


class Diagnosis:
    """The transfer errors of some logs. groups: by the name of the message, in the order of first appearance."""

    def __init__(self) -> None:
        self.groups: dict[str, Group] = {}
        self.files: list[LogFile] = []

    def read(self, name: str, advance: Callable[[int], None] = lambda nbytes: None) -> None:
        """Add a log file, or standard input for "-". Raises BadInput."""
        by_anchor: dict[str, list[Pattern]] = {}
        for each in patterns():
            by_anchor.setdefault(each.anchor, []).append(each)
        self.files.append(file := LogFile(name))
        for number, line, anchors in file.lines_with(by_anchor, advance):
            self._add(line, f"{name}:{number}", [each for anchor in anchors for each in by_anchor[anchor]])

    def paste(self, text: str) -> None:
        """Add pasted lines. They may be wrapped, or only a part of a message."""
        text = COLOUR.sub(b"", text.encode(errors="replace")).decode()
        for line in text.splitlines():
            self._add(line, "", patterns())
        text = " ".join(text.split())
        self._add(text, "", [each for each in patterns() if each.message.name not in self.groups and _is_cause(each)])
        if not self.groups and len(text) >= 12:
            for each in (each for each in patterns() if text.lower() in each.anchor):
                self.groups[each.message.name] = Group(each.message, text, "", 1)

    def _add(self, line: str, place: str, possible: Iterable[Pattern]) -> None:
        text = unwrapped(line)
        found = [(match.start(), each) for each in possible if (match := each.regex.search(text))]
        repeats = RAY_REPEATS.search(text)
        causes = [(start, each) for start, each in found if _is_cause(each)] or found[:1]
        for name, (start, each) in {each.message.name: (start, each) for start, each in causes}.items():
            if name not in self.groups:
                first = min(other for other, _ in found if other > text.rfind("\n", 0, start))
                example = RAY_REPEATS.sub("", text[first : first + EXAMPLE_CHARACTERS_MAX].splitlines()[0])
                self.groups[name] = Group(each.message, "".join(filter(str.isprintable, example)).strip(), place)
            self.groups[name].count += int(repeats[1]) if repeats else 1

    def candidates(self, races: Sequence[Race]) -> list[Candidate]:
        """The races that can produce any of the errors, the best match first.

        An error counts less the more races share it, and twice for a race that lists it first. Of two races with the
        same score, the one with fewer messages that did not appear comes first.
        """
        known, sharing, found = known_messages(), Counter(name for race in races for name in race.logs), []
        for race in races:
            evidence = [name for name in race.logs if name in self.groups]
            if any(not (self.files and known[name].is_normal) for name in evidence):
                missing = [name for name in race.logs if name not in evidence and not known[name].is_general]
                score = sum((1 + (name == race.logs[0])) / sharing[name] for name in evidence)
                found.append(Candidate(race, evidence, missing, score))
        return sorted(found, key=lambda each: (-each.score, len(each.missing)))


def _is_cause(pattern: Pattern) -> bool:
    return not pattern.message.is_general
