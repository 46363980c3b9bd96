"""Compares the size of a failed allocation with the free memory that the log itself reports.

An allocator says "out of memory" whenever it fails. If its own figures show enough room, the
advice to add memory would be wrong.
"""

from __future__ import annotations

import re
from typing import Final

ANCHORS: Final = ("to allocate", " tokens: ", "swa: ")
"""Each line with such a figure contains one of these in lower case."""

_UNITS: Final = {"": 1, "bytes": 1, "KiB": 1 << 10, "MiB": 1 << 20, "GiB": 1 << 30}
_SIZE: Final = r"(?<![\d.])(\d{1,20}(?:\.\d+)?) (bytes|[KMG]iB)"
_FIGURES: Final = {
    "cache-too-small": (
        re.compile(r"Try to allocate (\d+)() tokens"),
        re.compile(r"Available (?:(?:\w+ )?tokens|\S*(?i:swa)): (\d+)()"),
    ),
    "out-of-memory": (
        re.compile(rf"Tried to allocate {_SIZE}"),
        re.compile(rf"{_SIZE} (?:is )?free"),
    ),
}
"""By cause, the requested amount and the available one.

Each captures a number and its unit, which is empty for a count of tokens.
"""


class Figures:
    """The failed allocations of one log.

    had_room: by cause, whether every pool had enough room for every failed allocation. A cause is
    absent if the log gives no figures for it.
    """

    def __init__(self) -> None:
        self.had_room: dict[str, bool] = {}
        self._requested: dict[str, float] = {}

    def read(self, line: str) -> None:
        """Take the figures from the next line."""
        for cause, (requested, available) in _FIGURES.items():
            if request := requested.search(line):
                self._requested[cause] = _amount(request)
            if cause not in self._requested:
                continue
            for pool in available.finditer(line):
                fits = _amount(pool) >= self._requested[cause]
                self.had_room[cause] = fits and self.had_room.get(cause, True)


def _amount(figure: re.Match[str]) -> float:
    return float(figure[1]) * _UNITS[figure[2]]
