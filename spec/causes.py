"""The set-up faults that break a KV transfer, read from ``causes.toml``, and how their messages are
recognized.
"""

from __future__ import annotations

import functools
import re
import tomllib
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final, NamedTuple

GAP: Final = "{}"
"""Stands for a value in the text of a message."""

KINDS: Final = {
    "address": "addresses and ports",
    "settings": "unequal or unusable settings",
    "rdma": "RDMA and NVLink set-up",
    "build": "wrong builds",
    "limit": "resource limits",
}


class Cause(NamedTuple):
    """One set-up fault. ``causes.toml`` describes the fields."""

    name: str
    kind: str
    means: str
    check: str
    remedy: str
    texts: Mapping[str, Sequence[str]] = {}
    hints: Mapping[str, Sequence[str]] = {}
    breaks: Sequence[str] = ()
    is_symptom: bool = False
    is_general: bool = False
    is_per_request: bool = False


@functools.cache
def known_causes() -> dict[str, Cause]:
    """All causes by name."""
    kinds = tomllib.loads(Path(__file__).with_suffix(".toml").read_text(encoding="utf-8"))
    return {
        name: Cause(name, kind, **entry)
        for kind, own in kinds.items()
        for name, entry in own.items()
    }


def regex_of(text: str) -> re.Pattern[str]:
    """What matches the text of a message within one line."""
    first, *others = map(re.escape, text.split(GAP))
    return re.compile(first + "".join(f"(?>.{{0,600}}?{each})" for each in others), re.IGNORECASE)


def cause_in(output: str) -> Cause | None:
    """The first cause that the output of a failed program names: by a text, else by a hint, else a
    general one.
    """
    found = [
        (cause.is_general, is_hint, match.start(), cause.name)
        for cause in known_causes().values()
        for is_hint, by_program in enumerate((cause.texts, cause.hints))
        for texts in by_program.values()
        for text in texts
        if (match := regex_of(text).search(output))
    ]
    return known_causes()[min(found)[-1]] if found else None
