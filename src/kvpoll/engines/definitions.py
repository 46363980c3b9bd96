"""Finds a function or class in the engine's source, and imports nothing but its top package."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from importlib.util import resolve_name
from typing import Final

from kvpoll.engines import uses

Function = ast.FunctionDef | ast.AsyncFunctionDef

_IMPORT: Final = re.compile(r"\nfrom (\S+) import (\([^)]*\)|.*)")
_HEADER_END: Final = re.compile(r":(?: \.\.\.| pass)?(?: +#.*)?\n")

_STEPS_MAX: Final = 12
"""So many imports and base classes are followed. Modules may import each other."""


def definition(name: str, steps: int = _STEPS_MAX) -> Function | None:
    """Return the function with this full name, wherever it is inherited or imported from, or None.

    It has its body only if it does not state its result.
    """
    module, path = split(name)
    source = f"\n{uses.module_source(module)}\n"
    if not steps or not path:
        return None
    first, *rest = path
    if not rest and (function := _function(source, first, indent="")):
        return function
    if rest and (found := uses.class_source(source, first)):
        bases, body = found
        if function := _function(body, rest[0], indent="    "):
            return function
        elsewhere = [f"{module}.{base}.{rest[0]}" for base in re.findall(r"\w+", bases)]
    else:
        elsewhere = [".".join([origin, *path]) for origin in _origins(module, source, first)]
    return next(filter(None, (definition(each, steps - 1) for each in elsewhere)), None)


def lineage(module: str, name: str, steps: int = _STEPS_MAX) -> list[str]:
    """Return the names of a class that a module has and of its bases; none if it is no class."""
    source = f"\n{uses.module_source(module)}\n"
    if not steps:
        return []
    if found := uses.class_source(source, name):
        bases = re.findall(r"[(,]\s*(?:\w+\.)*(\w+)(?=\s*[,)[])", found[0])
        inherited = (each for base in bases for each in lineage(module, base, steps - 1))
        return [name, *bases, *inherited]
    elsewhere = (lineage(origin, name, steps - 1) for origin in _origins(module, source, name))
    return next(filter(None, elsewhere), [])


def states_result(function: Function) -> bool:
    """Return whether a function's annotation says anything about its result."""
    return function.returns is not None and not re.fullmatch(
        r"(typing\.)?Any|object", ast.unparse(function.returns)
    )


def split(name: str) -> tuple[str, list[str]]:
    """Return the module in a full name, and the names that follow it."""
    module, *path = name.split(".")
    # A folder need not have an ``__init__.py``, so this starts from the end.
    for length in range(len(path), 0, -1):
        longer = ".".join([module, *path[:length]])
        if uses.module_file(longer):
            return longer, path[length:]
    return module, path


def _origins(module: str, source: str, name: str) -> Iterator[str]:
    """Yield the engine's modules from which this one may import a name."""
    file = uses.module_file(module)
    package = module if file and file.stem == "__init__" else module.rpartition(".")[0]
    for origin, names in _IMPORT.findall(source):
        if names.startswith("*") or name in re.findall(r"\w+", names):
            absolute = resolve_name(origin, package)
            if absolute.partition(".")[0] == module.partition(".")[0]:
                yield absolute


def _function(source: str, name: str, indent: str) -> Function | None:
    """Parse no more of a definition than is needed. The last counts, since overloads precede it."""
    starts = [each.start() for each in re.finditer(rf"\n{indent}(?:async )?def {name}\b", source)]
    if not starts:
        return None
    start = starts[-1]
    while source.startswith(f"\n{indent}@", previous := source.rfind("\n", 0, start)):
        start = previous
    # A line within the header may end with a colon too, as in a comment.
    ends = _HEADER_END.finditer(source, starts[-1])
    header = _first_valid((source[start : end.start()] + ": ..." for end in ends), indent)
    if header is None or states_result(header):
        return header
    # A line of a long string may look like the next definition.
    ends = re.compile(rf"\n(?:{indent})?[^\s#)]|\Z").finditer(source, starts[-1] + 1)
    return _first_valid((source[start : end.start()] for end in ends), indent) or header


def _first_valid(texts: Iterator[str], indent: str) -> Function | None:
    for text in texts:
        try:
            return parsed(text.replace(f"\n{indent}", "\n"))
        except SyntaxError:
            continue
    return None


def parsed(source: str) -> Function:
    """Parse the text of one function. Raises SyntaxError."""
    [function] = ast.parse(source).body
    assert isinstance(function, Function)
    return function
