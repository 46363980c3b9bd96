"""Draws scenarios of a few requests, whose faults begin while those are under way.

A swarm has so many faults that they excuse most requests. Here few requests are exempt, and a run
takes milliseconds. Witnesses name these runs by number, so a change here needs a new search.
"""

from __future__ import annotations

from random import Random
from typing import Any

from kvpoll.sim.inputs.faults import draw_fault, drawable
from kvpoll.sim.inputs.scenario_text import fault_entry, read
from kvpoll.sim.inputs.topology import Topology
from kvpoll.spec.protocol import load

FIRST_S = 6.0
"""When the first request arrives. All ranks have registered by then."""

PASSIVE_ROUTER = "reference+router-waits-for-both-legs"
"""A router that cancels the other leg would hide a failure that the ranks do not pass on."""

SHAPES = (
    {},
    {},
    {"scheduler": "direct"},
    {"decode": {"tp": 2}},
    {"prefill": {"tp": 2}},
    {"prefill": {"tp": 2}, "mla": True},
    {"prefill": {"cp": 2}},
    {"prefill": {"pp": 2}},
    {"prefill": {"dp": 2}},
    {"prefill": {"dp": 2}, "load_balance": "total_requests"},
    {"prefill": {"count": 2}},
    {"decode": {"count": 2}, "fails_over": True},
)
SETTINGS = ({}, {"counts_attempts": False}, {"adapter": "vllm"}, {"adapter": "sglang"})
FREQUENT = (
    "decode_abort", "prefill_abort", "drain", "message_loss", "partition", "quick_restart",
    "bootstrap_slow", "bootstrap_crash",
)  # fmt: skip
"""The kinds of fault that most rows of the tables exist for."""


def _fault(draw: Random, topology: Topology, times: list[float]) -> dict[str, Any]:
    kinds = drawable(topology)
    if draw.random() < 0.65:
        kinds = [kind for kind in kinds if kind.name in FREQUENT]
    fault = fault_entry(draw_fault(draw, draw.choice(kinds), topology, FIRST_S))
    offsets_s = [-0.5, -0.001, 0.003, 0.02, 0.1, 0.5]
    if "share" in fault:
        fault["share"] = 1.0
        offsets_s = [-0.001]
    if "after_s" in fault:
        fault["after_s"] = draw.choice([0.0, 0.002, 0.02, 0.2, 1.0])
    if fault["kind"] != "bootstrap_late":
        fault["at_s"] = round(draw.choice(times) + draw.choice(offsets_s), 4)
    fault["for_s"] = draw.choice([0.01, 0.7, 0.7, 4, 4, 25, 45, 170])
    return fault


def small_run(number: int) -> dict[str, Any]:
    """Return the scenario with this number."""
    draw = Random(f"small run {number}")
    topology = draw.choice(SHAPES) | draw.choice(SETTINGS)
    topology["transport"] = draw.choice(["shm", "shm", "tcp", "nixl", "nvlink"])
    topology["avoids_draining"] = draw.random() < 0.4
    topology["chunk_tokens"] = 2048
    if draw.random() < 0.4:  # Decode has the memory for one request.
        topology["decode"] = topology.get("decode", {}) | {"kv_pages": 8}
    if draw.random() < 0.2:
        topology["link_bytes_per_s"] = 2e8

    times = [FIRST_S]
    for _ in range(draw.choice([0, 1, 1, 2])):
        times.append(times[-1] + draw.choice([0.001, 0.05, 0.6, 4, 12]))
    room = {"room": 7} if draw.random() < 0.4 else {}
    requests = [
        {"at_s": at_s, "input_tokens": 4000, "output_tokens": draw.choice([2, 2, 1000]), **room}
        for at_s in times
    ]
    scenario = {
        "title": f"small run {number}",
        "format": 3,
        "profile": draw.choice(["reference", PASSIVE_ROUTER]),
        "topology": topology,
        "workload": {"kind": "requests", "requests": requests},
    }
    parsed = read(scenario, load()).topology
    faults = [_fault(draw, parsed, times) for _ in range(draw.choice([1, 2, 2, 3]))]
    end_s = max(times[-1], *(fault.get("at_s", 0) + fault["for_s"] for fault in faults))
    return scenario | {"fault": faults, "timing": {"hostile_s": end_s + 1, "probes": 1}}
