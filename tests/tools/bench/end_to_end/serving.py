"""The rows of ``serving``, from the runs of ``servers/serving.py``."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from statistics import median
from typing import Final

from tools.bench.end_to_end.scripts import ROUTERS_TARGET, download_model, run_script
from tools.bench.environments import SGLANG, VLLM, not_installed
from tools.bench.rounds import Rounds, highest_percentile, percentile
from tools.bench.rows import Row, number
from tools.bench.servers.records import ServingRun

TITLES: Final = {VLLM: "vLLM over NIXL", SGLANG: "SGLang over Mooncake"}


def serving(rounds: Rounds) -> Iterator[Row]:
    """Yield each figure as a multiple of the built-in connector's, over the same library."""
    for engine, title in TITLES.items():
        if note := not_installed(engine.target, ROUTERS_TARGET):
            yield Row(title, None, "x the time", note=note)
            continue
        rounds.show_progress(f"{title}: new servers for each run, some minutes")
        download_model(engine)
        ours, theirs = run_script(engine, "serving", engine.name, rounds.count, rounds.requests)
        our_runs = [ServingRun(**fields) for fields in ours]
        their_runs = [ServingRun(**fields) for fields in theirs]
        yield from median_rows(title, our_runs, their_runs)
        yield from tail_rows(title, our_runs, their_runs)
        yield Row(f"{title}: requests in each run", our_runs[0].completed, "")


def median_rows(title: str, ours: list[ServingRun], theirs: list[ServingRun]) -> Iterator[Row]:
    """Compare what the engine's benchmark reports for each run."""
    ratio, note = _compare_by_round(
        [run.median_ttft_ms for run in ours], [run.median_ttft_ms for run in theirs], "ms"
    )
    yield Row(f"{title}: median time to first token", ratio, "x the time", note=note, most=1)
    ratio, note = _compare_by_round(
        [run.median_itl_ms for run in ours], [run.median_itl_ms for run in theirs], "ms"
    )
    yield Row(f"{title}: median time between tokens", ratio, "x the time", note=note, most=1)
    ratio, note = _compare_by_round(
        [run.output_throughput for run in ours],
        [run.output_throughput for run in theirs],
        "tokens/s",
    )
    yield Row(f"{title}: throughput", ratio, "x the speed", note=note, least=1)


def _compare_by_round(ours: list[float], theirs: list[float], unit: str) -> tuple[float, str]:
    """Return the median of the rounds' ratios, and a note with the ranges.

    The two runs of a round have the same requests, and those of different rounds do not.
    """
    ratios = [our / their for our, their in zip(ours, theirs, strict=True)]
    note = (
        f"{min(ratios):.2f}x to {max(ratios):.2f}x; "
        f"kvpoll {_median_and_range(ours, unit)}, built-in {_median_and_range(theirs, unit)}"
    )
    return round(median(ratios), 2), note


def _median_and_range(values: list[float], unit: str) -> str:
    return f"{number(median(values))} {unit} ({number(min(values))} to {number(max(values))})"


def tail_rows(title: str, ours: list[ServingRun], theirs: list[ServingRun]) -> Iterator[Row]:
    """Compare high percentiles. One run is too short for them, so they pool all rounds."""
    yield _tail_row(
        title,
        "time to first token",
        our_ms=[sample for run in ours for sample in run.ttft_ms],
        their_ms=[sample for run in theirs for sample in run.ttft_ms],
    )
    yield _tail_row(
        title,
        "time between tokens",
        our_ms=[sample for run in ours for sample in run.itl_ms],
        their_ms=[sample for run in theirs for sample in run.itl_ms],
    )


def _tail_row(title: str, what: str, our_ms: Sequence[float], their_ms: Sequence[float]) -> Row:
    count = min(len(our_ms), len(their_ms))
    percent = highest_percentile(count)
    if percent is None:
        note = f"only {count} samples; raise --requests or --rounds"
        return Row(f"{title}: p90 {what}", None, "x the time", note=note)
    ours = percentile(our_ms, percent)
    theirs = percentile(their_ms, percent)
    note = f"of {count:,} samples; kvpoll {number(ours)} ms, built-in {number(theirs)} ms"
    ratio = round(ours / theirs, 2)
    return Row(f"{title}: p{percent} {what}", ratio, "x the time", note=note, most=1)
