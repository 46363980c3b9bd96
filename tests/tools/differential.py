"""Plays generated scenarios in the simulator and on real endpoints, and compares what became of
each request.

    make differential SEEDS="FIRST LAST" ARGS="[reference] [vllm] [sglang]"

A scenario is a random cluster and a few episodes, each some requests and at most one fault. The
simulator plays it with several timings, from much quicker than real processes to much slower. An
outcome that is the same in all of them does not depend on timing, and real endpoints must have it
too. A real run that differs is repeated with a slower clock, because a process may have waited for
a core; only what differs again is reported.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from dataclasses import replace
from pathlib import Path
from random import Random
from typing import Any, Final, NamedTuple

from kvpoll.harness.real_run import RealRun
from kvpoll.sim.inputs.scenario import Scenario
from kvpoll.sim.inputs.scenario_text import Document, read, write
from kvpoll.sim.simulator.run import Outcome, Run
from kvpoll.spec.adapters import ADAPTERS
from kvpoll.spec.protocol import load
from kvpoll.spec.trace import Admitted, Assigned, NodeStopped, Released, Reserved, Resulted

PROTOCOL: Final = load()
SETTINGS: Final = ("reference", *ADAPTERS)
SPEEDS: Final = (20.0, 5.0)
"""Of the first real run, and of its repetition."""

TIMINGS: Final = 8
START_S, EPISODE_S = 10.0, 16.0
PAGE_TOKENS, KV_PAGES, TOKENS_PER_S = 256, 32, 1000
LONG: Final = 6000
"""Tokens of a prompt that is computed for six seconds, in three chunks. Faults strike in the middle
of that.
"""

FAULTS: Final[dict[str, Document]] = {
    "client_abort": {"share": 1.0, "after_s": 3.0, "random": False},
    "prefill_abort": {"share": 1.0, "after_s": 3.0},
    "decode_abort": {"share": 1.0, "after_s": 3.0, "random": False},
    "pp_abort": {"target": "P0", "share": 1.0, "after_s": 3.0},
    "write_fail": {"target": "P0", "share": 1.0},
    "write_partial": {"target": "P0", "share": 1.0},
    "write_late": {"target": "P0", "share": 1.0, "late_s": 3.0},
    "message_duplicate": {"target": "*", "share": 1.0},
    "message_delay": {"target": "*", "delay_s": 0.3},
    "dp_override": {"share": 1.0},
}
"""Faults that last for a whole episode."""

OUTAGES: Final = (
    ("rank_crash", "P0"), ("rank_crash", "D0"), ("bootstrap_amnesia", "B0"), ("pause", "P0"), ("pause", "D0"),
    ("message_drop", "P0"), ("message_drop", "D0"),
)  # fmt: skip
EPISODES: Final = ("burst", "too_long", "rival", "outage", "outage", *FAULTS)

Outcomes = dict[str, Any]


class Comparison(NamedTuple):
    """compared: the simulator's outcomes that do not depend on timing. skipped: how many do.
        differences: a line each.
    first_differences: those of the first real run, if it had to be repeated.
    """

    compared: Outcomes
    skipped: int
    differences: list[str]
    first_differences: list[str]


# -- scenarios


def generate(seed: int, episodes: Iterable[str] | None = None) -> Document:
    """A scenario. Its rooms come from a small set, so most are used again."""
    rng = Random(seed)
    prefill = {
        "tp": rng.choice((1, 1, 2)),
        "pp": rng.choice((1, 1, 2)),
        "dp": rng.choice((1, 1, 2)),
    }
    decode = {
        "count": rng.choice((1, 1, 2)),
        "tp": rng.choice((1, 1, 2)),
        "dp": rng.choice((1, 1, 2)),
    }
    topology = {
        "prefill": {
            **prefill,
            "kv_pages": KV_PAGES,
            "rows": rng.choice((2, 8)),
            "tokens_per_s": TOKENS_PER_S,
        },
        "decode": {**decode, "kv_pages": KV_PAGES, "rows": rng.choice((2, 8))},
        "page_tokens": PAGE_TOKENS,
        "chunk_tokens": 2048,
        "mla": rng.random() < 0.25,
        "load_balance": rng.choice(
            ("follow_bootstrap_room", "follow_bootstrap_room", "total_requests")
        ),
    }
    possible = [each for each in EPISODES if each != "dp_override" or prefill["dp"] > 1]
    chosen = list(episodes or rng.choices(possible, k=4))
    requests, faults = [], []
    for number, episode in enumerate(chosen):
        at_s, rooms = START_S + number * EPISODE_S, rng.sample(range(1, 5), 4)
        asked, done = _episode(episode, rng, prefill["pp"])
        requests += [
            {
                "at_s": at_s + after_s,
                "input_tokens": tokens,
                "output_tokens": 4,
                "room": rooms[room],
            }
            for after_s, tokens, room in asked
        ]
        faults += [fault | {"at_s": at_s + fault["at_s"]} for fault in done]
    return {
        "title": ", ".join(chosen),
        "topology": topology,
        "workload": {"kind": "requests", "requests": requests},
        "fault": faults,
        "timing": {
            "hostile_s": START_S + len(chosen) * EPISODE_S,
            "grace_s": 5,
            "probes": 1,
            "quiet_s": 50,
        },
    }


def _episode(
    name: str, rng: Random, stages: int
) -> tuple[list[tuple[float, int, int]], list[Document]]:
    """Its requests as (time, tokens, which of its rooms), and its faults. Times count from its
    start.
    """
    if name == "burst":
        return [(0.1 * room, rng.randint(1, 3000), room) for room in range(rng.randint(1, 4))], []
    if name == "too_long":
        return [(0.0, (KV_PAGES + 1) * PAGE_TOKENS, 0), (1.0, 500, 1)], []
    if name == "rival":
        return [(0.0, LONG, 0), (3.0, 500, 0)], []
    if name == "outage":
        kind, target = rng.choice(OUTAGES)
        return [(0.0, LONG, 0)], [{"kind": kind, "target": target, "at_s": 3.0, "for_s": 2.0}]
    stage = {"stage": rng.randrange(stages)} if name == "pp_abort" else {}
    return [(0.0, LONG, 0)], [
        {"kind": name, "at_s": -2.0, "for_s": EPISODE_S - 2.0, **FAULTS[name], **stage}
    ]


def scenario_of(document: Document, settings: str) -> Scenario:
    """The scenario with the default settings ("reference"), or with an adapter's."""
    scenario = read(document, PROTOCOL, "generated")
    return scenario if settings == "reference" else scenario.as_adapter(settings)


