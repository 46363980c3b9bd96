"""Gives each virtual process its own state in all modules of a package, also in those that are
imported later.
"""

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
    """Make the state of these packages private. shared: modules in them that all processes go on
    sharing.
    """

    def is_private(name: str) -> bool:
        return _is_in(name, packages) and not _is_in(name, shared)

    def exec_module(loader: SourceFileLoader, module: ModuleType) -> None:
        if not is_private(module.__name__):
            return execute(loader, module)
        # an import runs once, and may register its classes in another module
        with private.added_everywhere():
            execute(loader, module)
        return _adopt_module(module, packages)

    for name, module in list(sys.modules.items()):
        if is_private(name) and getattr(module, "__file__", None):
            _adopt_module(module, packages)
    if metrics := sys.modules.get("prometheus_client"):  # it refuses a second metric of one name
        _adopt_members(metrics.REGISTRY)
    execute = SourceFileLoader.exec_module
    SourceFileLoader.exec_module = exec_module  # type: ignore[method-assign, assignment]


def _is_in(name: str, packages: Collection[str]) -> bool:
    return any(f"{name}.".startswith(f"{each}.") for each in packages)


def _adopt_module(module: ModuleType, packages: Collection[str]) -> None:
    """The state is in the module, in its classes, and in its global instances of the package's
    classes.
    """
    private.module(module)
    _adopt_members(module)
    for value in list(vars(module).values()):
        kind = value if issubclass(type(value), type) else type(value)
        is_own = (
            kind.__module__ == module.__name__
            if kind is value
            else _is_in(kind.__module__, packages)
        )
        is_frozen = kind is not value and kind.__setattr__ is not object.__setattr__
        if is_own and not is_frozen and not issubclass(kind, enum.Enum | logging.Logger | tuple):
            _adopt_members(value)


def _adopt_members(owner: Any) -> None:
    for name, value in list(getattr(owner, "__dict__", {}).items()):
        is_variable = value is None or (
            type(value) in (bool, int, float, str) and not (value and name.isupper())
        )
        if (
            (is_variable or private.is_copied(value))
            and not name.endswith("_")
            and hasattr(owner, name)
        ):
            private.variable(owner, name)
