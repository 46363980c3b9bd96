"""``kvpoll run --swarm --first``: hunts for a violation, and shrinks and explains the first."""

from __future__ import annotations

import argparse
import os
from contextlib import closing
from pathlib import Path

from kvpoll.commands.options import folder_to_write
from kvpoll.commands.plan import doubts
from kvpoll.commands.screen import DEFECT, INTERRUPTED, Screen, plural
from kvpoll.commands.shrinking import show_shrunk, shrinking_status
from kvpoll.commands.status import exit_status
from kvpoll.commands.verdict import show_causes, show_checked, show_view_command
from kvpoll.sim.campaigns.hunt import default_seeds, until_first
from kvpoll.sim.campaigns.plan import Plan, Prepared, prepare
from kvpoll.sim.campaigns.seed_file import open_store
from kvpoll.sim.campaigns.seed_store import CRASHED, Record
from kvpoll.sim.campaigns.shrink import INTERRUPTED as BY_CTRL_C
from kvpoll.sim.outcomes.hunt_result import Covered, Found, HuntResult, shrink_first
from kvpoll.sim.outcomes.symptoms import symptom
from kvpoll.spec.invariants.coverage import total_of
from kvpoll.spec.protocol import REFERENCE


def act(plan: Plan, arguments: argparse.Namespace, screen: Screen) -> int:
    """Search, and then print the shrunk violation with its cause, or what was covered."""
    with screen.status("reading the input"):
        prepared = prepare(plan)
    prepared.require_requests([0])
    folder = folder_to_write(Path())
    screen.warn(*doubts(prepared))
    seeds = range(arguments.seed, arguments.seed + (arguments.seeds or default_seeds(prepared)))
    if not arguments.json:
        _show_heading(prepared, seeds, screen)

    records, is_interrupted = _search(prepared, seeds, arguments, screen)
    verdict = records[-1]["verdict"] if records else None
    found = None
    if verdict == "breaks":
        found = _explain(prepared, records, folder, arguments, screen)
        is_interrupted = found.shrunk.shrunk.ended == BY_CTRL_C
    result = HuntResult(prepared, seeds, records, found)

    if arguments.json:
        screen.json(result.as_json() | {"interrupted": is_interrupted})
    elif found is not None:
        _show_found(found, screen, verbose=arguments.verbose)
    else:
        _show_covered(result, screen, verbose=arguments.verbose)
    if is_interrupted:
        return INTERRUPTED
    if verdict == CRASHED:
        return DEFECT
    return exit_status(result.conclusion, screen, require_checked=arguments.require_checked)


def _search(
    prepared: Prepared, seeds: range, arguments: argparse.Namespace, screen: Screen
) -> tuple[list[Record], bool]:
    """Return the records up to the first that does not hold, and whether Ctrl-C came before."""
    stored, _, store = open_store(arguments.store, prepared.identity)
    backend = arguments.backend or "local"
    jobs = arguments.jobs or (os.cpu_count() if backend == "local" else None)
    records = []
    try:
        with (
            closing(until_first(prepared, seeds, jobs, backend, stored, store)) as ended,
            screen.progress(prepared.scenario.name, " seeds") as advance,
        ):
            for record in ended:
                records.append(record)
                advance(len(records), len(seeds))
    except KeyboardInterrupt:
        return records, True
    return records, False


def _explain(
    prepared: Prepared,
    records: list[Record],
    folder: Path,
    arguments: argparse.Namespace,
    screen: Screen,
) -> Found:
    """Announce the failing seed, which is of use even if the rest is interrupted, and shrink it."""
    record = records[-1]
    invariant = record["violations"][0]["invariant"]
    if not arguments.json:
        what = symptom(invariant, prepared.protocol.invariants)
        is_new = ", with a new violation" if prepared.baseline else ""
        screen.wrap(f"breaks in run {len(records):,}{is_new}: {what}", 0, 2, "red")
        screen.say(f"  {record['repeat']}")
        screen.say()
    with shrinking_status(screen) as progress:
        shrunk = shrink_first(prepared, record, progress)
    with screen.status("looking for the cause"):
        return Found.saved(record["seed"], shrunk, folder)