def retimed(scenario: Scenario, number: int) -> Scenario:
    """The same scenario, with other delays of messages, HTTP, scheduler loops and restarts. Number
    0 changes nothing.
    """
    rng, topology = Random(number), scenario.topology
    if not number:
        return scenario
    prefill, decode = (
        replace(each, idle_s=rng.choice((0.001, 0.03, 0.2)))
        for each in (topology.prefill, topology.decode)
    )
    delays = {name: rng.choice((0.0002, 0.02, 0.2)) for name in ("latency_s", "http_latency_s")}
    start_s = rng.choice((0.0, 1.0, 4.0))
    faults = [
        replace(each, for_s=each.for_s + start_s * (each.kind.effect == "process_down"))
        for each in scenario.faults
    ]
    return replace(
        scenario,
        topology=replace(topology, prefill=prefill, decode=decode, **delays),
        faults=tuple(faults),
    )


# -- outcomes

HIT_HEARTBEATS = ("server_slow", "server_errors", "delay_messages", "duplicate_messages", "sever")
"""A heartbeat may be all that these effects meet, and the simulator sends fewer of those."""


def outcomes_of(events: list[Any], outcome: Outcome) -> Outcomes:
    """For each request its result and the pools that still hold pages for it; and the broken
    invariants.

    R1 is left out, since a run ends before its tombstones do.
    """
    found: Outcomes = {
        "violations": sorted({*outcome.violations, *outcome.inconclusive} - {"R1"}),
        "unfired faults": [
            fault.id
            for fault in outcome.faults
            if fault.id in outcome.unfired and fault.kind.effect not in HIT_HEARTBEATS
        ],
    }
    rids, requests, held = {}, {}, {}
    for event in events:
        if isinstance(event, Admitted):
            rids[event.pair] = event.rid
            found[f"{event.rid} result"] = "none"
        elif isinstance(event, Resulted):
            found[f"{event.rid} result"] = "ok" if event.ok else str(event.cause).partition(":")[0]
        elif isinstance(event, Assigned):
            requests[event.node, event.incarnation] = event.request
        elif isinstance(event, Reserved):
            own = event.node, event.incarnation
            held[*own, event.pool] = rids[requests.get(own, event.incarnation.pair)]
        elif isinstance(event, Released):
            held.pop((event.node, event.incarnation, event.pool), None)
        elif isinstance(event, NodeStopped):
            held = {key: rid for key, rid in held.items() if key[0] != event.node}
    for rid in rids.values():
        found[f"{rid} pages kept"] = sorted(
            f"{node} {pool}" for (node, _, pool), its in held.items() if its == rid
        )
    return found


