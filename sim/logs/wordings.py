"""The wordings by which ``errors.py`` recognizes errors and a server's progress in any log.

Only lines with one of the ``ANCHORS`` are ever examined, so a new wording needs an anchor too.
"""

from __future__ import annotations

import re
from typing import Final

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
"""Each line that matters here contains one of these in lower case, except those of ``SERVED``."""

HTTP_SERVED_ANCHOR: Final = ("post ", " ok")
DYNAMO_SERVED_ANCHOR: Final = ("request completed", "success")
SERVED_ANCHORS: Final = (HTTP_SERVED_ANCHOR, DYNAMO_SERVED_ANCHOR)
"""A line that reports a successful request contains both texts of one of these."""


def _any_of(*alternatives: str) -> re.Pattern[str]:
    return re.compile("|".join(alternatives))


_GLOG: Final = r"\d{4,8} [\d:.]{8,} +\w+ \S+:\d+\]"
"""What follows the letter of the level in a line of glog: date, time, thread, file and line."""


# -- errors

CRASH: Final = _any_of(
    r"Fatal Python error",
    r"Caught signal (?:4|6|7|8|11)\b",
    r"Segmentation fault",
    r"[Ss]egfault (?:enc|at)",
    r"Bus error",
    r"Illegal instruction",
    r"Aborted +\(core",
    r"\bSIG(?:SEGV|ABRT|BUS)\b(?! handler)",
    r"what\(\): ",  # An uncaught exception of C++.
    r"panicked at",
    rf"\bF{_GLOG}",
    r"terminate called without",
    r"Assertion [`'].* failed",
    r"[Ee]xit code:? -(?:4|6|7|9|11)\b",
    r"(?:^|\d )Killed(?:$|  )",  # The shell's report.
    r"(?<= )Fatal: ",
    r"double free or corruption",
    r"\b(?:free|malloc)\(\): (?:invalid|corrupt|double|unaligned)",
    r"LLVM ERROR: ",
    r"corrupted size vs",
    r"(?<!Error: )\bAssertion failed",
)

SIGKILL: Final = _any_of(r"Killed", r"code:? -9")
"""The crashes that are also the usual end of a shutdown."""

_EXCEPTION_CLASS: Final = "|".join(
    [
        r"[\w.]{1,80}(?:Error|Exception)",
        r"Exception",
        r"\w+\.(?:errors?|exceptions)\.\w+",
        r"StopIteration",
        r"(?:socket|struct)\.(?:\w*error|timeout)",
        r"httpx\.\w+Timeout",
        r"_?queue\.(?:Empty|Full)",
    ]
)

EXCEPTION_OR_NATIVE_ERROR: Final = _any_of(
    rf"\bE{_GLOG}",
    r"\b(?:\w+\.[ch]:\d+ +)?UCX +(?:ERROR|FATAL)",
    r"\b(?:CUDA|Cuda|HIP|NCCL) error\b",
    r"(?<!\S)\S{1,40}: error: ",  # A compiler, or argparse.
    r"\[error\] ",  # spdlog, as in mori.
    r"(?<=\d )error \d+ pid\[",  # Ascend's transfer engine.
    r"\[E\d{3,4} [\d:.]{8,} \S+:\d+\]",  # torch.
    r"(?<!\S)\S{1,200}: non-zero status: ",  # NVSHMEM.
    rf"(?<![^\s:\]`*])(?:{_EXCEPTION_CLASS})(?:: |:?$)",  # The last line of a traceback.
    r"(?:(?<=[\]:] )|(?<![^`\"]))\w{1,80}Error\((?:\)$|['\"])",  # The repr of an exception.
)

LOGGED_ERROR: Final = _any_of(
    # The level, unless it is a value in some settings, or prefixes an empty or indented line.
    r"\b(?:ERROR|CRITICAL|FATAL)\b(?!['\"=,]|$|[^]]*\](?:   |$))",
    r"\bevent=failed",
    r"(?:^|(?<=\] ))Error\b",
)

OWN_FAILURE: Final = "event=failed"
"""kvpoll's own report of a failed request. It counts as an error, whatever its level."""

SYMPTOM: Final = _any_of(
    r"CancelledError",
    r"EngineDeadError",
    r"EOFError",
    r"BrokenPipeError",
    r"TimeoutError",
    r"ClientPayloadError",
    r"ServerDisconnectedError",
    r"TransferEncodingError",
    r"Connection (?:closed|reset) by peer",
    r"[Ss]ee root cause above",
    r"died unexpectedly",
    r"(?i:work request flushed)",
    r"ReadTimeout",
    r"RemoteProtocolError",
    r"RuntimeError: cancelled",
    r"server returned error status",
    r"See stack trace for root cause",
    r": worker died",
    r"ZMQError\W+Operation not supported",
    r"Engine process .* died",
)
"""What a process reports when another has failed, or when it is shut down."""

REJECTION: Final = _any_of(
    r"maximum (?:context|allowed|model) length",
    r"model's context length",
    r"VLLMValidationError",
    r"The model `.*` does not exist",
    r"400 Bad Request",
    r"Request is disconnected",
    r"ClientDisconnect",
    r"cause=(?:bad_request|aborted|client_left|declined)",
    r"\[http_server\] Error: (?!.*KVTransferError)",
    r"room_in_use: another request had",
)
"""Errors for which a client is responsible. The server goes on."""


