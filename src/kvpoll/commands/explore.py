"""``kvpoll explore``: checks every interleaving, and writes the shortest counterexamples."""

from __future__ import annotations

import argparse
import signal
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from types import FrameType
from typing import Any, Final

from kvpoll import sim
from kvpoll.commands.options import (
    PROFILE_HELP,
    add_changes,
    add_checks,
    add_profile,
    add_require_checked,
    add_verbose,
    counted,
    folder_to_write,
    lasting,
)
from kvpoll.commands.plan import doubts, plan_of
from kvpoll.commands.screen import (
    DEFECT,
    HOLDS,
    INCONCLUSIVE,
    INTERRUPTED,
    VIOLATED,
    Screen,
    plural,
)
from kvpoll.commands.status import exit_status
from kvpoll.commands.verdict import show_coverage, show_view_command
from kvpoll.harness.signals import handling_signals
from kvpoll.sim.api import SMALL
from kvpoll.sim.campaigns.plan import Prepared, prepare
from kvpoll.sim.explorer.counterexample import order_of
from kvpoll.sim.explorer.explore import Explored, Limits
from kvpoll.sim.explorer.search import Broken, Progress
from kvpoll.sim.outcomes.symptoms import symptom
from kvpoll.spec.invariants.coverage import coverage_json
from kvpoll.spec.source import BadInput, nearest

BY_SEVERITY: Final = (HOLDS, INCONCLUSIVE, VIOLATED, DEFECT, INTERRUPTED)


def add(parser: argparse.ArgumentParser) -> None:
    """Declare the options of ``kvpoll explore``."""
    parser.add_argument(
        "scenario",
        nargs="?",
        default=SMALL,
        metavar="SCENARIO",
        help=(
            f"name or path of a scenario with a few listed requests (default: {SMALL}); "
            "see `kvpoll list scenarios`"
        ),
    )
    parser.add_argument(
        "more",
        nargs="*",
        metavar="SCENARIO",
        help="further scenarios, explored one after the other",
    )
    add_profile(parser, None, PROFILE_HELP)
    add_changes(parser)
    add_checks(parser)
    add_require_checked(parser)
    add_verbose(parser, "also show the kinds of faults, what each invariant checked, and timings")
    _add_search_options(parser)


def _add_search_options(parser: argparse.ArgumentParser) -> None:
    limits = Limits()
    parser.add_argument(
        "--states",
        metavar="N",
        type=counted,
        default=limits.states,
        help=f"stop after N states (default: {limits.states:,})",
    )
    gib = limits.memory_bytes / 2**30
    parser.add_argument(
        "--memory",
        metavar="GIB",
        type=lasting,
        default=gib,
        help=f"memory limit (default: {gib:g})",
    )
    parser.add_argument(
        "--out",
        metavar="FOLDER",
        default=".",
        help="folder for the counterexamples, one scenario file each (default: the current folder)",
    )
    parser.add_argument(
        "--invariant",
        metavar="ID",
        action="append",
        default=[],
        dest="only",
        help="check only this invariant (repeatable)",
    )
    parser.add_argument(
        "--show",
        metavar="ID",
        help="print the steps of this counterexample (default: the shortest)",
    )
    parser.add_argument("--max-depth", metavar="N", type=counted, help="stop after N steps")
    parser.add_argument(
        "--first", action="store_true", help="stop at the first depth at which an invariant breaks"
    )
    parser.add_argument(
        "--liveness",
        action=argparse.BooleanOptionalAction,
        default=True,
        help=(
            "also check what must eventually happen, which keeps the state graph in memory "
            "(default: yes)"
        ),
    )


def act(arguments: argparse.Namespace, screen: Screen) -> int:
    """Explore each scenario. The exit status is that of the worst."""
    # All are read first, so that a mistake in the last one does not wait for the other searches.
    names = (arguments.scenario, *arguments.more)
    scenarios = [prepare(replace(plan_of(arguments), scenario=name)) for name in names]
    statuses: list[int] = []
    for prepared in scenarios:
        known = prepared.protocol.invariants
        if arguments.show is not None and arguments.show not in known:
            suggestion = nearest(arguments.show, known)
            raise BadInput(f"--show: unknown invariant {arguments.show!r}{suggestion}")
        if INTERRUPTED not in statuses:
            statuses.append(_explore(prepared, arguments, screen))
    return max(statuses, key=BY_SEVERITY.index)


