"""Names the branches of a source file by function and source text, so that a name survives edits
elsewhere.
"""

from __future__ import annotations

import ast
from collections import Counter
from collections.abc import Collection, Iterator
from typing import NamedTuple

CALLED = "called"
FUNCTIONS = (ast.FunctionDef, ast.AsyncFunctionDef)


class Branch(NamedTuple):
    """function: "prefill/sender.py Sender.post". source: ``CALLED``, or a statement's head and
    which way it went.
    """

    function: str
    source: str


class Ran(NamedTuple):
    """What coverage.py reports of one file: the statements that ran, and the jumps taken from those
    that have a choice.
    """

    lines: Collection[int]
    jumps: Collection[tuple[int, int]]


def branches(name: str, text: str, ran: Ran | None = None) -> set[Branch]:
    """The branches of a file that ran, or all of them: calls, both ways of ``if`` and of loops,
    cases and handlers.
    """
    found = set()
    for function, node in _functions(ast.parse(text), f"{name} "):
        statements = list(_own(node))
        if ran is None or any(
            each.lineno in ran.lines for each in statements if isinstance(each, ast.stmt)
        ):
            found.add(Branch(function, CALLED))
        seen = Counter[str]()
        for statement in statements:
            for source, has_run in _ways(statement, ran or Ran((), ())):
                seen[source] += 1
                if ran is None or has_run:
                    found.add(
                        Branch(
                            function, source if seen[source] == 1 else f"{source} #{seen[source]}"
                        )
                    )
    return found


def _functions(node: ast.AST, prefix: str) -> Iterator[tuple[str, ast.AST]]:
    for child in ast.iter_child_nodes(node):
        if isinstance(child, FUNCTIONS):
            yield prefix + child.name, child
        is_named = isinstance(child, (*FUNCTIONS, ast.ClassDef))
        yield from _functions(child, f"{prefix}{child.name}." if is_named else prefix)


def _own(node: ast.AST) -> Iterator[ast.AST]:
    """The statements, handlers and cases of a function, without those of the functions in it."""
    for child in ast.iter_child_nodes(node):
        if isinstance(child, ast.stmt | ast.ExceptHandler | ast.match_case):
            yield child
            if not isinstance(child, FUNCTIONS):
                yield from _own(child)


def _ways(node: ast.AST, ran: Ran) -> list[tuple[str, bool]]:
    """The ways through one statement, and whether each was taken."""
    if isinstance(node, ast.ExceptHandler):
        return [
            (
                f"except {ast.unparse(node.type) if node.type else ''}: entered",
                node.body[0].lineno in ran.lines,
            )
        ]
    if isinstance(node, ast.match_case):
        return [(f"case {ast.unparse(node.pattern)}: entered", node.body[0].lineno in ran.lines)]
    if isinstance(node, ast.If):
        head, ways = f"if {ast.unparse(node.test)}", ("true", "false")
    elif isinstance(node, ast.While):
        head, ways = f"while {ast.unparse(node.test)}", ("true", "false")
    elif isinstance(node, ast.For | ast.AsyncFor):
        head, ways = (
            f"for {ast.unparse(node.target)} in {ast.unparse(node.iter)}",
            ("entered", "exhausted"),
        )
    else:
        return []
    body = node.body[0].lineno
    has_passed = any(start == node.lineno and end != body for start, end in ran.jumps)
    return [(f"{head}: {ways[0]}", body in ran.lines), (f"{head}: {ways[1]}", has_passed)]
