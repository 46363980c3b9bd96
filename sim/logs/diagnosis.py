"""Finds the first error of each log, groups the known ones, and ranks the races for which there is
evidence.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field, replace
from string import ascii_letters
from typing import Final, NamedTuple

from kvpoll.sim.logs import figures
from kvpoll.sim.logs.errors import (
    ANCHORS,
    PROCESSES_MAX,
    SERVED,
    Error,
    Form,
    is_chatter,
    is_routine,
    is_source,
    is_tolerated,
    library_warning,
    printable,
    stage_in,
)
from kvpoll.sim.logs.history import DEADLY, REAL, TRACEBACK_LINES, Log, Sighting
from kvpoll.sim.logs.messages import LogMessage, Pattern, family_of, known_messages, patterns
from kvpoll.sim.logs.reading import COLOUR, LogFile, container_of
from kvpoll.sim.logs.records import unwrapped
from kvpoll.sim.logs.search import Anchor, Search
from kvpoll.sim.outcomes.catalogue import Race

SKEW_S: Final = 60
"""How much later than its consequence in another log an error may be dated. Clocks differ, and a
crash takes time.
"""

RIVALS_MAX: Final = 2
"""Evidence that fits the races of more reports than this is specific to none of them."""

RAY_REPEATS: Final = re.compile(r"\[repeated (\d{1,9})x across cluster\].*")


@dataclass
class Group:
    """The lines with one known message. example: the first, without its prefixes. is_hint: all are
    only warnings.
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


class Candidate(NamedTuple):
    """A race that can produce some of the errors. evidence: their names. missing: its other
    messages.
    """

    race: Race
    evidence: list[str]
    missing: list[str]
    score: float


