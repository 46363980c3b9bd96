"""``kvpoll shrink``: minimizes a run that violates an invariant, and saves it as a scenario."""

from __future__ import annotations

import argparse
import math
from pathlib import Path
from typing import Final

from kvpoll import sim
from kvpoll.commands.options import add_verbose, lasting
from kvpoll.commands.plan import doubts, plan_of
from kvpoll.commands.replay import parse_line, parse_recorded
from kvpoll.commands.run import add_arguments
from kvpoll.commands.screen import HOLDS, INTERRUPTED, Screen, plural
from kvpoll.commands.shrinking import show_shrunk, shrink_with_status
from kvpoll.sim.campaigns.plan import prepare
from kvpoll.sim.campaigns.replay import recorded_line
from kvpoll.sim.campaigns.shrink import INTERRUPTED as BY_CTRL_C
from kvpoll.spec.file_access import ENCODING, create_text, reading, require_no_input, unpacked_name
from kvpoll.spec.protocol import REFERENCE
from kvpoll.spec.source import BadInput

FLAGS: Final = {"changes": "--set", "checks": "--check", "defects": "--defect"}
"""The options whose flag is not their name."""


def add(parser: argparse.ArgumentParser) -> None:
    """Declare the options of ``kvpoll shrink``."""
    parser.epilog = "SCENARIO may also be a quoted `kvpoll run ...` command or a recorded trace."
    add_arguments(parser)
    add_verbose(parser, "also show exact rooms and table names, and every size before and after")
    parser.add_argument(
        "--invariant",
        metavar="ID",
        help="invariant that must stay broken (default: the first to break)",
    )
    parser.add_argument(
        "--budget",
        metavar="SECONDS",
        type=lasting,
        default=math.inf,
        help="stop after this time and keep the smallest run so far",
    )
    parser.add_argument(
        "--out", metavar="FILE", help="output file (default: shrunk-SCENARIO-seedN-ID.toml)"
    )


def act(arguments: argparse.Namespace, screen: Screen) -> int:
    """Run, shrink, save the scenario, and print the sizes before and after."""
    given = _run_options(arguments)
    prepared = prepare(plan_of(given))
    screen.warn(*doubts(prepared))
    _check_output(arguments.out)
    result = shrink_with_status(prepared, given.seed, arguments.invariant, arguments.budget, screen)
    invariant = result.judge.violation.invariant
    default_name = f"shrunk-{prepared.scenario.name}-seed{given.seed}-{invariant}.toml"
    path = Path(arguments.out or default_name)
    reference_holds = _save(result, path)
    if arguments.json:
        screen.json(result.as_json(path, reference_holds))
    else:
        show_shrunk(prepared, result, screen, verbose=arguments.verbose)
        if result.judge.profile.name != REFERENCE:
            _show_reference(reference_holds, screen)
        screen.say(f"written to {path} after {plural(result.shrunk.tried, 'run')}")
        screen.command(result.command(path))
    return INTERRUPTED if result.shrunk.ended == BY_CTRL_C else HOLDS


def _check_output(out: str | None) -> None:
    """Raise BadInput now if the result could not be written after the work."""
    path = Path(out or "shrunk.toml")
    if unpacked_name(path).suffix.lower() != ".toml":
        raise BadInput(f"--out {path}: must end in .toml or .toml.gz")
    if out:
        require_no_input(path)
    if not path.exists():
        create_text(path).close()
        path.unlink()


def _show_reference(holds: bool, screen: Screen) -> None:
    if holds:
        screen.say("every invariant holds under reference")
    else:
        screen.say("the file has no expectation for reference")


def _run_options(arguments: argparse.Namespace) -> argparse.Namespace:
    """Return the run's options: this command's, or those of a quoted command or a trace."""
    what = arguments.scenario
    if what.split()[:2] == ["kvpoll", "run"]:
        options = parse_line(what, "shrink")
    elif _is_trace(Path(what)):
        options = parse_recorded(recorded_line(Path(what)), what, arguments)
    else:
        return arguments
    for name, quoted in vars(options).items():
        own = getattr(arguments, name)
        if name == "scenario" or own == arguments.parser.get_default(name):
            continue
        if name in ("checks", "hooks") and sorted(own) == sorted(quoted):
            continue  # The user must name these Python files again, to allow them to run.
        flag = FLAGS.get(name, f"--{name.replace('_', '-')}")
        raise BadInput(
            f"{flag} cannot be combined with a quoted command or a trace, which sets all options"
        )
    return options


def _is_trace(path: Path) -> bool:
    """Whether a file is a trace, which begins with a JSON object as no TOML file does."""
    try:
        with reading(path) as file:
            return file.read(4).decode(ENCODING, "replace").startswith("{")
    except OSError:
        return False


def _save(result: sim.ShrinkResult, path: Path) -> bool:
    """Write the shrunk scenario and check that it still breaks.

    Returns whether the reference holds in it.
    """
    holds = result.save(path)
    invariant = result.violation.invariant
    outcome = prepare(result.plan(path)).run(0)()
    if invariant not in outcome.violations and not outcome.interrupted:
        raise RuntimeError(f"{path} was written, but {invariant} does not break in it")
    return holds
