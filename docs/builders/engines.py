"""The results of each incident on real engines: a page and a picture of what ``make incidents`` has
measured.

    python -m builders.engines REPORTS

writes engines.md and figures/engines.png into that folder. It checks nothing: a cell shows what
clients got, after how long, and what memory requests held when all was answered.
"""

from __future__ import annotations

import json
import re
import sys
from collections import Counter
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Final, NamedTuple

from kvpoll.reports.drawing import style
from kvpoll.sim.inputs.scenario import find, load_scenario, names_available
from kvpoll.spec.protocol import load

LOOKS_S: Final = (1, 15, 60)
COLUMNS: Final = {
    ("vllm", "kvpoll"): "vLLM, kvpoll", ("vllm", "nixl"): "vLLM, NixlConnector",
    ("sglang", "kvpoll"): "SGLang, kvpoll", ("sglang", "mooncake"): "SGLang, Mooncake",
}  # fmt: skip
MANY: Final = 100
"""With more responses than this, a cell counts refused, missing and abandoned ones together."""

SHORT: Final = {
    "the right answer": "right", "the client has left": "left", "WRONG TOKENS": "WRONG",
    "a right answer, with another token at a tie": "tie",
}  # fmt: skip
LOOKS: Final = {
    "sound": (style.GREEN, style.PAPER),
    "told": (style.SKY, style.INK),
    "held": (style.ORANGE, style.INK),
    "bad": (style.VERMILLION, style.PAPER),
    "none": (style.BAND, style.QUIET),
}
MEANS: Final = {
    "sound": "right answers, memory free", "told": "error with a cause, memory free",
    "held": "memory held after a second", "bad": "no answer, wrong tokens, or lasting damage",
    "none": "fault cannot be injected",
}  # fmt: skip

DIFFERENCES: Final = """\
## Two differences

kvpoll and the built-in connector do equally well in most of the incidents that both can run, and in
most of [an ordinary day](day.md). These two differences are from one run each, with SGLang 0.5.23:

| Injected fault | SGLang's built-in backend, over Mooncake | kvpoll | Earlier reports |
|---|---|---|---|
| Only prefill aborts a request, and no router cancels it on decode \
| Decode is not notified. Our client gave up after 120 s, before SGLang's timeout of 300 s. \
| An error within a second \
| Related: [sglang#9726](https://github.com/sgl-project/sglang/issues/9726), \
[sglang#30551](https://github.com/sgl-project/sglang/pull/30551) |
| Two requests get the same `bootstrap_room`, which SGLang's own router prevents \
| The decode scheduler exits | One is served, and one refused \
| [sglang#40125](https://github.com/sgl-project/sglang/issues/40125) |
"""
"""This summary is not computed, so compare it with the cells after each new measurement."""


class Said(NamedTuple):
    """The text of a table cell. look: a key of LOOKS."""

    look: str
    answers: str
    memory: str


def said(cell: Mapping[str, Any] | None) -> Said:
    """Summarize one measurement as a cell."""
    if cell is None or cell.get("why_not"):
        return Said("none", "not measured" if cell is None else "not applicable", "")
    answers, held = cell["answers"], [held_at(cell, look) for look in range(len(LOOKS_S))]
    counts = Counter(
        SHORT.get(each["told"], "no answer" if "no answer" in each["told"] else "refused")
        for each in answers
    )
    look = (
        "bad"
        if set(cell["problems"]) - set(cell["broken"])
        else "held"
        if any(held)
        else "told"
        if counts["refused"]
        else "sound"
    )
    if len(answers) > MANY:
        apart = Counter({name: counts[name] for name in ("right", "tie", "WRONG")})
        counts = apart + Counter({"not": len(answers) - apart.total()})
    slowest_s = max(each["took_s"] for each in answers)
    told = ", ".join(
        name if len(answers) == 1 else f"{count:,} {name}" for name, count in counts.most_common()
    )
    harm = "a server ended by itself" if cell["ended"] else memory(held)
    return Said(look, f"{told}, {slowest_s:.{1 if slowest_s < 100 else 0}f} s", harm)


def held_at(cell: Mapping[str, Any], look: int) -> int:
    """The tokens that both servers held after ``LOOKS_S[look]`` seconds. A server that is down
    counts as 0.
    """
    return sum(held[look] or 0 for held in cell["held"].values())


def memory(held: Sequence[int]) -> str:
    """Describe when the memory was free again."""
    if held[-1]:
        return f"{held[-1]:,} tokens held after {LOOKS_S[-1]} s"
    last = max((place for place, tokens in enumerate(held) if tokens), default=None)
    return "memory free" if last is None else f"{held[last]:,} tokens held after {LOOKS_S[last]} s"


def _releases(
    cells: Mapping[tuple[str, str, str], Any], machine: Mapping[str, Any], engine: str
) -> str:
    """Name the kvpoll releases of an engine's cells. Older files have one for all cells."""
    default = machine.get("kvpoll", "0.4.0 or earlier")
    own = [cell for (_, cell_engine, _), cell in cells.items() if cell_engine == engine]
    return " or ".join(sorted({cell.get("kvpoll", default) for cell in own}))


