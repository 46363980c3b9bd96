"""Finds the changed statements of a Python file, and where to see that they run.

Each function is compared with its namesake, statement by statement. So comments, docstrings,
formatting and the order of functions make no hunk.
"""

from __future__ import annotations

import ast
import copy
import difflib
import re
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Final, Literal, NamedTuple

from kvpoll.fuzzing.comparing.trees import Age

Function = ast.FunctionDef | ast.AsyncFunctionDef

BLOCKS: Final = frozenset({"body", "handlers", "orelse", "finalbody", "cases"})
"""The fields in which a compound statement has other statements."""

_WORD: Final = re.compile(r"[A-Za-z_]\w*")


class Mark(NamedTuple):
    """What a probe reports.

    * hunk: its position among those of the file.
    * kind: "old" and "new" are the changed statements of each tree. A "use" names something that
      the hunk defines outside any function. "near" is the last statement of the new tree that runs
      before the place of the old statements. "loaded" stands for the whole file.
    """

    file: str
    hunk: int
    kind: Literal["old", "new", "use", "near", "loaded"]
    line: int


class Hunk(NamedTuple):
    """Adjacent changed statements.

    * line: where it begins in the new tree, or in the old one if it is a deletion.
    * function: with its classes. Empty outside any function.
    * statements: how many of both trees have a probe.
    * is_local: it can have an effect only where one of the new tree's probes reports.
    * names: those in its statements, and in the conditions and the function around them.
    * dropped, introduced: its names that the new, or the old, version of the file lacks.
    """

    file: str
    line: int = 1
    function: str = ""
    is_deletion: bool = False
    statements: int = 0
    is_local: bool = False
    names: frozenset[str] = frozenset()
    dropped: frozenset[str] = frozenset()
    introduced: frozenset[str] = frozenset()

    def __str__(self) -> str:
        place = f"{self.file}:{self.line} {self.function}".strip()
        return f"{place} (deleted)" if self.is_deletion else place


@dataclass(eq=False)
class Statement:
    """A simple statement, the head of a compound one, or a clause such as ``else``.

    * head: its node without the statements inside.
    * node: the statement that its probe precedes, in ``block``.
    * opens: that is its own first statement, as for a function or a clause.
    * text: its source lines if it is simple, which are much quicker to compare than its nodes.
    """

    head: ast.AST
    line: int
    parent: Statement | None
    block: list[ast.stmt]
    node: ast.stmt
    opens: bool = False
    text: str = ""

    @property
    def depth(self) -> int:
        return self.parent.depth + 1 if self.parent else 0

    @cached_property
    def names(self) -> set[str]:
        return set(_names_in(self.head))

    def uses(self, names: set[str]) -> bool:
        """Return whether it has one of these names."""
        if self.text and not any(name in self.text for name in names):
            return False
        return not self.names.isdisjoint(names)


@dataclass(eq=False)
class _Scope:
    """A function that is inside no other. text: its source. lines: those of its file."""

    node: Function
    parent: Statement | None
    text: str
    lines: list[str]

    @cached_property
    def statements(self) -> list[Statement]:
        return _with_texts(_flattened([self.node], self.parent), self.lines)


class _Source:
    """One version of a file: its functions, and its other statements."""

    def __init__(self, text: str) -> None:
        self.module = ast.parse(text)
        self.words = set(_WORD.findall(text))
        self.functions: dict[tuple[str, int], _Scope] = {}
        self.outside: list[Statement] = []
        lines = text.split("\n")
        repeats = Counter[str]()  # A property's setter has the name of its getter.
        for statement in _with_texts(_flattened(self.module.body, None, False), lines):
            node = statement.node
            if statement.opens or not isinstance(node, Function):
                self.outside.append(statement)
                continue
            owners = [each.head for each in _ancestors(statement)][::-1]
            classes = [owner.name for owner in owners if isinstance(owner, ast.ClassDef)]
            name = ".".join([*classes, node.name])
            first = min(each.lineno for each in (node, *node.decorator_list))
            source = "\n".join(lines[first - 1 : node.end_lineno])
            self.functions[name, repeats[name]] = _Scope(node, statement.parent, source, lines)
            repeats[name] += 1