def _explore(prepared: Prepared, arguments: argparse.Namespace, screen: Screen) -> int:
    """Explore one scenario, save its counterexamples, and print the result."""
    folder = folder_to_write(Path(arguments.out))
    screen.warn(*doubts(prepared))
    result = _search(prepared, arguments, screen)
    # A counterexample is saved only if the simulator reproduces it.
    paths = {
        violation.invariant: result.save(violation.invariant, folder)
        for violation in result.violations
    }
    written = {name: path for name, path in paths.items() if path is not None}
    if arguments.json:
        found = as_object(result.explored, written)
        screen.json({**found, **result.conclusion.as_json(), "repeat": result.repeat})
    else:
        _show(result, written, arguments.show, screen, verbose=arguments.verbose)
        screen.command(result.repeat, "to repeat the search")
    status = exit_status(result.conclusion, screen, require_checked=arguments.require_checked)
    if len(written) < len(paths):
        return DEFECT
    if result.explored.stopped == "interrupted":
        return INTERRUPTED
    return status


def _search(prepared: Prepared, arguments: argparse.Namespace, screen: Screen) -> sim.ExploreResult:
    """Search, with progress. Ctrl-C ends it after its current block, and a second one at once."""
    name = prepared.scenario.name
    should_stop = False

    def interrupt(number: int, frame: FrameType | None) -> None:
        nonlocal should_stop
        if should_stop:
            raise KeyboardInterrupt
        should_stop = True

    with (
        screen.status(f"exploring {name}") as show_status,
        handling_signals(interrupt, signal.SIGINT),
    ):

        def progress(now: Progress) -> bool:
            show_status(
                f"{name}: {now.states:,} states in {now.seconds:,.0f} s, "
                f"{now.frontier:,} to expand, depth {now.depth}; Ctrl-C stops with partial results"
            )
            return should_stop

        return sim.explore(
            prepared,
            states=arguments.states,
            memory_gib=arguments.memory,
            only=arguments.only,
            depth=arguments.max_depth,
            first=arguments.first,
            liveness=arguments.liveness,
            progress=progress,
        )


def _shortest_first(explored: Explored) -> list[tuple[str, Broken]]:
    return sorted(explored.broken.items(), key=lambda item: item[1].depth)


def as_object(explored: Explored, written: dict[str, Path]) -> dict[str, Any]:
    """The result as a JSON object."""
    found = {
        name: {
            "text": broken.text,
            "evidence": broken.evidence.as_json(),
            "steps": broken.depth,
            "scenario": str(written[name]) if name in written else None,
        }
        for name, broken in _shortest_first(explored)
    }
    return {
        "model": explored.scenario.name,
        "complete": not explored.stopped,
        "bytes": explored.bytes,
        "scenario": explored.scenario.name,
        "profile": explored.profile.name,
        "states": explored.states,
        "edges": explored.edges,
        "depth": explored.depth,
        "seconds": round(explored.seconds, 3),
        "stopped": explored.stopped or None,
        "broken": found,
        "unjudged": dict(explored.unjudged),
        "coverage": coverage_json(explored.coverage)["coverage"],
        "unfired": list(explored.unfired),
    }


STOPPED: Final = {
    "interrupted": (
        "interrupted: the results are partial, and the next run starts from the beginning"
    ),
    "limit": "state limit reached: the results are partial",
    "depth": "stopped early, as asked: the results are partial",
    "memory": "memory limit reached: the results are partial",
}


