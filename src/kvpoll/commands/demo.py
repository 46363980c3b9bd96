"""``kvpoll demo``: the known races, then a long run of the reference protocol, in under a minute and 100 columns."""

from __future__ import annotations

import argparse
from collections.abc import Sequence
from typing import Final

from kvpoll.commands import reproduce, run
from kvpoll.commands.options import add_seed, add_verbose
from kvpoll.commands.plan import plan_of
from kvpoll.commands.screen import INTERRUPTED, Screen, plural
from kvpoll.commands.verbs import read
from kvpoll.sim.plan import prepare
from kvpoll.sim.races import Row
from kvpoll.sim.results import as_object, in_order
from kvpoll.sim.run import Outcome
from kvpoll.sim.symptoms import symptom

RUN: Final = ("run",)

ORIGINAL: Final = ("sglang-24772", "sglang-26912", "sglang-22901", "sglang-25125", "sglang-21299")
"""The scenarios of the five original races, in the order in which they are shown."""

NEXT: Final = """
Next steps
  kvpoll demo --verbose      every broken invariant, every fault, and timings
  kvpoll reproduce NAME      one race; to write your own, copy a file from sim/scenarios
  kvpoll run --seeds 200     the long run with 200 different fault schedules
  kvpoll list                scenarios, profiles, defects, timeouts, invariants and faults
"""


def add(parser: argparse.ArgumentParser) -> None:
    """Declare the options of ``kvpoll demo``."""
    add_seed(parser)
    add_verbose(parser, "also show the table of all runs, every broken invariant, the fault schedule and timings")


def act(arguments: argparse.Namespace, screen: Screen) -> int:
    """Reproduce the races, then do the long run. Returns the worse of the two exit statuses."""
    seed = ("--seed", str(arguments.seed))
    races, main = read(["reproduce", *seed]), read([*RUN, *seed])
    rows = reproduce.play(races, screen)
    if not arguments.json:
        _show_races(rows, arguments.verbose, screen)
        if reproduce.status(rows) == INTERRUPTED:
            return INTERRUPTED
        screen.say("\n3. The reference protocol: ten simulated minutes on 2P2D, one fault of every kind\n", "bold")
    prepared = prepare(plan_of(main))
    outcome = run.play(prepared.run(arguments.seed), None, screen)
    if arguments.json:
        told_run = as_object(outcome, prepared.expectation)
        screen.json({"reproduce": [reproduce.as_row(row) for row in rows], "run": told_run})
    else:
        if arguments.verbose:
            run.show(prepared, outcome, None, screen)
        else:
            _show_run(outcome, screen)
        screen.say(NEXT)
        screen.say(f"kvpoll demo --seed {arguments.seed}")
    return max(reproduce.status(rows), run.status(outcome))


def _show_races(rows: Sequence[Row], verbose: bool, screen: Screen) -> None:
    others = reproduce.by_scenario(rows)
    screen.say(
        "1. The five original SGLang races: before the fix, after it, and under the reference protocol\n", "bold"
    )
    for name in ORIGINAL:
        if name in others:
            reproduce.show_race(others.pop(name), verbose, screen)
    screen.say("2. Related races\n", "bold")
    for name, race in others.items():
        if verbose:
            reproduce.show_race(race, verbose, screen)
        else:
            firsts = [each for row in race for each in reproduce.headline(row)]
            screen.wrap(f"{name:<22}{symptom(firsts[0]) if firsts else 'no invariant broke'}", 2, 24)
    if verbose:
        reproduce.show_table(rows, screen)
    screen.say()
    reproduce.show_surprises(rows, screen)


def _show_run(outcome: Outcome, screen: Screen) -> None:
    fired = len(outcome.faults) - len(outcome.unfired)
    screen.wrap(f"{plural(fired, 'fault')} injected; {run.request_counts(outcome)}")
    if outcome.interrupted:
        screen.say("interrupted: these results are partial", "bold")
    if outcome.holds:
        screen.say("holds: no invariant broke", "green")
    for name in in_order(outcome, None)[1]:
        screen.wrap(f"breaks: {symptom(name)}", style="red")
    screen.say(outcome.line)
