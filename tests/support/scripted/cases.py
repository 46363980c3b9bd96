"""Runs one scripted case, and checks its expectations and what must hold in every case."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field, replace
from typing import NamedTuple
from unittest import mock

from kvpoll.sim.inputs.scenario_text import read
from kvpoll.sim.simulator.injector import Injector
from kvpoll.sim.simulator.world import World
from kvpoll.spec import trace
from kvpoll.spec.protocol import load
from support.scripted import recounts
from support.scripted.clients import Clients
from support.scripted.disturbances import Timed
from support.scripted.engines import ScriptedCluster, ScriptedWorker, Stop
from support.scripted.legs import NEVER, NO_RESULT, START_S, Leg

QUIET_S = 1000
"""Longer than all timeouts and tombstones after the last leg."""

FREEING_S = 0.2
"""How long after the end of its use a leg's pages may still be held, unless it says otherwise."""

EVENT_OF_FACT = {
    "MetadataSent": "Addressed",
    "WritesRefused": "Fenced",
    "PagesReserved": "Reserved",
}
"""The event that a rank must trace with each of these facts."""


class Sends(NamedTuple):
    """The expectation that a rank sends exactly ``count`` messages between two times.

    prefix: how the name of the message, or its HTTP route, begins.
    """

    node: str
    prefix: str
    from_s: float
    until_s: float
    count: int


@dataclass(frozen=True)
class Case:
    """A script and its expectations.

    * topology, faults: as in a scenario file.
    * values: decisions, timeouts and limits that differ from the reference.
    * limits: smaller values for constants of ``statemachine/``, by their dotted path below it.
    * host: replaces methods of the simulated host.
    * calls: what is done to the cluster, and when.
    * stop: stops an engine in the middle of some work.

    Beside what the legs expect:

    * facts: what must be true of the cluster, and when.
    * max_sent: how a message's name or an HTTP route begins -> the most of them on any one link.
    * sends: exact numbers of messages.
    * silent_from_s: no message or HTTP request is sent later.
    * breaks: the invariants that may be violated.
    """

    name: str
    legs: Sequence[Leg]
    topology: Mapping = field(default_factory=dict)
    faults: Sequence[Mapping] = ()
    values: Mapping = field(default_factory=dict)
    limits: Mapping[str, int] = field(default_factory=dict)
    host: Mapping = field(default_factory=dict)
    calls: Sequence[Timed] = ()
    stop: Stop | None = None

    facts: Sequence[Timed] = ()
    max_sent: Mapping[str, int] = field(default_factory=dict)
    sends: Sequence[Sends] = ()
    silent_from_s: float = NEVER
    breaks: Sequence[str] = ()


def problems(case: Case, events: list | None = None) -> list[str]:
    """Simulate a case, and return what was not as expected. ``events`` receives the trace."""
    if events is None:
        events = []
    stream = trace.Stream()
    stream.subscribe_all(events.append)
    traffic = _record_traffic(stream)
    with _limits_of(case):
        cluster = _cluster(case, stream)
        _play(case, cluster)
        found = cluster.problems
        for name, violation in cluster.world.watch.first.items():
            if name not in case.breaks:
                found.append(f"{name}: {violation.text}")
        found += [*_leg_problems(case, cluster), *_traffic_problems(case, traffic)]
        if "R1" not in case.breaks:
            found += [*_idle_problems(cluster), *_trace_problems(cluster, events)]
    unfired = list(cluster.injector.unfired)
    if cluster.pending_stop is not None:
        unfired.append(cluster.pending_stop.before.__qualname__)
    return found + [f"fault {name} never fired" for name in unfired]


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
        at_rest = [] if "R1" in case.breaks else list(_idle_problems(cluster))
    return cluster.problems + at_rest


# -- running a case


@contextmanager
def _limits_of(case: Case) -> Iterator[None]:
    with ExitStack() as stack:
        for name, value in case.limits.items():
            stack.enter_context(mock.patch(f"kvpoll.statemachine.{name}", value))
        yield


def _cluster(case: Case, stream: trace.Stream) -> ScriptedCluster:
    ample_memory = {"kv_pages": 16 * len(case.legs), "rows": len(case.legs) + 1}
    topology = dict(case.topology)
    for side in ("prefill", "decode"):
        topology[side] = ample_memory | topology.get(side, {})
    document = {
        "format": 3,
        "title": case.name,
        "topology": topology,
        "timing": {"hostile_s": 3 * QUIET_S},
        "workload": {"kind": "requests", "requests": []},
        "fault": list(case.faults),
    }
    protocol = load()
    scenario = read(document, protocol)
    profile = scenario.tuned(protocol.changed(protocol.profile("reference"), (), case.values))
    world = World(protocol, profile, scenario.topology, 0, stream)
    # ``configured`` is no method of the real host. Through it, a case can change a rank's settings.
    vars(world).update({"configured": lambda config: config, **case.host})
    cluster = ScriptedCluster(world, case.stop)
    cluster.injector = Injector(cluster, list(scenario.faults))
    return cluster


