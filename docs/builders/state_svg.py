"""Draws the state machines of a role as SVG.

The SVG is drawn here, with plain rectangles and lines, because no pure Python library lays out
labelled edges. States are placed in one column in the order of the spec; every label is on the line
that leaves its state; all lines into one state share one vertical trunk, in one colour, with one
arrow head. So labels cannot overlap, whatever the table contains, and the same table gives the same
bytes on every machine.
"""

from __future__ import annotations

import itertools
import textwrap
from collections.abc import Iterator, Mapping, Sequence
from typing import Final, NamedTuple
from xml.sax.saxutils import escape

from kvpoll.reports.drawing import style
from kvpoll.reports.pages.diagrams import Edges, edges_of
from kvpoll.spec.tables import Role
from kvpoll.spec.vocabulary import POLL_NUMBERS

MONO: Final = "ui-monospace, 'DejaVu Sans Mono', Menlo, Consolas, monospace"
SANS: Final = "'DejaVu Sans', Verdana, Helvetica, Arial, sans-serif"
LABEL_PX: Final = 10
STAY_PX: Final = 9
# a monospaced letter is at most this much of its size wide, in every font named above
ADVANCE: Final = 0.61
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
    "Failed": style.VERMILLION,
    "Success": style.GREEN,
    "Transferring": style.BLUE,
    "WaitingForInput": "#2A86BF",
    "Bootstrapping": "#9A8700",
}
"""Trunk colours of the polls: those of the figures, darker where a thin line would be hard
to see.
"""

OTHER_LINES: Final = (
    style.PURPLE,
    "#B87A00",
    style.QUIET,
    style.BLUE,
    style.GREEN,
    style.VERMILLION,
)


class Placed(NamedTuple):
    """A state in the column, in pixels: top and height of its box, where lines arrive, where each
    leaves.
    """

    top: int
    height: int
    port: int
    exits: dict[str, int]


def svg(role: Role, profile: str) -> str:
    """The role's machine, and its lease beside it, as SVG text. The same input gives the same
    bytes.
    """
    panels = [("poll" if role.leases else "", edges_of(role, role.states))]
    if role.leases:
        panels.append(("lease", edges_of(role, role.leases)))
    parts: list[str] = []
    left, bottom = MARGIN_PX, 0
    for heading, edges in panels:
        placed = _place(edges)
        parts += _panel(left, heading, edges, placed)
        left += _panel_width(edges) + MARGIN_PX
        bottom = max(bottom, *(state.top + state.height for state in placed.values()))
    title = _text(MARGIN_PX, 26, role.title, 14, style.INK, SANS, "bold")
    under = _text(MARGIN_PX, 42, f"profile {profile}", 10, style.QUIET, SANS)
    width = max(left, 2 * MARGIN_PX + 10 * len(role.title))
    return _document(width, bottom + MARGIN_PX, role.title, [title, under, *parts])


def _document(width: int, height: int, title: str, parts: Sequence[str]) -> str:
    size = f'width="{width}" height="{height}"'
    head = f'<svg xmlns="http://www.w3.org/2000/svg" {size} viewBox="0 0 {width} {height}"'
    paper = f'<rect {size} fill="{style.PAPER}"/>'
    return "\n".join(
        [f'{head} role="img">', f"<title>{escape(title)}</title>", paper, *parts, "</svg>", ""]
    )


def _panel_width(edges: Edges) -> int:
    return BOX_PX + LABEL_AREA_PX + LANE_PX * (len(_targets(edges)) + 1)


def _targets(edges: Edges) -> list[str]:
    return [state for state in edges.states if any(target == state for _, target in edges.moves)]


def _place(edges: Edges) -> dict[str, Placed]:
    """Lay out the states from top to bottom. Each box is tall enough for its outgoing labels and
    "stays on" facts.
    """
    placed = {}
    top = TOP_PX
    for state in edges.states:
        y = top + HEAD_PX
        exits = {}
        for (source, target), labels in edges.moves.items():
            if source == state:
                y += LINE_PX * len(_wrapped(labels)) + 6
                exits[target] = y
        stays = len(edges.stays.get(state, []))
        inside = HEAD_PX + (LINE_PX * (stays + 1) if stays else 0)
        height = max(y - top, inside) + 8
        placed[state] = Placed(top, height, top + 16, exits)
        top += height + GAP_PX
    return placed


def _wrapped(labels: Sequence[str]) -> list[str]:
    return [
        line
        for label in labels
        for line in textwrap.wrap(label, LABEL_CHARS, subsequent_indent="    ")
    ]


