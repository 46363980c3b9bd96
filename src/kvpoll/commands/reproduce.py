"""``kvpoll reproduce``: runs known races under each profile that their scenarios expect."""

from __future__ import annotations

import argparse
import re
import shlex
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from kvpoll.commands.options import (
    Parser,
    add_hooks,
    add_profile,
    add_real,
    add_require_checked,
    add_seed,
    add_verbose,
    check_dependent_options,
    repeated,
)
from kvpoll.commands.run import run_of
from kvpoll.commands.screen import (
    INTERRUPTED,
    Screen,
    plural,
    seconds,
)
from kvpoll.commands.status import exit_status
from kvpoll.commands.verdict import show_causes, show_reason, show_violations
from kvpoll.sim.campaigns.causes import find_causes
from kvpoll.sim.campaigns.plan import Prepared
from kvpoll.sim.campaigns.races import Row, choose, race_names
from kvpoll.sim.hooks.loading import load_hooks
from kvpoll.sim.outcomes.results import as_object, in_order
from kvpoll.sim.outcomes.run_checks import compare_run
from kvpoll.sim.outcomes.symptoms import with_names
from kvpoll.sim.simulator.run import Run
from kvpoll.spec.conclusion import Conclusion, Status, of_all
from kvpoll.spec.file_access import create_text
from kvpoll.spec.protocol import load
from kvpoll.spec.source import BadInput


def add(parser: Parser) -> None:
    """Declare the options of ``kvpoll reproduce``."""
    parser.exit_status = (
        "Exit status: 0 if every run matches its scenario's expectation, 1 if one does not, "
        "4 if one has no verdict."
    )
    parser.add_argument(
        "names",
        nargs="*",
        metavar="NAME",
        help="scenarios, by name or path (default: the races of `kvpoll demo`)",
    )
    parser.add_argument("--all", action="store_true", help="run every race of `kvpoll list races`")
    add_profile(parser, None, "run only this profile")
    add_hooks(parser, "load the classes of hooks that the scenarios' defects list")
    add_seed(parser)
    add_require_checked(parser)
    add_verbose(
        parser, "also show a table of all runs, and every broken invariant with its evidence"
    )
    parser.add_argument(
        "--trace-dir", metavar="DIR", help="write the trace of every run into this folder"
    )
    add_real(parser)


def act(arguments: argparse.Namespace, screen: Screen) -> int:
    """Run the races, print the results, and return the exit status."""
    check_dependent_options(arguments)
    rows = play(arguments, screen, with_causes=True)
    line = _repeat_command(arguments)
    conclusion = of_all([row.conclusion for row in rows])
    if arguments.json:
        screen.json({**conclusion.as_json(), "rows": [as_row(row) for row in rows], "repeat": line})
    else:
        show(rows, screen, arguments.verbose)
        screen.command(line)
    if any(row.outcome.interrupted for row in rows):
        return INTERRUPTED
    return exit_status(conclusion, screen, require_checked=arguments.require_checked)


# -------------------------------------------------------------------------------------- what to run


def play(arguments: argparse.Namespace, screen: Screen, *, with_causes: bool = False) -> list[Row]:
    """Run the selected scenarios in sequence. After Ctrl-C, the last row is the interrupted run.

    with_causes: also find the defects behind each race, which takes many more runs.
    """
    runs = _select(arguments)
    hook_files = getattr(arguments, "hooks", ())
    loaded = {hook.__name__ for file in hook_files for hook in load_hooks(file)}
    used = {name for prepared, _ in runs for name in prepared.profile.hooks}
    unused = [
        f"{name} does not run, because no expected defect lists it; list it under `hooks`"
        for name in sorted(loaded - used)
    ]
    # One file may hold the hooks of several scenarios, so only one of its classes must run.
    of_hooks = Conclusion(doubts=unused) if used else Conclusion(idle=unused)

    rows: list[Row] = []
    with screen.progress("reproducing") as advance:
        for number, (prepared, run) in enumerate(runs):
            advance(number, len(runs))
            row = _play_one(prepared, run, arguments)
            row = row._replace(conclusion=of_all([row.conclusion, of_hooks]))
            if with_causes:
                row = _with_causes(row, prepared, arguments.seed)
            rows.append(row)
            if row.outcome.interrupted:
                break
    return rows


