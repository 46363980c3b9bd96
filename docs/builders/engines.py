"""Writes the page and the picture of what ``make incidents`` has measured on real engines.

    python -m builders.engines FOLDER

makes ``engines.md`` and ``figures/engines.png`` from ``engines.json``. It checks nothing: a cell
shows what clients got, after how long, and what memory requests held when all was answered.
"""

from __future__ import annotations

import enum
import re
import sys
from collections import Counter
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

import msgspec

from builders.markdown import Footnotes, compact_table
from kvpoll.reports.drawing import palette, style
from kvpoll.sim.inputs.scenario import find, load_scenario, names_available
from kvpoll.spec.protocol import load

SAMPLES_S: Final = (1, 15, 60)
"""When the held memory was read, in seconds after the last answer."""

COLUMNS: Final = {
    ("vllm", "kvpoll"): "vLLM, kvpoll",
    ("vllm", "nixl"): "vLLM, NixlConnector",
    ("sglang", "kvpoll"): "SGLang, kvpoll",
    ("sglang", "mooncake"): "SGLang, Mooncake",
}
"""The heading for each engine and connector."""

MANY: Final = 100
"""With more responses than this, a cell counts refused, missing and abandoned ones together."""

SHORT: Final = {
    "the right answer": "right",
    "the client has left": "left",
    "WRONG TOKENS": "WRONG",
    "a right answer, with another token at a tie": "tie",
}
"""The word for each response that is no error, as ``engines.json`` records it."""

NO_ANSWER: Final = "no answer"
REFUSED: Final = "refused"


class Severity(enum.Enum):
    """How an incident has gone. The values are the picture's legend."""

    SOUND = "right answers, memory free"
    REFUSED = "error with a cause, memory free"
    HELD = "memory held after a second"
    BAD = "no answer, wrong tokens, or lasting damage"
    NONE = "fault cannot be injected"


COLOURS: Final = {
    Severity.SOUND: (palette.GREEN, palette.PAPER),
    Severity.REFUSED: (palette.SKY, palette.INK),
    Severity.HELD: (palette.ORANGE, palette.INK),
    Severity.BAD: (palette.VERMILLION, palette.PAPER),
    Severity.NONE: (palette.BAND, palette.QUIET),
}
"""The fill and the ink of a cell."""

# The picture's grid, in points.
GRID_LEFT: Final = 250.0
GRID_TOP: Final = 46.0
ROW_HEIGHT: Final = 27.0

DIFFERENCES: Final = """\
## Differences with earlier reports

kvpoll and the built-in connector do equally well in most of the incidents that both can run, and in
most of [an ordinary day](../../docs/engines.md#an-ordinary-day).
[The grid](#all-incidents) shows every difference. One of them
relates to an earlier report, and is from two runs with SGLang 1.0.1:

| Injected fault | SGLang's built-in backend, over Mooncake | kvpoll | Earlier reports |
|---|---|---|---|
| Two requests get the same `bootstrap_room`, which SGLang's own router prevents \
| In one run a request got wrong tokens, and in the other the decode scheduler exited \
| One is served, and one refused \
| [sglang#40125](https://github.com/sgl-project/sglang/issues/40125) |
"""
"""This summary is not computed, so compare it with the cells after each new measurement."""


# -- reading engines.json
#
# The file has sentences, and measuring again takes real engines. So each record interprets its own
# in ``__post_init__``, which runs while the file is decoded. No code after this section does.


class Answer(msgspec.Struct):
    """What one client has got, and after how long.

    word: the kind of the answer, as a cell names it. It is derived from ``text``.
    """

    text: str = msgspec.field(name="told")
    took_s: float
    word: str = ""

    def __post_init__(self) -> None:
        if self.text in SHORT:
            self.word = SHORT[self.text]
        elif NO_ANSWER in self.text:
            self.word = NO_ANSWER
        else:
            self.word = REFUSED


class Measurement(msgspec.Struct):
    """One incident on one engine with one connector, as ``engines.json`` records it.

    * why_not: why its fault cannot be injected. Then nothing was measured.
    * held: by server, its tokens at each of ``SAMPLES_S``, or None while it was down.
    * problems: all that went wrong. broken: those of them that are violated invariants.
    * ended: the servers that have ended by themselves.
    * kvpoll: the release that was measured, if the file records that for each cell.
    * engine_release: that of the engine.
    * lasting: the problems that outlast the incident: a failed probe, or a server that has ended.
      It is derived from ``problems``.
    """

    scenario: str = ""
    engine: str = ""
    connector: str = ""
    why_not: str = ""
    answers: list[Answer] = []
    held: dict[str, list[int | None]] = {}
    problems: list[str] = []
    broken: list[str] = []
    ended: list[str] = []
    kvpoll: str = ""
    engine_release: str = ""
    lasting: list[str] = []

    def __post_init__(self) -> None:
        # Without the fault's name and the advice, the rows with one reason share a note.
        self.why_not = re.sub(r"^cannot inject fault '\w+': |; remove it.*", "", self.why_not)
        self.lasting = [
            problem
            for problem in self.problems
            if problem.startswith("probe") or "by itself" in problem
        ]

    @property
    def held_tokens(self) -> list[int]:
        """The tokens that both servers held together, at each of ``SAMPLES_S``."""
        return [
            sum(samples[index] or 0 for samples in self.held.values())
            for index in range(len(SAMPLES_S))
        ]


