"""A trace on disk, in an archive or in a pipe, read event by event.

Decoding is most of the work of a validation. msgspec does it, and checks names and types of every field on the way;
what a line may hold is said by the classes of ``spec/trace.py`` alone.
"""

from __future__ import annotations

import gzip
import itertools
import json
import sys
import zlib
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

from kvpoll.judge.sglang import PROFILE
from kvpoll.judge.sglang_trace import read_line
from kvpoll.spec.source import BadInput
from kvpoll.spec.trace import VERSIONS, decoder

LINE_MAX: Final = 64 * 2**20
"""A line is cut at so many bytes, so that no input can take all memory."""


class Trace:
    """An open trace; iterating over it gives its events in order. Raises BadInput, here and then.

    format: "kvpoll", or "sglang" for an instrumented SGLang, which has no header. header: what it says of itself.
    line: that of the latest event, from 1.
    """

    def __init__(self, path: str) -> None:
        """``path`` may be "-" for standard input."""
        self.name = "standard input" if path == "-" else path
        self.line = 0
        self.size = 0
        self.format = "kvpoll"
        self._file: Any = sys.stdin.buffer
        if path != "-":
            try:
                self._file = Path(path).open("rb")  # noqa: SIM115  (closed with the process, which has no other)
                self.size = Path(path).stat().st_size
            except OSError as error:
                told = f"{path}: cannot be read: {error.strerror}"
                raise BadInput(f"{told}; give a trace, or - for standard input") from None
        self._lines = self._read_lines(gzip.GzipFile(fileobj=self._file) if path.endswith(".gz") else self._file)
        self.header = self._first()

    def _read_lines(self, source: Any) -> Iterator[bytes]:
        try:
            while line := source.readline(LINE_MAX):
                self.line += 1
                yield line
        except (OSError, EOFError, zlib.error) as error:
            told = f"{self.name}:{self.line + 1}: read failed: {error}"
            raise BadInput(f"{told}; the file may be truncated") from None

    def _first(self) -> dict[str, Any]:
        line = next((line for line in self._lines if line.strip()), b"")
        try:
            found = json.loads(line)
        except (ValueError, RecursionError):
            found = None
        if isinstance(found, dict) and found.get("kvpoll_trace") in VERSIONS:
            return found
        if isinstance(found, dict) and found.keys() >= {"seq", "ev"}:
            self.format, self._lines = "sglang", itertools.chain([line], self._lines)
            return {"profile": PROFILE}
        raise BadInput(f'{self.name}:1: a kvpoll trace starts with a header line {{"kvpoll_trace": 1, ...}}')

    @property
    def lines(self) -> int:
        """How many have been read."""
        return self.line

    def read(self) -> int:
        """How many bytes of ``size`` have been read."""
        return int(self._file.tell()) if self.size else 0

    def __iter__(self) -> Iterator[Any]:
        return self._sglang_events() if self.format == "sglang" else self._events()

    def _events(self) -> Iterator[Any]:
        last, events_of = float("-inf"), decoder()
        for line in self._lines:
            try:
                events = events_of(line)
            except (ValueError, RecursionError) as error:
                if line.isspace():
                    continue
                raise BadInput(f"{self.name}:{self.line}: {error}") from None
            t = events[0].t
            if not t >= last:
                raise BadInput(f"{self.name}:{self.line}: {t} comes after {last}; events must be sorted by time")
            last = t
            yield from events

    def _sglang_events(self) -> Iterator[Any]:
        last = -1
        for line in (line for line in self._lines if line.strip()):
            event = read_line(line, f"{self.name}:{self.line}")
            if event.seq <= last:
                raise BadInput(f"{self.name}:{self.line}: seq {event.seq} comes after {last}; sort the lines by seq")
            last = event.seq
            yield event
