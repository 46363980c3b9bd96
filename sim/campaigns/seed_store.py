"""The format of a seed store, the file behind ``kvpoll run --seeds N --store FILE``.

A store is JSON lines, in sections. A section is a header, which identifies everything that decides
the outcome of a seed, followed by one line for each finished seed. Format 1 has exactly one
section; format 2 may have several. In format 3, a seed's line also counts what each invariant
checked and exempted.

A result says nothing about another simulator, protocol or scenario text, so results of different
sections are never summed. They are never dropped either: after an upgrade the same command appends
a new section and runs its seeds again.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Final

from kvpoll.spec.file_access import refuse_wide_text
from kvpoll.spec.invariants.coverage import total_of
from kvpoll.spec.source import BadInput

FORMAT_KEY: Final = "kvpoll_seeds"
FORMAT_VERSION: Final = 3

Record = dict[str, Any]
"""One seed's result, as ``kvpoll run --json`` prints it.

If the seed has crashed the simulator, it has only the verdict ``CRASHED``, the seed, the error and
the command.
"""

CRASHED: Final = "crashed"

OTHER_STORE: Final = "choose another --store, or use `kvpoll convert` on a SQLite or folder store"

_RESULT_KEYS: Final = frozenset(
    {"seed", "verdict", "violations", "faults", "failed_by_first_cause", "repeat"}
)
"""What a summary reads of each seed."""


@dataclass
class Section:
    """The results that share one header.

    * identity: that header, without its format version.
    * results: by seed.
    """

    identity: dict[str, Any]
    results: dict[int, Record] = field(default_factory=dict)

    def differences(self, identity: Mapping[str, Any]) -> list[str]:
        """Return the keys for which this section and ``identity`` have different values."""
        keys = {**identity, **self.identity}
        return [key for key in keys if self.identity.get(key) != identity.get(key)]


@dataclass
class SeedStore:
    """A store as one campaign sees it.

    * current: the section of this campaign.
    * earlier: all other sections, oldest first.
    * header: the line to append before the next result, or None if the file already ends in the
      current section.
    """

    current: Section
    earlier: list[Section]
    header: dict[str, Any] | None


def read_store(text: bytes, name: str, identity: Mapping[str, Any]) -> SeedStore:
    """Parse the store ``name`` for a campaign with this identity.

    Raises BadInput if the text is not a store, is damaged, has a newer format, or belongs to
    another command line.
    """
    refuse_wide_text(text, name)
    sections, last_section = _read_sections(complete_lines(text), name)
    if text and not sections:
        raise BadInput(f"{name}:1: it was not written by `kvpoll run --seeds`; {OTHER_STORE}")
    for section in sections:
        if _is_of_another_command(section, identity):
            different = ", ".join(section.differences(identity))
            raise BadInput(
                f"{name}:1: it holds seeds with another {different}; choose another --store"
            )
    matching = [section for section in sections if not section.differences(identity)]
    current = matching[0] if matching else Section(dict(identity))
    earlier = [section for section in sections if section is not current]
    if current is last_section:
        return SeedStore(current, earlier, header=None)
    return SeedStore(current, earlier, header={FORMAT_KEY: FORMAT_VERSION, **current.identity})


def store_text(section: Section) -> str:
    """Return the text of a store that has one section."""
    lines = [{FORMAT_KEY: FORMAT_VERSION, **section.identity}, *section.results.values()]
    return "".join(json.dumps(line, separators=(",", ":")) + "\n" for line in lines)


def complete_lines(text: bytes) -> bytes:
    """Return a text without its unterminated last line, which a crash may have left."""
    return text[: text.rfind(b"\n") + 1]


def _read_sections(text: bytes, name: str) -> tuple[list[Section], Section | None]:
    """Return all sections, and the one in which the file ends. It must begin with a header."""
    sections: list[Section] = []
    open_section = None
    for number, line in enumerate(text.splitlines(), 1):
        record = _json_object(line)
        if FORMAT_KEY in record:
            open_section = _section_for(record, sections, f"{name}:{number}")
        elif open_section is None:
            break
        elif _is_result(record):
            open_section.results[record["seed"]] = record
        else:
            raise BadInput(
                f"{name}:{number}: this line is damaged; remove only this line, "
                "and its seed is run again"
            )
    return sections, open_section


def _json_object(line: bytes) -> dict[str, Any]:
    """Return the JSON object on a line, or an empty one if there is none."""
    try:
        value = json.loads(line)
    except (ValueError, RecursionError):
        return {}
    return value if isinstance(value, dict) else {}


def _is_result(record: Record) -> bool:
    if not record.keys() >= _RESULT_KEYS:
        return False
    try:
        total_of([record])  # This validates the counts of what the invariants have checked.
    except ValueError:
        return False
    return True


def _section_for(header: dict[str, Any], sections: list[Section], where: str) -> Section:
    """Return the section that a header starts or continues. A new one joins ``sections``."""
    version = header.pop(FORMAT_KEY)
    if version not in range(1, FORMAT_VERSION + 1):
        raise BadInput(
            f"{where}: the store has format {version!r} and this kvpoll reads formats 1 to "
            f"{FORMAT_VERSION}; upgrade kvpoll"
        )
    for section in sections:
        if section.identity == header:
            return section
    sections.append(Section(header))
    return sections[-1]


def _is_of_another_command(section: Section, identity: Mapping[str, Any]) -> bool:
    """Return whether a section has other options, and not just another kvpoll or scenario text."""
    if "scenario" not in section.identity:  # A converted folder has not recorded its options.
        return False
    different = set(section.differences(identity))
    if _scenario_name(section.identity) != _scenario_name(identity):
        return True
    if different & {"profile", "faults"}:
        return True
    # Duration and workload also depend on the scenario's text, and on the code that reads it.
    has_new_code_or_text = bool(different & {"simulator", "scenario"})
    return bool(different & {"hostile_s", "workload"}) and not has_new_code_or_text


def _scenario_name(identity: Mapping[str, Any]) -> str:
    """Return the name in a header's ``scenario``, which has the form "NAME DIGEST"."""
    name, _, _ = str(identity.get("scenario")).rpartition(" ")
    return name