class Diagnosis:
    """The transfer errors of some logs. groups: by the name of the message, in the order of first
    appearance.
    """

    def __init__(self) -> None:
        self.groups: dict[str, Group] = {}
        self.files: list[LogFile] = []
        self._logs: dict[tuple[str, str], Log] = {}
        self._outlived: list[Group] = []

    @property
    def is_empty(self) -> bool:
        """Whether no file was read, and nothing was recognized in pasted text."""
        return not (self.files or self.groups or self.first_errors() or self.survived_errors())

    def read(self, name: str, advance: Callable[[int], None] = lambda nbytes: None) -> None:
        """Add a log file, or standard input for "-". Raises BadInput."""
        general = (*zip(ANCHORS), *zip(figures.ANCHORS), *SERVED)
        by_anchor: dict[Anchor, list[Pattern]] = {anchor: [] for anchor in general}
        for each in patterns():
            by_anchor.setdefault(each.parts, []).append(each)

        def relevant(line: str, anchors: list[Anchor]) -> list[Anchor]:
            if is_chatter(line):
                return [each for each in anchors if by_anchor[each]]
            text = unwrapped(line)
            is_served, lowered = (
                any(stage_in(each) == "served" for each in (line, *text.splitlines())),
                text.lower(),
            )
            return [
                each
                for each in anchors
                if by_anchor[each] or (is_served if each in SERVED else each[0] in lowered)
            ]

        self.files.append(file := LogFile(name))
        self._review(has_transfer_failed=True)  # the new file may show one
        for number, line, anchors in file.lines_with(Search(by_anchor, relevant), SERVED, advance):
            log, line = self._log_of(name, line)
            if not anchors:
                log.scanner.read_time(line)
                log.note_time()
                continue
            possible = [each for anchor in anchors for each in by_anchor[anchor]]
            for part in unwrapped(line).splitlines():
                self._add(part, log, number, possible)
            # in JSON, its status is another string
            if SERVED[1] in anchors and stage_in(line) == "served":
                log.reached("served", number)
        self._review(any(each.failed_line > (each.ready_line or 0) for each in self._logs.values()))

    def _review(self, has_transfer_failed: bool) -> None:
        """Decide again which errors the servers have outlived. The set-up faults among them are
        only hints.
        """
        for group in self._outlived:
            group.is_hint = False
        outlived = [each for log in self._logs.values() for each in log.review(has_transfer_failed)]
        current = {
            name for log in self._logs.values() for each in log.errors(*REAL) for name in each.names
        }
        groups = [
            self.groups[name] for each in outlived for name in each.names if name not in current
        ]
        self._outlived = [each for each in groups if not each.is_hint]
        for group in self._outlived:
            group.is_hint = True

    def paste(self, text: str) -> None:
        """Add pasted lines. They may be wrapped, or only a part of a message."""
        text = COLOUR.sub(b"", text.encode(errors="replace")).decode()
        lines = [self._log_of("", line) for line in text.splitlines() if not is_routine(line)]
        parts = [(log, part) for log, line in lines for part in unwrapped(line).splitlines()]
        for number, (log, part) in enumerate(parts):
            self._add(part, log, number, patterns())
        log, text = self._log_of("", " ".join(word for _, line in lines for word in line.split()))
        unseen = [
            each
            for each in patterns()
            if each.message.name not in self.groups and not each.message.is_general
        ]
        self._group(
            text,
            log,
            len(parts),
            [each for each in unseen if each.message.cause is None or not self.groups],
        )
        if not self.groups and len(text) >= 12:
            for each in (
                each
                for each in patterns()
                if text.lower() in each.anchor and each.message.cause is None
            ):
                self.groups[each.message.name] = Group(each.message, text, log, 0, count=1)

    def _log_of(self, name: str, line: str) -> tuple[Log, str]:
        """The log to which a line of this file belongs, and the line without its container's
        prefix.
        """
        container, line = container_of(line) if len(self._logs) < PROCESSES_MAX else ("", line)
        key = name, printable(container)
        if key not in self._logs:
            self._logs[key] = Log(*key)
        return self._logs[key], line

    def _add(self, line: str, log: Log, number: int, possible: Iterable[Pattern]) -> None:
        if is_routine(line):
            log.reached(stage_in(line), number)
            return
        log.figures.read(line)
        error = log.scanner.error_in(RAY_REPEATS.sub("", line))
        self._doubt(log.reached(stage_in(line), number))
        if error is not None and log.is_of_shutdown(error):
            if error.form in REAL:
                log.add(error._replace(form="survived"), number, ())
            if error.form in REAL or error.form == "symptom":
                possible = [each for each in possible if each.message.cause is None]
            error = None
        # for NIXL's bare statuses, only the call tells what has failed
        if error is not None and error.frame:
            line, possible = f"{line} (raised at {error.frame})", patterns()
        is_survived = error is not None and error.form == "survived"
        example, messages = self._group(line, log, number, possible, is_survived)
        if messages and not is_survived:
            error = _known_error(error, example, [] if is_source(line) else messages)
        is_transfer = any(not each.is_normal for each in messages)
        is_report = any(
            not (each.is_normal or (each.is_general and each.has_traceback)) for each in messages
        )
        if (is_report or ("event=failed" in line and not is_survived)) and not log.errors(*DEADLY):
            log.failed_line = number
        if is_transfer or (error is not None and error.form not in ("survived", "warning")):
            self._doubt(log.failed(number, error is not None and error.form in DEADLY, is_transfer))
        if error is not None:
            log.add(error, number, tuple(each.name for each in messages if each.is_error))
        if warning := library_warning(line):
            log.add_library_warning(warning, number)
        log.note_time()

    def _doubt(self, survived: list[Sighting]) -> None:
        """Turn the set-up faults that these errors name into hints."""
        for seen in survived:
            for group in (self.groups[cause.name] for cause in seen.causes):
                group.is_hint |= group.log is seen.log

    def _group(
        self,
        line: str,
        log: Log,
        number: int,
        possible: Iterable[Pattern],
        is_survived: bool = False,
    ) -> tuple[str, list[LogMessage]]:
        """Count the known messages in a line. Returns the line from the first of them on, and all
        but the hints.
        """
        lowered = line.lower()
        found = [
            (match.start(), each)
            for each in possible
            if each.anchor in lowered and (match := each.regex.search(line))
        ]
        if not found:
            return "", []
        start = min(start for start, _ in found)
        # A text may begin inside a word, as "Error: " does in "ImportError: ".
        start = len(line[:start].rstrip(ascii_letters)) if line[start].isalpha() else start
        example = printable(RAY_REPEATS.sub("", line[start:]))
        repeats, messages, time_s = RAY_REPEATS.search(line), [], log.scanner.time_s
        is_mild = is_survived or is_tolerated(line) or is_source(line)
        for each in _most_telling([each for _, each in found]):
            name, is_hint = (
                each.message.name,
                each.is_hint or (each.message.cause is not None and is_mild),
            )
            old = self.groups.get(name)
            if old is None or (old.is_hint and not is_hint):
                self.groups.pop(name, None)
                self.groups[name] = Group(
                    each.message, example, log, number, time_s, is_hint=is_hint
                )
            elif old.log is not log and old.is_hint == is_hint and 0 < time_s < old.time_s:
                self.groups[name] = Group(
                    each.message, example, log, number, time_s, old.count, is_hint
                )
            self.groups[name].count += int(repeats[1]) if repeats else 1
            messages += [] if is_hint else [each.message]
        return example, messages

    def first_errors(self) -> list[Sighting]:
        """The first crash or error of each log, the earliest first. Without any, the first lesser
        error.
        """
        has_symptom = any(each.message.is_symptom for each in self.groups.values())
        lesser: list[Form] = ["logged"] if has_symptom else ["logged", "symptom", "notice"]
        if self.files and all(
            each.is_hint and each.message.is_general for each in self.groups.values()
        ):
            lesser.append("warning")  # not for pasted words, which may be a search
        for forms in (REAL, *zip(lesser)):
            if found := [each for log in self._logs.values() for each in log.errors(*forms)[:1]]:
                is_dated = all(each.time_s for each in found)
                return sorted(
                    found, key=lambda each: (each.time_s * is_dated, not each.is_conclusive)
                )
        return []

    def preceding_warnings(self) -> list[Sighting]:
        """Return the libraries' warnings before each log's first failure, unless
        shown elsewhere.
        """
        firsts = self.first_errors()
        failures: list[Sighting | Group] = [*firsts]
        for group in self.groups.values():
            if not group.is_hint and not group.message.is_normal:
                failures.append(group)
        by_log: dict[Log, tuple[Sighting, ...]] = {}
        for failure in sorted(failures, key=lambda each: each.line):
            if failure.warnings:
                by_log.setdefault(failure.log, failure.warnings)
        shown = {(each.log, each.line) for each in firsts}
        shown |= {(each.log, each.line) for each in self.known()}
        warnings = [each for own in by_log.values() for each in own]
        return [each for each in warnings if (each.log, each.line) not in shown]

    def later_errors(self) -> list[Sighting]:
        """The next errors that have no group. They are kept because a harmless exception can
        precede the crash.
        """
        found: dict[str, Sighting] = {}
        for first, *others in filter(None, (log.errors(*REAL) for log in self._logs.values())):
            for each in (
                each for each in others if not each.names and each.error.text != first.error.text
            ):
                found.setdefault(each.error.text, each)
        return list(found.values())

    def survived_errors(self) -> list[Sighting]:
        """The first error of each log that was set aside, because the server went on."""
        return [each for log in self._logs.values() for each in log.errors("survived")[:1]]

    def following_errors(self) -> list[Sighting]:
        """The first timeout or broken connection of each log that has no group, if it follows an
        error.
        """
        found = [
            [each for each in log.errors("symptom") if self._errors_before(each)]
            for log in self._logs.values()
        ]
        return [each[0] for each in found if each]

    def is_consequence(self, group: Group) -> bool:
        """Whether an earlier error, in any log, probably accounts for a message."""
        # a family, which describes the first error itself
        if self.groups.get(group.message.name) is not group:
            return False
        cause, errors = group.message.cause, self._errors_before(group)
        if not group.message.is_error:
            return bool(errors)
        errors = [each for each in errors if group.message.name not in each.names]
        own = [each for each in errors if each.log is group.log]
        if cause is None or cause.is_symptom:
            return any(each.is_conclusive for each in errors) or any(each.causes for each in own)
        if cause.is_general and any(each.causes for each in own):
            return True
        # Like the port that a crashed server has left taken. Nearby lines may still be the report
        # of the crash.
        return any(each.error.form in DEADLY and _is_well_before(each, group) for each in own)

    def _errors_before(self, later: Group | Sighting) -> list[Sighting]:
        end = later.line + TRACEBACK_LINES * (
            isinstance(later, Group) and later.message.has_traceback
        )
        return [
            each
            for log in self._logs.values()
            for each in log.errors(*REAL)
            if not each.is_per_request
            if (
                each.line < end
                if log is later.log
                else not later.time_s or each.time_s <= later.time_s + SKEW_S
            )
        ]

    def known(self) -> list[Group]:
        """The groups: set-up faults first, consequences last.

        In a file, a hint does not count beside an unrelated fatal exception, or if the server has
        started in spite of it and nothing has failed. A server that hangs logs nothing else.
        """
        groups, firsts = list(self.groups.values()), self.first_errors()
        is_healthy = not firsts and all(each.is_hint or each.message.is_normal for each in groups)
        family = self._family(firsts)
        is_explained = not family and any(
            each.error.form == "fatal" and not each.names for each in firsts[:1]
        )

        def is_noise(hint: Group) -> bool:
            if hint.message.cause and hint.message.cause.is_latent:
                return False
            return (
                is_explained
                or hint.message.is_general
                or (is_healthy and hint.line < hint.log.worked_line)
            )

        groups = [each for each in groups if not (self.files and each.is_hint and is_noise(each))]
        if family and all(each.message is not family.message for each in groups):
            groups.insert(0, family)
        is_dated = len({each.log for each in groups}) > 1 and all(each.time_s for each in groups)

        def order(group: Group) -> tuple[int, ...]:
            is_vague = (
                group.message.cause is not None and group.message.is_general and group is not family
            )
            return (
                self.is_consequence(group),
                group.is_hint,
                not group.message.cause,
                is_vague,
                group.time_s * is_dated,
            )

        return sorted(map(self._checked_against_figures, groups), key=order)

    def _checked_against_figures(self, group: Group) -> Group:
        """Withdraw a lack of memory as the cause, if all figures in the logs show enough room."""
        name = group.message.name
        had_room = [log.figures.had_room.get(name) for log in self._logs.values()]
        if group.log.figures.had_room.get(name) and False not in had_room:
            return replace(group, message=known_messages()["allocation-refused"])
        return group

    def _family(self, firsts: list[Sighting]) -> Group | None:
        """What the wording of the first error suggests, if no known text gives its cause.

        A library often logs the failed step before its reason, so the next few lines may give the
        cause too.
        """
        leads = [
            each
            for each in self.groups.values()
            if not each.is_hint and not self.is_consequence(each)
        ]
        causes = [each.message.cause for each in leads if each.message.cause]
        if any(not (each.is_symptom or each.is_general) for each in causes) or (
            firsts and firsts[0].causes
        ):
            return None
        if firsts:
            first = firsts[0]
            is_complete = causes or first.error.form in DEADLY or first.error.is_exception
            near = [] if is_complete else first.log.errors(first.error.form, *REAL)
            suspects = [
                first,
                *(each for each in near if 0 < each.line - first.line < TRACEBACK_LINES),
            ]
        else:
            has_failed = any(not each.message.is_normal for each in leads)
            suspects = [
                each for log in self._logs.values() for each in log.errors("warning") if has_failed
            ]
        found = [
            Group(
                message,
                each.error.text,
                each.log,
                each.line,
                each.time_s,
                1,
                each.error.form == "warning",
            )
            for each in suspects
            if not each.names and (message := family_of(each.error.with_frame))
            if (
                not (causes and message.cause.is_symptom)
                if message.cause
                else each in firsts and not leads
            )
        ]
        for group in () if firsts else (each for each in leads if each.message.is_general):
            # "Decode transfer failed ...: REASON"
            if (message := family_of(group.example.partition(": ")[2])) and message.cause:
                found.append(replace(group, message=message))
        return min(found, key=lambda each: each.message.cause is None, default=None)

    def candidates(self, races: Sequence[Race]) -> list[Candidate]:
        """The races with a specific message that no earlier crash or set-up fault explains, the
        best match first.

        A race is left out if its errors in the log fit those of several other reports as well.
        Timeouts and aborts do not tell races apart.

        A message counts less the more races share it, and twice for a race that lists it first. Of
        two races with the same score, the one with fewer messages that did not appear comes first.
        """
        known, sharing, found = (
            known_messages(),
            Counter(name for race in races for name in race.logs),
            [],
        )
        specific = {
            name
            for name, group in self.groups.items()
            if group.message.is_specific
            and not any(each.is_conclusive for each in self._errors_before(group))
        }
        for race in races:
            evidence = [name for name in race.logs if name in self.groups]
            telling = {
                name for name in evidence if known[name].is_error or known[name].has_traceback
            }
            rivals = {each.upstream for each in races if telling.issubset(each.logs)}
            if not specific.isdisjoint(evidence) and len(rivals) <= RIVALS_MAX:
                missing = [
                    name
                    for name in race.logs
                    if name not in evidence and not known[name].is_general
                ]
                score = sum((1 + (name == race.logs[0])) / sharing[name] for name in evidence)
                found.append(Candidate(race, evidence, missing, score))
        return sorted(found, key=lambda each: (-each.score, len(each.missing)))


