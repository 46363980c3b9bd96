"""The one rule by which every checker gets its result: a check succeeds only if it has checked.

A checker lists what it has found in a ``Conclusion``. Exit statuses, the outcomes of tests and the
truth values of results all come from there.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from enum import IntEnum
from typing import Any


class Status(IntEnum):
    """The result of a check. Its number is the exit status of a command."""

    HOLDS = 0
    BREAKS = 1
    INCONCLUSIVE = 4


@dataclass(frozen=True)
class Conclusion:
    """What a check has found. Each sentence says what is missing, and how to get it.

    * is_broken: something broke, or an expected violation did not come.
    * undecided: why the check did not reach its end, as in an incomplete search.
    * idle: what the user asked for and never took effect, such as a fault or an invariant.
    * doubts: what a check has left out and the user can add, such as a fault that was cut short.
    * tolerated: the violations that only a wildcard allows.
    * misses: the drawn faults that missed while others fired, as in most healthy runs.

    It is true only if its status is ``HOLDS``.
    """

    is_broken: bool = False
    undecided: Sequence[str] = ()
    idle: Sequence[str] = ()
    doubts: Sequence[str] = ()
    tolerated: Sequence[str] = ()
    misses: Sequence[str] = ()

    def status(self, *, require_checked: bool = False) -> Status:
        """Return the result. With ``require_checked``, the warnings count too."""
        if self.is_broken or (require_checked and self.tolerated):
            return Status.BREAKS
        if self.missing or (require_checked and self.untested):
            return Status.INCONCLUSIVE
        return Status.HOLDS

    @property
    def verdict(self) -> str:
        """The status as a word: "holds", "breaks" or "inconclusive"."""
        return self.status().name.lower()

    @property
    def missing(self) -> list[str]:
        """What keeps the check from a verdict, unless something broke."""
        return [*self.undecided, *self.idle]

    @property
    def untested(self) -> list[str]:
        """What keeps the check from a verdict with ``require_checked``."""
        return [*self.missing, *self.doubts, *self.misses]

    @property
    def warnings(self) -> list[str]:
        """What counts only with ``require_checked``."""
        return [*self.doubts, *self.misses, *self.tolerated]

    def as_one_of_several(self) -> Conclusion:
        """Return what holds for a sample, if another may still show the effects that it lacks."""
        return replace(self, idle=(), misses=[*self.idle, *self.misses])

    def as_json(self) -> dict[str, Any]:
        """Return the key "verdict", and "missing" if that is "inconclusive"."""
        if self.status() is Status.INCONCLUSIVE:
            return {"verdict": self.verdict, "missing": self.missing}
        return {"verdict": self.verdict}

    def __bool__(self) -> bool:
        return self.status() is Status.HOLDS


def of_all(checks: Sequence[Conclusion]) -> Conclusion:
    """Conclude separate checks, of which each needs a verdict of its own."""
    return Conclusion(
        is_broken=any(check.is_broken for check in checks),
        undecided=_in_any(check.undecided for check in checks),
        idle=_in_any(check.idle for check in checks),
        doubts=_in_any(check.doubts for check in checks),
        tolerated=_in_any(check.tolerated for check in checks),
        misses=_in_any(check.misses for check in checks),
    )


def of_samples(samples: Sequence[Conclusion]) -> Conclusion:
    """Conclude the seeds or generated scenarios of one check. An effect in one of them suffices."""
    if not samples:
        return Conclusion(undecided=["nothing has run; give at least one seed or result"])
    return Conclusion(
        is_broken=any(sample.is_broken for sample in samples),
        undecided=_in_any(sample.undecided for sample in samples),
        idle=_in_every([sample.idle for sample in samples]),
        doubts=_in_every([sample.doubts for sample in samples]),
        tolerated=_in_any(sample.tolerated for sample in samples),
        misses=_in_every([sample.misses for sample in samples]),
    )


def _in_any(groups: Iterable[Sequence[str]]) -> list[str]:
    return list(dict.fromkeys(text for group in groups for text in group))


def _in_every(groups: Sequence[Sequence[str]]) -> list[str]:
    return [text for text in groups[0] if all(text in group for group in groups)]