def _show(
    result: sim.ExploreResult,
    written: dict[str, Path],
    wanted: str | None,
    screen: Screen,
    *,
    verbose: bool,
) -> None:
    explored = result.explored
    scenario = result.prepared.scenario
    screen.prose(f"{scenario.name}: {scenario.title}")
    if scenario.faults:
        named = [f"{fault.kind.name} on {fault.target}" for fault in scenario.faults]
        faults = f"at any point: {', '.join(named)}"
    else:
        faults = _fault_budget(scenario.budget, verbose=verbose)
    screen.prose(f"{result.prepared.profile_description}, {faults}")
    screen.say()
    if explored.stopped:
        screen.say(STOPPED[explored.stopped], "bold")
    if explored.holds:
        if explored.stopped:
            screen.say("no verdict: nothing broke so far, but the search is incomplete", "bold")
        elif not result.holds:
            screen.say(
                "no verdict: nothing broke, but not all that was asked for was checked", "bold"
            )
        else:
            screen.say("holds: no checked invariant breaks in any interleaving", "green")
        _show_checked(result, screen, verbose=verbose)
        return
    _show_broken(result, written, screen, verbose=verbose)
    _show_checked(result, screen, verbose=verbose)
    _show_counterexample(result, written, wanted, screen)


def _fault_budget(budget: Mapping[str, int], *, verbose: bool) -> str:
    total = budget.get("total", 0)
    if not total:
        return "no faults"
    kinds = [kind for kind in budget if kind != "total"]
    limit = f"at most {plural(total, 'fault')}"
    if verbose or len(kinds) == 1:
        return f"{limit}: " + ", ".join(f"{kind} (up to {budget[kind]})" for kind in kinds)
    return f"{limit}, of any of {len(kinds)} kinds"


def _show_checked(result: sim.ExploreResult, screen: Screen, *, verbose: bool) -> None:
    explored = result.explored
    known = result.prepared.protocol.invariants
    skipped = explored.unjudged
    line = (
        f"checked {len(known) - len(skipped)} of {len(known)} invariants in "
        f"{plural(explored.states, 'state')}"
    )
    screen.wrap(f"{line}; not checked: {', '.join(skipped)}" if skipped else line, 0, 2)
    if explored.unfired and not explored.stopped:
        screen.prose(f"faults that can never fire here: {', '.join(explored.unfired)}")
    if not verbose:
        return
    for name, why in skipped.items():
        screen.wrap(f"{name:<4} {known[name].name}: {why}", 2, 7)
    show_coverage(
        {name: counts for name, counts in explored.coverage.items() if name not in skipped}, screen
    )
    speed = explored.states / max(explored.seconds, 1e-3)
    screen.say(f"depth {explored.depth}, {explored.seconds:.1f} s: {speed:,.0f} states/s")


def _show_broken(
    result: sim.ExploreResult, written: dict[str, Path], screen: Screen, *, verbose: bool
) -> None:
    explored = result.explored
    known = result.prepared.protocol.invariants
    screen.say(f"breaks: {plural(len(explored.broken), 'invariant')}", "red")
    for name, broken in _shortest_first(explored):
        doubt = ""
        if name not in written:
            doubt = " - NOT CONFIRMED: the simulator does not reproduce it; this is a bug in kvpoll"
        screen.wrap(f"- {symptom(name, known)}", 0, 2)
        evidence = broken.text if verbose else broken.evidence.plain(pulls=result.prepared.pulls)
        screen.say(f"    after {plural(broken.depth, 'step')}: {evidence}{doubt}")


def _show_counterexample(
    result: sim.ExploreResult, written: dict[str, Path], wanted: str | None, screen: Screen
) -> None:
    explored = result.explored
    known = result.prepared.protocol.invariants
    if wanted is not None and wanted not in explored.broken:
        screen.warn(f"--show {wanted}: that invariant did not break, so another one is shown")
    first = explored.broken.get(str(wanted)) or _shortest_first(explored)[0][1]
    screen.say(f"\nshortest counterexample, {known[first.invariant].label}:")
    for line in order_of(first.prefix):
        screen.say(f"  {line}")
    if first.invariant in written:
        show_view_command(result.command(written[first.invariant]), screen)
    screen.say("\nto replay each counterexample:")
    for path in reversed(written.values()):
        screen.say(result.command(path))
