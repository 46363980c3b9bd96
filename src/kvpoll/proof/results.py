"""Holds the result of a proof, as data and as text."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any, Literal

from kvpoll.proof.claims.claim import Assumption
from kvpoll.spec.conclusion import Conclusion
from kvpoll.spec.protocol import SPEC
from kvpoll.spec.rows import Row
from kvpoll.spec.tables import Role


@dataclass(frozen=True)
class TableRow:
    """Quotes a row. ``place`` is its "file:line", and ``defect`` is "" for the reference."""

    place: str
    text: str
    defect: str

    @classmethod
    def of(cls, role: Role, row: Row) -> TableRow:
        """Quote a row with the states and the fact or leases that it applies to."""
        cells = [cell for cell, rows in role.cells.items() if row in rows]
        states = ", ".join(dict.fromkeys(state for state, _ in cells))
        triggers = ", ".join(dict.fromkeys(trigger for _, trigger in cells))
        head = f"[{triggers}] {states}" if triggers in role.facts else f"{states} with {triggers}"
        place = row.place.removeprefix(f"{SPEC.parent}/")
        return cls(place=place, text=f"{head}{row}", defect=row.defect)

    def __str__(self) -> str:
        return f"{self.place}: {self.text}"


@dataclass(frozen=True)
class ReplayedFact:
    """Gives one step of a counterexample. ``state`` and ``lease`` are those after it."""

    fact: str
    detail: Any
    state: str
    lease: str | None
    actions: tuple[str, ...]
    is_legal: bool = True

    def __str__(self) -> str:
        call = self.fact if self.detail is None else f"{self.fact} {self.detail!r}"
        if not self.is_legal:
            return f"{call} is illegal in {self.state}"
        state = f"{self.state} with {self.lease}" if self.lease else self.state
        # Timers would hide the actions that matter.
        actions = ", ".join(name for name in self.actions if not name.endswith("Deadline"))
        return f"{call} -> {state}: {actions}" if actions else f"{call} -> {state}"


@dataclass(frozen=True)
class PropertyResult:
    """Gives the verdict on one property of one table.

    * verdict: "violated" always has a counterexample. "not proved" claims no bug.
    * reason: why it is not proved, or the ranks of the counterexample.
    * rows: those of the failing step, and those of defects on the way to it.
    * counterexample: the facts that violate it on the concrete machine.
    * cycle_from: for a hang or a leak, the index from which those facts repeat for ever. It is
      their number if the run is stuck, and None if the last fact violates the property.
    * remains: what is left in such a run.
    """

    role: str
    name: str
    sentence: str
    verdict: Literal["proved", "violated", "not proved"]
    reason: str = ""
    rows: tuple[TableRow, ...] = ()
    counterexample: tuple[ReplayedFact, ...] = ()
    cycle_from: int | None = None
    remains: str = ""

    def explanation(self) -> Iterator[str]:
        """Yield the lines that explain a failure."""
        if self.reason:
            yield self.reason
        for number, fact in enumerate(self.counterexample, 1):
            yield f"{number}. {fact}"
        if self.cycle_from is not None:
            yield f"{self._describe_cycle(self.cycle_from + 1)}: {self.remains}"
        for row in self.rows:
            yield f"row {row}"

    def _describe_cycle(self, first: int) -> str:
        last = len(self.counterexample)
        if first > last:
            return "then it is stuck"
        if first == last:
            return f"step {last} repeats for ever"
        return f"steps {first} to {last} repeat for ever"


@dataclass(frozen=True)
class TableResult:
    """Gives the verdicts on one table, or on another part of the protocol.

    * scope: for which sizes its properties are claimed.
    * unreached: the rows that no step has taken, or None if the induction did not finish.
    """

    role: str
    scope: str
    properties: tuple[PropertyResult, ...]
    unreached: tuple[TableRow, ...] | None


@dataclass(frozen=True, repr=False)
class ProofResult:
    """Gives the result of ``prove``. As text, it explains every failure.

    * obstacles: the parts of the profile that the proof cannot cover.
    * assumptions: what it assumes of the code around the tables, and what checks that.
    * repeat: the command that repeats it.
    * warnings: your rows that never fire. The proof then says nothing about your change.
    """

    profile: str
    tables: tuple[TableResult, ...]
    obstacles: tuple[str, ...]
    assumptions: tuple[Assumption, ...]
    repeat: str
    warnings: tuple[str, ...] = ()

    @property
    def failures(self) -> list[PropertyResult]:
        """Return the properties that are violated or not proved."""
        results = [result for table in self.tables for result in table.properties]
        return [result for result in results if result.verdict != "proved"]

    @property
    def conclusion(self) -> Conclusion:
        """Return the verdict on the whole, and what is missing for one."""
        if any(failure.verdict == "violated" for failure in self.failures):
            return Conclusion(is_broken=True, idle=self.warnings)
        names = ", ".join(f"{failure.role} {failure.name}" for failure in self.failures)
        reasons = self.obstacles or ([f"these are not proved: {names}"] if names else [])
        remedy = "check your change with `kvpoll explore` or `kvpoll run`"
        return Conclusion(undecided=[f"{text}; {remedy}" for text in reasons], idle=self.warnings)

    @property
    def is_proved(self) -> bool:
        """Return whether every property is proved, and every row of yours can fire."""
        return bool(self.conclusion)

    def __bool__(self) -> bool:
        """Keep ``assert prove()`` from passing whatever the result."""
        return self.is_proved

    def as_json(self) -> dict[str, Any]:
        """Return the object that ``kvpoll prove --json`` prints."""
        assumptions = [assumption._asdict() for assumption in self.assumptions]
        verdict = {"proved": self.is_proved, **self.conclusion.as_json()}
        return {**verdict, **dataclasses.asdict(self), "assumptions": assumptions}

    def __repr__(self) -> str:
        lines = [f"{self.profile}: {'proved' if self.is_proved else 'not proved'}", *self.obstacles]
        for failure in self.failures:
            lines.append(f"{failure.verdict}: {failure.role} {failure.name}: {failure.sentence}")
            lines += [f"  {line}" for line in failure.explanation()]
        lines += [f"no verdict: {text}" for text in self.warnings]
        return "\n".join([*lines, f"to repeat: {self.repeat}"])