# ------------------------------------------------------------------------------------- what to show


def _show_heading(prepared: Prepared, seeds: range, screen: Screen) -> None:
    scenario = prepared.scenario
    screen.prose(f"{scenario.name}: {scenario.title}")
    ranks = plural(len(scenario.topology.ranks), "rank")
    against = f" against {prepared.plan.against}" if prepared.baseline else ""
    screen.prose(
        f"{prepared.profile_description}{against}, {ranks}, up to {plural(len(seeds), 'seed')}"
    )
    if prepared.played is not None:
        screen.prose(str(prepared.played))
    screen.say()


def _show_found(found: Found, screen: Screen, *, verbose: bool) -> None:
    shrunk = found.shrunk
    show_shrunk(shrunk.prepared, shrunk, screen, verbose=verbose)
    for fault in shrunk.scenario.get("fault", ()):
        # A file leaves out the default target, which is the router.
        screen.say(f"fault: {fault['kind'].replace('_', ' ')} on {fault.get('target', 'R')}")
    screen.say()
    if found.causes:
        show_causes(found.causes, screen)
    elif shrunk.judge.new:
        screen.prose(
            f"Cause: the change, since {shrunk.judge.new.baseline.name} does not show this"
        )
    elif found.reference_holds:
        screen.prose(f"Cause: the settings of {shrunk.judge.profile.name}, since {REFERENCE} holds")
    else:
        screen.prose("Cause: no defect; the reference protocol breaks it in this scenario")
    screen.say()
    screen.say(f"written to {found.path}")
    show_view_command(found.repeat, screen)
    screen.command(found.repeat)


def _show_covered(result: HuntResult, screen: Screen, *, verbose: bool) -> None:
    covered = result.covered
    last = result.records[-1] if result.records else {}
    runs = plural(covered.runs, "run")
    if last.get("verdict") == CRASHED:
        screen.say(f"seed {last['seed']} {CRASHED}: {last['text']}", "bold red")
        screen.command(last["repeat"])
        return
    plan = result.prepared.plan
    named = f" of {', '.join(plan.hunted)}" if plan.hunted else ""
    nothing = f"no {'new ' * bool(plan.against)}violation{named}" if plan.filters else ""
    if result.holds:
        screen.say(f"holds: {nothing or 'no invariant broke'} in {runs}", "green")
    else:
        said = f"{nothing or 'nothing broke'} in {runs}"
        screen.say(f"no verdict: {said}, but not all was checked", "bold")
    if result.passed:
        screen.wrap(f"passed: violations of {', '.join(result.passed)}", 0, 2)
    screen.wrap(f"traffic: {_traffic(covered)}", 0, 2)
    faults = f"faults: {plural(len(covered.fired), 'kind')} took effect"
    if covered.unfired:
        faults += f"; drawn without effect: {', '.join(covered.unfired)}"
    screen.wrap(faults, 0, 2)
    show_checked(total_of(result.records), f"in {runs}", screen, verbose=verbose)
    screen.say()
    more = result.prepared.plan.line(result.seeds.start + covered.runs)
    screen.command(more, "to go on with the next seeds")


def _traffic(covered: Covered) -> str:
    whole = f"the whole load of {plural(covered.load, 'request')}"
    if covered.runs_with_whole_load:
        reach = f"{plural(covered.runs_with_whole_load, 'run')} had {whole}"
    elif covered.requests_max < covered.load:
        reach = f"the largest run had {covered.requests_max:,}, and none had {whole}"
    else:  # A larger count would read as if that run had had the whole load.
        reach = f"none had {whole}"
    return f"{plural(covered.requests, 'request')}; {reach}"
