"""The picture of ``kvpoll up`` in docs/testing.md: its table in a terminal, a second after an engine was killed.

python -m kvpoll.commands.picture reports/figures
"""

from __future__ import annotations

import io
import re
import sys
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any, Final

from rich.console import Console

from kvpoll.commands import up, verbs
from kvpoll.commands.live import Watched
from kvpoll.commands.real import staged

LINE: Final = "up --kill decode0 --at 5 --for 3 --minutes 0.15"
MOMENT_S: Final = 6.0


def draw(path: Path) -> None:
    """Play it, and write the first table after the moment."""
    taken: list[Any] = []
    asked = verbs.read(LINE.split())
    staging = staged(up.wanted(asked), asked)

    class Camera(Watched):
        def picture(self) -> Any:
            if self.launcher.now >= MOMENT_S and not taken:
                taken.append(super().picture())

    screen: Any = SimpleNamespace(update=lambda *_, refresh: None)
    staging.stage = partial(Camera, lambda text: None, screen)
    staging()
    console = Console(record=True, width=100, file=io.StringIO(), force_terminal=True, legacy_windows=False)
    console.print(taken[0])
    drawn = console.export_svg(title="kvpoll up", unique_id="kvpoll-up")
    path.write_text(re.sub(r"@font-face \{.*?\}", "", drawn, flags=re.DOTALL), encoding="utf-8")  # nothing is fetched


if __name__ == "__main__":
    draw(Path(sys.argv[1]) / "up.svg")
