"""``kvpoll shrink``: from a run that breaks an invariant to the smallest that still does, as a scenario file."""

from __future__ import annotations

import argparse
import dataclasses
import math
from pathlib import Path
from typing import Final

from kvpoll.commands.options import lasting, open_to_write
from kvpoll.commands.plan import plan_of
from kvpoll.commands.replay import parse_line
from kvpoll.commands.run import add_arguments
from kvpoll.commands.screen import HOLDS, INTERRUPTED, Screen, plural, seconds
from kvpoll.commands.symptoms import symptom
from kvpoll.sim.plan import Plan, prepare, shown
from kvpoll.sim.replay import recorded_line
from kvpoll.sim.scenario_text import Document
from kvpoll.sim.shrink import BUDGET, Judge, Shrunk, Size, shrink, size_of
from kvpoll.sim.shrink import INTERRUPTED as BY_CTRL_C
from kvpoll.sim.shrunk_text import shrunk_text
from kvpoll.spec.invariants import INVARIANTS
from kvpoll.spec.protocol import REFERENCE
from kvpoll.spec.source import BadInput, nearest

STOPPED: Final = {BY_CTRL_C: "interrupted", BUDGET: "time budget used up"}


def add(parser: argparse.ArgumentParser) -> None:
    """Its options."""
    parser.epilog = "SCENARIO may also be a quoted `kvpoll run ...` command or a recorded trace."
    add_arguments(parser)
    parser.add_argument(
        "--invariant", metavar="ID", help="invariant that must stay broken (default: the first to break)"
    )
    parser.add_argument(
        "--budget",
        metavar="SECONDS",
        type=lasting,
        default=math.inf,
        help="stop after this time and keep the smallest run so far",
    )
    parser.add_argument("--out", metavar="FILE", help="output file (default: shrunk-SCENARIO-seedN-ID.toml)")


def act(arguments: argparse.Namespace, screen: Screen) -> int:
    """Run, reduce, write, and say how far that came."""
    wanted = arguments.invariant
    if wanted is not None and wanted not in INVARIANTS:
        raise BadInput(f"--invariant: unknown invariant {wanted!r}{nearest(wanted.upper(), INVARIANTS)}")
    given = _given(arguments)
    run = prepare(plan_of(given)).run(given.seed)
    with screen.progress("looking for the violation", " simulated s") as run.progress:
        judge = Judge(run, wanted)
    path = Path(arguments.out or f"shrunk-{run.scenario.name}-seed{run.seed}-{judge.seen.invariant}.toml")
    if path.suffix != ".toml" or path.resolve() == Path(run.scenario.source.name).resolve():
        raise BadInput(f"--out {path}: must end in .toml and differ from the input file")
    open_to_write(path).close()  # so that a place that cannot be written is told before the work
    before, found = size_of(judge.document, judge), _shrink(judge, arguments.budget, screen)
    after, repeat = size_of(found.document, judge), Plan(shown(path), judge.profile.name).line(0)
    holds = _write(path, judge, found.document, [run.line, _changes(before, after), repeat])
    violated = judge.seen
    if arguments.json:
        screen.json({
            "invariant": violated.invariant, "t": violated.t, "node": violated.node, "text": violated.text,
            "before": dataclasses.asdict(before), "after": dataclasses.asdict(after), "ended": found.ended,
            "runs": found.tried, "crashed": found.crashed, "reference_holds": holds, "scenario": str(path),
            "repeat": repeat,
        })  # fmt: skip
    else:
        if found.ended in STOPPED:
            screen.say(f"{STOPPED[found.ended]}: this is the smallest run so far", "bold")
        screen.prose(f"{symptom(violated.invariant)}, at {seconds(violated.t)}, {violated.node}: {violated.text}")
        screen.say(_changes(before, after))
        if found.crashed:
            screen.say(f"{plural(found.crashed, 'smaller run')} crashed the simulator and did not count", "yellow")
        if judge.profile.name != REFERENCE:
            screen.say(
                "every invariant holds under reference" if holds else "the file has no expectation for reference"
            )
        screen.say(f"written to {path} after {plural(found.tried, 'run')}")
        screen.say(repeat)
    return INTERRUPTED if found.ended == BY_CTRL_C else HOLDS


def _given(arguments: argparse.Namespace) -> argparse.Namespace:
    """The options of the run: those of this command, of a quoted line, or of the line in a trace."""
    what = arguments.scenario
    if what.split()[:2] == ["kvpoll", "run"]:
        found = parse_line(what, "shrink")
    elif _is_trace(Path(what)):
        found = parse_line(recorded_line(Path(what)), f"{what}:1")
    else:
        return arguments
    for name in vars(found):
        if name != "scenario" and getattr(arguments, name) != arguments.parser.get_default(name):
            option = "set" if name == "changes" else name
            raise BadInput(f"--{option} cannot be combined with a quoted command or a trace, which sets all options")
    return found


def _is_trace(path: Path) -> bool:
    """A trace begins with an object, which no TOML file does."""
    try:
        with path.open("rb") as file:
            return file.read(1) == b"{"
    except OSError:
        return False


def _shrink(judge: Judge, budget_s: float, screen: Screen) -> Shrunk:
    with screen.status(f"shrinking {judge.seen.invariant}") as tell:

        def progress(what: str, tried: int, best: Document) -> None:
            faults, requests = len(best.get("fault", ())), len(best["workload"]["requests"])
            left = f"{plural(faults, 'fault')}, {plural(requests, 'request')} left"
            tell(f"{what}; {left} after {plural(tried, 'run')}; Ctrl-C keeps the smallest so far")

        return shrink(judge, progress, budget_s)


def _write(path: Path, judge: Judge, document: Document, told: list[str]) -> bool:
    """Write the shrunk scenario and check that it still breaks. Returns whether the reference holds in it.

    told: the original command, the size before and after, and the command that runs the new file.
    """
    line, changes, repeat = told
    remarks = [
        "Written by `kvpoll shrink`, from",
        f"  {line}",
        f"{changes}, all up to the violation",
        "To see it break:",
    ]
    text, holds = shrunk_text(judge, document, [*remarks, f"  {repeat}"])
    with open_to_write(path) as file:
        file.write(text)
    outcome, invariant = prepare(Plan(shown(path), judge.profile.name)).run(0)(), judge.seen.invariant
    if invariant not in outcome.violations and not outcome.interrupted:
        raise RuntimeError(f"{path} was written, but {invariant} does not break in it")
    return holds


NAMES: Final = {field.name: field.name for field in dataclasses.fields(Size)} | {
    "story": "steps of the violating request"
}


def _changes(before: Size, after: Size) -> str:
    """faults 14 -> 1, ..., for people."""
    pairs = [(NAMES[name], old, getattr(after, name)) for name, old in dataclasses.asdict(before).items()]
    return ", ".join(f"{name} {old:,} -> {new:,}" for name, old, new in pairs)