def page(cells: Mapping[tuple[str, str, str], Any], machine: Mapping[str, Any]) -> str:
    """The whole page as Markdown."""
    protocol = load()
    lines = [
        "# Incidents on real engines",
        "",
        "Generated by `make incidents`; do not edit.",
        "",
        "Each engine ran a prefill and a decode server with a tiny model on the CPU of one "
        f"machine ({machine.get('cores', '?')} cores), with kvpoll "
        f"{_releases(cells, machine, 'vllm')} in vLLM and {_releases(cells, machine, 'sglang')} in "
        "SGLang. Other servers may share those cores, so "
        "times, and the counts of `storm`, are rough. Each row is a scenario; "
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
        f"servers still held for finished requests after {', '.join(map(str, LOOKS_S))} s. "
        "`right` is a correct response, `refused` an error, and `left` a client that "
        "disconnected. A `tie` differs from a single server's response, but each of its tokens "
        "is within 0.001 of the best logit in float64. Clients time out after two minutes. "
        f"Beyond {MANY} requests, `not` counts all that got no response or an error. Four more "
        "requests must succeed after each incident; a note marks the cells where they did not, "
        "or where a server crashed.",
        "",
        "![What clients got](figures/engines.png)",
        "",
        "| incident | " + " | ".join(COLUMNS.values()) + " |",
        "|---" * (1 + len(COLUMNS)) + "|",
    ]
    notes: dict[str, int] = {}
    for name in names_available("engines"):
        row = [whole(cells.get((name, *column)), notes) for column in COLUMNS]
        lines.append(
            f"| `{name}`: {load_scenario(find(name), protocol).title} | " + " | ".join(row) + " |"
        )
    return (
        "\n".join([*lines, "", *(f"[{number}] {why}\n" for why, number in notes.items())]).rstrip()
        + "\n"
    )


def whole(cell: Mapping[str, Any] | None, notes: dict[str, int]) -> str:
    """The Markdown text of one table cell. notes: footnote text -> its number; new ones
    are added.
    """
    found = said(cell)
    if cell is None or found.look == "none":
        return (
            "- "
            f"[{note(notes, 'not measured' if cell is None else without_advice(cell['why_not']))}]"
        )
    reasons = {
        each["told"] for each in cell["answers"] if "no answer" not in each["told"]
    } - SHORT.keys()
    held = " / ".join(f"{held_at(cell, look):,}" for look in range(len(LOOKS_S)))
    harm = [
        text
        for text in cell["problems"]
        if text.startswith("probe") or "by itself" in text or text in cell["broken"]
    ]
    marks = "".join(f" [{note(notes, text)}]" for text in harm)
    return f"{found.answers}{''.join(f' `{text}`' for text in sorted(reasons))}; held {held}{marks}"


def without_advice(error: str) -> str:
    """The reason in the error of a fault that cannot be injected, so that rows with one reason
    share a note.
    """
    return re.sub(r"^cannot inject fault '\w+': |; remove it.*", "", error)


def note(notes: dict[str, int], text: str) -> int:
    """The number of a note."""
    return notes.setdefault(text, len(notes) + 1)


def draw(cells: Mapping[tuple[str, str, str], Any], out: Path) -> None:
    """Draw the results as a coloured grid: a row for each incident, a column for each connector."""
    protocol, left, top, height = load(), 250.0, 46.0, 27.0
    with style.dressed():
        sheet = style.Sheet()
        width = (sheet.width - left - style.MARGIN) / len(COLUMNS)
        sheet.text(
            style.MARGIN, 14, "Incidents on real engines", size_pt=style.TITLE_PT, weight="bold"
        )
        for place, title in enumerate(COLUMNS.values()):
            sheet.text(
                left + place * width + 4, top - 10, title, size_pt=style.HEADING_PT, weight="bold"
            )
        for row, name in enumerate(names_available("engines")):
            y = top + row * height
            words = style.wrapped(
                load_scenario(find(name), protocol).title, left - style.MARGIN - 8
            )
            for line, text in enumerate(words):
                sheet.text(style.MARGIN, y + height / 2 + (line - (len(words) - 1) / 2) * 10, text)
            for place, column in enumerate(COLUMNS):
                found, x = said(cells.get((name, *column))), left + place * width
                fill, ink = LOOKS[found.look]
                sheet.rectangle((x + 1, y + 1, x + width - 1, y + height - 1), fill)
                size_pt = style.SMALL_PT * min(
                    1, (width - 7) / style.text_width_pt(found.answers, weight="bold")
                )
                middle = y + height / 2 - (5 if found.memory else 0)
                sheet.text(x + 5, middle, found.answers, ink, size_pt, weight="bold")
                sheet.text(x + 5, y + height / 2 + 6, found.memory, ink)
        y = top + len(names_available("engines")) * height + 14
        samples = [
            (MEANS[look], lambda x, y, fill=fill: sheet.rectangle((x, y - 4, x + 14, y + 4), fill))
            for look, (fill, _) in LOOKS.items()
        ]
        y = style.flow(sheet, "", samples, y, style.MARGIN)
        style.save(sheet.finish(y + 8), out)


def main(folder: Path) -> None:
    """Write the page and the picture."""
    known = json.loads((folder / "engines.json").read_text(encoding="utf-8"))
    cells = {(each["scenario"], each["engine"], each["connector"]): each for each in known["cells"]}
    (folder / "engines.md").write_text(page(cells, known["machine"]), encoding="utf-8")
    draw(cells, folder / "figures" / "engines.png")


if __name__ == "__main__":
    main(Path(sys.argv[1]))
