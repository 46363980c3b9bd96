"""Renames the installed engine's internals one at a time, in its objects and in its source, or
changes their signatures.
"""

from __future__ import annotations

import ast
import functools
import inspect
import logging
import re
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from enum import EnumMeta
from typing import Any
from unittest import mock

from kvpoll.engines import internals, signatures, uses
from kvpoll.engines.internals import Internals
from kvpoll.spec.source import BadInput


def declared_names(table: Internals, version: str) -> set[str]:
    """Return the names of an adapter's table that this release has, as "module:Class.member"."""
    listed = set(table.imports())
    for part in (table, *table.features):
        listed.update(part.members)
        for condition, members in part.if_present.items():
            if _exists(condition):
                listed.update([condition, *members])
    names = {name for alternatives in listed for name in alternatives.split("|") if _exists(name)}
    for _, row in table.expected_uses(version):
        separator = "." if ":" in row.owner else ":"
        names.update(f"{table.package}.{row.owner}{separator}{name}" for name in row.names.split())
    return names


def complaints(check: Callable[[], None], log: logging.Logger) -> str:
    """Return the warnings of a startup check, and its refusal."""
    lines = []
    with mock.patch.object(log, "warning", lambda text, *values: lines.append(text % values)):
        try:
            check()
        except BadInput as error:
            lines.append(str(error))
    return "\n".join(lines)


def unnoticed(names: set[str], check: Callable[[], None], log: logging.Logger) -> list[str]:
    """Return the internals whose renaming the check does not report.

    Asserts that it reports nothing without a renaming.
    """
    assert len(names) > 250, "the table was not read"
    names = {name for name in names if not name.endswith("__init__")}  # Every class has one.
    silent = []
    with _parsing_once():
        assert complaints(check, log) == ""
        for name in sorted(names):
            module, _, path = name.partition(":")
            *owners, attribute = path.split(".")
            with _renamed(module, owners, attribute):
                reported = complaints(check, log)
            if not re.search(rf"(\.|hook ){attribute}\b", reported):
                silent.append(name)
        assert complaints(check, log) == ""
    return silent


def unnoticed_signatures(
    table: Internals, names: set[str], report: Callable[[], str]
) -> list[tuple[str, str]]:
    """Return the functions with a declared signature, each with a change that goes unreported.

    report: runs the check, and returns its complaints.
    """
    full_names = sorted(name.replace(":", ".") for name in names)
    declared = {name: " ".join(table.signatures_of(name)) for name in full_names}
    functions = [name for name in full_names if declared[name]]
    assert len(functions) > 5, "the table was not read"
    assert [name for name in functions if signatures.definition(name) is None] == []
    changes = {
        _make_asynchronous: functions,
        _add_first_parameter: [name for name in functions if "(*rest)" not in declared[name]],
        _change_result: [name for name in functions if re.search("-> (?!Coro)", declared[name])],
    }
    find = signatures.definition
    silent = []
    for change, affected in changes.items():
        with mock.patch.object(signatures, "definition", _changing(find, change)):
            reported = report()
        silent += [(name, change.__name__) for name in affected if f"{name} " not in reported]
    return silent


def _changing(find: Callable[..., Any], change: Callable[[Any], Any]) -> Callable[..., Any]:
    def find_changed(name: str, *steps: int) -> Any:
        found = find(name, *steps)
        return change(found) if found and not steps else found

    return find_changed


def _make_asynchronous(function: Any) -> Any:
    is_plain = isinstance(function, ast.FunctionDef)
    function.__class__ = ast.AsyncFunctionDef if is_plain else ast.FunctionDef
    return function


def _add_first_parameter(function: Any) -> Any:
    function.args.posonlyargs.insert(0, ast.arg("new"))
    return function


def _change_result(function: Any) -> Any:
    function.returns = ast.Name("NewResult")
    return function


def _exists(alternatives: str) -> bool:
    return not all(map(internals._absence, alternatives.split("|")))


@contextmanager
def _parsing_once() -> Iterator[None]:
    """Keep the unchanged sources between checks, of which there are hundreds."""
    find_imports = Internals.imports
    imports_of = functools.cache(
        lambda package: list(find_imports(Internals(package, package, ())))
    )
    compare = functools.cache(signatures.mismatch)
    with (
        mock.patch.object(
            internals, "mismatch", lambda name, declared: compare(name, (*declared,))
        ),
        mock.patch.object(inspect, "getsource", functools.cache(inspect.getsource)),
        mock.patch.object(Internals, "imports", lambda self: imports_of(self.package)),
        mock.patch.object(internals, "forget_sources"),
        mock.patch.object(
            internals,
            "re",
            mock.Mock(wraps=re, MULTILINE=re.MULTILINE, search=functools.cache(re.search)),
        ),
    ):
        yield
    uses.forget_sources()


@contextmanager
def _renamed(module: str, owners: list[str], attribute: str) -> Iterator[None]:
    """Inside the block, an attribute is gone from its owner, and renamed in the owner's source."""
    owner = sys.modules.get(module)
    for part in owners:
        owner = getattr(owner, part, None)
    holders = _holders(owner)
    read_class = inspect.getsource
    read_module = uses.module_source

    @functools.cache
    def rename(source: str) -> str:
        return re.sub(rf"\b{attribute}\b", f"{attribute}_renamed", source)

    def class_source(kind: Any) -> str:
        return rename(read_class(kind)) if kind in holders else read_class(kind)

    def module_source(name: str) -> str:
        is_changed = name in (module, getattr(owner, "__module__", None))
        return rename(read_module(name)) if is_changed else read_module(name)

    with ExitStack() as undo:
        undo.enter_context(mock.patch.object(inspect, "getsource", class_source))
        undo.enter_context(mock.patch.object(uses, "module_source", module_source))
        for holder in holders:
            _remove(holder, attribute, undo)
        yield


def _holders(owner: Any) -> list[Any]:
    """Return the objects from which this one can get an attribute. An unloaded module has none."""
    if owner is None:
        return []
    return list(owner.__mro__) if inspect.isclass(owner) else [owner, type(owner)]


def _remove(holder: Any, attribute: str, undo: ExitStack) -> None:
    """Delete an attribute that this object defines itself, until ``undo`` is closed."""
    if attribute not in vars(holder):
        return
    value = vars(holder)[attribute]
    if isinstance(holder, EnumMeta):  # it protects its members
        undo.enter_context(mock.patch.dict(holder._member_map_))
        holder._member_map_.pop(attribute, None)
        type.__delattr__(holder, attribute)
        undo.callback(type.__setattr__, holder, attribute, value)
        return
    delattr(holder, attribute)
    undo.callback(setattr, holder, attribute, value)
    if inspect.ismodule(value):  # or it would be imported again
        sys.modules[value.__name__] = None
        undo.callback(sys.modules.update, {value.__name__: value})