def _most_telling(found: list[Pattern]) -> Iterable[Pattern]:
    """One pattern for each message in a line. A general message counts only if the line has nothing
    better.
    """
    names = {each.message.name for each in found}
    found = [
        each for each in found if not (each.message.cause and each.message.cause.yields_to in names)
    ]
    named = [each for each in found if not each.message.is_general]
    if not any(
        each.message.cause or each.message.is_normal or each.message.is_specific for each in named
    ):
        named += [each for each in found if each.message.cause][:1]
    return {each.message.name: each for each in reversed(named or found[:1])}.values()


def _known_error(error: Error | None, example: str, messages: list[LogMessage]) -> Error | None:
    """The error in a line with known messages. error: what its form alone suggests."""
    real = error if error is not None and error.form in REAL else None
    if any(each.is_error for each in messages):
        return (
            real
            if real is not None and (real.frame or len(real.text) >= len(example))
            else Error("error", example)
        )
    if real is None or real.form in DEADLY:
        return real
    # A general message may carry an unknown reason, as in "Transfer worker failed: KeyError: 3".
    has_reason = all(each.is_general or each.has_traceback for each in messages)
    return real if has_reason and "KVTransferError" not in real.text else None


def _is_well_before(seen: Sighting, group: Group) -> bool:
    return seen.line < group.line - TRACEBACK_LINES or 0 < seen.until_s < group.time_s - SKEW_S
