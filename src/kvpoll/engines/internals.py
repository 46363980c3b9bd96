"""Checks at startup that the installed engine has every internal that its adapter uses.

It runs before the adapter is imported, so that a missing name gives one clear error and no
``ImportError``. The names that the adapter imports are read from its source. Those that it only
uses at run time are listed by the adapter.

Only what every server needs can refuse a release. The rest belongs to a ``Feature``, which a
missing name turns off: a server that uses the feature is refused (``require``), and any other one
starts. The adapter asks ``has`` before it touches a feature that it can do without. A name that
tells whether a feature is in use is never part of that feature.

Every other name that the adapter touches is a ``Use``, listed under its purpose. A missing one
refuses the release too, unless its purpose belongs to a feature, or is declared ``harmless``.

Wherever a function is listed, it counts as missing if it no longer has its declared signature.
"""

from __future__ import annotations

import ast
import inspect
import logging
import re
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cache
from importlib import import_module
from pathlib import Path
from typing import Any

from kvpoll.engines.signatures import mismatch
from kvpoll.engines.uses import Release, Use, forget_sources, release_of
from kvpoll.spec.source import BadInput

Members = Sequence[str]


@dataclass(frozen=True, eq=False)
class Feature:
    """Declares a part of an adapter that only some servers need.

    * name: its name in messages, such as "LoRA adapters".
    * remedy: how to run without it, such as "drop --enable-lora"; "" if no server requires it.
    * members, if_present: as in ``Internals``.
    * purposes: the keys of ``Internals.uses`` whose names only this feature needs.

    A name that is listed here does not refuse the release even if a file of the adapter imports it,
    so import that file only if the feature is there.
    """

    name: str
    remedy: str
    members: Members = ()
    if_present: Mapping[str, Members] = field(default_factory=dict)
    purposes: tuple[str, ...] = ()


