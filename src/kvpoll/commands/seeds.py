"""``kvpoll run --seeds N``: prints the failing seeds of a campaign, then its summary."""

from __future__ import annotations

import argparse
import os
from contextlib import closing

from kvpoll.commands.plan import doubts
from kvpoll.commands.screen import DEFECT, HOLDS, INTERRUPTED, VIOLATED, Screen, plural, seconds
from kvpoll.commands.verdict import report_untested, show_checked
from kvpoll.compat.stores import open_released_store
from kvpoll.moved import forward
from kvpoll.sim.campaigns.campaign import CRASHED, Record, played, section_summary, summary
from kvpoll.sim.campaigns.plan import SWARM, Plan, Prepared, prepare
from kvpoll.sim.campaigns.ray_campaign import played_on_ray
from kvpoll.sim.campaigns.seed_file import open_store
from kvpoll.sim.campaigns.swarm import draw_swarm
from kvpoll.sim.outcomes.doubts import unfired_in_seeds, untested_in_seeds
from kvpoll.sim.outcomes.symptoms import SYMPTOMS, symptom
from kvpoll.spec.evidence.rendering import from_json
from kvpoll.spec.invariants.coverage import total_of


def act(plan: Plan, arguments: argparse.Namespace, screen: Screen) -> int:
    """Run the missing seeds, print each failing one as it ends, and then the summary."""
    prepared = prepare(plan)
    wanted = range(arguments.seed, arguments.seed + arguments.seeds)
    prepared.require_requests(wanted)
    screen.warn(*doubts(prepared))
    if prepared.played is not None and not arguments.json:
        screen.prose(str(prepared.played))
    identity = prepared.identity
    records, sections, add = open_released_store(arguments.store, prepared) or open_store(
        arguments.store, identity
    )
    earlier = [section_summary(section, identity) for section in sections if section.results]
    for each in [] if arguments.json else earlier:
        kept = (
            f"{arguments.store} keeps {plural(each['seeds'], 'seed')} from another "
            f"{_differences(each)}"
        )
        screen.say(f"{kept} ({each['broken']:,} violated an invariant); they are not counted here")
    missing = [seed for seed in wanted if seed not in records]
    if len(missing) < len(wanted) and not arguments.json:
        screen.say(f"{plural(len(wanted) - len(missing), 'seed')} already in {arguments.store}")
    jobs = min(arguments.jobs or os.cpu_count() or 1, len(missing))
    is_on_ray = arguments.backend == "ray"
    results = (
        played_on_ray(prepared, missing, arguments.jobs)
        if is_on_ray
        else played(prepared, missing, jobs)
    )
    interrupted = False
    try:
        with closing(results) as ended, screen.progress(plan.scenario, " seeds") as advance:
            for record in ended:
                records[record["seed"]] = record
                add(record)
                if not arguments.json and (record["verdict"] != "holds" or arguments.verbose):
                    _tell(record, prepared, screen, verbose=arguments.verbose)
                advance(sum(seed in records for seed in wanted), len(wanted))
    except KeyboardInterrupt:
        interrupted = True
    done = [records[seed] for seed in wanted if seed in records]
    untested = untested_in_seeds(prepared, done)
    if uncalled := [set(record.get("uncalled_hooks", ())) for record in done]:
        untested += prepared.hook_warnings(set.intersection(*uncalled))
    status = _conclude(prepared.plan, arguments, done, earlier, interrupted, screen)
    is_error = getattr(arguments, "require_checked", False)  # `kvpoll campaign` lacks the option
    return max(status, report_untested(untested, screen, is_error=is_error))


def _differences(section: Record) -> str:
    return "run or simulator" if "run" in section["identity"] else ", ".join(section["differs_in"])


