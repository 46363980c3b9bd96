"""The geometry of one panel of a space-time figure, in points."""

from __future__ import annotations

from typing import Final

from kvpoll.reports.drawing.reading import Story
from kvpoll.reports.drawing.style import Places, Sheet, Warp

HEADROOM: Final = 18.0
PITCH: Final = 46.0
LEASE: Final = (8.0, 12.0)
"""Top and bottom of the lease bar, below the middle of its lane."""
_EDGE: Final = 9.0
"""Padding at both ends of the time axis, so that a mark at the first instant is whole."""

Corner = tuple[float, float, float]
"""Left, top and width; the height follows from the lanes."""


class Frame:
    """Where one panel's times and lanes are on the sheet, and which areas are occupied."""

    def __init__(
        self, sheet: Sheet, told: Story, time: Warp, lane_names: list[str], at: Corner
    ) -> None:
        self.sheet = sheet
        self.told = told
        self.time = time
        self.left, self.top, self.width = at
        self.right = self.left + self.width
        self.lane_names = lane_names
        self.floor = self.top + HEADROOM + PITCH * len(lane_names)
        self.places = Places((self.left, self.top, self.right, self.floor))

    def x(self, t: float) -> float:
        """Return the position of a time in seconds."""
        return self.left + _EDGE + self.time(t) * (self.width - 2 * _EDGE)

    def y(self, node: str) -> float:
        """Return the middle of a node's lane."""
        return self.top + HEADROOM + PITCH * (self.lane_names.index(node) + 0.5)
