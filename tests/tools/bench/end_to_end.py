"""What a client sees: each engine's own serving benchmark through its router
(``tests/tools/bench/servers/serving.py``).
"""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from statistics import median
from typing import Any, Final

from tools.bench import children, engines
from tools.bench.children import ROOT
from tools.bench.measured import Rounds, Row, highest_percentile, number, percentile

TITLES: Final = {"vllm": "vLLM over NIXL", "sglang": "SGLang over Mooncake"}
ROUTERS: Final = ".venv-sglang/.deployments"
FIGURES: Final = {
    "median_ttft_ms": "median time to first token",
    "median_itl_ms": "median time between tokens",
    "output_throughput": "throughput",
}
"""By their keys in the results of both engines."""

TAILS: Final = {"ttft_ms": "time to first token", "itl_ms": "time between tokens"}
"""By the keys of their samples."""

Runs = list[dict[str, Any]]


def download_model(engine: str) -> None:
    """Fetch the model of the guides, before a script runs without a network."""
    python = ROOT / f".venv-{engine}/bin/python"
    download = [python, "-c", "from engines.support import guides; guides.download()"]
    subprocess.run(download, env=children.environment(), check=True)


def serving(rounds: Rounds) -> Iterator[Row]:
    """Each figure beside that of the built-in connector."""
    for engine, title in TITLES.items():
        has_routers = (ROOT / ROUTERS).exists()
        if note := engines.not_installed(engine) or (
            "" if has_routers else f"not installed: make {ROUTERS}"
        ):
            yield Row(title, None, "x the time", note=note)
            continue
        rounds.show_progress(f"{title}: four servers and two routers, some minutes")
        download_model(engine)
        yield from rows(
            title,
            *engines.run_script(engine, "serving", engine, str(rounds.count), str(rounds.requests)),
        )


def rows(title: str, ours: Runs, theirs: Runs) -> Iterator[Row]:
    """The two runs of a round have the same requests, so a figure is the median of the rounds'
    ratios.
    """
    for key, what in FIGURES.items():
        our_values = [run[key] for run in ours]
        their_values = [run[key] for run in theirs]
        ratios = [our / their for our, their in zip(our_values, their_values, strict=True)]
        is_time = key.endswith("_ms")
        unit = "ms" if is_time else "tokens/s"
        note = (
            f"{min(ratios):.2f}x to {max(ratios):.2f}x; "
            f"kvpoll {spread(our_values, unit)}, built-in {spread(their_values, unit)}"
        )
        ratio = round(median(ratios), 2)
        if is_time:
            yield Row(f"{title}: {what}", ratio, "x the time", note=note, most=1)
        else:
            yield Row(f"{title}: {what}", ratio, "x the speed", note=note, least=1)
    yield from tail_rows(title, ours, theirs)
    yield Row(f"{title}: requests in each run", ours[0]["completed"], "")


def tail_rows(title: str, ours: Runs, theirs: Runs) -> Iterator[Row]:
    """One run is too short for a high percentile, so these figures pool the samples of
    all rounds.
    """
    for key, what in TAILS.items():
        our_samples = [sample for run in ours for sample in run[key]]
        their_samples = [sample for run in theirs for sample in run[key]]
        count = min(len(our_samples), len(their_samples))
        percent = highest_percentile(count)
        if percent is None:
            yield Row(
                f"{title}: p90 {what}",
                None,
                "x the time",
                note=f"only {count} samples; raise --requests or --rounds",
            )
            continue
        our_ms = percentile(our_samples, percent)
        their_ms = percentile(their_samples, percent)
        note = f"of {count:,} samples; kvpoll {number(our_ms)} ms, built-in {number(their_ms)} ms"
        yield Row(
            f"{title}: p{percent} {what}",
            round(our_ms / their_ms, 2),
            "x the time",
            note=note,
            most=1,
        )


def spread(values: list[float], unit: str) -> str:
    return f"{number(median(values))} {unit} ({number(min(values))} to {number(max(values))})"
