"""``kvpoll explore``: every order in which a small scenario can happen, and the shortest that breaks each invariant."""

from __future__ import annotations

import argparse
import shlex
import signal
from pathlib import Path
from typing import Any, Final

from kvpoll.commands.options import (
    PROFILE_HELP,
    add_changes,
    add_profile,
    counted,
    folder_to_write,
    lasting,
    open_to_write,
    repeated,
)
from kvpoll.commands.plan import plan_of
from kvpoll.commands.screen import DEFECT, HOLDS, INTERRUPTED, VIOLATED, Screen, plural
from kvpoll.commands.symptoms import symptom
from kvpoll.sim.explorer.counterexample import order_of, write
from kvpoll.sim.explorer.explore import Explored, Limits, explore
from kvpoll.sim.explorer.search import Broken, Progress, Search
from kvpoll.sim.plan import Prepared, prepare, shown
from kvpoll.spec.invariants import INVARIANTS
from kvpoll.staging.signals import hearing

SMALL: Final = "one-room-small"


def add(parser: argparse.ArgumentParser) -> None:
    """Its options."""
    says = f"name or path of a scenario with a few listed requests (default: {SMALL}); see `kvpoll list scenarios`"
    parser.add_argument("scenario", nargs="?", default=SMALL, metavar="SCENARIO", help=says)
    add_profile(parser, None, PROFILE_HELP)
    add_changes(parser)
    limits = Limits()
    parser.add_argument(
        "--states",
        metavar="N",
        type=counted,
        default=limits.states,
        help=f"stop after N states (default: {limits.states:,})",
    )
    gib = limits.memory_bytes / 2**30
    parser.add_argument("--memory", metavar="GIB", type=lasting, default=gib, help=f"memory limit (default: {gib:g})")
    says = "folder for the counterexamples, one scenario file each (default: the current folder)"
    parser.add_argument("--out", metavar="FOLDER", default=".", help=says)


def act(arguments: argparse.Namespace, screen: Screen) -> int:
    """Explore, write what breaks, and say how far it came."""
    prepared, folder = prepare(plan_of(arguments)), folder_to_write(Path(arguments.out))
    limits = Limits(arguments.states, int(arguments.memory * 2**30))
    stop: list[int] = []

    def interrupt(number: int, frame: Any) -> None:
        """Ctrl-C ends the search after its present block, a second one at once."""
        if stop:
            raise KeyboardInterrupt
        stop.append(number)

    with screen.status(f"exploring {prepared.scenario.name}") as tell, hearing(interrupt, signal.SIGINT):

        def progress(now: Progress, search: Search) -> None:
            search.stop = bool(stop)
            tell(
                f"{prepared.scenario.name}: {now.states:,} states in {now.seconds:,.0f} s, {now.frontier:,} to expand, "
                f"depth {now.depth}; Ctrl-C stops with partial results"
            )

        explored = explore(prepared.scenario, prepared.protocol, prepared.profile, limits, progress)
    arguments.profile = prepared.plan.profile
    given = repeated(arguments, "scenario", "profile", "defects", "changes", "states", "memory")
    line = shlex.join(["kvpoll", "explore", *given])
    found = {name: _write(prepared, explored, broken, folder) for name, broken in _broken(explored)}
    written = {name: path for name, path in found.items() if path is not None}
    if arguments.json:
        screen.json({**as_object(explored, written), "repeat": line})
    else:
        _show(prepared, explored, written, screen)
        screen.say(line)
    if len(written) < len(found):
        return DEFECT
    return INTERRUPTED if explored.stopped == "interrupted" else HOLDS if explored.holds else VIOLATED


def _broken(explored: Explored) -> list[tuple[str, Broken]]:
    return sorted(explored.broken.items(), key=lambda item: item[1].depth)


def _write(prepared: Prepared, explored: Explored, broken: Broken, folder: Path) -> Path | None:
    """One counterexample as a scenario, after the simulator has played it; None if it holds there."""
    profile = explored.profile.name.partition(" ")[0]
    path = folder / f"{prepared.scenario.name}-{profile}-{broken.invariant}.toml"
    text = write(prepared.protocol, explored, broken, f"  kvpoll run {shown(path)}")
    if text is None:
        return None
    with open_to_write(path) as file:
        file.write(text)
    return path


def as_object(explored: Explored, written: dict[str, Path]) -> dict[str, Any]:
    """What came of it, for programs."""
    found = {
        name: {"text": broken.text, "steps": broken.depth, "scenario": str(written[name]) if name in written else None}
        for name, broken in _broken(explored)
    }
    return {
        "scenario": explored.scenario.name, "profile": explored.profile.name, "states": explored.states,
        "edges": explored.edges, "depth": explored.depth, "seconds": round(explored.seconds, 3),
        "stopped": explored.stopped or None, "broken": found, "unjudged": dict(explored.unjudged),
        "unfired": list(explored.unfired),
    }  # fmt: skip


STOPPED: Final = {
    "interrupted": "interrupted: the results are partial, and the next run starts from the beginning",
    "limit": "state limit reached: the results are partial; raise --states to go further",
    "memory": "memory limit reached: the results are partial; raise --memory to go further",
}


def _show(prepared: Prepared, explored: Explored, written: dict[str, Path], screen: Screen) -> None:
    scenario = prepared.scenario
    screen.prose(f"{scenario.name}: {scenario.title}")
    kinds = ", ".join(f"{kind} {count}" for kind, count in scenario.budget.items() if kind != "total")
    total = scenario.budget.get("total", 0)
    faults = f"at most {plural(total, 'fault')} of {kinds}" if total else "no faults"
    screen.prose(f"{prepared.says}, {faults}")
    speed = f"{explored.seconds:.1f} s: {explored.states / max(explored.seconds, 1e-3):,.0f} states/s"
    screen.say(f"{plural(explored.states, 'state')}, depth {explored.depth}, {speed}")
    if explored.stopped:
        screen.say(STOPPED[explored.stopped], "bold")
    if explored.unfired and not explored.stopped:
        screen.prose(f"faults that can never fire here: {', '.join(explored.unfired)}")
    judged = len(INVARIANTS) - len(explored.unjudged)
    screen.say()
    if explored.unjudged:
        screen.say("not checked:")
    for name, why in explored.unjudged.items():
        screen.wrap(f"{name:<4} {INVARIANTS[name].name}: {why}", 2, 7)
    screen.say()
    if explored.holds:
        where = "in the explored states" if explored.stopped else "in any interleaving"
        screen.say(f"holds: none of the {judged} checked invariants breaks {where}", "green")
        return
    screen.say(f"breaks: {plural(len(explored.broken), 'invariant')}", "red")
    for name, broken in _broken(explored):
        doubt = (
            "" if name in written else " - NOT CONFIRMED: the simulator does not reproduce it; this is a bug in kvpoll"
        )
        screen.wrap(f"- {symptom(name)}", 0, 2)
        screen.say(f"    after {plural(broken.depth, 'step')}: {broken.text}{doubt}")
    first = _broken(explored)[0][1]
    screen.say(f"\nshortest counterexample, {first.invariant} {INVARIANTS[first.invariant].name}:")
    for line in order_of(first.prefix):
        screen.say(f"  {line}")
    screen.say("\nto replay each counterexample:")
    for path in reversed(written.values()):
        screen.say(f"kvpoll run {shown(path)}")
