"""Draws scenarios that are small enough to explore, with any fault, target and parameters."""

import random

from kvpoll.sim.inputs.faults import kinds

KINDS = [kind for kind in kinds().values() if "explore" in kind.tools]

TOPOLOGIES = [
    {},
    {},
    {},
    {"adapter": "vllm"},
    {"adapter": "sglang"},
    {"transport": "nixl"},
    {"transport": "nvlink"},
    {"prefill": {"count": 2}},
    {"decode": {"count": 2}},
    {"prefill": {"tp": 2}},
]

NEEDED = {
    "prefill_dp": {"prefill": {"dp": 2}},
    "prefill_pipeline": {"prefill": {"pp": 2}},
    "direct_scheduler": {"scheduler": "direct"},
}

DURATIONS_S = [0.5, 3, 8, 14, 25, 45, 140]
"""These lie between the waits of the profiles, from one heartbeat to a request's deadline."""

VALUES = {
    "activity": ["scheduler"],
    "after_s": [0.0, 0.001, 0.2, 0.5],
    "amnesia": [True, False],
    "confirmed": [True, False],
    "count": [1, 2, 3],
    "delay_s": [0.1, 2, 7, 25],
    "factor": [3, 100, 2000],
    "late_s": [0, 0, 3, 40],
    "message": ["", "Metadata", "Status", "Abort"],
    "offset_s": [-400, -3, 10, 400],
    "places": [0.0, 0.5, 1.0],
    "random": [True, False],
    "settle_s": [0.1, 20],
    "share": [1.0],
    "shift": [1],
    "side": ["client", "prefill", "decode", "both"],
    "slow_s": [1, 6],
    "stage": [0, 1],
}

REQUEST_AT_S = 3.0
HOSTILE_S = 160


def scenario(seed):
    """Return the scenario of a seed. Consecutive seeds go through all kinds of fault."""
    rng = random.Random(seed)
    kind = KINDS[seed % len(KINDS)]
    topology = NEEDED.get(kind.needs) or rng.choice(TOPOLOGIES)
    # A prompt takes a quarter of a second, so that a fault can begin in the middle of it.
    topology = topology | {"prefill": topology.get("prefill", {}) | {"tokens_per_s": 4000}}
    times_s = [REQUEST_AT_S]
    if kind.needs == "two_requests" or rng.random() < 0.2:
        times_s.append(REQUEST_AT_S + rng.choice([0.1, 4, 50]))
    requests = [{"at_s": at_s, "input_tokens": 1000, "output_tokens": 2} for at_s in times_s]
    return {
        "format": 3,
        "title": f"generated {seed}",
        "topology": topology,
        "workload": {"kind": "requests", "requests": requests},
        "timing": {"hostile_s": HOSTILE_S, "probes": rng.choice([0, 1, 4])},
        "fault": [_fault(rng, kind, topology)],
    }


def _fault(rng, kind, topology):
    nodes = ["P0", "D0", "B0"]
    for side, letter in (("prefill", "P"), ("decode", "D")):
        if topology.get(side, {}).get("count") == 2:
            nodes.append(f"{letter}1")
    if topology["prefill"].get("tp") == 2:
        nodes.append("P0/tp1")
    fault = {
        "kind": kind.name,
        "target": _target(rng, kind, nodes),
        "at_s": rng.choice([0, 2, 2, REQUEST_AT_S + 0.1]),
        "for_s": rng.choice(DURATIONS_S),
    }
    for name in kind.parameters:
        if name == "peer":
            others = [node for node in (*nodes, "R", "*") if node[0] != fault["target"][0]]
            fault[name] = rng.choice(others)
        else:
            fault[name] = rng.choice(VALUES[name])
    if kind.name == "write_late":  # Without a delay, it would do nothing.
        fault["late_s"] = fault["late_s"] or 3
    return fault


def _target(rng, kind, nodes):
    if kind.draw["target"] == "router":
        return "R"
    return rng.choice([node for node in nodes if not kind.target_problem(node, "")])
