"""Global variables of which each virtual process has its own copy. The kernel swaps them when another process runs."""

from __future__ import annotations

import copy
import dis
import inspect
import threading
from collections import deque
from collections.abc import Callable, Iterator
from types import CodeType, FunctionType, ModuleType
from typing import Any, Final, NamedTuple

_STORE_GLOBAL: Final = dis.opmap["STORE_GLOBAL"]
_FRESH: Final[dict[type, Callable[[Any], Any]]] = {
    type(threading.Lock()): lambda _: threading.Lock(),
    type(threading.RLock()): lambda _: threading.RLock(),
}


class _Variable(NamedTuple):
    owner: Any
    name: str
    initial: Any
    fresh: Callable[[Any], Any]


_variables: Final[list[_Variable]] = []
_owners: Final[list[Any]] = []
_names: Final[list[str]] = []


def variable(owner: Any, name: str, fresh: Callable[[Any], Any] | None = None) -> None:
    """Give each process its own value of an attribute. Call this before any process starts.

    fresh: makes a new process's value from the present one. By default containers are copied and locks are new.
    """
    if not any(each.owner is owner and each.name == name for each in _variables):
        _variables.append(_Variable(owner, name, getattr(owner, name), fresh or _fresh))
        _owners.append(owner)
        _names.append(name)


def module(found: ModuleType) -> None:
    """Make a module's state private: the names that it assigns with ``global``, and its locks and empty containers,
    also those of its classes. Each variable adds to the cost of a process switch.
    """
    classes = [each for each in vars(found).values() if isinstance(each, type) and each.__module__ == found.__name__]
    for owner in (found, *classes):
        for name, value in list(vars(owner).items()):
            is_empty = isinstance(value, dict | list | set | deque) and not value
            is_empty |= value is None and owner is not found and "instance" in name.lower()  # a singleton
            if (is_empty or type(value) in _FRESH) and not name.endswith("_") and name != "_field_defaults":
                variable(owner, name)
            elif isinstance(value, FunctionType | classmethod | staticmethod):
                function: Any = inspect.unwrap(value)  # type: ignore[arg-type]
                if getattr(function, "__globals__", None) is vars(found):
                    for assigned in sorted(set(_assigned(function.__code__)) & vars(found).keys()):
                        variable(found, assigned)


def _assigned(code: CodeType) -> Iterator[str]:
    if _STORE_GLOBAL in code.co_code[::2]:
        yield from (each.argval for each in dis.get_instructions(code) if each.opcode == _STORE_GLOBAL)
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _assigned(constant)


def _fresh(value: Any) -> Any:
    if isinstance(value, dict | list | set | deque):
        return copy.copy(value)
    return _FRESH[type(value)](value) if type(value) in _FRESH else value


def initial() -> list[Any]:
    """The values for a new process."""
    return [each.fresh(each.initial) for each in _variables]


def swap(values: list[Any]) -> list[Any]:
    """Put a process's values in place, and return those that were there."""
    before = list(map(getattr, _owners, _names))
    for owner, name, old, new in zip(_owners, _names, before, values, strict=True):
        if old is not new:
            setattr(owner, name, new)
    return before
