"""Finds the first error of each log, groups the known ones, and ranks the races for which there is evidence."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from kvpoll.sim.logs.errors import ANCHORS, Error, Scanner, is_routine, is_source, is_tolerated, printable
from kvpoll.sim.logs.messages import LogMessage, Pattern, known_messages, patterns
from kvpoll.sim.logs.reading import COLOUR, LogFile, unwrapped
from kvpoll.sim.outcomes.catalogue import Race

ERRORS_MAX: Final = 4
"""How many different errors of each form are kept for one log."""

TRACEBACK_LINES: Final = 200
RAY_REPEATS: Final = re.compile(r"\[repeated (\d{1,9})x across cluster\].*")


class Sighting(NamedTuple):
    """An error in a log. names: the known messages in its line. time: see ``Scanner``."""

    error: Error
    place: str
    line: int
    time: str
    names: tuple[str, ...]


@dataclass
class Log:
    """One log while it is read. seen: its first errors by form, and by their text without numbers."""

    name: str
    scanner: Scanner = field(default_factory=Scanner)
    seen: dict[str, dict[str, Sighting]] = field(default_factory=dict)

    def add(self, error: Error, line: int, names: tuple[str, ...]) -> None:
        """Keep an error, unless it repeats one."""
        if len(own := self.seen.setdefault(error.form, {})) < ERRORS_MAX:
            key = " ".join(names) or re.sub(r"\w*\d\w*|\s", "", error.text)
            own.setdefault(key, Sighting(error, self.place(line), line, self.scanner.time, names))

    def survived(self) -> None:
        """The server has started in spite of its unknown errors so far, so they explain nothing by themselves."""
        errors = self.seen.get("error", {})
        unknown = {key: errors.pop(key) for key in list(errors) if not errors[key].names}
        self.seen["logged"] = {
            key: each._replace(error=each.error._replace(form="logged")) for key, each in unknown.items()
        }

    def place(self, line: int) -> str:
        """FILE:LINE, or "" for pasted text."""
        return self.name and f"{self.name}:{line}"

    def errors(self, *forms: str) -> list[Sighting]:
        """The errors of these forms, in order."""
        return sorted((each for form in forms for each in self.seen.get(form, {}).values()), key=lambda each: each.line)


@dataclass
class Group:
    """The lines with one known message. example: the first, without its prefixes. is_hint: all are only warnings."""

    message: LogMessage
    example: str
    log: Log
    line: int
    count: int = 0
    is_hint: bool = False

    @property
    def place(self) -> str:
        """The file and line of the example."""
        return self.log.place(self.line)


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
        self._logs: list[Log] = []

    def read(self, name: str, advance: Callable[[int], None] = lambda nbytes: None) -> None:
        """Add a log file, or standard input for "-". Raises BadInput."""
        by_anchor: dict[str, list[Pattern]] = {anchor: [] for anchor in ANCHORS}
        for each in patterns():
            by_anchor.setdefault(each.anchor, []).append(each)
        self.files.append(file := LogFile(name))
        self._logs.append(log := Log(name))
        for number, line, anchors in file.lines_with(by_anchor, advance):
            possible = [each for anchor in anchors for each in by_anchor[anchor]]
            for part in unwrapped(line).splitlines():
                self._add(part, log, number, possible)

    def paste(self, text: str) -> None:
        """Add pasted lines. They may be wrapped, or only a part of a message."""
        text = COLOUR.sub(b"", text.encode(errors="replace")).decode()
        self._logs.append(log := Log(""))
        lines = [part for line in text.splitlines() for part in unwrapped(line).splitlines()]
        for number, line in enumerate(lines):
            self._add(line, log, number, patterns())
        text = " ".join(text.split())
        unseen = [each for each in patterns() if each.message.name not in self.groups and not each.message.is_general]
        self._group(text, log, len(lines), [each for each in unseen if each.message.cause is None or not self.groups])
        if not self.groups and len(text) >= 12:
            for each in (each for each in patterns() if text.lower() in each.anchor and each.message.cause is None):
                self.groups[each.message.name] = Group(each.message, text, log, 0, 1)

    def _add(self, line: str, log: Log, number: int, possible: Iterable[Pattern]) -> None:
        if is_routine(line):
            return
        starts, error = log.scanner.starts, log.scanner.error_in(line)
        if not starts and log.scanner.starts and not log.scanner.has_died:
            log.survived()
        example, messages = self._group(line, log, number, possible)
        if any(each.is_error for each in messages) and not is_source(line):
            is_whole = error is not None and error.form in ("crash", "error") and len(error.text) >= len(example)
            error = error if is_whole else Error("error", example)
        elif error is not None and error.form != "crash" and messages:
            # A general message may carry an unknown reason, as in "Scheduler hit an exception: KeyError: 3".
            has_reason = error.form == "error" and all(each.is_general or each.has_traceback for each in messages)
            error = error if has_reason and "KVTransferError" not in error.text else None
        if error is not None:
            log.add(error, number, tuple(each.name for each in messages))

    def _group(self, line: str, log: Log, number: int, possible: Iterable[Pattern]) -> tuple[str, list[LogMessage]]:
        """Count the known messages in a line. Returns the line from the first of them on, and all but the hints."""
        found = [(match.start(), each) for each in possible if (match := each.regex.search(line))]
        if not found:
            return "", []
        example = printable(RAY_REPEATS.sub("", line[min(start for start, _ in found) :]))
        repeats, messages = RAY_REPEATS.search(line), []
        named = [each for _, each in found if not each.message.is_general] or [found[0][1]]
        for name, each in {each.message.name: each for each in reversed(named)}.items():
            is_hint = each.is_hint or (each.message.cause is not None and (is_tolerated(line) or is_source(line)))
            if name not in self.groups or (self.groups[name].is_hint and not is_hint):
                self.groups.pop(name, None)
                self.groups[name] = Group(each.message, example, log, number, is_hint=is_hint)
            self.groups[name].count += int(repeats[1]) if repeats else 1
            messages += [] if is_hint else [each.message]
        return example, messages

    def first_errors(self) -> list[Sighting]:
        """The first crash or error of each log, by time if all have one. Without any, the first lesser error."""
        has_symptom = any(each.message.is_symptom for each in self.groups.values())
        for forms in (("crash", "error"), ("logged",), () if has_symptom else ("symptom",)):
            if found := [each for log in self._logs for each in log.errors(*forms)[:1]]:
                return sorted(found, key=lambda each: each.time) if all(each.time for each in found) else found
        return []

    def later_errors(self) -> list[Sighting]:
        """The next errors that have no group. They are kept because a harmless exception can precede the crash."""
        return [each for log in self._logs for each in log.errors("crash", "error")[1:] if not each.names]

    def is_consequence(self, group: Group) -> bool:
        """Whether a timeout, an abort or a lost peer follows an error in its own log, or stands beside another's."""
        cause = group.message.cause
        if group.message.is_error and not (cause and cause.is_symptom):
            return False
        errors = self._errors_before(group)
        return any(map(_is_conclusive, errors)) if cause else bool(errors)

    def _errors_before(self, group: Group) -> list[Sighting]:
        found = [(log, each) for log in self._logs for each in log.errors("crash", "error")]
        end = group.line + TRACEBACK_LINES * group.message.has_traceback
        return [each for log, each in found if log is not group.log or each.line < end]

    def known(self) -> list[Group]:
        """The groups: set-up faults first, consequences last. In a file, hints count only if something has failed."""
        groups = list(self.groups.values())
        if self.files and not self.first_errors() and all(each.is_hint or each.message.is_normal for each in groups):
            groups = [each for each in groups if not each.is_hint]
        return sorted(groups, key=lambda each: (self.is_consequence(each), not each.message.cause, each.is_hint))

    def candidates(self, races: Sequence[Race]) -> list[Candidate]:
        """The races with a specific message that no earlier crash or set-up fault explains, the best match first.

        A message counts less the more races share it, and twice for a race that lists it first. Of two races with the
        same score, the one with fewer messages that did not appear comes first.
        """
        known, sharing, found = known_messages(), Counter(name for race in races for name in race.logs), []
        specific = {
            name
            for name, group in self.groups.items()
            if group.message.is_specific and not any(map(_is_conclusive, self._errors_before(group)))
        }
        for race in races:
            evidence = [name for name in race.logs if name in self.groups]
            if not specific.isdisjoint(evidence):
                missing = [name for name in race.logs if name not in evidence and not known[name].is_general]
                score = sum((1 + (name == race.logs[0])) / sharing[name] for name in evidence)
                found.append(Candidate(race, evidence, missing, score))
        return sorted(found, key=lambda each: (-each.score, len(each.missing)))


def _is_conclusive(seen: Sighting) -> bool:
    """Whether an error is a set-up fault or an unexplained crash, which accounts for what follows."""
    causes = [known_messages()[name].cause for name in seen.names]
    return any(each and not each.is_symptom for each in causes) or (seen.error.form == "crash" and not seen.names)