class Machine(msgspec.Struct):
    """Where the incidents ran. kvpoll: the release of the cells that name none."""

    cores: int | str = "?"
    kvpoll: str = "0.4.0 or earlier"


class Recording(msgspec.Struct):
    """The contents of ``engines.json``."""

    machine: Machine
    cells: list[Measurement]

    def row(self, scenario: str) -> list[Measurement | None]:
        """Return an incident's measurement for each of ``COLUMNS``."""
        of_scenario = [cell for cell in self.cells if cell.scenario == scenario]
        by_column = {(cell.engine, cell.connector): cell for cell in of_scenario}
        return [by_column.get(column) for column in COLUMNS]

    def releases(self, engine: str) -> str:
        """Name the releases that were measured of an engine, each with that of kvpoll."""
        names = {
            f"{cell.engine_release} with kvpoll {cell.kvpoll or self.machine.kvpoll}"
            for cell in self.cells
            if cell.engine == engine
        }
        return " or ".join(sorted(names))


# -- the cells


class Summary(NamedTuple):
    """A measurement in two short lines."""

    severity: Severity
    answers: str
    memory: str


def summarize_cell(cell: Measurement | None) -> Summary:
    """Return what the table and the picture show of a measurement."""
    if cell is None:
        return Summary(Severity.NONE, "not measured", "")
    if cell.why_not:
        return Summary(Severity.NONE, "not applicable", "")
    memory = "a server ended by itself" if cell.ended else _describe_memory(cell.held_tokens)
    return Summary(_severity(cell), _describe_answers(cell.answers), memory)


def _severity(cell: Measurement) -> Severity:
    if set(cell.problems) - set(cell.broken):
        return Severity.BAD
    if any(cell.held_tokens):
        return Severity.HELD
    if any(answer.word == REFUSED for answer in cell.answers):
        return Severity.REFUSED
    return Severity.SOUND


def _describe_answers(answers: Sequence[Answer]) -> str:
    counts = Counter(answer.word for answer in answers)
    if len(answers) > MANY:
        answered = Counter({word: counts[word] for word in ("right", "tie", "WRONG")})
        counts = answered + Counter({"not": len(answers) - answered.total()})
    if len(answers) == 1:
        words = answers[0].word
    else:
        words = ", ".join(f"{count:,} {word}" for word, count in counts.most_common())
    slowest_s = max(answer.took_s for answer in answers)
    decimals = 1 if slowest_s < 100 else 0
    return f"{words}, {slowest_s:.{decimals}f} s"


def _describe_memory(held_tokens: Sequence[int]) -> str:
    """Describe the last sample at which any memory was held."""
    for tokens, after_s in zip(reversed(held_tokens), reversed(SAMPLES_S), strict=True):
        if tokens:
            return f"{tokens:,} tokens held after {after_s} s"
    return "memory free"


def _titles() -> dict[str, str]:
    """Return the title of each incident, by the name of its scenario."""
    return {name: load_scenario(find(name), load()).title for name in names_available("engines")}


# -- the page


def page(recording: Recording) -> str:
    """Return the whole page as Markdown."""
    notes = Footnotes()
    rows = []
    for scenario, title in _titles().items():
        cells = [_cell_text(cell, notes) for cell in recording.row(scenario)]
        rows.append([f"`{scenario}`: {title}", *cells])
    lines = [*_introduction(recording), *compact_table(["incident", *COLUMNS.values()], rows), ""]
    lines += [f"[{number}] {note}\n" for note, number in notes.numbers.items()]
    return "\n".join(lines).rstrip() + "\n"


