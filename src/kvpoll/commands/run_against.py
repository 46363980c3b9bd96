"""``kvpoll run --against PROFILE``: prints what differs between two profiles on the same seeds."""

from __future__ import annotations

import argparse
from collections.abc import Sequence
from contextlib import closing
from typing import Final

from kvpoll.commands import seeds
from kvpoll.commands.plan import doubts
from kvpoll.commands.screen import DEFECT, INTERRUPTED, Screen, plural, seconds
from kvpoll.commands.status import exit_status
from kvpoll.sim.campaigns.plan import Plan, prepare
from kvpoll.sim.campaigns.seed_file import open_store
from kvpoll.sim.campaigns.seed_store import CRASHED
from kvpoll.sim.outcomes.comparison import Comparison, Count, Difference, ResultChange
from kvpoll.sim.outcomes.symptoms import symptom

COLUMNS: Final = ("  result", "requests", "net", "mean wait", "longest wait")


def act(plan: Plan, arguments: argparse.Namespace, screen: Screen) -> int:
    """Run the seeds that the store lacks, and print the comparison."""
    with screen.status("reading the input"):
        prepared = prepare(plan)
    wanted = range(arguments.seed, arguments.seed + (arguments.seeds or 1))
    prepared.require_requests(wanted)
    screen.warn(*doubts(prepared))
    records, _, store = open_store(arguments.store, prepared.identity)
    missing = [seed for seed in wanted if seed not in records]
    is_interrupted = False
    try:
        with (
            closing(seeds.play(prepared, missing, arguments)) as ended,
            screen.progress(prepared.scenario.name, " seeds") as advance,
        ):
            for count, record in enumerate(ended, 1):
                records[record["seed"]] = record
                store(record)
                advance(count, len(missing))
    except KeyboardInterrupt:
        is_interrupted = True

    comparison = Comparison(prepared, wanted, [records[seed] for seed in wanted if seed in records])
    if arguments.json:
        screen.json(comparison.as_json() | {"interrupted": is_interrupted})
    else:
        _show(comparison, screen, verbose=arguments.verbose)
    if is_interrupted:
        return INTERRUPTED
    if any(record["verdict"] == CRASHED for record in comparison.records):
        return DEFECT
    return exit_status(comparison.conclusion, screen, require_checked=arguments.require_checked)


def _show(comparison: Comparison, screen: Screen, *, verbose: bool) -> None:
    prepared = comparison.prepared
    runs = plural(len(comparison.records), "seed")
    screen.prose(f"{prepared.scenario.name}: {prepared.scenario.title}")
    screen.prose(f"{prepared.profile_description} against {prepared.plan.against}, {runs}")
    for record in comparison.records:
        if record["verdict"] == CRASHED:
            screen.say(f"seed {record['seed']} {CRASHED}: {record['text']}", "bold red")
    _show_violations("New violations:", comparison.new, comparison, screen, "red")
    _show_violations("Gone violations:", comparison.gone, comparison, screen, "green")
    _show_violations("Changed violations:", comparison.changed, comparison, screen, "yellow")
    results = [each for each in comparison.results if verbose or each.is_changed]
    if results:
        screen.say()
        title = "Results" if verbose else "Changed results"
        screen.say(f"{title}, with the wait for the first token or the error:")
        screen.table(COLUMNS, list(map(_row, results)), right=COLUMNS[1:])
    screen.say()
    verdict = comparison.conclusion.verdict
    styles = {"holds": "green", "breaks": "red", "inconclusive": "bold"}
    screen.wrap(_verdict(comparison), 0, 2, styles[verdict])
    screen.command(comparison.repeat)


def _verdict(comparison: Comparison) -> str:
    verdict = comparison.conclusion.verdict
    new = plural(len(comparison.new), "new violation") if comparison.new else "no new violation"
    changed = sum(each.is_changed for each in comparison.results)
    return (
        f"{'no verdict' if verdict == 'inconclusive' else verdict}: {new}; "
        f"{len(comparison.gone)} gone, {len(comparison.changed)} changed, "
        f"{comparison.unchanged} as before; {plural(changed, 'changed result')}"
    )


def _show_violations(
    title: str,
    differences: Sequence[Difference],
    comparison: Comparison,
    screen: Screen,
    style: str,
) -> None:
    if differences:
        screen.say()
        screen.say(title, style)
    for each in differences:
        what = symptom(each.invariant, comparison.prepared.protocol.invariants)
        side = f", on {each.side}" if each.side else ""
        counts = " -> ".join(_often(count) for count in (each.before, each.after) if count.seeds)
        screen.wrap(f"{what}{side}: {counts}", 2, 4)
        screen.wrap(f"at {seconds(each.t)}, {each.node}: {each.text}", 4, 6)
        if each.before.seeds == 0 or each.after.seeds == 0:
            screen.say(f"    {each.repeat}")


def _often(count: Count) -> str:
    return f"{plural(count.times, 'time')} in {plural(count.seeds, 'seed')}"


def _row(change: ResultChange) -> list[str]:
    sides = (change.before, change.after)
    net = change.after.requests - change.before.requests
    return [
        f"  {change.result}",
        " -> ".join(f"{side.requests:,}" for side in sides),
        f"{net:+,}" if net else "0",
        " -> ".join(seconds(side.mean_s) if side.requests else "-" for side in sides),
        " -> ".join(seconds(side.longest_s) if side.requests else "-" for side in sides),
    ]
