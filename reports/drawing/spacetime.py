"""The space-time diagram of one request: who did what when, on every rank that took part.

Time runs to the right, one lane a node: router, bootstrap servers, prefill ranks, decode ranks. On
a lane the thick bar is the poll of the request on that rank and the thin bar below it is the lease
of its memory: most silent corruption is one of the two being mistaken for the other, so both are
always drawn. Messages are arrows, one-sided writes are broad translucent ones, faults are shaded,
violations are dotted lines in red.

``reading`` turns events into values; this file lays the values out on one sheet whose unit is the
point (1/72 inch), so that every overlap can be computed before anything is drawn.

It checks nothing, and shows only the violations that the trace records. It shows one request,
(room, attempt); other attempts at the same room, and writes of others into this request's pages,
appear in grey or red.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any, Final, NamedTuple

from matplotlib.axes import Axes
from matplotlib.figure import Figure

from kvpoll.reports.drawing import palette, style
from kvpoll.reports.drawing.frame import HEADROOM, LEASE, PITCH, Frame
from kvpoll.reports.drawing.legend import ARROW_COLOURS, BAR, MARKS, Legend, draw_legend
from kvpoll.reports.drawing.reading import Arrow, Fault, findings, story
from kvpoll.reports.drawing.state_bars import draw_bars
from kvpoll.reports.drawing.style import (
    LINE,
    MARGIN,
    Box,
    Places,
    Segment,
    Sheet,
    centred,
    clock,
)
from kvpoll.reports.drawing.time_axis import draw_axis, draw_waits, time_axes
from kvpoll.reports.drawing.timeline import lane_order
from kvpoll.spec.trace import Pair


class Panel(NamedTuple):
    """The input of one space-time diagram.

    * title, subtitle: the text above it.
    * events: the events of a whole trace, in time order.
    * focus: the (room, attempt) to show. None selects that of the first violation that has one,
      else the first request.
    """

    title: str
    subtitle: str
    events: list[Any]
    focus: Pair | None = None


ExtraRow = Callable[[Axes, Panel], None]
"""A function (axes, panel) that draws one panel's part of an extra row below the diagrams; see
``gauge_row``.
"""


_GUTTER: Final = 18.0
_EXTRA_ROW: Final = 134.0
_ALIKE: Final = 4.0
"""Extra rows share the length of their x axis while the longest is at most this many times the
shortest.
"""
_BEAT_APART: Final = 4.0
_BUNDLE: Final = 14.0
"""Arrows of one label and a common end that leave within this many points share one label."""
_STUB: Final = 14.0
"""How far an arrow that never arrives leans to the right."""
_NOTED: Final = ("loop stopped", "illegal fact", "refused")
"""Marks whose label is worth a line of text below the panel."""


def draw(
    panels: Sequence[Panel],
    out: Path,
    title: str,
    extra: Sequence[ExtraRow] | None = None,
    by_order: bool = False,
    captions: bool = True,
) -> Path:
    """Draw 1 to 4 panels side by side, with common lanes, into ``out`` (.png, .svg or .pdf).
    Returns its path.

    * title: the heading of the figure.
    * extra: each callable adds a row of ordinary axes, and is called with (axes, panel) for each
      panel; see ``gauge_row``.
    * by_order: space the instants evenly. A long wait is wider with either spacing.
    * captions: False leaves out the title, the headings and the sentences below the panels.

    The file holds no date and no version, so the same traces give the same bytes. Raises ValueError
    for no panels, more than four, another suffix, or a folder that does not exist.
    """
    out = style.check_target(out)
    if not 1 <= len(panels) <= 4:
        raise ValueError(
            f"{out}: a space-time figure has 1 to 4 panels side by side, not {len(panels)}"
        )
    with style.dressed():
        style.save(compose(panels, title, extra or (), by_order, captions), out)
    return out


def compose(
    panels: Sequence[Panel],
    title: str,
    extra: Sequence[ExtraRow] = (),
    by_order: bool = False,
    captions: bool = True,
) -> Figure:
    """The figure that ``draw`` saves, for callers that want it unsaved. Call inside
    ``style.dressed()``.
    """
    sheet, legend = Sheet(), Legend()
    stories = [story(panel.events, panel.focus) for panel in panels]
    roles = {lane: role for told in stories for lane, role in told.roles.items()}
    names = sorted(roles, key=lambda lane: lane_order(lane, roles[lane]))
    axes = time_axes(stories, by_order)
    label_width = max([_lane_label_width(name, roles[name]) for name in names], default=0.0)
    left = MARGIN + label_width + 6
    width = (sheet.width - MARGIN - left - _GUTTER * (len(panels) - 1)) / len(panels)
    columns = [left + place * (width + _GUTTER) for place in range(len(panels))]
    top = MARGIN
    if captions:
        y = _title(sheet, title)
        top = max(
            _heading(sheet, panel, x, y, width) for panel, x in zip(panels, columns, strict=True)
        )
    frames = [
        Frame(sheet, told, time, names, (x, top, width))
        for told, time, x in zip(stories, axes, columns, strict=True)
    ]
    _lane_labels(frames[0], roles, label_width)
    sheet.text(MARGIN, frames[0].floor + 9.5, "t (s)", palette.QUIET)
    for frame in frames:
        _panel(frame, legend)
    wordless = {
        label
        for frame in frames
        for label in _arrow_labels(frame, frame.places.copy(), set(), None)
    }
    for frame in frames:
        _arrow_labels(frame, frame.places, wordless, legend)
    y = max(map(_findings, frames)) if captions else frames[0].floor + 20
    for row in extra:
        y = _extra(sheet, row, panels, columns, y, width)
    return sheet.finish(draw_legend(sheet, legend, y) + MARGIN)


def _title(sheet: Sheet, title: str) -> float:
    y = MARGIN + 6
    for line in style.wrapped(title, (sheet.width - 2 * MARGIN) * 0.93, style.TITLE_PT):
        sheet.text(MARGIN, y, line, size_pt=style.TITLE_PT, weight="bold")
        y += style.TITLE_PT * 1.35
    return y


def _heading(sheet: Sheet, panel: Panel, x: float, y: float, width: float) -> float:
    y += 2
    for line in style.wrapped(panel.title, width * 0.93, style.HEADING_PT):
        sheet.text(x, y, line, size_pt=style.HEADING_PT, weight="bold")
        y += style.HEADING_PT * 1.35
    for line in style.wrapped(panel.subtitle, width, style.TEXT_PT) if panel.subtitle else ():
        sheet.text(x, y, line, palette.QUIET, style.TEXT_PT)
        y += style.TEXT_PT * 1.4
    return y + 2


def _lane_label_width(name: str, role: str) -> float:
    return max(style.text_width_pt(name, style.TEXT_PT, "bold"), style.text_width_pt(role))


def _lane_labels(frame: Frame, roles: dict[str, str], width: float) -> None:
    for name in frame.lane_names:
        x, y = MARGIN + width, frame.y(name)
        frame.sheet.text(x, y - 4.5, name, size_pt=style.TEXT_PT, weight="bold", ha="right")
        frame.sheet.text(x, y + 6, roles[name], palette.QUIET, ha="right")


def _panel(frame: Frame, legend: Legend) -> None:
    """Draw one panel except for its arrow labels. What must be legible claims its space first."""
    segments = _segments(frame)
    for _, path in segments:
        for segment in path:
            frame.places.cross(segment)
    draw_waits(frame)
    _ground(frame)
    draw_bars(frame, legend)
    draw_axis(frame)
    _marks_on(frame, legend)
    _beats_on(frame, legend)
    _violation_flags(frame)
    _fault_bands(frame)
    for arrow, path in segments:
        _arrow(frame, arrow, path)
        legend.arrows.add(arrow.kind)
    legend.has_cuts |= bool(frame.time.breaks)


def _ground(frame: Frame) -> None:
    sheet = frame.sheet
    for place, name in enumerate(frame.lane_names):
        y = frame.y(name)
        band = (frame.left, y - PITCH / 2, frame.right, y + PITCH / 2)
        sheet.rectangle(band, palette.BAND if place % 2 == 0 else palette.PAPER, zorder=0)
        if name in frame.told.lanes:
            for begin, end in _lives(frame, name):
                sheet.line([begin, end], [y, y], palette.NEUTRAL, 0.7, zorder=1)
    if frame.told.healed_s is not None:
        x = frame.x(frame.told.healed_s)
        sheet.line(
            [x, x],
            [frame.top + HEADROOM, frame.floor],
            palette.GREEN,
            1.0,
            linestyle=(0, (6, 3)),
            zorder=1,
        )
        _beside(frame, x, frame.top + HEADROOM + PITCH - 8, "faults over", palette.GREEN)
    if not frame.lane_names:
        sheet.text(frame.left, frame.top + 8, "no request in this trace", palette.QUIET)


def _lives(frame: Frame, name: str) -> Iterator[tuple[float, float]]:
    """The intervals in which a lane's process is up."""
    begin: float | None = frame.left
    for mark in frame.told.marks:
        if mark.node == name and mark.kind == "stopped" and begin is not None:
            yield begin, frame.x(mark.at_s)
            begin = None
        elif mark.node == name and mark.kind == "started":
            begin = frame.x(mark.at_s) if begin is None else begin
    if begin is not None:
        yield begin, frame.right


