"""A trace file that survives the death of its process: each event is written before any other
observer gets it.

A full disk ends the trace and affects nothing else. The file is then complete except for its last
line, as after SIGKILL. A trace that continued after a gap would show violations that never
happened.
"""

from __future__ import annotations

import itertools
import json
from pathlib import Path
from typing import Any

from kvpoll.spec.trace import encode


def unwritten(path: Path) -> Path:
    """Return this path, or the first numbered one that does not exist: TRACE.jsonl, TRACE.1.jsonl,
    and so on.
    """
    others = (path.with_suffix(f".{number}{path.suffix}") for number in itertools.count(1))
    return next(each for each in itertools.chain([path], others) if not each.is_file())


def began(origin: float) -> dict[str, Any]:
    """The header fields that align the traces of one machine: the time origin, and the clock's boot
    id.
    """
    return {
        "origin": origin,
        "clock": Path("/proc/sys/kernel/random/boot_id").read_text(encoding="ascii").strip(),
    }


class TraceFile:
    """Writes one process's events as JSON lines, unbuffered, so SIGKILL can truncate only the last
    line.
    """

    def __init__(self, path: Path, header: dict[str, Any]) -> None:
        self._file = path.open("ab", buffering=0)
        self._write(json.dumps({"kvpoll_trace": 1, **header}, sort_keys=True))

    def __call__(self, event: Any) -> None:
        """Write an event. The first failure raises OSError and ends the trace; later events are
        ignored.
        """
        if not self._file.closed:
            self._write(encode(event))

    def _write(self, line: str) -> None:
        data = line.encode() + b"\n"
        try:
            if self._file.write(data) != len(data):
                raise OSError(f"{self._file.name}: no space left; the trace ends here")
        except OSError:
            self._file.close()
            raise

    def close(self) -> None:
        """Close the file."""
        self._file.close()
