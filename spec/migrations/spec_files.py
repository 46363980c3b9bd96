"""Spec files (``kvpoll.toml``) of the first release, converted to changes of today's protocol.

A user's file is a copy of the released one with edits. ``released_spec.json`` holds what the
released file decided, so the edits can be found. Those of rules become part of a profile's label,
and those of rows become a defect.
"""

from __future__ import annotations

import dataclasses
import functools
import hashlib
import itertools
import json
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final, NamedTuple

from kvpoll.spec.invariants import Bounds
from kvpoll.spec.protocol import Profile, Protocol, labelled, load
from kvpoll.spec.rows import IGNORED, Row
from kvpoll.spec.source import BadInput, Source, nearest
from kvpoll.spec.tables import PAIRS

Table = dict[str, Any]

WORDS: Final = {
    "abort_was_early": "abort_was_asked",
    "abort_is_owed": "abort_was_asked",
    "has_no_owner": "not is_owned",
    "destinations_were_complete": "destinations_are_complete",
    "has_no_routes": "not has_routes",
    "not_all_have_drained": "not all_have_drained",
    "a_sibling_lives": "other_ranks_live",
    "remembers_failure": "not remembers_success",
    "a_later_life_is_listed": "newer_process_is_listed",
    "own": "mark_owned",
    "adopt": "share_room",
    "expect": "note_expected",
    "no_attempt": "reset_attempts",
    "meet_server": "await_new_server",
    "enter_rank": "list_rank",
    "remove_rank": "unlist_rank",
    "enter_dp_rank": "note_dp_rank",
    "believe_epoch": "note_epoch",
    "enter_collective": "note_entry",
}
"""Guards and updates that have been renamed."""

IN_PYTHON: Final = f"{__name__}.SpecFile(FILE).protocol() in Python"
"""The way to use a file that edits the bounds of invariants."""

PROSE: Final = ("title", "source", "defect", "transition", "joint")


class Converted(NamedTuple):
    """One profile of a spec file.

    * label: today's profile with the changed rules.
    * defect: the text of a defect file with the changed rows, or "".
    """

    label: str
    defect: str


class _Cell(NamedTuple):
    """A cell of a role's table. ``other`` is a fact or, with ``is_pair``, a state of the lease."""

    role: str
    state: str
    other: str
    is_pair: bool


def essence(data: Table) -> Table:
    """Return what a spec file decides, without its prose.

    That is its profiles, bounds and rows, and a digest of the rest of each role.
    """
    rows = []
    rest = {}
    for name, role in data["role"].items():
        lease = role.get("lease", {})
        for row in (*role["transition"], *lease.get("transition", ()), *lease.get("joint", ())):
            rows.append({"role": name, **_without(row, PROSE)})
        rest[name] = _digest_of_rest(role, lease)
    profiles = {
        name: {"base": profile.get("base"), "rules": profile.get("rules", {})}
        for name, profile in data["profile"].items()
    }
    return {"bounds": data["bounds"], "rest": rest, "profiles": profiles, "rows": rows}


def _without(table: Table, keys: tuple[str, ...]) -> Table:
    return {key: value for key, value in table.items() if key not in keys}


def _digest_of_rest(role: Table, lease: Table) -> str:
    parts = [_without(part, (*PROSE, "lease")) for part in (role, lease)]
    for part in parts:
        if "facts" in part:
            part["facts"] = sorted(part["facts"])
    return hashlib.sha256(json.dumps(parts, sort_keys=True).encode()).hexdigest()[:12]


@functools.cache
def _released() -> Table:
    found: Table = json.loads(
        Path(__file__).with_name("released_spec.json").read_text(encoding="utf-8")
    )
    return found


class SpecFile:
    """One spec file.

    Raises BadInput if it is not one, or has an edit that today's protocol cannot express.
    """

    def __init__(self, path: Path | str) -> None:
        source = Source(path)
        self.source = source
        if source.data.get("version") != 1:
            raise source.error(
                ("version",), "a spec file of the first release, with `version = 1`, was expected"
            )
        try:
            self._own = essence(source.data)
            self.profiles = {name: self._convert(name) for name in self._own["profiles"]}
            self.bounds: Bounds = load().bounds._replace(**self._own["bounds"])
        except BadInput:
            raise
        except (KeyError, TypeError, AttributeError, ValueError, RecursionError) as error:
            raise source.error(
                (), f"the spec file is incomplete or damaged ({error!r}); restore it"
            ) from None
        for role in self._own["rest"].keys() | _released()["rest"].keys():
            if self._own["rest"].get(role) != _released()["rest"].get(role):
                problem = (
                    f"the states, facts, or ignored, illegal or stale cells of {role!r} were edited"
                )
                raise source.error(
                    ("role", role),
                    f"{problem}, which is not converted; write that edit as a defect file",
                )

    @property
    def changes_bounds(self) -> bool:
        """Whether the file has other bounds of the invariants than the release."""
        return bool(self._own["bounds"] != _released()["bounds"])

    def profile(self, name: str) -> Converted:
        """One profile of the file. Raises BadInput."""
        if name not in self.profiles:
            raise BadInput(
                f"{self.source.name} has no profile {name!r}{nearest(name, self.profiles)}"
            )
        return self.profiles[name]

    def protocol(self) -> Protocol:
        """Return today's protocol, with the file's bounds and its profiles under their names."""
        protocol = load()
        profiles = dict[str, Profile]()
        for name, (label, text) in self.profiles.items():
            defects = [protocol.read_defect(Source(self.source.name, text))] if text else []
            profiles[name] = dataclasses.replace(
                protocol.profile(label).with_defects(defects), name=name
            )
        return dataclasses.replace(
            protocol, profiles={**protocol.profiles, **profiles}, bounds=self.bounds
        )

    def _convert(self, name: str) -> Converted:
        """Express a profile as changes to its nearest ancestor that the release has."""
        base = name
        while base not in _released()["profiles"]:
            base = self._own["profiles"][base]["base"] or "reference"
        rules = _rules(self._own, name)
        base_rules = _rules(_released(), base)
        changes = [
            f"{rule}={value}" for rule, value in rules.items() if base_rules.get(rule) != value
        ]
        label = labelled(base, changes)
        with self.source.blames(("profile", name)):
            today = load().profile(label)
        return Converted(
            label, _defect_text(today, _cells(_released(), rules), _cells(self._own, rules))
        )


