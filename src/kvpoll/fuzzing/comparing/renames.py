"""Recognizes a violation that both trees have under different names.

A symptom names tables and functions. If a change renames one, or moves a statement into another
function, the old symptom would seem to be gone, and a new one to have come.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Final, NamedTuple

from kvpoll.fuzzing.comparing.hunks import Hunk
from kvpoll.fuzzing.findings.symptoms import Symptom, symptoms
from kvpoll.spec.evidence import safety
from kvpoll.spec.trace import Violated

_WORDS: Final = re.compile(r"(\w+)")
_PLACE: Final = re.compile(r"[\w<>]+ \([^()]+\.py\)")
"""A function with its file, as ``sources.place`` writes it into a symptom."""


class Shown(NamedTuple):
    """A symptom, and the first violation of a run that has it."""

    symptom: Symptom
    violated: Violated


def shown_in(violations: Iterable[Violated]) -> dict[Symptom, Shown]:
    """Return the symptoms of a run."""
    shown: dict[Symptom, Shown] = {}
    for violated in violations:
        for symptom in symptoms(violated):
            shown.setdefault(symptom, Shown(symptom, violated))
    return shown


def is_renamed(old: Shown, new: Shown, hunks: Iterable[Hunk]) -> bool:
    """Return whether the same rule breaks on the same rank at the same time, in other words."""
    was, now = old.violated, new.violated
    if (was.invariant, was.node, was.pair, was.t) != (now.invariant, now.node, now.pair, now.t):
        return False
    texts = [_PLACE.sub("PLACE", text) for _, text in (old.symptom, new.symptom)]
    if isinstance(now.evidence, safety.LoopEnded):
        # The message may be reworded, but the exception must be of the same class.
        texts = [text.partition("PLACE: ")[0] for text in texts]
    old_words, new_words = map(_WORDS.split, texts)
    if len(old_words) != len(new_words):
        return False
    replaced = [(a, b) for a, b in zip(old_words, new_words, strict=True) if a != b]
    renaming = [hunk for hunk in hunks if hunk.dropped and hunk.introduced]
    return all(
        any(before in hunk.dropped and after in hunk.introduced for hunk in renaming)
        for before, after in replaced
    )
