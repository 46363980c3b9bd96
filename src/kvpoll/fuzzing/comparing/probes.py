"""Records which changed files are loaded, and which changed statements run.

A case runs in a fork, so it reports what it has reached, and what the start of its engines has.
"""

from __future__ import annotations

import builtins
import os
import sys
import tokenize
from importlib.machinery import SourceFileLoader
from pathlib import Path
from types import CodeType
from typing import Any, Final

from kvpoll.fuzzing.comparing.hunks import FileDiff, Hunk, Mark
from kvpoll.fuzzing.comparing.trees import Age, Pair, Trees

REPORT: Final = "__kvpoll_reached__"
"""A built-in name, so that the tested modules need no import."""

OPENING_EVENTS: Final = frozenset({"open", "import", "ctypes.dlopen"})
"""The audit events that name a data file or a native library."""

_reached: Final[set[tuple[Any, ...]]] = set()

hunks_by_file: Final[dict[str, list[Hunk]]] = {}
"""Those of the changed Python files that this process has loaded."""


def take() -> frozenset[Mark]:
    """Return what was reached since the last call."""
    marks = frozenset(Mark(*fields) for fields in _reached)
    _reached.clear()
    return marks


def install(trees: Trees, age: Age) -> None:
    """Put probes into one tree's changed files when they are imported."""
    names = {str(pair.of(age)): name for name, pair in trees.changed.items()}
    original_get_code = SourceFileLoader.get_code
    setattr(builtins, REPORT, _reached.add)

    def get_code(loader: SourceFileLoader, module: str) -> CodeType | None:
        if name := names.get(os.path.abspath(loader.path)):  # noqa: PTH100
            _reached.add(Mark(name, 0, "loaded", 0))
            if diff := _diff(name, trees.changed[name]):
                hunks_by_file[name] = diff.hunks
                return compile(diff.probed(age, REPORT), loader.path, "exec", dont_inherit=True)
        return original_get_code(loader, module)

    SourceFileLoader.get_code = get_code  # type: ignore[method-assign, assignment]
    others = {path: name for path, name in names.items() if not path.endswith(".py")}

    def audit(event: str, arguments: tuple[object, ...]) -> None:
        if event in OPENING_EVENTS:
            for path in arguments[:2]:
                if isinstance(path, str | Path) and (name := others.get(os.path.normpath(path))):
                    _reached.add(Mark(name, 0, "loaded", 0))

    if others:
        sys.addaudithook(audit)


def hunks_of(name: str, file: Pair) -> list[Hunk]:
    """Return the hunks of a changed file. One that is not Python is a single hunk."""
    diff = _diff(name, file)
    return diff.hunks if diff else [Hunk(name, is_deletion=not file.new.exists())]


def _diff(name: str, file: Pair) -> FileDiff | None:
    try:
        return FileDiff(name, *map(_source, file)) if name.endswith(".py") else None
    except (SyntaxError, ValueError):
        return None  # The tree that has the error reports it when it imports the file.


def _source(path: Path) -> str:
    if not path.is_file():
        return ""
    with tokenize.open(path) as file:
        return file.read()
