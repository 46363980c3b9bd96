"""The plots of the full tables. Each replaces the rows that it shows in its part's table.

The file of results identifies a row only by its title, so the plots read their labels from the
titles. Whoever rewords a title in one of these parts must change its plot too.

matplotlib is imported only for drawing, because the process that measures must not have it loaded.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

from tools.bench.rows import Row, number

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

WIDTH_IN: Final = 9.0
BAR_HEIGHT: Final = 0.4
"""In units of the distance between two labels. Each label has two bars."""

LONG_PROMPT_TITLE: Final = re.compile(
    r"(?P<prompt>(?:32|128)k tokens, page \d+), (?P<sizes>TP4 to TP\d): (?P<figure>.*)"
)

Bars = dict[str, float]
"""The lengths of the bars of one color, by label."""


class Plot(NamedTuple):
    """The plot of one part.

    * shows: returns whether a row is in the plot, and is therefore left out of the table.
    * fill: draws those rows on an empty figure.
    """

    caption: str
    height_in: float
    shows: Callable[[Row], bool]
    fill: Callable[[Figure, Sequence[Row]], None]

    def draw(self, rows: Sequence[Row], out: Path) -> None:
        """Write the picture to a file."""
        from kvpoll.reports.drawing import style

        with style.dressed():
            figure = style.blank(self.height_in, WIDTH_IN)
            self.fill(figure, [row for row in rows if self.shows(row)])
            figure.tight_layout()
            style.save(figure, out)


def _draw_bars(axes: Axes, title: str, series: dict[str, Bars]) -> None:
    """Draw two series of horizontal bars with their values. The keys are the legend's entries."""
    from kvpoll.reports.drawing import palette

    labels: list[str] = []
    for bars in series.values():
        labels += [label for label in bars if label not in labels]
    offsets = (-BAR_HEIGHT / 2, BAR_HEIGHT / 2)
    colors = (palette.BLUE, palette.ORANGE)
    for name, offset, color in zip(series, offsets, colors, strict=True):
        positions = [labels.index(label) + offset for label in series[name]]
        values = list(series[name].values())
        drawn = axes.barh(positions, values, BAR_HEIGHT, color=color, label=name)
        axes.bar_label(drawn, [number(value) for value in values], padding=2, fontsize=8)
    axes.set_yticks(range(len(labels)), labels)
    # The reversed limits put the first label at the top.
    axes.set(title=title, ylim=(len(labels) - 0.4, -0.6), xticks=[])
    axes.margins(x=0.15)
    axes.spines[["top", "right", "bottom"]].set_visible(False)


def _fill_transfers(figure: Figure, rows: Sequence[Row]) -> None:
    series: dict[str, Bars] = {"pages of 64 KiB": {}, "pages of 1 MiB": {}}
    for row in rows:
        subject, _, page_size = row.what.rpartition(", ")
        if row.value and page_size in series:
            series[page_size][subject] = row.value
    axes = figure.subplots()
    _draw_bars(axes, "Throughput on one host, GB/s", series)
    axes.legend(loc="center right", frameon=False)


def _fill_long_prompts(figure: Figure, rows: Sequence[Row]) -> None:
    headings = {
        "beside SGLang's Mooncake classes": "Speed-up over SGLang,\nboth over TCP",
        "longest stall": "Longest stall, ms",
        "extra memory": "Extra memory, MiB",
    }
    panels = figure.subplots(1, len(headings), sharey=True)
    for axes, (shown, heading) in zip(panels, headings.items(), strict=True):
        series: dict[str, Bars] = {"TP4 to TP4": {}, "TP4 to TP8": {}}
        for row in rows:
            title = LONG_PROMPT_TITLE.fullmatch(row.what)
            if row.value and title["figure"] == shown:
                series[title["sizes"]][title["prompt"]] = row.value
        _draw_bars(axes, heading, series)
    panels[1].legend(loc="upper center", bbox_to_anchor=(0.5, 0), ncols=2, frameon=False)


def _fill_peers(figure: Figure, rows: Sequence[Row]) -> None:
    left, right = figure.subplots(1, 2)
    memory_rows = [row for row in rows if row.unit == " MiB"]
    latency_rows = [row for row in rows if row.unit == " ms"]
    _draw_by_peers(left, "Memory of a decode endpoint, MiB", memory_rows)
    _draw_by_peers(right, "A request, median, ms", latency_rows)


def _draw_by_peers(axes: Axes, title: str, rows: Sequence[Row]) -> None:
    from kvpoll.reports.drawing import palette

    counts = [_peer_count(row) for row in rows]
    values = [row.value or 0 for row in rows]
    axes.plot(counts, values, "o-", color=palette.BLUE, markersize=4)
    axes.set(
        title=title, xlabel="prefill ranks that it has had KV from", ylim=(0, 1.3 * max(values))
    )
    # The last two points are only one peer apart, so their values are written out.
    last_two = [f"{_peer_count(row):,}: {row.measured}" for row in rows[-2:]]
    axes.annotate(
        "\n".join(last_two),
        xy=(counts[-1], min(values[-2:])),
        xytext=(4, -14),
        textcoords="offset points",
        ha="right",
        va="top",
    )


def _peer_count(row: Row) -> int:
    """Return the only number in a row's title, such as "a request with 1,000 peers"."""
    return int(re.sub(r"\D", "", row.what))


PLOTS: Final = {
    "transfers": Plot(
        caption="Throughput of each transport",
        height_in=4.0,
        shows=lambda row: row.unit == " GB/s",
        fill=_fill_transfers,
    ),
    "long-prompts": Plot(
        caption="Speed-up, stall and memory for long prompts",
        height_in=3.2,
        shows=lambda row: LONG_PROMPT_TITLE.fullmatch(row.what) is not None,
        fill=_fill_long_prompts,
    ),
    "peers": Plot(
        caption="Memory and latency of a decode endpoint by number of peers",
        height_in=2.8,
        shows=lambda row: True,
        fill=_fill_peers,
    ),
}
"""By the name of their part."""
