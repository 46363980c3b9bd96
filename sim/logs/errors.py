"""Recognizes crashes, exceptions and error lines by their form, whether or not kvpoll knows their
text.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Final, Literal, NamedTuple

Form = Literal[
    "crash", "fatal", "thread", "error", "logged", "symptom", "notice", "warning", "survived"
]
"""fatal, thread: an exception that has ended a process, or a thread. error: any other, or an error
of a native library.
logged: any other line at the level ERROR. symptom: what a process reports when another has failed,
or when it is shut down. notice: it only announces a traceback. survived: the server went on, as
after a request that it has rejected.
warning: a failure that is logged as a warning or without a level, as all of SGLang's are.
"""

ANCHORS: Final = (
    "error", "exception", "fatal", "critical", "fail", "signal", "segmentation", "segfault",
    "core dumped", "killed", "what():", "terminate called", "panicked", "assert", "exit code",
    ", line ", ".cpp:", ".cc:", "sigsegv", "sigabrt", "fired up", "startup complete", "traceback",
    "stopiteration", "queue.", ".timeout", "httpx.", "double free", "(): ", "sigbus",
    "illegal instruction", "keyboardinterrupt", "corrupted size", "cannot ", "could not ",
    "unable to ", "timed out", "mismatch", "conflict", "refused", "sigterm", "shut", "server_args=",
    "non-default args", ".h:", ".hpp:", ".cu:", "ucx ", "nccl warn", "[warning] ", "libibverbs",
    "libfabric:",
)  # fmt: skip
"""Each line that matters here contains one of these in lower case."""

SERVED: Final = (("post ", " ok"), ("request completed", "success"))
"""The same for a line that reports a successful request."""

CHARACTERS_MAX: Final = 400
PROCESSES_MAX: Final = 1000

_GLOG: Final = r"\d{4,8} [\d:.]{8,} +\w+ \S+:\d+\]"
_FORMS: Final[dict[Form, re.Pattern[str]]] = {
    "crash": re.compile(
        r"Fatal Python error|Caught signal (?:4|6|7|8|11)\b|Segmentation fault|[Ss]egfault "
        r"(?:enc|at)|Bus error"
        r"|Illegal instruction|Aborted +\(core|\bSIG(?:SEGV|ABRT|BUS)\b(?! handler)|what\(\): "
        rf"|panicked at|\bF{_GLOG}"
        r"|terminate called without|Assertion [`'].* failed|[Ee]xit code:? -(?:4|6|7|9|11)\b|(?:^|"
        r"\d )Killed(?:$|  )"
        r"|(?<= )Fatal: |double free or corruption|\b(?:free|malloc)\(\): "
        r"(?:invalid|corrupt|double|unaligned)"
        r"|LLVM ERROR: |corrupted size vs|(?<!Error: )\bAssertion failed"
    ),
    "error": re.compile(
        rf"\bE{_GLOG}|\b(?:\w+\.[ch]:\d+ +)?UCX +(?:ERROR|FATAL)"
        r"|\b(?:CUDA|Cuda|HIP|NCCL) error\b|(?<!\S)\S{1,40}: error: "
        r"|\[error\] |(?<=\d )error \d+ pid\["  # spdlog, as in mori; Ascend's transfer engine
        r"|\[E\d{3,4} [\d:.]{8,} \S+:\d+\]|(?<!\S)\S{1,200}: non-zero status: "  # torch; NVSHMEM
        r"|(?<![^\s:\]`*])(?:[\w.]{1,80}(?:Error|Exception)|Exception|\w+\.(?:errors?|"
        r"exceptions)\.\w+|StopIteration"
        r"|(?:socket|struct)\.(?:\w*error|timeout)|httpx\.\w+Timeout|_?queue\.(?:Empty|Full))(?:: "
        r"|:?$)"
        r"|(?:(?<=[\]:] )|(?<![^`\"]))\w{1,80}Error\((?:\)$|['\"])"  # its repr
    ),
    "logged": re.compile(
        r"\b(?:ERROR|CRITICAL|FATAL)\b(?!['\"=,]|$|[^]]*\](?: "
        r"  |$))|\bevent=failed|(?:^|(?<=\] ))Error\b"
    ),
}
_LEVEL: Final = re.compile(
    rf"\b(?:(INFO|DEBUG|TRACE|WARN|WARNING|[IW]{_GLOG}|(?<=\[)W\d{{3,4}}|\w*Warning(?=:)|"
    r"Ignor(?:e|ing)"
    r"|disabled(?=:))|ERROR)(?!\w)"
)
_FAILURE: Final = re.compile(
    r"(?i)\b(?:failed|error[:.]|cannot (?!be)|could not |unable to |timed out|mismatch|"
    r"conflicting|refused)"
    r"(?![=:] ?0\b)"  # a counter
)
_NO_FAILURE: Final = re.compile(
    rf"\b(?:INFO|DEBUG|TRACE|I{_GLOG})|^\s\s|\wWarning:|(?i:fall(?:ing|s)? ?back|ignor|skip|"
    r"default|disabl|to import)"
)
"""A lower level, quoted code, or a line that says how the program goes on."""

_LIBRARY_WARNING: Final = re.compile(
    r"\bW\d{3,8} [\d:.]{8,} +(?:\w+ )?\S+\.(?:cpp|cc|cu|h|hpp):\d+\]"  # Mooncake, NIXL and torch
    r"|\b(?:UCX|NCCL) +WARN\b|\[warning\] |libibverbs: Warning|libfabric:\S{1,200}<warn>"
)
_USUAL_WARNING: Final = re.compile(
    r"Using default malloc|hostname of the client socket|NUMA binding|unused env"
)

_SOURCE: Final = re.compile(r"(?:^|\s\s)(?:raise|except|class|return) |Traceback \(most")
_FRAME: Final = re.compile(r'File "([^"]+)", line (\d+), in (\S+)')
_ASSERTION: Final = re.compile(r"(?:^|(?<=\s\s))assert .*")
_SYMPTOM: Final = re.compile(
    r"CancelledError|EngineDeadError|EOFError|BrokenPipeError|TimeoutError|ClientPayloadError|"
    r"ServerDisconnectedError"
    r"|TransferEncodingError|Connection (?:closed|reset) by peer|[Ss]ee root cause above|died "
    r"unexpectedly"
    r"|(?i:work request flushed)|ReadTimeout|RemoteProtocolError|RuntimeError: "
    r"cancelled|server returned error status"
    r"|See stack trace for root cause|: "
    r"worker died|ZMQError\W+Operation not supported|Engine process .* died"
)
_REJECTION: Final = re.compile(
    r"maximum (?:context|allowed|model) length|model's context length|VLLMValidationError|The "
    r"model `.*` does not exist"
    r"|400 Bad Request|Request is disconnected|ClientDisconnect|cause=(?:bad_request|aborted|"
    r"client_left|declined)"
    r"|\[http_server\] Error: (?!.*KVTransferError)|room_in_use: another request had"
)
_ROUTINE: Final = re.compile(
    r"Local segment descriptor not found|Found ulimit of|Ignore import error|Unable to register "
    r"cu\w+ factory"
    r"|\bserver_args=|non-default args: "
    r"|obj=\w+ReqInput\(|Received request \S+ prompt|\] Dumping (?:input|scheduler)"
    r"|ras/client_support|Could not collect"
)
"""What is logged at a normal start, and lines that quote settings or prompts, which may contain any
text.
"""

_READY: Final = re.compile(r"The server is fired up|Application startup complete")
_SERVED: Final = re.compile(
    r"POST /\S*(?:completions|generate|responses|messages)\S* \S+ 200 OK|request "
    r"completed.*status\W+success"
)
_LAUNCHED: Final = re.compile(r"\bserver_args=|non-default args: ")
_STOPPING: Final = re.compile(
    r"SIGTERM received|[Rr]eceived (?:signal[= ])?(?:SIGTERM|SIGINT|shutdown signal)|(?:^|[\])]:? "
    r")KeyboardInterrupt"
    r"|\[shutdown\] (?:EngineCore: exiting busy loop|API server: "
    r"shutdown triggered)|Shutting down FastAPI HTTP server"
)
_ANNOUNCEMENTS: Final[dict[Form, re.Pattern[str]]] = {
    "fatal": re.compile(
        r"hit an exception|(?:EngineCore|WorkerProc) failed|encountered a fatal error"
    ),
    "thread": re.compile(r"Exception in thread"),
    "survived": re.compile(
        r"Exception ignored|Error in preprocessing prompt|freeze_gc failed|--- Logging error"
    ),
    "error": re.compile(
        r"output_handler failed|Exception in ASGI application|Error in .*stream generator"
    ),
}
"""The form of an exception, by the line that introduces its traceback."""

_CHAINED: Final = re.compile(
    r"The above exception was the direct cause|During handling of the above exception"
)
_PROCESS: Final = re.compile(r"\bpid=\d+(?=[,)])|\[rank\d+\]|^ *\d+: ")
_TIME: Final = re.compile(r"(0[1-9]|1[0-2])[-/]?([0-3]\d)[ T](\d\d):(\d\d):(\d\d)")
_DAYS_BEFORE: Final = (0, 31, 59, 90, 120, 151, 181, 212, 243, 273, 304, 334)


class Error(NamedTuple):
    """An error, without the prefixes of its line. frame: the innermost one of an exception's
    traceback.
    """

    form: Form
    text: str
    frame: str = ""

    @property
    def is_exception(self) -> bool:
        """Whether it starts with the name of a Python exception."""
        return re.match(r"[\w.]+(: |\(|:?$)", self.text) is not None

    @property
    def with_frame(self) -> str:
        """Its text, and where it was raised."""
        return f"{self.text} (raised at {self.frame})" if self.frame else self.text


@dataclass
class _Traceback:
    """What one process has printed of a traceback. form: of the exception to come. last_form: of
    the one before.
    """

    form: Form = "error"
    last_form: Form = "error"
    frame: str = ""
    assertion: str = ""

    def end(self, text: str) -> Error:
        if text == "AssertionError" and self.assertion:
            text += f": {self.assertion}"
        error = Error(self.form, text, printable(self.frame))
        self.last_form, self.form, self.frame, self.assertion = self.form, "error", "", ""
        return error


class Scanner:
    """Follows the lines of one log. time_s: the latest time that it has shown, within the year; 0
    before the first.

    has_time: whether the last line has a time.
    """

    def __init__(self) -> None:
        self.time_s, self.has_time = 0, False
        self._tracebacks: dict[str, _Traceback] = {}

    def error_in(self, line: str) -> Error | None:
        """The error that a line reports, if any."""
        line = line[: 10 * CHARACTERS_MAX].rstrip()
        self.read_time(line)
        if is_tolerated(line):
            return _warning(line)
        traceback = self._traceback_of(line)
        announced = next(
            (form for form, regex in _ANNOUNCEMENTS.items() if regex.search(line)), None
        )
        traceback.form = announced or traceback.form
        if _CHAINED.search(line):
            traceback.form = traceback.last_form
        elif "KeyboardInterrupt" in line:
            traceback.end("")
        elif frame := _FRAME.search(line):
            traceback.frame, traceback.assertion = (
                f"{'/'.join(frame[1].split('/')[-2:])}:{frame[2]} in {frame[3]}",
                "",
            )
        elif assertion := _ASSERTION.search(line):
            traceback.assertion = assertion[0]
        elif not is_source(line):
            for form, regex in _FORMS.items():
                if found := regex.search(line):
                    if form == "logged" and announced:
                        form = "survived" if announced == "survived" else "notice"
                    return _error(form, line, found.start(), traceback)
            return None if announced else _warning(line)
        return None

    def read_time(self, line: str) -> None:
        """Take the time from a line, if it has one."""
        time = _TIME.search(line, 0, CHARACTERS_MAX)
        self.has_time = time is not None
        if time is not None:
            month, day, hour, minute, second = map(int, time.groups())
            self.time_s = (
                ((_DAYS_BEFORE[month - 1] + day) * 24 + hour) * 60 + minute
            ) * 60 + second

    def _traceback_of(self, line: str) -> _Traceback:
        """Ranks print their tracebacks at the same time, so each prefix has its own."""
        if len(self._tracebacks) > PROCESSES_MAX:
            self._tracebacks.clear()
        return self._tracebacks.setdefault("".join(_PROCESS.findall(line, 0, 120)), _Traceback())


def _error(form: Form, line: str, start: int, traceback: _Traceback) -> Error:
    text = line[start:]
    is_exception = form == "error" and re.match(r"[\w.]+(:(?!\d)|$)", text)
    form, text, frame = traceback.end(text) if is_exception else (form, text, "")
    if form in ("error", "logged") and _REJECTION.search(line):
        form = "survived"
    return Error(
        "symptom" if form != "survived" and _SYMPTOM.search(text) else form, printable(text), frame
    )


def _warning(line: str) -> Error | None:
    is_failure = _FAILURE.search(line) and not (_NO_FAILURE.search(line) or _REJECTION.search(line))
    return Error("warning", printable(line)) if is_failure else None


def library_warning(line: str) -> Error | None:
    """Return the warning of a native library in a line, unless healthy servers usually log it."""
    found = _LIBRARY_WARNING.search(line)
    if found is None or _USUAL_WARNING.search(line):
        return None
    return Error("warning", printable(line[found.start() :]))


def stage_in(line: str) -> Literal["launched", "ready", "served", "stopping", ""]:
    """What a line says of the server's progress. stopping: it was asked to shut down."""
    if _LAUNCHED.search(line):
        return "launched"
    if is_routine(line):
        return ""
    return (
        "served"
        if _SERVED.search(line)
        else "ready"
        if _READY.search(line)
        else "stopping"
        if _STOPPING.search(line)
        else ""
    )


def is_chatter(line: str) -> bool:
    """Whether a line reports no failure, whatever its numbers are, and no other line can be wrapped
    in it.
    """
    if library_warning(line):
        return False
    is_low = is_tolerated(line) and _warning(line.replace("0", "1")) is None
    return (
        is_low
        and not re.search(r'\{\s*"|\r.|most recent call|::subprocess:', line)
        and not stage_in(line)
    )


def is_routine(line: str) -> bool:
    """Whether a line only looks like an error."""
    return _ROUTINE.search(line) is not None


def is_source(line: str) -> bool:
    """Whether a line quotes code, as in a traceback, and so reports nothing itself."""
    return _SOURCE.search(line) is not None


def is_tolerated(line: str) -> bool:
    """Whether the program that wrote a line has given it a level below ERROR."""
    found = _LEVEL.search(line)
    if found is None or found[1] is None or "event=failed" in line:
        return False
    return not re.search("Error|Exception| error", line[: found.start()])


def printable(text: str) -> str:
    """The start of a text, without control characters."""
    return "".join(filter(str.isprintable, text[:CHARACTERS_MAX])).strip()