def _beside(frame: Frame, x: float, y: float, words: str, colour: str) -> None:
    """Draw a label just right of x, or else just left of it. It is omitted if neither fits."""
    width = style.text_width_pt(words) + 4
    boxes = [(x + 2, y - 5, x + 2 + width, y + 5), (x - 2 - width, y - 5, x - 2, y + 5)]
    box = frame.places.best(boxes, crossings=99)
    if box is not None:
        frame.sheet.text(box[0] + 2, y, words, colour, bbox=style.TEXT_BACKING)


def _marks_on(frame: Frame, legend: Legend) -> None:
    for mark in frame.told.marks:
        look = MARKS.get(mark.kind, MARKS["admitted"])
        x, y = frame.x(mark.at_s), frame.y(mark.node) - (BAR + 5 if look.above else 0)
        frame.sheet.mark(x, y, look.marker, look.colour, look.size_pt)
        frame.places.claim(centred(x, y, look.size_pt + 1, look.size_pt + 1))
        legend.marks.add(mark.kind)


def _beats_on(frame: Frame, legend: Legend) -> None:
    """Draw collectives as ticks below the lease bar. Those that are too close together share a
    tick. A rank's first unlike one is named, if there is room.
    """
    last: dict[tuple[str, bool], float] = {}
    for beat in frame.told.beats:
        x, y = frame.x(beat.at_s), frame.y(beat.node) + LEASE[1] + 1.5
        if x - last.get((beat.node, beat.agrees), -math.inf) < _BEAT_APART:
            continue
        if not beat.agrees and (beat.node, False) not in last:
            words = f"enters collective: {beat.label}"
            _beside(frame, x + 1, y + 4, words, palette.ALARM)
        last[beat.node, beat.agrees] = x
        colour, width = (palette.QUIET, 0.6) if beat.agrees else (palette.ALARM, 1.4)
        frame.sheet.line([x, x], [y, y + 3.5], colour, width, zorder=2)
        frame.places.cross((x, y, x, y + 3.5))
        legend.marks.add("collective" if beat.agrees else "collective of unlike shape")


