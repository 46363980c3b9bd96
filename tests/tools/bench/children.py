"""Starts a module of the benchmarks in another process, which may use an engine's Python."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).resolve().parents[3]


def command(python: Path | str, module: str, *words: object) -> list[str]:
    """Return the command that runs a module, such as "fleet" or "servers.speed"."""
    return [str(python), "-P", "-m", f"tools.bench.{module}", *map(str, words)]


def environment(*folders: Path) -> dict[str, str]:
    """Return the variables under which a child imports this checkout, and then these folders."""
    paths = [ROOT / "src", ROOT / "tests", *folders, os.environ.get("PYTHONPATH")]
    return os.environ | {"PYTHONPATH": os.pathsep.join(str(path) for path in paths if path)}
