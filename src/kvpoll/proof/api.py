"""Proves every claim under a profile, and gives each property its verdict."""

from __future__ import annotations

import os
import shlex
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace

from kvpoll.proof import counterexamples, scope
from kvpoll.proof.claims import CLAIMS
from kvpoll.proof.claims.claim import Claim, Property
from kvpoll.proof.counterexamples import Counterexample
from kvpoll.proof.induction import Induction
from kvpoll.proof.results import ProofResult, PropertyResult, ReplayedFact, TableResult, TableRow
from kvpoll.proof.symbolic.solver import Undecided
from kvpoll.sim.campaigns.plan import chosen_profile
from kvpoll.spec.protocol import REFERENCE, Profile, load
from kvpoll.spec.rows import Row
from kvpoll.spec.tables import Role


def prove(
    profile: str = REFERENCE,
    *,
    adapter: str = "",
    defects: Sequence[str | os.PathLike[str]] = (),
) -> ProofResult:
    """Prove the tables of the sender, the receiver and the registry.

    * profile: the protocol variant (``--profile``), such as "reference+waiting_timeout_s=30".
    * adapter: use the settings of "vllm" or "sglang" (``--adapter``).
    * defects: changes to the profile, by name or path (``--defect``).

    Raises BadInput for an unknown name or an invalid file.
    """
    if isinstance(defects, str | os.PathLike):
        defects = [defects]
    names = [os.fspath(defect) for defect in defects]
    chosen = chosen_profile(load(), profile, names, adapter=adapter)
    obstacles = tuple(scope.obstacles(chosen))

    tables: list[TableResult] = []
    if scope.uses_tables(chosen):
        for claim in CLAIMS.values():
            table = prove_table(claim, chosen)
            if obstacles:
                table = _withdrawn(table, {wanted.name: "" for wanted in claim.properties})
            tables.append(_withdrawn(table, _unproved_premises(claim, tables)))

    command = ["kvpoll", "prove", "--profile", profile]
    if adapter:
        command += ["--adapter", adapter]
    for name in names:
        command += ["--defect", name]
    assumptions = [assumption for claim in CLAIMS.values() for assumption in claim.assumptions]
    return ProofResult(
        profile=chosen.name,
        tables=tuple(tables),
        obstacles=obstacles,
        assumptions=tuple(dict.fromkeys(assumptions)),
        repeat=shlex.join(command),
    )


def prove_table(claim: Claim, profile: Profile) -> TableResult:
    """Prove one claim, given its assumptions and the claims that it relies on."""
    role = profile.roles[claim.role]
    induction = Induction(claim, profile)
    doubts: dict[Property, tuple[Row, ...]] = {}
    try:
        for doubted, rows in induction.doubts():
            doubts.setdefault(doubted, rows)
    except Undecided as error:
        undecided = [
            PropertyResult(claim.role, *wanted, "not proved", str(error))
            for wanted in claim.properties
        ]
        return TableResult(claim.role, claim.scope, tuple(undecided), unreached=None)

    found = counterexamples.find(claim, induction.machine, doubts)
    results = []
    for wanted in claim.properties:
        if wanted in found:
            results.append(_violated(claim, role, wanted, found[wanted]))
        elif wanted in doubts:
            reason = "the induction fails at this step, but no counterexample was found"
            quoted = _quoted(role, doubts[wanted])
            results.append(PropertyResult(claim.role, *wanted, "not proved", reason, quoted))
        elif not induction.reaches_goal:
            reason = f"{claim.goal} is never reached, so a proof would mean nothing"
            results.append(PropertyResult(claim.role, *wanted, "not proved", reason))
        else:
            results.append(PropertyResult(claim.role, *wanted, "proved"))
    unreached = [
        row for cell in role.cells.values() for row in cell if row not in induction.reached
    ]
    return TableResult(claim.role, claim.scope, tuple(results), _quoted(role, unreached))


def _violated(claim: Claim, role: Role, wanted: Property, found: Counterexample) -> PropertyResult:
    facts = [
        ReplayedFact(
            fact=step.fact,
            detail=step.detail,
            state=step.after[0],
            lease=step.after.lease if role.leases else None,
            actions=tuple(name for name, _ in step.actions),
        )
        for step in found.steps
    ]
    *earlier, last = found.steps
    of_defects = [row for step in earlier for row in step.rows if row.defect]
    with_effect = [row for row in last.rows if row.defect or not row.end]
    return PropertyResult(
        role=claim.role,
        name=wanted.name,
        sentence=wanted.sentence,
        verdict="violated",
        reason=f"replayed on the concrete machine, where {claim.describe(found.start.history)}",
        rows=_quoted(role, [*of_defects, *(with_effect or last.rows)]),
        counterexample=tuple(facts),
    )


def _quoted(role: Role, rows: Iterable[Row]) -> tuple[TableRow, ...]:
    return tuple(TableRow.of(role, row) for row in dict.fromkeys(rows))


def _unproved_premises(claim: Claim, earlier: Sequence[TableResult]) -> dict[str, str]:
    """Return a reason for each property whose proof relies on one that is not proved."""
    results = [result for table in earlier for result in table.properties]
    proved = {result.name for result in results if result.verdict == "proved"}
    return {
        dependent.name: f"it relies on {premise.name}"
        for dependent, premise in claim.relies_on
        if premise.name not in proved
    }


def _withdrawn(table: TableResult, reasons: Mapping[str, str]) -> TableResult:
    """Take back the proofs of these properties. Counterexamples stay valid."""
    results = []
    for result in table.properties:
        if result.verdict == "proved" and result.name in reasons:
            result = replace(result, verdict="not proved", reason=reasons[result.name])
        results.append(result)
    return replace(table, properties=tuple(results))
