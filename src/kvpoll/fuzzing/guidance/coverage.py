"""Sums up a search: the branches that it reached, and the connector's functions that never ran."""

from __future__ import annotations

import ast
import os
from collections import Counter
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import NamedTuple

from kvpoll.fuzzing.guidance.tracer import Moment, Point, Tracer


class _Function(NamedTuple):
    """A function's name with those of its classes, and the lines of its body."""

    name: str
    lines: range


class Coverage:
    """What all cases of a search have reached so far.

    * branches: how many in the connector, and how many in the scheduler.
    * functions: how many the connector's files define.
    """

    def __init__(self, tracer: Tracer) -> None:
        self.branches = {"connector": 0, "scheduler": 0}
        self.functions = 0
        self._tracer = tracer
        self._reached: set[Point] = set()
        # Both are by file of the connector.
        self._unreached: dict[str, list[_Function]] = {}
        self._lines_run = Counter[str]()
        for file in tracer.files:
            if self._is_connector(file):
                self._include(file)

    def add(self, trail: Iterable[Moment]) -> bool:
        """Count the points of a run. Returns whether one was new."""
        points = {point for moment in trail for point in moment.points}
        new_points = points - self._reached
        self._reached |= new_points
        for file, line_or_branch in new_points:
            if isinstance(line_or_branch, tuple):
                part = "connector" if self._is_connector(file) else "scheduler"
                self.branches[part] += 1
            elif self._is_connector(file):
                self._add_line(file, line_or_branch)
        return bool(new_points)

    def never_ran(self) -> dict[str, list[str]]:
        """Return the functions that never ran, by their file's path from the connector's folder.

        The files of which most has run come first, because a large package imports many that the
        connector never uses.
        """
        if not self._unreached:
            return {}
        root = os.path.commonpath([Path(file).resolve().parent for file in self._unreached])
        files = [file for file, functions in self._unreached.items() if functions]
        files.sort(key=lambda file: (-self._lines_run[file], file))
        names_by_path = {}
        for file in files:
            path = os.path.relpath(Path(file).resolve(), root)
            names_by_path[path] = [function.name for function in self._unreached[file]]
        return names_by_path

    def _is_connector(self, file: str) -> bool:
        return file.startswith(self._tracer.scope.connector)

    def _add_line(self, file: str, line: int) -> None:
        self._include(file)  # A case may have imported it.
        self._lines_run[file] += 1
        self._unreached[file] = [
            function for function in self._unreached[file] if line not in function.lines
        ]

    def _include(self, file: str) -> None:
        """Count the functions of a file as unreached, unless the file is known already."""
        if file in self._unreached:
            return
        traced = []
        for function in _functions_in_file(file):
            # A function without probes reports nothing, even if it runs.
            _, _, bare_name = function.name.rpartition(".")
            if (file, bare_name) not in self._tracer.untraced:
                traced.append(function)
        self._unreached[file] = traced
        self.functions += len(traced)


def _functions_in_file(file: str) -> list[_Function]:
    """Return the functions of a source file, or none if it cannot be read."""
    try:
        module = ast.parse(Path(file).read_bytes())
    except (OSError, SyntaxError, ValueError):
        return []
    return list(_functions(module, prefix=""))


def _functions(parent: ast.AST, prefix: str) -> Iterator[_Function]:
    """Yield the functions at any depth below a node, except those that do nothing."""
    for node in ast.iter_child_nodes(parent):
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            if not all(_is_placeholder(statement) for statement in node.body):
                last_line = node.end_lineno or 0
                yield _Function(prefix + node.name, range(node.body[0].lineno, last_line + 1))
            yield from _functions(node, f"{prefix}{node.name}.")
        elif isinstance(node, ast.ClassDef):
            yield from _functions(node, f"{prefix}{node.name}.")
        elif not isinstance(node, ast.expr):  # Such as an `if` or a `try`.
            yield from _functions(node, prefix)


def _is_placeholder(node: ast.stmt) -> bool:
    """Return whether a statement is ``pass``, ``...``, a docstring or "not implemented"."""
    if isinstance(node, ast.Raise):
        return "NotImplementedError" in ast.unparse(node)
    if isinstance(node, ast.Expr):
        return isinstance(node.value, ast.Constant)
    return isinstance(node, ast.Pass)
