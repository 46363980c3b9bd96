"""Reads log files and pasted text into the history of each server, and the groups of messages."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Final

from kvpoll.sim.logs import figures, wordings
from kvpoll.sim.logs.errors import (
    PROCESSES_MAX,
    Error,
    is_chatter,
    is_routine,
    is_source,
    library_warning,
    printable,
    stage_in,
)
from kvpoll.sim.logs.groups import RAY_REPEATS, Group, Groups, Recognized
from kvpoll.sim.logs.history import DEADLY, REAL, Log, Sighting
from kvpoll.sim.logs.reading import LogFile, container_of
from kvpoll.sim.logs.records import unwrapped
from kvpoll.sim.logs.search import COLOUR, Anchor, Search
from kvpoll.sim.logs.wordings import DYNAMO_SERVED_ANCHOR, SERVED_ANCHORS
from kvpoll.spec.messages import LogMessage, Pattern, patterns

FRAGMENT_CHARACTERS_MIN: Final = 12
"""A shorter text is too common to be taken for a part of a known message."""


class LogScan:
    """What has been read so far. ``diagnosis.Diagnosis`` draws the conclusions.

    * files: the files that were read.
    * logs: the history of each server, by file and container.
    * groups: the known messages that have appeared.
    """

    def __init__(self) -> None:
        self.files: list[LogFile] = []
        self.logs: dict[tuple[str, str], Log] = {}
        self.groups = Groups()
        self._outlived_groups: list[Group] = []

    # -- files

    def read(self, name: str, advance: Callable[[int], None] = lambda nbytes: None) -> None:
        """Add a log file, or standard input for "-". Raises BadInput.

        advance: receives the number of bytes that have been read so far.
        """
        file = LogFile(name)
        self.files.append(file)
        # The new file may show a failed transfer, so no error counts as outlived while it is read.
        self._review(has_transfer_failed=True)
        index = _AnchorIndex()
        search = Search(index.patterns, index.relevant)
        for number, prefixed_line, anchors in file.lines_with(search, SERVED_ANCHORS, advance):
            log, line = self._log_of(name, prefixed_line)
            if not anchors:  # It is the neighbour of a line that matters, and may have its time.
                log.scanner.read_time(line)
                log.date_errors()
                continue
            candidates = [pattern for anchor in anchors for pattern in index.patterns[anchor]]
            for inner_line in unwrapped(line).splitlines():
                self._add_line(inner_line, log, number, candidates)
            # In JSON, this report and its status are two strings, which unwrapping has separated.
            if DYNAMO_SERVED_ANCHOR in anchors and stage_in(line) == "served":
                log.reach("served", number)
        self._review(any(log.failed_line > (log.ready_line or 0) for log in self.logs.values()))

    def _review(self, has_transfer_failed: bool) -> None:
        """Decide anew which errors are outlived. A set-up fault among them is only a hint."""
        for group in self._outlived_groups:
            group.is_hint = False
        outlived_names: set[str] = set()
        current_names: set[str] = set()
        for log in self.logs.values():
            for seen in log.review(has_transfer_failed):
                outlived_names.update(seen.names)
            for seen in log.errors(*REAL):
                current_names.update(seen.names)
        groups = [self.groups[name] for name in outlived_names - current_names]
        self._outlived_groups = [group for group in groups if not group.is_hint]
        for group in self._outlived_groups:
            group.is_hint = True

    def _log_of(self, name: str, line: str) -> tuple[Log, str]:
        """Return the log that a line of this file belongs to, and the line without its prefix."""
        container = ""
        if len(self.logs) < PROCESSES_MAX:
            container, line = container_of(line)
        key = (name, printable(container))
        if key not in self.logs:
            self.logs[key] = Log(*key)
        return self.logs[key], line

    # -- pasted text

    def paste(self, text: str) -> None:
        """Add pasted lines. They may be wrapped, or only a part of a message."""
        text = COLOUR.sub(b"", text.encode(errors="replace")).decode()
        lines = [self._log_of("", line) for line in text.splitlines() if not is_routine(line)]
        number = 0
        for log, line in lines:
            for inner_line in unwrapped(line).splitlines():
                self._add_line(inner_line, log, number, patterns())
                number += 1

        # A terminal or a web page may have broken a message into several lines.
        log, joined = self._log_of("", " ".join(word for _, line in lines for word in line.split()))
        self.groups.count_line(joined, log, number, self._patterns_for_joined_text())
        if not self.groups and len(joined) >= FRAGMENT_CHARACTERS_MIN:
            self._add_fragment(joined, log)

    def _patterns_for_joined_text(self) -> list[Pattern]:
        """Return the patterns that are safe to look for across the ends of lines."""
        candidates = []
        for pattern in patterns():
            message = pattern.message
            if message.name in self.groups or message.is_general:
                continue
            if message.cause is None or not self.groups:
                candidates.append(pattern)
        return candidates

    def _add_fragment(self, text: str, log: Log) -> None:
        """Add the messages of which a text is only a part. That never proves a set-up fault."""
        for pattern in patterns():
            message = pattern.message
            if message.cause is None and text.lower() in pattern.anchor:
                self.groups[message.name] = Group(message, text, log, line=0, count=1)

    # -- one line

    def _add_line(self, line: str, log: Log, number: int, candidates: Iterable[Pattern]) -> None:
        """Take a line that has been unwrapped. It can only have the messages ``candidates``."""
        if is_routine(line):
            log.reach(stage_in(line), number)
            return
        log.figures.read(line)
        error = log.scanner.error_in(RAY_REPEATS.sub("", line))
        self._turn_into_hints(log.reach(stage_in(line), number))

        if error is not None and log.is_of_shutdown(error):
            if error.form in REAL:
                log.add_survived(error, number)
            if error.form in (*REAL, "symptom"):  # It shows no set-up fault, whatever its text.
                candidates = [pattern for pattern in candidates if pattern.message.cause is None]
            error = None
        if error is not None and error.frame:
            # NIXL raises bare statuses, so only the call tells what has failed.
            line = f"{line} (raised at {error.frame})"
            candidates = patterns()

        is_survived = error is not None and error.form == "survived"
        recognized = self.groups.count_line(line, log, number, candidates, is_survived)
        messages = recognized.messages
        if messages and not is_survived:
            error = _error_with_messages(error, line, recognized)
        is_own_failure = wordings.OWN_FAILURE in line and not is_survived
        has_transfer_failed = is_own_failure or any(map(_reports_failed_transfer, messages))
        if has_transfer_failed and not log.errors(*DEADLY):
            log.failed_line = number
        self._note_failure(error, messages, log, number)

        if error is not None:
            log.add(error, number, tuple(message.name for message in messages if message.is_error))
        if warning := library_warning(line):
            log.add_library_warning(warning, number)
        log.date_errors()

    def _note_failure(
        self, error: Error | None, messages: list[LogMessage], log: Log, number: int
    ) -> None:
        """If a line reports a failure, let the log dismiss the errors that are long past."""
        is_transfer = any(not message.is_normal for message in messages)
        is_error = error is not None and error.form not in ("survived", "warning")
        if is_transfer or is_error:
            ends_process = error is not None and error.form in DEADLY
            dismissed = log.note_failure(number, ends_process=ends_process, is_transfer=is_transfer)
            self._turn_into_hints(dismissed)

    def _turn_into_hints(self, dismissed: list[Sighting]) -> None:
        """Turn the set-up faults that these errors name into hints, unless another log has them."""
        for seen in dismissed:
            for cause in seen.causes:
                group = self.groups[cause.name]
                if group.log is seen.log:
                    group.is_hint = True


class _AnchorIndex:
    """Everything that a file is searched for.

    patterns: for each anchor, the texts of known messages that it stands for. An anchor without any
    is one of ``wordings`` or ``figures``.
    """

    def __init__(self) -> None:
        single_texts = (*wordings.ANCHORS, *figures.ANCHORS)
        anchors: list[Anchor] = [*((text,) for text in single_texts), *SERVED_ANCHORS]
        self.patterns: dict[Anchor, list[Pattern]] = {anchor: [] for anchor in anchors}
        for pattern in patterns():
            self.patterns.setdefault(pattern.parts, []).append(pattern)

    def relevant(self, line: str, anchors: list[Anchor]) -> list[Anchor]:
        """Select those of a line's anchors that justify examining every line of its shape."""
        if is_chatter(line):
            return [anchor for anchor in anchors if self.patterns[anchor]]
        text = unwrapped(line)
        is_served = any(stage_in(part) == "served" for part in (line, *text.splitlines()))
        lowered = text.lower()

        def is_relevant(anchor: Anchor) -> bool:
            if self.patterns[anchor]:
                return True
            if anchor in SERVED_ANCHORS:
                return is_served
            # It may have matched only a key or a collector's metadata, which unwrapping drops.
            return anchor[0] in lowered

        return list(filter(is_relevant, anchors))


def _reports_failed_transfer(message: LogMessage) -> bool:
    only_introduces_traceback = message.is_general and message.has_traceback
    return not (message.is_normal or only_introduces_traceback)


def _error_with_messages(by_form: Error | None, line: str, recognized: Recognized) -> Error | None:
    """Return the error in a line with known messages, given what its form alone suggests."""
    messages = [] if is_source(line) else recognized.messages
    real = by_form if by_form is not None and by_form.form in REAL else None
    if any(message.is_error for message in messages):
        # Of the two readings, the one that tells more is kept.
        if real is not None and (real.frame or len(real.text) >= len(recognized.example)):
            return real
        return Error("error", recognized.example)
    if real is None or real.form in DEADLY:
        return real
    # A general message may carry an unknown reason, as in "Transfer worker failed: KeyError: 3".
    may_carry_reason = all(message.is_general or message.has_traceback for message in messages)
    return real if may_carry_reason and "KVTransferError" not in real.text else None
