"""Compares a function of the engine with the signature that an adapter or the watcher relies on.

A signature is declared as the header of a Python function, with only what is relied on:

* ``f(self, req)``: it starts with these parameters, and any other has a default. kvpoll calls it.
* ``f(self, req, *rest)``: any parameters may follow. A hook passes them on.
* ``f(self, req, /)``: it has no other parameter. A hook takes only these.
* ``f(self, *, block)``: it has this parameter in any position, and kvpoll uses it by name.
* ``-> list | None``: each type in its annotation is one of these. Items are compared only where
  both give them, as in ``tuple[bool, object]``. Without an arrow, the result is not read.
* ``-> Coroutine``: it is an ``async def``, which no other signature admits.

The engine's source is read, and not its objects: another plugin's wrapper may hide a signature,
but the engine's callers follow the source. A result that has no annotation cannot be checked.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator, Sequence
from importlib.util import resolve_name
from typing import Final

from kvpoll.engines import uses

Function = ast.FunctionDef | ast.AsyncFunctionDef

_IMPORT: Final = re.compile(r"\nfrom (\S+) import (\([^)]*\)|.*)")
_HEADER_END: Final = re.compile(r":(?: \.\.\.| pass)?(?: +#.*)?\n")
_PROPERTIES: Final = ("property", "cached_property", "functools.cached_property")
_ALIASES: Final = {"List": "list", "Tuple": "tuple", "Dict": "dict", "Set": "set", "Type": "type"}

_STEPS_MAX: Final = 12
"""So many imports and base classes are followed. Modules may import each other."""


def mismatch(name: str, declared: Sequence[str]) -> str | None:
    """Return how a function differs from all ``declared`` signatures, or None if one fits.

    name: the full name, such as "toy.core.Request.step". If the source has no such function, as
        for a name that is missing or assigned, the result is None too.
    """
    found = definition(name) if declared else None
    if found is None:
        return None
    if any(ast.unparse(decorator) in _PROPERTIES for decorator in found.decorator_list):
        return f"{name} is a property"
    differences = [_difference(_parsed(f"def {header}: ..."), found) for header in declared]
    return f"{name} {differences[-1]}" if all(differences) else None


def _difference(declared: Function, found: Function) -> str | None:
    if not _takes(found.args, declared.args):
        return f"takes ({_listed(found.args)}), not ({_listed(declared.args)})"
    expected = ast.unparse(declared.returns) if declared.returns else ""
    if isinstance(found, ast.AsyncFunctionDef) != (expected == "Coroutine"):
        return "is no coroutine" if expected == "Coroutine" else "is a coroutine"
    if expected == "Coroutine" or not declared.returns or not found.returns:
        return None
    if _admits(declared.returns, found.returns):
        return None
    return f"returns {ast.unparse(found.returns)}, not {expected}"


def _takes(found: ast.arguments, declared: ast.arguments) -> bool:
    by_position = _names(found.posonlyargs + found.args)
    if declared.posonlyargs:
        return _listed(found) == _listed(declared)
    leading = _names(declared.args)
    by_name = _names(declared.kwonlyargs)
    if by_position[: len(leading)] != leading:
        return False
    if not set(by_name) <= set(_names(found.args + found.kwonlyargs)):
        return False
    required = by_position[: len(by_position) - len(found.defaults)]
    keywords = zip(found.kwonlyargs, found.kw_defaults, strict=True)
    required += [keyword.arg for keyword, default in keywords if default is None]
    return declared.vararg is not None or set(required) <= {*leading, *by_name}


def _names(parameters: list[ast.arg]) -> list[str]:
    return [parameter.arg for parameter in parameters]


def _listed(parameters: ast.arguments) -> str:
    names = _names(parameters.posonlyargs + parameters.args)
    if parameters.vararg:
        names.append("...")
    return ", ".join(names + _names(parameters.kwonlyargs))


def _admits(declared: ast.expr, found: ast.expr) -> bool:
    """Return whether each type of the annotation ``found`` is one of ``declared``."""
    admitted = dict(_types(declared))
    for name, items in _types(found):
        if name == "Any" or "object" in admitted:
            continue
        if name not in admitted:
            return False
        expected = admitted[name]
        is_compared = bool(expected and items)
        if is_compared and (len(expected) != len(items) or not all(map(_admits, expected, items))):
            return False
    return True


def _types(annotation: ast.expr) -> Iterator[tuple[str, list[ast.expr]]]:
    """Yield the alternatives of an annotation in one spelling, each with its items."""
    match annotation:
        case ast.Constant(str(quoted)):
            yield from _types(ast.parse(quoted, mode="eval").body)
        case ast.BinOp(left, _, right):
            yield from (*_types(left), *_types(right))
        case ast.Subscript(generic, inside):
            name = _last_name(generic)
            items = inside.elts if isinstance(inside, ast.Tuple) else [inside]
            if name == "Optional":
                items = [*items, ast.Constant(None)]
            if name in ("Optional", "Union"):
                yield from (each for item in items for each in _types(item))
            else:
                yield name, items
        case _:
            yield _last_name(annotation), []


def _last_name(node: ast.expr) -> str:
    name = ast.unparse(node).rpartition(".")[2]
    return _ALIASES.get(name, name)


def definition(name: str, steps: int = _STEPS_MAX) -> Function | None:
    """Return the header of the function with this full name, wherever it is inherited or imported
    from, or None. This imports nothing but the engine's top package.
    """
    module, path = _split(name)
    source = f"\n{uses.module_source(module)}\n"
    if not steps or not path:
        return None
    first, *rest = path
    if not rest and (header := _header(source, first, indent="")):
        return header
    if rest and (found := uses.class_source(source, first)):
        bases, body = found
        if header := _header(body, rest[0], indent="    "):
            return header
        elsewhere = [f"{module}.{base}.{rest[0]}" for base in re.findall(r"\w+", bases)]
    else:
        elsewhere = [".".join([origin, *path]) for origin in _origins(module, source, first)]
    return next(filter(None, (definition(each, steps - 1) for each in elsewhere)), None)


def _split(name: str) -> tuple[str, list[str]]:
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


def _header(source: str, name: str, indent: str) -> Function | None:
    """Parse only the header of a definition. The last one counts, since overloads precede it."""
    starts = [each.start() for each in re.finditer(rf"\n{indent}(?:async )?def {name}\b", source)]
    if not starts:
        return None
    start = starts[-1]
    while source.startswith(f"\n{indent}@", previous := source.rfind("\n", 0, start)):
        start = previous
    # A line within the header may end with a colon too, as in a comment.
    for end in _HEADER_END.finditer(source, starts[-1]):
        try:
            return _parsed(source[start : end.start()].replace(f"\n{indent}", "\n") + ": ...")
        except SyntaxError:
            continue
    return None


def _parsed(source: str) -> Function:
    [function] = ast.parse(source).body
    assert isinstance(function, Function)
    return function
