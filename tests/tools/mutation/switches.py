"""Puts a switch on each condition and call statement of ``statemachine/`` while it is imported. No
file is changed.

A condition is an operand of the test of an ``if``, a conditional expression or a comprehension, or
of a boolean that is returned or assigned to a name like ``is_ready``. It has two mutants: always
true and always false. A call statement has one: removed. Calls that only log, mark or trace have
none, nor do the methods that only the checkers call.
"""

from __future__ import annotations

import ast
import sys
from collections import Counter
from importlib.machinery import PathFinder, SourceFileLoader
from typing import Any, NamedTuple

PACKAGE = "kvpoll.statemachine."
REPORTING = (".mark", ".log", ".explain", ".emit")
FOR_CHECKERS = ("normalize", "kept")
BOOLEAN_NAMES = ("is_", "has_", "may_", "was_", "can_")


class Mutant(NamedTuple):
    """One change. name: "module Class.function: code -> change", which survives edits elsewhere in
    the file.
    """

    name: str
    line: int


class Switches:
    """The mutants of the instrumented code, by number.

    active: the one that is applied, or None. reached: those that would have changed a value or
    skipped a call so far.
    """

    def __init__(self) -> None:
        self.mutants: dict[int, Mutant] = {}
        self.active: int | None = None
        self.reached: set[int] = set()
        self._repeats: Counter[str] = Counter()

    def __call__(self, site: int, value: Any) -> Any:
        """The value of a condition. Mutant ``site`` makes it false, and ``site + 1`` true."""
        mutant = site if value else site + 1
        self.reached.add(mutant)
        return not value if mutant == self.active else value

    def add(self, place: str, line: int, changes: tuple[str, ...]) -> int:
        """Register the mutants of one site. Returns its number."""
        site = len(self.mutants)
        self._repeats[place] += 1
        place += f" (#{self._repeats[place]})" * (self._repeats[place] > 1)
        self.mutants |= {
            number: Mutant(f"{place} -> {each}", line) for number, each in enumerate(changes, site)
        }
        return site

    def execute(self, source: str, path: str, module: str, namespace: dict[str, Any]) -> None:
        """Run a module's source with switches."""
        tree = ast.fix_missing_locations(_Instrumenter(self, module).visit(ast.parse(source)))
        namespace["_switch"] = self.__call__
        exec(compile(tree, path, "exec", dont_inherit=True), namespace)

    def install(self, modules: tuple[str, ...] = ("",)) -> None:
        """Instrument these modules of the package, or all. None may have been imported yet."""
        prefixes = tuple(PACKAGE + module for module in modules)
        assert not [name for name in sys.modules if name.startswith(PACKAGE)]
        switches = self

        class Loader(SourceFileLoader):
            def exec_module(self, module):
                switches.execute(
                    self.get_source(self.name),
                    self.path,
                    self.name.removeprefix(PACKAGE),
                    vars(module),
                )

        class Finder:
            @staticmethod
            def find_spec(name, path, target=None):
                spec = PathFinder.find_spec(name, path) if name.startswith(prefixes) else None
                if spec is not None:
                    spec.loader = Loader(name, spec.origin)
                return spec

        sys.meta_path.insert(0, Finder)


class _Instrumenter(ast.NodeTransformer):
    def __init__(self, switches: Switches, module: str) -> None:
        self.switches, self.module = switches, module
        self.scopes: list[Any] = []

    @property
    def in_function(self) -> bool:
        return bool(self.scopes) and not isinstance(self.scopes[-1], ast.ClassDef)

    def _switch(self, node, value, *changes):
        scope = ".".join(getattr(each, "name", "lambda") for each in self.scopes)
        site = self.switches.add(
            f"{self.module} {scope}: {ast.unparse(node)}", node.lineno, changes
        )
        call = ast.Call(
            ast.Name("_switch", ast.Load()), [ast.Constant(site), self.visit(value)], []
        )
        return ast.copy_location(call, node)

    def _condition(self, node):
        if not self.in_function or isinstance(node, ast.Constant):
            return node
        if isinstance(node, ast.BoolOp):
            node.values = [self._condition(each) for each in node.values]
        elif isinstance(node, ast.UnaryOp) and isinstance(node.operand, ast.BoolOp):
            node.operand = self._condition(node.operand)
        else:
            return self._switch(node, node, "false", "true")
        return node

    def _with_condition(self, node, field):
        condition = self._condition(getattr(node, field))
        setattr(node, field, None)
        setattr(self.generic_visit(node), field, condition)
        return node

    def _scope(self, node):
        self.scopes.append(node)
        if isinstance(node, ast.Lambda) and isinstance(node.body, ast.BoolOp | ast.Compare):
            self._with_condition(node, "body")
        elif getattr(node, "name", "") not in FOR_CHECKERS:
            self.generic_visit(node)
        return self.scopes.pop()

    def visit(self, node):
        match node:
            case ast.ClassDef() | ast.FunctionDef() | ast.Lambda():
                return self._scope(node)
            case ast.If() | ast.IfExp():
                return self._with_condition(node, "test")
            case ast.comprehension():
                node.iter, node.ifs = (
                    self.visit(node.iter),
                    [self._condition(each) for each in node.ifs],
                )
                return node
            case ast.Return() if getattr(self.scopes[-1].returns, "id", "") == "bool":
                return self._with_condition(node, "value")
            case ast.Assign([ast.Name(name)], ast.BoolOp()) if name.startswith(BOOLEAN_NAMES):
                return self._with_condition(node, "value")
            case ast.Expr(ast.Call(called)) if self.in_function:
                if ast.unparse(called).endswith(REPORTING):
                    return node
                test = self._switch(node, ast.Constant(True), "removed")
                return ast.copy_location(ast.If(test, [self.generic_visit(node)], []), node)
        return self.generic_visit(node)
