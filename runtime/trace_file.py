"""A trace on disk that survives the death of its process: every event is in the file before anybody hears of it.

A disk that is full ends the trace and nothing else. What is in the file by then is whole but for its last line, as
after SIGKILL; a trace that went on behind a gap would accuse ranks of what they did not do.
"""

from __future__ import annotations

import itertools
import json
from pathlib import Path
from typing import Any

from kvpoll.spec.trace import encode


def unwritten(path: Path) -> Path:
    """This path, or with a number where a former life has written: TRACE.jsonl, TRACE.1.jsonl, and so on."""
    others = (path.with_suffix(f".{number}{path.suffix}") for number in itertools.count(1))
    return next(each for each in itertools.chain([path], others) if not each.is_file())


def began(origin: float) -> dict[str, Any]:
    """What a header says so that traces of one machine can be read together: when time began, and by which clock."""
    return {"origin": origin, "clock": Path("/proc/sys/kernel/random/boot_id").read_text(encoding="ascii").strip()}


class TraceFile:
    """Writes one process's events as JSON lines, unbuffered: what SIGKILL can cut is the last line."""

    def __init__(self, path: Path, header: dict[str, Any]) -> None:
        self._file = path.open("ab", buffering=0)
        self._write(json.dumps({"kvpoll_trace": 1, **header}, sort_keys=True))

    def __call__(self, event: Any) -> None:
        """Raises OSError when the trace ends here, once."""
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
        """The process ends as planned."""
        self._file.close()
