"""Writes the numbered files of one rank, compresses the full ones, and deletes the oldest."""

from __future__ import annotations

import contextlib
import errno
import gzip
import os
import re
import socket
from collections.abc import Sequence
from pathlib import Path
from typing import BinaryIO, Final

import msgspec
from msgspec.structs import replace

from kvpoll.engines.watch.recording import Header, Record
from kvpoll.spec.trace import Event, NodeStopped

FILE_BYTES: Final = 16 << 20
"""A file ends with the batch that takes it past this size."""

KEPT_BYTES: Final = 224 << 20
KEPT_FILES: Final = 64
"""The limits of a rank's older files, with those from before its restarts."""

COMPRESSION: Final = 4
TAIL_BYTES: Final = 1 << 16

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
        self._written_t = 0.0

    def write(self, events: Sequence[Event | Record]) -> None:
        """Append all of these events or none. Raises OSError, and may then be called again."""
        if self._file is not None and self._size >= FILE_BYTES:
            self.close()
            self._compress(self._path(self._number - 1))
        try:
            self._append(_ENCODER.encode_lines(events))
        except OSError as error:
            if error.errno not in (errno.ENOSPC, errno.EDQUOT):
                self.close()
            raise
        if events:
            self._written_t = events[-1].t

    def close(self) -> None:
        """Close the current file."""
        if self._file is not None:
            with contextlib.suppress(OSError):
                self._file.close()
            self._file = None

    def _path(self, number: int) -> Path:
        return self.folder / f"{self.stem}.{self.header.instance}.{number:06}.jsonl"

    def _append(self, lines: bytes) -> None:
        if self._file is None:
            self._file = self._next_file()
        elif not os.fstat(self._file.fileno()).st_nlink:
            raise FileNotFoundError(errno.ENOENT, "the current file was deleted", self._file.name)
        _write_whole(self._file, lines, self._size)
        self._size += len(lines)

    def _next_file(self) -> BinaryIO:
        self.folder.mkdir(parents=True, exist_ok=True)
        self._delete_oldest()
        path = self._path(self._number)
        header = replace(self.header, number=self._number, follows_t=self._written_t)
        first_line = _ENCODER.encode_lines([header])
        file = path.open("xb", buffering=0)
        try:
            _write_whole(file, first_line, 0)
        except OSError:
            file.close()
            path.unlink()
            raise
        self._size = len(first_line)
        self._number += 1
        return file

    def _compress(self, path: Path) -> None:
        """Replace a file by its gzip, unless the disk is full. zlib releases the GIL."""
        draft = self.folder / f".{self.stem}.draft"
        with contextlib.suppress(OSError):
            draft.write_bytes(gzip.compress(path.read_bytes(), COMPRESSION))
            draft.replace(f"{path}.gz")
            path.unlink()
        with contextlib.suppress(OSError):
            draft.unlink()

    def _delete_oldest(self) -> None:
        files = []
        for path in self.folder.glob(f"{self.stem}.????????.[0-9]*.jsonl*"):
            with contextlib.suppress(FileNotFoundError):
                status = path.stat()
                files.append((status.st_mtime, path, status.st_size))
        total_bytes = 0
        for count, (_, path, size) in enumerate(sorted(files, reverse=True), start=1):
            total_bytes += size
            if total_bytes > KEPT_BYTES or count > KEPT_FILES:
                path.unlink(missing_ok=True)


def record_exit(folder: Path, pid: int, wall_s: float) -> None:
    """End the recording of a process of this host that was shut down at this time, and is gone.

    Raises OSError.
    """
    own = []
    for path in folder.glob("*.????????.[0-9]*.jsonl"):
        with contextlib.suppress(OSError, ValueError), path.open("rb") as file:
            header = msgspec.json.decode(file.readline(TAIL_BYTES), type=Header)
            if (header.host, header.pid) == (socket.gethostname(), pid):
                own.append((header.started, header.number, header.node, path))
    if not own:
        return
    # A restarted container repeats the pids of its predecessor.
    _, _, node, path = max(own)
    with path.open("r+b", buffering=0) as file, contextlib.suppress(ValueError, KeyError):
        status = os.fstat(file.fileno())
        file.seek(max(0, status.st_size - TAIL_BYTES))
        *_, line, unfinished = file.read().split(b"\n")
        last = msgspec.json.decode(line)
        if not unfinished and last["event"] != NodeStopped.__name__:
            stopped = NodeStopped(last["t"] + max(0.0, wall_s - status.st_mtime), node, 0)
            _write_whole(file, _ENCODER.encode_lines([stopped]), status.st_size)


def _write_whole(file: BinaryIO, data: bytes, size: int) -> None:
    """Append to a file of this size. Half a line would damage it, so an error undoes the write."""
    try:
        rest = memoryview(data)
        while rest:
            rest = rest[file.write(rest) :]
    except OSError:
        file.seek(size)
        file.truncate()
        raise
