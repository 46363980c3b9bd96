"""The bars of a space-time figure: states, their durations, and what is wrong with them."""

from __future__ import annotations

from itertools import pairwise
from typing import Final

from matplotlib import patheffects

from kvpoll.reports.drawing import palette, style
from kvpoll.reports.drawing.frame import LEASE, Frame
from kvpoll.reports.drawing.legend import BAR, Legend
from kvpoll.reports.drawing.reading import Bar, look_of
from kvpoll.reports.drawing.style import Box
from kvpoll.reports.drawing.time_axis import WAIT_MIN_S, duration
from kvpoll.reports.drawing.timeline import FINAL_STATES

_PASSING: Final = 4.0
"""Least width of a poll bar: Failed is often left for Retired in the same instant, and must be
seen.
"""


def draw_bars(frame: Frame, legend: Legend) -> None:
    """Draw the poll and lease states of every lane."""
    passing_last = sorted(
        frame.told.bars, key=lambda bar: (bar.begin_s == bar.end_s, bar.state in FINAL_STATES)
    )
    for bar in passing_last:
        look = look_of(bar)
        if look is None or bar.end_s < frame.told.begin_s or bar.node not in frame.lane_names:
            continue
        (legend.polls if bar.machine == "poll" else legend.leases).add(bar.state)
        y = frame.y(bar.node)
        low, high = (-BAR, BAR) if bar.machine == "poll" else LEASE
        begin = frame.x(bar.begin_s)
        box = (
            begin,
            y + low,
            max(frame.x(bar.end_s), begin + (_PASSING if bar.machine == "poll" else 0)),
            y + high,
        )
        passing = bar.begin_s == bar.end_s
        edge = {"edgecolor": palette.PAPER if not look.hatch else palette.NEUTRAL, "linewidth": 0.5}
        frame.sheet.rectangle(
            box, look.fill, hatch=look.hatch, zorder=2.5 if passing else 2, **edge
        )
        frame.places.claim(box)
        if bar.machine == "poll":
            _bar_name(frame, box, bar, look)
    for node in frame.told.unreleased:
        _mark_unreleased(frame, node)
    for node in frame.told.lanes:
        _mark_revivals(frame, node)


def _bar_name(frame: Frame, box: Box, bar: Bar, look: palette.Look) -> None:
    """Write the longest label that fits into a bar, where the fewest arrows cross it."""
    labels = [bar.state, look.short]
    lasted_s = bar.end_s - bar.begin_s
    if lasted_s >= WAIT_MIN_S and bar.state != "Retired":
        labels = [f"{label} for {duration(lasted_s)}" for label in labels] + labels
    for words in labels:
        width = style.text_width_pt(words) + 4
        spots = [
            (begin + (end - begin - width) * share, end - begin)
            for begin, end in _uncut(frame, box[0], box[2])
            if end - begin >= width + 1
            for share in (0.5, 0.35, 0.65, 0.2, 0.8, 0.05, 0.95)
        ]
        spots.sort(key=lambda spot: -spot[1])
        boxes = [(x, box[1] + 1, x + width, box[3] - 1) for x, _ in spots]
        if boxes:
            x = min(boxes, key=frame.places.crossings)[0]
            halo = [patheffects.withStroke(linewidth=2.2, foreground=look.fill)]
            y = (box[1] + box[3]) / 2 - 0.2
            frame.sheet.text(x + 2, y, words, look.text, zorder=4.5, path_effects=halo)
            return


def _uncut(frame: Frame, begin: float, end: float) -> list[tuple[float, float]]:
    """The parts of a stretch of the axis between the cuts of its idle gaps."""
    cuts = [(frame.x(gap[0]) + frame.x(gap[1])) / 2 for gap in frame.time.breaks]
    edges = [begin, *(cut for cut in cuts if begin < cut < end), end]
    return [
        (left + 2.5 * (left in cuts), right - 2.5 * (right in cuts))
        for left, right in pairwise(edges)
    ]


def _mark_unreleased(frame: Frame, node: str) -> None:
    """End a lane with an arrowhead, because what it holds outlasts the figure."""
    x = frame.x(frame.told.end_s)
    y = frame.y(node)
    frame.sheet.mark(x + 4, y, ">", palette.ALARM, 11, markeredgewidth=0)
    _note(frame, x + 8, y - BAR - 7, "request never released")


def _mark_revivals(frame: Frame, node: str) -> None:
    """Name each step out of a final state, whose bar is often too narrow to notice."""
    bars = [bar for bar in frame.told.bars if bar.node == node and bar.machine == "poll"]
    violated_at_s = {event.t for event in frame.told.violations if event.node == node}
    for before, after in pairwise(bars):
        is_revived = before.state in FINAL_STATES and after.state != "Retired"
        if is_revived and after.begin_s in violated_at_s:
            words = f"{before.state} → {after.state}"
            right = frame.x(after.begin_s) + style.text_width_pt(words, weight="bold") / 2
            _note(frame, min(right, frame.right), frame.y(node) + LEASE[1] + 5, words)


def _note(frame: Frame, right: float, y: float, words: str) -> None:
    left = right - style.text_width_pt(words, weight="bold") - 2
    frame.places.claim((left, y - 5, right, y + 5))
    frame.sheet.text(left, y, words, palette.ALARM, weight="bold", bbox=style.TEXT_BACKING)
