"""The start-up check of an adapter: does the installed engine have every internal that the adapter uses?

It runs before the adapter is imported, so that a missing name gives one clear error and no ``ImportError``. The names
that the adapter imports are read from its source. Those that it only uses at run time are listed by the adapter.
"""

from __future__ import annotations

import ast
import inspect
import logging
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cache
from importlib import import_module
from pathlib import Path
from typing import Any

from kvpoll.spec.source import BadInput

Members = Mapping[str, Sequence[str]]


@dataclass(frozen=True)
class Internals:
    """What an adapter needs from its engine.

    engine: its name in messages. package: its import name, with which the adapter's files begin. tested: the releases
    that have run. members: "module:Class.member" -> the parameters that it must start with, or () for any member.
    Members that differ between releases are written as alternatives: "module:old|module:new". if_present: members
    that are needed only by a release that has the member under which they are listed.
    """

    engine: str
    package: str
    tested: tuple[str, ...]
    members: Members = field(default_factory=dict)
    if_present: Mapping[str, Members] = field(default_factory=dict)

    def check(self, version: str, log: logging.Logger, problems: Iterable[str] = ()) -> None:
        """Raises BadInput, naming everything that is missing and these further problems. Warns about a release that
        has all of it but is untested.
        """
        needed = dict.fromkeys(self.imports(), ()) | dict(self.members)
        for feature, members in self.if_present.items():
            needed |= members if _problem(feature, ()) is None else {}
        found = [problem for name, parameters in needed.items() if (problem := _problem(name, parameters))]
        _source.cache_clear()
        if found := [*found, *problems]:
            raise self.refusal(version, found)
        if not any(re.match(rf"{re.escape(each)}(?!\d)", version) for each in self.tested):
            text = "kvpoll has not been tested with %s %s, but found every internal that it needs; tested: %s"
            log.warning(text, self.engine, version, ", ".join(self.tested))

    def refusal(self, version: str, problems: Iterable[str]) -> BadInput:
        """The error for a release that kvpoll cannot run in."""
        tested = f"{', '.join(self.tested[:-1])} or {self.tested[-1]}"
        return BadInput(
            f"kvpoll cannot run in {self.engine} {version}: {'; '.join(problems)}; install {self.engine} {tested}"
        )

    def imports(self) -> Iterator[str]:
        """Each "module:name" that a file of the adapter imports from the engine unconditionally."""
        for path in sorted(Path(__file__).with_name(self.package).glob("*.py")):
            for node in ast.parse(path.read_bytes()).body:
                if isinstance(node, ast.ImportFrom) and (node.module or "").partition(".")[0] == self.package:
                    yield from (f"{node.module}:{each.name}" for each in node.names)


def _problem(alternatives: str, parameters: Sequence[str]) -> str | None:
    """What is wrong with each of the alternatives, or None if one is as expected."""
    problems = []
    for name in alternatives.split("|"):
        shown = name.replace(":", ".")
        try:
            member = _find(name)
            found = tuple(inspect.signature(member).parameters) if parameters else ()
        except (AttributeError, TypeError):
            problems.append(f"{shown} is missing")
        except ImportError as error:
            is_own = f"{shown}.".startswith(f"{error.name}.")
            problems.append(f"{shown} is missing" if is_own else f"{shown} cannot be imported ({error})")
        else:
            if found[: len(parameters)] == tuple(parameters):
                return None
            problems.append(f"{shown} takes ({', '.join(found)}), not ({', '.join(parameters)}, ...)")
    return " and ".join(problems)


def _find(name: str) -> Any:
    """The member of that name; None for an attribute that only instances have. Raises ImportError, AttributeError."""
    module, _, path = name.partition(":")
    found: Any = import_module(module)
    for part in path.split("."):
        if hasattr(found, part):
            found = getattr(found, part)
        elif inspect.ismodule(found):
            found = import_module(f"{found.__name__}.{part}")
        elif inspect.isclass(found) and any(_declares(each, part) for each in found.__mro__):
            found = None
        else:
            raise AttributeError(name)
    return found


def _declares(kind: type, attribute: str) -> bool:
    """Does the source of a class annotate this attribute, or assign it to ``self``?"""
    pattern = rf"^ {{4}}{attribute}: |\bself\.{attribute}(: [^=\n]+)? = "
    return re.search(pattern, _source(kind), re.MULTILINE) is not None


@cache
def _source(kind: type) -> str:
    """The source of a class, or "". Finding it parses its whole module."""
    try:
        return inspect.getsource(kind)
    except (OSError, TypeError):
        return ""
