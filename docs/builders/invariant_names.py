"""Adds an invariant's name wherever a page has only its code, so that nobody has to look it up."""

from __future__ import annotations

import re
from typing import Final

from kvpoll.spec.invariants import INVARIANTS

VERBATIM: Final = r"^```.*?^```$|^ {4}[^\n]*|`[^`]*`|\]\([^)]*\)"
"""Code blocks, code spans and link targets."""

WITH_NAME: Final = "|".join(
    rf"{code}[\s(|,]+{invariant.name}|{invariant.name}\s\({code}\)"
    for code, invariant in INVARIANTS.items()
)
"""A code that has its name already, after or before it."""

BARE: Final = rf"(?<![\w-])(?P<code>{'|'.join(INVARIANTS)})(?![\w-])"

# The first two alternatives consume the text in which a code must be left alone.
CODE: Final = re.compile(f"{VERBATIM}|{WITH_NAME}|{BARE}", re.MULTILINE | re.DOTALL)


def named(markdown: str) -> str:
    """Return the text with "S1" as "S1 (page-lifetime)", or in parentheses "S1 page-lifetime"."""

    def with_name(match: re.Match[str]) -> str:
        code = match["code"]
        if not code:
            return match[0]
        name = INVARIANTS[code].name
        line_so_far = markdown[: match.start()].rpartition("\n")[2]
        is_in_parentheses = line_so_far.count("(") > line_so_far.count(")")
        return f"{code} {name}" if is_in_parentheses else f"{code} ({name})"

    return CODE.sub(with_name, markdown)
