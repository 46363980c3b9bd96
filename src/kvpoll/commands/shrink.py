"""``kvpoll shrink``: minimizes a run that violates an invariant, and writes it as a
scenario file.
"""

from __future__ import annotations

import argparse
import dataclasses
import math
from pathlib import Path
from typing import Final

from kvpoll import sim
from kvpoll.commands.options import add_verbose, lasting, open_to_write
from kvpoll.commands.plan import doubts, plan_of
from kvpoll.commands.replay import parse_line, parse_recorded
from kvpoll.commands.run import add_arguments
from kvpoll.commands.screen import HOLDS, INTERRUPTED, Screen, plural, seconds
from kvpoll.sim.campaigns.plan import Prepared, prepare
from kvpoll.sim.campaigns.replay import recorded_line
from kvpoll.sim.campaigns.shrink import BUDGET
from kvpoll.sim.campaigns.shrink import INTERRUPTED as BY_CTRL_C
from kvpoll.sim.inputs.scenario_text import Document
from kvpoll.sim.outcomes.findings import SIZE_NAMES
from kvpoll.sim.outcomes.symptoms import symptom
from kvpoll.spec.protocol import REFERENCE
from kvpoll.spec.source import BadInput

NAMES: Final = SIZE_NAMES
STOPPED: Final = {BY_CTRL_C: "interrupted", BUDGET: "time budget used up"}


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
    given = _given(arguments)
    prepared = prepare(plan_of(given))
    screen.warn(*doubts(prepared))
    path = Path(arguments.out or "shrunk.toml")
    if path.suffix != ".toml" or (
        arguments.out and path.resolve() == Path(prepared.scenario.source.name).resolve()
    ):
        raise BadInput(f"--out {path}: must end in .toml and differ from the input file")
    if not path.exists():  # report a place that cannot be written before the work
        open_to_write(path).close()
        path.unlink()
    result = _shrink(prepared, given.seed, arguments, screen)
    judge, found = result.judge, result.shrunk
    path = Path(
        arguments.out
        or f"shrunk-{prepared.scenario.name}-seed{given.seed}-{judge.seen.invariant}.toml"
    )
    holds, repeat = _save(result, path), result.command(path)
    violated = judge.seen
    if arguments.json:
        screen.json(
            {
                "invariant": violated.invariant,
                "t": violated.t,
                "node": violated.node,
                "text": violated.text,
                "before": dataclasses.asdict(result.before),
                "after": dataclasses.asdict(result.after),
                "ended": found.ended,
                "runs": found.tried,
                "crashed": found.crashed,
                "reference_holds": holds,
                "scenario": str(path),
                "repeat": repeat,
            }
        )
    else:
        if found.ended in STOPPED:
            screen.say(f"{STOPPED[found.ended]}: this is the smallest run so far", "bold")
        what = symptom(violated.invariant, prepared.protocol.invariants)
        seen = violated.text
        if not arguments.verbose:
            seen = violated.evidence.plain(result.names, pulls=prepared.pulls)
        screen.prose(f"{what}, at {seconds(violated.t)}, {violated.node}: {seen}")
        screen.say(result.changes if arguments.verbose else _sizes(result))
        if found.crashed:
            screen.say(
                f"{plural(found.crashed, 'smaller run')} crashed the simulator and did not count",
                "yellow",
            )
        if judge.profile.name != REFERENCE:
            screen.say(
                "every invariant holds under reference"
                if holds
                else "the file has no expectation for reference"
            )
        screen.say(f"written to {path} after {plural(found.tried, 'run')}")
        screen.command(repeat)
    return INTERRUPTED if found.ended == BY_CTRL_C else HOLDS


def _sizes(result: sim.ShrinkResult) -> str:
    """Say what is left of the run, with the earlier number where it has changed."""
    nouns = {
        "faults": "fault",
        "departures": "reordered message",
        "requests": "request",
        "ranks": "rank",
    }
    parts = []
    for name, noun in nouns.items():
        before = getattr(result.before, name)
        after = getattr(result.after, name)
        parts.append(plural(after, noun) + ("" if before == after else f" (was {before:,})"))
    return f"shrunk to {', '.join(parts)}"


def _given(arguments: argparse.Namespace) -> argparse.Namespace:
    """The options of the run: those of this command, of a quoted line, or of the line in
    a trace.
    """
    what = arguments.scenario
    if what.split()[:2] == ["kvpoll", "run"]:
        found = parse_line(what, "shrink")
    elif _is_trace(Path(what)):
        found = parse_recorded(recorded_line(Path(what)), what, arguments)
    else:
        return arguments
    for name in vars(found):
        is_same_code = name in ("checks", "hooks") and sorted(getattr(arguments, name)) == sorted(
            getattr(found, name)
        )
        is_repeated = name == "scenario" or is_same_code
        if not is_repeated and getattr(arguments, name) != arguments.parser.get_default(name):
            option = {"changes": "set", "checks": "check", "defects": "defect"}.get(
                name, name.replace("_", "-")
            )
            raise BadInput(
                f"--{option} cannot be combined with a quoted command or a trace, "
                "which sets all options"
            )
    return found


def _is_trace(path: Path) -> bool:
    """Whether a file is a trace, which begins with a JSON object as no TOML file does."""
    try:
        with path.open("rb") as file:
            return file.read(1) == b"{"
    except OSError:
        return False


def _shrink(
    prepared: Prepared, seed: int, arguments: argparse.Namespace, screen: Screen
) -> sim.ShrinkResult:
    with screen.status("looking for the violation") as tell:

        def progress(what: str, tried: int, best: Document) -> None:
            faults, requests = len(best.get("fault", ())), len(best["workload"]["requests"])
            left = f"{plural(faults, 'fault')}, {plural(requests, 'request')} left"
            tell(f"{what}; {left} after {plural(tried, 'run')}; Ctrl-C keeps the smallest so far")

        wanted, budget_s = arguments.invariant, arguments.budget
        return sim.shrink(
            prepared, seed=seed, invariant=wanted, budget_s=budget_s, progress=progress
        )


def _save(result: sim.ShrinkResult, path: Path) -> bool:
    """Write the shrunk scenario and check that it still breaks. Returns whether the reference holds
    in it.
    """
    holds, invariant = result.save(path), result.violation.invariant
    outcome = prepare(result.plan(path)).run(0)()
    if invariant not in outcome.violations and not outcome.interrupted:
        raise RuntimeError(f"{path} was written, but {invariant} does not break in it")
    return holds
