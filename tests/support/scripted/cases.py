"""Runs one scripted case, and checks its expectations and what must hold in every case."""

from __future__ import annotations

import re
from collections import Counter, deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from functools import partial
from unittest import mock

from kvpoll.sim.inputs.scenario_text import read
from kvpoll.sim.simulator.injector import Injector
from kvpoll.sim.simulator.world import World
from kvpoll.spec import trace
from kvpoll.spec.protocol import load
from support.scripted.engines import FIRST_ROOM, START_S, Leg, ScriptedCluster

P, D = partial(Leg, "P0"), partial(Leg, "D0")
NEVER = float("inf")
QUIET_S = 1000
"""Longer than all timeouts and tombstones after the last leg."""

LONG_MEMORIES = ("_forgotten", "deleted", "dropped", "machine")
"""The attributes that may name a room on an idle rank. Each has a size limit."""

SHAPES = {
    "pair": {},
    "tp 1 to 2": {"decode": {"tp": 2}},
    "tp 2 to 1": {"prefill": {"tp": 2}},
    "mla": {"prefill": {"tp": 2}, "mla": True},
    "pp": {"prefill": {"pp": 2}},
    "dp by room": {"prefill": {"dp": 2}},
    "dp by lookup": {"prefill": {"dp": 2, "tp": 2}, "decode": {"tp": 2}, "load_balance": "total_requests"},
    "groups": {"groups": {"window": {"tokens": 1024}, "draft": {"optional": True, "on": "prefill"}}},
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
    most: Mapping[str, int] = field(default_factory=dict)  # start of a message's name or route -> its limit per link
    silent_from: float = NEVER  # no message or HTTP request is sent later
    limits: Mapping[str, int] = field(default_factory=dict)  # smaller constants of statemachine/
    breaks: Sequence[str] = ()  # the invariants that may be violated


def fault(kind, target, at, for_s, **parameters):
    return {"kind": kind, "target": target, "at_s": START_S + at, "for_s": for_s, **parameters}


def problems(case: Case, events: list | None = None) -> list[str]:
    """Simulate a case. Returns what was not as expected. events: receives the trace."""
    with ExitStack() as stack:
        for name, value in case.limits.items():
            stack.enter_context(mock.patch(f"kvpoll.statemachine.{name}", value))
        return _simulate(case, events)


def _simulate(case: Case, events: list | None) -> list[str]:
    topology = {**case.topology}
    for side in ("prefill", "decode"):
        topology[side] = {"kv_pages": 16 * len(case.legs), "rows": len(case.legs) + 1} | topology.get(side, {})
    document = {"format": 3, "title": case.name, "topology": topology, "timing": {"hostile_s": 3 * QUIET_S}}
    scenario = read(document | {"workload": {"kind": "requests", "requests": []}, "fault": [*case.faults]}, load())
    profile = scenario.tuned(load().changed(load().profile("reference"), (), case.values))
    world, sent, found = World(load(), profile, scenario.topology, 0, trace.Stream()), [], []
    vars(world).update({"configured": lambda config: config, **case.host})
    if events is not None:
        world.stream.subscribe_all(events.append)
    world.stream.subscribe(trace.Sent, lambda each: sent.append((each.t, each.message, each.node, each.to)))
    world.stream.subscribe(trace.Requested, lambda each: sent.append((each.t, each.route, each.node, each.server)))
    cluster = ScriptedCluster(world, _audit)
    for kind in (trace.Sent, trace.Requested, trace.Stepped, trace.WritePosted):
        world.stream.subscribe(kind, lambda event: found.extend(_of_event(cluster, event)))
    injector = Injector(cluster, list(scenario.faults))
    injector.schedule()
    cluster.start()
    for at, call in case.calls:
        world.after(START_S + at, call, cluster)
    for at, fact in case.facts:
        world.after(
            START_S + at, lambda at, fact: fact(cluster) or found.append(f"the fact at {at} s is false"), at, fact
        )
    for leg in case.legs:
        world.after(START_S + leg.at, cluster.begin, leg)
    world.env.run(until=max(max(leg.at, leg.by) for leg in case.legs) + QUIET_S)
    cluster.survey()
    world.watch.finish(world.now)
    found += [f"{name}: {each.text}" for name, each in world.watch.first.items() if name not in case.breaks]
    found += [*_of_legs(case, cluster), *_of_traffic(case, sent), *(() if "R1" in case.breaks else _of_rest(cluster))]
    return found + [f"fault {name} never fired" for name in injector.unfired]


def _of_event(cluster: ScriptedCluster, event: trace.Event) -> Iterator[str]:
    rank, route = cluster.rank(event.node), getattr(event, "route", "")
    if rank is None and event.node != "R":
        yield f"{event.node} acts after its exit: {event}"
    elif "dp_rank" in route and (cluster.topology.prefill.sizes.dp == 1 or ("register" in route and rank.unique_index)):
        yield f"{event.node} sends a needless {route}"


def _of_legs(case: Case, cluster: ScriptedCluster) -> Iterator[str]:
    for leg in case.legs:
        name, (result, t) = f"{leg.engine} room {leg.room}/{leg.attempt}", cluster.ended.get(leg, ("", leg.by))
        free_t, free_by = cluster.freed.get(leg, NEVER), leg.free_by or t + leg.hold_s + 0.2
        if not re.fullmatch(leg.ends, result) or not leg.after <= t <= leg.by:
            yield f"{name}: {result!r} at {t:.2f} s, expected {leg.ends!r} from {leg.after:g} to {leg.by:g} s"
        elif result and free_t > free_by:
            yield f"{name}: pages free at {free_t:.2f} s, expected by {free_by:.2f} s"


def _of_traffic(case: Case, sent: list[tuple]) -> Iterator[str]:
    for start, limit in case.most.items():
        counts = Counter(each[1:] for each in sent if each[1].startswith(start) and each[0] >= START_S)
        yield from (f"{count} of {link}, expected at most {limit}" for link, count in counts.items() if count > limit)
    if sent[-1][0] > START_S + case.silent_from:
        yield f"{sent[-1][1]} at {sent[-1][0] - START_S:.2f} s, expected nothing after {case.silent_from:g} s"


def _audit(worker) -> None:
    """Compare what a rank reports to its engine with its rooms."""
    rank = worker.rank
    assert worker.health == worker.reported_health, "the health has changed without an event"
    unproven = [each for each in rank.rooms.values() if each.local.lease in ("Draining", "Quarantined")]
    pages = sum(len(rank.held.get(each.incarnation.pair, ())) for each in unproven)
    counted = (rank.quarantine.pages, sum(rank.quarantine.by_peer.values())) if rank.quarantine else (0, 0)
    assert counted == (pages, pages), "the counts of quarantined pages are wrong"
    assert rank.kept()["aux_rows"] <= rank.config.rows, "more aux rows are in use than exist"
    is_busy = any(each.lent or not each.is_released for each in worker.jobs.values())
    assert not rank.is_drained or (rank.is_draining and not is_busy), "the rank is drained too early"


def _of_rest(cluster: ScriptedCluster) -> Iterator[str]:
    """Long after the last request nothing runs, and no table names a room, whether or not ``kept`` counts it."""
    if cluster.world.env.soon or any(len(each) == 5 for each in cluster.world.env._queue):
        yield "a timer is still running on an idle cluster"
    for worker in [worker for engine in cluster.engines() for worker in engine.workers.values()]:
        _audit(worker)
        if not worker.health or not worker.rank.is_quiet:
            yield f"{worker.node} has not recovered"
        if any(each.state.misses for each in worker.rank.peers.instances() if not each.is_replaced):
            yield f"{worker.node} still doubts a peer"
        if any(each.has_ended for each in worker.rank.peers.instances()):
            yield f"{worker.node} still watches a peer that has ended"
        yield from (f"{path} still names a room" for path in set(_rooms_in(worker.rank, worker.node, set())))


def _rooms_in(value, path: str, seen: set[int]) -> Iterator[str]:
    if isinstance(value, int):
        yield from [path] * (FIRST_ROOM <= value < 2 * FIRST_ROOM)
    elif isinstance(value, dict | list | tuple | set | deque):
        for each in value.items() if isinstance(value, dict) else value:
            yield from _rooms_in(each, path, seen)
    elif type(value).__module__.startswith("kvpoll.statemachine") and id(value) not in seen:
        seen.add(id(value))
        for name, each in getattr(value, "__dict__", {}).items():
            yield from () if name in LONG_MEMORIES else _rooms_in(each, f"{path}.{name}", seen)
