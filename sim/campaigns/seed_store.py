"""The format of a seed store, the file behind ``kvpoll run --seeds N --store FILE``.

A store is JSON lines, in sections. A section is a header, which identifies everything that decides
the outcome of a seed, followed by one line for each finished seed. Format 1 has exactly one
section; format 2 may have several.
In format 3, a seed's line also counts what each invariant checked and exempted.

A result says nothing about another simulator, protocol or scenario text, so results of different
sections are never summed. They are never dropped either: after an upgrade the same command appends
a new section and runs its seeds again.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Final

from kvpoll.spec.invariants.coverage import total_of
from kvpoll.spec.source import BadInput

FORMAT_KEY: Final = "kvpoll_seeds"
FORMAT_VERSION: Final = 3

_RESULT_KEYS: Final = frozenset(
    {"seed", "verdict", "violations", "faults", "failed_by_first_cause", "repeat"}
)
"""What a summary reads of each seed."""


@dataclass
class Section:
    """The results that share one header. identity: that header without its format version. results:
    by seed.
    """

    identity: dict[str, Any]
    results: dict[int, dict[str, Any]] = field(default_factory=dict)

    def differences(self, identity: Mapping[str, Any]) -> list[str]:
        """The keys for which this section and ``identity`` have different values."""
        return [
            key
            for key in {**identity, **self.identity}
            if self.identity.get(key) != identity.get(key)
        ]


@dataclass
class SeedStore:
    """A store as one run sees it.

    current: the section of this run. earlier: all other sections, oldest first. header: the line to
    append before the next result, or None if the file already ends in the current section.
    """

    current: Section
    earlier: list[Section]
    header: dict[str, Any] | None


def read_store(text: bytes, name: str, identity: Mapping[str, Any]) -> SeedStore:
    """Parse the store ``name`` for a run with this identity. An unterminated last line, left by a
    crash, is ignored.

    Raises BadInput if the text is not a store, is damaged, has a newer format, or belongs to
    another command line.
    """
    sections: list[Section] = []
    last = None
    for number, line in enumerate(text[: text.rfind(b"\n") + 1].splitlines(), 1):
        record = _object(line)
        if FORMAT_KEY in record:
            last = _section_of(record, sections, f"{name}:{number}")
        elif last is None:
            break
        elif record.keys() >= _RESULT_KEYS and _has_valid_counts(record):
            last.results[record["seed"]] = record
        else:
            raise BadInput(
                f"{name}:{number}: this line is damaged; remove only this line, "
                "and its seed is run again"
            )
    if text and not sections:
        raise BadInput(
            f"{name}:1: it was not written by `kvpoll run --seeds`; choose another --store"
        )
    for section in sections:
        if _is_another_command(section, identity):
            different = ", ".join(section.differences(identity))
            raise BadInput(
                f"{name}:1: it holds seeds with another {different}; choose another --store"
            )
    current = next((each for each in sections if not each.differences(identity)), None) or Section(
        dict(identity)
    )
    header = None if current is last else {FORMAT_KEY: FORMAT_VERSION, **current.identity}
    return SeedStore(current, [each for each in sections if each is not current], header)


def _has_valid_counts(record: Mapping[str, Any]) -> bool:
    try:
        total_of([record])
    except ValueError:
        return False
    return True


def _section_of(header: dict[str, Any], sections: list[Section], where: str) -> Section:
    """The section that a header line starts or continues; a new one is appended to ``sections``."""
    version = header.pop(FORMAT_KEY)
    if version not in range(1, FORMAT_VERSION + 1):
        known = f"this kvpoll reads formats 1 to {FORMAT_VERSION}"
        raise BadInput(f"{where}: the store has format {version!r} and {known}; upgrade kvpoll")
    for section in sections:
        if section.identity == header:
            return section
    sections.append(Section(header))
    return sections[-1]


def _is_another_command(section: Section, identity: Mapping[str, Any]) -> bool:
    """Whether the section was written with other options, as opposed to another kvpoll or an edited
    scenario.
    """
    different = set(section.differences(identity))
    old_name, new_name = (
        str(each.get("scenario")).rpartition(" ")[0] for each in (section.identity, identity)
    )
    if old_name != new_name or different & {"profile", "faults"}:
        return True
    # Duration and workload also depend on the scenario's text and on the code that reads it.
    return bool(different & {"hostile_s", "workload"}) and not different & {"simulator", "scenario"}


def _object(line: bytes) -> dict[str, Any]:
    """The JSON object on a line; empty if there is none."""
    try:
        found = json.loads(line)
    except (ValueError, RecursionError):
        return {}
    return found if isinstance(found, dict) else {}
