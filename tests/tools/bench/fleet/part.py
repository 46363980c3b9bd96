"""The rows of ``fleet``."""

from __future__ import annotations

import sys
import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from statistics import median

from tools.bench import children
from tools.bench.environments import SGLANG
from tools.bench.fleet.figures import RankFigures, SchedulerFigures
from tools.bench.rounds import Rounds
from tools.bench.rows import Row, number

TURN_MAX_MS = 50
PEAK_MAX_MIB = 40


def fleet(rounds: Rounds) -> Iterator[Row]:
    """Yield all figures. Without SGLang, those beside Mooncake stay open."""
    yield from _scheduler_rows(rounds)

    ranks = RankFigures(*_medians(_run(rounds, sys.executable, "fleet_ranks")))
    title = "longest protocol turn when"
    yield Row(f"{title} 16,000 requests fail", ranks.failing_turn_ms, " ms", most=TURN_MAX_MS)
    yield Row(f"{title} 500 are quarantined", ranks.quarantining_turn_ms, " ms", most=TURN_MAX_MS)
    yield _ratio_row(
        "DP lookup with ten prefill engines, beside one",
        ranks.lookup_ten_ms,
        ranks.lookup_one_ms,
        unit="ms of waiting",
        most=1.2,
    )
    yield _simulation_row(rounds)
    for side, peak_mib in (("prefill", ranks.prefill_peak_mib), ("decode", ranks.decode_peak_mib)):
        title = f"peak memory of a {side} rank for a million tokens"
        yield Row(title, peak_mib, " MiB", most=PEAK_MAX_MIB)


def _scheduler_rows(rounds: Rounds) -> Iterator[Row]:
    if not SGLANG.python.exists():
        note = "`make engines` installs SGLang"
        yield Row("SGLang's scheduler, beside Mooncake", None, "x the time", note=note)
        return
    by_round = _run(rounds, SGLANG.python, "fleet_sglang")
    ours = SchedulerFigures(*_medians([backends["kvpoll"] for backends in by_round]))
    theirs = SchedulerFigures(*_medians([backends["mooncake"] for backends in by_round]))

    title = "step of TP8 x PP4 with 4,000 open, beside Mooncake"
    yield _ratio_row(title, ours.step_ms, theirs.step_ms, unit="ms", most=1)
    title = "scheduler for 128k tokens at page size 1, beside Mooncake"
    yield _ratio_row(f"prefill's {title}", ours.prefill_ms, theirs.prefill_ms, unit="ms", most=2)
    yield _ratio_row(f"decode's {title}", ours.decode_ms, theirs.decode_ms, unit="ms", most=2)


def _simulation_row(rounds: Rounds) -> Row:
    """Ten times the queue should take about ten times as long, and not a hundred."""
    _simulation_cpu_s(50)  # The first run loads the protocol's tables.
    cpu_s = rounds.medians(
        {f"{queued} queued": partial(_simulation_cpu_s, queued) for queued in (5000, 500)}
    )
    deep_s, shallow_s = cpu_s.values()
    title = "simulation of 5,000 queued requests, beside 500"
    return _ratio_row(title, deep_s, shallow_s, unit="s", most=11)


def _simulation_cpu_s(queued: int) -> float:
    """Simulate a burst that waits for 64 decode slots, while prefill restarts."""
    from kvpoll import sim

    burst_s = 5
    scenario = {
        "topology": {"decode": {"slots": 64}},
        "workload": {
            "kind": "poisson",
            "rate_per_s": queued / burst_s,
            "until_s": burst_s,
            "input_tokens": 500,
            "output_tokens": 2000,
        },
        "fault": [{"kind": "rank_crash", "target": "P0", "at_s": 7, "for_s": 3}],
        "timing": {"hostile_s": 12, "grace_s": 70},
    }
    began_s = time.process_time()
    assert sim.run(scenario, adapter="sglang").holds
    return time.process_time() - began_s


def _ratio_row(title: str, subject: float, baseline: float, unit: str, most: float) -> Row:
    note = f"{number(subject)} and {number(baseline)} {unit}"
    return Row(title, subject / baseline, "x the time", note=note, most=most)


def _run(rounds: Rounds, python: Path | str, module: str) -> list:
    """Return what a module's ``measure`` returns in each round, with its records as lists."""
    rounds.show_progress(f"{module}, about a minute per round")
    return children.run(children.command(python, "fleet.measure", module, rounds.count))


def _medians(records: list[list[float]]) -> list[float]:
    """Return the median of each field."""
    return [median(field) for field in zip(*records, strict=True)]
