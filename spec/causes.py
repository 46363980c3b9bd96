"""Reads the set-up faults of ``causes.toml``, and recognizes their messages in a log."""

from __future__ import annotations

import functools
import re
import tomllib
from collections.abc import Mapping, Sequence
from itertools import chain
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
    """Explains one set-up fault. ``causes.toml`` describes the fields."""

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
    is_latent: bool = False
    yields_to: str = ""


@functools.cache
def known_causes() -> dict[str, Cause]:
    """Return all causes by name."""
    kinds = tomllib.loads(Path(__file__).with_suffix(".toml").read_text(encoding="utf-8"))
    return {
        name: Cause(name, kind, **entry)
        for kind, own in kinds.items()
        for name, entry in own.items()
    }


def regex_of(text: str) -> re.Pattern[str]:
    """Compile a pattern that matches the text of a message within one line."""
    first, *others = map(re.escape, text.split(GAP))
    # Each gap is bounded and atomic, so that a very long line cannot make the search backtrack.
    rest = "".join(f"(?>.{{0,600}}?{part})" for part in others)
    return re.compile(first + rest, re.IGNORECASE)


def cause_in(output: str) -> Cause | None:
    """Return the cause that best explains the output of a failed program, or None.

    A specific cause wins over a general one, then a text over a hint, then the earlier match.
    """
    matches = []
    for cause in known_causes().values():
        for is_hint, by_program in ((False, cause.texts), (True, cause.hints)):
            for text in chain.from_iterable(by_program.values()):
                match = regex_of(text).search(output)
                if match:
                    matches.append((cause.is_general, is_hint, match.start(), cause.name))
    if not matches:
        return None
    names = [name for *_, name in sorted(matches)]
    name = next(name for name in names if known_causes()[name].yields_to not in names)
    return known_causes()[name]
