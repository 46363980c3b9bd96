"""Reads the timers of the sender and the receiver from ``timers.toml``, which explains the keys."""

from __future__ import annotations

import tomllib
from collections.abc import Mapping
from pathlib import Path
from typing import Final, Literal, NamedTuple

Limited = Literal["request", "announcement", "writers", "record", "nothing"]


class Timer(NamedTuple):
    """Declares one timer of a room. Only a defect's timers have the last two fields.

    during: the timer starts when a room enters these states, and stops when it leaves them.
    renewed_by: the facts whose rows must restart it, which the proof checks.
    """

    lasts: str
    limits: Limited
    doubts_route: bool = False
    during: tuple[str, ...] = ()
    renewed_by: tuple[str, ...] = ()


_ENTRIES: Final = tomllib.loads(Path(__file__).with_suffix(".toml").read_text(encoding="utf-8"))

TIMERS: Final[Mapping[str, Mapping[str, Timer]]] = {
    role: {name: Timer(**entry) for name, entry in timers.items()}
    for role, timers in _ENTRIES.items()
}
"""Holds the timers of each role by name."""

NAMES: Final = tuple(dict.fromkeys(name for timers in TIMERS.values() for name in timers))
"""Lists the names of both roles' timers."""


def limiting(limited: Limited) -> frozenset[str]:
    """Return the names of the timers, of either role, that limit this."""
    return frozenset(
        name
        for timers in TIMERS.values()
        for name, timer in timers.items()
        if timer.limits == limited
    )
