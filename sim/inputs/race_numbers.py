"""Finds a bundled race by the number of its issue or of its fix."""

from __future__ import annotations

import re
from collections.abc import Collection
from typing import Final

OTHER_NUMBERS: Final = {
    "long-prompt": ("trtllm-13868",),
    "memory-late": ("sglang-21477",),
    "sglang-21299": ("sglang-21297", "sglang-21680"),
    "sglang-25125": ("sglang-23430",),
    "sglang-26912": ("sglang-27028",),
    "slow-server": ("sglang-31144",),
    "unheard-request": ("sglang-19305",),
}
"""The issues and fixes of a scenario that its name does not give.

They are not in the scenario's file, because a stored trace identifies that by its text.
"""

_REFERENCE: Final = re.compile(
    r"(?:(?:https?://)?github\.com/)?"
    r"(?:(?:[\w.-]+/)??(?P<project>[a-z][\w.-]*?)(?:[-#]|/issues/|/pull/)|#)?"
    r"(?P<number>\d{3,})(?:[/#?].*)?"
)


def numbered(reference: str, names: Collection[str]) -> list[str]:
    """Return the scenarios that "27028", "sglang#27028", "sglang-27028" or a link stands for."""
    found = _REFERENCE.fullmatch(reference.strip().lower().replace("tensorrt-llm", "trtllm"))
    if found is None:
        return []

    def fits(known: str) -> bool:
        project, _, number = known.rpartition("-")
        return number == found["number"] and found["project"] in (None, project)

    return sorted(name for name in names if any(map(fits, (name, *OTHER_NUMBERS.get(name, ())))))
