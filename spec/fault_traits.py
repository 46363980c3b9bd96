"""Looks up the kinds of fault that have a trait in ``faults.toml``."""

from __future__ import annotations

import functools
from pathlib import Path
from typing import Final

from kvpoll.spec.source import Source

FAULTS_PATH: Final = Path(__file__).with_name("faults.toml")


@functools.cache
def read_faults(path: Path) -> Source:
    """Read a table of faults. Raises BadInput if an entry has a trait that is not declared."""
    source = Source(path)
    for name, entry in source.data["fault"].items():
        traits = entry.get("traits", ())
        source.require_known(("fault", name, "traits"), traits, source.data["trait"], "trait")
    return source


def strike_facts() -> dict[str, str]:
    """Return the ``strike`` of each kind that has one."""
    entries = read_faults(FAULTS_PATH).data["fault"]
    return {name: entry["strike"] for name, entry in entries.items() if "strike" in entry}


def kinds_with(trait: str) -> tuple[str, ...]:
    """Return the names of the kinds that have this trait, in the order of the table."""
    source = read_faults(FAULTS_PATH)
    source.require_known(("trait",), [trait], source.data["trait"], "trait")
    entries = source.data["fault"]
    return tuple(name for name, entry in entries.items() if trait in entry.get("traits", ()))
