"""Recognizes crashes, exceptions and error lines by their form, whether or not kvpoll knows their text."""

from __future__ import annotations

import re
from typing import Final, Literal, NamedTuple

Form = Literal["crash", "error", "logged", "symptom"]
"""error: an exception, or an error of a native library. logged: any other line at the level ERROR, which often only
announces a traceback. symptom: what a process reports when another has failed, or when it is shut down."""

ANCHORS: Final = (
    "error", "exception", "fatal", "critical", "fail", "signal", "segmentation", "segfault", "core dumped", "killed",
    "what():", "terminate called", "panicked", "assert", "exit code", ", line ", ".cpp:", ".cc:", "sigsegv", "sigabrt",
    "fired up", "startup complete",
)  # fmt: skip
"""Each line that matters here contains one of these, in lower case."""

CHARACTERS_MAX: Final = 400

_GLOG: Final = r"\d{4,8} [\d:.]{8,} +\w+ \S+:\d+\]"
_FORMS: Final[dict[Form, re.Pattern[str]]] = {
    "crash": re.compile(
        rf"Fatal Python error|Caught signal (?:4|6|7|8|11)\b|Segmentation fault|[Ss]egfault (?:enc|at)|Bus error"
        rf"|Illegal instruction|Aborted +\(core|\bSIG(?:SEGV|ABRT|BUS)\b(?! handler)|what\(\): |panicked at|\bF{_GLOG}"
        r"|terminate called without|Assertion [`'].* failed|exit code:? -(?:4|6|7|9|11)\b|(?:^|\d )Killed(?:$|  )"
    ),
    "error": re.compile(
        rf"\bE{_GLOG}|\bUCX +(?:ERROR|FATAL)|\b(?:CUDA|HIP|NCCL) error\b|(?<!\S)\S{{1,40}}: error: "
        r"|(?<!\S)(?:[\w.]{1,80}(?:Error|Exception)|Exception|\w+\.(?:errors?|exceptions)\.\w+)(?:: |:?$)"
    ),
    "logged": re.compile(
        r"\b(?:ERROR|CRITICAL|FATAL)\b(?!['\"=,]|$|[^]]*\](?:   |$))|\bevent=failed|(?:^|(?<=\] ))Error\b"
    ),
}
_LEVEL: Final = re.compile(rf"\b(?:(INFO|DEBUG|WARN|WARNING|[IW]{_GLOG}|\w+Warning(?=:)|Ignor(?:e|ing))|ERROR)(?!\w)")
_SOURCE: Final = re.compile(r"(?:^|\s\s)(?:raise|except|class|return) |Traceback \(most|\bserver_args=")
_FRAME: Final = re.compile(r'File "([^"]+)", line (\d+), in (\S+)')
_ASSERTION: Final = re.compile(r"(?:^|(?<=\s\s))assert .*")
_SYMPTOM: Final = re.compile(
    r"CancelledError|EngineDeadError|EOFError|BrokenPipeError|TimeoutError|ClientPayloadError|ServerDisconnectedError"
    r"|TransferEncodingError|Connection (?:closed|reset) by peer|[Ss]ee root cause above|died unexpectedly"
    r"|(?i:work request flushed)"
)
_ROUTINE: Final = re.compile(r"Local segment descriptor not found|Found ulimit of|Ignore import error")
"""What Mooncake and the engines log at a normal start."""

_READY: Final = re.compile(r"The server is fired up|Application startup complete")
_DEATH: Final = re.compile(r"hit an exception|failed to start|encountered a fatal error|Exception in thread")
_TIME: Final = re.compile(r"(\d\d)-?(\d\d)[ T](\d\d:\d\d:\d\d)")


class Error(NamedTuple):
    """An error, without the prefixes of its line. frame: the innermost one of an exception's traceback."""

    form: Form
    text: str
    frame: str = ""


class Scanner:
    """Follows the lines of one log. time: the latest time that a line has shown, in a form that sorts.

    starts: how often the server has become ready. has_died: an exception has ended a process or a thread.
    """

    def __init__(self) -> None:
        self.time = self._frame = self._assertion = ""
        self.starts, self.has_died = 0, False

    def error_in(self, line: str) -> Error | None:
        """The error that a line reports, if any."""
        line = line[: 10 * CHARACTERS_MAX].rstrip()
        if time := _TIME.search(line):
            self.time = "".join(time.groups())
        self.starts += _READY.search(line) is not None
        self.has_died |= _DEATH.search(line) is not None
        if 'File "' in line and (frame := _FRAME.search(line)):
            self._frame, self._assertion = f"{'/'.join(frame[1].split('/')[-2:])}:{frame[2]} in {frame[3]}", ""
        elif assertion := _ASSERTION.search(line):
            self._assertion = assertion[0]
        elif not is_source(line) and not is_tolerated(line):
            for form, regex in _FORMS.items():
                if found := regex.search(line):
                    return self._error(form, line[found.start() :])
        return None

    def _error(self, form: Form, text: str) -> Error:
        frame = ""
        if form == "error" and re.match(r"[\w.]+(:|$)", text):
            if text == "AssertionError" and self._assertion:
                text += f": {self._assertion}"
            frame, self._frame, self._assertion = self._frame, "", ""
        return Error("symptom" if _SYMPTOM.search(text) else form, printable(text), printable(frame))


def is_routine(line: str) -> bool:
    """Whether a line only looks like an error."""
    return _ROUTINE.search(line) is not None


def is_source(line: str) -> bool:
    """Whether a line quotes code or arguments, as in a traceback, and so reports nothing itself."""
    return _SOURCE.search(line) is not None


def is_tolerated(line: str) -> bool:
    """Whether the program that wrote a line has given it a level below ERROR."""
    found = _LEVEL.search(line)
    return found is not None and found[1] is not None and not re.search("Error|Exception", line[: found.start()])


def printable(text: str) -> str:
    """The start of a text, without control characters."""
    return "".join(filter(str.isprintable, text[:CHARACTERS_MAX])).strip()
