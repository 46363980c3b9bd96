"""Infers what an engine's function without an annotation returns, from its ``return`` statements.

It follows local variables and calls of the engine's own functions. That ignores the conditions on
the way, so each statement gets all the types that it may have, and fits if one of them does.
"""

from __future__ import annotations

import ast
from collections.abc import Iterator
from typing import Final

from kvpoll.engines.definitions import Function, definition, lineage, split, states_result

UNKNOWN: Final = "Any"

_DISPLAYS: Final[dict[type[ast.expr], str]] = {
    ast.List: "list",
    ast.ListComp: "list",
    ast.Dict: "dict",
    ast.DictComp: "dict",
    ast.Set: "set",
    ast.SetComp: "set",
    ast.JoinedStr: "str",
}
_BUILT_IN: Final = ("bool", "dict", "float", "int", "list", "set", "str", "tuple")
_SCOPES: Final = (ast.FunctionDef, ast.AsyncFunctionDef, ast.Lambda, ast.ClassDef)

_STEPS_MAX: Final = 4
"""So many variables and calls are followed. Either may refer to itself."""


def returned(name: str, function: Function, steps: int = _STEPS_MAX) -> list[list[str]]:
    """Return for each ``return`` of the function with this full name the types that it may have.

    They are written as annotations. One that cannot be told is ``UNKNOWN``.
    """
    values = [node.value for node in _own_nodes(function) if isinstance(node, ast.Return)]
    if not values:
        return [] if _is_abstract(function) else [["None"]]
    scope = _Scope(name, function)
    return [scope.types(value, steps) if value else ["None"] for value in values]


def _is_abstract(function: Function) -> bool:
    match function.body[-1]:
        case ast.Raise() | ast.Pass() | ast.Expr(ast.Constant()):
            return True
    return False


def _own_nodes(parent: ast.AST) -> Iterator[ast.AST]:
    for node in ast.iter_child_nodes(parent):
        yield node
        if not isinstance(node, _SCOPES):
            yield from _own_nodes(node)


class _Scope:
    """Looks up the names in one function."""

    def __init__(self, name: str, function: Function) -> None:
        self._owner = name.rpartition(".")[0]
        self._module, _ = split(name)
        self._function = function

    def types(self, value: ast.expr, steps: int) -> list[str]:
        """Return the types that an expression may have."""
        match value:
            case ast.Constant(constant):
                return ["None" if constant is None else type(constant).__name__]
            case ast.Tuple(items) if items and not any(isinstance(x, ast.Starred) for x in items):
                inside = (" | ".join(self._item_types(item, steps)) for item in items)
                return [f"tuple[{', '.join(inside)}]"]
            case ast.IfExp(_, first, second):
                return self.types(first, steps) + self.types(second, steps)
            case ast.Name(variable) if steps:
                return self._assigned(variable, steps - 1)
            case ast.Attribute(ast.Name(owner), member) if member.isupper():
                names = lineage(self._module, owner)
                if "Enum" in names:
                    return names
            case ast.Call(ast.Name(called)):
                if called in _BUILT_IN:
                    return [called]
                names = lineage(self._module, called)
                return names or _results_of(f"{self._module}.{called}", steps)
            case ast.Call(ast.Attribute(ast.Name("self" | "cls"), method)):
                return _results_of(f"{self._owner}.{method}", steps)
        return [_DISPLAYS.get(type(value), UNKNOWN)]

    def _item_types(self, item: ast.expr, steps: int) -> list[str]:
        """In an annotation every alternative must fit, so an item gets only a certain type."""
        types = self.types(item, steps)
        return types[:1] if len(set(types)) == 1 and "|" not in types[0] else [UNKNOWN]

    def _assigned(self, variable: str, steps: int) -> list[str]:
        """Return the types of a local variable, unless anything but an assignment binds it."""
        values = []
        bindings = 0
        for node in _own_nodes(self._function):
            match node:
                case ast.Name(name, ast.Store()) | ast.arg(name) if name == variable:
                    bindings += 1
                case ast.Assign([ast.Name(name)], value) | ast.AnnAssign(
                    ast.Name(name), _, ast.expr() as value
                ) if name == variable:
                    values.append(value)
        if not values or bindings > len(values):
            return [UNKNOWN]
        return [each for value in values for each in self.types(value, steps)]


def _results_of(name: str, steps: int) -> list[str]:
    function = definition(name) if steps else None
    if function is None:
        return [UNKNOWN]
    if function.returns and states_result(function):
        return [ast.unparse(function.returns)]
    return [each for types in returned(name, function, steps - 1) for each in types] or [UNKNOWN]