def _conclude(
    plan: Plan,
    arguments: argparse.Namespace,
    done: list[Record],
    earlier: list[Record],
    interrupted: bool,
    screen: Screen,
) -> int:
    """Print the summary, and the command that repeats or continues the campaign or shows its first
    failing seed.
    """
    found = summary(done)
    status = (
        INTERRUPTED
        if interrupted
        else DEFECT
        if found["crashed"]
        else VIOLATED
        if found["broken"]
        else HOLDS
    )
    store = [] if arguments.store is None else ["--store", arguments.store]
    backend = ["--backend", "ray"] if arguments.backend == "ray" else []
    line = plan.line(arguments.seed, "--seeds", str(arguments.seeds), *store, *backend)
    if status in (VIOLATED, DEFECT):
        line = next(record["repeat"] for record in done if record["verdict"] != "holds")
    if arguments.json:
        found |= {
            "wanted": arguments.seeds,
            "interrupted": interrupted,
            "unfired": unfired_in_seeds(done),
            "runs": done,
            "repeat": line,
        }
        screen.json(found | ({"earlier": earlier} if earlier else {}))
        return status
    show_summary(found, screen, verbose=arguments.verbose)
    if interrupted:
        then = "to resume" if store else "to start again (add --store FILE to be able to resume)"
        screen.say(
            f"interrupted after {len(done):,} of {plural(arguments.seeds, 'seed')}; {then}:", "bold"
        )
        screen.say(line)
    else:
        screen.command(line, "to repeat" if status == HOLDS else "to repeat the first failing seed")
    return status


# ------------------------------------------------------------------------------------- what to show


def _tell(record: Record, prepared: Prepared, screen: Screen, *, verbose: bool) -> None:
    """Print one seed's line. For a failing seed, add its violations, its faults and the command
    that repeats it.
    """
    seed, verdict = record["seed"], record["verdict"]
    if verdict == CRASHED:
        screen.say(f"seed {seed:<6} {verdict}  {record['text']}", "bold red")
        screen.say(f"  {record['repeat']}")
        return
    broken = (
        f"{plural(len(record['violations']), 'invariant')} broke" if record["violations"] else ""
    )
    failed = sum(record["failed_by_first_cause"].values())
    told = (
        f"seed {seed:<6} {verdict:<7} {record['requests']:>6,} requests {failed:>5,} failed  "
        f"{broken}"
    )
    screen.say(told.rstrip(), "red" if broken else None)
    for first in record["violations"][:1]:
        screen.say(f"  first: {symptom(first['invariant'], prepared.protocol.invariants)}")
        seen = (
            first["text"] if verbose else from_json(first["evidence"]).plain(pulls=prepared.pulls)
        )
        screen.say(f"    at {seconds(first['t'])}, {first['node']}: {seen}")
        if prepared.plan.fault_mode == SWARM:
            screen.say(f"  {draw_swarm(seed, prepared.scenario).line}")
        screen.say(f"  {record['repeat']}")


def _described(row: Record) -> Record:
    """A summary row of an invariant, with what went wrong before its repeat command."""
    counts = {key: value for key, value in row.items() if key != "repeat"}
    return counts | {
        "what_went_wrong": SYMPTOMS.get(row["invariant"], "-"),
        "repeat": row["repeat"],
    }


def show_summary(found: Record, screen: Screen, verbose: bool = True) -> None:
    """Print the tables of a campaign's summary."""
    details = ("by_fault", "by_first_cause") if verbose else ()
    for part in (*details, "by_invariant"):
        rows = found[part]
        if part == "by_invariant":
            rows = [_described(row) for row in rows]
        if rows:
            screen.say()
            columns = [name.replace("_", " ") for name in rows[0]]
            cells = [
                [f"{value:,}" if isinstance(value, int) else value for value in row.values()]
                for row in rows
            ]
            screen.table(
                columns, cells, right=columns[1:4], line="repeat" if "repeat" in columns else None
            )
    screen.say()
    show_checked(total_of([found]), f"in {plural(found['seeds'], 'seed')}", screen, verbose=verbose)
    told = f"every invariant holds in {found['hold']:,} of {plural(found['seeds'], 'seed')}"
    screen.say(told, "green" if found["hold"] == found["seeds"] else "red")


__getattr__ = forward(__name__)
