"""``kvpoll bench``: kvpoll beside its peers. What it measures is in tests/bench of a checkout, not in the package."""

from __future__ import annotations

import argparse
import sys
from importlib import import_module
from pathlib import Path
from typing import Any, Final

from kvpoll.commands.screen import Screen
from kvpoll.spec.source import BadInput

HOME: Final = Path(__file__).resolve().parents[3] / "tests" / "bench"


def benchmarks() -> Any:
    """The module with the parts. Raises BadInput where there is no checkout."""
    if not (HOME / "bench.py").is_file():
        raise BadInput("the benchmarks are not installed with kvpoll; run `make bench` in a checkout")
    if str(HOME) not in sys.path:
        sys.path.append(str(HOME))
    return import_module("bench")


def add(parser: argparse.ArgumentParser) -> None:
    """Its options."""
    benchmarks().add(parser)


def act(arguments: argparse.Namespace, screen: Screen) -> int:
    """Measure and print."""
    return int(benchmarks().act(arguments, screen))
