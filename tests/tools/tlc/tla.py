"""Writes the tables of one profile as the TLA+ module that ``Pair.tla`` reads.

The module is generated for each run of TLC and never committed, so TLC and the ranks use the same
rows and share nothing else. Pair.tla implements the guards, updates and actions a second time, by
hand.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from kvpoll.spec.protocol import Profile
from kvpoll.spec.rows import ILLEGAL, Row
from kvpoll.spec.tables import Role
from kvpoll.spec.vocabulary import POLL_NUMBERS, TERMINAL_POLLS

HEAD = """\
---- MODULE Tables ----
(* Profile {profile}. Role.State.Fact is the rows that are tried, in order;
   Role.Poll.Lease those of a pair of states.
   guards: <<name, must it hold?>>. to: "" stays.
   fails: a first cause is remembered. orders: <<action, argument>>. *)
"""


def tables(profile: Profile, faults: Iterable[str]) -> str:
    """The text of the TLA+ module. faults: the fault kinds, of which one may occur."""
    said = {
        "Faults": {*faults},
        "Poll": POLL_NUMBERS,
        "Terminal": TERMINAL_POLLS,
        "Decisions": {
            name: value for name, value in profile.values.items() if isinstance(value, str)
        },
        **{
            name.capitalize(): _role(profile.roles[name])
            for name in ("sender", "receiver", "router")
        },
    }
    lines = [f"{name} == {written(value)}" for name, value in said.items()]
    return "\n".join([HEAD.format(profile=profile.name), *lines, "====\n"])


def _role(role: Role) -> dict[str, dict[str, list[Any]]]:
    found: dict[str, dict[str, list[Any]]] = {}
    for state, heard in sorted(role.cells):
        found.setdefault(state, {})[heard] = [_row(row, role) for row in role.rows(state, heard)]
    return found


def _row(row: Row, role: Role) -> dict[str, Any]:
    return {
        "guards": [
            (guard.removeprefix("not "), not guard.startswith("not ")) for guard in row.guards
        ],
        "to": row.to,
        "is_lease": row.to in role.leases,
        "is_illegal": row.end == ILLEGAL,
        "fails": bool(row.cause),
        "updates": row.updates,
        "orders": [(name, words[0] if words else "") for name, words in row.actions],
    }


def written(value: Any) -> str:
    """A value in TLA+ syntax. A record of records has one line per field."""
    match value:
        case bool() | int():
            return str(value).upper()
        case str():
            return f'"{value}"'
        case set() | frozenset():
            return f"{{{', '.join(map(written, sorted(value)))}}}"
        case dict():
            gap = "\n  " if any(isinstance(each, dict) for each in value.values()) else " "
            return (
                f"[{','.join(f'{gap}{name} |-> {written(each)}' for name, each in value.items())}]"
            )
    return f"<<{', '.join(map(written, value))}>>"
