"""Figures and pages that are made from traces.

A figure is drawn from the events of ``kvpoll.spec.trace``, so a simulation, an exhaustive search
and a production log give the same picture::

    from pathlib import Path
    from kvpoll.reports import Panel, draw, gauge_row
    from kvpoll.spec.trace import read_trace

    with open("before.jsonl") as file:
        before = list(read_trace(file, "before.jsonl")[1])
    draw([Panel("Before", "profile before-sglang-27028", before)], Path("race.png"), "sglang#26912",
         extra=[gauge_row("num_prefill_bootstrap_queue_reqs")])

The code is in the packages ``drawing`` and ``viewer``, and in ``diagrams``. Recorded
results are in ``results/``, which is not installed.

Names are imported on first use, because matplotlib is optional and takes half a second to import.
"""

from typing import TYPE_CHECKING, Any

from kvpoll.lazy import import_lazily
from kvpoll.spec.extras import how_to_install

if TYPE_CHECKING:
    from kvpoll.reports.drawing.gauges import (
        draw_gauge,
        draw_success_curve,
        gauge_row,
        gauge_series,
        wilson,
    )
    from kvpoll.reports.drawing.reading import Story, bars, story
    from kvpoll.reports.drawing.spacetime import ExtraRow, Panel, draw
    from kvpoll.reports.drawing.style import Warp, warp
    from kvpoll.reports.drawing.timeline import pick_focus

__all__ = [
    "ExtraRow",
    "Panel",
    "Story",
    "Warp",
    "bars",
    "draw",
    "draw_gauge",
    "draw_success_curve",
    "gauge_row",
    "gauge_series",
    "pick_focus",
    "story",
    "warp",
    "wilson",
]

_HOMES = {
    **dict.fromkeys(
        ("draw_gauge", "draw_success_curve", "gauge_row", "gauge_series", "wilson"), "gauges"
    ),
    **dict.fromkeys(("Story", "bars", "pick_focus", "story"), "reading"),
    **dict.fromkeys(("Warp", "warp"), "style"),
}


def __getattr__(name: str) -> Any:
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    try:
        return getattr(import_lazily(f"{__name__}.drawing.{_HOMES.get(name, 'spacetime')}"), name)
    except ModuleNotFoundError as error:
        if (error.name or "").partition(".")[0] != "matplotlib":
            raise
        raise ImportError(
            f"figures need matplotlib, which is missing: {how_to_install(error.name)}"
        ) from None
