"""Finds the files of each recorded process, and reads them in order while they grow."""

from __future__ import annotations

import codecs
import contextlib
import gzip
import io
import json
import math
import os
import re
import zlib
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, Final, Union

import msgspec

from kvpoll.engines.watch import recording
from kvpoll.engines.watch.recording import Header
from kvpoll.spec import file_limits
from kvpoll.spec.file_access import has_gzip_name, is_gzipped, note_input, refuse_wide_text
from kvpoll.spec.source import BadInput
from kvpoll.spec.trace import EVENTS, Marked

HEADER_BYTES_MAX: Final = 1 << 16
STARTED_MAX: Final = 1e10
READ_ERRORS: Final = (OSError, EOFError, zlib.error)

_PREVIEWED: Final = re.compile(b'"(?:Admitted|Prompted|Metadata)"')
_DECODER: Final = msgspec.json.Decoder(Union[(*EVENTS.values(), *recording.RECORDS)])


def trace_paths(inputs: Sequence[str]) -> list[Path]:
    """Return the files among the inputs, and the traces in and below their folders."""
    return [path for path in map(Path, trace_names(inputs)) if path.is_file()]


def trace_names(inputs: Sequence[str]) -> list[str]:
    """Do the same without a call for each file, so some of these may be no regular files."""
    names = []
    for name in inputs:
        if Path(name).is_dir():
            inside = (
                f"{folder}{os.sep}{file}"
                for folder, _, files in os.walk(name)
                for file in files
                if _is_trace_name(file.lower())
            )
            names += sorted(inside)
        elif name != "-":
            names.append(name)
    return names


def _is_trace_name(name: str) -> bool:
    # A copy in progress, as rsync makes it, has a hidden name.
    return name.endswith((".jsonl", ".jsonl.gz")) and not name.startswith(".")


def has_recordings(inputs: Sequence[str]) -> bool:
    """Return whether these files and folders hold a recording of the watcher. Raises BadInput."""
    return any(read_header(path) for path in trace_paths(inputs))


def _open(path: Path) -> Any:
    note_input(path)
    # The buffer saves a call of Python code for each line.
    return io.BufferedReader(gzip.open(path)) if is_gzipped(path) else path.open("rb")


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
    if fields["kvpoll_watch"] not in recording.READABLE:
        raise BadInput(
            f"{path}:1: is a recording of format {fields['kvpoll_watch']!r}, and this kvpoll reads "
            f"formats up to {recording.VERSION}; use the release that has recorded it"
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
    """Reads the files of one process. A missing part or a damaged line becomes a gap.

    The files before the first one are no gap, because a rank deletes its oldest.

    damage: where the latest damaged line is, if there is one.
    read_bytes: how much of the files has been read.
    is_rotated: it begins with a later file than the process did.
    """

    def __init__(self, header: Header) -> None:
        self.header = header
        self.damage: str | None = None
        self.read_bytes = 0
        self.is_rotated = False
        # The current file and the later ones, each with its ``follows_t``.
        self._files: dict[int, tuple[Path, float]] = {}
        self._number = -1
        self._offset = 0
        self._line = 0
        self._t = 0.0
        self._end_offset = math.inf

    def add(self, path: Path, header: Header) -> None:
        """Add a file. Of two copies, the longer one counts."""
        other = self._files.get(header.number)
        if header.number >= self._number and (other is None or _size(path) > _size(other[0])):
            self._files[header.number] = path, header.follows_t

    def mark_end(self) -> None:
        """Read no further than the last file reaches now.

        Otherwise a long check of a live folder would end early only for the ranks that have begun
        a new file meanwhile.
        """
        path, _ = self._files[max(self._files)]
        self._end_offset = math.inf if has_gzip_name(path) else _size(path) or math.inf

    @property
    def unread_bytes(self) -> int:
        """The size of what has not been read yet."""
        return max(0, sum(_size(path) for path, _ in self._files.values()) - self._offset)

    @property
    def is_deleted(self) -> bool:
        """Whether its last file is gone."""
        return not self._files[max(self._files)][0].exists()

    def preview(self) -> Iterator[Any]:
        """Yield at least the events by which clocks are related, and leave them unread."""
        for _, (path, _) in sorted(self._files.items()):
            with contextlib.suppress(*READ_ERRORS), _open_current(path) as file:
                for line in file_limits.TRACE_LINE.lines(file, path):
                    if _PREVIEWED.search(line):
                        yield _decode(line)

    def events(self) -> Iterator[Any]:
        """Yield the events that have not been read yet. Raises BadInput for a line that is huge."""
        while True:
            # A rank ends a file before it begins the next, so this is decided before reading.
            later = min((number for number in self._files if number > self._number), default=None)
            if self._number >= 0:
                yield from self._rest_of_file(is_complete=later is not None)
            if later is None:
                return
            if self._number < 0:
                self.is_rotated = later > 0
            elif later != self._number + 1 or self._t < self._files[later][1]:
                yield self._gap()
            self._files.pop(self._number, None)
            self._number = later
            self._offset = 0
            self._line = 0

    def _rest_of_file(self, is_complete: bool) -> Iterator[Any]:
        path, _ = self._files[self._number]
        try:
            with _open_current(path) as file:
                file.seek(self._offset)
                for line in file_limits.TRACE_LINE.lines(file, path):
                    if not is_complete and self._offset >= self._end_offset:
                        return
                    event = _decode(line)
                    if event is None and not line.endswith(b"\n") and not is_complete:
                        return  # The rest of this line may still come.
                    self._offset += len(line)
                    self.read_bytes += len(line)
                    self._line += 1
                    if event is not None and self._t <= event.t < STARTED_MAX:
                        self._t = event.t
                        yield event
                    elif _content(line) and (event is not None or b'"kvpoll_watch"' not in line):
                        self.damage = f"{path}:{self._line}"
                        yield self._gap()
        except READ_ERRORS:
            if is_complete and self._t:  # The rank has deleted it before it was read.
                yield self._gap()

    def _gap(self) -> Marked:
        return Marked(self._t, self.header.node, recording.GAP)


def _open_current(path: Path) -> Any:
    """Open a file that its rank may have compressed since it was found."""
    try:
        return _open(path)
    except FileNotFoundError:
        return _open(Path(f"{path}.gz"))


def _decode(line: bytes) -> Any:
    try:
        return _DECODER.decode(line)
    except (ValueError, RecursionError):
        return None


def _size(path: Path) -> int:
    """Return the size of a file's contents. gzip has that in its last four bytes."""
    try:
        if is_gzipped(path):
            with path.open("rb") as file:
                file.seek(-4, os.SEEK_END)
                return int.from_bytes(file.read(), "little")
        return path.stat().st_size
    except OSError:
        return 0
