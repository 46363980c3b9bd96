"""Proves one claim, and gives each of its properties a verdict."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace
from typing import NamedTuple

from kvpoll.proof import counterexamples
from kvpoll.proof.claims.claim import Claim, Property
from kvpoll.proof.counterexamples import Counterexample
from kvpoll.proof.induction import Induction
from kvpoll.proof.results import PropertyResult, ReplayedFact, TableRow
from kvpoll.proof.steps import Step
from kvpoll.proof.symbolic.solver import Undecided
from kvpoll.spec.rows import Row
from kvpoll.spec.source import BadInput


class ClaimResult(NamedTuple):
    """Holds the verdicts on a claim, and the rows that its induction took if that has finished."""

    claim: Claim
    properties: tuple[PropertyResult, ...]
    reached: frozenset[Row] | None


def prove_claim(claim: Claim) -> ClaimResult:
    """Prove a claim, given its assumptions and the claims that it relies on."""
    induction = Induction(claim)
    doubts: dict[Property, tuple[Row, ...]] = {}
    try:
        for doubted, rows in induction.doubts():
            doubts.setdefault(doubted, rows)
    except Undecided as error:
        return ClaimResult(claim, tuple(_without_induction(claim, str(error))), reached=None)

    found = counterexamples.find(claim, doubts)
    results = [_verdict(claim, wanted, doubts, found) for wanted in claim.properties]
    if not counterexamples.reaches_goal(claim):
        reason = f"{claim.goal} is never reached without faults, so a proof would mean nothing"
        results = [
            replace(result, verdict="not proved", reason=reason)
            if result.verdict == "proved"
            else result
            for result in results
        ]
    return ClaimResult(claim, tuple(results), frozenset(induction.reached))


def _without_induction(claim: Claim, reason: str) -> Iterator[PropertyResult]:
    """Yield the verdicts on a claim whose induction has given up. A search may still refute it."""
    found: Mapping[Property, Counterexample] = {}
    try:
        found = counterexamples.find(claim, claim.properties)
    except BadInput:
        raise
    except Exception as error:  # A guard or an update can raise anything.
        reason = f"{reason}; a concrete step raises {error!r}"
    for wanted in claim.properties:
        if wanted in found:
            yield _violated(claim, wanted, found[wanted])
        else:
            yield not_proved(claim, wanted, reason)


def not_proved(
    claim: Claim, wanted: Property, reason: str, rows: Iterable[Row] = ()
) -> PropertyResult:
    """Return the verdict on a property that has neither a proof nor a counterexample."""
    return PropertyResult(
        role=claim.role,
        name=wanted.name,
        sentence=wanted.sentence,
        verdict="not proved",
        reason=reason,
        rows=quoted(claim, rows),
    )


def quoted(claim: Claim, rows: Iterable[Row]) -> tuple[TableRow, ...]:
    """Quote rows of a claim's tables, each once."""
    roles = [machine.role for machine in claim.machines.values()]
    return tuple(
        TableRow.of(role, row)
        for row in dict.fromkeys(rows)
        for role in roles
        if any(row in cell for cell in role.cells.values())
    )


def _verdict(
    claim: Claim,
    wanted: Property,
    doubts: Mapping[Property, tuple[Row, ...]],
    found: Mapping[Property, Counterexample],
) -> PropertyResult:
    if wanted in found:
        return _violated(claim, wanted, found[wanted])
    if wanted not in doubts:
        return PropertyResult(claim.role, wanted.name, wanted.sentence, "proved")
    reason = "the induction fails, but no counterexample was found"
    return not_proved(claim, wanted, reason, doubts[wanted])


def _violated(claim: Claim, wanted: Property, found: Counterexample) -> PropertyResult:
    *earlier, last = found.steps
    decisive = [last] if found.cycle_from is None else found.steps[found.cycle_from :]
    if objection := claim.objection(wanted, found.start, decisive):
        rows = [row for step in decisive for row in step.rows if row.defect]
        return not_proved(claim, wanted, objection, rows)
    of_defects = [row for step in earlier for row in step.rows if row.defect]
    with_effect = [row for row in last.rows if row.defect or not row.end]
    return PropertyResult(
        role=claim.role,
        name=wanted.name,
        sentence=wanted.sentence,
        verdict="violated",
        reason=f"replayed on the concrete machine, where {claim.describe(found.start.history)}",
        rows=quoted(claim, [*of_defects, *(with_effect or last.rows)]),
        counterexample=tuple(_replayed(claim, step) for step in found.steps),
        cycle_from=found.cycle_from,
        remains="" if found.end is None else claim.describe_wait(found.end),
    )


def _replayed(claim: Claim, step: Step) -> ReplayedFact:
    return ReplayedFact(
        fact=step.fact,
        detail=step.detail,
        state=claim.describe_state(step.after),
        lease=getattr(step.after, "lease", None),
        actions=tuple(name for name, _ in step.actions),
        is_legal=step.is_legal,
    )