class FileDiff:
    """The hunks of a file, and the probes for each tree. Raises SyntaxError or ValueError."""

    def __init__(self, file: str, old_text: str, new_text: str) -> None:
        self.hunks: list[Hunk] = []
        self._file = file
        self._sources: dict[Age, _Source] = {"old": _Source(old_text), "new": _Source(new_text)}
        self._probes: dict[Age, list[tuple[Statement, Mark]]] = {"old": [], "new": []}
        old, new = self._sources.values()
        for before, after, _ in _changes(old.outside, new.outside):
            self._add_outside(before, after)
        for key in {**new.functions, **old.functions}:
            was, now = old.functions.get(key), new.functions.get(key)
            if not (was and now and was.text == now.text):
                statements = (scope.statements if scope else [] for scope in (was, now))
                for before, after, earlier in _changes(*statements):
                    self._add_inside(key[0], before, after, earlier)

    def probed(self, age: Age, report: str) -> ast.Module:
        """Return one tree's module, with calls of the function ``report``. Call this only once."""
        for statement, mark in self._probes[age]:
            argument = ast.Constant(tuple(mark))  # type: ignore[arg-type]
            probe = ast.Expr(ast.Call(ast.Name(report, ast.Load()), [argument], []))
            for part in ast.walk(probe):
                ast.copy_location(part, statement.node)
            statement.block.insert(statement.block.index(statement.node), probe)
        return self._sources[age].module

    def _add_inside(
        self,
        function: str,
        before: list[Statement],
        after: list[Statement],
        earlier: list[Statement],
    ) -> None:
        marks = {*self._probe("old", before, "old"), *self._probe("new", after, "new")}
        anchor = _anchor(earlier, min(each.depth for each in [*before, *after]))
        if anchor:
            self._probe("new", [anchor], "near")
        # A default value or a decorator acts when the function is defined.
        is_local = anchor is not None or not before
        self._add(function, before, after, len(marks), is_local)

    def _add_outside(self, before: list[Statement], after: list[Statement]) -> None:
        """These statements run at every import, so they count as reached where they are used."""
        for age, statements in zip(self._sources, (before, after), strict=True):
            defined = {name for statement in statements for name in _defined_by(statement.head)}
            for scope in self._sources[age].functions.values():
                if any(name in scope.text for name in defined):
                    self._probe(age, [s for s in scope.statements if s.uses(defined)], "use")
                owner = scope.parent and scope.parent.head
                if isinstance(owner, ast.ClassDef) and owner.name in defined:
                    self._probe(age, scope.statements[:1], "use")
        is_import = all(isinstance(each.head, ast.Import | ast.ImportFrom) for each in after)
        self._add("", before, after, 0, is_local=is_import and not before)

    def _probe(
        self, age: Age, statements: list[Statement], kind: Literal["old", "new", "use", "near"]
    ) -> list[Mark]:
        marks = [Mark(self._file, len(self.hunks), kind, each.line) for each in statements]
        self._probes[age] += zip(statements, marks, strict=True)
        return marks

    def _add(
        self,
        function: str,
        before: list[Statement],
        after: list[Statement],
        statements: int,
        is_local: bool,
    ) -> None:
        first = (after or before)[0]
        around = {name for parent in _ancestors(first) for name in _context_of(parent)}
        were, are = ({name for each in side for name in each.names} for side in (before, after))
        hunk = Hunk(
            file=self._file,
            line=first.line,
            function=function,
            is_deletion=not after,
            statements=statements,
            is_local=is_local,
            names=frozenset(were | are | around),
            dropped=frozenset(were - self._sources["new"].words),
            introduced=frozenset(are - self._sources["old"].words),
        )
        self.hunks.append(hunk)


def _changes(
    old: list[Statement], new: list[Statement]
) -> Iterator[tuple[list[Statement], list[Statement], list[Statement]]]:
    """Yield each hunk's old and new statements, and the new tree's statements before it."""
    if not (old and new):
        yield from [(old, new, [])] if old or new else []
        return
    common = ({each.text for each in old} & {each.text for each in new}) - {""}
    old_keys, new_keys = (
        [(each.depth, each.text if each.text in common else ast.dump(each.head)) for each in side]
        for side in (old, new)
    )
    matcher = difflib.SequenceMatcher(None, old_keys, new_keys, autojunk=False)
    for change, old_begin, old_end, begin, end in matcher.get_opcodes():
        if change != "equal":
            yield old[old_begin:old_end], new[begin:end], new[:begin]


