"""The rows of ``scheduler``."""

from __future__ import annotations

import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path
from statistics import median
from typing import Final

from tools.bench import children
from tools.bench.environments import SGLANG, VLLM, Engine, not_installed
from tools.bench.rounds import Rounds
from tools.bench.rows import Row, number
from tools.bench.scheduler import tombstones
from tools.bench.scheduler.cases import CASES
from tools.bench.scheduler.figures import Comparison, Figure, Sides

LIBRARY_TITLES: Final = {"nixl": "NIXL", "mooncake": "Mooncake"}
TRACKED_OBJECTS_MAX: Final = 2

PRIVATE_NETWORK_AND_PIDS: Final = (
    *("unshare", "-rnpf", "--kill-child", "--mount-proc"),
    *("sh", "-ec", 'ip link set lo up; exec "$@"', "-"),
)
"""Like ``children.PRIVATE_NETWORK``, with the PID namespace that Mooncake's stand-in needs."""


def scheduler_cost(rounds: Rounds) -> Iterator[Row]:
    """Yield a row for each figure of each case, and then the objects that a request leaves."""
    for engine in (SGLANG, VLLM):
        yield from _engine_rows(engine, rounds)
    for side, count in tombstones.objects_per_request().items():
        title = f"GC-tracked objects of a finished request on {side}"
        yield Row(title, max(0, round(count, 1)), "", most=TRACKED_OBJECTS_MAX)


def _engine_rows(engine: Engine, rounds: Rounds) -> Iterator[Row]:
    if note := not_installed(engine.target):
        yield Row(engine.title, None, "x the time", note=note)
        return
    rounds.show_progress(f"{engine.title}, about five minutes")
    for case, printed in zip(CASES[engine.name], _measure(engine, rounds.count), strict=True):
        comparisons = [Comparison.from_json(fields) for fields in printed]
        subject = f"the watcher on {engine.title}" if case.is_watched else engine.title
        library = LIBRARY_TITLES[case.library] + " with reads: false" * case.writes
        title = f"{subject}, {library}, {case.load}"
        for figure, most in case.targets.items():
            yield figure_row(title, figure, most, comparisons)


def figure_row(title: str, figure: Figure, most: float | None, rounds: list[Comparison]) -> Row:
    """Return the row of one figure. Its value combines both sides, and its note names each."""
    ours = _medians_by_side(figure, [comparison.kvpoll for comparison in rounds])
    theirs = _medians_by_side(figure, [comparison.built_in for comparison in rounds])
    if figure.is_of_decode:
        note = f"{number(ours['decode'])}{figure.unit}"
    else:
        note = f"prefill {number(ours['prefill'])}, decode {number(ours['decode'])}{figure.unit}"
    if any(theirs.values()):
        note += f"; built-in {' and '.join(map(number, theirs.values()))}{figure.unit}"

    value = figure.combine(ours.values())
    if figure.ratio_unit:
        value /= figure.combine(theirs.values())
    unit = figure.ratio_unit or figure.unit
    return Row(f"{title}: {figure.title}", round(value, 2), unit, note=note, most=most)


def _medians_by_side(figure: Figure, rounds: list[Sides]) -> dict[str, float]:
    """Return the figure's median over the rounds, for each side on which it counts."""
    decode = median(figure.of(sides.decode) for sides in rounds)
    if figure.is_of_decode:
        return {"decode": decode}
    prefill = median(figure.of(sides.prefill) for sides in rounds)
    return {"prefill": prefill, "decode": decode}


def compiled_meter(folder: str) -> Path:
    """Compile ``meter.c`` into a folder, and return the library to preload."""
    source = Path(__file__).with_name("meter.c")
    meter = Path(folder, "meter.so")
    subprocess.run(["cc", "-O2", "-shared", "-fPIC", source, "-o", meter], check=True)
    return meter


def _measure(engine: Engine, round_count: int) -> list:
    """Compile the meter, run ``measure.py`` with it, and return what that prints."""
    with tempfile.TemporaryDirectory() as folder:
        meter = compiled_meter(folder)
        command = children.command(engine.python, "scheduler.measure", engine.name, round_count)
        process = subprocess.run(
            [*PRIVATE_NETWORK_AND_PIDS, *command],
            env=engine.variables() | {"LD_PRELOAD": str(meter), "TMPDIR": folder},
            capture_output=True,
            text=True,
        )
    assert process.returncode == 0, process.stdout[-3000:] + process.stderr[-3000:]
    return children.result_in(process.stdout)
