"""The errors of one server's log, and which of them the server has survived.

Healthy servers log errors too, so the first error of a log is often not the one that matters. An
error's *form* (``errors.Form``) is how it appears, such as a crash, a traceback or a warning. An
error is dismissed in two ways:

* For good, while the log is read: it moves to the form "survived". That happens if the server
  becomes ready in spite of it, or if the next failure comes only much later.
* Provisionally, after each file (``Log.review``): it is *outlived* if the server has answered a
  request since. A failed transfer in another file can revoke that.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import dataclass, field
from operator import attrgetter
from typing import Final

from kvpoll.sim.logs import wordings
from kvpoll.sim.logs.errors import Error, Form, Scanner, Stage
from kvpoll.sim.logs.figures import Figures
from kvpoll.spec.causes import Cause
from kvpoll.spec.messages import known_messages

ERRORS_MAX: Final = 4
"""How many different errors of each form are kept for one log. Known messages are always kept."""

TRACEBACK_LINES: Final = 200
"""Lines that are this close may belong to one report of a failure."""

QUIET_S: Final = 900
"""An error that has not recurred for this long explains no later failure.

The engines' timeouts are shorter.
"""

SHUTDOWN_S: Final = 120
"""A server that still logs so long after it was asked to stop has not stopped."""

DEADLY: Final[tuple[Form, ...]] = ("crash", "fatal")
"""The forms of the errors that end a process."""

REAL: Final[tuple[Form, ...]] = (*DEADLY, "thread", "error")
"""The forms of the errors that can be the cause of a failure."""

_NEVER_OUTLIVED: Final[tuple[Form, ...]] = (*DEADLY, "thread", "survived")


@dataclass(eq=False)
class Sighting:
    """The first occurrence of an error in a log.

    * time_s: the latest time that the log had shown by then; see ``Scanner``.
    * names: the known messages in its line.
    * last_line: the line of its last occurrence.
    * until_s: the first time that the log shows from that line on, or 0.
    * has_consequence: a transfer or a process has failed soon after it.
    * is_outlived: see ``Log.review``.
    * precedes_restart: its process never worked again, so a later success is another's.
    * warnings: the warnings of native libraries that came shortly before it.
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
        messages = [known_messages()[name] for name in self.names]
        return [message.cause for message in messages if message.cause]

    @property
    def is_per_request(self) -> bool:
        """Whether it has failed only its own request."""
        return self.error.form == "error" and any(cause.is_per_request for cause in self.causes)

    @property
    def is_conclusive(self) -> bool:
        """Whether it is a set-up fault or the end of a process, which accounts for what follows."""
        return self.error.form in DEADLY or any(not cause.is_symptom for cause in self.causes)


