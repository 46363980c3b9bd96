"""Gives each virtual process its own state in all modules of a package, even later imports."""

from __future__ import annotations

import enum
import logging
import sys
from collections.abc import Collection
from importlib.machinery import SourceFileLoader
from types import ModuleType
from typing import Any

from kvpoll.fuzzing.virtual import private


def adopt(packages: Collection[str], shared: Collection[str] = ()) -> None:
    """Make the state of these packages private. shared: modules in them that stay shared."""

    def is_private(name: str) -> bool:
        return _is_in(name, packages) and not _is_in(name, shared)

    for name, module in list(sys.modules.items()):
        if is_private(name) and getattr(module, "__file__", None):
            _adopt_module(module, packages)
    if prometheus := sys.modules.get("prometheus_client"):
        # Its registry refuses a second metric of one name, which another process would add.
        _adopt_members(prometheus.REGISTRY)

    original = SourceFileLoader.exec_module

    def exec_module(loader: SourceFileLoader, module: ModuleType) -> None:
        if not is_private(module.__name__):
            original(loader, module)
            return
        # An import runs in one process only, and may register its classes in another module.
        with private.added_everywhere():
            original(loader, module)
        _adopt_module(module, packages)

    SourceFileLoader.exec_module = exec_module  # type: ignore[method-assign, assignment]


def _is_in(name: str, packages: Collection[str]) -> bool:
    return any(name == package or name.startswith(f"{package}.") for package in packages)


def _adopt_module(module: ModuleType, packages: Collection[str]) -> None:
    """Adopt a module's globals, its classes, and its global instances of the packages' classes."""
    private.module(module)
    _adopt_members(module)
    for value in list(vars(module).values()):
        if _may_have_state(value, module, packages):
            _adopt_members(value)


def _may_have_state(value: Any, module: ModuleType, packages: Collection[str]) -> bool:
    is_class = issubclass(type(value), type)
    value_class = value if is_class else type(value)
    if issubclass(value_class, enum.Enum | logging.Logger | tuple):
        return False
    if is_class:
        return bool(value.__module__ == module.__name__)
    is_frozen = value_class.__setattr__ is not object.__setattr__
    return _is_in(value_class.__module__, packages) and not is_frozen


def _adopt_members(owner: object) -> None:
    for name, value in list(getattr(owner, "__dict__", {}).items()):
        if _may_change(name, value) and not name.endswith("_") and hasattr(owner, name):
            private.variable(owner, name)


def _may_change(name: str, value: object) -> bool:
    if type(value) in (bool, int, float, str):
        # A name in capitals is a constant, unless it looks like a flag or counter that is not set.
        is_constant = name.isupper() and bool(value)
        return not is_constant
    return value is None or private.is_copied(value)
