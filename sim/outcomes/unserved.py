"""Finds a workload that the cluster cannot serve even without faults.

No invariant objects to a request that is rightly refused, so such a check would hold without having
moved any KV but the probes'. Faults fail requests too, and many healthy runs serve none. Where the
results leave that open, the same run without its faults decides.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any, Final

from kvpoll.sim.campaigns.plan import Prepared
from kvpoll.sim.simulator.world import Enough
from kvpoll.spec.trace import Resulted, Stream

TOO_LONG: Final = "prompt_too_long"
SERVED: Final = "served"

REMEDIES: Final = {TOO_LONG: "raise kv_pages in [topology], or max_prompt_tokens in [model]"}
OTHER_REMEDY: Final = "give the engines more speed, memory or time"


def unserved(prepared: Prepared, records: Sequence[Mapping[str, Any]]) -> Iterator[str]:
    """Say why the workload of these runs cannot be served, if so. Nothing broke in them."""
    probes = prepared.scenario.timing.probes
    requests = sum(max(0, record["requests"] - probes) for record in records)
    served = sum(max(0, record["succeeded"] - probes) for record in records)
    too_long = sum(record["failed_by_first_cause"].get(TOO_LONG, 0) for record in records)
    if not requests or served > too_long:
        return
    if 2 * too_long > requests:  # No fault has this cause, and real processes have smaller pools.
        yield from _unless_expected(prepared, TOO_LONG)
        return
    busiest = max(records, key=lambda record: record["requests"])
    yield from unserved_without_faults(prepared, int(busiest["seed"]))


def unserved_without_faults(prepared: Prepared, seed: int) -> Iterator[str]:
    """Simulate a seed without faults. Say so if it serves nothing, or most prompts never fit."""
    results = _results_without_faults(prepared, seed)
    if 2 * results[TOO_LONG] > results.total():
        yield from _unless_expected(prepared, TOO_LONG)
    elif results and not results[SERVED]:
        [(cause, _)] = results.most_common(1)
        yield from _unless_expected(prepared, cause)


def _results_without_faults(prepared: Prepared, seed: int) -> Counter[str]:
    """Count the requests by their cause of failure, or as ``SERVED``, until most are served."""
    # Fixed steps belong to a run with faults.
    scenario = replace(prepared.scenario, order=(), has_moves=False)
    run = replace(prepared, scenario=scenario).run(seed, faults=(), check=False)
    timing = replace(run.scenario.timing, probes=0)
    # A client that leaves is a fault too.
    arrivals = [
        each if each.leaves_at_s is None else each._replace(leaves_at_s=None)
        for each in run.all_arrivals
    ]
    results = Counter[str]()

    def count(result: Resulted) -> None:
        results[SERVED if result.ok else (result.cause or "unknown").partition(":")[0]] += 1
        if 2 * results[SERVED] >= len(arrivals):
            raise Enough

    def listen(stream: Stream) -> None:
        stream.subscribe(Resulted, count)

    scenario = replace(run.scenario, timing=timing)
    if replace(run, scenario=scenario, arrivals=arrivals, listen=listen)().interrupted:
        raise KeyboardInterrupt
    return results


def _unless_expected(prepared: Prepared, cause: str) -> Iterator[str]:
    # The file's own data, because an adapter or a hunt drops its expectations.
    tables = prepared.scenario.source.data.get("expect", ()) if prepared.plan.trace is None else ()
    if not any(cause in table.get("causes", ()) for table in tables):
        yield (
            f"the workload cannot be served even without faults: its requests fail with {cause}; "
            f"{REMEDIES.get(cause, OTHER_REMEDY)}, or list that under `causes` in an [[expect]]"
        )
