"""Recognizes crashes, exceptions and error lines by their form, even if their text is unknown."""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Final, Literal, NamedTuple

from kvpoll.sim.logs import wordings

Form = Literal[
    "crash", "fatal", "thread", "error", "logged", "symptom", "notice", "warning", "survived"
]
"""How severe an error is. ``--json`` shows these names.

* crash: a signal or a native library has ended a process.
* fatal, thread: an exception has ended a process, or a thread.
* error: any other exception, or an error of a native library.
* logged: any other line at the level ERROR.
* symptom: what a process reports when another has failed, or when it is shut down.
* notice: a line that only announces a traceback.
* warning: a failure that is logged as a warning or without a level, as all of SGLang's are.
* survived: the server went on, as it does after a request that it has rejected.
"""

Stage = Literal["launched", "ready", "served", "stopping"]
"""A server's progress: it has started, listens, has answered a request, or was asked to stop."""

CHARACTERS_MAX: Final = 400
"""How much of an error's text is kept."""

EXAMINED_CHARACTERS_MAX: Final = 4000
PREFIX_CHARACTERS_MAX: Final = 120

PROCESSES_MAX: Final = 1000
"""How many processes or containers of one log are told apart. This bounds the memory."""

_FORMS: Final[dict[Form, re.Pattern[str]]] = {
    "crash": wordings.CRASH,
    "error": wordings.EXCEPTION_OR_NATIVE_ERROR,
    "logged": wordings.LOGGED_ERROR,
}
"""The forms that a line shows by itself. The first that matches counts."""

_ANNOUNCEMENTS: Final[dict[Form, re.Pattern[str]]] = {
    "fatal": wordings.ENDS_PROCESS,
    "thread": wordings.ENDS_THREAD,
    "survived": wordings.ENDS_NOTHING,
    "error": wordings.ENDS_REQUEST,
}
"""The form of an exception, by the line that introduces its traceback."""

_EXCEPTION_START: Final = re.compile(r"[\w.]+(: |\(|:?$)")

_TRACEBACK_END: Final = re.compile(r"[\w.]+(:(?!\d)|$)")
"""An exception as a traceback prints it. Unlike "file.c:12", no digit follows the colon."""

_DAYS_BEFORE_MONTH: Final = (0, 31, 59, 90, 120, 151, 181, 212, 243, 273, 304, 334)


class Error(NamedTuple):
    """An error, without the prefixes of its line.

    frame: the innermost one of an exception's traceback, as "FILE:LINE in FUNCTION".
    """

    form: Form
    text: str
    frame: str = ""

    @property
    def is_exception(self) -> bool:
        """Whether it starts with the name of a Python exception."""
        return _EXCEPTION_START.match(self.text) is not None

    @property
    def with_frame(self) -> str:
        """Its text, and where it was raised."""
        return f"{self.text} (raised at {self.frame})" if self.frame else self.text


@dataclass
class _Traceback:
    """What one process has printed so far of a traceback.

    * form: that of the exception to come.
    * previous_form: that of the exception before, which a chained one inherits.
    * frame, assertion: the latest frame, and its line of code if that is an ``assert``.
    """

    form: Form = "error"
    previous_form: Form = "error"
    frame: str = ""
    assertion: str = ""

    def follow(self, line: str) -> bool:
        """Take a line from the body of a traceback. Returns False for any other line."""
        if wordings.CHAINED.search(line):
            self.form = self.previous_form
        elif "KeyboardInterrupt" in line:
            self._reset()
        elif frame := wordings.FRAME.search(line):
            folder_and_file = "/".join(frame["file"].split("/")[-2:])
            self.frame = f"{folder_and_file}:{frame['line']} in {frame['function']}"
            self.assertion = ""
        elif assertion := wordings.ASSERTION.search(line):
            self.assertion = assertion[0]
        else:
            return is_source(line)
        return True

    def end(self, text: str) -> Error:
        """Take the last line of a traceback, and return its exception."""
        if text == "AssertionError" and self.assertion:
            text += f": {self.assertion}"
        error = Error(self.form, text, printable(self.frame))
        self._reset()
        return error

    def _reset(self) -> None:
        self.previous_form = self.form
        self.form = "error"
        self.frame = ""
        self.assertion = ""


