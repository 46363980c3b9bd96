"""Draws the state machines of a role as SVG.

No pure Python library lays out labelled edges, so this uses plain rectangles and lines. States are
placed in one column, in the order of the spec. Every label is on the line that leaves its state.
All lines into one state share a vertical *trunk*, with one colour and one arrow head. So labels
cannot overlap whatever the table contains, and a table gives the same bytes on every machine.
"""

from __future__ import annotations

import itertools
import textwrap
from collections.abc import Iterator, Mapping, Sequence
from typing import Final, NamedTuple
from xml.sax.saxutils import escape

from kvpoll.reports.diagrams import Edges, edges_of
from kvpoll.reports.drawing import palette
from kvpoll.spec.tables import Role
from kvpoll.spec.vocabulary import POLL_NUMBERS

MONO: Final = "ui-monospace, 'DejaVu Sans Mono', Menlo, Consolas, monospace"
SANS: Final = "'DejaVu Sans', Verdana, Helvetica, Arial, sans-serif"
LABEL_PX: Final = 10
STAY_PX: Final = 9
ADVANCE: Final = 0.61
"""The most that a letter of ``MONO`` is wide, as a share of its size."""

LINE_PX: Final = 13
LABEL_CHARS: Final = 42
BOX_PX: Final = 150
LANE_PX: Final = 13
GAP_PX: Final = 14
MARGIN_PX: Final = 24
TOP_PX: Final = 78
HEAD_PX: Final = 36
LABEL_AREA_PX: Final = round(LABEL_CHARS * LABEL_PX * ADVANCE) + 18

LINES: Final = {
    "Failed": palette.VERMILLION,
    "Success": palette.GREEN,
    "Transferring": palette.BLUE,
    "WaitingForInput": "#2A86BF",
    "Bootstrapping": "#9A8700",
}
"""The trunk colours of the polls: those of the figures, but darker where a line would be faint."""

OTHER_LINES: Final = (
    palette.PURPLE,
    "#B87A00",
    palette.QUIET,
    palette.BLUE,
    palette.GREEN,
    palette.VERMILLION,
)


class Placed(NamedTuple):
    """A state's place in the column, in pixels.

    * top, height: of its box.
    * entry: the y at which its trunk's arrow arrives.
    * exits: the y at which the line to each target leaves.
    """

    top: int
    height: int
    entry: int
    exits: dict[str, int]


def svg(role: Role, profile: str) -> str:
    """Return a picture of a role's machine, with its lease beside it."""
    panels = [("poll" if role.leases else "", edges_of(role, role.states))]
    if role.leases:
        panels.append(("lease", edges_of(role, role.leases)))
    parts: list[str] = []
    left = MARGIN_PX
    bottom = 0
    for heading, edges in panels:
        placed = _place(edges)
        parts += _panel(left, heading, edges, placed)
        left += _panel_width(edges) + MARGIN_PX
        bottom = max(bottom, *(state.top + state.height for state in placed.values()))
    title = _text(MARGIN_PX, 26, role.title, 14, palette.INK, SANS, "bold")
    subtitle = _text(MARGIN_PX, 42, f"profile {profile}", 10, palette.QUIET, SANS)
    width = max(left, 2 * MARGIN_PX + 10 * len(role.title))
    return _document(width, bottom + MARGIN_PX, role.title, [title, subtitle, *parts])


def _document(width: int, height: int, title: str, parts: Sequence[str]) -> str:
    size = f'width="{width}" height="{height}"'
    head = f'<svg xmlns="http://www.w3.org/2000/svg" {size} viewBox="0 0 {width} {height}"'
    paper = f'<rect {size} fill="{palette.PAPER}"/>'
    return "\n".join(
        [f'{head} role="img">', f"<title>{escape(title)}</title>", paper, *parts, "</svg>", ""]
    )


def _panel_width(edges: Edges) -> int:
    return BOX_PX + LABEL_AREA_PX + LANE_PX * (len(_targets(edges)) + 1)


def _targets(edges: Edges) -> list[str]:
    """Return the states that have a trunk, from top to bottom."""
    entered = {target for _, target in edges.moves}
    return [state for state in edges.states if state in entered]


def _place(edges: Edges) -> dict[str, Placed]:
    """Lay out the states from top to bottom, each tall enough for its labels and facts."""
    placed = {}
    top = TOP_PX
    for state in edges.states:
        y = top + HEAD_PX
        exits = {}
        for (source, target), labels in edges.moves.items():
            if source == state:
                y += LINE_PX * len(_wrapped(labels)) + 6
                exits[target] = y
        labels_px = y - top
        inside_px = HEAD_PX + LINE_PX * len(_lines_inside(state, edges))
        height = max(labels_px, inside_px) + 8
        placed[state] = Placed(top, height, entry=top + 16, exits=exits)
        top += height + GAP_PX
    return placed


def _lines_inside(state: str, edges: Edges) -> list[str]:
    return ["stays on", *edges.stays[state]] if state in edges.stays else []


def _wrapped(labels: Sequence[str]) -> list[str]:
    return [
        line
        for label in labels
        for line in textwrap.wrap(label, LABEL_CHARS, subsequent_indent="    ")
    ]


