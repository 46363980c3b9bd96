"""The picture of ``kvpoll up`` in docs/testing.md: its table in a terminal, a second after an
engine was killed.

python -m builders.up_picture reports/results/figures
"""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Final

from kvpoll.commands import verbs

LINE: Final = "up --kill decode0 --at 5 --for 3 --minutes 0.15"
MOMENT_S: Final = 6.0


def draw(path: Path) -> None:
    """Run ``LINE``, and write its table as SVG one second after the kill."""
    verbs.perform([*LINE.split(), "--picture", str(path)])


if __name__ == "__main__":
    draw(Path(sys.argv[1]) / "up.svg")
