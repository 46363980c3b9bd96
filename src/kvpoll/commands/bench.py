"""``kvpoll bench``: compares kvpoll with other libraries.

The benchmarks are in tests/tools/bench, so it needs a checkout.
"""

from __future__ import annotations

import argparse
import sys
from importlib import import_module
from pathlib import Path
from typing import Any, Final

from kvpoll.commands.screen import Screen
from kvpoll.spec.source import BadInput

HOME: Final = Path(__file__).resolve().parents[3] / "tests"


def benchmarks() -> Any:
    """The module that lists the benchmarks. Raises BadInput outside a checkout."""
    if not (HOME / "tools/bench/bench.py").is_file():
        raise BadInput(
            "the benchmarks are not installed with kvpoll; run `make bench` in a checkout"
        )
    if str(HOME) not in sys.path:
        sys.path.insert(0, str(HOME))
    return import_module("tools.bench.bench")


def add(parser: argparse.ArgumentParser) -> None:
    """Declare the options of ``kvpoll bench``."""
    benchmarks().add(parser)


def act(arguments: argparse.Namespace, screen: Screen) -> int:
    """Measure and print."""
    return int(benchmarks().act(arguments, screen))