def _play(kind: type[Run], scenario: Scenario, seed: int = 0, **more: Any) -> Outcomes:
    events: list[Any] = []
    return outcomes_of(
        events,
        kind(PROTOCOL, scenario, PROTOCOL.profile("reference"), seed, collect=events, **more)(),
    )


def compare(document: Document, settings: str) -> Comparison:
    """Play a scenario on both."""
    scenario = scenario_of(document, settings)
    first, *others = (_play(Run, retimed(scenario, number), number) for number in range(TIMINGS))
    fixed = {
        key: value for key, value in first.items() if all(each[key] == value for each in others)
    }
    transport = ADAPTERS[settings].transport if settings in ADAPTERS else "shm"
    runs: list[list[str]] = []
    for speed in SPEEDS:
        real = _play(RealRun, scenario, speed=speed, transport=transport)
        runs.append(
            [
                f"{key}: {fixed[key]} simulated, {real[key]} real"
                for key in fixed
                if real[key] != fixed[key]
            ]
        )
        if not runs[-1]:
            break
    return Comparison(fixed, len(first) - len(fixed), runs[-1], runs[0])


def main(first: str, last: str, *chosen: str) -> int:
    """Compare seeds from ``first`` up to ``last``. Saves each scenario that differs in out/, and
    returns 1 if there is one.
    """
    totals, results = Counter[str](), Counter[str]()
    for seed in range(int(first), int(last)):
        for settings in chosen or SETTINGS:
            document = generate(seed)
            found = compare(document, settings)
            totals.update(
                scenarios=1,
                compared=len(found.compared),
                timing_dependent=found.skipped,
                repeated=bool(found.first_differences),
                different=bool(found.differences),
            )
            results.update(value for key, value in found.compared.items() if key.endswith("result"))
            verdict = "; ".join(found.differences) or "same"
            if found.first_differences and not found.differences:
                verdict += f" when repeated, after: {'; '.join(found.first_differences)}"
            print(f"seed {seed} {settings} ({document['title']}): {verdict}", flush=True)
            if found.differences:
                path = Path("out", f"differential-{seed}.toml")
                path.parent.mkdir(exist_ok=True)
                path.write_text(write(document), encoding="utf-8")
                adapter = f" --adapter {settings}" if settings in ADAPTERS else ""
                print(f"  kvpoll run {path}{adapter} --real", flush=True)
    print(f"{dict(totals)}\nresults that were compared: {dict(results.most_common())}")
    return int(totals["different"] > 0)
