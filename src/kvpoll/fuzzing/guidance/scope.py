"""Finds the source files whose branches guide a search: the connector's, and those of the scheduler
around it.
"""

from __future__ import annotations

import ast
import contextlib
import re
import sys
from collections.abc import Iterable, Iterator
from importlib.util import find_spec
from pathlib import Path
from types import FunctionType
from typing import Final, NamedTuple

from kvpoll.fuzzing.checks.sources import is_tested

_PARTS: Final = re.compile(
    r"(vllm\..*\.kv_connector\.v1|sglang\.srt\.disaggregation|kvpoll\.engines)\.(?!base\b)\w+"
)
"""In these packages, a connector is one module or subpackage. Anywhere else it is the whole
top-level package.
"""

_ALSO: Final = {
    "v1.offloading_connector": (
        "vllm.distributed.kv_transfer.kv_connector.v1.offloading",
        "vllm.v1.kv_offload",
    ),
    "v1.simple_cpu_offload_connector": ("vllm.v1.simple_kv_offload",),
    "engines.vllm": ("kvpoll.statemachine",),
    "engines.sglang": ("kvpoll.statemachine",),
}


class Scope(NamedTuple):
    """The beginnings of the paths of the traced files."""

    connector: tuple[str, ...] = ()
    scheduler: tuple[str, ...] = ()


def scope_of(
    classes: Iterable[type], modules: Iterable[str] = (), scheduler: Iterable[str] = ()
) -> Scope:
    """The scope for a connector's classes. modules: its further modules or packages. scheduler: the
    engine's.
    """
    names, files = set(modules), set[Path]()
    for kind in {base for each in classes for base in each.__mro__}:
        package, module = kind.__module__.partition(".")[0], sys.modules.get(kind.__module__)
        methods = (getattr(each, "__func__", each) for each in vars(kind).values())
        own = [each.__code__.co_filename for each in methods if isinstance(each, FunctionType)]
        file = getattr(module, "__file__", None) or next(filter(is_tested, own), "<none>")
        if part := _PARTS.match(kind.__module__):
            names.update([part[0]], *(more for end, more in _ALSO.items() if part[0].endswith(end)))
        elif package in ("vllm", "sglang", "kvpoll") or not is_tested(file):
            continue
        elif hasattr(sys.modules.get(package), "__path__"):
            names.add(package)
        else:
            _add_with_neighbours(Path(file), files)
    return Scope(tuple(sorted({*map(str, files), *_paths(names)})), tuple(_paths(scheduler)))


def _paths(names: Iterable[str]) -> Iterator[str]:
    for name in names:
        with contextlib.suppress(ImportError, ValueError):  # not every release of an engine has it
            if spec := find_spec(name):
                yield from [f"{each}/" for each in spec.submodule_search_locations or ()] or [
                    str(spec.origin)
                ]


def _add_with_neighbours(file: Path, found: set[Path]) -> None:
    """Add a file that is in no package, and the files of its folder that it imports."""
    if file in found or file.suffix != ".py" or not file.is_file():
        return
    found.add(file)
    for node in (
        () if file.parent.name.endswith("-packages") else ast.walk(ast.parse(file.read_bytes()))
    ):
        if isinstance(node, ast.Import | ast.ImportFrom):
            for name in (
                [each.name for each in node.names]
                if isinstance(node, ast.Import)
                else [str(node.module)]
            ):
                _add_with_neighbours(file.with_name(f"{name}.py"), found)