def _play(case: Case, cluster: ScriptedCluster) -> None:
    world = cluster.world

    def check(fact: Timed) -> None:
        if not fact.function(cluster):
            cluster.problems.append(f"the fact at {fact.at_s} s is false")

    cluster.injector.schedule()
    cluster.start()
    for call in case.calls:
        world.after(START_S + call.at_s, call.function, cluster)
    for fact in case.facts:
        world.after(START_S + fact.at_s, check, fact)
    for leg in case.legs:
        world.after(START_S + leg.at_s, cluster.begin, leg)
    last_s = max(max(leg.at_s, leg.by_s) for leg in case.legs)
    world.env.run(until=last_s + QUIET_S)
    cluster.survey()
    world.watch.finish(world.now)


# -- checking it


class _Transmission(NamedTuple):
    """A message or an HTTP request, at a simulated time."""

    t: float
    name: str
    sender: str
    receiver: str


def _record_traffic(stream: trace.Stream) -> list[_Transmission]:
    """Return a list that receives all messages and HTTP requests."""
    traffic = []

    def on_sent(event):
        traffic.append(_Transmission(event.t, event.message, event.node, event.to))

    def on_requested(event):
        traffic.append(_Transmission(event.t, event.route, event.node, event.server))

    stream.subscribe(trace.Sent, on_sent)
    stream.subscribe(trace.Requested, on_requested)
    return traffic


def _leg_problems(case: Case, cluster: ScriptedCluster) -> Iterator[str]:
    for leg in case.legs:
        name = f"{leg.engine} room {leg.room}/{leg.attempt}"
        result, ended_s = cluster.ended.get(leg, (NO_RESULT, leg.by_s))
        if not re.fullmatch(leg.ends, result) or not leg.after_s <= ended_s <= leg.by_s:
            expected = f"{leg.ends!r} from {leg.after_s:g} to {leg.by_s:g} s"
            yield f"{name}: {result!r} at {ended_s:.2f} s, expected {expected}"
            continue
        freed_s = cluster.freed_s.get(leg, NEVER)
        free_by_s = leg.free_by_s or ended_s + leg.hold_s + FREEING_S
        if result != NO_RESULT and freed_s > free_by_s:
            yield f"{name}: pages free at {freed_s:.2f} s, expected by {free_by_s:.2f} s"


def _traffic_problems(case: Case, traffic: list[_Transmission]) -> Iterator[str]:
    during_script = [sent for sent in traffic if sent.t >= START_S]
    counts = Counter((sent.name, sent.sender, sent.receiver) for sent in during_script)
    for prefix, limit in case.max_sent.items():
        for (name, sender, receiver), count in counts.items():
            if name.startswith(prefix) and count > limit:
                yield f"{count} of {(name, sender, receiver)}, expected at most {limit}"

    for expected in case.sends:
        times_s = [
            round(sent.t - START_S, 3)
            for sent in traffic
            if sent.sender == expected.node and sent.name.startswith(expected.prefix)
        ]
        in_window = [t for t in times_s if expected.from_s <= t < expected.until_s]
        if len(in_window) != expected.count:
            yield (
                f"{expected.node} sends {expected.prefix} at {times_s[-12:]}, "
                f"expected {expected.count} from {expected.from_s} to {expected.until_s} s"
            )

    last = traffic[-1]
    if last.t > START_S + case.silent_from_s:
        yield (
            f"{last.name} at {last.t - START_S:.2f} s, "
            f"expected nothing after {case.silent_from_s:g} s"
        )


def _trace_problems(cluster: ScriptedCluster, events: list) -> Iterator[str]:
    """Each engine ends healthy, and the trace has each page, route and fence that was used."""
    for engine, is_healthy in cluster.health.items():
        if not is_healthy:
            yield f"{engine} does not report healthy again"
    counts = Counter(getattr(event, "fact", type(event).__name__) for event in events)
    for fact, event in EVENT_OF_FACT.items():
        if counts[event] < counts[fact]:
            yield f"the trace has {counts[event]} of {event} for {counts[fact]} of {fact}"
    renewals = sum(getattr(event, "actions", ()).count("RenewDeadline") for event in events)
    if renewals != cluster.world.marks.get("deadline_renewed", 0):
        yield f"not all of {renewals} renewals are counted"


def _idle_problems(cluster: ScriptedCluster) -> Iterator[str]:
    """Long after the last request nothing runs, and all tables are empty."""
    clock = cluster.world.env
    if any(function for _, _, _, function, _ in (*clock.soon, *clock.late)):
        yield "a timer is still running on an idle cluster"
    for engine in cluster.engines():
        for worker in engine.workers.values():
            yield from _idle_worker_problems(worker)


def _idle_worker_problems(worker: ScriptedWorker) -> Iterator[str]:
    worker.audit()
    if not worker.is_healthy or not worker.rank.is_quiet:
        yield f"{worker.node} has not recovered"
    if any(peer.state.misses and not peer.is_replaced for peer in worker.rank.peers.instances()):
        yield f"{worker.node} still doubts a peer"
    for path in recounts.leftovers(worker.rank, worker.node, visited=set()):
        yield f"{path} is not empty"
