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
but the engine's callers follow the source. Where a result has no annotation, ``results`` infers it.
"""

from __future__ import annotations

import ast
from collections.abc import Iterator, Sequence
from typing import Final

from kvpoll.engines import results
from kvpoll.engines.definitions import Function, definition, parsed, states_result

_PROPERTIES: Final = ("property", "cached_property", "functools.cached_property")
_ALIASES: Final = {"List": "list", "Tuple": "tuple", "Dict": "dict", "Set": "set", "Type": "type"}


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
    differences = [_difference(name, parsed(f"def {header}: ..."), found) for header in declared]
    return f"{name} {differences[-1]}" if all(differences) else None


def _difference(name: str, declared: Function, found: Function) -> str | None:
    if not _takes(found.args, declared.args):
        return f"takes ({_listed(found.args)}), not ({_listed(declared.args)})"
    expected = ast.unparse(declared.returns) if declared.returns else ""
    if isinstance(found, ast.AsyncFunctionDef) != (expected == "Coroutine"):
        return "is no coroutine" if expected == "Coroutine" else "is a coroutine"
    if expected == "Coroutine" or not declared.returns:
        return None
    other = _other_result(name, declared.returns, found)
    return other and f"returns {other}, not {expected}"


def _other_result(name: str, declared: ast.expr, found: Function) -> str | None:
    """Return a result of this function that is none of the ``declared`` types."""
    if found.returns and states_result(found):
        return None if _admits(declared, found.returns) else ast.unparse(found.returns)
    for types in results.returned(name, found):
        possible = (each for text in types for each in _types(ast.Constant(text)))
        if not any(_has(declared, *each) for each in possible):
            return types[0]
    return None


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
    return all(_has(declared, name, items) for name, items in _types(found))


def _has(declared: ast.expr, name: str, items: list[ast.expr]) -> bool:
    admitted = dict(_types(declared))
    if name == "Any" or "object" in admitted:
        return True
    if name not in admitted:
        return False
    expected = admitted[name]
    if not (expected and items):
        return True
    return len(expected) == len(items) and all(map(_admits, expected, items))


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
