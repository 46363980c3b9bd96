"""The time axis of a space-time figure. It is not linear, but a long wait looks long."""

from __future__ import annotations

import math
from collections.abc import Sequence
from itertools import pairwise
from typing import Final

from kvpoll.reports.drawing import palette, style
from kvpoll.reports.drawing.frame import HEADROOM, Frame
from kvpoll.reports.drawing.reading import Story, axes_of
from kvpoll.reports.drawing.style import Warp, centred, clock

WAIT_MIN_S: Final = 1.0
"""A request whose state stays the same for this long is waiting."""

_SHARE_PER_DECADE: Final = 0.16
"""A wait gets this share of the axis for each factor of ten: 5 % for 1 s, and 40 % for 300 s."""

_WAITS_SHARE_MAX: Final = 0.55
_TICKS_APART: Final = 7.0

Interval = tuple[float, float]


def waits_of(told: Story) -> list[Interval]:
    """Return the long intervals in which the request is open, and no rank changes its state."""
    bars = [bar for bar in told.bars if bar.machine == "poll" and bar.state != "Retired"]
    intervals = [(max(bar.begin_s, told.begin_s), bar.end_s) for bar in bars]
    if told.unreleased and intervals:
        # Pages can outlast every state.
        intervals.append((max(intervals)[0], told.end_s))
    marked_s = {mark.kind: mark.at_s for mark in told.marks}
    if "admitted" in marked_s and marked_s.keys().isdisjoint({"answered", "decoding starts"}):
        # The client waits even if no rank has the request.
        intervals.append((marked_s["admitted"], marked_s.get("refused", told.end_s)))
    changes = sorted({t for interval in intervals for t in interval if t >= told.begin_s})
    return [
        (begin_s, end_s)
        for begin_s, end_s in pairwise(changes)
        if end_s - begin_s >= WAIT_MIN_S
        and any(since_s <= begin_s < until_s for since_s, until_s in intervals)
    ]


def time_axes(stories: Sequence[Story], by_order: bool) -> list[Warp]:
    """Return the axis of each panel, with room for its waits."""
    shares = [_shares(waits_of(told)) for told in stories]
    most = max(sum(each.values()) for each in shares)
    if not most and not by_order:
        return axes_of(stories)
    spaced = style.evenly if by_order else style.warp
    axes = [spaced(told.anchors) for told in stories]
    return [_widened(axis, each, most) for axis, each in zip(axes, shares, strict=True)]


def _shares(waits: Sequence[Interval]) -> dict[Interval, float]:
    wanted = {wait: _SHARE_PER_DECADE * math.log10(1 + wait[1] - wait[0]) for wait in waits}
    excess = max(1.0, sum(wanted.values()) / _WAITS_SHARE_MAX)
    return {wait: share / excess for wait, share in wanted.items()}


def _widened(axis: Warp, waits: dict[Interval, float], most: float) -> Warp:
    """Give each wait its share of the axis, and shrink the rest to fit.

    most: the share of the waits in the panel that waits longest. Other panels end earlier.
    """
    rest = 1 - (sum(waits.values()) + most) / 2
    ramps = [Warp(wait, (0.0, share), ()) for wait, share in waits.items()]
    places = [rest * axis(t) + sum(ramp(t) for ramp in ramps) for t in axis.times_s]
    breaks = [gap for gap in axis.breaks if not any(wait[0] <= gap[0] < wait[1] for wait in waits)]
    return Warp(axis.times_s, tuple(places), tuple(breaks))


def duration(seconds: float) -> str:
    """Return a duration with three digits and its unit."""
    if seconds < 0.9995:
        return f"{seconds * 1000:.3g} ms"
    return f"{seconds:.3g} s" if seconds < 100 else f"{seconds:.0f} s"