def _violation_flags(frame: Frame) -> None:
    flagged: set[tuple[str, str]] = set()
    for event in frame.told.violations:
        if (event.invariant, event.node) in flagged:
            continue
        flagged.add((event.invariant, event.node))
        x, width = frame.x(event.t), style.text_width_pt(event.invariant, weight="bold") + 7
        y = frame.y(event.node) - BAR - 8 if event.node in frame.lane_names else frame.top + 9
        steps = [
            (side * part * (width + 1) / 2, dy)
            for part in range(24)
            for dy in (0, 33)
            for side in (-1, 1)
        ]
        boxes = [
            centred(x + dx, y + dy, width, 12)
            for dx, dy in sorted(steps, key=lambda step: math.hypot(*step))
        ]
        # Of the nearest free places, take the one that the fewest arrows cross.
        nearest = [box for box in boxes if frame.places.free(box)][:4]
        box = frame.places.best(nearest, crossings=99) or boxes[0]
        frame.sheet.flag(box, event.invariant)
        top = frame.top + (HEADROOM if event.node in frame.lane_names else 9)
        frame.sheet.line(
            [x, x], [top, frame.floor], palette.ALARM, 0.9, linestyle=(0, (1, 2)), zorder=3.2
        )


def _fault_bands(frame: Frame) -> None:
    for fault in frame.told.faults:
        x0 = frame.x(fault.begin_s)
        x1 = max(frame.x(fault.end_s), x0 + 4)
        for name in {*fault.struck, *fault.severed}:
            y, struck = frame.y(name), name in fault.struck
            box = (x0, y - PITCH / 2 + 1, x1, y + PITCH / 2 - 1)
            hatch = "" if struck else "///"
            frame.sheet.rectangle(
                box,
                palette.VERMILLION if struck else "none",
                alpha=0.16,
                hatch=hatch,
                zorder=0.5,
                edgecolor=palette.VERMILLION,
            )
        first = min(fault.struck, key=frame.lane_names.index)
        _fault_name(frame, fault, x0, frame.y(first))