def _panel(left: int, heading: str, edges: Edges, placed: Mapping[str, Placed]) -> Iterator[str]:
    if heading:
        yield _text(left, TOP_PX - 14, heading, 12, style.QUIET, SANS, "bold")
    lanes = _lanes(left, edges, placed)
    for target, colour in _colours(edges).items():
        yield from _trunk(left + BOX_PX, lanes[target], target, colour, placed)
    for state in edges.states:
        yield from _box(left, state, edges, placed[state])
        yield from _labels(left + BOX_PX + 10, state, edges, placed[state])


def _colours(edges: Edges) -> dict[str, str]:
    """One colour a trunk: the poll's own, else the next that is free."""
    others = itertools.cycle(OTHER_LINES)
    return {target: LINES.get(target) or next(others) for target in _targets(edges)}


def _lanes(left: int, edges: Edges, placed: Mapping[str, Placed]) -> dict[str, int]:
    """x of each trunk; short trunks stand inside long ones, so that fewer lines cross."""

    def length(target: str) -> int:
        ends = [*_joins(target, placed), placed[target].port]
        return max(ends) - min(ends)

    first = left + BOX_PX + LABEL_AREA_PX
    inside_out = sorted(
        _targets(edges), key=lambda target: (length(target), edges.states.index(target))
    )
    return {target: first + LANE_PX * number for number, target in enumerate(inside_out)}


def _joins(target: str, placed: Mapping[str, Placed]) -> list[int]:
    return [state.exits[target] for state in placed.values() if target in state.exits]


def _trunk(
    right: int, x: int, target: str, colour: str, placed: Mapping[str, Placed]
) -> Iterator[str]:
    """Every line into ``target``: from its source to the trunk, along it, and one arrow into the
    box.
    """
    port, joins = placed[target].port, _joins(target, placed)
    pen = f'stroke="{colour}" stroke-width="1.6" fill="none"'
    yield f'<path d="M{x} {min(port, *joins)}V{max(port, *joins)}M{x} {port}H{right + 7}" {pen}/>'
    yield f'<path d="M{right} {port}l9 -4.5v9z" fill="{colour}"/>'
    for y in joins:
        yield (
            f'<path d="M{right} {y}H{x}" {pen}/><circle cx="{x}" cy="{y}" r="2.6" fill="{colour}"/>'
        )


def _box(left: int, state: str, edges: Edges, placed: Placed) -> Iterator[str]:
    look = style.POLL_LOOKS.get(state) or style.LEASE_LOOKS.get(state)
    fill, ink = (look.fill, look.text) if look else (style.BAND, style.INK)
    frame = f'x="{left}" y="{placed.top}" width="{BOX_PX}" rx="5"'
    yield f'<rect {frame} height="{placed.height}" fill="{style.BAND}" stroke="{style.QUIET}"/>'
    yield f'<rect {frame} height="{HEAD_PX - 4}" fill="{fill}" stroke="{style.QUIET}"/>'
    if state in edges.terminal:
        inner = (
            f'x="{left + 3}" y="{placed.top + 3}" width="{BOX_PX - 6}" height="{HEAD_PX - 10}" '
            'rx="3"'
        )
        yield f'<rect {inner} fill="none" stroke="{ink}"/>'
    if state == edges.states[0]:
        y = placed.top + (HEAD_PX - 4) // 2
        yield f'<circle cx="{left - 12}" cy="{y}" r="5" fill="{style.INK}"/>'
        yield f'<path d="M{left - 8} {y}H{left}" stroke="{style.INK}" stroke-width="1.6"/>'
    number = f" {POLL_NUMBERS[state]}" if state in POLL_NUMBERS else ""
    yield _text(left + 9, placed.top + 21, state + number, 11, ink, SANS, "bold")
    for line, fact in enumerate(["stays on", *edges.stays[state]] if state in edges.stays else []):
        y = placed.top + HEAD_PX + 8 + LINE_PX * line
        yield _text(left + 9, y, fact, STAY_PX, style.QUIET, MONO if line else SANS)


def _labels(x: int, state: str, edges: Edges, placed: Placed) -> Iterator[str]:
    for target, y in placed.exits.items():
        lines = _wrapped(edges.moves[state, target])
        for number, line in enumerate(lines):
            indent = (len(line) - len(line.lstrip())) * LABEL_PX * ADVANCE
            above = LINE_PX * (len(lines) - number - 1) + 5
            yield _text(round(x + indent), y - above, line.lstrip(), LABEL_PX, style.INK, MONO)


def _text(
    x: int, y: int, text: str, size: int, colour: str, family: str, weight: str = "normal"
) -> str:
    font = f'font-family="{family}" font-size="{size}" font-weight="{weight}"'
    return f'<text x="{x}" y="{y}" {font} fill="{colour}">{escape(text)}</text>'
