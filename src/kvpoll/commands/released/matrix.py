"""``kvpoll matrix``: explores every small scenario under every profile."""

from __future__ import annotations

import argparse
import json
import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from kvpoll.commands.options import (
    Parser,
    counted,
    folder_to_write,
)
from kvpoll.commands.released.rows import print_rows
from kvpoll.commands.screen import HOLDS, VIOLATED, Screen
from kvpoll.sim.inputs.scenario import find, names_available
from kvpoll.spec.file_access import create_text
from kvpoll.spec.protocol import REFERENCE, load


def add(parser: Parser) -> None:
    """Declare the options of ``kvpoll matrix``."""
    parser.exit_status = (
        "Exit status: 1 if an invariant breaks under `reference`. "
        "All of it takes 15 minutes or more."
    )
    parser.add_argument(
        "--profile", metavar="NAME", action="append", dest="profiles", help="only this (repeatable)"
    )
    parser.add_argument(
        "--model", metavar="NAME", action="append", dest="models", help="only this (repeatable)"
    )
    parser.add_argument(
        "--workers", metavar="N", type=counted, help="processes (default: one per core)"
    )
    parser.add_argument(
        "--max-states",
        metavar="N",
        type=counted,
        help="state limit of profiles other than reference",
    )
    parser.add_argument("--out", metavar="DIR", help="write matrix.md and matrix.json here")


def act(arguments: argparse.Namespace, screen: Screen) -> int:
    """Explore each cell, and print or write the table."""
    from kvpoll.reports.pages import matrix

    names = arguments.models or names_available("small")
    jobs = arguments.workers or os.cpu_count() or 1
    profiles = [load().profile(name).name for name in arguments.profiles or load().profiles]
    for name in names:
        find(name)  # An unknown name raises BadInput before the work.
    folder = None if arguments.out is None else folder_to_write(Path(arguments.out))
    tasks = [matrix.Task("explored", name, profile) for name in names for profile in profiles]
    with screen.progress("exploring", " cells") as advance:
        found = matrix.perform_all(tasks, jobs, arguments.max_states or matrix.STATES, advance)
    rows = [_row(cell) for cell in found]
    if folder is not None:
        with create_text(folder / "matrix.json") as file:
            file.write(json.dumps({"found": found}) + "\n")
        with create_text(folder / "matrix.md") as file:
            file.write(_markdown(rows))
    print_rows(arguments, screen, "cells", rows)
    return VIOLATED if any(row["broken"] for row in rows if row["profile"] == REFERENCE) else HOLDS


def _row(cell: Mapping[str, Any]) -> dict[str, Any]:
    """Return a cell with the keys of the first release."""
    return {
        "model": cell["scenario"],
        "profile": cell["profile"],
        "states": cell["states"],
        "complete": cell["whole"],
        "broken": [f"{name}@{depth}" for name, depth in cell["broken"].items()],
    }


def _markdown(rows: list[dict[str, Any]]) -> str:
    lines = [
        "| scenario | profile | states (+: stopped at the limit) | violated@steps |",
        "|---|---|--:|---|",
    ]
    for row in rows:
        states = f"{row['states']:,}" if row["complete"] else f"{row['states']:,}+"
        lines.append(
            f"| {row['model']} | {row['profile']} | {states} | {', '.join(row['broken'])} |"
        )
    return "\n".join(lines) + "\n"
