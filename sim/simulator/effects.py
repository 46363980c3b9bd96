"""Applies each effect that ``spec/faults.toml`` names.

An effect is a generator that yields once; the code after the yield runs when the fault ends. Its
signature says what it needs from the cluster (``fault_targets``). One that acts at once calls
``fired``. One that waits for a message, a write or a request calls ``await_hit``.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

from kvpoll.sim.inputs.faults import Fault, require_effects
from kvpoll.sim.schedulers.direct import DirectWorker
from kvpoll.sim.schedulers.scheduler import Scheduler
from kvpoll.sim.schedulers.worker import Worker
from kvpoll.sim.simulator.fault_targets import (
    FaultCluster,
    FaultRouter,
    RoutedCluster,
    SlowableCluster,
)
from kvpoll.sim.simulator.injection import Injection
from kvpoll.spec.node_name import NodeName
from kvpoll.spec.trace import covers, engine_of
from kvpoll.statemachine.decisions import follows_wall_clock
from kvpoll.statemachine.ranks.host import Request
from kvpoll.statemachine.ranks.timers import Timers

if TYPE_CHECKING:
    from kvpoll.sim.simulator.cluster import Cluster
    from kvpoll.sim.simulator.transport import Transport, Write

RECENT_ROOMS: Final = 64
"""A reused room is drawn from this many of the latest ones."""

DRAIN_CHECK_S: Final = 0.05
"""A draining engine is checked for completion at this interval."""


Effect = Callable[[Injection[Any], Fault], Iterator[None]]


def _targeted_workers(cluster: Cluster, fault: Fault) -> list[Worker]:
    """Return the workers of the ranks that a fault targets."""
    workers = [worker for engine in cluster.engines() for worker in engine.workers.values()]
    return [worker for worker in workers if covers(fault.target, worker.node)]


def _is_aimed_at(fault: Fault, request: Request) -> bool:
    """Return whether a request runs on the replica, engine or bootstrap server that a fault names.

    Every request passes the router, and uses all ranks of its two replicas.
    """
    target = NodeName.parse(fault.target)
    if target.number is None:
        return True
    if target.is_decode:
        engine, dp = request.decode, request.decode_dp
    else:
        engine, dp = request.prefill, request.prefill_dp
    names_replica = target.position.startswith("dp")
    return target.number == engine and (target.dp == dp or not names_replica)


def consulted(injection: Injection[FaultCluster], fault: Fault) -> Iterator[None]:
    """No-op: an optional mechanism checks whether the fault is active."""
    yield


def _process_down(injection: Injection[FaultCluster], fault: Fault) -> Iterator[None]:
    """Kill a process tree. A prefill engine hosts its bootstrap server, so that dies too."""
    cluster = injection.cluster
    target = NodeName.parse(fault.target)
    name = target.engine
    engine = None if target.is_bootstrap else cluster.engine(name)
    servers = [] if target.is_decode else [cluster.servers[target.engine_number]]
    for server in servers:
        server.stop()
        cluster.disturb(server.name)
    if engine is not None:
        engine.crash()
    injection.fired(fault)
    yield
    if _is_held_down(injection, name):
        return
    for server in servers:
        has_host = engine is not None or cluster.prefill[target.engine_number].up
        if has_host and not _is_held_down(injection, server.name):
            server.start(amnesia=engine is not None or bool(fault.parameters["amnesia"]))
            cluster.disturb(server.name)
    if engine is not None:
        engine.start()
        cluster.disturb(name)


def _is_held_down(injection: Injection[FaultCluster], name: str) -> bool:
    """Return whether another active fault keeps this process down.

    The last one to end restarts it.
    """
    return any(
        engine_of(other.target) == name and other.kind.effect == "process_down"
        for other, _ in injection.active.values()
    )


def _pause(injection: Injection[FaultCluster], fault: Fault) -> Iterator[None]:
    """Pause a process, as SIGSTOP does, and resume it at the end."""
    resume = injection.cluster.pause(fault.target)
    engine = injection.cluster.engine(engine_of(fault.target))
    if engine is None or engine.up:
        injection.fired(fault)
    yield
    resume()


def _pause_activity(injection: Injection[Cluster], fault: Fault) -> Iterator[None]:
    """Pause one activity of a process, and catch up on its work at the end."""
    if fault.pauses_scheduler:
        yield from _pause_schedulers(injection, fault)
    else:
        # The listener and the transfer thread defer their own work
        # (``MechanismContext.defer_if_paused``).
        yield
    for call in injection.deferred.pop(fault.id, ()):
        call()


def _pause_schedulers(injection: Injection[Cluster], fault: Fault) -> Iterator[None]:
    """Pause all schedulers of an engine: one that hangs blocks the others' next collective."""
    engine = injection.cluster.engine(engine_of(fault.target))
    workers = engine.workers.values() if engine is not None and engine.up else ()
    schedulers = [worker for worker in workers if isinstance(worker, Scheduler)]
    for worker in schedulers:
        worker.pause()
    if schedulers:
        injection.fired(fault)
    yield
    for worker in schedulers:
        worker.resume()


