"""Finds the rows that no step takes. A proof says nothing about what such a row was meant to do."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from kvpoll.proof import counterexamples
from kvpoll.proof.claims.claim import Claim
from kvpoll.proof.results import TableRow
from kvpoll.proof.verdicts import ClaimResult, quoted
from kvpoll.spec.own_rows import own_rows
from kvpoll.spec.rows import Row


def unreached(results: Sequence[ClaimResult]) -> tuple[TableRow, ...] | None:
    """Return the rows that none of the inductions about one part took; None if one has failed."""
    reached: set[Row] = set()
    for result in results:
        if result.reached is None:
            return None
        reached |= result.reached
    claim = results[0].claim
    roles = [machine.role for machine in claim.machines.values()]
    rows = [row for role in roles for cell in role.cells.values() for row in cell]
    return quoted(claim, [row for row in rows if row not in reached])


def warnings_for(result: ClaimResult) -> Iterator[str]:
    """Warn of each row of the user's that no concrete step takes.

    An induction also takes steps that no run does, so it can show only that a row never fires.
    """
    if result.reached is None:
        return
    claim = result.claim
    rows = [row for table in claim.tables() for row in own_rows(claim.profile, table)]
    possible = [row for row in rows if row in result.reached]
    untaken = counterexamples.untaken(claim, possible) if possible else set()
    for row in rows:
        if row not in possible:
            yield _warning(claim, row, "never fires")
        elif row in untaken:
            yield _warning(claim, row, "did not fire in a search with a few ranks")


def _warning(claim: Claim, row: Row, problem: str) -> str:
    [quote] = quoted(claim, [row])
    return f"your row {quote} {problem}; check its states and guards, and the rows above it"