class Scanner:
    """Follows the lines of one log.

    * time_s: the latest time that the log has shown, in seconds within the year; 0 before the
      first.
    * has_time: whether the latest line has a time.
    """

    def __init__(self) -> None:
        self.time_s = 0
        self.has_time = False
        self._tracebacks: dict[str, _Traceback] = {}

    def error_in(self, line: str) -> Error | None:
        """Take the next line, and return the error that it reports, if any."""
        line = line[:EXAMINED_CHARACTERS_MAX].rstrip()
        self.read_time(line)
        if is_tolerated(line):
            return _warning_in(line)
        traceback = self._traceback_of(line)
        announced = _announced_form(line)
        if announced is not None:
            traceback.form = announced
        if traceback.follow(line):
            return None
        for form, regex in _FORMS.items():
            found = regex.search(line)
            if found is None:
                continue
            text = line[found.start() :]
            if form == "error" and _TRACEBACK_END.match(text):
                error = traceback.end(text)
            elif form == "logged" and announced is not None:
                error = Error("survived" if announced == "survived" else "notice", text)
            else:
                error = Error(form, text)
            return Error(_final_form(error, line), printable(error.text), error.frame)
        return None if announced else _warning_in(line)

    def read_time(self, line: str) -> None:
        """Take the time from a line, if it has one."""
        time = wordings.TIME.search(line, 0, CHARACTERS_MAX)
        self.has_time = time is not None
        if time is not None:
            month, day, hour, minute, second = map(int, time.groups())
            days = _DAYS_BEFORE_MONTH[month - 1] + day
            self.time_s = days * 86_400 + hour * 3600 + minute * 60 + second

    def _traceback_of(self, line: str) -> _Traceback:
        """Return the traceback of a line's process. Ranks print theirs at the same time."""
        if len(self._tracebacks) > PROCESSES_MAX:
            self._tracebacks.clear()
        process = "".join(wordings.PROCESS.findall(line, 0, PREFIX_CHARACTERS_MAX))
        return self._tracebacks.setdefault(process, _Traceback())


def _announced_form(line: str) -> Form | None:
    for form, regex in _ANNOUNCEMENTS.items():
        if regex.search(line):
            return form
    return None


def _final_form(error: Error, line: str) -> Form:
    """Lower the form of an error whose text shows that a client or another process is the cause."""
    if error.form == "survived":
        return "survived"
    if error.form in ("error", "logged") and wordings.REJECTION.search(line):
        return "survived"
    return "symptom" if wordings.SYMPTOM.search(error.text) else error.form


def _warning_in(line: str) -> Error | None:
    """Return the failure that a line below the level ERROR reports, if any."""
    if not wordings.FAILURE.search(line):
        return None
    if wordings.NO_FAILURE.search(line) or wordings.REJECTION.search(line):
        return None
    return Error("warning", printable(line))


def library_warning(line: str) -> Error | None:
    """Return the warning of a native library in a line, unless healthy servers usually log it."""
    found = wordings.LIBRARY_WARNING.search(line)
    if found is None or wordings.USUAL_LIBRARY_WARNING.search(line):
        return None
    return Error("warning", printable(line[found.start() :]))


def stage_in(line: str) -> Stage | None:
    """Return what a line reports of the server's progress, if anything."""
    if wordings.LAUNCHED.search(line):
        return "launched"
    if is_routine(line):  # It may quote a prompt that looks like any of the following.
        return None
    if wordings.SERVED.search(line):
        return "served"
    if wordings.READY.search(line):
        return "ready"
    if wordings.STOPPING.search(line):
        return "stopping"
    return None


def is_chatter(line: str) -> bool:
    """Return whether a line reports nothing, and neither would one with other numbers in it."""
    if library_warning(line) or not is_tolerated(line):
        return False
    # "failed=0" reports no failure, but "failed=1" does.
    may_report_failure = _warning_in(line.replace("0", "1")) is not None
    return not (may_report_failure or wordings.WRAPPED_LINES.search(line) or stage_in(line))


def is_routine(line: str) -> bool:
    """Return whether a line only looks like an error."""
    return wordings.ROUTINE.search(line) is not None


def is_source(line: str) -> bool:
    """Return whether a line quotes code, as in a traceback, and so reports nothing itself."""
    return wordings.QUOTED_SOURCE.search(line) is not None


def is_tolerated(line: str) -> bool:
    """Return whether the program that wrote a line has given it a level below ERROR."""
    level = wordings.LEVEL.search(line)
    if level is None or level["low"] is None or wordings.OWN_FAILURE in line:
        return False
    return not wordings.ERROR_WORD.search(line, 0, level.start())


def printable(text: str) -> str:
    """Return the start of a text, without control characters."""
    return "".join(filter(str.isprintable, text[:CHARACTERS_MAX])).strip()
