"""Locks the file of a seed store, and appends to it. ``seed_store.py`` has its format."""

from __future__ import annotations

import errno
import fcntl
import gzip
import json
from collections.abc import Callable, Mapping
from io import FileIO
from pathlib import Path
from typing import Any

from kvpoll.sim.campaigns.seed_store import (
    CRASHED,
    OTHER_STORE,
    Record,
    Section,
    complete_lines,
    read_store,
)
from kvpoll.spec import file_limits
from kvpoll.spec.file_access import (
    GZIP_ERRORS,
    encoded_for,
    has_gzip_name,
    is_gzipped,
    require_no_input,
)
from kvpoll.spec.source import BadInput

Append = Callable[[Mapping[str, Any]], None]
"""Appends one JSON object to a file, as a line."""


def open_store(
    name: str | None, identity: Mapping[str, Any]
) -> tuple[dict[int, Record], list[Section], Append]:
    """Lock the store ``name`` until the process ends. None keeps no results. Raises BadInput.

    Returns the results with this identity by seed, the sections of other identities, and a function
    that appends a result.
    """
    if name is None:
        return {}, [], lambda record: None
    text, append = _append_to(name)
    store = read_store(text, name, identity)
    if store.header is not None:
        append(store.header)

    def append_result(record: Mapping[str, Any]) -> None:
        # A seed that has crashed the simulator is left out, so that the next campaign retries it.
        if record.get("verdict") != CRASHED:
            append(record)

    return store.current.results, store.earlier, append_result


def _append_to(name: str) -> tuple[bytes, Append]:
    """Lock a file of JSON lines until the process ends. Raises BadInput.

    Returns its content, and a function that appends a line.
    """
    path = Path(name)
    require_no_input(path)
    try:
        file = _open_locked(path)
    except OSError as error:
        is_locked = isinstance(error, BlockingIOError)
        reason = "another kvpoll is writing to it" if is_locked else error.strerror
        remedy = OTHER_STORE if path.is_dir() else "choose another --store"
        raise BadInput(f"{name}: cannot be used as a store: {reason}; {remedy}") from None
    is_packed = is_gzipped(path) or (has_gzip_name(path) and not path.stat().st_size)
    if is_packed:
        text, is_whole = _unpack(path)
    else:
        text = file_limits.SEED_STORE.read(path)
        is_whole = text == complete_lines(text)

    def write(data: bytes) -> None:
        # Each line is a gzip member of its own, so that a crash can damage only the last.
        file.write(encoded_for(path, data) if is_packed else data)

    def append(record: Mapping[str, Any]) -> None:
        # A crash may have left half a line. It is cut off only now, since the caller may yet find
        # that this is no store at all.
        nonlocal is_whole
        if not is_whole and is_packed:
            file.truncate(0)
            write(complete_lines(text))
        elif not is_whole:
            file.truncate(len(complete_lines(text)))
        is_whole = True
        write(json.dumps(record, separators=(",", ":")).encode() + b"\n")

    return text, append


def _unpack(path: Path) -> tuple[bytes, bool]:
    """Return the lines of a gzipped store, and whether it ends properly. Raises BadInput."""
    text = bytearray()
    try:
        with gzip.open(path) as file:
            while block := file.read1():
                text += block
                file_limits.SEED_STORE.check(len(text), path)
    except EOFError:
        return bytes(text), False
    except GZIP_ERRORS:
        raise BadInput(f"{path}: the gzip data is damaged; choose another --store") from None
    return bytes(text), text == complete_lines(bytes(text))


def _open_locked(path: Path) -> FileIO:
    path.parent.mkdir(parents=True, exist_ok=True)
    if path.exists() and not path.is_file():  # Reading a device may never end.
        raise OSError(errno.EINVAL, "it is not a regular file")
    file = path.open("a+b", buffering=0)
    fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    return file
