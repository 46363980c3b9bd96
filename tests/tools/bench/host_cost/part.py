"""The rows of ``host-cost``."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from tools.bench import children
from tools.bench.environments import SGLANG, VLLM, Engine, not_installed
from tools.bench.host_cost.cases import BUILT_IN, CASES, Case, Cost
from tools.bench.rounds import Rounds
from tools.bench.rows import Row, number

TIME_RATIO_MAX: Final = {"nixl": 1.7, "mooncake": 1}
"""kvpoll's target for each library, as a multiple of the built-in connector's time."""


def host_cost(rounds: Rounds) -> Iterator[Row]:
    """Yield a row for each of kvpoll's paths in each case."""
    for engine in (VLLM, SGLANG):
        if not_installed(engine.target):
            yield Row(engine.title, None, " ms", note=f"make {engine.target}")
            continue
        rounds.show_progress(f"{engine.title}, a minute")
        command = children.command(engine.python, "host_cost.measure", engine.name, rounds.count)
        results = children.run(command, engine.variables() | {"PYTHONWARNINGS": "ignore"})
        for case, printed in zip(CASES[engine.name], results, strict=True):
            costs = {subject: Cost(*fields) for subject, fields in printed.items()}
            theirs = costs.pop(BUILT_IN)
            for path, ours in costs.items():
                yield _row(engine, case, path, ours, theirs)


def _row(engine: Engine, case: Case, path: str, ours: Cost, theirs: Cost) -> Row:
    note = (
        f"{ours.descriptors:,} descriptors, {ours.kernels} kernels; "
        f"built-in {number(theirs.cpu_ms)} ms, {theirs.descriptors:,} descriptors"
    )
    most = round(theirs.cpu_ms * TIME_RATIO_MAX[case.library], 2)
    return Row(f"{engine.title}, {case}, {path}", ours.cpu_ms, " ms", note=note, most=most)