def _defect_text(
    today: Profile, old: defaultdict[_Cell, list[Row]], new: defaultdict[_Cell, list[Row]]
) -> str:
    """Return a defect file that makes the edit from ``old`` to ``new``, or "" if there is none."""
    lines_by_role: dict[str, dict[str, list[str]]] = {}
    for cell in sorted(old.keys() | new.keys()):
        if old[cell] == new[cell]:
            continue
        rows = today.roles[cell.role].cells.get((cell.state, cell.other), ())
        where = f"{cell.state} with {cell.other}" if cell.is_pair else cell.state
        key = PAIRS if cell.is_pair else cell.other
        lines = lines_by_role.setdefault(cell.role, {}).setdefault(key, [])
        lines += [f"- {where}{row}" for row in rows]
        lines += [f"+ {where}{row}" for row in _edited(rows, old[cell], new[cell], cell.is_pair)]
    if not lines_by_role:
        return ""

    new_causes = sorted(_causes(new) - _causes(old))
    text = f'title = "the edited rows of a spec file"\ncauses = {json.dumps(new_causes)}\n'
    for role, table in lines_by_role.items():
        text += f"\n[{role}]\n"
        for key, lines in table.items():
            text += f"{key} = {json.dumps(lines, indent=2)}\n"
    return text


def _causes(cells: dict[_Cell, list[Row]]) -> set[str]:
    return {row.cause for rows in cells.values() for row in rows}


def _rules(spec: Table, name: str) -> Table:
    profile = spec["profiles"][name]
    rules: Table = (_rules(spec, profile["base"]) if profile["base"] else {}) | profile["rules"]
    return rules


def _cells(spec: Table, rules: Table) -> defaultdict[_Cell, list[Row]]:
    """Return the rows of each cell that exist under these rules, with today's names."""
    cells = defaultdict[_Cell, list[Row]](list)
    for entry in spec["rows"]:
        if not _applies(entry, rules):
            continue
        is_pair = "poll" in entry
        states = entry["poll"] if is_pair else entry["from"]
        others = entry["lease"] if is_pair else [entry["fact"]]
        for state, other in itertools.product(states, others):
            cells[_Cell(entry["role"], state, other, is_pair)].append(_row(entry))
    return cells


def _applies(entry: Table, rules: Table) -> bool:
    """Return whether each rule in a row's ``when`` has the value, or one of the values, there."""
    for rule, wanted in entry.get("when", {}).items():
        values = wanted if isinstance(wanted, list) else [wanted]
        if rules[rule] not in values:
            return False
    return True


def _row(entry: Table) -> Row:
    guards = tuple(WORDS.get(word, word) for word in entry.get("guards", ()))
    updates = tuple(WORDS.get(word, word) for word in entry.get("update", ()))
    to = entry.get("to") or entry.get("to_lease") or entry.get("to_poll") or ""
    calls = [action.rstrip(")").partition("(") for action in entry.get("actions", ())]
    actions = tuple((name, (argument,) if argument else ()) for name, _, argument in calls)
    return Row(guards, to.strip("="), "", entry.get("cause", ""), updates, actions)


def _edited(today: tuple[Row, ...], old: list[Row], new: list[Row], is_pair: bool) -> Iterator[Row]:
    """Today's rows of a cell with the edit from ``old`` to ``new`` applied.

    Rows are matched by their guards.
    """
    # Of several rows with the same guards, the first one counts.
    released = {row.guards: row for row in reversed(old)}
    current = {row.guards: row for row in reversed(today)}
    added_since = [row for row in today if row.guards and row.guards not in released]
    edited = [_merged(current.get(row.guards), released.get(row.guards), row) for row in new]
    otherwise = [row for row in today if row.end]
    if not otherwise and not is_pair:
        otherwise = [Row((), "", IGNORED, "", (), ())]
    for row in (*added_since, *edited, *otherwise):
        yield row
        if not row.guards:
            return


def _merged(today: Row | None, old: Row | None, new: Row) -> Row:
    """Today's row with the fields that the user has changed."""
    if today is None or old is None or today.end:
        return new
    return today._replace(
        **{name: value for name, value in new._asdict().items() if value != getattr(old, name)}
    )