def _server_slow(injection: Injection[FaultCluster], fault: Fault) -> Iterator[None]:
    server = injection.cluster.servers[NodeName.parse(fault.target).engine_number]
    server.slow_s += fault.parameters["slow_s"]
    injection.await_hit(fault, fault.kind.effect, fault.target)
    yield
    server.slow_s = max(0.0, server.slow_s - fault.parameters["slow_s"])


def _server_errors(injection: Injection[RoutedCluster], fault: Fault) -> Iterator[None]:
    server = injection.cluster.servers[NodeName.parse(fault.target).engine_number]
    server.error_share = fault.parameters["share"]
    injection.await_hit(fault, fault.kind.effect, fault.target)
    yield
    others = [
        other.parameters["share"]
        for other, _ in injection.active.values()
        if (other.kind.effect, other.target) == (fault.kind.effect, fault.target)
    ]
    server.error_share = others[-1] if others else 0.0  # An overlapping fault stays in effect.


def _sever(injection: Injection[FaultCluster], fault: Fault) -> Iterator[None]:
    network = injection.world.network
    link = (fault.target, fault.parameters["peer"])
    network.severed.append(link)
    injection.await_hit(fault, "sever", *link)
    injection.cluster.disturb(fault.target)
    yield
    network.restore(*link)
    injection.cluster.disturb(fault.target)


def _refuse_connections(injection: Injection[Cluster], fault: Fault) -> Iterator[None]:
    refusing = injection.cluster.world.network.refusing
    link = (fault.target, fault.parameters["peer"])
    refusing.append(link)
    severing = _sever(injection, fault)
    next(severing)
    yield
    refusing.remove(link)
    next(severing, None)


def _lose_messages(injection: Injection[Cluster], fault: Fault) -> Iterator[None]:
    def strikes(node: str, message: str) -> bool:
        matches = covers(fault.target, node) and message.startswith(fault.parameters["message"])
        return matches and injection.strike(fault)

    injection.cluster.world.network.losing.append(strikes)
    yield
    injection.cluster.world.network.losing.remove(strikes)


def _delay_messages(injection: Injection[FaultCluster], fault: Fault) -> Iterator[None]:
    delay = (fault.target, fault.parameters["delay_s"], fault.parameters.get("random", False))
    injection.world.network.delays.append(delay)
    injection.await_hit(fault, fault.kind.effect, fault.target)
    yield
    injection.world.network.delays.remove(delay)


def _duplicate_messages(injection: Injection[FaultCluster], fault: Fault) -> Iterator[None]:
    duplication = (fault.target, fault.parameters["share"])
    injection.world.network.duplicating.append(duplication)
    injection.await_hit(fault, fault.kind.effect, fault.target)
    yield
    injection.world.network.duplicating.remove(duplication)


