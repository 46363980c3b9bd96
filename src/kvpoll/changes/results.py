"""Holds what the check of a change has found."""

from __future__ import annotations

from dataclasses import asdict, dataclass
from typing import Any

from kvpoll.spec.conclusion import Conclusion


@dataclass(frozen=True)
class Finding:
    """Describes one violation.

    * name: the id of an invariant, or a role and its property.
    * says: what has gone wrong, in a sentence.
    * evidence: the lines that show it.
    """

    name: str
    says: str
    evidence: tuple[str, ...]


@dataclass(frozen=True)
class Part:
    """Gives the result of the proof, or of one scenario.

    * size: how much it has checked, such as "1,200 states".
    * undecided: why it has no verdict.
    * repeat: the command that shows its first finding, or repeats it if it is undecided.
    """

    tool: str
    title: str
    size: str
    findings: tuple[Finding, ...] = ()
    undecided: tuple[str, ...] = ()
    repeat: str = ""

    @property
    def verdict(self) -> str:
        """Return "holds", "breaks" or "inconclusive"."""
        return Conclusion(is_broken=bool(self.findings), undecided=self.undecided).verdict


@dataclass(frozen=True)
class ChangeResult:
    """Gives the verdict on a change.

    * parts: what has run. It ends with the first that has found a violation.
    * rows: how many rows the change adds.
    * unreached: those that neither the explorer nor the simulator has taken.
    * idle: what else keeps the check from a verdict.
    """

    profile: str
    parts: tuple[Part, ...]
    rows: int
    unreached: tuple[str, ...]
    idle: tuple[str, ...]

    @property
    def conclusion(self) -> Conclusion:
        """Return the verdict on the whole, and what is missing for one."""
        if any(part.findings for part in self.parts):
            return Conclusion(is_broken=True)
        remedy = "check its states and guards, and the rows above it"
        unreached = [f"nothing reached your row {row}; {remedy}" for row in self.unreached]
        undecided = [text for part in self.parts for text in part.undecided]
        return Conclusion(undecided=undecided, idle=[*self.idle, *unreached])

    def as_json(self) -> dict[str, Any]:
        """Return the object that ``kvpoll check --json`` prints."""
        parts = [{**asdict(part), "verdict": part.verdict} for part in self.parts]
        return {**self.conclusion.as_json(), **asdict(self), "parts": parts}
