"""Finds the rows that no step takes. A proof says nothing about what such a row was meant to do."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from kvpoll.proof import counterexamples
from kvpoll.proof.claims.claim import Claim
from kvpoll.proof.results import TableRow
from kvpoll.proof.verdicts import ClaimResult, quoted
from kvpoll.spec.protocol import Profile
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
    rows = [row for table in claim.tables() for row in _rows_of_user(claim.profile, table)]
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


def _rows_of_user(profile: Profile, table: str) -> Iterator[Row]:
    """Yield the rows that the user's defects add, but not those that only complete a table."""
    role = profile.roles[table]
    in_effect = {row for cell in role.cells.values() for row in cell}
    for defect in profile.defects:
        if defect.is_shipped or table not in defect.lines:
            continue
        new_states, new_leases = defect.more[table]
        for _, line in defect.lines[table]:
            # A file must say what a new state does with each fact, and every lease with a new one.
            is_new = not set(line.states).isdisjoint([*new_states, *new_leases])
            is_needed = is_new or line.states[0] in role.leases
            only_completes = is_needed and line.row.end and not line.row.guards
            if line.row.defect and line.row in in_effect and not only_completes:
                yield line.row
