"""``kvpoll run --seeds N``: prints the failing seeds of a campaign, then its summary."""

from __future__ import annotations

import argparse
import os
from collections.abc import Generator
from contextlib import closing
from dataclasses import replace

from kvpoll.commands.plan import doubts
from kvpoll.commands.screen import DEFECT, INTERRUPTED, Screen, plural, seconds
from kvpoll.commands.status import exit_status
from kvpoll.commands.verdict import show_checked
from kvpoll.sim.campaigns.campaign import played
from kvpoll.sim.campaigns.plan import SWARM, Plan, Prepared, prepare
from kvpoll.sim.campaigns.ray_campaign import played_on_ray
from kvpoll.sim.campaigns.seed_file import open_store
from kvpoll.sim.campaigns.seed_store import CRASHED, Record
from kvpoll.sim.campaigns.seed_summary import section_summary, summary
from kvpoll.sim.campaigns.swarm import draw_swarm
from kvpoll.sim.outcomes.run_checks import conclude_seeds, unfired_in_seeds
from kvpoll.sim.outcomes.symptoms import symptom
from kvpoll.spec.conclusion import Conclusion
from kvpoll.spec.evidence.rendering import from_json
from kvpoll.spec.invariants.catalogue import symptom_of
from kvpoll.spec.invariants.coverage import total_of


def act(plan: Plan, arguments: argparse.Namespace, screen: Screen) -> int:
    """Run the missing seeds, print each failing one as it ends, and then the summary."""
    prepared = prepare(plan)
    wanted = range(arguments.seed, arguments.seed + arguments.seeds)
    prepared.require_requests(wanted)
    screen.warn(*doubts(prepared))
    if prepared.played is not None and not arguments.json:  # The requests come from a file.
        screen.prose(str(prepared.played))

    identity = prepared.identity
    records, other_sections, append_to_store = open_store(arguments.store, identity)
    earlier = [section_summary(section, identity) for section in other_sections if section.results]
    missing = [seed for seed in wanted if seed not in records]
    if not arguments.json:
        _show_store(arguments.store, earlier, len(wanted) - len(missing), screen)

    results = play(prepared, missing, arguments)
    interrupted = False
    try:
        with closing(results) as ended, screen.progress(plan.scenario, " seeds") as advance:
            for record in ended:
                records[record["seed"]] = record
                append_to_store(record)
                if not arguments.json and (record["verdict"] != "holds" or arguments.verbose):
                    _show_seed(record, prepared, screen, verbose=arguments.verbose)
                advance(sum(seed in records for seed in wanted), len(wanted))
    except KeyboardInterrupt:
        interrupted = True

    done = [records[seed] for seed in wanted if seed in records]
    conclusion = conclude_seeds(prepared, [run for run in done if run["verdict"] != CRASHED])
    if len(done) < len(wanted) or any(run["verdict"] == CRASHED for run in done):
        conclusion = replace(conclusion, undecided=["not every seed has ended; run them again"])
    _report(prepared.plan, arguments, done, earlier, conclusion, screen, interrupted=interrupted)
    if interrupted:
        return INTERRUPTED
    if any(record["verdict"] == CRASHED for record in done):
        return DEFECT
    return exit_status(conclusion, screen, require_checked=arguments.require_checked)


def play(
    prepared: Prepared, seeds: list[int], arguments: argparse.Namespace
) -> Generator[Record, None, None]:
    """Run seeds where the options say, and yield each record when it is ready."""
    if arguments.backend == "ray":
        return played_on_ray(prepared, seeds, arguments.jobs)
    jobs = arguments.jobs or os.cpu_count() or 1
    return played(prepared, seeds, min(jobs, len(seeds)))


def _show_store(store: str, earlier: list[Record], stored_seeds: int, screen: Screen) -> None:
    """Print what the store has already: the seeds of other runs, and those of this one."""
    for section in earlier:
        difference = ", ".join(section["differs_in"])
        if "run" in section["identity"]:  # A converted folder has only one digest of all.
            difference = "run or simulator"
        screen.say(
            f"{store} keeps {plural(section['seeds'], 'seed')} from another {difference} "
            f"({section['broken']:,} violated an invariant); they are not counted here"
        )
    if stored_seeds:
        screen.say(f"{plural(stored_seeds, 'seed')} already in {store}")


