"""Sums up what a search has reached: the number of branches, and the connector's functions that
never ran.
"""

from __future__ import annotations

import ast
import contextlib
import os
from collections import Counter
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import NamedTuple

from kvpoll.fuzzing.guidance.tracer import Moment, Point, Tracer


class _Function(NamedTuple):
    name: str
    lines: range


class Coverage:
    """branches: reached in the connector and in the scheduler. functions: how many the connector's
    files define.
    """

    def __init__(self, tracer: Tracer) -> None:
        self.branches, self.functions = {"connector": 0, "scheduler": 0}, 0
        self._tracer, self._seen = tracer, set[Point]()
        self._left: dict[str, list[_Function]] = {}
        self._lines_run = Counter[str]()
        for file in tracer.files:
            if file.startswith(tracer.scope.connector):
                self._read(file)

    def add(self, trail: Iterable[Moment]) -> bool:
        """Count the points of a run. Returns whether one was new."""
        new = {point for moment in trail for point in moment.points} - self._seen
        self._seen |= new
        for file, where in new:
            is_own = file.startswith(self._tracer.scope.connector)
            if isinstance(where, tuple):
                self.branches["connector" if is_own else "scheduler"] += 1
            elif is_own:
                self._lines_run[file] += 1
                self._left[file] = [each for each in self._read(file) if where not in each.lines]
        return bool(new)

    def never_ran(self) -> dict[str, list[str]]:
        """The names of those functions, by the path of their file from the connector's folder.

        The files of which most has run come first, because a large package imports many that the
        connector never uses.
        """
        folder = os.path.commonpath(
            [Path(each).resolve().parent for each in self._left] or [Path()]
        )
        files = sorted(
            filter(self._left.get, self._left), key=lambda file: (-self._lines_run[file], file)
        )
        return {
            os.path.relpath(Path(file).resolve(), folder): [each.name for each in self._left[file]]
            for file in files
        }

    def _read(self, file: str) -> list[_Function]:
        if file not in self._left:
            self._left[file], untraced = [], self._tracer.untraced
            with contextlib.suppress(OSError, SyntaxError, ValueError):
                found = _functions(ast.parse(Path(file).read_bytes()), "")
                self._left[file] = [
                    each for each in found if (file, each.name.rpartition(".")[2]) not in untraced
                ]
            self.functions += len(self._left[file])
        return self._left[file]


def _functions(parent: ast.AST, prefix: str) -> Iterator[_Function]:
    for node in ast.iter_child_nodes(parent):
        if isinstance(node, ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef):
            if not isinstance(node, ast.ClassDef) and not all(map(_is_placeholder, node.body)):
                yield _Function(
                    prefix + node.name, range(node.body[0].lineno, (node.end_lineno or 0) + 1)
                )
            yield from _functions(node, f"{prefix}{node.name}.")
        elif not isinstance(node, ast.expr):
            yield from _functions(node, prefix)


def _is_placeholder(node: ast.stmt) -> bool:
    if isinstance(node, ast.Raise):
        return "NotImplementedError" in ast.unparse(node)
    return isinstance(node, ast.Pass) or (
        isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant)
    )
