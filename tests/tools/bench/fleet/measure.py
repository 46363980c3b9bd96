"""Runs the rounds of one module in a network namespace.

    PYTHONPATH=tests python -m tools.bench.fleet.measure fleet_ranks|fleet_sglang ROUNDS

It prints a list with the figures of each round.
"""

import sys
from collections.abc import Iterator
from importlib import import_module

from tools.bench.children import print_json

from kvpoll.fuzzing.system import namespace


def main(module: str, round_count: int) -> None:
    def measure_rounds() -> Iterator[object]:
        measure = import_module(f"tools.bench.fleet.{module}").measure
        for _ in range(round_count):
            yield measure()

    print_json(list(namespace.isolated(measure_rounds)))


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]))
