"""``kvpoll campaign``: ``run --seeds N --swarm`` with the first release's options and formats."""

from __future__ import annotations

import argparse
import shlex
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from kvpoll.commands import run, seeds
from kvpoll.commands.options import counted
from kvpoll.commands.plan import plan_of
from kvpoll.commands.screen import DEFECT, HOLDS, VIOLATED, Screen
from kvpoll.compat.stores import Database, record_of_row, row_of_record
from kvpoll.sim.campaigns.plan import SWARM, simulator_digest
from kvpoll.sim.campaigns.seed_store import CRASHED, Record
from kvpoll.sim.campaigns.seed_summary import summary
from kvpoll.sim.inputs.faults import kinds
from kvpoll.spec.file_access import has_gzip_name
from kvpoll.spec.invariants.coverage import coverage_json
from kvpoll.spec.source import BadInput


def add(parser: argparse.ArgumentParser) -> None:
    """Declare the options of ``kvpoll campaign``."""
    run.add_arguments(parser)
    parser.add_argument(
        "--seeds", metavar="N", type=counted, default=100, help="number of seeds (default: 100)"
    )
    parser.add_argument(
        "--store",
        metavar="FILE",
        default="campaign.sqlite",
        help="SQLite file of results (default: campaign.sqlite)",
    )
    parser.add_argument(
        "--workers",
        metavar="N",
        type=counted,
        dest="jobs",
        help="runs at a time (default: all cores)",
    )
    parser.add_argument(
        "--backend", choices=("joblib", "local", "ray"), help="ray, or local processes (default)"
    )
    parser.add_argument(
        "--verbose", action="store_true", help="print a line for the seeds that hold too"
    )
    parser.add_argument(
        "--summary", action="store_true", help="run nothing, and show every campaign in --store"
    )


def act(arguments: argparse.Namespace, screen: Screen) -> int:
    """Run the missing seeds, or summarize the store."""
    path = Path(arguments.store)
    if arguments.summary:
        if not path.is_file():
            raise BadInput(
                f"{path}: there is no campaign store; run `kvpoll campaign --store {path}` first"
            )
        return _summarize(path, arguments.json, screen)
    if has_gzip_name(path) and not path.exists():
        raise BadInput(f"{path}: a SQLite store cannot be gzipped; choose a name without .gz")
    Database(path)  # Once the file exists, ``seeds`` recognizes its format.
    arguments.faults = arguments.faults or SWARM
    return seeds.act(plan_of(arguments), arguments, _ReleasedKeys())


class _ReleasedKeys(Screen):
    """A screen that adds the keys of the first release to a campaign's JSON."""

    def json(self, value: Any) -> None:
        records = value["runs"]
        merged = value | _released_summary(records)
        merged["runs"] = [row_of_record(record) for record in records]
        for key in coverage_json({}):  # The SQLite format has no place for these counts.
            merged.pop(key, None)
        super().json(merged)


def _released_summary(records: Sequence[Record]) -> Record:
    """Return a campaign's summary, with the keys of the first release added."""
    totals = summary(records)
    rows = [row_of_record(record) for record in records]
    for entry in totals["by_invariant"]:
        first_seed = next(row["seed"] for row in rows if entry["invariant"] in row["counts"])
        entry |= {"runs": entry["seeds"], "first_seed": first_seed}
    for entry in totals["by_first_cause"]:
        entry["runs"] = entry["seeds"]

    drawn = totals["by_fault"]
    drawn_kinds = {entry["kind"] for entry in drawn}
    never_drawn = [kind for kind in kinds() if kind not in drawn_kinds]
    zeros = {"drawn": 0, "fired": 0, "broken_with": 0, "broken_without": totals["broken"]}
    crashed = [row for row in rows if row["verdict"] == CRASHED]
    totals |= {
        "by_fault": [*drawn, *({"kind": kind, **zeros} for kind in never_drawn)],
        "crashes": [{key: row[key] for key in ("seed", "text", "repeat")} for row in crashed],
        "never_fired": [entry["kind"] for entry in drawn if not entry["fired"]],
        "never_drawn": never_drawn,
        "seconds": round(sum(row["seconds"] for row in rows), 3),
    }
    for key in ("requests", "succeeded", "events", "simulated_s"):
        totals[key] = sum(row[key] for row in rows)
    return totals


def _summarize(path: Path, as_json: bool, screen: Screen) -> int:
    """Print every campaign of a store, and return the worst exit status."""
    campaigns = []
    for row, runs in Database(path).campaigns():
        records = [record_of_row(run) for run in runs]
        is_current = row["code_digest"] == simulator_digest()
        described = row | {"swarm": bool(row["swarm"]), "current": is_current}
        campaigns.append(described | _released_summary(records))
        if as_json:
            continue
        setting = f"{row['scenario']}, profile {row['profile']}, {row['minutes']:g} minutes"
        screen.say(f"campaign {row['id']}: {setting}", "bold")
        version = "this version" if is_current else "another version"
        screen.say(f"simulator {row['code_digest']} ({version})")
        seeds.show_summary(summary(records), screen)
        screen.say()

    line = shlex.join(["kvpoll", "campaign", "--summary", "--store", str(path)])
    if as_json:
        screen.json({"campaigns": campaigns, "repeat": line})
    else:
        screen.say(line)
    if any(campaign["crashed"] for campaign in campaigns):
        return DEFECT
    return VIOLATED if any(campaign["broken"] for campaign in campaigns) else HOLDS