def _panel(left: int, heading: str, edges: Edges, placed: Mapping[str, Placed]) -> Iterator[str]:
    if heading:
        yield _text(left, TOP_PX - 14, heading, 12, palette.QUIET, SANS, "bold")
    lanes = _lanes(left, edges, placed)
    for target, colour in _colours(edges).items():
        yield from _trunk(left + BOX_PX, lanes[target], target, colour, placed)
    for state in edges.states:
        yield from _box(left, state, edges, placed[state])
        yield from _labels(left + BOX_PX + 10, state, edges, placed[state])


def _colours(edges: Edges) -> dict[str, str]:
    """Return a colour for each trunk: the poll's own, or else the next of the others."""
    others = itertools.cycle(OTHER_LINES)
    return {target: LINES.get(target) or next(others) for target in _targets(edges)}


def _lanes(left: int, edges: Edges, placed: Mapping[str, Placed]) -> dict[str, int]:
    """Return the x of each trunk. Short ones are inside long ones, so that fewer lines cross."""

    def length(target: str) -> int:
        ends = [*_joins(target, placed), placed[target].entry]
        return max(ends) - min(ends)

    first = left + BOX_PX + LABEL_AREA_PX
    inside_out = sorted(
        _targets(edges), key=lambda target: (length(target), edges.states.index(target))
    )
    return {target: first + LANE_PX * number for number, target in enumerate(inside_out)}


def _joins(target: str, placed: Mapping[str, Placed]) -> list[int]:
    """Return the y at which each line joins a trunk."""
    return [state.exits[target] for state in placed.values() if target in state.exits]


def _trunk(
    right: int, x: int, target: str, colour: str, placed: Mapping[str, Placed]
) -> Iterator[str]:
    """Draw all lines into a state. right: the right edge of the boxes. x: that of the trunk."""
    entry = placed[target].entry
    joins = _joins(target, placed)
    pen = f'stroke="{colour}" stroke-width="1.6" fill="none"'
    vertical = f"M{x} {min(entry, *joins)}V{max(entry, *joins)}"
    into_box = f"M{x} {entry}H{right + 7}"
    yield f'<path d="{vertical}{into_box}" {pen}/>'
    yield f'<path d="M{right} {entry}l9 -4.5v9z" fill="{colour}"/>'  # The arrow head.
    for y in joins:
        dot = f'<circle cx="{x}" cy="{y}" r="2.6" fill="{colour}"/>'
        yield f'<path d="M{right} {y}H{x}" {pen}/>{dot}'


def _box(left: int, state: str, edges: Edges, placed: Placed) -> Iterator[str]:
    look = palette.POLL_LOOKS.get(state) or palette.LEASE_LOOKS.get(state)
    fill = look.fill if look else palette.BAND
    ink = look.text if look else palette.INK
    frame = f'x="{left}" y="{placed.top}" width="{BOX_PX}" rx="5"'
    yield f'<rect {frame} height="{placed.height}" fill="{palette.BAND}" stroke="{palette.QUIET}"/>'
    yield f'<rect {frame} height="{HEAD_PX - 4}" fill="{fill}" stroke="{palette.QUIET}"/>'
    if state in edges.terminal:  # A second frame.
        corner = f'x="{left + 3}" y="{placed.top + 3}"'
        size = f'width="{BOX_PX - 6}" height="{HEAD_PX - 10}"'
        yield f'<rect {corner} {size} rx="3" fill="none" stroke="{ink}"/>'
    if state == edges.states[0]:  # The dot of the initial state.
        y = placed.top + (HEAD_PX - 4) // 2
        yield f'<circle cx="{left - 12}" cy="{y}" r="5" fill="{palette.INK}"/>'
        yield f'<path d="M{left - 8} {y}H{left}" stroke="{palette.INK}" stroke-width="1.6"/>'
    heading = f"{state} {POLL_NUMBERS[state]}" if state in POLL_NUMBERS else state
    yield _text(left + 9, placed.top + 21, heading, 11, ink, SANS, "bold")
    for number, line in enumerate(_lines_inside(state, edges)):
        y = placed.top + HEAD_PX + 8 + LINE_PX * number
        yield _text(left + 9, y, line, STAY_PX, palette.QUIET, SANS if number == 0 else MONO)


def _labels(x: int, state: str, edges: Edges, placed: Placed) -> Iterator[str]:
    for target, y in placed.exits.items():
        lines = _wrapped(edges.moves[state, target])
        for number, line in enumerate(lines):
            indent = (len(line) - len(line.lstrip())) * LABEL_PX * ADVANCE
            above = LINE_PX * (len(lines) - number - 1) + 5
            yield _text(round(x + indent), y - above, line.lstrip(), LABEL_PX, palette.INK, MONO)


def _text(
    x: int, y: int, text: str, size: int, colour: str, family: str, weight: str = "normal"
) -> str:
    font = f'font-family="{family}" font-size="{size}" font-weight="{weight}"'
    return f'<text x="{x}" y="{y}" {font} fill="{colour}">{escape(text)}</text>'
