"""Generated cases of ``kvpoll fuzz`` per CPU second: kvpoll's adapters beside the engines' built-in
connectors.

The figure includes drawing the cases, starting their clusters and checking them. It leaves out the
engine's import and shrinking. As a script, this measures one backend in the engine's environment:
``fuzzing.py BACKEND ROUNDS``.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from statistics import median
from typing import Final

from tools.bench import children
from tools.bench.measured import Rounds, Row

ROOT: Final = Path(__file__).resolve().parents[3]
BACKENDS: Final = {
    "vllm": ("NixlConnector", "KvpollConnector"),
    "sglang": ("mooncake", "nixl", "kvpoll"),
}
FIRST_SEED, ROUND_CPU_S = 9000, 8.0


def fuzzing(rounds: Rounds) -> Iterator[Row]:
    """Each round has its own seed."""
    for engine, backends in BACKENDS.items():
        python = ROOT / f".venv-{engine}" / "bin" / "python"
        for backend in backends:
            if not python.exists():
                yield Row(
                    f"{engine}, {backend}", None, " cases/s", note=f"make .venv-{engine}/.installed"
                )
                continue
            rounds.show_progress(f"{engine} with {backend}, about {15 + 10 * rounds.count} s")
            ran = subprocess.run(
                children.command(python, "fuzzing", backend, rounds.count),
                env=children.environment(),
                stdout=subprocess.PIPE,
                check=True,
            )
            title, *measured = json.loads(ran.stdout.splitlines()[-1])
            rates = [cases / cpu_s for cases, cpu_s in measured]
            note = f"{sum(cases for cases, _ in measured)} cases; rounds from {min(rates):.1f} to {max(rates):.1f}"
            yield Row(title, median(rates), " cases per CPU second", note=note)


def measure(backend: str, rounds: int) -> list:
    """The title of the tested code, and (cases, CPU seconds) of each round."""
    from kvpoll.fuzzing import targets
    from kvpoll.fuzzing.generation import generator
    from kvpoll.fuzzing.playing import runner
    from kvpoll.fuzzing.system import namespace
    from kvpoll.spec.source import BadInput

    def run() -> Iterator:
        runner.prepare(driver := targets.driver_of(backend))
        player = runner.Runner(driver)
        yield driver.title
        for seed in range(FIRST_SEED, FIRST_SEED + rounds):
            began_s, batches, runs = player.cpu_s, generator.batches(seed, driver), []
            while player.cpu_s < began_s + ROUND_CPU_S:
                # one small deployment and two varied ones
                for batch in itertools.islice(batches, 3):
                    # as in a search, a refused deployment only costs time
                    with contextlib.suppress(BadInput):
                        runs += [player.play(case, is_traced=False) for case in batch]
            assert any(each.has_loaded for each in runs), "no KV was transferred"
            yield len(runs), player.cpu_s - began_s

    return list(namespace.isolated(run))


if __name__ == "__main__":
    print(json.dumps(measure(sys.argv[1], int(sys.argv[2]))))