def _fault_name(frame: Frame, fault: Fault, x0: float, y: float) -> None:
    words = fault.kind.replace("_", " ")
    width = style.text_width_pt(words) + 3
    rows = (y - PITCH / 2 + 7, y + PITCH / 2 - 6, y - BAR - 6)
    boxes = [
        (x, row - 5, x + width, row + 5)
        for row in rows
        for x in (x0 + 1, x0 + 8, x0 - width - 1, x0 + 20)
    ]
    boxes += [
        (x0 + step * 6, row - 5, x0 + step * 6 + width, row + 5)
        for row in rows
        for step in range(-20, 20)
    ]
    # further away it would seem to name something else
    boxes = [box for box in boxes if box[2] >= x0 - 6 and box[0] <= frame.x(fault.end_s) + 2]
    box = frame.places.best(boxes, crossings=99)
    if box is not None:
        frame.sheet.text(
            box[0] + 1.5, (box[1] + box[3]) / 2, words, "#8F3D00", style="italic", zorder=6
        )


def _segments(frame: Frame) -> list[tuple[Arrow, list[Segment]]]:
    """Each arrow with the strokes that draw it: one, or two for a request that is answered."""
    found = []
    for arrow in frame.told.arrows:
        if arrow.source == arrow.target or arrow.source not in frame.lane_names:
            continue
        x0, x1 = frame.x(arrow.begin_s), frame.x(arrow.end_s)
        if arrow.kind == "request":
            if arrow.outcome == "pending":
                x1 = min(x1, x0 + 8)
            middle = (x0 + x1) / 2
            there = _stroke(frame, arrow.source, arrow.target, x0, middle)
            back = _stroke(frame, arrow.target, arrow.source, middle, x1)
            found.append((arrow, [there] if arrow.outcome == "pending" else [there, back]))
        else:
            x1 = min(x1, x0 + _STUB) if arrow.outcome == "pending" else x1
            path = _stroke(frame, arrow.source, arrow.target, x0, x1)
            found.append(
                (
                    arrow,
                    [(path[0], path[1], *_along(path, 0.6))]
                    if arrow.outcome in ("lost", "pending")
                    else [path],
                )
            )
    return found


def _stroke(frame: Frame, source: str, target: str, x0: float, x1: float) -> Segment:
    down = frame.y(target) > frame.y(source)
    return (x0, _rim(frame, source, down), x1, _rim(frame, target, not down))


def _rim(frame: Frame, node: str, below: bool) -> float:
    """Where arrows touch a lane: at the rim of its bars, or near the line of a lane that
    has none.
    """
    y = frame.y(node)
    if node[:1] in ("R", "B"):
        return y + 3 if below else y - 3
    return y + LEASE[1] if below else y - BAR


def _arrow(frame: Frame, arrow: Arrow, path: list[Segment]) -> None:
    colour = _arrow_colour(arrow)
    sheet, last = frame.sheet, path[-1]
    if arrow.kind == "write":
        sheet.arrow(last, colour, 4.5, head=arrow.outcome != "pending", alpha=0.38, zorder=2.8)
    elif arrow.kind == "request":
        for segment in path:
            sheet.arrow(segment, colour, 0.8, head=segment is last, alpha=0.9)
    else:
        dashes = "solid" if arrow.outcome == "arrived" and arrow.own else (0, (3, 2))
        sheet.arrow(last, colour, 1.1, head=arrow.outcome == "arrived", linestyle=dashes)
    if arrow.outcome in ("lost", "failed"):
        x, y = (path[0][2], path[0][3]) if arrow.kind == "request" else (last[2], last[3])
        sheet.mark(x, y, "x", palette.ALARM, 6, markeredgecolor=palette.ALARM, markeredgewidth=1.6)


def _arrow_colour(arrow: Arrow) -> str:
    if not arrow.own:
        return palette.VERMILLION if arrow.kind == "write" else palette.NEUTRAL
    return ARROW_COLOURS[arrow.kind]


def _arrow_labels(
    frame: Frame, places: Places, wordless: set[str], legend: Legend | None
) -> set[str]:
    """Label each bundle of arrows: with text where it fits, else with a number that the legend
    explains.

    Returns the labels whose text did not fit. Without a legend nothing is drawn: that first pass
    only finds the labels that must be numbers, so that the second labels every arrow of a kind
    alike.
    """
    failed: set[str] = set()
    for arrow, path in _bundled(_segments(frame)):
        segment = path[0] if arrow.kind == "request" else path[-1]
        if arrow.label in wordless:
            _number_arrow(frame, places, arrow, segment, legend)
            continue
        box = places.best(_word_boxes(arrow, segment), crossings=0)
        if box is None:
            failed.add(arrow.label)
            _number_arrow(frame, places, arrow, segment, legend)
        elif legend is not None:
            frame.sheet.text(
                box[0] + 2,
                (box[1] + box[3]) / 2,
                arrow.label,
                _label_colour(arrow),
                bbox=style.TEXT_BACKING,
            )
    return failed


