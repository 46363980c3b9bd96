"""Hypothesis strategies for scenarios and their parts.

Each value is what a scenario file would hold at that place.

Examples shrink towards one prefill rank, one decode rank, one short request and no fault.
"""

from __future__ import annotations

import random
from collections.abc import Iterable, Mapping
from typing import Any, Final

from hypothesis import strategies as st

from kvpoll.sim.inputs.faults import draw_fault, drawable, prolonged
from kvpoll.sim.inputs.faults import kinds as all_kinds
from kvpoll.sim.inputs.scenario_text import Document, fault_entry, read
from kvpoll.sim.inputs.topology import CHOICES, TRANSPORTS, Topology
from kvpoll.spec.protocol import load
from kvpoll.spec.source import BadInput, nearest

__all__ = ["faults", "scenarios", "topologies", "workloads"]

DURATION_S: Final = 10.0


def topologies(
    *, max_tp: int = 2, max_dp: int = 2, max_pp: int = 2, max_engines: int = 1
) -> st.SearchStrategy[Document]:
    """``[topology]`` tables: parallel sizes, the transport and the load balancer.

    The limits are inclusive and apply to each side, except that only prefill has pipeline stages.
    TP sizes are powers of two. With several decode engines, the router may send legs to one that
    drains, and may fail over.
    """
    sizes = {
        "count": st.integers(1, max_engines),
        "dp": st.integers(1, max_dp),
        "tp": st.sampled_from([2**power for power in range(max_tp.bit_length())]),
    }
    parts: dict[str, st.SearchStrategy[Any]] = {
        "prefill": st.fixed_dictionaries({**sizes, "pp": st.integers(1, max_pp)}),
        "decode": st.fixed_dictionaries(sizes),
        "transport": st.sampled_from(list(TRANSPORTS)),
        "load_balance": st.sampled_from(CHOICES["load_balance"]),
    }
    return st.fixed_dictionaries(parts).flatmap(_with_failovers)


def _with_failovers(topology: Document) -> st.SearchStrategy[Document]:
    if topology["decode"]["count"] == 1:
        return st.just(topology)
    unaware = {**topology, "avoids_draining": False}
    return st.sampled_from([topology, unaware, {**unaware, "fails_over": True}])


def workloads(
    *,
    max_requests: int = 8,
    max_input_tokens: int = 20_000,
    max_output_tokens: int = 64,
    duration_s: float = DURATION_S,
) -> st.SearchStrategy[Document]:
    """``[workload]`` tables of 1 to ``max_requests`` requests.

    They arrive in the first ``duration_s`` simulated seconds.
    """
    request = st.fixed_dictionaries(
        {
            "at_s": st.integers(0, max(int(duration_s * 1000) - 1, 0)).map(lambda ms: ms / 1000),
            "input_tokens": st.integers(1, max_input_tokens),
            "output_tokens": st.integers(1, max_output_tokens),
        }
    )
    requests = st.lists(request, min_size=1, max_size=max_requests)
    return requests.map(lambda drawn: {"kind": "requests", "requests": drawn})


def faults(
    topology: Mapping[str, Any] | None = None,
    *,
    kinds: Iterable[str] | None = None,
    min_faults: int = 0,
    max_faults: int = 3,
    duration_s: float = DURATION_S,
    longest_s: float = 0.0,
) -> st.SearchStrategy[list[Document]]:
    """``[[fault]]`` lists for a ``[topology]`` table, by default one rank on each side.

    * kinds: names from `kvpoll list faults`, by default all that apply. Raises BadInput for a kind
      that is unknown or cannot occur in the topology.
    * duration_s: the simulated seconds for which faults are drawn.
    * longest_s: faults may last until this time, beyond their usual durations, so that they outlast
      the timeouts.
    """
    cluster = _cluster(topology or {})
    possible = {kind.name: kind for kind in drawable(cluster)}
    names = list(possible if kinds is None else kinds)
    for name in names:
        if name in possible:
            continue
        if name in all_kinds():
            raise BadInput(f"the fault {name!r} cannot occur in this topology")
        raise BadInput(f"the fault {name!r} is unknown{nearest(name, possible)}")

    def entry(name: str, seed: int) -> Document:
        rng = random.Random(seed)
        drawn = draw_fault(rng, possible[name], cluster, duration_s)
        return fault_entry(prolonged(rng, drawn, longest_s))

    fault = st.builds(entry, st.sampled_from(names), st.integers(0, 2**32))
    return st.lists(fault, min_size=min_faults, max_size=max_faults)


@st.composite
def scenarios(
    draw: st.DrawFn,
    *,
    topology: st.SearchStrategy[Document] | None = None,
    workload: st.SearchStrategy[Document] | None = None,
    kinds: Iterable[str] | None = None,
    max_faults: int = 3,
    duration_s: float = DURATION_S,
    longest_s: float = 0.0,
) -> Document:
    """Whole scenarios, for ``kvpoll.sim.run``.

    * topology, workload: strategies that replace ``topologies()`` and ``workloads()``.
    * kinds, max_faults, longest_s: as for ``faults``.
    * duration_s: simulated seconds in which requests arrive and faults begin.
    """
    cluster = draw(topologies() if topology is None else topology)
    traffic = draw(workloads(duration_s=duration_s) if workload is None else workload)
    drawn = draw(
        faults(
            cluster, kinds=kinds, max_faults=max_faults, duration_s=duration_s, longest_s=longest_s
        )
    )
    ends_s = [min(longest_s, fault["at_s"] + fault["for_s"]) for fault in drawn]
    return {
        "topology": cluster,
        "workload": traffic,
        "fault": drawn,
        "timing": {"hostile_s": max([duration_s, *ends_s])},
        "seed": draw(st.integers(0, 2**16)),
    }


def _cluster(topology: Mapping[str, Any]) -> Topology:
    document = {
        "title": "",
        "topology": dict(topology),
        "workload": {"kind": "requests", "requests": []},
    }
    return read(document, load()).topology
