"""The errors of one server's log in order, and which of them the server has survived."""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

from kvpoll.sim.logs.errors import Error, Form, Scanner
from kvpoll.sim.logs.figures import Figures
from kvpoll.sim.logs.messages import known_messages
from kvpoll.spec.causes import Cause

ERRORS_MAX: Final = 4
"""How many different errors of each form are kept for one log."""

TRACEBACK_LINES: Final = 200
QUIET_S: Final = 900
"""An error that has not recurred for this long explains no later failure. The engines' timeouts are
shorter.
"""

SHUTDOWN_S: Final = 120
"""A server that still logs so long after it was asked to stop has not stopped."""

DEADLY: Final[tuple[Form, ...]] = ("crash", "fatal")
REAL: Final[tuple[Form, ...]] = (*DEADLY, "thread", "error")


@dataclass(eq=False)
class Sighting:
    """The first occurrence of an error. names: the known messages in its line. time_s: see
    ``Scanner``.

    last_line: of its last occurrence. until_s: the first time that the log shows from there on, or
        0.
    has_consequence: a transfer or a process has failed soon after it. is_outlived: see
        ``Log.review``.
    precedes_restart: its process never worked again, so a later success is another's.
    warnings: the warnings of native libraries that came shortly before it.
    """

    error: Error
    log: Log
    line: int
    time_s: int
    names: tuple[str, ...]
    last_line: int = 0
    until_s: int = 0
    has_consequence: bool = False
    is_outlived: bool = False
    precedes_restart: bool = False
    warnings: tuple[Sighting, ...] = ()

    @property
    def place(self) -> str:
        """Its file and line."""
        return self.log.place(self.line)

    @property
    def causes(self) -> list[Cause]:
        """The set-up faults that it names."""
        return [cause for name in self.names if (cause := known_messages()[name].cause)]

    @property
    def is_per_request(self) -> bool:
        """Whether it has failed only its own request."""
        return self.error.form == "error" and any(each.is_per_request for each in self.causes)

    @property
    def is_conclusive(self) -> bool:
        """Whether it is a set-up fault or the end of a process, which accounts for what follows."""
        return any(not each.is_symptom for each in self.causes) or self.error.form in DEADLY


