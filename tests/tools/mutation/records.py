"""Reads and writes what is known of each decision, in the files of ``witnesses/``."""

from __future__ import annotations

import json
import tomllib
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

FOLDER = Path(__file__).with_name("witnesses")

WITNESS = "witness"
STAYS = "stays"
NOT_CAUGHT = "not_caught"
SECTIONS = {
    NOT_CAUGHT: "Each of these needs a witness or a reason",
    STAYS: "No invariant can break without it, and it stays for this reason",
    WITNESS: "The check that fails without it, and how",
}
HEAD = "# Written by `python -m tools.mutation.decisions`, which keeps the reasons. They are model-labelled."

PARTS = ("protocol", "attempts")
OF_ATTEMPTS = ("attempt ", "prefill.failover ", "prefill.room_uses ")


class Record(NamedTuple):
    """A decision's section of ``SECTIONS``, and its witness or reason."""

    section: str
    text: str

    @property
    def is_explained(self) -> bool:
        """Return whether the decision has a witness, or a reason to stay without one."""
        return self.section != NOT_CAUGHT and bool(self.text)

    @property
    def check(self) -> str:
        """Return the name of the witness, or "" if there is none."""
        return self.text.rpartition(": ")[0] if self.section == WITNESS else ""


UNEXAMINED = Record(NOT_CAUGHT, "")


def part_of(decision: str) -> str:
    """Return the name of the file that has a decision's record."""
    return "attempts" if decision.startswith(OF_ATTEMPTS) else "protocol"


def read(part: str) -> dict[str, Record]:
    """Return the records of one file, by decision."""
    tables = tomllib.loads((FOLDER / f"{part}.toml").read_text(encoding="utf-8"))
    return {
        decision: Record(section, text)
        for section in SECTIONS
        for decision, text in tables.get(section, {}).items()
    }


def write(part: str, records: Mapping[str, Record]) -> None:
    """Replace one file."""
    lines = [HEAD]
    for section, meaning in SECTIONS.items():
        lines += ["", f"[{section}]  # {meaning}"]
        for decision, record in records.items():
            if record.section == section:
                lines.append(f"{json.dumps(decision)} = {json.dumps(record.text)}")
    (FOLDER / f"{part}.toml").write_text("\n".join(lines) + "\n", encoding="utf-8")