# -- warnings

_LOW_LEVELS: Final = "|".join(
    [
        r"INFO|DEBUG|TRACE|WARN|WARNING",
        rf"[IW]{_GLOG}",
        r"(?<=\[)W\d{3,4}",  # torch.
        r"\w*Warning(?=:)",
        r"Ignor(?:e|ing)",
        r"disabled(?=:)",
    ]
)

LEVEL: Final = re.compile(rf"\b(?:(?P<low>{_LOW_LEVELS})|ERROR)(?!\w)")
"""A line's level. The group ``low`` matches if that is below ERROR."""

ERROR_WORD: Final = _any_of("Error", "Exception", " error")
"""If one of these comes first, a level is only quoted in an error's text."""

FAILURE: Final = re.compile(
    r"(?i)\b(?:failed|error[:.]|cannot (?!be)|could not |unable to |timed out|mismatch|"
    r"conflicting|refused)"
    r"(?![=:] ?0\b)"  # "failed=0" is a counter.
)
"""The words by which a warning, or a line without a level, reports a failure."""

NO_FAILURE: Final = _any_of(
    rf"\b(?:INFO|DEBUG|TRACE|I{_GLOG})",
    r"^\s\s",
    r"\wWarning:",
    r"(?i:fall(?:ing|s)? ?back|ignor|skip|default|disabl|to import)",
)
"""A lower level, quoted code, or a line that says how the program goes on."""

LIBRARY_WARNING: Final = _any_of(
    r"\bW\d{3,8} [\d:.]{8,} +(?:\w+ )?\S+\.(?:cpp|cc|cu|h|hpp):\d+\]",  # Mooncake, NIXL and torch.
    r"\b(?:UCX|NCCL) +WARN\b",
    r"\[warning\] ",
    r"libibverbs: Warning",
    r"libfabric:\S{1,200}<warn>",
)

USUAL_LIBRARY_WARNING: Final = _any_of(
    r"Using default malloc", r"hostname of the client socket", r"NUMA binding", r"unused env"
)
"""Healthy servers log these too."""

ROUTINE: Final = _any_of(
    # A normal start logs these.
    r"Local segment descriptor not found",
    r"Found ulimit of",
    r"Ignore import error",
    r"Unable to register cu\w+ factory",
    # These quote settings or prompts, which may contain any text.
    r"\bserver_args=",
    r"non-default args: ",
    r"obj=\w+ReqInput\(",
    r"Received request \S+ prompt",
    r"\] Dumping (?:input|scheduler)",
    # Diagnostic tools fail without harm.
    r"ras/client_support",
    r"Could not collect",
)
"""Lines that only look like errors."""


# -- tracebacks

ENDS_PROCESS: Final = _any_of(
    r"hit an exception", r"(?:EngineCore|WorkerProc) failed", r"encountered a fatal error"
)
ENDS_THREAD: Final = _any_of(r"Exception in thread")
ENDS_NOTHING: Final = _any_of(
    r"Exception ignored",
    r"Error in preprocessing prompt",
    r"freeze_gc failed",
    r"--- Logging error",
)
ENDS_REQUEST: Final = _any_of(
    r"output_handler failed", r"Exception in ASGI application", r"Error in .*stream generator"
)
"""The lines that introduce a traceback, by what its exception ends."""

CHAINED: Final = _any_of(
    r"The above exception was the direct cause", r"During handling of the above exception"
)
FRAME: Final = re.compile(r'File "(?P<file>[^"]+)", line (?P<line>\d+), in (?P<function>\S+)')
ASSERTION: Final = re.compile(r"(?:^|(?<=\s\s))assert .*")
QUOTED_SOURCE: Final = _any_of(r"(?:^|\s\s)(?:raise|except|class|return) ", r"Traceback \(most")

PROCESS: Final = _any_of(r"\bpid=\d+(?=[,)])", r"\[rank\d+\]", r"^ *\d+: ")
"""The prefixes by which vLLM and Ray, torch and Slurm tell the processes of one log apart."""


# -- a server's progress

LAUNCHED: Final = _any_of(r"\bserver_args=", r"non-default args: ")
READY: Final = _any_of(r"The server is fired up", r"Application startup complete")
SERVED: Final = _any_of(
    r"POST /\S*(?:completions|generate|responses|messages)\S* \S+ 200 OK",
    r"request completed.*status\W+success",
)
STOPPING: Final = _any_of(
    r"SIGTERM received",
    r"[Rr]eceived (?:signal[= ])?(?:SIGTERM|SIGINT|shutdown signal)",
    r"(?:^|[\])]:? )KeyboardInterrupt",
    r"\[shutdown\] (?:EngineCore: exiting busy loop|API server: shutdown triggered)",
    r"Shutting down FastAPI HTTP server",
)

TIME: Final = re.compile(r"(0[1-9]|1[0-2])[-/]?([0-3]\d)[ T](\d\d):(\d\d):(\d\d)")
"""Month, day, hour, minute and second. Many formats have no year."""

WRAPPED_LINES: Final = _any_of(r'\{\s*"', r"\r.", r"most recent call", r"::subprocess:")
"""The signs that a line may hold other lines (``records.unwrapped``)."""
