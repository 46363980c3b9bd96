"""What a violation of each invariant means, in plain words.

``kvpoll list invariants`` has the exact statements.
"""

from __future__ import annotations

import re
from collections.abc import Mapping

from kvpoll.spec.invariants import INVARIANTS, Invariant


def in_words(invariant: str, known: Mapping[str, Invariant] = INVARIANTS) -> str:
    """Return what went wrong when an invariant broke. ``known`` may have a user's own ones."""
    if invariant in INVARIANTS:
        return INVARIANTS[invariant].symptom
    if invariant in known:
        return f"it is not true that: {known[invariant].sentence.rstrip('.')}"
    return "it was violated"


def symptom(invariant: str, known: Mapping[str, Invariant] = INVARIANTS) -> str:
    """Return what went wrong, followed by the id: "a request hung past its time limit (L1)"."""
    return f"{in_words(invariant, known)} ({invariant})"


def with_names(text: str) -> str:
    """Add the name after each invariant id in a text: "S1" becomes "S1 (page-lifetime)"."""

    def with_name(found: re.Match[str]) -> str:
        return f"{found[0]} ({INVARIANTS[found[0]].name})"

    # An id in quotes is the name of something else, such as a mark.
    return re.sub(rf"(?<![\w'])(?:{'|'.join(INVARIANTS)})\b", with_name, text)
