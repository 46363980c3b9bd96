"""``kvpoll replay``: does a recorded run repeat byte for byte?"""

from __future__ import annotations

import argparse
import json
import shlex
import tempfile
from pathlib import Path
from typing import Final

from kvpoll.commands.options import Parser, add_checks
from kvpoll.commands.plan import plan_of
from kvpoll.commands.run import add_arguments
from kvpoll.commands.screen import HOLDS, INTERRUPTED, VIOLATED, Screen
from kvpoll.sim.campaigns.plan import prepare
from kvpoll.sim.campaigns.replay import recorded_line, replay
from kvpoll.spec.source import BadInput

SHOWN: Final = 300
"""Characters of a differing line that are shown."""

MEANINGS: Final = {
    "spec": "the profile's state machines, decisions or timeouts have changed",
    "scenario_digest": "the scenario file has changed",
}


def add(parser: argparse.ArgumentParser) -> None:
    """Declare the options of ``kvpoll replay``."""
    parser.add_argument(
        "trace",
        metavar="TRACE",
        help=(
            "a trace written by `kvpoll run --record`, or a quoted `kvpoll run ...` command, "
            "which is run twice"
        ),
    )
    add_checks(parser)


def act(arguments: argparse.Namespace, screen: Screen) -> int:
    """Print whether the repeat is identical, or show the first line that differs."""
    name = arguments.trace
    if name.split()[:2] != ["kvpoll", "run"]:
        given = parse_recorded(recorded_line(Path(name)), name, arguments)
        return _compare(given, name, arguments, screen)
    given = parse_line(name, "replay")
    with tempfile.NamedTemporaryFile(
        "w", encoding="utf-8", prefix="first-run-", suffix=".jsonl"
    ) as file:
        with screen.progress("running", " simulated s") as progress:
            first_run = prepare(plan_of(given)).run(given.seed, trace=file, progress=progress)
            if first_run().interrupted:
                raise KeyboardInterrupt
        file.flush()
        return _compare(given, file.name, arguments, screen)


def _compare(
    given: argparse.Namespace, name: str, arguments: argparse.Namespace, screen: Screen
) -> int:
    """Run with the ``given`` options, and compare with the trace ``name``."""
    run = prepare(plan_of(given)).run(given.seed)
    with screen.progress("replaying", " simulated s") as run.progress:
        outcome, number, difference = replay(run, Path(name))
    if outcome.interrupted:
        screen.say("interrupted")
        return INTERRUPTED
    status = HOLDS if difference is None else VIOLATED
    if arguments.json:
        described = None
        if difference is not None:
            described = {"number": number, "recorded": difference[0], "repeated": difference[1]}
        screen.json(
            {
                "identical": difference is None,
                "difference": described,
                "digest": outcome.digest,
                "repeat": outcome.line,
            }
        )
        return status
    if difference is None:
        screen.say(f"identical: {number:,} lines, digest {outcome.digest}", "green")
    else:
        screen.say(f"{name}:{number}: differs", "red")
        _show_difference(number, *difference, screen)
    screen.command(outcome.line, "to see the run's verdict")
    return status


def _show_difference(
    number: int, recorded: str | None, repeated: str | None, screen: Screen
) -> None:
    screen.say(f"  recorded: {_shortened(recorded)}")
    screen.say(f"  repeated: {_shortened(repeated)}")
    if number != 1 or not recorded or not repeated:
        return
    # A changed header explains why the rest differs.
    old = json.loads(recorded)
    new = json.loads(repeated)
    keys = sorted((old.keys() | new.keys()) - {"stall_s", "router_s"})
    changes = [MEANINGS.get(key, f"{key} differs") for key in keys if old.get(key) != new.get(key)]
    screen.say(f"  since the recording: {'; '.join(changes)}")


def _shortened(line: str | None) -> str:
    line = "(end of trace)" if line is None else line.rstrip("\n")
    return line if len(line) <= SHOWN else line[:SHOWN] + " ..."


def parse_recorded(line: str, trace: str, allowed: argparse.Namespace) -> argparse.Namespace:
    """The options in the header of a trace.

    A trace is data, so it runs only Python files that the user names too.
    """
    given = parse_line(line, f"{trace}:1")
    for name, option, what in (("checks", "--check", "invariants"), ("hooks", "--hooks", "hooks")):
        files = getattr(given, name)
        if sorted(files) == sorted(getattr(allowed, name)):
            continue
        if not files:
            problem = f"the run was recorded with no {what} of its own"
            raise BadInput(f"{trace}:1: {problem}; leave out {option}")
        flags = shlex.join(word for file in files for word in (option, file))
        problem = f"the run was recorded with {what} of its own"
        raise BadInput(f"{trace}:1: {problem}; if you trust that code, pass {flags}")
    return given


def parse_line(line: str, where: str) -> argparse.Namespace:
    """The options in a `kvpoll run ...` line, found at ``where``. Raises BadInput."""
    parser = Parser(prog="kvpoll run", add_help=False)
    add_arguments(parser)
    try:
        words = shlex.split(line)
        if words[:2] != ["kvpoll", "run"]:
            raise BadInput("it does not begin with `kvpoll run`")
        if "--spec" in words:
            from kvpoll.sim.migrations.command_lines import without_spec

            words = without_spec(words)
        return parser.parse_args(words[2:])
    except ValueError as error:  # BadInput is one; shlex raises another for an open quote
        raise BadInput(f"{where}: cannot repeat {line!r}: {error}") from None
