"""``kvpoll report``: draws every known race before and after its fix."""

from __future__ import annotations

import argparse
from pathlib import Path

from kvpoll.commands.options import (
    folder_to_write,
)
from kvpoll.commands.screen import HOLDS, Screen


def add(parser: argparse.ArgumentParser) -> None:
    """Declare the options of ``kvpoll report``."""
    parser.add_argument(
        "--out", metavar="DIR", default="reports/figures", help="folder (default: reports/figures)"
    )


def act(arguments: argparse.Namespace, screen: Screen) -> int:
    """Draw the figures, and print their paths."""
    from kvpoll.reports.drawing.races import draw_all

    with screen.status("drawing") as show_status:
        paths = [str(path) for path in draw_all(folder_to_write(Path(arguments.out)), show_status)]
    if arguments.json:
        screen.json({"figures": paths})
    else:
        screen.say("\n".join(paths))
    return HOLDS
