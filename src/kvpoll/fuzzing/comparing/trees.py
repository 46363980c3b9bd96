"""Pairs the packages in a folder with those that the environment imports."""

from __future__ import annotations

import filecmp
import os
import sys
from collections.abc import Iterator, Sequence
from importlib.machinery import ModuleSpec, PathFinder
from importlib.util import find_spec
from pathlib import Path
from typing import Final, Literal, NamedTuple

from kvpoll.spec.source import BadInput

Age = Literal["old", "new"]

SOURCE_FOLDERS: Final = (".", "python", "src")
"""Where a checkout has its packages."""

GENERATED: Final = ("__pycache__", "_version.py")
"""These differ between any two builds."""


class Pair(NamedTuple):
    """A file or a package in both trees. One of the two may not exist."""

    old: Path
    new: Path

    def of(self, age: Age) -> Path:
        """Return its path in one tree."""
        return self.old if age == "old" else self.new


class Trees(NamedTuple):
    """The two trees.

    * folder: that of the old one.
    * packages: the top-level packages and modules that are compared, by name.
    * changed: the files that differ, by their path from the top-level package.
    """

    folder: Path
    packages: dict[str, Pair]
    changed: dict[str, Pair]

    def module_of(self, file: Path) -> str:
        """Return the name under which a file is imported, or "" if it is not compared."""
        file = file.resolve()
        for package in self.packages.values():
            if file.is_relative_to(package.new):
                return ".".join(file.relative_to(package.new.parent).with_suffix("").parts)
        return ""

    def check_working_directory(self, loaded: Sequence[str]) -> None:
        """Raise BadInput if the user stands in a checkout that the environment does not import."""
        for name, path in _modules_in(Path.cwd()):
            if name in loaded and path not in self.packages[name]:
                raise BadInput(
                    f"{path} would not be tested, because this environment imports "
                    f"{self.packages[name].new}; put {path.parent} on PYTHONPATH"
                )


def trees_of(folder: Path, own_file: Path | None = None, has_own_module: bool = False) -> Trees:
    """Find what ``folder`` has another version of. Raises BadInput.

    * own_file: the target's file, if it is given as FILE.py:NAME.
    * has_own_module: the target is given as MODULE:NAME, which may be in the working directory.
    """
    if not folder.is_dir():
        raise BadInput(f"--against {folder}: no such folder; give a checkout of the old code")
    folder = folder.resolve()
    found = dict(_modules_in(folder))
    if "kvpoll" in found:
        raise BadInput(
            f"--against {folder}: the fuzzer is a part of kvpoll, and cannot compare two versions "
            "of it; give a folder without kvpoll, or use --sweep --known FILE"
        )
    first = [Path.cwd()] if own_file or has_own_module else []
    if own_file:
        first.insert(0, own_file.resolve().parent)
        if first[0].is_relative_to(Path.cwd()):
            found.update(_modules_at(folder / first[0].relative_to(Path.cwd())))
    packages = {}
    for name, old in found.items():
        if new := _imported_as(name, first):
            packages[name] = Pair(old=old, new=new)
    if not packages:
        raise BadInput(
            f"--against {folder}: it has no package that this environment imports; give the folder "
            "that contains vllm/, sglang/ or your connector, or the root of its checkout"
        )
    for old, new in {Pair(pair.old.parent, pair.new.parent) for pair in packages.values()}:
        # What the change has added. The neighbours of an installed package are other projects.
        for name, path in () if new.name.endswith("-packages") else _modules_at(new):
            is_added = name not in packages and _imported_as(name, first) == path
            if is_added and path.suffix == ".py":
                packages[name] = Pair(old=old / path.name, new=path)
    changed = dict(file for package in packages.values() for file in _changed_in(package))
    return Trees(folder=folder, packages=packages, changed=changed)


def _modules_in(checkout: Path) -> Iterator[tuple[str, Path]]:
    for source_folder in SOURCE_FOLDERS:
        yield from _modules_at(checkout / source_folder)


def _modules_at(folder: Path) -> Iterator[tuple[str, Path]]:
    for path in sorted(folder.glob("*")):
        is_module = path.suffix == ".py" or (path / "__init__.py").is_file()
        if is_module and path.stem.isidentifier() and path.stem not in sys.stdlib_module_names:
            yield path.stem, path.resolve()


def _imported_as(name: str, first: list[Path]) -> Path | None:
    """Return the folder or file of a top-level name, without importing it."""
    try:
        spec = PathFinder.find_spec(name, list(map(str, first)))
        if not (spec and spec.origin):
            spec = find_spec(name)
    except ValueError:  # It is loaded, and has no spec.
        return None
    if not (spec and spec.origin):
        # vLLM looks for a connector's module in the working directory last.
        spec = PathFinder.find_spec(name, [str(Path.cwd())])
    if not (spec and spec.origin and spec.origin.endswith(".py")):
        return None
    file = Path(spec.origin)
    return (file.parent if file.name == "__init__.py" else file).resolve()


def _changed_in(package: Pair) -> Iterator[tuple[str, Pair]]:
    if package.old == package.new:
        return
    for inner in sorted({*_files_in(package.old), *_files_in(package.new)}):
        file = Pair(old=package.old / inner, new=package.new / inner)
        if not (all(map(Path.is_file, file)) and _have_same_contents(file)):
            yield Path(package.new.name, inner).as_posix(), file


def _have_same_contents(file: Pair) -> bool:
    filecmp.clear_cache()  # It would miss an edit that keeps the size and the time.
    return file.old.samefile(file.new) or filecmp.cmp(*file, shallow=False)


def _files_in(package: Path) -> Iterator[Path]:
    if package.is_file():
        yield Path()
    for folder, subfolders, files in os.walk(package, followlinks=True):
        subfolders[:] = [name for name in subfolders if name not in GENERATED]
        inner = Path(folder).relative_to(package)
        yield from (inner / name for name in files if name not in GENERATED)


class Finder:
    """Imports the compared packages from one tree, whatever else is on the import path."""

    def __init__(self, trees: Trees, age: Age) -> None:
        self._folders = {name: pair.of(age).parent for name, pair in trees.packages.items()}

    def install(self) -> None:
        """Take precedence over all other finders."""
        sys.meta_path.insert(0, self)

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        if name not in self._folders:
            return None
        spec = PathFinder.find_spec(name, [str(self._folders[name])])
        if spec is None:
            # The other tree's module must not stand in for one that this tree lacks.
            raise ModuleNotFoundError(f"No module named {name!r}", name=name)
        return spec
