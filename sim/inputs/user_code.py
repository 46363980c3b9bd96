"""Finds the Python files that a user's invariants and hooks consist of, without running any."""

from __future__ import annotations

import ast
import sys
import sysconfig
from collections.abc import Iterable, Iterator
from importlib.machinery import PathFinder
from importlib.util import find_spec
from pathlib import Path
from typing import Final

INSTALLED: Final = frozenset({"site-packages", "dist-packages"})


def is_installed(path: Path) -> bool:
    """Return whether a file belongs to Python or to an installed package."""
    is_standard = path.is_relative_to(Path(sysconfig.get_path("stdlib")).resolve())
    return is_standard or not INSTALLED.isdisjoint(path.parts)


def imported_files(files: Iterable[str]) -> set[Path]:
    """Return these files and those that they import, directly or not, also within functions.

    A package counts with all its files. The imports of an installed one are not followed, and
    kvpoll and the standard library are left out.
    """
    pending = [path for file in files if (path := Path(file).resolve()).is_file()]
    found = set(pending)
    folders = [str(path.parent) for path in pending]
    names: set[str] = set()
    while pending:
        for name in set(_imported_names(pending.pop())) - names:
            names.add(name)
            further = set(_files_of(name, folders)) - found
            found |= further
            pending += [path for path in further if not is_installed(path)]
    return found


def loaded_files() -> set[Path]:
    """Return the files of the user's modules that are loaded, by whatever means."""
    return {
        path
        for name, module in list(sys.modules.items())
        if name.partition(".")[0] not in ("kvpoll", "__main__", "__mp_main__")
        and isinstance(file := getattr(module, "__dict__", {}).get("__file__"), str)
        and not is_installed(path := Path(file).resolve())
        and path.is_file()
    }


def syntax_of(path: Path) -> Iterator[ast.AST]:
    """Yield every node of a Python file, or none if it cannot be parsed, and so cannot run."""
    try:
        yield from ast.walk(ast.parse(path.read_bytes()))
    except (SyntaxError, ValueError):
        return


def _imported_names(path: Path) -> Iterator[str]:
    """Yield the top-level modules that a file imports. A relative import names its own package."""
    for node in syntax_of(path):
        if isinstance(node, ast.Import):
            yield from (alias.name.partition(".")[0] for alias in node.names)
        elif isinstance(node, ast.ImportFrom) and node.level:
            packages = [folder for folder in path.parents if (folder / "__init__.py").is_file()]
            yield (packages[-1] if packages else path.parent).name
        elif isinstance(node, ast.ImportFrom) and node.module:
            yield node.module.partition(".")[0]


def _files_of(name: str, folders: list[str]) -> Iterator[Path]:
    """Yield the files of a top-level module. One beside the user's files hides any other."""
    spec = PathFinder.find_spec(name, folders)
    if name in ("kvpoll", "__main__") or (spec is None and name in sys.stdlib_module_names):
        return
    if spec is None or spec.origin is None:  # A mere folder hides no installed package.
        spec = find_spec(name) or spec
    if spec is None:
        return
    if spec.has_location and spec.origin:
        yield Path(spec.origin).resolve()
    for folder in spec.submodule_search_locations or ():
        yield from (path.resolve() for path in Path(folder).rglob("*.py"))
