"""Times every case of one engine, in that engine's environment.

    PYTHONPATH=tests python -m tools.bench.host_cost.measure ENGINE ROUNDS

It prints a list with one entry for each case: the ``Cost`` of each subject, by its name.
"""

from __future__ import annotations

import sys
import time
from contextlib import ExitStack
from statistics import median
from typing import Final

from tools.bench import children
from tools.bench.host_cost import built_in, stand_ins
from tools.bench.host_cost.built_in import Request
from tools.bench.host_cost.cases import BUILT_IN, CASES, Case, Cost
from tools.bench.host_cost.kvpoll_paths import TransportPair, ranks_of

REQUESTS_PER_ROUND: Final = 3


def measure(engine: str, case: Case, round_count: int) -> dict[str, Cost]:
    """Return the cost of each subject. Call ``stand_ins.install`` first."""
    prefill, decode = ranks_of(engine, case)
    with ExitStack() as stack:
        pair = TransportPair(stack, case.library, prefill, decode)
        subjects: dict[str, Request] = {"NIC": pair.over_nic, "NVLink": pair.over_nvlink}
        if case.library == "nixl":
            subjects[BUILT_IN] = built_in.over_nixl(engine, pair, prefill, decode)
        else:
            subjects[BUILT_IN] = built_in.over_mooncake(stack, prefill, decode)
        costs = _median_costs(subjects, round_count)
        subjects.clear()  # NIXL's prepared lists must be freed before their agent is closed.
    return costs


def _median_costs(subjects: dict[str, Request], round_count: int) -> dict[str, Cost]:
    samples: dict[str, list[Cost]] = {name: [] for name in subjects}
    for _ in range(round_count):
        for name, request in subjects.items():
            samples[name] += [_cost_of(request) for _ in range(REQUESTS_PER_ROUND)]
    costs = {}
    for name, requests in samples.items():
        # The first request also connects, and is left out.
        cpu_ms = median(cost.cpu_ms for cost in requests[1:])
        costs[name] = requests[-1]._replace(cpu_ms=round(cpu_ms, 2))
    return costs


def _cost_of(request: Request) -> Cost:
    """Run one request. The clock is the process's, so it includes the transports' threads."""
    counts = stand_ins.counts
    counts.reset()
    began_s = time.process_time()
    request()
    cpu_s = time.process_time() - began_s
    return Cost(1e3 * cpu_s, counts.descriptors, counts.kernels)


def main(engine: str, round_count: int) -> None:
    if engine == "sglang":
        import support.engine_on_cpu  # noqa: F401  # It lets SGLang be imported without a GPU.
    stand_ins.install()
    children.print_json([measure(engine, case, round_count) for case in CASES[engine]])
    children.exit_at_once()


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]))