def draw_waits(frame: Frame) -> None:
    """Draw a dimension line with its duration above each wait, the longest first."""
    y = frame.top + HEADROOM - 3
    for begin_s, end_s in sorted(waits_of(frame.told), key=lambda wait: wait[0] - wait[1]):
        left = frame.x(begin_s)
        right = frame.x(end_s)
        frame.sheet.line([left, left, right, right], [y + 3, y, y, y + 3], palette.INK)
        words = duration(end_s - begin_s)
        middle = (left + right) / 2
        box = centred(middle, y - 7, style.text_width_pt(words, weight="bold") + 4, 10)
        if frame.places.best([box], crossings=99):
            frame.sheet.text(middle, y - 7, words, ha="center", weight="bold")


def draw_axis(frame: Frame) -> None:
    """Draw the axis, its labels and its cuts."""
    sheet, y = frame.sheet, frame.floor
    sheet.line([frame.left, frame.right], [y, y], palette.QUIET, 0.8, zorder=3)
    for anchor in frame.told.anchors:
        sheet.line([frame.x(anchor)] * 2, [y, y + 2], palette.NEUTRAL, 0.6, zorder=3)
    for t, words in _ticks(frame):
        sheet.line([frame.x(t)] * 2, [y, y + 4], palette.QUIET, 0.8, zorder=3)
        sheet.text(frame.x(t), y + 9.5, words, palette.QUIET, ha="center")
    for begin_s, end_s in frame.time.breaks:
        if frame.told.begin_s <= begin_s and end_s <= frame.told.end_s:
            _break(frame, begin_s, end_s)


def _break(frame: Frame, begin_s: float, end_s: float) -> None:
    """Draw a cut through the lanes where idle time is left out, with the gap's duration
    above it.
    """
    sheet, x = frame.sheet, (frame.x(begin_s) + frame.x(end_s)) / 2
    top, floor = frame.top + HEADROOM, frame.floor
    sheet.rectangle((x - 2.2, top, x + 2.2, floor), palette.PAPER, zorder=3)
    for side in (-2.2, 2.2):
        sheet.line(
            [x + side] * 2, [top, floor], palette.NEUTRAL, 0.6, linestyle=(0, (2, 2)), zorder=3
        )
        sheet.line([x + side - 2, x + side + 2], [floor + 4, floor - 4], palette.INK, 1.1, zorder=5)
    words = duration(end_s - begin_s)
    width, y = style.text_width_pt(words) + 4, frame.top + 9
    box = frame.places.best(
        [centred(x + dx, y, width, 10) for dx in (0, -12, 12, -20, 20)], crossings=99
    )
    if box is not None:
        sheet.text((box[0] + box[2]) / 2, y, words, palette.QUIET, ha="center")


def _ticks(frame: Frame) -> list[tuple[float, str]]:
    """The times that get a label: ends and breaks first, then violations, then any others
    that fit.
    """
    told = frame.told
    wanted = [told.begin_s, told.end_s]
    wanted += [t for wait in waits_of(told) for t in wait]
    wanted += [t for gap in frame.time.breaks for t in gap if told.begin_s <= t <= told.end_s]
    wanted += [event.t for event in told.violations]
    wanted += [told.healed_s] if told.healed_s is not None else []
    wanted += [bar.begin_s for bar in told.bars if bar.machine == "poll"]
    wanted += told.anchors
    chosen: list[float] = []
    for t in dict.fromkeys(wanted):
        # A new neighbour may add decimals to a label, so all of them are measured again.
        candidate = sorted([*chosen, t])
        if _labels_fit(frame, candidate):
            chosen = candidate
    return _labelled(chosen)


def _labels_fit(frame: Frame, times: list[float]) -> bool:
    edge = -math.inf
    for t, words in _labelled(times):
        half = style.text_width_pt(words) / 2
        if frame.x(t) - half < edge + _TICKS_APART:
            return False
        edge = frame.x(t) + half
    return True


def _labelled(chosen: list[float]) -> list[tuple[float, str]]:
    around = [math.inf, *(after - before for before, after in pairwise(chosen)), math.inf]
    beside = [min(pair) for pair in pairwise(around)]
    return [(t, clock(t, gap)) for t, gap in zip(chosen, beside, strict=True)]
