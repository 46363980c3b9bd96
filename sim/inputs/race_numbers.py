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
    r"""
    (?: (?:https?://)? github\.com/ )?
    (?:
        (?: [\w.-]+/ )??                # The project's owner.
        (?P<project> [a-z][\w.-]*? )
        (?: [-\#] | /issues/ | /pull/ )
      | \#
    )?
    (?P<number> \d{3,} )
    (?: [/\#?].* )?                     # The rest of a link, such as /files.
    """,
    re.VERBOSE,
)


def numbered(reference: str, names: Collection[str]) -> list[str]:
    """Return the scenarios that "27028", "sglang#27028", "sglang-27028" or a link stands for."""
    normalized = reference.strip().lower().replace("tensorrt-llm", "trtllm")
    wanted = _REFERENCE.fullmatch(normalized)
    if wanted is None:
        return []

    def is_wanted(issue: str) -> bool:
        project, _, number = issue.rpartition("-")
        return number == wanted["number"] and wanted["project"] in (None, project)

    scenarios = []
    for name in sorted(names):
        issues = (name, *OTHER_NUMBERS.get(name, ()))
        if any(map(is_wanted, issues)):
            scenarios.append(name)
    return scenarios
