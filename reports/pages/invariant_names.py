"""Adds an invariant's name wherever a page has only its code, so that no reader has to look a code
up.
"""

from __future__ import annotations

import re
from typing import Final

from kvpoll.spec.invariants import INVARIANTS

VERBATIM: Final = r"^```.*?^```$|^ {4}[^\n]*|`[^`]*`|\]\([^)]*\)"
"""Code blocks, code spans and link targets."""

WITH_NAME: Final = "|".join(
    rf"{code}[\s(|,]+{each.name}|{each.name}\s\({code}\)" for code, each in INVARIANTS.items()
)
CODE: Final = re.compile(
    rf"{VERBATIM}|{WITH_NAME}|(?<![\w-])(?P<code>{'|'.join(INVARIANTS)})(?![\w-])",
    re.MULTILINE | re.DOTALL,
)


def named(markdown: str) -> str:
    """The text with "S1" as "S1 (page-lifetime)", or inside parentheses as "S1 page-lifetime"."""

    def with_name(match: re.Match[str]) -> str:
        if not (code := match["code"]):
            return match[0]
        before = markdown[: match.start()].rpartition("\n")[2]
        name = INVARIANTS[code].name
        return f"{code} {name}" if before.count("(") > before.count(")") else f"{code} ({name})"

    return CODE.sub(with_name, markdown)