def _slow_rank(injection: Injection[SlowableCluster], fault: Fault) -> Iterator[None]:
    slowdown = (fault.target, fault.parameters["factor"])
    for engine in injection.cluster.engines():
        engine.slowdowns.append(slowdown)
    injection.await_hit(fault, fault.kind.effect, fault.target)
    yield
    for engine in injection.cluster.engines():
        engine.slowdowns.remove(slowdown)


def _slow_link(injection: Injection[FaultCluster], fault: Fault) -> Iterator[None]:
    """Slow down writes until the fault ends."""
    transport = injection.cluster.transport
    slowdown = (fault.target, fault.parameters["factor"])
    transport.slow.append(slowdown)
    injection.await_hit(fault, fault.kind.effect, fault.target)
    yield
    transport.slow.remove(slowdown)
    transport.hurry()


@dataclass
class _Strike:
    """Lets the transport apply a write fault to a ``share`` of the writes of ``target``."""

    injection: Injection[FaultCluster]
    fault: Fault
    target: str
    share: float

    def strike(self, transport: Transport, write: Write, duration_s: float) -> None:
        """Make a write that would take ``duration_s`` end late, or land in part and fail."""
        end: Callable[[Write], None] = transport.finish
        if self.fault.fails_writes:
            end = functools.partial(self._fail, transport)
        else:
            self.injection.fired(self.fault)
        transport.end_struck(write, duration_s + self.fault.parameters["late_s"], end)

    def _fail(self, transport: Transport, write: Write) -> None:
        if not transport.is_writer_gone(write):
            self.injection.fired(self.fault)
        world = transport.world
        parameters = self.fault.parameters
        world.expect_effect(parameters["settle_s"])
        placed = int(len(write.pages) * parameters["places"])
        transport.fail(write, parameters["settle_s"], parameters.get("confirmed", True))
        if placed:
            world.after(parameters["settle_s"] * 0.5, transport.land, write, placed)


def _strike_writes(injection: Injection[FaultCluster], fault: Fault) -> Iterator[None]:
    strike = _Strike(
        injection=injection, fault=fault, target=fault.target, share=fault.parameters["share"]
    )
    injection.cluster.transport.faults.append(strike)
    injection.await_hit(fault, fault.kind.effect, fault.id)
    yield
    injection.cluster.transport.faults.remove(strike)


def _fail_allocations(injection: Injection[Cluster], fault: Fault) -> Iterator[None]:
    workers = _targeted_workers(injection.cluster, fault)
    count = int(fault.parameters["count"])

    def fail() -> None:
        injection.fired(fault)
        injection.strikes[fault.id] += 1
        # Each rank of the target has the whole count.
        if injection.strikes[fault.id] == count * len(workers):
            injection.spent(fault)

    for worker in workers:
        worker.kv.fail_next += [fail] * count
    yield
    for worker in _targeted_workers(injection.cluster, fault):
        worker.kv.fail_next = [failure for failure in worker.kv.fail_next if failure is not fail]


def _each_dispatch(
    injection: Injection[FaultCluster], fault: Fault, give_up: Callable[[Request], None]
) -> Iterator[None]:
    """Call ``give_up`` for a share of the requests, some time after their dispatch."""
    parameters = fault.parameters
    rng = injection.rng

    def hook(request: Request) -> None:
        if rng.random() < parameters["share"]:
            spread = 2.0 * rng.random() if parameters.get("random") else 1.0
            injection.world.after(parameters["after_s"] * spread, give_up, request)

    hooks = injection.cluster.router.before_dispatch
    hooks.append(hook)
    yield
    hooks.remove(hook)


def _abort_requests(injection: Injection[FaultCluster], fault: Fault) -> Iterator[None]:
    router = injection.cluster.router
    side = fault.parameters["side"]

    def give_up(request: Request) -> None:
        if request.rid not in router.active or not _is_aimed_at(fault, request):
            return
        if side in ("client", "both") or router.is_leg_open(request, side):
            injection.fired(fault)
        if side == "client":
            router.client_leaves(request.rid)
        else:
            router.cancel(request, None if side == "both" else side, f"{side}_abort")

    return _each_dispatch(injection, fault, give_up)


