"""The legend of a space-time figure, and the symbols that it explains."""

from __future__ import annotations

from typing import Final, NamedTuple

from kvpoll.reports.drawing import palette, style
from kvpoll.reports.drawing.style import (
    MARGIN,
    SWATCH,
    Picture,
    Sheet,
    flow,
)

BAR: Final = 6.5
"""Half the height of a poll bar; text inside it is 8 point."""


class _MarkLook(NamedTuple):
    marker: str
    colour: str
    size_pt: float
    above: bool


MARKS: Final[dict[str, _MarkLook]] = {
    "admitted": _MarkLook("o", palette.PAPER, 7, False),
    "answered": _MarkLook("o", palette.GREEN, 7, False),
    "refused": _MarkLook("o", palette.VERMILLION, 7, False),
    "agreed: admit": _MarkLook("v", palette.GREEN, 6, True),
    "agreed: conclude": _MarkLook("^", palette.GREEN, 6, True),
    "agreed: drop": _MarkLook("v", palette.VERMILLION, 6, True),
    "decoding starts": _MarkLook("*", palette.GREEN, 9, True),
    "illegal fact": _MarkLook("D", palette.ORANGE, 5.5, True),
    "loop stopped": _MarkLook("s", palette.ALARM, 7, False),
    "stopped": _MarkLook("X", palette.BLACK, 8, False),
    "started": _MarkLook(">", palette.GREEN, 8, False),
}

ARROW_COLOURS: Final = {"message": palette.INK, "request": "#5A4FB0", "write": palette.BLUE}
_LEGEND_WORDS: Final = {
    "message": "message",
    "request": "HTTP, there and back",
    "write": "one-sided write",
}


class Legend:
    """The symbols that the figure uses, for its legend. Labels that did not fit are replaced by
    numbers.
    """

    def __init__(self) -> None:
        self.polls: set[str] = set()
        self.leases: set[str] = set()
        self.arrows: set[str] = set()
        self.marks: set[str] = set()
        self.has_cuts = False
        self.numbers: dict[str, tuple[int, str]] = {}

    def number(self, label: str, colour: str) -> int:
        """Return the number that stands for a label, which the legend will explain."""
        return self.numbers.setdefault(label, (len(self.numbers) + 1, colour))[0]


# --- the legend -----------------------------------------------------------------------------------

Item = tuple[str, Picture]


def draw_legend(sheet: Sheet, legend: Legend, y: float) -> float:
    """The legend, one row a theme, broken where the sheet ends. Returns the y below it."""
    y += 4
    sheet.line([MARGIN, sheet.width - MARGIN], [y, y], palette.RULE, 0.8)
    y += 10
    themes = _themes(sheet, legend)
    indent = MARGIN + max(style.text_width_pt(name, weight="bold") for name, _ in themes) + 12
    for name, items in themes:
        if items:
            y = flow(sheet, name, items, y, indent)
    return y


def _themes(sheet: Sheet, legend: Legend) -> list[tuple[str, list[Item]]]:
    polls = [state for state in palette.POLL_LOOKS if state in legend.polls]
    leases = [state for state in palette.LEASE_LOOKS if state in legend.leases]
    polls += sorted(legend.polls - set(polls))
    leases += sorted(legend.leases - set(leases))
    numbered = sorted((number, label, colour) for label, (number, colour) in legend.numbers.items())
    drawn: list[Item] = [
        (words, _sample(sheet, kind))
        for kind, words in _LEGEND_WORDS.items()
        if kind in legend.arrows
    ]
    drawn += [(kind, _symbol(sheet, look)) for kind, look in MARKS.items() if kind in legend.marks]
    beats = [kind for kind in ("collective", "collective of unlike shape") if kind in legend.marks]
    drawn += [(kind, _beat_sample(sheet, kind)) for kind in beats]
    return [
        ("poll (thick bar)", [(s, _swatch(sheet, palette.poll_look(s), BAR - 1.5)) for s in polls]),
        ("lease (thin bar)", [(s, _swatch(sheet, palette.lease_look(s), 2.2)) for s in leases]),
        (
            "drawn as",
            [*drawn, ("idle time cut short", _cut_sample(sheet))] if legend.has_cuts else drawn,
        ),
        (
            "numbers",
            [(label, _number(sheet, number, colour)) for number, label, colour in numbered],
        ),
    ]


def _swatch(sheet: Sheet, look: palette.Look | None, half: float) -> Picture:
    shown = look or palette.neutral_look("")
    how = {"hatch": shown.hatch, "edgecolor": palette.NEUTRAL, "linewidth": 0.4}
    return lambda x, y: sheet.rectangle((x, y - half, x + SWATCH, y + half), shown.fill, **how)


def _sample(sheet: Sheet, kind: str) -> Picture:
    width, alpha = {"write": (4.5, 0.38), "request": (0.8, 0.9)}.get(kind, (1.1, 1.0))
    return lambda x, y: sheet.arrow((x, y, x + SWATCH, y), ARROW_COLOURS[kind], width, alpha=alpha)


def _symbol(sheet: Sheet, look: _MarkLook) -> Picture:
    return lambda x, y: sheet.mark(x + SWATCH - 5, y, look.marker, look.colour, look.size_pt)


def _beat_sample(sheet: Sheet, kind: str) -> Picture:
    colour, width = (palette.QUIET, 0.5) if kind == "collective" else (palette.ALARM, 1.4)
    return lambda x, y: sheet.line([x + SWATCH - 5] * 2, [y - 2.5, y + 2.5], colour, width)


def _number(sheet: Sheet, number: int, colour: str) -> Picture:
    return lambda x, y: sheet.badge(x + SWATCH - 6, y, number, colour)


def _cut_sample(sheet: Sheet) -> Picture:
    def cut(x: float, y: float) -> None:
        sheet.line([x, x + SWATCH], [y, y], palette.QUIET, 0.8)
        for side in (-2.2, 2.2):
            middle = x + SWATCH / 2 + side
            sheet.line([middle - 2, middle + 2], [y + 4, y - 4], palette.INK, 1.1)

    return cut
