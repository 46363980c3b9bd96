"""``kvpoll campaign``: ``kvpoll run --seeds N --swarm`` with the options, store and JSON keys of
the first release.
"""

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
from kvpoll.sim.campaigns.campaign import CRASHED, Record, summary
from kvpoll.sim.campaigns.plan import SWARM, simulator_digest
from kvpoll.sim.inputs.faults import kinds
from kvpoll.spec.invariants.coverage import coverage_json
from kvpoll.spec.source import BadInput


def add(parser: argparse.ArgumentParser) -> None:
    """Declare the options of ``kvpoll campaign``."""
    run.add_arguments(parser)
    parser.add_argument(
        "--seeds", metavar="N", type=counted, default=100, help="number of seeds (default: 100)"
    )
    says = "SQLite file of results (default: campaign.sqlite)"
    parser.add_argument("--store", metavar="FILE", default="campaign.sqlite", help=says)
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
    Database(path)
    arguments.faults = arguments.faults or SWARM
    return seeds.act(plan_of(arguments), arguments, _ReleasedKeys())


class _ReleasedKeys(Screen):
    """A screen that adds the keys of the first release to a campaign's JSON."""

    def json(self, value: Any) -> None:
        found = (
            value
            | _released_summary(value["runs"])
            | {"runs": list(map(row_of_record, value["runs"]))}
        )
        unstored = coverage_json({})  # the SQLite format has no place for these counts
        super().json({key: each for key, each in found.items() if key not in unstored})


def _released_summary(records: Sequence[Record]) -> Record:
    found, rows = summary(records), list(map(row_of_record, records))
    for each in found["by_invariant"]:
        first_seed = next(row["seed"] for row in rows if each["invariant"] in row["counts"])
        each |= {"runs": each["seeds"], "first_seed": first_seed}
    for each in found["by_first_cause"]:
        each["runs"] = each["seeds"]
    never_drawn = [
        kind for kind in kinds() if all(each["kind"] != kind for each in found["by_fault"])
    ]
    absent = {"drawn": 0, "fired": 0, "broken_with": 0, "broken_without": found["broken"]}
    crashed = [row for row in rows if row["verdict"] == CRASHED]
    return found | {
        "by_fault": [*found["by_fault"], *({"kind": kind, **absent} for kind in never_drawn)],
        "crashes": [{key: row[key] for key in ("seed", "text", "repeat")} for row in crashed],
        "never_fired": [each["kind"] for each in found["by_fault"] if not each["fired"]],
        "never_drawn": never_drawn,
        "seconds": round(sum(row["seconds"] for row in rows), 3),
        **{
            key: sum(row[key] for row in rows)
            for key in ("requests", "succeeded", "events", "simulated_s")
        },
    }


def _summarize(path: Path, as_json: bool, screen: Screen) -> int:
    line, campaigns = shlex.join(["kvpoll", "campaign", "--summary", "--store", str(path)]), []
    for row, runs in Database(path).campaigns():
        records, is_current = (
            list(map(record_of_row, runs)),
            row["code_digest"] == simulator_digest(),
        )
        campaigns.append(
            row | {"swarm": bool(row["swarm"]), "current": is_current} | _released_summary(records)
        )
        if not as_json:
            screen.say(
                f"campaign {row['id']}: {row['scenario']}, profile {row['profile']}, "
                f"{row['minutes']:g} minutes",
                "bold",
            )
            screen.say(
                f"simulator {row['code_digest']} "
                f"({'this version' if is_current else 'another version'})"
            )
            seeds.show_summary(summary(records), screen)
            screen.say()
    screen.json({"campaigns": campaigns, "repeat": line}) if as_json else screen.say(line)
    return max(
        (
            DEFECT if each["crashed"] else VIOLATED if each["broken"] else HOLDS
            for each in campaigns
        ),
        default=HOLDS,
    )
