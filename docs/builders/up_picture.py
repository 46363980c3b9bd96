"""Draws the table of ``kvpoll up`` for docs/testing.md, a second after an engine was killed.

python -m builders.up_picture reports/results/figures
"""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Final

from kvpoll.commands import verbs

COMMAND: Final = "up --kill decode0 --at 5 --for 3 --minutes 0.15"


def draw(path: Path) -> None:
    """Run ``COMMAND``, and write its table as SVG."""
    verbs.perform([*COMMAND.split(), "--picture", str(path)])


if __name__ == "__main__":
    draw(Path(sys.argv[1]) / "up.svg")
