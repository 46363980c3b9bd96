"""Runs one scripted case, and checks its expectations and what must hold in every case."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field, replace
from functools import partial
from unittest import mock

from kvpoll.sim.inputs.scenario_text import read
from kvpoll.sim.simulator.injector import Injector
from kvpoll.sim.simulator.world import World
from kvpoll.spec import trace
from kvpoll.spec.protocol import load
from support.scripted import recounts
from support.scripted.clients import Clients
from support.scripted.engines import START_S, Leg, ScriptedCluster, ScriptedWorker

P, D = partial(Leg, "P0"), partial(Leg, "D0")
NEVER = float("inf")
QUIET_S = 1000
"""Longer than all timeouts and tombstones after the last leg."""

SHAPES = {
    "pair": {},
    "tp 1 to 2": {"decode": {"tp": 2}},
    "tp 2 to 1": {"prefill": {"tp": 2}},
    "mla": {"prefill": {"tp": 2}, "mla": True},
    "pp": {"prefill": {"pp": 2}},
    "dp by room": {"prefill": {"dp": 2}},
    "dp by lookup": {
        "prefill": {"dp": 2, "tp": 2},
        "decode": {"tp": 2},
        "load_balance": "total_requests",
    },
    "groups": {
        "groups": {"window": {"tokens": 1024}, "draft": {"optional": True, "on": "prefill"}}
    },
}
COUNTING = {"counted": {"counts_attempts": True}, "uncounted": {"counts_attempts": False}}


@dataclass(frozen=True)
class Case:
    """A script and its expectations. Topology and faults are as in a scenario file."""

    name: str
    legs: Sequence[Leg]
    topology: Mapping = field(default_factory=dict)
    faults: Sequence[Mapping] = ()
    values: Mapping = field(default_factory=dict)  # timeouts and limits
    calls: Sequence[tuple[float, Callable]] = ()  # at a time, with the cluster
    facts: Sequence[tuple[float, Callable]] = ()  # likewise, and must return a true value
    host: Mapping = field(default_factory=dict)  # replaces methods of the simulated host
    # start of a message's name or route -> its limit per link
    most: Mapping[str, int] = field(default_factory=dict)
    # a rank, such a start, two times, and exactly how many it sends between them
    sends: Sequence[tuple] = ()
    silent_from: float = NEVER  # no message or HTTP request is sent later
    limits: Mapping[str, int] = field(default_factory=dict)  # smaller constants of statemachine/
    # an engine, the function before whose call it stops, and whether its process exits too
    stops: tuple = ()
    breaks: Sequence[str] = ()  # the invariants that may be violated


def fault(kind, target, at, for_s, **parameters):
    return {"kind": kind, "target": target, "at_s": START_S + at, "for_s": for_s, **parameters}


def problems(case: Case, events: list | None = None) -> list[str]:
    """Simulate a case. Returns what was not as expected. events: receives the trace."""
    with _limits_of(case):
        return _check(case, [] if events is None else events)


def watch(case: Case, stream: trace.Stream) -> None:
    """Simulate a case with ``Clients``, for the invariants alone. Nothing is expected or audited."""
    with _limits_of(case), mock.patch.object(ScriptedWorker, "_audit_soon", lambda worker: None):
        stream.recording = True  # The scripted engines follow every step.
        cluster = _cluster(case, stream)
        cluster.clients = Clients(cluster, case.legs)
        _play(replace(case, facts=()), cluster)


def audit(case: Case) -> list[str]:
    """Simulate a case without its expectations. Returns what breaks the rules of all cases."""
    legs = [replace(leg, reason="") for leg in case.legs]
    stream = trace.Stream()
    stream.recording = True
    with _limits_of(case):
        cluster = _cluster(case, stream)
        _play(replace(case, legs=legs, facts=()), cluster)
        at_rest = [] if "R1" in case.breaks else list(_of_rest(cluster))
    return cluster.found + at_rest


@contextmanager
def _limits_of(case: Case) -> Iterator[None]:
    with ExitStack() as stack:
        for name, value in case.limits.items():
            stack.enter_context(mock.patch(f"kvpoll.statemachine.{name}", value))
        yield


def _cluster(case: Case, stream: trace.Stream) -> ScriptedCluster:
    topology = {**case.topology}
    for side in ("prefill", "decode"):
        topology[side] = {
            "kv_pages": 16 * len(case.legs),
            "rows": len(case.legs) + 1,
        } | topology.get(side, {})
    document = {
        "format": 3,
        "title": case.name,
        "topology": topology,
        "timing": {"hostile_s": 3 * QUIET_S},
    }
    scenario = read(
        document | {"workload": {"kind": "requests", "requests": []}, "fault": [*case.faults]},
        load(),
    )
    profile = scenario.tuned(load().changed(load().profile("reference"), (), case.values))
    world = World(load(), profile, scenario.topology, 0, stream)
    vars(world).update({"configured": lambda config: config, **case.host})
    cluster = ScriptedCluster(world, case.stops)
    cluster.injector = Injector(cluster, list(scenario.faults))
    return cluster


def _play(case: Case, cluster: ScriptedCluster) -> None:
    world = cluster.world
    found = cluster.found
    cluster.injector.schedule()
    cluster.start()
    for at, call in case.calls:
        world.after(START_S + at, call, cluster)
    for at, fact in case.facts:
        world.after(
            START_S + at,
            lambda at, fact: fact(cluster) or found.append(f"the fact at {at} s is false"),
            at,
            fact,
        )
    for leg in case.legs:
        world.after(START_S + leg.at, cluster.begin, leg)
    world.env.run(until=max(max(leg.at, leg.by) for leg in case.legs) + QUIET_S)
    cluster.survey()
    world.watch.finish(world.now)


def _check(case: Case, events: list) -> list[str]:
    stream = trace.Stream()
    sent = []
    stream.subscribe_all(events.append)
    stream.subscribe(
        trace.Sent, lambda each: sent.append((each.t, each.message, each.node, each.to))
    )
    stream.subscribe(
        trace.Requested, lambda each: sent.append((each.t, each.route, each.node, each.server))
    )
    cluster = _cluster(case, stream)
    _play(case, cluster)
    found = cluster.found
    found += [
        f"{name}: {each.text}"
        for name, each in cluster.world.watch.first.items()
        if name not in case.breaks
    ]
    found += [*_of_legs(case, cluster), *_of_traffic(case, sent)]
    if "R1" not in case.breaks:
        found += [*_of_rest(cluster), *_of_trace(cluster, events)]
    return found + [
        f"fault {name} never fired" for name in (*cluster.injector.unfired, *cluster.stops[1:2])
    ]


def _of_legs(case: Case, cluster: ScriptedCluster) -> Iterator[str]:
    for leg in case.legs:
        name, (result, t) = (
            f"{leg.engine} room {leg.room}/{leg.attempt}",
            cluster.ended.get(leg, ("", leg.by)),
        )
        free_t, free_by = cluster.freed.get(leg, NEVER), leg.free_by or t + leg.hold_s + 0.2
        if not re.fullmatch(leg.ends, result) or not leg.after <= t <= leg.by:
            yield f"{name}: {result!r} at {t:.2f} s, expected {leg.ends!r} from {leg.after:g} to {leg.by:g} s"
        elif result and free_t > free_by:
            yield f"{name}: pages free at {free_t:.2f} s, expected by {free_by:.2f} s"


def _of_traffic(case: Case, sent: list[tuple]) -> Iterator[str]:
    for start, limit in case.most.items():
        counts = Counter(
            each[1:] for each in sent if each[1].startswith(start) and each[0] >= START_S
        )
        yield from (
            f"{count} of {link}, expected at most {limit}"
            for link, count in counts.items()
            if count > limit
        )
    for node, start, first, last, count in case.sends:
        times = [
            round(t - START_S, 3)
            for t, name, sender, _ in sent
            if sender == node and name.startswith(start)
        ]
        if sum(first <= t < last for t in times) != count:
            yield f"{node} sends {start} at {times[-12:]}, expected {count} from {first} to {last} s"
    if sent[-1][0] > START_S + case.silent_from:
        yield f"{sent[-1][1]} at {sent[-1][0] - START_S:.2f} s, expected nothing after {case.silent_from:g} s"


def _of_trace(cluster: ScriptedCluster, events: list) -> Iterator[str]:
    """Each engine ends healthy, and the trace has each page, route and fence that a request has
    used.
    """
    yield from (
        f"{name} does not report healthy again"
        for name, is_well in cluster.health.items()
        if not is_well
    )
    seen = Counter(getattr(each, "fact", type(each).__name__) for each in events)
    for event, step in (
        ("Addressed", "MetadataSent"),
        ("Fenced", "WritesRefused"),
        ("Reserved", "PagesReserved"),
    ):
        if seen[event] < seen[step]:
            yield f"the trace has {seen[event]} of {event} for {seen[step]} of {step}"
    renewals = sum(getattr(each, "actions", ()).count("RenewDeadline") for each in events)
    if renewals != cluster.world.marks.get("deadline_renewed", 0):
        yield f"not all of {renewals} renewals are counted"


def _of_rest(cluster: ScriptedCluster) -> Iterator[str]:
    """Long after the last request nothing runs, and all tables are empty."""
    if cluster.world.env.soon or any(len(each) == 5 for each in cluster.world.env._queue):
        yield "a timer is still running on an idle cluster"
    for worker in [worker for engine in cluster.engines() for worker in engine.workers.values()]:
        worker.audit()
        if not worker.health or not worker.rank.is_quiet:
            yield f"{worker.node} has not recovered"
        if any(each.state.misses for each in worker.rank.peers.instances() if not each.is_replaced):
            yield f"{worker.node} still doubts a peer"
        yield from (
            f"{path} is not empty" for path in recounts.leftovers(worker.rank, worker.node, set())
        )