def _bundled(segments: Sequence[tuple[Arrow, list[Segment]]]) -> list[tuple[Arrow, list[Segment]]]:
    """One arrow, the longest, of each bundle: same label, a common end, nearly the same time."""
    chosen: list[tuple[Arrow, list[Segment]]] = []
    for arrow, path in sorted(segments, key=lambda pair: -abs(pair[1][0][3] - pair[1][0][1])):
        alike = (
            other.label == arrow.label
            and abs(other_path[0][0] - path[0][0]) < _BUNDLE
            and {other.source, other.target} & {arrow.source, arrow.target}
            for other, other_path in chosen
        )
        if not any(alike):
            chosen.append((arrow, path))
    return sorted(chosen, key=lambda pair: pair[0].begin_s)


def _label_colour(arrow: Arrow) -> str:
    colour = _arrow_colour(arrow)
    darker = {
        palette.NEUTRAL: palette.QUIET,
        palette.BLUE: "#0A4F7D",
        palette.VERMILLION: "#8F3D00",
    }
    return darker.get(colour, colour)


def _along(segment: Segment, share: float) -> tuple[float, float]:
    x0, y0, x1, y1 = segment
    return (x0 + (x1 - x0) * share, y0 + (y1 - y0) * share)


def _word_boxes(arrow: Arrow, segment: Segment) -> list[Box]:
    width, gap = style.text_width_pt(arrow.label) + 4, 4 if arrow.kind == "write" else 2
    spots = [_along(segment, share) for share in (0.5, 0.4, 0.6, 0.3, 0.7, 0.2, 0.8)]
    x0, y0, x1, y1 = segment
    # A slanted arrow would cut the corner of its own label.
    gap += min(6, math.ceil(5 * abs((x1 - x0) / (y1 - y0))))
    right = [(x + gap, y - 5, x + gap + width, y + 5) for x, y in spots]
    left = [(x - gap - width, y - 5, x - gap, y + 5) for x, y in spots]
    return [*right, *left]


def _number_arrow(
    frame: Frame, places: Places, arrow: Arrow, path: Segment, legend: Legend | None
) -> None:
    shares = [0.5 + sign * step / 20 for step in range(9) for sign in (1, -1)]
    discs = [centred(*_along(path, share), 11.6, 11.6) for share in shares]
    disc = places.best(discs, crossings=99)
    if disc is not None and legend is not None:
        colour = _label_colour(arrow)
        number = legend.number(arrow.label, colour)
        frame.sheet.badge((disc[0] + disc[2]) / 2, (disc[1] + disc[3]) / 2, number, colour)


def _findings(frame: Frame) -> float:
    y = frame.floor + 26
    broken = findings(frame.told)
    for text in broken or ["no violation for this request"]:
        colour = palette.ALARM if broken else "#00664B"
        for line in style.wrapped(text, frame.width, indent="    "):
            frame.sheet.text(frame.left, y, line, colour)
            y += LINE
    for mark in frame.told.marks:
        if mark.kind in _NOTED and mark.label:
            text = f"{clock(mark.at_s, 0.001)} s, {mark.node}: {mark.label}"
            for line in style.wrapped(text, frame.width, indent="    "):
                frame.sheet.text(frame.left, y, line, palette.INK)
                y += LINE
    return y + 2


def _extra(
    sheet: Sheet,
    row: ExtraRow,
    panels: Sequence[Panel],
    columns: list[float],
    y: float,
    width: float,
) -> float:
    """One row of ordinary axes below the diagrams, with one height of the y axis for all
    of them.
    """
    drawn = []
    for panel, x in zip(panels, columns, strict=True):
        axes = sheet.window((x, y + 18, x + width, y + _EXTRA_ROW - 24))
        row(axes, panel)
        drawn.append(axes)
    tallest, ends = (
        max(axes.get_ylim()[1] for axes in drawn),
        [axes.get_xlim()[1] for axes in drawn],
    )
    for axes in drawn:
        axes.set_ylim(axes.get_ylim()[0], tallest)
        if max(ends) <= _ALIKE * min(ends):
            axes.set_xlim(axes.get_xlim()[0], max(ends))
    return y + _EXTRA_ROW
