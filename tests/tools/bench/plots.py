"""The plots of docs/benchmarks.md. Each takes the rows of its part, and replaces those that it
shows.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, Final, NamedTuple

from tools.bench.measured import Row, number

PAGE_SIZES: Final = ("64 KiB", "1 MiB")
LONG_PROMPT: Final = re.compile(r"((?:32|128)k tokens, page \d+), TP4 to (TP\d): (.*)")


def _bars(axes: Any, title: str, series: dict[str, dict[str, float]]) -> None:
    """Horizontal bars with their values. series: for each legend entry, the value of each label."""
    from kvpoll.reports.drawing import style

    labels = list(dict.fromkeys(label for values in series.values() for label in values))
    for offset, color, (name, values) in zip(
        (-0.2, 0.2), (style.BLUE, style.ORANGE), series.items(), strict=False
    ):
        places = [labels.index(label) + offset for label in values]
        bars = axes.barh(places, list(values.values()), 0.4, color=color, label=name)
        axes.bar_label(bars, list(map(number, values.values())), padding=2, fontsize=8)
    axes.set_yticks(range(len(labels)), labels)
    axes.set(title=title, ylim=(len(labels) - 0.4, -0.6), xticks=[])
    axes.margins(x=0.15)
    axes.spines[["top", "right", "bottom"]].set_visible(False)


def _transfers(figure: Any, rows: Sequence[Row]) -> None:
    series = {
        size: {
            row.what.removesuffix(f", {size}"): row.value
            for row in rows
            if row.what.endswith(size) and row.value
        }
        for size in (f"pages of {each}" for each in PAGE_SIZES)
    }
    axes = figure.subplots()
    _bars(axes, "Throughput on one host, GB/s", series)
    axes.legend(loc="center right", frameon=False)


def _long_prompts(figure: Any, rows: Sequence[Row]) -> None:
    titles = {
        "beside SGLang's Mooncake classes": "Speed-up over SGLang,\nboth over TCP",
        "longest stall": "Longest stall, ms",
        "extra memory": "Extra memory, MiB",
    }
    cases = [
        (found, row.value)
        for row in rows
        if (found := LONG_PROMPT.fullmatch(row.what)) and row.value
    ]
    panels = figure.subplots(1, 3, sharey=True)
    for axes, (what, title) in zip(panels, titles.items(), strict=True):
        series = {
            f"TP4 to {tp}": {
                found[1]: value for found, value in cases if (found[2], found[3]) == (tp, what)
            }
            for tp in ("TP4", "TP8")
        }
        _bars(axes, title, series)
    panels[1].legend(loc="upper center", bbox_to_anchor=(0.5, 0), ncols=2, frameon=False)


def _peers(figure: Any, rows: Sequence[Row]) -> None:
    from kvpoll.reports.drawing import style

    titles = ("Memory of a decode endpoint, MiB", "A request, median, ms")
    for axes, title, curve in zip(
        figure.subplots(1, 2), titles, (rows[::2], rows[1::2]), strict=True
    ):
        counts, values = (
            [int(re.sub(r"\D", "", row.what)) for row in curve],
            [row.value or 0 for row in curve],
        )
        axes.plot(counts, values, "o-", color=style.BLUE, markersize=4)
        axes.set(
            title=title, xlabel="prefill ranks that it has had KV from", ylim=(0, 1.3 * max(values))
        )
        last = "\n".join(
            f"{count:,}: {row.cells[1]}" for count, row in zip(counts[-2:], curve[-2:], strict=True)
        )
        axes.annotate(
            last,
            (counts[-1], min(values[-2:])),
            (4, -14),
            textcoords="offset points",
            ha="right",
            va="top",
        )


class Plot(NamedTuple):
    """shows: whether a row is in the plot, and so is left out of the table. height: in inches."""

    caption: str
    height: float
    shows: Callable[[Row], object]
    fill: Callable[[Any, Sequence[Row]], None]

    def draw(self, rows: Sequence[Row], out: Path) -> None:
        """Write the picture."""
        # loads matplotlib, which the measured processes must not have
        from kvpoll.reports.drawing import style

        with style.dressed():
            figure = style.blank(self.height, 9.0)
            self.fill(figure, [row for row in rows if self.shows(row)])
            figure.tight_layout()
            style.save(figure, out)


PLOTS: Final = {
    "transfers": Plot(
        "Throughput of each transport", 4.0, lambda row: row.unit == " GB/s", _transfers
    ),
    "long-prompts": Plot(
        "Speed-up, stall and memory for long prompts",
        3.2,
        lambda row: LONG_PROMPT.fullmatch(row.what),
        _long_prompts,
    ),
    "peers": Plot(
        "Memory and latency of a decode endpoint by number of peers", 2.8, lambda row: True, _peers
    ),
}
