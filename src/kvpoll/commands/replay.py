"""``kvpoll replay``: does a recorded run repeat byte for byte?"""

from __future__ import annotations

import argparse
import json
import shlex
from itertools import zip_longest
from pathlib import Path
from tempfile import TemporaryFile
from typing import Any, Final

from kvpoll.commands.options import Parser
from kvpoll.commands.plan import plan_of, prepare
from kvpoll.commands.run import add_arguments
from kvpoll.commands.screen import HOLDS, INTERRUPTED, VIOLATED, Screen
from kvpoll.sim.released import as_recorded
from kvpoll.spec.source import BadInput
from kvpoll.spec.trace import read_header

SHOWN: Final = 300
"""Characters of a differing line that are shown."""

MEANINGS: Final = {
    "spec": "the profile's state machines, decisions or timeouts have changed",
    "scenario_digest": "the scenario file has changed",
}


def add(parser: argparse.ArgumentParser) -> None:
    """Its options."""
    parser.add_argument("trace", metavar="TRACE", help="a trace written by `kvpoll run --record`")


def act(arguments: argparse.Namespace, screen: Screen) -> int:
    """Say whether the repeat is identical, or show the first line that differs."""
    name = arguments.trace
    line = recorded_line(Path(name))
    given = parse_line(line, f"{name}:1")
    run = prepare(plan_of(given)).run(given.seed)
    run.scenario = as_recorded(run.scenario, _header(Path(name)).get("scenario_digest"))
    run.line = line  # the header holds it, so it must be the same to the last blank
    with (
        Path(name).open(encoding="utf-8", errors="replace", newline="\n") as recorded,
        TemporaryFile("w+", encoding="utf-8", newline="\n") as run.trace,
        screen.progress("replaying", " simulated s") as run.progress,
    ):
        outcome = run()
        run.trace.seek(0)
        number, found = 0, None
        for number, (old, new) in enumerate(zip_longest(recorded, run.trace), start=1):
            if old != new:
                found = {"number": number, "recorded": old, "repeated": new}
                break
    if outcome.interrupted:
        screen.say("interrupted")
        return INTERRUPTED
    if arguments.json:
        told = {"identical": found is None, "difference": found, "digest": outcome.digest, "repeat": outcome.line}
        screen.json(told)
    elif found is None:
        screen.say(f"identical: {number:,} lines, digest {outcome.digest}", "green")
    else:
        screen.say(f"{name}:{number}: differs", "red")
        screen.say(f"  recorded: {_shown(old)}")
        screen.say(f"  repeated: {_shown(new)}")
        if number == 1 and old and new:  # a header that differs says why nothing else can be the same
            was, now = json.loads(old), json.loads(new)
            changed = [name for name in sorted({*was, *now}) if was.get(name) != now.get(name)]
            screen.say(f"  since the recording: {'; '.join(MEANINGS.get(name, f'{name} differs') for name in changed)}")
    if not arguments.json:
        screen.say(outcome.line)
    return HOLDS if found is None else VIOLATED


def _shown(line: str | None) -> str:
    line = "(end of trace)" if line is None else line.rstrip("\n")
    return line if len(line) <= SHOWN else line[:SHOWN] + " ..."


def _header(path: Path) -> dict[str, Any]:
    """The header of a recorded trace. Raises BadInput."""
    try:
        with path.open(encoding="utf-8") as file:
            return read_header(file.readline(), f"{path}:1")
    except OSError as error:
        raise BadInput(f"{path}: cannot be read: {error.strerror}; check the path") from None
    except UnicodeDecodeError:
        raise BadInput(f"{path}:1: is not UTF-8 text; a kvpoll trace was expected") from None


def recorded_line(path: Path) -> str:
    """The command in the header of a recorded trace. Raises BadInput."""
    line = _header(path).get("repeat")
    if not isinstance(line, str) or not line:
        raise BadInput(
            f"{path}:1: the header has no command to repeat; only traces of `kvpoll run --record` can be replayed"
        )
    return line


def parse_line(line: str, where: str) -> argparse.Namespace:
    """The options in a `kvpoll run ...` line, found at ``where``. Raises BadInput."""
    parser = Parser(prog="kvpoll run", add_help=False)
    add_arguments(parser)
    try:
        words = shlex.split(line)
        if words[:2] != ["kvpoll", "run"]:
            raise BadInput("it does not begin with `kvpoll run`")
        return parser.parse_args(words[2:])
    except ValueError as error:  # BadInput is one; shlex raises another for an open quote
        raise BadInput(f"{where}: cannot repeat {line!r}: {error}") from None
