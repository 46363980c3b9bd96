"""Streams a trace from a file, a gzip file or standard input.

Decoding is most of the cost of a validation. msgspec does it, and checks the name and type of every
field against the classes of ``spec/trace.py``.
"""

from __future__ import annotations

import gzip
import itertools
import json
import sys
import weakref
import zlib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from kvpoll.judge.sglang import PROFILE
from kvpoll.judge.sglang_trace import read_line
from kvpoll.spec import file_limits
from kvpoll.spec.file_access import decoded, is_gzipped, note_input
from kvpoll.spec.source import BadInput
from kvpoll.spec.trace import VERSIONS, WITH_END, Ended, decoder


class Trace:
    """An open trace of any release. Iterate over it, once, to get its events in order.

    Opening raises BadInput for an unreadable file or a missing header; iterating raises it for an
    invalid or unsorted line.

    * format: "kvpoll", or "sglang" for an instrumented SGLang, whose trace has no header line.
    * header: the fields of the header line.
    * line: the line number of the latest event, from 1.
    * is_cut: it has been read to its end, and lacks the end mark that its header promises.
    * size: the size of the file in bytes, or 0 for standard input.
    """

    def __init__(self, path: str) -> None:
        """``path`` is a file, or "-" for standard input. One named *.gz is decompressed."""
        self.name = "standard input" if path == "-" else path
        self.line = 0
        self.size = 0
        self.format = "kvpoll"
        self.is_cut = False
        self._file: Any = sys.stdin.buffer
        note_input("/dev/stdin" if path == "-" else path)
        if path != "-":
            try:
                self._file = Path(path).open("rb")  # noqa: SIM115
                # A reader may stop early, and asks for the position after the last line.
                weakref.finalize(self, self._file.close)
                self.size = Path(path).stat().st_size
            except OSError as error:
                problem = f"{path}: cannot be read: {error.strerror}"
                raise BadInput(f"{problem}; give a trace, or - for standard input") from None
        source = gzip.GzipFile(fileobj=self._file) if is_gzipped(Path(path)) else self._file
        self._lines = self._read_lines(source)
        self.header = self._read_header()

    def _read_lines(self, source: Any) -> Iterator[bytes]:
        try:
            for line in file_limits.TRACE_LINE.lines(source, self.name):
                self.line += 1
                yield line
        except (OSError, EOFError, zlib.error) as error:
            problem = f"{self.name}:{self.line + 1}: read failed: {error}"
            raise BadInput(f"{problem}; the file may be truncated") from None

    def _read_header(self) -> dict[str, Any]:
        """Read the header, and detect the format.

        SGLang's first line is an event, and is put back.
        """
        line = next((line for line in self._lines if line.strip()), b"")
        text = decoded(line, self.name)
        try:
            fields = json.loads(text)
        except (ValueError, RecursionError):
            fields = None
        if isinstance(fields, dict) and fields.get("kvpoll_trace") in VERSIONS:
            return fields
        if isinstance(fields, dict) and fields.keys() >= {"seq", "ev"}:
            self.format = "sglang"
            self._lines = itertools.chain([text.encode()], self._lines)
            return {"profile": PROFILE}
        raise BadInput(
            f'{self.name}:1: a kvpoll trace starts with a header line {{"kvpoll_trace": 1, ...}}'
        )

    @property
    def lines(self) -> int:
        """The number of lines read so far."""
        return self.line

    def read(self) -> int:
        """How many bytes of ``size`` have been read."""
        return int(self._file.tell()) if self.size else 0

    def __iter__(self) -> Iterator[Any]:
        return self._sglang_events() if self.format == "sglang" else self._events()

    def _events(self) -> Iterator[Any]:
        last = float("-inf")
        decode_line = decoder()
        promises_end = self.header["kvpoll_trace"] >= WITH_END
        events: list[Any] = [None]
        for line in self._lines:
            try:
                events = decode_line(line)
            except (ValueError, RecursionError) as error:
                if line.isspace():
                    continue
                if promises_end and not line.endswith(b"\n"):
                    break  # The cut is within this line.
                raise BadInput(f"{self.name}:{self.line}: {error}") from None
            t = events[0].t
            if not t >= last:  # A NaN fails this too.
                problem = f"{self.name}:{self.line}: {t} comes after {last}"
                raise BadInput(f"{problem}; events must be sorted by time")
            last = t
            yield from events
        self.is_cut = promises_end and not isinstance(events[-1], Ended)

    def _sglang_events(self) -> Iterator[Any]:
        last = -1
        for line in (line for line in self._lines if line.strip()):
            event = read_line(line, f"{self.name}:{self.line}")
            if event.seq <= last:
                raise BadInput(
                    f"{self.name}:{self.line}: seq {event.seq} comes after {last}; "
                    "sort the lines by seq"
                )
            last = event.seq
            yield event
