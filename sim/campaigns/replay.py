"""Repeats a recorded run and compares it with its trace, line by line."""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator
from io import TextIOWrapper
from itertools import pairwise, zip_longest
from pathlib import Path
from tempfile import TemporaryFile
from typing import Any, NamedTuple

from kvpoll.sim.simulator.run import Outcome, Run
from kvpoll.spec import file_limits
from kvpoll.spec.file_access import ENCODING, decoded, reading
from kvpoll.spec.source import BadInput
from kvpoll.spec.trace import WITH_END, read_header


class Replayed(NamedTuple):
    """The result of a replay.

    * lines: how many lines were compared.
    * difference: the last of them as (recorded, repeated), if they differ. A side is None where its
      trace has ended.
    """

    outcome: Outcome
    lines: int
    difference: tuple[str | None, str | None] | None


def replay(run: Run, path: Path) -> Replayed:
    """Simulate a run, and compare its trace with the one at ``path``. Raises BadInput.

    run: is made from that trace's ``recorded_line``. Its line and trace are replaced.
    """
    # The command is part of the header, so even its spacing must be the same.
    run.line = recorded_line(path)
    with (
        reading(path) as file,
        TextIOWrapper(file, ENCODING, "replace", newline="\n") as recorded,
        TemporaryFile("w+", encoding="utf-8", newline="\n") as repeated,
    ):
        run.trace = repeated
        outcome = run()
        repeated.seek(0)
        version = _header(path)["kvpoll_trace"]
        lines = repeated if version >= WITH_END else _without_end_mark(repeated, version)
        compared = 0
        for old, new in zip_longest(file_limits.TRACE_LINE.lines(recorded, path), lines):
            compared += 1
            if old != new:
                return Replayed(outcome, compared, difference=(old, new))
    return Replayed(outcome, compared, difference=None)


def _without_end_mark(lines: Iterable[str], version: int) -> Iterator[str]:
    """Yield the lines of a finished run as a trace of this earlier format has them."""
    for number, (line, _) in enumerate(pairwise(lines)):
        if number == 0:
            yield json.dumps(json.loads(line) | {"kvpoll_trace": version}, sort_keys=True) + "\n"
        else:
            yield line


def _header(path: Path) -> dict[str, Any]:
    """Return the header of a recorded trace. Raises BadInput."""
    try:
        with reading(path) as file:
            line = next(file_limits.TRACE_LINE.lines(file, path), b"")
        return read_header(decoded(line, path), f"{path}:1")
    except OSError as error:
        raise BadInput(f"{path}: cannot be read: {error.strerror}; check the path") from None


def recorded_line(path: Path) -> str:
    """Return the command in the header of a recorded trace. Raises BadInput."""
    line = _header(path).get("repeat")
    if not isinstance(line, str) or not line:
        raise BadInput(
            f"{path}:1: the header has no command to repeat; "
            "only traces of `kvpoll run --record` can be replayed"
        )
    return line
