"""Global variables of which each virtual process has its own copy. The kernel swaps them when
another process runs.
"""

from __future__ import annotations

import copy
import dis
import functools
import inspect
import threading
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import CodeType, FunctionType, ModuleType
from typing import Any, ClassVar, Final, NamedTuple

_STORE_GLOBAL: Final = dis.opmap["STORE_GLOBAL"]
_FRESH: Final[dict[type, Callable[[Any], Any]]] = {
    type(threading.Lock()): lambda _: threading.Lock(),
    type(threading.RLock()): lambda _: threading.RLock(),
    type(functools.cache(int)): lambda cached: functools.lru_cache(**cached.cache_parameters())(
        cached.__wrapped__
    ),
}
_LOCKS: Final = (type(threading.Lock()), type(threading.RLock()))


class _Variable(NamedTuple):
    owner: Any
    name: str
    initial: Any
    fresh: Callable[[Any], Any]


_variables: Final[list[_Variable]] = []
_owners: Final[list[Any]] = []
_names: Final[list[str]] = []
_known: Final[set[tuple[int, str]]] = set()
_versions: Final[dict[int, list[Any]]] = {}
"""By the id of a copied value or of one of its copies: that value, followed by all its copies."""


def variable(owner: Any, name: str, fresh: Callable[[Any], Any] | None = None) -> None:
    """Give each process its own value of an attribute.

    fresh: makes a new process's value from the present one. By default containers are copied and
    locks are new.
    """
    if (id(owner), name) not in _known:
        value = getattr(owner, name)
        _known.add((id(owner), name))
        _variables.append(
            _Variable(owner, name, _versions.get(id(value), [value])[0], fresh or _fresh)
        )
        _owners.append(owner)
        _names.append(name)
        if Values.loaded is not None and (own := Values.loaded.complete()[-1]) is not value:
            setattr(owner, name, own)


def module(found: ModuleType) -> None:
    """Make a module's state private: the names that it assigns with ``global``, and its locks and
    empty containers, also those of its classes. Each variable adds to the cost of a process switch.
    """
    classes = [
        each
        for each in vars(found).values()
        if isinstance(each, type) and each.__module__ == found.__name__
    ]
    for owner in (found, *classes):
        for name, value in list(vars(owner).items()):
            is_empty = isinstance(value, dict | list | set | deque) and not value
            # a singleton
            is_empty |= value is None and owner is not found and "instance" in name.lower()
            if (
                (is_empty or type(value) in _LOCKS)
                and not name.endswith("_")
                and name != "_field_defaults"
            ):
                variable(owner, name)
            elif isinstance(value, FunctionType | classmethod | staticmethod):
                function: Any = inspect.unwrap(value)  # type: ignore[arg-type]
                if getattr(function, "__globals__", None) is vars(found):
                    for assigned in sorted(set(_assigned(function.__code__)) & vars(found).keys()):
                        variable(found, assigned)


def _assigned(code: CodeType) -> Iterator[str]:
    if _STORE_GLOBAL in code.co_code[::2]:
        yield from (
            each.argval for each in dis.get_instructions(code) if each.opcode == _STORE_GLOBAL
        )
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _assigned(constant)


def is_copied(value: Any) -> bool:
    """Whether each process gets a new one of this value: a container, a lock or a
    cached function.
    """
    return issubclass(type(value), dict | list | set | deque) or type(value) in _FRESH


def _fresh(value: Any) -> Any:
    return _FRESH.get(type(value), copy.copy)(value) if is_copied(value) else value


class Values:
    """The private values of one process. loaded: those that are in place."""

    loaded: ClassVar[Values | None] = None

    def __init__(self) -> None:
        self._values: list[Any] = []
        # by the original's id, so that two names of one object stay one object
        self._copies: dict[int, Any] = {}
        self.complete()

    def complete(self) -> list[Any]:
        """Add the values of the variables that were declared since the last call, and
        return all.
        """
        for _, _, initial, fresh in _variables[len(self._values) :]:
            self._values.append(
                self._copy(initial) if fresh is _fresh and is_copied(initial) else fresh(initial)
            )
        return self._values

    def _copy(self, original: Any) -> Any:
        if id(original) not in self._copies:
            own = self._copies[id(original)] = _fresh(original)
            _versions[id(own)] = _versions.setdefault(id(original), [original])
            _versions[id(own)].append(own)
        return self._copies[id(original)]

    def load(self) -> None:
        """Put these values in place, and save those that were there."""
        before = list(map(getattr, _owners, _names))
        for owner, name, old, new in zip(_owners, _names, before, self.complete(), strict=True):
            if old is not new:
                setattr(owner, name, new)
        if Values.loaded is not None:
            Values.loaded._values = before
        Values.loaded = self


@contextmanager
def added_everywhere() -> Iterator[None]:
    """What is added to a private container meanwhile is added to its copies in all
    processes too.
    """
    values = {
        id(each): each
        for each in map(getattr, _owners, _names)
        if isinstance(each, dict | list | set)
    }
    before = [(each, copy.copy(each)) for each in values.values()]
    yield
    for own, former in before:
        for other in _versions.get(id(own), ()) if len(own) > len(former) else ():
            if isinstance(own, list):
                other += [each for each in own[len(former) :] if id(each) not in map(id, other)]
            elif isinstance(own, dict):
                other.update({key: own[key] for key in own if key not in former})
            else:
                other.update(own.difference(former))
