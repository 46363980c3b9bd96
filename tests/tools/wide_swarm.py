"""Draws runs over all that a deployment can vary: adapter, transport, TP up to 8, prompt length.

``mixed`` has a swarm of faults under traffic. ``outlasting`` has one fault, which begins at a step
of a request and ends just after one of the protocol's timers. Many faults at once hide that case:
the next crash ends a wait before its timer does.
"""

import dataclasses
import random

from kvpoll.sim.campaigns.swarm import draw_swarm
from kvpoll.sim.inputs.faults import draw_fault, drawable, prolonged
from kvpoll.sim.inputs.scenario_text import fault_entry, read
from kvpoll.sim.inputs.topology import TRANSPORTS
from kvpoll.spec.adapters import ADAPTERS
from kvpoll.spec.protocol import load
from kvpoll.statemachine.ranks.engine import remembered_s

BUSY_S = 10
"""Most requests of ``mixed`` arrive, and all its faults begin, before this time."""

LONGEST_S = 2500
"""Longer than request_timeout_s and a tombstone together."""

TP_SIZES = ((1, 1), (2, 1), (1, 2), (2, 2), (4, 2), (2, 4), (8, 1), (1, 8), (8, 4), (8, 8))
"""Of prefill and of decode."""

PROMPTS = (1, 4000, 12000, 40000, 131072)

STEPS = (
    {"event": "Admitted"},
    {"event": "Reserved", "node": "D0"},
    {"event": "Delivered", "message": "Metadata"},
    {"event": "Computed"},
    {"event": "WritePosted"},
    {"event": "WriteLanded"},
    {"event": "Sent", "message": "Status*"},
    {"event": "Committed"},
)
"""The triggers at which a single fault begins."""

DURATIONS = ("late_s", "settle_s", "slow_s", "delay_s")
"""Beside ``for_s``, these parameters say how long a fault keeps somebody waiting."""


def draw_topology(draw):
    prefill_tp, decode_tp = draw.choice(TP_SIZES)
    # Wide engines have few replicas, so that a run takes about as long as any other.
    replicas = [1] if prefill_tp * decode_tp > 8 else [1, 1, 2]
    topology = {
        "transport": draw.choice(list(TRANSPORTS)),
        "load_balance": draw.choice(["follow_bootstrap_room", "total_requests"]),
        "mla": draw.random() < 0.25,
        "prefill": {"tp": prefill_tp, "pp": draw.choice(replicas), "dp": draw.choice(replicas)},
        "decode": {"tp": decode_tp, "dp": draw.choice(replicas), "count": draw.choice(replicas)},
    }
    if adapter := draw.choice(["", *ADAPTERS]):
        topology["adapter"] = adapter
    if prefill_tp == decode_tp == topology["prefill"]["pp"] == 1 and draw.random() < 0.5:
        topology["scheduler"] = "direct"
    return topology


def _without_faults(title, number, draw):
    return {
        "title": f"{title} {number}",
        "format": 3,
        "seed": number,
        "topology": draw_topology(draw),
        "timing": {"hostile_s": BUSY_S, "probes": 2},
        "workload": {"kind": "requests", "requests": []},
    }


def _requests(draw, times):
    return [
        {"at_s": round(at_s, 3), "input_tokens": draw.choice(PROMPTS), "output_tokens": 8}
        for at_s in sorted(times)
    ]


def mixed(number):
    """A swarm of faults. Under an odd seed, some last long, and a few requests come meanwhile."""
    draw = random.Random(f"{number}/mixed")
    scenario = _without_faults("wide swarm seed", number, draw)
    faults = draw_swarm(number, read(scenario, load())).faults
    times = [draw.uniform(0, BUSY_S) for _ in range(BUSY_S)]
    if number % 2:
        share = draw.choice([0.1, 0.3, 1.0])
        faults = [
            prolonged(draw, each, LONGEST_S) if draw.random() < share else each for each in faults
        ]
        until_s = max(BUSY_S, *(each.at_s + each.for_s for each in faults)) + 10
        scenario["timing"]["hostile_s"] = until_s
        times += [BUSY_S * (until_s / BUSY_S) ** draw.random() for _ in range(4)]
    scenario["workload"]["requests"] = _requests(draw, times)
    return scenario | {"fault": list(map(fault_entry, faults))}


def timers_s(profile):
    """Return how long each timer of a profile runs, and those that run one after the other."""
    timers = {name: profile.number(name) for name in load().numbers if name.endswith("_s")}
    interval_s = timers["heartbeat_interval_s"]
    timers["silence"] = interval_s * profile.number("heartbeat_max_silent")
    timers["lookup"] = timers["topology_retry_s"] * profile.number("topology_attempts")
    timers["remembered"] = remembered_s(profile)
    timers["all"] = timers["request_timeout_s"] + timers["tombstone_timeout_s"]
    return {name: seconds for name, seconds in timers.items() if seconds}


def outlasting(number):
    """One fault, which lasts up to twice as long as a drawn timer."""
    draw = random.Random(f"{number}/outlasting")
    scenario = _without_faults("outlasting seed", number, draw)
    topology = read(scenario, load()).topology
    timers = timers_s(load().profile("reference", topology.adapter))
    # Most timers are short, and the mixed swarm outlasts those too.
    [timer_s] = draw.choices(list(timers.values()), [min(each, 20) for each in timers.values()])
    lasts_s = round(timer_s * draw.uniform(1.0, 2.0), 3)

    fault = draw_fault(draw, draw.choice(drawable(topology)), topology, BUSY_S)
    parameters = dict(fault.parameters)
    for name in DURATIONS:
        if parameters.get(name):
            parameters[name] = lasts_s
    if "share" in parameters:
        parameters["share"] = draw.choice([parameters["share"], 1.0])
    fault = dataclasses.replace(fault, for_s=lasts_s, parameters=parameters)
    if "at_s" not in fault.kind.draw:
        fault = dataclasses.replace(fault, at_s=0.0, trigger=draw.choice(STEPS))

    times = [1.0, draw.uniform(1.0, 1.5), *(draw.uniform(1.0, 1.0 + lasts_s) for _ in range(2))]
    scenario["workload"]["requests"] = _requests(draw, times)
    scenario["timing"]["hostile_s"] = lasts_s + 2 * BUSY_S
    return scenario | {"fault": [fault_entry(fault)]}
