"""Writes the numbered files of one rank, and deletes its oldest ones."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Sequence
from pathlib import Path
from typing import BinaryIO, Final

import msgspec
from msgspec.structs import replace

from kvpoll.engines.watch.recording import Header
from kvpoll.spec.trace import Event

FILE_BYTES: Final = 16 << 20
"""A file ends with the batch that takes it past this size."""

KEPT_BYTES: Final = 112 << 20
KEPT_FILES: Final = 64
"""The limits of a rank's older files, with those from before its restarts."""

_ENCODER: Final = msgspec.json.Encoder()


def file_stem(*parts: str) -> str:
    """Join parts to a text that is safe in a file name, and has no dot."""
    return "-".join(re.sub(r"[^A-Za-z0-9]+", "_", part) for part in parts if part)


class Files:
    """Only the recorder's thread may call its methods, because they wait for the disk.

    stem: begins the name of each file. It is the same after a restart of the rank.
    """

    def __init__(self, folder: Path, header: Header) -> None:
        self.folder = folder
        self.header = header
        self.stem = file_stem(header.role, header.server, header.position)
        self._file: BinaryIO | None = None
        self._size = 0
        self._number = 0

    def write(self, events: Sequence[Event]) -> None:
        """Append events. Raises OSError."""
        if self._file is None or self._size >= FILE_BYTES:
            self._file = self._next_file()
        self._size += self._file.write(_ENCODER.encode_lines(events))
        self._file.flush()

    def close(self) -> None:
        """Close the current file. What a full disk has refused is lost."""
        if self._file is not None:
            with contextlib.suppress(OSError):
                self._file.close()

    def _next_file(self) -> BinaryIO:
        self.close()
        self.folder.mkdir(parents=True, exist_ok=True)
        self._delete_oldest()
        path = self.folder / f"{self.stem}.{self.header.instance}.{self._number:06}.jsonl"
        file = path.open("xb")
        self._size = file.write(_ENCODER.encode_lines([replace(self.header, number=self._number)]))
        self._number += 1
        return file

    def _delete_oldest(self) -> None:
        files = []
        for path in self.folder.glob(f"{self.stem}.????????.[0-9]*.jsonl"):
            with contextlib.suppress(FileNotFoundError):
                status = path.stat()
                files.append((status.st_mtime, path, status.st_size))
        total_bytes = 0
        for count, (_, path, size) in enumerate(sorted(files, reverse=True), start=1):
            total_bytes += size
            if total_bytes > KEPT_BYTES or count > KEPT_FILES:
                path.unlink(missing_ok=True)
