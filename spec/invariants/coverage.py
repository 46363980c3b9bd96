"""Counts how many requests each invariant checked, and how many it exempted.

``spec/exemptions.toml`` declares every exemption with its bound. A monitor reports to a ``Tally``,
which is not part of its state and never affects a verdict.
"""

from __future__ import annotations

import tomllib
from collections import Counter
from collections.abc import Hashable, Iterable, Mapping
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path
from typing import Any, Final, NamedTuple

import msgspec

DISTINGUISHED: Final = 16_384
"""A tally remembers at least this many recent requests, so that it counts none of them twice."""

CALLS: Final = "events"
"""A user's invariant is counted in this unit: the events with which it was called."""


class Exemption(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Describes a case that a monitor lets pass.

    when: its condition.
    bound: what ends it, or which check applies instead.
    """

    when: str
    bound: str


class Scope(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Describes what the monitor of one invariant checks.

    unit: what is counted, such as "requests".
    subject: which of them are counted, such as "that failed on a rank".
    exempts: by name, the cases in which a request is not checked.
    relaxes: by name, the cases in which it is checked with a later deadline, or only in part.
    like: another invariant, whose exemptions apply too.
    """

    subject: str
    unit: str = "requests"
    exempts: dict[str, Exemption] = {}
    relaxes: dict[str, Exemption] = {}
    like: str = ""


@cache
def scopes() -> Mapping[str, Scope]:
    """Return the scope of every built-in invariant, by its id."""
    text = (Path(__file__).parents[1] / "exemptions.toml").read_text(encoding="utf-8")
    return msgspec.convert(tomllib.loads(text), dict[str, Scope])


@dataclass(frozen=True)
class Coverage:
    """Counts what one invariant checked in a run.

    unit: "requests", or "nodes" or "engines" for an invariant that is not about requests.
        A user's invariant counts the "events" with which it was called.
    checked: how many of them it applied to, without the exempted ones.
    exempted: name of an exemption -> how many it kept from being checked. Each counts under the
        first that applied.
    relaxed: name of an exemption -> how many it gave more time, or excused in part.

    In an exploration, a request counts under every heading that applied in some interleaving.
    """

    unit: str
    checked: int
    exempted: Mapping[str, int] = field(default_factory=dict)
    relaxed: Mapping[str, int] = field(default_factory=dict)

    def __add__(self, other: Coverage) -> Coverage:
        exempted = Counter(self.exempted) + Counter(other.exempted)
        relaxed = Counter(self.relaxed) + Counter(other.relaxed)
        return Coverage(
            unit=self.unit,
            checked=self.checked + other.checked,
            exempted=dict(exempted),
            relaxed=dict(relaxed),
        )


def unchecked(coverage: Mapping[str, Coverage]) -> dict[str, str]:
    """Return the reason, by invariant id, for each invariant that checked nothing."""
    return {
        name: _why_unchecked(name, counts)
        for name, counts in coverage.items()
        if not counts.checked
    }


def _why_unchecked(name: str, coverage: Coverage) -> str:
    if coverage.unit == CALLS:
        return "it was never called, because none of its events occurred"
    if coverage.exempted:
        return f"all its {coverage.unit} were exempt ({', '.join(coverage.exempted)})"
    return f"there were no {coverage.unit} {scopes()[name].subject}"


def never_called(coverage: Mapping[str, Coverage]) -> list[str]:
    """Return the names of the user's invariants that were not called once."""
    return [
        name for name, counts in coverage.items() if counts.unit == CALLS and not counts.checked
    ]


def coverage_json(coverage: Mapping[str, Coverage]) -> dict[str, Any]:
    """Return the keys "coverage" and "unchecked" of a result in JSON."""
    return {"coverage": msgspec.to_builtins(coverage), "unchecked": unchecked(coverage)}


def total_of(results: Iterable[Mapping[str, Any]]) -> dict[str, Coverage]:
    """Sum the coverage of results in JSON.

    Results of earlier releases have no counts. Raises ValueError for a damaged result.
    """
    total: dict[str, Coverage] = {}
    for result in results:
        coverage = msgspec.convert(result.get("coverage", {}), dict[str, Coverage])
        for name, counts in coverage.items():
            is_built_in = name in scopes()
            is_user_defined = counts.unit == CALLS
            if is_built_in or is_user_defined:
                total[name] = total[name] + counts if name in total else counts
    return total


class Tally:
    """Receives a monitor's reports. This base class discards them, as a serving rank does."""

    def count(self, subject: Hashable) -> None:
        """Report that the invariant applies to a request, node or engine. Repeats count once."""

    def exempt(self, name: str, subject: Hashable) -> None:
        """Report that the named exemption keeps a counted subject from being checked."""

    def relax(self, name: str, subject: Hashable) -> None:
        """Report that the named exemption gives a subject more time, or excuses it in part."""


class _Distinct:
    """Counts distinct keys in bounded memory. When the newer set fills, the older is dropped."""

    __slots__ = ("_newer", "_older", "total")

    def __init__(self) -> None:
        self._newer: set[Hashable] = set()
        self._older: set[Hashable] = set()
        self.total = 0

    def add(self, key: Hashable) -> bool:
        """Count a key. Returns whether it is new."""
        if key in self._newer or key in self._older:
            return False
        self._newer.add(key)
        self.total += 1
        if not self.total % DISTINGUISHED:
            self._older = self._newer
            self._newer = set()
        return True


class RunTally(Tally):
    """Counts what one monitor checks and exempts over one trace."""

    def __init__(self, invariant: str) -> None:
        self._unit = scopes()[invariant].unit
        self._counted = _Distinct()
        self._exempt = _Distinct()
        self._relaxations = _Distinct()
        self._exempted: Counter[str] = Counter()
        self._relaxed: Counter[str] = Counter()
        # Binding the method directly saves a call for most events.
        self.count = self._counted.add  # type: ignore[assignment,method-assign]

    def exempt(self, name: str, subject: Hashable) -> None:
        if self._exempt.add(subject):
            self._exempted[name] += 1

    def relax(self, name: str, subject: Hashable) -> None:
        if self._relaxations.add((name, subject)):
            self._relaxed[name] += 1

    @property
    def coverage(self) -> Coverage:
        """Return the counts so far."""
        checked = self._counted.total - self._exempt.total
        return Coverage(
            unit=self._unit,
            checked=checked,
            exempted=dict(self._exempted),
            relaxed=dict(self._relaxed),
        )


class _Applied(NamedTuple):
    """Records that an exemption was applied to a request, node or engine."""

    name: str
    subject: Hashable


class SearchTally(Tally):
    """Counts what one monitor checks over all steps of a search, which come in any order."""

    def __init__(self, invariant: str) -> None:
        self._unit = scopes()[invariant].unit
        self._in_step: set[Hashable] = set()
        self._checked: set[Hashable] = set()
        self._exempted: set[_Applied] = set()
        self._relaxed: set[_Applied] = set()

    def count(self, subject: Hashable) -> None:
        self._in_step.add(subject)

    def exempt(self, name: str, subject: Hashable) -> None:
        self._in_step.discard(subject)
        self._exempted.add(_Applied(name, subject))

    def relax(self, name: str, subject: Hashable) -> None:
        self._relaxed.add(_Applied(name, subject))

    def end_step(self) -> None:
        """Record as checked what this step has counted and not exempted."""
        self._checked |= self._in_step
        self._in_step.clear()

    @property
    def coverage(self) -> Coverage:
        """Return the counts so far."""
        # Sorting makes the order of the names independent of the sets' order.
        exempted = Counter(sorted(exemption.name for exemption in self._exempted))
        relaxed = Counter(sorted(exemption.name for exemption in self._relaxed))
        return Coverage(
            unit=self._unit,
            checked=len(self._checked),
            exempted=dict(exempted),
            relaxed=dict(relaxed),
        )
