"""The part ``fuzz``: generated cases per CPU second, on kvpoll's and the built-in connectors.

The time includes generating the cases, starting their clusters and checking them. It leaves out the
engine's import and shrinking. Each round has a seed of its own, which is the same for all backends.
A case stops at a crash or at wrong KV, so a backend with such defects has cheaper cases.

As a script, in the engine's environment, this measures one backend:

    PYTHONPATH=tests python -m tools.bench.checking.fuzzing BACKEND ROUNDS
"""

from __future__ import annotations

import contextlib
import itertools
import sys
from collections.abc import Iterator
from statistics import median
from typing import Final, NamedTuple

from tools.bench import children
from tools.bench.environments import SGLANG, VLLM, Engine
from tools.bench.rounds import Rounds
from tools.bench.rows import Row

BACKENDS: Final = {
    VLLM: ("NixlConnector", "KvpollConnector"),
    SGLANG: ("mooncake", "nixl", "kvpoll"),
}
FIRST_SEED: Final = 9000
ROUND_CPU_S: Final = 8.0

BATCHES_PER_CYCLE: Final = 3
"""The generator yields one small deployment and two varied ones. A round has only whole cycles."""


class FuzzRound(NamedTuple):
    cases: int
    cpu_s: float


def fuzzing(rounds: Rounds) -> Iterator[Row]:
    """Yield a row for each backend of each engine."""
    for engine, backends in BACKENDS.items():
        for backend in backends:
            yield _row(engine, backend, rounds)


def _row(engine: Engine, backend: str, rounds: Rounds) -> Row:
    if not engine.python.exists():
        note = f"make .venv-{engine.name}/.installed"
        return Row(f"{engine.name}, {backend}", None, " cases/s", note=note)
    rounds.show_progress(f"{engine.name} with {backend}, about {15 + 10 * rounds.count} s")
    command = children.command(engine.python, "checking.fuzzing", backend, rounds.count)
    title, *printed = children.run(command)
    measured = [FuzzRound(*fields) for fields in printed]
    rates = [result.cases / result.cpu_s for result in measured]
    cases = sum(result.cases for result in measured)
    note = f"{cases} cases; rounds from {min(rates):.1f} to {max(rates):.1f}"
    return Row(title, median(rates), " cases per CPU second", note=note)


# -- in the engine's environment


def main(backend: str, round_count: int) -> None:
    """Print a list of the title of the tested code, and then each ``FuzzRound``."""
    # The fuzzer is imported here, so that the command's own process does not load it.
    from kvpoll.fuzzing import targets
    from kvpoll.fuzzing.generation import generator
    from kvpoll.fuzzing.playing import runner
    from kvpoll.fuzzing.system import namespace
    from kvpoll.spec.source import BadInput

    def play_round(player: runner.Runner, batches: Iterator) -> FuzzRound:
        began_s = player.cpu_s
        runs = []
        while player.cpu_s < began_s + ROUND_CPU_S:
            for batch in itertools.islice(batches, BATCHES_PER_CYCLE):
                # As in a search, a deployment that the backend refuses only costs time.
                with contextlib.suppress(BadInput):
                    runs += [player.play(case, is_traced=False) for case in batch]
        assert any(run.has_loaded for run in runs), "no KV was transferred"
        return FuzzRound(len(runs), player.cpu_s - began_s)

    def measure() -> Iterator[str | FuzzRound]:
        driver = targets.driver_of(backend)
        runner.prepare(driver)
        player = runner.Runner(driver)
        yield driver.title
        for seed in range(FIRST_SEED, FIRST_SEED + round_count):
            yield play_round(player, generator.batches(seed, driver))

    children.print_json(list(namespace.isolated(measure)))


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]))
