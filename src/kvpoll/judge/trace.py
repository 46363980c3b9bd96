"""A trace on disk, in an archive or in a pipe, read event by event.

Decoding is most of the work of a validation. msgspec does it, and checks names and types of every field on the way;
what a line may hold is said by the classes of ``spec/trace.py`` alone.
"""

from __future__ import annotations

import gzip
import json
import sys
import zlib
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

from kvpoll.spec.source import BadInput
from kvpoll.spec.trace import DECODER

LINE_MAX: Final = 64 * 2**20
"""A line is cut at so many bytes, so that no input can take all memory."""


class Trace:
    """An open trace; iterating over it gives its events in order. Raises BadInput, here and then.

    header: what it says of itself. line: that of the latest event, from 1.
    """

    def __init__(self, path: str) -> None:
        """``path`` may be "-" for standard input."""
        self.name = "standard input" if path == "-" else path
        self.line = 0
        self.size = 0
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
        try:
            found = json.loads(next(self._lines, b""))
        except (ValueError, RecursionError):
            found = None
        if isinstance(found, dict) and found.get("kvpoll_trace") == 1:
            return found
        raise BadInput(f'{self.name}:1: a kvpoll trace starts with a header line {{"kvpoll_trace": 1, ...}}')

    @property
    def lines(self) -> int:
        """How many have been read."""
        return self.line

    def read(self) -> int:
        """How many bytes of ``size`` have been read."""
        return int(self._file.tell()) if self.size else 0

    def __iter__(self) -> Iterator[Any]:
        last = float("-inf")
        for line in self._lines:
            try:
                event = DECODER.decode(line)
            except (ValueError, RecursionError) as error:
                if line.isspace():
                    continue
                raise BadInput(f"{self.name}:{self.line}: {error}") from None
            if not event.t >= last:
                raise BadInput(f"{self.name}:{self.line}: {event.t} comes after {last}; events must be sorted by time")
            last = event.t
            yield event
