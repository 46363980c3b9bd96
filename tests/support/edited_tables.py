"""Loads the protocol from a copy of ``spec/`` in which rows were edited, as a contributor would."""

from __future__ import annotations

import json
import re
import shutil
from pathlib import Path
from typing import NamedTuple
from unittest import mock

from kvpoll.spec import protocol
from kvpoll.spec.protocol import ROLE_FILES, SPEC, Protocol
from kvpoll.spec.source import Source


class RowEdit(NamedTuple):
    """Replaces adjacent rows of a table. Each of ``was`` is a whole row, without its comment."""

    role: str
    fact: str
    was: list[str]
    now: list[str]


def load_edited(folder: Path, *edits: RowEdit, declared: bool = True, roles: str = "") -> Protocol:
    """Make the edits in a copy of the tables, add them to ``superseded.toml``, and load it.

    roles: the text of further roles.
    """
    for path in SPEC.glob("*.toml"):
        shutil.copy(path, folder)
    with (folder / "protocol.toml").open("a", encoding="utf-8") as file:
        file.write(roles)
    for edit in edits:
        _edit_table(folder / ROLE_FILES.get(edit.role, "protocol.toml"), edit)
        if declared:
            entry = [f"{key} = {json.dumps(value)}\n" for key, value in edit._asdict().items()]
            with (folder / "superseded.toml").open("a", encoding="utf-8") as file:
                file.writelines(["[[edit]]\n", *entry])
    with mock.patch.object(protocol, "SPEC", folder):
        return protocol.load.__wrapped__()


def _edit_table(path: Path, edit: RowEdit) -> None:
    source = Source(path)
    table = source.data["role"][edit.role]
    if edit.fact == "pairs":
        header, key, texts = f"[role.{edit.role}]", "pairs", table["pairs"]
    else:
        header, key, texts = f"[role.{edit.role}.{edit.fact}]", "rows", table[edit.fact]["rows"]

    rows: list[str] = []
    for text in texts:
        body = text.partition("#")[0].strip()
        rows.append(f"{rows.pop()} {body}" if text.startswith(" ") else body)
    assert edit.was[0] in rows, "the tables have changed; let the test edit a row of today"
    start = rows.index(edit.was[0])
    end = start + len(edit.was)
    assert rows[start:end] == edit.was
    rows[start:end] = edit.now

    before, _, after = source.text.partition(header)
    edited = f"{key} = {json.dumps(rows, indent=2)}"
    after = re.sub(rf"(?ms)^{key} = \[$.*?^\]$", edited, after, count=1)
    path.write_text(before + header + after, encoding="utf-8")


def rows_with(known: Protocol, role: str, fact: str, *lines: str) -> dict[str, list[str]]:
    """Apply a defect with these lines. Returns the rows of its fact, by state or pair of states."""
    text = f'title = "mine"\n[{role}]\n{fact} = {json.dumps(lines)}'
    defect = known.read_defect(Source("mine.toml", text))
    table = known.profile("reference").with_defects([defect]).roles[role]
    found = {}
    for (state, trigger), rows in table.cells.items():
        is_pair = trigger in table.leases
        if trigger == fact or (is_pair and fact == "pairs"):
            where = f"{state} with {trigger}" if is_pair else state
            found[where] = [f"{where}{row}" for row in rows]
    return found