def _report(
    plan: Plan,
    arguments: argparse.Namespace,
    done: list[Record],
    earlier: list[Record],
    conclusion: Conclusion,
    screen: Screen,
    *,
    interrupted: bool,
) -> None:
    """Print the summary.

    The last line repeats or continues the campaign, or repeats its first failing seed.

    * done: the records of the wanted seeds that have run.
    * earlier: a summary of each other campaign in the store.
    """
    totals = summary(done)
    failing = [record["repeat"] for record in done if record["verdict"] != "holds"]
    store = [] if arguments.store is None else ["--store", arguments.store]
    backend = ["--backend", "ray"] if arguments.backend == "ray" else []
    command = plan.line(arguments.seed, "--seeds", str(arguments.seeds), *store, *backend)
    if failing and not interrupted:
        command = failing[0]
    if arguments.json:
        totals |= {
            **conclusion.as_json(),
            "wanted": arguments.seeds,
            "interrupted": interrupted,
            "unfired": unfired_in_seeds(done),
            "runs": done,
            "repeat": command,
        }
        if earlier:
            totals["earlier"] = earlier
        screen.json(totals)
        return
    show_summary(totals, screen, verbose=arguments.verbose, has_verdict=not conclusion.missing)
    if interrupted:
        then = "to resume" if store else "to start again (add --store FILE to be able to resume)"
        screen.say(
            f"interrupted after {len(done):,} of {plural(arguments.seeds, 'seed')}; {then}:", "bold"
        )
        screen.say(command)
    else:
        screen.command(command, "to repeat the first failing seed" if failing else "to repeat")


# ------------------------------------------------------------------------------------- what to show


def _show_seed(record: Record, prepared: Prepared, screen: Screen, *, verbose: bool) -> None:
    """Print one seed's line.

    For a failing seed, add its violations, its faults and the command that repeats it.
    """
    seed = record["seed"]
    verdict = record["verdict"]
    if verdict == CRASHED:
        screen.say(f"seed {seed:<6} {verdict}  {record['text']}", "bold red")
        screen.say(f"  {record['repeat']}")
        return
    violations = record["violations"]
    failed = sum(record["failed_by_first_cause"].values())
    line = f"seed {seed:<6} {verdict:<7} {record['requests']:>6,} requests {failed:>5,} failed"
    if not violations:
        screen.say(line)
        return
    screen.say(f"{line}  {plural(len(violations), 'invariant')} broke", "red")
    first = violations[0]
    screen.say(f"  first: {symptom(first['invariant'], prepared.protocol.invariants)}")
    evidence = first["text"]
    if not verbose:
        evidence = from_json(first["evidence"]).plain(pulls=prepared.pulls)
    screen.say(f"    at {seconds(first['t'])}, {first['node']}: {evidence}")
    if prepared.plan.fault_mode == SWARM:
        screen.say(f"  {draw_swarm(seed, prepared.scenario).line}")
    screen.say(f"  {record['repeat']}")


def _with_symptom(row: Record) -> Record:
    """A summary row of an invariant, with what went wrong before its repeat command."""
    counts = {key: value for key, value in row.items() if key != "repeat"}
    return counts | {
        "what_went_wrong": symptom_of(row["invariant"]) or "-",
        "repeat": row["repeat"],
    }


def show_summary(
    totals: Record, screen: Screen, verbose: bool = True, has_verdict: bool = True
) -> None:
    """Print the tables of a campaign's summary."""
    if verbose:
        _show_rows(totals["by_fault"], screen)
        _show_rows(totals["by_first_cause"], screen)
    _show_rows([_with_symptom(row) for row in totals["by_invariant"]], screen)
    screen.say()
    show_checked(
        total_of([totals]), f"in {plural(totals['seeds'], 'seed')}", screen, verbose=verbose
    )
    if not has_verdict and totals["hold"] == totals["seeds"]:
        screen.say("no verdict: nothing broke, but not all that was asked for was checked", "bold")
        return
    verdict = f"every invariant holds in {totals['hold']:,} of {plural(totals['seeds'], 'seed')}"
    screen.say(verdict, "green" if totals["hold"] == totals["seeds"] else "red")


def _show_rows(rows: list[Record], screen: Screen) -> None:
    if not rows:
        return
    columns = [name.replace("_", " ") for name in rows[0]]
    cells = [
        [f"{value:,}" if isinstance(value, int) else value for value in row.values()]
        for row in rows
    ]
    screen.say()
    screen.table(columns, cells, right=columns[1:4], line="repeat" if "repeat" in columns else None)
