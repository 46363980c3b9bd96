"""Reads the seed stores of the first release: a SQLite file, or a folder with ``results.jsonl``."""

from __future__ import annotations

import contextlib
import json
import sqlite3
from pathlib import Path
from typing import Final

from kvpoll.sim.campaigns.plan import SWARM
from kvpoll.sim.campaigns.seed_store import Record, Section, complete_lines
from kvpoll.spec import file_limits
from kvpoll.spec.source import BadInput

SQLITE_MAGIC: Final = b"SQLite format 3\0"
APPLICATION_ID: Final = 0x6B76706C
RESULTS: Final = "results.jsonl"
JSON_COLUMNS: Final = ("counts", "faults", "fired", "causes", "rules", "plan")


def is_store(path: Path) -> bool:
    """Return whether a path is a SQLite file, or ``results.jsonl`` or its folder."""
    return _results_file(path).is_file() or _is_sqlite(path)


def campaigns_in(path: Path) -> dict[str, Section]:
    """Return the campaigns that have results, each with a name for its file. Raises BadInput."""
    sections = _read_database(path) if _is_sqlite(path) else _read_lines(_results_file(path))
    numbered = enumerate(sections, 1)
    campaigns = {f"{path.stem}-{number}": each for number, each in numbered if each.results}
    if not campaigns:
        raise BadInput(f"{path}: holds no results, so there is nothing to convert")
    return campaigns


def _results_file(path: Path) -> Path:
    return path if path.name == RESULTS else path / RESULTS


def _is_sqlite(path: Path) -> bool:
    with contextlib.suppress(OSError):
        if path.is_file():
            with path.open("rb") as file:
                return file.read(len(SQLITE_MAGIC)) == SQLITE_MAGIC
    return False


def _read_database(path: Path) -> list[Section]:
    try:
        with contextlib.closing(sqlite3.connect(path)) as database:
            database.row_factory = sqlite3.Row
            marks = _select(database, "SELECT * FROM pragma_application_id, pragma_user_version")
            if marks != [{"application_id": APPLICATION_ID, "user_version": 1}]:
                raise sqlite3.DatabaseError("it belongs to another program")
            campaigns = _select(database, "SELECT * FROM campaigns ORDER BY id")
            runs = _select(database, "SELECT * FROM runs ORDER BY seed")
        sections = {row["id"]: Section(_identity(row)) for row in campaigns}
        for run in runs:
            sections[run["campaign"]].results[run["seed"]] = _record_of_row(run)
    except (sqlite3.Error, ValueError, KeyError, TypeError, AttributeError) as error:
        raise BadInput(
            f"{path}: cannot be read as a seed store: {error}; give an intact store of kvpoll"
        ) from None
    return list(sections.values())


def _select(database: sqlite3.Connection, query: str) -> list[Record]:
    rows = map(dict, database.execute(query))
    return [
        {key: json.loads(value) if key in JSON_COLUMNS else value for key, value in row.items()}
        for row in rows
    ]


def _identity(row: Record) -> Record:
    mode = row["plan"].get("faults") or ("all" if row["scenario"] == "main" else "scenario")
    return {
        "spec": row["spec_digest"],
        "simulator": row["code_digest"],
        "scenario": f"{row['scenario']} {row['scenario_digest']}",
        "profile": row["profile"],
        "hostile_s": round(row["minutes"] * 60, 9),
        "faults": SWARM if row["swarm"] else mode,
        "workload": row["workload"] or None,
        "campaign": row,
    }


def _record_of_row(row: Record) -> Record:
    """A row of ``runs`` with the keys of today's records added.

    It has the evidence of its first violation only.
    """
    violations: list[Record] = []
    for name, times in row["counts"].items():
        violation = {"invariant": name, "t": None, "node": None, "text": None, "times": times}
        if name == row["invariant"]:
            violations.insert(0, violation | {key: row[key] for key in ("t", "node", "text")})
        else:
            violations.append(violation)
    faults = [fault | {"fired": fault["kind"] in row["fired"]} for fault in row["faults"]]
    return row | {
        "violations": violations,
        "faults": faults,
        "failed_by_first_cause": row["causes"],
        "wall_s": row["seconds"],
    }


def _read_lines(path: Path) -> list[Section]:
    """Read ``results.jsonl``. A line identifies its campaign only by one digest of everything."""
    sections: dict[str, Section] = {}
    lines = complete_lines(file_limits.SEED_STORE.read(path)).splitlines()
    for number, line in enumerate(lines, 1):
        try:
            entry = json.loads(line)
            section = sections.setdefault(entry["run"], Section({"run": entry["run"]}))
            section.results[entry["seed"]] = _record_of_line(entry)
        except (ValueError, KeyError, TypeError, AttributeError):
            raise BadInput(
                f"{path}:{number}: is not a result of the first release; "
                "remove a damaged line, and use a later store as it is"
            ) from None
    return list(sections.values())


def _record_of_line(entry: Record) -> Record:
    drawn = [
        {"kind": kind, "fired": key == "fired"}
        for key in ("fired", "unfired")
        for kind in entry[key]
    ]
    violations = [
        {"invariant": name, "times": 1, **found} for name, found in entry["violations"].items()
    ]
    return {
        "faults": drawn,
        "verdict": "holds" if entry["holds"] else "breaks",
        **entry,
        "violations": violations,
    }