def _select(arguments: argparse.Namespace) -> list[tuple[Prepared, Run]]:
    if arguments.all and arguments.names:
        raise BadInput("--all cannot be combined with scenario names; leave out one or the other")
    names = race_names(load()) if arguments.all else arguments.names
    runs = []
    for prepared in choose(names, arguments.profile, getattr(arguments, "hooks", ())):
        try:
            runs.append((prepared, run_of(prepared, arguments)))
        except BadInput:
            # Real processes cannot run every known race. That is an error only if it was named.
            if arguments.names:
                raise
    return runs


def _play_one(prepared: Prepared, run: Run, arguments: argparse.Namespace) -> Row:
    assert prepared.expectation is not None
    scenario = prepared.scenario
    simulated = None
    if arguments.real:
        simulation = prepared.run(arguments.seed)
        simulated = sorted(simulation().violations)
    folder = getattr(arguments, "trace_dir", None)
    if folder is None:
        outcome = run()
    else:
        stem = re.sub(r"[^\w.+=-]+", "-", f"{scenario.name}-{prepared.profile.name}")
        with create_text(Path(folder, f"{stem}.jsonl")) as run.trace:
            outcome = run()
    race = scenario.race or scenario.name
    conclusion = compare_run(prepared, outcome, "real" if arguments.real else "run")
    return Row(race, prepared.expectation, outcome, conclusion, simulated, scenario.title)


def _with_causes(row: Row, prepared: Prepared, seed: int) -> Row:
    """Add the causes of the violations that the race is about. They are found in the simulator."""
    if row.outcome.holds or row.outcome.interrupted:
        return row
    try:
        simulated = row.outcome if row.simulated is None else prepared.run(seed)()
        return row._replace(causes=find_causes(prepared, simulated, headline(row)))
    except KeyboardInterrupt:
        return row._replace(outcome=replace(row.outcome, interrupted=True))


# ------------------------------------------------------------------------------------- what to show


def show(rows: Sequence[Row], screen: Screen, verbose: bool = True) -> None:
    """Print each race in words, then whatever was not as expected.

    ``verbose`` adds the table and all violations.
    """
    if verbose:
        show_table(rows, screen)
        screen.say()
    for race in by_scenario(rows).values():
        show_race(race, verbose, screen)
    show_surprises(rows, screen)


def by_scenario(rows: Sequence[Row]) -> dict[str, list[Row]]:
    """The rows of each scenario, by its name."""
    found: dict[str, list[Row]] = {}
    for row in rows:
        found.setdefault(row.outcome.scenario, []).append(row)
    return found


def headline(row: Row) -> list[str]:
    """Return the broken invariants that the race is about, or else all that broke."""
    shown, following = in_order(row.outcome, row.expectation)
    return shown or following


def show_race(rows: Sequence[Row], verbose: bool, screen: Screen) -> None:
    """Print what went wrong in one scenario under each profile."""
    screen.wrap(f"{rows[0].race}: {rows[0].title}", 0, 2, "bold")
    for row in rows:
        if not row.outcome.holds:
            _show_broken_run(row, verbose, screen)
    unbroken = [row for row in rows if row.outcome.holds]
    if holding := [row.expectation.profile.name for row in unbroken if not row.conclusion.missing]:
        screen.wrap(f"holds under {', '.join(holding)}", 2, 4, "green")
    if unchecked := [row.expectation.profile.name for row in unbroken if row.conclusion.missing]:
        screen.wrap(f"no verdict under {', '.join(unchecked)}", 2, 4, "bold")
    for row in rows:
        if row.simulated is not None:
            simulated = (
                f"breaks {with_names(', '.join(row.simulated))}" if row.simulated else "holds"
            )
            screen.wrap(f"in the simulator, {row.expectation.profile.name} {simulated}", 2, 4)
    screen.say()