def _reject_legs(injection: Injection[RoutedCluster], fault: Fault) -> Iterator[None]:
    router = injection.cluster.router
    world = injection.world

    def hook(request: Request) -> None:
        if injection.rng.random() < fault.parameters["share"] and _is_aimed_at(fault, request):
            injection.fired(fault)
            router.withhold_from_prefill(request, fault.kind.name)
            world.after(
                fault.parameters["after_s"],
                router.leg_answered,
                request,
                "prefill",
                fault.kind.name,
            )

    router.before_dispatch.append(hook)
    yield
    router.before_dispatch.remove(hook)


def _stage_abort(injection: Injection[RoutedCluster], fault: Fault) -> Iterator[None]:
    """Fail a request on one pipeline stage, as a worker error or a local check does."""

    def give_up(request: Request) -> None:
        engine = injection.cluster.prefill[request.prefill]
        if not engine.up or not _is_aimed_at(fault, request):
            return
        for node in engine.groups[request.prefill_dp, int(fault.parameters["stage"])]:
            injection.await_hit(fault, fault.kind.effect, node)
            if engine.workers[node].give_up(request, "stage_abort"):
                injection.hit(fault.kind.effect, node)

    return _each_dispatch(injection, fault, give_up)


def _override_choice(
    router: FaultRouter,
    name: str,
    answer: Callable[..., int | None],
    usual: Callable[..., int | None],
) -> Iterator[None]:
    """Override a choice of the router with ``answer``. If that returns None, an earlier fault or
    ``usual`` decides.

    Overlapping overrides may end in any order: one that has ended passes every call on.
    """
    before = getattr(router, name)
    is_active = True

    def asked(*arguments: Any) -> int | None:
        found = answer(*arguments) if is_active else None
        return found if found is not None else (before or usual)(*arguments)

    setattr(router, name, asked)
    yield
    is_active = False
    if getattr(router, name) is asked:
        setattr(router, name, before)


def _override_dp(injection: Injection[FaultCluster], fault: Fault) -> Iterator[None]:
    router = injection.cluster.router
    dp = injection.cluster.topology.prefill.sizes.dp

    def misroute(request: Request) -> int | None:
        if injection.rng.random() >= fault.parameters["share"]:
            return None
        chosen = (request.prefill_dp + int(fault.parameters["shift"])) % dp
        # The target is where a misrouted request goes, because that is where it fails.
        if not _is_aimed_at(fault, request._replace(prefill_dp=chosen)):
            return None
        if chosen != request.prefill_dp:
            injection.fired(fault)
        return chosen

    return _override_choice(router, "override", misroute, lambda request: request.prefill_dp)


def _reuse_rooms(injection: Injection[FaultCluster], fault: Fault) -> Iterator[None]:
    rooms: list[int] = []

    def used() -> int | None:
        if not rooms or injection.rng.random() >= fault.parameters["share"]:
            return None
        injection.fired(fault)
        return injection.rng.choice(rooms[-RECENT_ROOMS:])

    def hook(request: Request) -> None:
        rooms.append(request.pair[0])

    hooks = injection.cluster.router.before_dispatch
    hooks.append(hook)
    yield from _override_choice(injection.cluster.router, "reuse_room", used, lambda: None)
    hooks.remove(hook)


def _jump_clock(injection: Injection[Cluster], fault: Fault) -> Iterator[None]:
    """Move the wall clock. The decision ``deadline_clock`` determines whether timers follow it."""
    workers = _targeted_workers(injection.cluster, fault)
    if workers and fault.parameters["offset_s"]:
        injection.fired(fault)
    if follows_wall_clock(injection.cluster.world.profile):
        for worker in workers:
            assert isinstance(worker.rank.timers, Timers)
            worker.rank.timers.jump(fault.parameters["offset_s"])
    yield


