"""Global variables of which each virtual process has its own copy.

The kernel swaps their values when another process runs, so each one adds to the cost of a switch.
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
_CONTAINERS: Final = (dict, list, set, deque)
_LOCKS: Final = (type(threading.Lock()), type(threading.RLock()))

Fresh = Callable[[Any], object]
"""Makes a new process's value of a variable from its initial one."""


def _with_empty_cache(cached: Any) -> object:
    return functools.lru_cache(**cached.cache_parameters())(cached.__wrapped__)


_MADE_ANEW: Final[dict[type, Fresh]] = {
    type(threading.Lock()): lambda _: threading.Lock(),
    type(threading.RLock()): lambda _: threading.RLock(),
    type(functools.cache(int)): _with_empty_cache,
}
"""The types whose values cannot be copied."""


class _Variable(NamedTuple):
    """How a new process gets its value of a variable."""

    initial: object
    fresh: Fresh | None


# Parallel lists, so that a switch can read all values with one ``map``.
_owners: Final[list[object]] = []
_names: Final[list[str]] = []
_variables: Final[list[_Variable]] = []

_declared: Final[set[tuple[int, str]]] = set()
"""The id of each variable's owner, with its name."""

_versions: Final[dict[int, list[Any]]] = {}
"""By the id of a copied value or of one of its copies: that value, followed by all its copies."""


def variable(owner: object, name: str, fresh: Fresh | None = None) -> None:
    """Give each process its own value of an attribute.

    fresh: by default, containers are copied, locks are new, and other values are kept.
    """
    if (id(owner), name) in _declared:
        return
    value = getattr(owner, name)
    # The value may be one process's copy of another variable. Start from the original then.
    original = _versions[id(value)][0] if id(value) in _versions else value
    _declared.add((id(owner), name))
    _variables.append(_Variable(original, fresh))
    _owners.append(owner)
    _names.append(name)
    if Values.loaded is not None:
        # A process is running, as when it imports a module. It needs its own value now.
        own = Values.loaded.complete()[-1]
        if own is not value:
            setattr(owner, name, own)


def module(target: ModuleType) -> None:
    """Make a module's state private.

    That is the names which it assigns with ``global``, and the locks and empty containers of the
    module and its classes.
    """
    classes = [value for value in vars(target).values() if isinstance(value, type)]
    own_classes = [value for value in classes if value.__module__ == target.__name__]
    for owner in (target, *own_classes):
        for name, value in list(vars(owner).items()):
            if _is_state(name, value, is_in_class=owner is not target):
                variable(owner, name)
            elif isinstance(value, FunctionType | classmethod | staticmethod):
                for assigned in _globals_assigned_by(value, target):
                    variable(target, assigned)


def _is_state(name: str, value: object, is_in_class: bool) -> bool:
    # These belong to Python: dunder and enum attributes, and the defaults of a named tuple.
    if name.endswith("_") or name == "_field_defaults":
        return False
    if value is None:
        return is_in_class and "instance" in name.lower()  # The place for a singleton.
    is_empty_container = isinstance(value, _CONTAINERS) and not value
    return is_empty_container or type(value) in _LOCKS


def _globals_assigned_by(member: Any, target: ModuleType) -> list[str]:
    function = inspect.unwrap(member)
    if getattr(function, "__globals__", None) is not vars(target):
        return []  # It was imported from another module.
    return sorted(vars(target).keys() & _stored_globals(function.__code__))


def _stored_globals(code: CodeType) -> Iterator[str]:
    # Disassembling is slow, so first look at the opcodes, which are every other byte.
    if _STORE_GLOBAL in code.co_code[::2]:
        for instruction in dis.get_instructions(code):
            if instruction.opcode == _STORE_GLOBAL:
                yield instruction.argval
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _stored_globals(constant)


def is_copied(value: object) -> bool:
    """Return whether each process gets a new one: of a container, a lock or a cached function."""
    return issubclass(type(value), _CONTAINERS) or type(value) in _MADE_ANEW


class Values:
    """The private values of one process."""

    loaded: ClassVar[Values | None] = None
    """Those that are in place now."""

    def __init__(self) -> None:
        self._values: list[object] = []
        # By the original's id, so that two names of one object stay one object.
        self._copies: dict[int, object] = {}
        self.complete()

    def complete(self) -> list[object]:
        """Add the values of the variables that were declared since the last call. Return all."""
        for initial, fresh in _variables[len(self._values) :]:
            if fresh is not None:
                self._values.append(fresh(initial))
            elif is_copied(initial):
                self._values.append(self._copy_of(initial))
            else:
                self._values.append(initial)
        return self._values

    def _copy_of(self, original: object) -> object:
        if id(original) not in self._copies:
            make = _MADE_ANEW.get(type(original), copy.copy)
            own = make(original)
            self._copies[id(original)] = own
            versions = _versions.setdefault(id(original), [original])
            versions.append(own)
            _versions[id(own)] = versions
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
    """Add what this block adds to a private container to its copies in all processes too."""
    values = map(getattr, _owners, _names)
    containers = {id(value): value for value in values if isinstance(value, dict | list | set)}
    snapshots = [(container, copy.copy(container)) for container in containers.values()]
    yield
    for container, before in snapshots:
        if len(container) > len(before):
            for version in _versions.get(id(container), ()):
                _add_new_items(container, before, version)


def _add_new_items(container: Any, before: Any, target: Any) -> None:
    """All three are lists, or dictionaries, or sets. The target may be the container itself."""
    if isinstance(container, list):
        present = set(map(id, target))
        target.extend([item for item in container[len(before) :] if id(item) not in present])
    elif isinstance(container, dict):
        target.update({key: container[key] for key in container if key not in before})
    else:
        target.update(container.difference(before))