def _show_broken_run(row: Row, verbose: bool, screen: Screen) -> None:
    outcome = row.outcome
    profile = row.expectation.profile
    screen.wrap(f"{outcome.verdict} under {profile.name}", 2, 4, "red")
    if verbose:
        show_violations(outcome.violations, outcome.counts, screen, 4)
    else:
        # An unlisted violation may be a second bug, so it is not just counted.
        unlisted = [name for name in outcome.violations if name not in row.expectation.violates]
        names = list(dict.fromkeys([*headline(row), *unlisted]))
        for name in names:
            show_reason(name, outcome, screen, pulls=profile["transfer"] == "pull", indent=4)
        if more := len(outcome.violations) - len(names):
            screen.wrap(f"- {plural(more, 'other invariant')} also broke; see --verbose", 4, 6)
    show_causes(row.causes, screen, indent=4)
    screen.say(f"    {outcome.line}")


def show_table(rows: Sequence[Row], screen: Screen) -> None:
    """Print one table row for each run."""
    cells = [_cells(row) for row in rows]
    columns = list(cells[0]) if cells else []
    table_rows = [list(by_column.values()) for by_column in cells]
    screen.table(columns, table_rows, right=["first at"], line="command")


def show_surprises(rows: Sequence[Row], screen: Screen) -> None:
    """Print how runs differ from what their scenarios expect, and the total."""
    surprises = [row for row in rows if row.deviations]
    inexact = [row for row in rows if row.unlisted]
    for row in rows:
        run = f"{row.outcome.scenario} under {row.expectation.profile.name}"
        for deviation in row.deviations:
            screen.wrap(f"{run}: {with_names(deviation)}", 0, 2)
        for name in row.unlisted:
            screen.wrap(f"{run}: {with_names(name)} broke, and is tolerated but not listed", 0, 2)
    if rows and rows[-1].outcome.interrupted:
        screen.say("interrupted: the last run is incomplete, and the remaining ones were skipped")
    elif surprises:
        screen.say(f"{len(surprises)} of {plural(len(rows), 'run')} not as expected", "bold red")
    elif open_runs := sum(not row.conclusion for row in rows):
        screen.say(f"{open_runs} of {plural(len(rows), 'run')} without a verdict", "bold")
    elif inexact:
        total = f"all {plural(len(rows), 'run')} as expected"
        screen.say(f"{total}, but {len(inexact)} with unlisted violations", "yellow")
    else:
        screen.say(f"all {plural(len(rows), 'run')} exactly as expected", "green")


def _cells(row: Row) -> dict[str, str]:
    """The table cells of one run, by column heading."""
    outcome = row.outcome
    shown, following = in_order(outcome, row.expectation)
    names = [*shown, f"(+{' '.join(following)})"] if following else shown
    first_t = min((violated.t for violated in outcome.violations.values()), default=None)
    cells = {"race": row.race, "profile": row.expectation.profile.name}
    if row.simulated is not None:
        cells["simulated"] = " ".join(row.simulated) or "holds"
    return cells | {
        "verdict": outcome.verdict,
        "invariants": " ".join(names) or "-",
        "first at": seconds(first_t),
        "expected": _as_expected(row),
        "command": outcome.line,
    }


def _as_expected(row: Row) -> str:
    if row.deviations:
        return "NO"
    return f"yes, but for {' '.join(row.unlisted)}" if row.unlisted else "yes"


def as_row(row: Row) -> dict[str, Any]:
    """One row as a JSON object."""
    simulated = {} if row.simulated is None else {"simulated": row.simulated}
    is_open = row.conclusion.status() is Status.INCONCLUSIVE and not row.outcome.violations
    causes = {"causes": [cause.as_json() for cause in row.causes]} if row.causes else {}
    return {
        "race": row.race,
        "label": row.expectation.label or row.expectation.profile.name,
        **simulated,
        **as_object(row.outcome, row.expectation),
        **(row.conclusion.as_json() if is_open else {}),
        **causes,
    }


def _repeat_command(arguments: argparse.Namespace) -> str:
    given = repeated(
        arguments, "names", "all", "profile", "hooks", "real", "speed", "transport", "seed"
    )
    return shlex.join(["kvpoll", "reproduce", *given])