@dataclass(eq=False)
class Log:
    """One server's lines while they are read. container: its prefix, in a file that several share.

    seen: its first errors by form, and by their text without numbers. ready_line: where its startup
    has ended.
    served_line: its last successful request. failed_line: its last failed transfer before any
    crash. stopping_s: when it was asked to shut down.
    """

    name: str
    container: str = ""
    scanner: Scanner = field(default_factory=Scanner)
    seen: dict[Form, dict[str, Sighting]] = field(default_factory=dict)
    ready_line: int | None = None
    served_line: int = 0
    failed_line: int = 0
    stopping_s: int | None = None
    figures: Figures = field(default_factory=Figures)
    _warnings: dict[str, Sighting] = field(default_factory=dict)
    _undated: set[Sighting] = field(default_factory=set)

    def add(self, error: Error, line: int, names: tuple[str, ...]) -> None:
        """Keep an error, or note that it has recurred."""
        key = " ".join(names) or _without_numbers(error.text)
        own = self.seen.setdefault(error.form, {})
        if key not in own and len(own) >= ERRORS_MAX and error.form not in (*DEADLY, "survived"):
            last_key, last = next(reversed(own.items()))
            # the new one may be the end of the server
            if not last.names and last.last_line < self.served_line:
                del own[last_key]
        if key in own or names or len(own) < ERRORS_MAX:
            if key not in own:
                own[key] = Sighting(error, self, line, self.scanner.time_s, names)
                own[key].warnings = self.warnings_before(line)
            seen = own[key]
            seen.last_line, seen.until_s = line, 0
            self._undated.add(seen)

    def add_library_warning(self, warning: Error, line: int) -> None:
        """Keep a native library's warning in case a failure follows. Only the latest few stay."""
        key = _without_numbers(warning.text)
        self._warnings.pop(key, None)
        self._warnings[key] = Sighting(warning, self, line, self.scanner.time_s, names=())
        if len(self._warnings) > ERRORS_MAX:
            del self._warnings[next(iter(self._warnings))]

    def warnings_before(self, line: int) -> tuple[Sighting, ...]:
        """Return the libraries' warnings that are close to the current line, in lines or
        in time.
        """

        def is_recent(warning: Sighting) -> bool:
            if line - warning.line <= TRACEBACK_LINES:
                return True
            return warning.time_s > 0 and self.scanner.time_s - warning.time_s <= QUIET_S

        return tuple(filter(is_recent, self._warnings.values()))

    def note_time(self) -> None:
        """Date the errors since the previous line with a time. Tracebacks and UCX's lines have none
        of their own.
        """
        while self.scanner.has_time and self._undated:
            self._undated.pop().until_s = self.scanner.time_s

    def reached(self, stage: str, line: int) -> list[Sighting]:
        """Take the result of ``stage_in``. Returns the errors that this sets aside."""
        if stage == "served":
            self.served_line = line
        elif stage == "stopping":
            self.stopping_s = None if self.errors(*DEADLY) else self.scanner.time_s
        elif stage:
            self.stopping_s = None
        if stage == "launched" and self.worked_line:
            self._restarted()
        return self.started(line) if stage == "ready" and self.ready_line is None else []

    def _restarted(self) -> None:
        """Mark the exceptions that may have ended the previous process. Every start repeats those
        of the first one.
        """
        usual = self.seen.get("survived", {})
        for key, each in self.seen.get("error", {}).items():
            each.precedes_restart |= (
                bool(each.error.frame) and each.line > self.worked_line and key not in usual
            )

    def is_of_shutdown(self, error: Error) -> bool:
        """Whether an error is a usual part of a shutdown. A failed startup stops its processes
        before it reports.
        """
        if self.stopping_s is None or 0 < self.stopping_s < self.scanner.time_s - SHUTDOWN_S:
            return False
        if error.form in DEADLY:
            return re.search(r"Killed|code:? -9", error.text) is not None
        return error.form not in REAL or self.worked_line > 0

    @property
    def worked_line(self) -> int:
        """The last line that shows a working server, or 0."""
        return max(self.ready_line or 0, self.served_line)

    def review(self, has_transfer_failed: bool) -> list[Sighting]:
        """Set aside the errors after which the server has worked, and return them.

        A server with a broken transport also starts and answers, so none is set aside if a transfer
        has failed.
        """
        crash = next((each.line for each in self.errors(*DEADLY)), None)
        until = self.served_line
        if crash is not None:
            ready = self.ready_line or 0
            until = max(min(until, crash - TRACEBACK_LINES), ready if ready < crash else 0)
        lesser = [
            each
            for form, own in self.seen.items()
            if form not in (*DEADLY, "thread", "survived")
            for each in own.values()
        ]
        for each in lesser:
            each.is_outlived = (
                not (has_transfer_failed or each.precedes_restart) and each.last_line < until
            )
        return [each for each in lesser if each.is_outlived]

    def started(self, line: int) -> list[Sighting]:
        """Set aside the unknown errors and failed imports in spite of which the server is ready.
        Returns them.
        """
        self.ready_line = line
        self.seen.pop("warning", None)
        if self.errors(*DEADLY, "thread"):
            return []
        for each in self.seen.pop("logged", {}).values():
            self.add(each.error._replace(form="survived"), each.line, each.names)
        return self._set_aside(
            lambda each: not each.names or any(cause.kind == "build" for cause in each.causes)
        )

    def failed(self, line: int, is_deadly: bool, is_transfer: bool) -> list[Sighting]:
        """Set aside the errors that ended long before a failure at this line. Returns them.

        is_deadly, is_transfer: what has failed is the process, or a transfer. Any recent error then
        stays for good.
        """

        def is_old(each: Sighting) -> bool:
            if each.has_consequence:
                return False
            if each.is_per_request:
                return is_deadly and each.last_line < line - TRACEBACK_LINES
            # Lines count too, because the libraries in one log may use different time zones.
            is_far = (
                0 < each.until_s < self.scanner.time_s - QUIET_S
                and each.last_line < line - TRACEBACK_LINES
            )
            return is_far and (not each.names or (is_deadly and not each.is_conclusive))

        survived = self._set_aside(is_old)
        for each in self.seen.get("error", {}).values():
            each.has_consequence |= is_deadly or (is_transfer and not each.names)
        return survived

    def _set_aside(self, is_survived: Callable[[Sighting], bool]) -> list[Sighting]:
        errors = self.seen.get("error", {})
        survived = [errors.pop(key) for key in list(errors) if is_survived(errors[key])]
        for each in survived:
            self.add(each.error._replace(form="survived"), each.line, each.names)
        return survived

    def place(self, line: int) -> str:
        """FILE:LINE, or "" for pasted text."""
        return self.name and f"{self.name}:{line}"

    def errors(self, *forms: Form) -> list[Sighting]:
        """The errors of these forms, in order."""
        found = [
            each
            for form in forms
            for each in self.seen.get(form, {}).values()
            if not each.is_outlived
        ]
        if "survived" in forms:
            found += [
                each for own in self.seen.values() for each in own.values() if each.is_outlived
            ]
        return sorted(found, key=lambda each: each.line)


def _without_numbers(text: str) -> str:
    return re.sub(r"\w*\d\w*|\s", "", text)
