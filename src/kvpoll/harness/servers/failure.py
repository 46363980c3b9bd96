"""Explains from its log why a server did not start.

The end of such a log rarely shows the cause. A worker raises first, and the engine core and the API
server then add tracebacks of their own, which only report that a child has failed.
"""

from __future__ import annotations

import re
from pathlib import Path
from typing import Final, NamedTuple

LEADING_LINES: Final = 3
"""How many lines before a traceback are shown.

If native code has crashed, only these name the cause.
"""

FRAME_LINES_MAX: Final = 12
"""How many lines of each stack are shown."""

LAST_LINES: Final = 25

COLOR: Final = re.compile(r"\x1b\[[\d;]*m")
PREFIX: Final = re.compile(
    r"(?P<process>\([^()]*pid=\d+\) ?)?(?:(?P<level>[A-Z]+) [\d-]+ [\d:.]+ \[[^\]]*\] ?)?"
)
"""What vLLM puts before every line, even within a traceback."""

TRACEBACK: Final = "Traceback (most recent call last):"
CRASH: Final = "Fatal Python error:"
CHAIN_LINKS: Final = (
    "During handling of the above exception",
    "The above exception was the direct cause",
)

HARMLESS_LEVELS: Final = ("DEBUG", "INFO", "WARNING")
HARMLESS_TEXT: Final = re.compile(r"Exception ignored|Ignore import error")
"""How Python and SGLang introduce an exception after which they continue."""


class NotStarted(RuntimeError):
    """A server has exited or timed out while it was starting.

    ``log`` is the path of its whole log.
    """

    def __init__(self, summary: str, log: Path, offset: int = 0) -> None:
        """Read the log from byte ``offset`` on. A restarted server appends to its predecessor's."""
        text = log.read_bytes()[offset:].decode(errors="replace") if log.exists() else ""
        parts = [f"{summary}. Its whole log is {log}"]
        if cause := first_exception(text):
            parts += ["The first exception in the log:", cause]
        parts += ["The end of the log:", *text.splitlines()[-LAST_LINES:]]
        super().__init__("\n".join(parts))
        self.log = log


class _Line(NamedTuple):
    """A line of a log. ``process`` and ``level`` are empty if the line does not name them."""

    process: str
    level: str
    text: str


def first_exception(log: str) -> str:
    """Return a log's first traceback that is not a warning, with those chained to it, or ""."""
    lines = [_parse(line) for line in COLOR.sub("", log).splitlines()]
    start = 0
    while start < len(lines):
        first = lines[start]
        if TRACEBACK not in first.text and CRASH not in first.text:
            start += 1
            continue
        # Ranks fail at the same time, so their lines can alternate.
        own = [
            number for number in range(start, len(lines)) if lines[number].process == first.process
        ]
        chain = _chain([lines[number].text for number in own])
        leading = [line.text for line in lines[max(0, start - LEADING_LINES) : start]]
        introduction = "".join([*leading[-1:], first.text])
        is_harmless = first.level in HARMLESS_LEVELS or HARMLESS_TEXT.search(introduction)
        if not is_harmless:
            return "\n".join([*leading, *_shorten_stacks(chain)])
        start = own[len(chain) - 1] + 1
    return ""


def _parse(line: str) -> _Line:
    prefix = PREFIX.match(line)
    assert prefix is not None, "every part of the prefix is optional"
    return _Line((prefix["process"] or "").strip(), prefix["level"] or "", line[prefix.end() :])


def _chain(lines: list[str]) -> list[str]:
    """Return the traceback with which these lines begin, and the tracebacks chained to it."""
    end = 1
    while True:
        while end < len(lines) and _is_indented(lines[end]):  # The stack.
            end += 1
        end += 1  # The exception.
        while end < len(lines) and _is_indented(lines[end]):  # The rest of its message.
            end += 1
        if end >= len(lines) or not lines[end].startswith(CHAIN_LINKS):
            return lines[:end]
        end += 3  # The link, an empty line, and the heading of the next traceback.


def _is_indented(line: str) -> bool:
    """An empty line counts as indented, because one separates chained tracebacks."""
    return not line[:1].strip()


def _shorten_stacks(chain: list[str]) -> list[str]:
    """Keep the innermost frames of each stack. Python prints them last, except after a crash."""
    if CRASH in chain[0]:
        return chain[:FRAME_LINES_MAX]
    kept: list[str] = []
    stack: list[str] | None = None
    for line in chain:
        if stack is not None and _is_indented(line):
            stack.append(line)
            continue
        kept += _innermost(stack or [])
        kept.append(line)
        stack = [] if TRACEBACK in line else None
    return kept + _innermost(stack or [])


def _innermost(stack: list[str]) -> list[str]:
    return stack if len(stack) <= FRAME_LINES_MAX else ["  ...", *stack[-FRAME_LINES_MAX:]]