def _anchor(earlier: Sequence[Statement], depth: int) -> Statement | None:
    """Return the last statement that must have begun before one at this depth can run."""
    for statement in reversed(earlier):
        if statement.depth < depth or (statement.depth == depth and not statement.opens):
            return statement
    return None


def _ancestors(statement: Statement) -> Iterator[Statement]:
    while statement.parent:
        statement = statement.parent
        yield statement


def _with_texts(statements: Iterable[Statement], lines: list[str]) -> list[Statement]:
    listed = list(statements)
    for statement in listed:
        node = statement.node
        if statement.head is node and not isinstance(node, Function):
            text = "\n".join(lines[node.lineno - 1 : node.end_lineno])
            statement.text = f"{node.col_offset}:{text}"  # A line may have several statements.
    return listed


def _flattened(
    block: list[ast.stmt], parent: Statement | None, enters_functions: bool = True
) -> Iterator[Statement]:
    """Yield the statements of a block and all inside them, in the order of the source."""
    for node in block:
        if _is_text(node):
            continue
        if isinstance(node, ast.Import | ast.ImportFrom):
            for alias in node.names:
                single = copy.copy(node)
                single.names = [alias]
                yield Statement(single, alias.lineno, parent, block, node)
        elif not isinstance(node, Function):
            statement = Statement(_head_of(node), node.lineno, parent, block, node)
            yield statement
            yield from _flattened(getattr(node, "body", []), statement, enters_functions)
            for head, body in _clauses_of(node):
                # A `case` is inside its `match`, and the other clauses are beside their statement.
                outer = statement if isinstance(node, ast.Match) else parent
                clause = Statement(head, body[0].lineno, outer, body, body[0], opens=True)
                yield clause
                yield from _flattened(body, clause, enters_functions)
        elif enters_functions:
            if len(node.body) == 1 and _is_text(node.body[0]):
                node.body.append(ast.copy_location(ast.Pass(), node.body[0]))
            entry = node.body[1 if _is_text(node.body[0]) else 0]  # The docstring must stay first.
            statement = Statement(_head_of(node), node.lineno, parent, node.body, entry, opens=True)
            yield statement
            yield from _flattened(node.body, statement)
        else:
            yield Statement(node, node.lineno, parent, block, node)


def _clauses_of(node: ast.stmt) -> Iterator[tuple[ast.AST, list[ast.stmt]]]:
    for clause in (*getattr(node, "handlers", ()), *getattr(node, "cases", ())):
        yield _head_of(clause), clause.body
    for field in ("orelse", "finalbody"):
        if body := getattr(node, field, None):
            yield ast.Constant(field.encode()), body


def _head_of(node: ast.AST) -> ast.AST:
    blocks = BLOCKS.intersection(node._fields)
    head = copy.copy(node) if blocks else node
    for field in blocks:
        setattr(head, field, [])
    return head


def _is_text(node: ast.stmt) -> bool:
    is_constant = isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant)
    return is_constant and isinstance(node.value.value, str)  # type: ignore[attr-defined]


def _names_in(head: ast.AST) -> Iterator[str]:
    """Yield the names of variables, attributes and parameters, and strings that could be one."""
    for node in ast.walk(head):
        for value in vars(node).values():
            if type(value) is str and value.isidentifier():
                yield value


def _context_of(parent: Statement) -> set[str]:
    """The parameters of a function and the name of a class say little about one statement."""
    if isinstance(parent.head, Function):
        return {parent.head.name}
    return set() if isinstance(parent.head, ast.ClassDef) else parent.names


def _defined_by(head: ast.AST) -> Iterator[str]:
    if isinstance(head, ast.ClassDef):
        yield head.name
    for node in ast.walk(head):
        if isinstance(node, ast.alias):
            yield node.asname or node.name.partition(".")[0]
        elif isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store):
            yield node.id
