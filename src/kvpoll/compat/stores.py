"""The first release's seed stores: ``campaign.sqlite``, and ``results.jsonl`` of ``run --out``.

Both are read and extended in their own format. Results of another simulator stay where they are,
and are reported apart as sections, like those of today's store.
"""

from __future__ import annotations

import contextlib
import dataclasses
import hashlib
import json
import sqlite3
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any, Final

from kvpoll.sim.campaigns.plan import SWARM, Prepared
from kvpoll.sim.campaigns.seed_file import append_to
from kvpoll.sim.campaigns.seed_store import CRASHED, Record, Section
from kvpoll.spec.source import BadInput

Opened = tuple[dict[int, Record], list[Section], Callable[[Mapping[str, Any]], Any]]
"""This run's results, the other sections, and a function that appends a result.

``seed_file.open_store`` returns the same.
"""

APPLICATION_ID: Final = 0x6B76706C
RESULTS: Final = "results.jsonl"
JSON_COLUMNS: Final = ("counts", "faults", "fired", "causes", "rules", "plan")

TABLES: Final = f"""
CREATE TABLE IF NOT EXISTS campaigns (
    id INTEGER PRIMARY KEY, key TEXT NOT NULL UNIQUE, scenario TEXT NOT NULL,
    scenario_digest TEXT NOT NULL, spec_digest TEXT NOT NULL, code_digest TEXT NOT NULL,
    profile TEXT NOT NULL, rules TEXT NOT NULL, swarm INTEGER NOT NULL, minutes REAL NOT NULL,
    workload TEXT NOT NULL, plan TEXT NOT NULL
);
CREATE TABLE IF NOT EXISTS runs (
    campaign INTEGER NOT NULL REFERENCES campaigns (id), seed INTEGER NOT NULL, digest TEXT,
    verdict TEXT NOT NULL, invariant TEXT, node TEXT, t REAL, text TEXT, counts TEXT NOT NULL,
    draw TEXT NOT NULL, faults TEXT NOT NULL, fired TEXT NOT NULL, causes TEXT NOT NULL,
    requests INTEGER NOT NULL, succeeded INTEGER NOT NULL, events INTEGER NOT NULL,
    simulated_s REAL NOT NULL, seconds REAL NOT NULL, repeat TEXT NOT NULL,
    PRIMARY KEY (campaign, seed)
) WITHOUT ROWID;
PRAGMA application_id = {APPLICATION_ID};
PRAGMA user_version = 1;
"""


def open_released_store(name: str | None, prepared: Prepared) -> Opened | None:
    """Open a SQLite file or an ``--out`` folder as a store. Return None for anything else."""
    if name is None:
        return None
    path = Path(name)
    if path.is_dir() and (path / RESULTS).is_file():
        return _open_folder(path / RESULTS, _key(prepared))
    if _is_sqlite(path):
        return Database(path).open_for(prepared)
    return None


def _is_sqlite(path: Path) -> bool:
    with contextlib.suppress(OSError):
        if path.is_file():
            with path.open("rb") as file:
                return file.read(16) == b"SQLite format 3\0"
    return False


def _key(prepared: Prepared) -> str:
    return hashlib.sha256(json.dumps(prepared.identity, sort_keys=True).encode()).hexdigest()[:16]


