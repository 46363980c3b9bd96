"""Finds the source files whose branches guide a search: the connector's and the scheduler's."""

from __future__ import annotations

import ast
import re
import sys
from collections.abc import Iterable, Iterator
from importlib.util import find_spec
from pathlib import Path
from types import FunctionType
from typing import Final, NamedTuple

from kvpoll.fuzzing.checks.sources import is_tested

_BUNDLED_CONNECTOR: Final = re.compile(
    r"(vllm\..*\.kv_connector\.v1|sglang\.srt\.disaggregation|kvpoll\.engines)\.(?!base\b)\w+"
)
"""Matches the module or subpackage that is one connector, in the packages that hold several.

Anywhere else, a connector is the whole top-level package.
"""

_FURTHER_PACKAGES: Final = {
    "v1.offloading_connector": (
        "vllm.distributed.kv_transfer.kv_connector.v1.offloading",
        "vllm.v1.kv_offload",
    ),
    "v1.simple_cpu_offload_connector": ("vllm.v1.simple_kv_offload",),
    "engines.vllm": ("kvpoll.statemachine",),
    "engines.sglang": ("kvpoll.statemachine",),
}
"""Where else a bundled connector has code, by the end of its module's name."""


class Scope(NamedTuple):
    """The prefixes of the paths of the traced files."""

    connector: tuple[str, ...] = ()
    scheduler: tuple[str, ...] = ()


def scope_of(
    classes: Iterable[type], modules: Iterable[str] = (), scheduler: Iterable[str] = ()
) -> Scope:
    """Return the scope for a connector's classes, including their base classes.

    * modules: the connector's further modules or packages.
    * scheduler: the modules or packages of the engine's scheduler.
    """
    module_names = set(modules)
    loose_files: set[Path] = set()
    with_bases = {base for connector_class in classes for base in connector_class.__mro__}
    for connector_class in with_bases:
        bundled = _BUNDLED_CONNECTOR.match(connector_class.__module__)
        if bundled:
            module_names.update(_modules_of_bundled(bundled[0]))
            continue
        package, _, _ = connector_class.__module__.partition(".")
        file = _file_of(connector_class)
        if package in ("vllm", "sglang", "kvpoll") or not is_tested(file):
            continue  # A base class of the engine, of kvpoll or of a general library.
        is_in_package = hasattr(sys.modules.get(package), "__path__")
        if is_in_package:
            module_names.add(package)
        else:
            _add_with_neighbours(Path(file), loose_files)

    connector_paths = {str(file) for file in loose_files} | set(_paths(module_names))
    return Scope(connector=tuple(sorted(connector_paths)), scheduler=tuple(_paths(scheduler)))


def _modules_of_bundled(connector: str) -> Iterator[str]:
    yield connector
    for ending, packages in _FURTHER_PACKAGES.items():
        if connector.endswith(ending):
            yield from packages


def _file_of(connector_class: type) -> str:
    """Return the file that defines a class, or "<none>"."""
    module = sys.modules.get(connector_class.__module__)
    file: str | None = getattr(module, "__file__", None)
    if file:
        return file
    # A module that was loaded by its path need not be in ``sys.modules``. Its methods know it.
    for attribute in vars(connector_class).values():
        function = getattr(attribute, "__func__", attribute)  # Unwraps a class or static method.
        if isinstance(function, FunctionType) and is_tested(function.__code__.co_filename):
            return function.__code__.co_filename
    return "<none>"


def _paths(module_names: Iterable[str]) -> Iterator[str]:
    """Yield the file of each module, and the folders of each package."""
    for name in module_names:
        try:
            spec = find_spec(name)
        except (ImportError, ValueError):
            spec = None
        if spec is None:
            continue  # Not every release of an engine has it.
        folders = [f"{folder}/" for folder in spec.submodule_search_locations or ()]
        if folders:
            yield from folders
        else:
            yield str(spec.origin)


def _add_with_neighbours(file: Path, found: set[Path]) -> None:
    """Add a file that is in no package, and the files of its folder that it imports."""
    if file in found or file.suffix != ".py" or not file.is_file():
        return
    found.add(file)
    if file.parent.name.endswith("-packages"):
        return  # The neighbours of an installed module are other projects.
    for name in _imported_modules(file):
        _add_with_neighbours(file.with_name(f"{name}.py"), found)


def _imported_modules(file: Path) -> Iterator[str]:
    for node in ast.walk(ast.parse(file.read_bytes())):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            yield str(node.module)
