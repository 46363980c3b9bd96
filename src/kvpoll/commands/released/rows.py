"""Prints the result of one of the first release's subcommands, as a table or as JSON."""

from __future__ import annotations

import argparse
from typing import Any

from kvpoll.commands.screen import Screen


def print_rows(
    arguments: argparse.Namespace, screen: Screen, key: str, rows: list[dict[str, Any]]
) -> None:
    """Print rows whose keys are the columns. With --json, they are the value of ``key``."""
    if arguments.json:
        screen.json({key: rows})
    elif rows:
        screen.table(list(rows[0]), [list(map(_cell, row.values())) for row in rows])


def _cell(value: object) -> str:
    if isinstance(value, list):
        return " ".join(value) or "-"
    return str(value)