class Database:
    """A ``campaign.sqlite``, which is created if there is none. Raises BadInput."""

    def __init__(self, path: Path) -> None:
        self._path = path
        with self._errors_as_bad_input():
            path.parent.mkdir(parents=True, exist_ok=True)
            self._connection = sqlite3.connect(path, timeout=30, isolation_level=None)
            self._connection.row_factory = sqlite3.Row
            if not self._select("SELECT name FROM sqlite_master"):
                self._connection.executescript(f"BEGIN IMMEDIATE; {TABLES} COMMIT;")
            marks = self._select("SELECT * FROM pragma_application_id, pragma_user_version")
            if marks != [{"application_id": APPLICATION_ID, "user_version": 1}]:
                raise sqlite3.DatabaseError("it belongs to another program")

    def campaigns(self) -> list[tuple[Record, list[Record]]]:
        """Each campaign's row, oldest first, with the rows of its seeds."""
        with self._errors_as_bad_input():
            runs = "SELECT * FROM runs WHERE campaign = ? ORDER BY seed"
            campaigns = self._select("SELECT * FROM campaigns ORDER BY id")
            return [(row, self._select(runs, row["id"])) for row in campaigns]

    def open_for(self, prepared: Prepared) -> Opened:
        """Open the campaign of this plan and simulator, and create it if there is none."""
        identity = prepared.identity
        key = _key(prepared)
        name, _, digest = identity["scenario"].rpartition(" ")
        self._insert(
            "campaigns",
            {
                "key": key,
                "scenario": name,
                "scenario_digest": digest,
                "spec_digest": identity["spec"],
                "code_digest": identity["simulator"],
                "profile": identity["profile"],
                "minutes": identity["hostile_s"] / 60,
                "rules": dict(prepared.profile.values),
                "swarm": identity["faults"] == SWARM,
                "workload": identity["workload"] or "",
                "plan": dataclasses.asdict(prepared.plan),
            },
        )
        sections = {}
        ids = {}
        for row, runs in self.campaigns():
            results = {run["seed"]: record_of_row(run) for run in runs}
            sections[row["key"]] = Section(_identity(row), results)
            ids[row["key"]] = row["id"]
        own = sections.pop(key)

        def add(record: Mapping[str, Any]) -> None:
            if record["verdict"] != CRASHED:
                self._insert("runs", {"campaign": ids[key], **row_of_record(record)})

        return own.results, list(sections.values()), add

    def _select(self, query: str, *values: Any) -> list[Record]:
        rows = map(dict, self._connection.execute(query, values))
        return [
            {key: json.loads(value) if key in JSON_COLUMNS else value for key, value in row.items()}
            for row in rows
        ]

    def _insert(self, table: str, row: Record) -> None:
        values = [json.dumps(value) if key in JSON_COLUMNS else value for key, value in row.items()]
        with self._errors_as_bad_input():
            marks = ", ".join("?" * len(row))
            self._connection.execute(
                f"INSERT OR IGNORE INTO {table} ({', '.join(row)}) VALUES ({marks})", values
            )

    @contextlib.contextmanager
    def _errors_as_bad_input(self) -> Iterator[None]:
        try:
            yield
        except (OSError, sqlite3.Error, json.JSONDecodeError) as error:
            raise BadInput(
                f"{self._path}: cannot be used as a campaign store: {error}; choose another --store"
            ) from None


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
    }


def record_of_row(row: Record) -> Record:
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


def row_of_record(record: Mapping[str, Any]) -> Record:
    """Today's record as a row of ``runs``."""
    violations = record.get("violations", [])
    faults = record.get("faults", [])
    first = violations[0] if violations else record
    marks = record.get("marks", {})
    fired = {
        fault["kind"]: marks.get(f"fault:{fault['kind']}", 1) for fault in faults if fault["fired"]
    }
    return {
        "seed": record["seed"],
        "digest": record.get("digest"),
        "verdict": record["verdict"],
        **{key: first.get(key) for key in ("invariant", "node", "t", "text")},
        "counts": {violation["invariant"]: violation["times"] for violation in violations},
        "draw": record.get("draw") or ", ".join(dict.fromkeys(fault["kind"] for fault in faults)),
        "faults": faults,
        "fired": record.get("fired", fired),
        "causes": record.get("failed_by_first_cause", {}),
        **{key: record.get(key, 0) for key in ("requests", "succeeded", "events", "simulated_s")},
        "seconds": record.get("wall_s", 0.0),
        "repeat": record["repeat"],
    }


def _open_folder(path: Path, key: str) -> Opened:
    """The ``results.jsonl`` of a folder.

    Each line names its run by one digest, which is all that labels a section.
    """
    text, write = append_to(str(path))
    sections: dict[str, Section] = {}
    complete_lines = text[: text.rfind(b"\n") + 1].splitlines()
    for number, line in enumerate(complete_lines, 1):
        try:
            entry = json.loads(line)
            section = sections.setdefault(entry["run"], Section({"run": entry["run"]}))
            section.results[entry["seed"]] = _record_of_line(entry)
        except (ValueError, KeyError, TypeError, AttributeError):
            raise BadInput(
                f"{path}:{number}: not a result of `kvpoll run --seeds`; choose another --out"
            ) from None

    def add(record: Mapping[str, Any]) -> None:
        if record["verdict"] != CRASHED:
            write(_line_of_record(record, key))

    return sections.pop(key, Section({})).results, list(sections.values()), add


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


def _line_of_record(record: Mapping[str, Any], key: str) -> Record:
    fired = [fault["kind"] for fault in record["faults"] if fault["fired"]]
    unfired = [fault["kind"] for fault in record["faults"] if not fault["fired"]]
    draw = hashlib.sha256(json.dumps(record["faults"]).encode()).hexdigest()[:8]
    violations = {violation["invariant"]: violation for violation in record["violations"]}
    released = {
        "holds": not violations,
        "violations": violations,
        "fired": fired,
        "unfired": unfired,
        "draw": draw,
    }
    return {**record, **released, "run": key}
