"""Finds the files of each recorded process, and reads them in order while they grow."""

from __future__ import annotations

import codecs
import gzip
import json
import zlib
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, Final

import msgspec

from kvpoll.engines.watch import recording
from kvpoll.engines.watch.recording import Header
from kvpoll.spec import file_limits
from kvpoll.spec.file_access import is_gzipped, note_input, refuse_wide_text
from kvpoll.spec.source import BadInput
from kvpoll.spec.trace import DECODER, Marked

HEADER_BYTES_MAX: Final = 1 << 16
STARTED_MAX: Final = 1e10
READ_ERRORS: Final = (OSError, EOFError, zlib.error)


def trace_paths(inputs: Sequence[str]) -> list[Path]:
    """Return the files among the inputs, and the traces in and below their folders."""
    paths = []
    for name in inputs:
        path = Path(name)
        if path.is_dir():
            inside = (found for found in path.rglob("*") if _is_trace_name(found.name.lower()))
            paths += sorted(found for found in inside if found.is_file())
        elif name != "-" and path.is_file():
            paths.append(path)
    return paths


def _is_trace_name(name: str) -> bool:
    # A copy in progress, as rsync makes it, has a hidden name.
    return name.endswith((".jsonl", ".jsonl.gz")) and not name.startswith(".")


def has_recordings(inputs: Sequence[str]) -> bool:
    """Return whether these files and folders hold a recording of the watcher. Raises BadInput."""
    return any(read_header(path) for path in trace_paths(inputs))


def _open(path: Path) -> Any:
    note_input(path)
    return gzip.open(path) if is_gzipped(path) else path.open("rb")


def read_header(path: Path) -> Header | None:
    """Return the header of a recording, or None for any other file. Raises BadInput."""
    try:
        with _open(path) as file:
            lines = iter(lambda: file.readline(HEADER_BYTES_MAX), b"")
            line = next(filter(_content, lines), b"")
        refuse_wide_text(line, path)
        fields = json.loads(line)
    except BadInput:
        raise
    except PermissionError as error:
        remedy = "run this as a user who may read the recordings"
        raise BadInput(f"{path}: cannot be read: {error.strerror}; {remedy}") from None
    except (*READ_ERRORS, ValueError, RecursionError):
        return None
    if not isinstance(fields, dict) or "kvpoll_watch" not in fields:
        return None
    if fields["kvpoll_watch"] != recording.VERSION:
        raise BadInput(
            f"{path}:1: is a recording of format {fields['kvpoll_watch']!r}, and this kvpoll reads "
            f"format {recording.VERSION}; use the release that has recorded it"
        )
    try:
        header = msgspec.convert(fields, Header)
    except msgspec.ValidationError as error:
        raise _damaged_header(path, str(error)) from None
    if not abs(header.started) < STARTED_MAX:
        raise _damaged_header(path, f"{header.started} is no time")
    return header


def _damaged_header(path: Path, cause: str) -> BadInput:
    return BadInput(f"{path}:1: the header is damaged: {cause}; move the file away")


def _content(line: bytes) -> bytes:
    return line.removeprefix(codecs.BOM_UTF8).strip()


class Source:
    """Reads the files of one process. A missing file or a damaged line becomes a gap.

    damage: where the first damaged line is, if there is one.
    read_bytes: how much of the files has been read.
    """

    def __init__(self, header: Header) -> None:
        self.header = header
        self.damage: str | None = None
        self.read_bytes = 0
        self._paths: dict[int, Path] = {}
        self._number = -1
        self._offset = 0
        self._line = 0
        self._t = 0.0

    def add(self, path: Path, number: int) -> None:
        """Add a file. Of two copies, the longer one counts."""
        other = self._paths.get(number)
        if other is None or (number > self._number and _size(path) > _size(other)):
            self._paths[number] = path

    @property
    def size_bytes(self) -> int:
        """The size of all its files."""
        return sum(map(_size, self._paths.values()))

    def events(self) -> Iterator[Any]:
        """Yield the events that have not been read yet. Raises BadInput for a line that is huge."""
        while True:
            # A rank ends a file before it begins the next, so this is decided before reading.
            later = min((number for number in self._paths if number > self._number), default=None)
            if self._number >= 0:
                yield from self._rest_of_file(is_complete=later is not None)
            if later is None:
                return
            if later != self._number + 1:
                yield self._gap()
            self._number = later
            self._offset = 0
            self._line = 0

    def _rest_of_file(self, is_complete: bool) -> Iterator[Any]:
        path = self._paths[self._number]
        try:
            with _open(path) as file:
                file.seek(self._offset)
                for line in file_limits.TRACE_LINE.lines(file, path):
                    event = _decode(line)
                    if event is None and not line.endswith(b"\n") and not is_complete:
                        return  # The rest of this line may still come.
                    is_header = event is None and b'"kvpoll_watch"' in line
                    self._offset += len(line)
                    self.read_bytes += len(line)
                    self._line += 1
                    if event is not None and event.t >= self._t:
                        self._t = event.t
                        yield event
                    elif _content(line) and not is_header:
                        self.damage = self.damage or f"{path}:{self._line}"
                        yield self._gap()
        except READ_ERRORS:
            if is_complete:  # The rank has deleted it before it was read.
                yield self._gap()

    def _gap(self) -> Marked:
        return Marked(self._t, self.header.node, recording.GAP)


def _decode(line: bytes) -> Any:
    try:
        return DECODER.decode(line)
    except (ValueError, RecursionError):
        return None


def _size(path: Path) -> int:
    try:
        return path.stat().st_size
    except OSError:
        return 0
