"""Warnings about a user's hooks that may have had no effect: steps that never ran, and comparisons
that never hold.
"""

from __future__ import annotations

import ast
import inspect
import textwrap
from collections.abc import Collection, Iterable, Iterator
from types import FunctionType
from typing import Any, get_args

from kvpoll.sim.hooks.loading import overridden, own_members
from kvpoll.sim.hooks.steps import Hooks, Side
from kvpoll.spec.protocol import Protocol, load
from kvpoll.spec.source import nearest
from kvpoll.spec.vocabulary import MESSAGES, POLL_NUMBERS, WriteOutcome


class HookWarning(UserWarning):
    """A hook may have had no effect, so "holds" says little about it."""


def doubts(protocol: Protocol, names: Iterable[str], uncalled: Collection[str]) -> list[str]:
    """The warnings about the named classes. uncalled: the steps that no run has called,
    "Class.step" each.
    """
    found = []
    for name in names:
        hooks: type[Hooks] = protocol.hooks[name]
        found += [
            f"your hook {name}.{step} was never called, so this run says nothing about it; "
            "use a scenario or a fault that reaches this step"
            for step in overridden(hooks)
            if f"{name}.{step}" in uncalled
        ]
        for method in filter(inspect.isfunction, own_members(hooks).values()):
            found += _false_comparisons(method, (*MESSAGES, *protocol.messages))
    return found


def _false_comparisons(method: FunctionType, messages: Collection[str]) -> Iterator[str]:
    try:
        lines, first = inspect.getsourcelines(method)
        tree = ast.parse(textwrap.dedent("".join(lines)))
    except (OSError, SyntaxError):  # typed at a prompt, or part of an expression
        return
    assigned = {
        ast.unparse(each.targets[0]): each.value
        for each in ast.walk(tree)
        if isinstance(each, ast.Assign)
    }
    for each in (node for node in ast.walk(tree) if isinstance(node, ast.Compare)):
        for subject, other in _operand_orders(each):
            known = _values_of(assigned.get(ast.unparse(subject), subject), messages)
            if not known:
                continue
            problem = _problem(known, each.ops[0], _constant(other, method.__globals__))
            if problem:
                yield (
                    f"{method.__code__.co_filename}:{first + each.lineno - 1}: "
                    f"`{ast.unparse(each)}`: {problem}"
                )


def _operand_orders(comparison: ast.Compare) -> list[tuple[ast.expr, ast.expr]]:
    """Return the operands in each order in which the first can be the value that is tested."""
    left = comparison.left
    right = comparison.comparators[0]
    if isinstance(comparison.ops[0], ast.In | ast.NotIn):
        return [(left, right)]
    return [(left, right), (right, left)]


def _values_of(subject: ast.expr, messages: Collection[str]) -> Collection[str]:
    """The names that an expression can have as its value, if it is one of those that hooks are
    given.
    """
    match subject:
        case ast.Call(func=ast.Attribute(attr="poll")):
            return POLL_NUMBERS
        case ast.Attribute(attr="name", value=ast.Name(id="message")):
            return messages
        case ast.Attribute(attr="queue", value=ast.Name(id=owner)) if owner != "self":
            return [
                state for side in get_args(Side) for state in load().roles[f"{side}_request"].states
            ]
        case ast.Name(id="side" | "outcome" as name):
            return get_args(Side if name == "side" else WriteOutcome)
    return ()


def _constant(node: ast.expr, names: dict[str, Any]) -> Any:
    """The value of a literal, of a global or its attribute, or of a collection of those. None for
    anything else.
    """
    match node:
        case ast.Constant(value=value):
            return value
        case ast.Name(id=name):
            return names.get(name)
        case ast.Attribute(value=owner, attr=name):
            return getattr(_constant(owner, names), name, None)
        case ast.Tuple(elts=parts) | ast.List(elts=parts) | ast.Set(elts=parts):
            values = [
                value for each in parts if isinstance(value := _constant(each, names), str | int)
            ]
            return set(values) if isinstance(node, ast.Set) else values
    return None


def _problem(known: Collection[str], operator: ast.cmpop, other: Any) -> str | None:
    is_hashed = isinstance(other, set | frozenset | dict)
    for value in other if is_hashed or isinstance(other, list | tuple) else [other]:
        if isinstance(value, int) and known is POLL_NUMBERS:
            if is_hashed or isinstance(operator, ast.Is | ast.IsNot):
                return "`is` and sets never match a number; import KVPoll from kvpoll.sim.hooks"
        elif isinstance(value, str | int) and value not in known:
            return f"it is never {value!r}{nearest(str(value), known)}"
    return None
