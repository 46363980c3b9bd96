"""Plants one-line regressions in a connector as it is imported: a statement is skipped, or a
condition is negated.

All are compiled in at once, each behind a switch in shared memory. So one started cluster serves
them all.
"""

from __future__ import annotations

import ast
import builtins
import mmap
import re
from importlib.machinery import SourceFileLoader
from pathlib import Path

SITES_MAX = 1 << 16


class Planter(ast.NodeTransformer):
    """files: a pattern of paths. sites: describes each regression. reached, active: one byte for
    each.
    """

    def __init__(self, files: str) -> None:
        self.sites: list[str] = []
        self.reached, self.active = mmap.mmap(-1, SITES_MAX), mmap.mmap(-1, SITES_MAX)
        self._file, self._depth, get_code = "", 0, SourceFileLoader.get_code

        def planted(loader, name):
            if not re.search(files, loader.path):
                return get_code(loader, name)
            self._file = "/".join(Path(loader.path).parts[-2:])
            tree = ast.fix_missing_locations(self.visit(ast.parse(loader.get_source(name))))
            return compile(tree, loader.path, "exec", dont_inherit=True)

        SourceFileLoader.get_code, builtins.is_planted = planted, self._is_planted

    def _is_planted(self, site: int) -> int:
        self.reached[site] = 1
        return self.active[site]

    def _switch(self, change: str, node: ast.AST) -> ast.expr:
        self.sites.append(f"{self._file}:{node.lineno} {change} `{ast.unparse(node)[:90]}`")
        return ast.Call(ast.Name("is_planted", ast.Load()), [ast.Constant(len(self.sites) - 1)], [])

    def visit(self, node: ast.AST) -> ast.AST:
        is_function = isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)
        self._depth += is_function
        self.generic_visit(node)
        self._depth -= is_function
        if self._depth and isinstance(node, ast.If):
            node.test = ast.IfExp(
                self._switch("negates", node.test), ast.UnaryOp(ast.Not(), node.test), node.test
            )
        elif self._depth and _has_effect(node):
            return ast.copy_location(
                ast.If(self._switch("skips", node), [ast.Pass()], [node]), node
            )
        return node


def _has_effect(node: ast.AST) -> bool:
    """Leaves out logging, and assignments to local names, whose absence would only raise a
    NameError.
    """
    match node:
        case ast.Expr(value=ast.Call(func=function)):
            return "log" not in ast.unparse(function)
        case ast.Assign(targets=[ast.Attribute() | ast.Subscript()]) | ast.Return(value=None):
            return True
    return isinstance(node, ast.AugAssign | ast.Delete | ast.Continue | ast.Break)
