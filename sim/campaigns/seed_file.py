"""A seed store on disk: locking it and appending to it. Format: ``seed_store``."""

from __future__ import annotations

import errno
import fcntl
import json
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from kvpoll.sim.campaigns.campaign import CRASHED, Record
from kvpoll.sim.campaigns.seed_store import Section, read_store
from kvpoll.spec import file_limits
from kvpoll.spec.source import BadInput


def open_store(
    name: str | None, identity: Mapping[str, Any]
) -> tuple[dict[int, Record], list[Section], Callable[[Mapping[str, Any]], Any]]:
    """Lock a store. Returns this run's results, the sections of other versions, and a function that
    appends a result.

    A seed that crashed the simulator is not stored, so the next call tries it again. Raises
    BadInput.
    """
    if name is None:
        return {}, [], lambda record: None
    text, write = append_to(name)

    def add(record: Mapping[str, Any]) -> None:
        if record.get("verdict") != CRASHED:
            write(record)

    store = read_store(text, name, identity)
    if store.header is not None:
        add(store.header)
    return store.current.results, store.earlier, add


def append_to(name: str) -> tuple[bytes, Callable[[Mapping[str, Any]], None]]:
    """Lock a file of JSON lines. Returns its content and a function that appends a line. Raises
    BadInput.
    """
    try:
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        if Path(name).exists() and not Path(name).is_file():  # a device may never end
            raise OSError(errno.EINVAL, "it is not a regular file")
        file = Path(name).open("a+b", buffering=0)  # noqa: SIM115  (closed with the process)
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError as error:
        reason = (
            "another kvpoll is writing to it"
            if isinstance(error, BlockingIOError)
            else error.strerror
        )
        raise BadInput(
            f"{name}: cannot be used as a store: {reason}; choose another --store"
        ) from None
    text = file_limits.SEED_STORE.read(Path(name))
    cut_off = [text.rfind(b"\n") + 1]

    def write(record: Mapping[str, Any]) -> None:
        # a line that a crash has cut off is dropped only once the caller has accepted the file
        if cut_off:
            file.truncate(cut_off.pop())
        file.write(json.dumps(record, separators=(",", ":")).encode() + b"\n")

    return text, write


def opened(
    name: str | None, identity: Mapping[str, Any]
) -> tuple[dict[int, Record], Callable[[Mapping[str, Any]], Any]]:
    """``open_store`` without the sections of other versions, as release 0.1.0 returned it."""
    records, _, add = open_store(name, identity)
    return records, add