def _introduction(recording: Recording) -> list[str]:
    return [
        "# Incidents on real engines",
        "",
        "Generated by `make incidents`; do not edit.",
        "",
        "Each engine ran a prefill and a decode server with a tiny model on the CPU of one "
        f"machine ({recording.machine.cores} cores): vLLM {recording.releases('vllm')}, and "
        f"SGLang {recording.releases('sglang')}. The machine was otherwise idle. "
        "Each row is a scenario; "
        "repeat it with `kvpoll run NAME --engine ENGINE --connector CONNECTOR`.",
        "",
        "Every fault is injected, and each cell is one run, so its counts are not rates. "
        "The model has random "
        "weights, SGLang runs [our CPU kernels](../../src/kvpoll/harness/servers/cpu_kernels.py), "
        "and a test client "
        'replaces the router. "Mooncake" means SGLang\'s scheduler and its backend for that '
        "library, not the library"
        " itself. Its `no answer` means that the client gave up before SGLang's own timeout of "
        "300 s, and its "
        "failure in `prefill-paused` follows from a configurable heartbeat limit. "
        "NixlConnector holds blocks in "
        "`decode-killed` by design, until their lease ends.",
        "",
        DIFFERENCES,
        "## All incidents",
        "",
        "A cell shows the responses, the longest wait, and the tokens of KV cache that both "
        f"servers still held for finished requests after {', '.join(map(str, SAMPLES_S))} s. "
        "`right` is a correct response, `refused` an error, and `left` a client that "
        "disconnected. A `tie` differs from a single server's response, but each of its tokens "
        "is within 0.001 of the best logit in float64. Clients time out after two minutes. "
        f"Beyond {MANY} requests, `not` counts all that got no response or an error. Four more "
        "requests must succeed after each incident; a note marks the cells where they did not, "
        "or where a server crashed.",
        "",
        "![What clients got](figures/engines.png)",
        "",
    ]


def _cell_text(cell: Measurement | None, notes: Footnotes) -> str:
    if cell is None:
        return f"- {notes.mark('not measured')}"
    if cell.why_not:
        return f"- {notes.mark(cell.why_not)}"
    text = summarize_cell(cell).answers
    for error in sorted({answer.text for answer in cell.answers if answer.word == REFUSED}):
        text += f" `{error}`"
    text += "; held " + " / ".join(f"{tokens:,}" for tokens in cell.held_tokens)
    for problem in cell.problems:
        # The answers already show the problems of the incident's own requests.
        if problem in cell.lasting or problem in cell.broken:
            text += f" {notes.mark(problem)}"
    return text


# -- the picture


def draw(recording: Recording, out: Path) -> None:
    """Draw the results as a coloured grid: a row for each incident, a column for each connector."""
    titles = _titles()
    with style.dressed():
        sheet = style.Sheet()
        width = (sheet.width - GRID_LEFT - style.MARGIN) / len(COLUMNS)
        lefts = [GRID_LEFT + column * width for column in range(len(COLUMNS))]
        sheet.text(
            style.MARGIN, 14, "Incidents on real engines", size_pt=style.TITLE_PT, weight="bold"
        )
        for left, heading in zip(lefts, COLUMNS.values(), strict=True):
            sheet.text(left + 4, GRID_TOP - 10, heading, size_pt=style.HEADING_PT, weight="bold")
        for row, (scenario, title) in enumerate(titles.items()):
            top = GRID_TOP + row * ROW_HEIGHT
            _draw_title(sheet, title, top)
            for left, cell in zip(lefts, recording.row(scenario), strict=True):
                _draw_cell(sheet, summarize_cell(cell), left, top, width)
        bottom = _draw_legend(sheet, top=GRID_TOP + len(titles) * ROW_HEIGHT + 14)
        style.save(sheet.finish(bottom + 8), out)


def _draw_title(sheet: style.Sheet, title: str, top: float) -> None:
    lines = style.wrapped(title, GRID_LEFT - style.MARGIN - 8)
    middle_line = (len(lines) - 1) / 2
    for number, line in enumerate(lines):
        sheet.text(style.MARGIN, top + ROW_HEIGHT / 2 + (number - middle_line) * 10, line)


def _draw_cell(sheet: style.Sheet, summary: Summary, left: float, top: float, width: float) -> None:
    fill, ink = COLOURS[summary.severity]
    sheet.rectangle((left + 1, top + 1, left + width - 1, top + ROW_HEIGHT - 1), fill)
    # Shrink the answers if they would not fit.
    scale = min(1, (width - 7) / style.text_width_pt(summary.answers, weight="bold"))
    middle = top + ROW_HEIGHT / 2
    answers_y = middle - 5 if summary.memory else middle
    sheet.text(left + 5, answers_y, summary.answers, ink, style.SMALL_PT * scale, weight="bold")
    sheet.text(left + 5, middle + 6, summary.memory, ink)


def _draw_legend(sheet: style.Sheet, top: float) -> float:
    """Draw the legend, and return where it ends."""

    def swatch(fill: str, x: float, y: float) -> None:
        sheet.rectangle((x, y - 4, x + 14, y + 4), fill)

    entries = [(severity.value, partial(swatch, fill)) for severity, (fill, _) in COLOURS.items()]
    return style.flow(sheet, "", entries, top, style.MARGIN)


def main(folder: Path) -> None:
    """Write the page and the picture."""
    recording = msgspec.json.decode((folder / "engines.json").read_bytes(), type=Recording)
    (folder / "engines.md").write_text(page(recording), encoding="utf-8")
    draw(recording, folder / "figures" / "engines.png")


if __name__ == "__main__":
    main(Path(sys.argv[1]))
