"""Finds the rows that a user's defects add. A check says nothing about one that never fires."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator

from kvpoll.spec.protocol import Profile
from kvpoll.spec.rows import Row


def own_rows(profile: Profile, table: str) -> Iterator[Row]:
    """Yield the rows that the user's defects add, but not those that only complete a table."""
    role = profile.roles[table]
    for defect in profile.defects:
        if defect.is_shipped or table not in defect.lines:
            continue
        in_effect = {row for cell in role.cells.values() for row in cell}
        new_states, new_leases = defect.more[table]
        for _, line in defect.lines[table]:
            # A file must say what a new state does with each fact, and every lease with a new one.
            is_new = not set(line.states).isdisjoint([*new_states, *new_leases])
            is_needed = is_new or line.states[0] in role.leases
            only_completes = is_needed and line.row.end and not line.row.guards
            if line.row.defect and line.row in in_effect and not only_completes:
                yield line.row


def unfired_rows(profile: Profile, fired: Collection[Row]) -> list[str]:
    """Return the "file:line" of each row of the user's that is not among these."""
    rows = [row for table in profile.roles for row in own_rows(profile, table)]
    return list(dict.fromkeys(row.place for row in rows if row not in fired))


def idle_rows(places: Iterable[str]) -> list[str]:
    """Describe the user's rows that never fired, given the "file:line" of each."""
    return [
        f"your row at {place} never fired; use a scenario that reaches it, "
        "or check its states and guards, and the rows above it"
        for place in places
    ]
