"""Deep queues and long prompts, in CPU time, beside SGLang's Mooncake classes where they have the
operation.

Each measurement forks its ranks, which are in ``fleet_ranks.py`` and ``fleet_sglang.py``. As a
script, this file runs the rounds of one of those modules in a network namespace:
``fleet.py MODULE ROUNDS``.
"""

from __future__ import annotations

import json
import subprocess
import sys
import time
from collections.abc import Iterator
from functools import partial
from importlib import import_module
from statistics import median

from tools.bench import children
from tools.bench.measured import ENGINES, Rounds, Row, number


def fleet(rounds: Rounds) -> Iterator[Row]:
    """All figures. Those beside Mooncake stay open without SGLang."""
    if ENGINES.exists():
        found = measured(rounds, "fleet_sglang")
        for what, key, most in (
            ("step of TP8 x PP4 with 4,000 open", "step", 1),
            ("prefill's scheduler for 128k tokens at page size 1", "prefill", 2),
            ("decode's scheduler for 128k tokens at page size 1", "decode", 2),
        ):
            yield ratio(
                f"{what}, beside Mooncake",
                found[f"kvpoll {key}"],
                found[f"mooncake {key}"],
                "ms",
                most,
            )
    else:
        yield Row(
            "SGLang's scheduler, beside Mooncake",
            None,
            "x the time",
            note="`make engines` installs SGLang",
        )
    found = measured(rounds, "fleet_ranks")
    for what, key in (("16,000 requests fail", "failed"), ("500 are quarantined", "quarantined")):
        yield Row(f"longest protocol turn when {what}", found[key], " ms", most=50)
    yield ratio(
        "DP lookup with ten prefill engines, beside one",
        found["lookup 10"],
        found["lookup 1"],
        "ms of waiting",
        1.2,
    )
    simulated_s(50)  # the first run loads the tables
    took_s = rounds.medians(
        {f"{count} queued": partial(simulated_s, count) for count in (5000, 500)}
    )
    yield ratio("simulation of 5,000 queued requests, beside 500", *took_s.values(), "s", 11)
    for side in ("prefill", "decode"):
        yield Row(
            f"peak memory of a {side} rank for a million tokens",
            found[f"{side} memory"],
            " MiB",
            most=40,
        )


def ratio(what: str, ours: float, theirs: float, unit: str, most: float) -> Row:
    """One figure as a multiple of another."""
    return Row(
        what,
        ours / theirs,
        "x the time",
        note=f"{number(ours)} and {number(theirs)} {unit}",
        most=most,
    )


def measured(rounds: Rounds, module: str) -> dict[str, float]:
    """The medians of a module's figures."""
    rounds.show_progress(f"{module}, about a minute per round")
    python = ENGINES if module == "fleet_sglang" else sys.executable
    ran = subprocess.run(
        children.command(python, "fleet", module, rounds.count),
        env=children.environment(),
        stdout=subprocess.PIPE,
        check=True,
    )
    taken = json.loads(ran.stdout.splitlines()[-1])
    return {name: median(each[name] for each in taken) for name in taken[0]}


def simulated_s(count: int) -> float:
    """A burst meets 64 decode slots, and prefill restarts while it waits."""
    from kvpoll import sim

    burst = {
        "kind": "poisson",
        "rate_per_s": count / 5,
        "until_s": 5,
        "input_tokens": 500,
        "output_tokens": 2000,
    }
    crash = {"kind": "rank_crash", "target": "P0", "at_s": 7, "for_s": 3}
    scenario = {"topology": {"decode": {"slots": 64}}, "workload": burst, "fault": [crash]}
    began_s = time.process_time()
    assert sim.run(scenario | {"timing": {"hostile_s": 12, "grace_s": 70}}, adapter="sglang").holds
    return time.process_time() - began_s


if __name__ == "__main__":
    from kvpoll.fuzzing.system import namespace

    one_round = lambda _: import_module(f"tools.bench.{sys.argv[1]}").measure()  # noqa: E731
    print(json.dumps(list(namespace.isolated(lambda: map(one_round, range(int(sys.argv[2])))))))