def _suspect_falsely(injection: Injection[Cluster], fault: Fault) -> Iterator[None]:
    """Drop the heartbeats of a live engine, while its messages and writes go on."""
    for engine in injection.cluster.engines():
        for detector in engine.detectors:
            if detector.target == engine_of(fault.target) and detector.suspect_falsely():
                injection.fired(fault)
    yield


def _replace_process(injection: Injection[Cluster], fault: Fault) -> Iterator[None]:
    """Pause a prefill engine and start its successor.

    At the end the old process finishes its writes and exits.
    """
    cluster = injection.cluster
    engine = cluster.prefill[NodeName.parse(fault.target).engine_number]
    is_struck = engine.up and engine.name not in cluster.world.survivors
    if is_struck:
        cluster.replace(engine)
        injection.fired(fault)
    yield
    if is_struck:
        for write in list(cluster.transport.orphans.values()):
            if covers(engine.name, write.source.node):
                cluster.transport.resume(write)
        cluster.end_predecessor(engine.name)


def _drain(injection: Injection[Cluster], fault: Fault) -> Iterator[None]:
    """Drain an engine.

    It exits when it is done and its messages have arrived, and starts again at the end.
    """
    cluster = injection.cluster
    world = injection.cluster.world
    engine = cluster.engine(engine_of(fault.target))
    assert engine is not None
    epoch = engine.epoch

    def check() -> None:
        if not engine.up or engine.epoch != epoch:
            return  # It has crashed meanwhile.
        if not engine.is_drained or not world.network.has_sent_all(engine.name):
            world.after(DRAIN_CHECK_S, check)
            return
        cluster.leave(engine)
        if fault.id not in injection.active:
            cluster.restart(engine)

    if engine.up and engine.name not in cluster.router.draining:
        cluster.router.drain(engine.name)
        cluster.router.scaled_down.add(engine.name)
        injection.fired(fault)
        world.after(DRAIN_CHECK_S, check)
    yield
    cluster.router.scaled_down.discard(engine.name)
    if not engine.up and not _is_held_down(injection, engine.name):
        cluster.restart(engine)


def _call_early(injection: Injection[Cluster], fault: Fault) -> Iterator[None]:
    """Make a direct engine abort, release or decline a request before that is due."""

    def call(request: Request) -> None:
        workers = [
            candidate
            for candidate in _targeted_workers(injection.cluster, fault)
            if isinstance(candidate, DirectWorker)
        ]
        calls = [
            (candidate, legal_call)
            for candidate in workers
            for legal_call in candidate.legal_calls()
            if legal_call.rid == request.rid
        ]
        if calls:
            worker, legal_call = injection.rng.choice(calls)
            injection.fired(fault)
            worker.call(legal_call)

    return _each_dispatch(injection, fault, call)


EFFECTS: Final[dict[str, Effect]] = {
    "process_down": _process_down,
    "pause": _pause,
    "pause_activity": _pause_activity,
    "server_slow": _server_slow,
    "server_errors": _server_errors,
    "delay_messages": _delay_messages,
    "duplicate_messages": _duplicate_messages,
    "sever": _sever,
    "refuse_connections": _refuse_connections,
    "lose_messages": _lose_messages,
    "strike_writes": _strike_writes,
    "slow_rank": _slow_rank,
    "slow_link": _slow_link,
    "fail_allocations": _fail_allocations,
    "abort_requests": _abort_requests,
    "reject_legs": _reject_legs,
    "stage_abort": _stage_abort,
    "override_dp": _override_dp,
    "reuse_rooms": _reuse_rooms,
    "jump_clock": _jump_clock,
    "suspect_falsely": _suspect_falsely,
    "replace_process": _replace_process,
    "drain": _drain,
    "call_early": _call_early,
}


require_effects(EFFECTS)
