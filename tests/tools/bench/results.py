"""The recorded results: their file, and the pages that are generated from it."""

from __future__ import annotations

import json
import os
import platform
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any, Final, NamedTuple

from tools.bench.children import ROOT
from tools.bench.headlines import HEADLINES
from tools.bench.plots import PLOTS
from tools.bench.rows import Row

from kvpoll.commands.screen import plural
from kvpoll.spec import RELEASE

STORE: Final = ROOT / "reports" / "results" / "bench.json"
TABLES: Final = STORE.with_suffix(".md")
PAGE: Final = ROOT / "docs" / "benchmarks.md"

BEGIN: Final = "<!-- written by kvpoll bench --save -->"
END: Final = "<!-- end of the figures -->"
"""The generated section of a page lies between these two comments."""


class Result(NamedTuple):
    """One run of a part. The field names are the keys in the file. on: see ``this_machine``."""

    on: str
    rounds: int
    rows: list[Row]
    release: str = RELEASE

    def title(self, part: str) -> str:
        """Return the heading of this part's table."""
        return (
            f"{part}: medians of {plural(self.rounds, 'round')}, {self.on}, kvpoll {self.release}"
        )


def this_machine() -> str:
    """Describe the processor and the Python."""
    cores = plural(len(os.sched_getaffinity(0)), "core")
    python = f"{platform.python_implementation()} {platform.python_version()}"
    return f"{_processor()} ({cores}), {python}"


def _processor() -> str:
    for line in Path("/proc/cpuinfo").read_text(encoding="utf-8").splitlines():
        if line.startswith("model name"):
            return line.partition(": ")[2]
    return platform.machine()


def as_json(results: Mapping[str, Result]) -> dict[str, Any]:
    """Return results by part, in the form of the file, ``--json`` and ``--out``."""
    return {part: result._asdict() for part, result in results.items()}


def load() -> dict[str, Result]:
    """Read the recorded results, by part."""
    results = {}
    for part, stored in json.loads(STORE.read_text(encoding="utf-8")).items():
        rows = [Row(*fields) for fields in stored["rows"]]
        results[part] = Result(stored["on"], stored["rounds"], rows, stored["release"])
    return results


def save(measured: Mapping[str, Result], order: Iterable[str]) -> None:
    """Replace the recorded results and plots of these parts, and keep those of the others.

    order: the names of all parts, as the page shows them.
    """
    results = {**load(), **measured}
    # With one line for each part, a diff shows which parts were measured again.
    lines = [
        f"{json.dumps(part)}: {json.dumps(fields)}" for part, fields in as_json(results).items()
    ]
    STORE.write_text("{\n" + ",\n".join(lines) + "\n}\n", encoding="utf-8")

    for path, text in pages(results, order).items():
        path.write_text(text, encoding="utf-8")

    for part, result in measured.items():
        if part in PLOTS:
            PLOTS[part].draw(result.rows, STORE.parent / "figures" / f"{part}.png")


def pages(results: Mapping[str, Result], order: Iterable[str]) -> dict[Path, str]:
    """Return the text of both pages, with their generated sections written from these results."""
    paragraphs = []
    for part in order:
        if part in results:
            paragraphs += _paragraphs(part, results[part])
    return {
        TABLES: _with_section(TABLES, "\n\n".join(paragraphs)),
        PAGE: _with_section(PAGE, "\n".join(_headline_table(results))),
    }


def _with_section(page: Path, section: str) -> str:
    before, _, rest = page.read_text(encoding="utf-8").partition(BEGIN)
    _, _, after = rest.partition(END)
    return f"{before}{BEGIN}\n\n{section}\n\n{END}{after}"


def _headline_table(results: Mapping[str, Result]) -> Iterator[str]:
    yield "| Figure | Result | Method | Details, and kvpoll's release |"
    yield "|---|---:|---|---|"
    for part, what, label, method in HEADLINES:
        result = results[part]
        measured = {row.what: row.measured for row in result.rows}.get(what, "open")
        link = f"[`{part}`](../reports/results/{TABLES.name}#{part})"
        yield f"| {label} | {measured} | {method} | {link}, {result.release} |"


def _paragraphs(part: str, result: Result) -> Iterator[str]:
    """Yield a part's heading, its plot, and a table of the rows that the plot does not show.

    The table leaves out the project's targets, which only the command shows.
    """
    yield f"## {part}"
    yield f"Medians of {plural(result.rounds, 'round')}, on {result.on}, kvpoll {result.release}."
    rows = result.rows
    if part in PLOTS:
        plot = PLOTS[part]
        yield f"![{plot.caption}](figures/{part}.png)"
        rows = [row for row in rows if not plot.shows(row)]
    if rows:
        lines = [f"| {row.what} | {row.measured} | {row.note} |" for row in rows]
        yield "\n".join(["| figure | measured | note |", "|---|---:|---|", *lines])