@dataclass(frozen=True)
class Internals:
    """Declares what an adapter needs from its engine.

    * engine: the engine's name in messages.
    * package: its import name, which is also the name of the adapter's folder.
    * tested: the releases that the test suite runs.
    * members: names such as "module:Class.member". One that differs between releases is written as
      "module:old|module:new".
    * if_present: members that are needed only if the release has the member that is their key.
    * features: the parts that a missing name turns off.
    * uses: all other names, by what the adapter needs them for.
    * harmless: the keys of ``uses`` on which right KV does not depend. A name that is missing there
      gives only a warning.
    * signatures: by class or module, relative to the package: the ``signatures`` of those of its
      functions that are listed above. A function that differs between releases has several.
    """

    engine: str
    package: str
    tested: tuple[str, ...]
    members: Members = ()
    if_present: Mapping[str, Members] = field(default_factory=dict)
    features: Sequence[Feature] = ()
    uses: Mapping[str, Sequence[Use]] = field(default_factory=dict)
    harmless: Collection[str] = ()
    signatures: Mapping[str, Sequence[str]] = field(default_factory=dict)
    _missing: dict[str, list[str]] = field(
        default_factory=dict, init=False, repr=False, compare=False
    )
    _lacking: dict[Feature, list[str]] = field(
        default_factory=dict, init=False, repr=False, compare=False
    )

    def check(self, version: str, log: logging.Logger, problems: Iterable[str] = ()) -> None:
        """Raise BadInput, naming all missing members and the caller's own ``problems``, if any.

        A feature that is off, a ``harmless`` missing name and an untested release give warnings.
        """
        optional = {
            name
            for feature in self.features
            for names in feature.members
            for name in names.split("|")
        }
        imported = [name for name in self.imports() if name not in optional]
        found = [*self._problems([*imported, *self.members], self.if_present), *problems]
        missing = self.missing_uses(version)
        self._missing.clear()
        self._missing.update(missing)
        self._lacking.clear()
        off = [feature for feature in self.features if not self.has(feature)]
        _source.cache_clear()
        forget_sources()
        of_features = {purpose for feature in self.features for purpose in feature.purposes}
        for purpose, causes in missing.items():
            if purpose in self.harmless:
                text = "kvpoll has found that in %s %s, %s, so this may not work: %s"
                log.warning(text, self.engine, version, " and ".join(causes), purpose)
            elif purpose not in of_features:
                found += self._problems_of(purpose)
        if found:
            raise self.refusal(version, found)
        for feature in off:
            text = "kvpoll runs without support for %s in %s %s: %s"
            log.warning(text, feature.name, self.engine, version, "; ".join(self.lacks(feature)))
        if not any(re.match(rf"{re.escape(release)}(?!\d)", version) for release in self.tested):
            if missing:
                outcome = "and has not found some internals"
            elif off:
                outcome = "but found every internal that it needs for a plain model"
            else:
                outcome = "but found every internal that it needs"
            text = "kvpoll has not been tested with %s %s, %s; tested: %s"
            log.warning(text, self.engine, version, outcome, ", ".join(self.tested))

    def reference(self, version: str) -> Release:
        """Return the tested release that one of this version is expected to be like.

        That is the last one up to it. A build from a checkout without tags has a version such as
        0.1.dev7, and is compared with the newest.
        """
        tested = [release_of(release) for release in self.tested]
        return max((each for each in tested if each <= release_of(version)), default=tested[-1])

    def expected_uses(self, version: str) -> Iterator[tuple[str, Use]]:
        """Yield the rows of ``uses`` that a release should have, each with its purpose."""
        reference = self.reference(version)
        for purpose, rows in self.uses.items():
            yield from ((purpose, row) for row in rows if row.applies_to(reference))

    def missing_uses(self, version: str) -> dict[str, list[str]]:
        """Return by purpose what is wrong with the names in ``uses``. This imports none of them."""
        missing: dict[str, list[str]] = {}
        for purpose, row in self.expected_uses(version):
            for name, is_there in row.look_up(self.package).items():
                if problem := self._mismatch(name) if is_there else f"{name} is missing":
                    missing.setdefault(purpose, []).append(problem)
        return missing

    def signatures_of(self, name: str) -> list[str]:
        """Return the declared signatures of the function with this full name."""
        owner, _, function = name.removeprefix(f"{self.package}.").rpartition(".")
        return [each for each in self.signatures.get(owner, ()) if each.startswith(f"{function}(")]

    def _mismatch(self, name: str) -> str | None:
        return mismatch(name, self.signatures_of(name))

    def _problems(self, members: Members, if_present: Mapping[str, Members]) -> list[str]:
        """Return what is wrong with these members, and with those of ``if_present`` that apply."""
        needed = list(members)
        for condition, dependents in if_present.items():
            if not all(map(_absence, condition.split("|"))):
                needed += dependents
        return list(filter(None, map(self._problem, dict.fromkeys(needed))))

    def _problem(self, alternatives: str) -> str | None:
        """Return what is wrong with each of the alternatives, or None if one is as expected."""
        problems = []
        for name in alternatives.split("|"):
            problem = _absence(name) or self._mismatch(name.replace(":", "."))
            if problem is None:
                return None
            problems.append(problem)
        return " and ".join(problems)

    def _problems_of(self, purpose: str) -> list[str]:
        """Return what the last ``check`` has found wrong with the names for this purpose."""
        return [f"{problem}, for {purpose}" for problem in self._missing.get(purpose, ())]

    def lacks(self, feature: Feature) -> list[str]:
        """Return what is wrong with a feature's members. The result is cached until ``check``."""
        if feature not in self._lacking:
            self._lacking[feature] = self._problems(feature.members, feature.if_present) + [
                problem for purpose in feature.purposes for problem in self._problems_of(purpose)
            ]
        return self._lacking[feature]

    def has(self, feature: Feature) -> bool:
        """Return whether the installed release has everything that this feature needs."""
        return not self.lacks(feature)

    def require(self, version: str, used: Iterable[Feature]) -> None:
        """Raise BadInput, with cause and remedy, if a feature that the server uses is off."""
        refused = [
            f"{feature.name}, because {' and '.join(self.lacks(feature))} ({feature.remedy})"
            for feature in dict.fromkeys(used)
            if not self.has(feature)
        ]
        if refused:
            raise BadInput(
                f"kvpoll cannot run in {self.engine} {version} with {', or with '.join(refused)}; "
                f"{self._install()}"
            )

    def refusal(self, version: str, problems: Iterable[str]) -> BadInput:
        """Return the error for a release that kvpoll cannot run in."""
        return BadInput(
            f"kvpoll cannot run in {self.engine} {version}: {'; '.join(problems)}; "
            f"{self._install()}"
        )

    def _install(self) -> str:
        return f"install {self.engine} {', '.join(self.tested[:-1])} or {self.tested[-1]}"

    def imports(self) -> Iterator[str]:
        """Yield each "module:name" that the adapter imports from the engine unconditionally."""
        for path in sorted(Path(__file__).with_name(self.package).glob("*.py")):
            for node in ast.parse(path.read_bytes()).body:
                if (
                    isinstance(node, ast.ImportFrom)
                    and (node.module or "").partition(".")[0] == self.package
                ):
                    yield from (f"{node.module}:{alias.name}" for alias in node.names)


def _absence(name: str) -> str | None:
    """Return why a member cannot be had, or None if it can."""
    shown = name.replace(":", ".")
    try:
        _find(name)
    except (AttributeError, TypeError):
        return f"{shown} is missing"
    except ImportError as error:
        is_own = f"{shown}.".startswith(f"{error.name}.")
        return f"{shown} is missing" if is_own else f"{shown} cannot be imported ({error})"
    except Exception as error:  # An engine's module runs any code when it is imported.
        return f"{shown} cannot be imported ({type(error).__name__}: {error})"
    return None


def _find(name: str) -> Any:
    """Return the member of that name; None for an attribute that only instances have.

    Raises ImportError, AttributeError.
    """
    module, _, path = name.partition(":")
    found: object = import_module(module)
    for part in path.split("."):
        if hasattr(found, part):
            found = getattr(found, part)
        elif inspect.ismodule(found):
            found = import_module(f"{found.__name__}.{part}")
        elif inspect.isclass(found) and any(_declares(base, part) for base in found.__mro__):
            found = None
        else:
            raise AttributeError(name)
    return found


def _declares(kind: type, attribute: str) -> bool:
    """Return whether a class's source annotates this attribute, or assigns it to ``self``."""
    pattern = rf"^ {{4}}{attribute}: |\bself\.{attribute}(: [^=\n]+)? = "
    return re.search(pattern, _source(kind), re.MULTILINE) is not None


@cache
def _source(kind: type) -> str:
    """Return the source of a class, or "". Finding it parses its whole module."""
    try:
        return inspect.getsource(kind)
    except (OSError, TypeError):
        return ""
