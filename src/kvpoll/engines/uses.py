"""The rows of an adapter's table of the internals that it uses, and the lookup of their names.

An adapter that reads an attribute with a default cannot tell a release that never had it from one
that has renamed it. So each row states which releases have its names.

The lookup reads the engine's source, and imports none of it: the check runs in every process of a
server, and a worker must not import the API server, nor the API server a GPU worker.
"""

from __future__ import annotations

import re
import sys
from dataclasses import dataclass
from functools import cache
from importlib import import_module
from pathlib import Path
from typing import Final

Release = tuple[int, ...]

_NEXT_DEFINITION: Final = re.compile(r"\n(?:class|def|async def) ")
_IN_MODULE: Final = re.compile(r"\n(?:(?:class|def|async def) (\w+)|(\w+)(?::| =) )")
_IMPORTED: Final = re.compile(r"\nfrom \S+ import (\([^)]*\)|.*)")
_IN_CLASS: Final = re.compile(r"\n    (?:(?:class|def|async def) (\w+)|(\w+) = )")
_FIELD: Final = re.compile(r"\n    (\w+): ")
_ASSIGNED_TO_SELF: Final = re.compile(r"self\.(\w+)(?:: | = )")


@dataclass(frozen=True)
class Use:
    """Lists names that one class or module of the engine defines, and that the adapter touches.

    owner: "module:Class" or "module", relative to the engine's package.
    names: separated by spaces.
    since: the first release that has them, if an earlier one is supported.
    until: the last release that has them, if a later one is supported.
    """

    owner: str
    names: str
    since: str = ""
    until: str = ""

    def applies_to(self, release: Release) -> bool:
        """Return whether this supported release has the names."""
        if self.until and release > release_of(self.until):
            return False
        return release >= release_of(self.since)

    def look_up(self, package: str) -> dict[str, bool]:
        """Return the full names, each with whether the installed engine has it."""
        module, _, class_name = f"{package}.{self.owner}".partition(":")
        owner = f"{module}.{class_name}" if class_name else module
        return {
            f"{owner}.{name}": self._exists(module, class_name, name) for name in self.names.split()
        }

    def _exists(self, module: str, class_name: str, name: str) -> bool:
        members, instance_attributes = _defined_names(module_source(module), class_name)
        if name in instance_attributes:
            return True
        loaded = sys.modules.get(module)
        if loaded is None:
            return name in members
        # The loaded object also shows what it inherits, and what another plugin has changed.
        owner = getattr(loaded, class_name, None) if class_name else loaded
        return hasattr(owner, name)


class Mention(Use):
    """Lists names that a module of the engine uses without defining them.

    These are keys, values, and hooks that it looks up on the adapter's objects.
    """

    def _exists(self, module: str, class_name: str, name: str) -> bool:
        return name in _words(module_source(module))


def release_of(version: str) -> Release:
    """Return the numbers with which a version begins, such as (0, 36, 0) for "0.36.0rc1+cpu"."""
    numbers = re.match(r"\d+(\.\d+)*", version)
    return tuple(map(int, numbers[0].split("."))) if numbers else ()


@cache
def module_file(module: str) -> Path | None:
    """Return the file of a module of the engine, if there is one."""
    package, *parts = module.split(".")
    for folder in import_module(package).__path__:
        stem = Path(folder, *parts)
        for path in (stem / "__init__.py", stem.with_suffix(".py")):
            if path.is_file():
                return path
    return None


@cache
def module_source(module: str) -> str:
    """Return the source of a module of the engine, or "" if there is none."""
    path = module_file(module)
    return path.read_text(encoding="utf-8", errors="replace") if path else ""


def class_source(source: str, name: str) -> tuple[str, str] | None:
    """Return the text of a class's bases and that of its body, or None if a module lacks it."""
    header = re.search(rf"\nclass {name}\b(\([^)]*\))?", source)
    if header is None:
        return None
    return header[1] or "", _NEXT_DEFINITION.split(source[header.end() :], maxsplit=1)[0] + "\n"


def forget_sources() -> None:
    """Free the sources that a check has read."""
    module_file.cache_clear()
    module_source.cache_clear()
    _defined_names.cache_clear()
    _words.cache_clear()


@cache
def _defined_names(source: str, class_name: str) -> tuple[set[str], set[str]]:
    """Return the members of a module or of one of its classes, and the attributes that only
    instances may have.

    This matches text, because parsing the engine's large modules would add seconds to the start of
    each process.
    """
    source = f"\n{source}"
    if not class_name:
        members = {defined or assigned for defined, assigned in _IN_MODULE.findall(source)}
        imported = _words(" ".join(_IMPORTED.findall(source)))
        return members | imported, set()
    _, body = class_source(source, class_name) or ("", "")
    members = {defined or assigned for defined, assigned in _IN_CLASS.findall(body)}
    return members, {*_FIELD.findall(body), *_ASSIGNED_TO_SELF.findall(body)}


@cache
def _words(source: str) -> set[str]:
    return set(re.findall(r"\w+", source))