@dataclass(eq=False)
class Log:
    """The lines of one server, while they are read.

    * name: its file, or "" for pasted text.
    * container: its prefix, in a file that several servers share.
    * ready_line: where its startup has ended.
    * served_line: its last successful request.
    * failed_line: its last failed transfer before any crash.
    * stopping_s: when it was asked to shut down, if it is doing so.
    """

    name: str
    container: str = ""
    scanner: Scanner = field(default_factory=Scanner)
    figures: Figures = field(default_factory=Figures)
    ready_line: int | None = None
    served_line: int = 0
    failed_line: int = 0
    stopping_s: int | None = None
    # By form, and then by what all occurrences of one error have in common.
    _sightings: dict[Form, dict[str, Sighting]] = field(default_factory=dict)
    _library_warnings: dict[str, Sighting] = field(default_factory=dict)
    _undated: set[Sighting] = field(default_factory=set)

    @property
    def worked_line(self) -> int:
        """The last line that shows a working server, or 0."""
        return max(self.ready_line or 0, self.served_line)

    def place(self, line: int) -> str:
        """Return FILE:LINE, or "" for pasted text."""
        return f"{self.name}:{line}" if self.name else ""

    def errors(self, *forms: Form) -> list[Sighting]:
        """Return the errors of these forms, by line. An outlived one counts as "survived"."""
        errors = []
        for form in forms:
            errors += [seen for seen in self._of_form(form).values() if not seen.is_outlived]
        if "survived" in forms:
            for sightings in self._sightings.values():
                errors += [seen for seen in sightings.values() if seen.is_outlived]
        return sorted(errors, key=attrgetter("line"))

    def _of_form(self, form: Form) -> dict[str, Sighting]:
        return self._sightings.get(form, {})

    # -- errors and warnings

    def add(self, error: Error, line: int, names: tuple[str, ...]) -> None:
        """Keep an error if there is room, or note that it has recurred."""
        key = " ".join(names) or _without_numbers(error.text)
        sightings = self._sightings.setdefault(error.form, {})
        if key not in sightings:
            if len(sightings) >= ERRORS_MAX and error.form not in (*DEADLY, "survived"):
                self._evict_newest_if_outlived(sightings)
            if len(sightings) >= ERRORS_MAX and not names:
                return
            sightings[key] = Sighting(
                error, self, line, self.scanner.time_s, names, warnings=self.warnings_before(line)
            )
        seen = sightings[key]
        seen.last_line = line
        seen.until_s = 0
        self._undated.add(seen)

    def _evict_newest_if_outlived(self, sightings: dict[str, Sighting]) -> None:
        """Make room for a new error, which may be the one that ends the server."""
        key, newest = next(reversed(sightings.items()))
        if not newest.names and newest.last_line < self.served_line:
            del sightings[key]

    def add_survived(self, error: Error, line: int, names: tuple[str, ...] = ()) -> None:
        """Keep an error as one that the server has survived."""
        self.add(error._replace(form="survived"), line, names)

    def add_library_warning(self, warning: Error, line: int) -> None:
        """Keep a native library's warning in case a failure follows. Only the latest few stay."""
        warnings = self._library_warnings
        key = _without_numbers(warning.text)
        warnings.pop(key, None)  # A repeated one moves to the end.
        warnings[key] = Sighting(warning, self, line, self.scanner.time_s, names=())
        if len(warnings) > ERRORS_MAX:
            del warnings[next(iter(warnings))]

    def warnings_before(self, line: int) -> tuple[Sighting, ...]:
        """Return the libraries' warnings that are close to the current line, in lines or time."""

        def is_recent(warning: Sighting) -> bool:
            if line - warning.line <= TRACEBACK_LINES:
                return True
            return warning.time_s > 0 and self.scanner.time_s - warning.time_s <= QUIET_S

        return tuple(filter(is_recent, self._library_warnings.values()))

    def date_errors(self) -> None:
        """If the latest line has a time, date the errors before it that have none.

        Tracebacks and the lines of UCX have no time of their own.
        """
        if self.scanner.has_time:
            for seen in self._undated:
                seen.until_s = self.scanner.time_s
            self._undated.clear()

    # -- the server's progress

    def reach(self, stage: Stage | None, line: int) -> list[Sighting]:
        """Take the stage that a line reports. Returns the errors that this dismisses."""
        match stage:
            case "served":
                self.served_line = line
            case "stopping":
                # After a crash, what follows is no orderly shutdown.
                self.stopping_s = None if self.errors(*DEADLY) else self.scanner.time_s
            case "launched":
                self.stopping_s = None
                if self.worked_line:
                    self._mark_restart()
            case "ready":
                self.stopping_s = None
                if self.ready_line is None:
                    return self._become_ready(line)
        return []

    def _mark_restart(self) -> None:
        """Mark the exceptions that may have ended the previous process."""
        # Every start repeats the errors that the first one has survived.
        usual = self._of_form("survived")
        for key, seen in self._of_form("error").items():
            if seen.error.frame and seen.line > self.worked_line and key not in usual:
                seen.precedes_restart = True

    def _become_ready(self, line: int) -> list[Sighting]:
        """Dismiss the unknown errors and failed imports of a startup that has succeeded."""
        self.ready_line = line
        self._sightings.pop("warning", None)
        if self.errors(*DEADLY, "thread"):
            return []
        for seen in self._sightings.pop("logged", {}).values():
            self.add_survived(seen.error, seen.line, seen.names)

        def is_harmless(seen: Sighting) -> bool:
            return not seen.names or any(cause.kind == "build" for cause in seen.causes)

        return self._dismiss(is_harmless)

    def is_of_shutdown(self, error: Error) -> bool:
        """Return whether an error is a usual part of a shutdown that is under way."""
        if self.stopping_s is None:
            return False
        has_kept_running = 0 < self.stopping_s < self.scanner.time_s - SHUTDOWN_S
        if has_kept_running:
            return False
        if error.form in DEADLY:
            return wordings.SIGKILL.search(error.text) is not None
        # A failed startup stops its processes first, and reports its reason only then.
        return error.form not in REAL or self.worked_line > 0

    # -- dismissing errors

    def note_failure(self, line: int, *, ends_process: bool, is_transfer: bool) -> list[Sighting]:
        """Dismiss the errors that ended long before a failure at this line, and return them.

        If the process or a transfer has failed, the recent errors may be why. A later failure then
        does not dismiss them.
        """

        def is_unrelated(seen: Sighting) -> bool:
            # Lines count beside time, because the libraries in one log may use different zones.
            if seen.has_consequence or seen.last_line >= line - TRACEBACK_LINES:
                return False
            if seen.is_per_request:
                return ends_process
            is_long_ago = 0 < seen.until_s < self.scanner.time_s - QUIET_S
            if not is_long_ago:
                return False
            return not seen.names or (ends_process and not seen.is_conclusive)

        dismissed = self._dismiss(is_unrelated)
        for seen in self._of_form("error").values():
            if ends_process or (is_transfer and not seen.names):
                seen.has_consequence = True
        return dismissed

    def _dismiss(self, is_harmless: Callable[[Sighting], bool]) -> list[Sighting]:
        """Move these errors from the form "error" to "survived", and return them."""
        errors = self._of_form("error")
        keys = [key for key, seen in errors.items() if is_harmless(seen)]
        dismissed = [errors.pop(key) for key in keys]
        for seen in dismissed:
            self.add_survived(seen.error, seen.line, seen.names)
        return dismissed

    def review(self, has_transfer_failed: bool) -> list[Sighting]:
        """Decide anew which errors the server has outlived, and return them.

        A server with a broken transport also starts and answers, so if a transfer has failed, no
        error counts as outlived.
        """
        healthy_line = self._last_healthy_line()
        outlived = []
        for form, sightings in self._sightings.items():
            if form in _NEVER_OUTLIVED:
                continue
            for seen in sightings.values():
                has_worked_since = seen.last_line < healthy_line and not seen.precedes_restart
                seen.is_outlived = has_worked_since and not has_transfer_failed
                if seen.is_outlived:
                    outlived.append(seen)
        return outlived

    def _last_healthy_line(self) -> int:
        """Return the line up to which the server has proved to be working."""
        crashes = self.errors(*DEADLY)
        if not crashes:
            return self.served_line
        # Requests still succeed while a crash is being reported, and again after a restart.
        crash_line = crashes[0].line
        served_before = min(self.served_line, crash_line - TRACEBACK_LINES)
        ready_before = 0
        if self.ready_line is not None and self.ready_line < crash_line:
            ready_before = self.ready_line
        return max(served_before, ready_before)


def _without_numbers(text: str) -> str:
    """Remove white space and each word with a digit, such as a time, a port or a request's id."""
    return re.sub(r"\w*\d\w*|\s", "", text)
