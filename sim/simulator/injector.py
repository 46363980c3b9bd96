"""Injects the faults of a schedule into a simulated or real cluster.

``EFFECTS`` has the handler of each effect that ``spec/faults.toml`` names. A handler's signature
says what it needs from the cluster (``fault_targets``).
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final, Generic, TypeVar

from kvpoll.sim.inputs.faults import CONSULTED, Fault, require_effects
from kvpoll.sim.schedulers.direct import DirectWorker
from kvpoll.sim.schedulers.scheduler import Scheduler
from kvpoll.sim.schedulers.worker import Worker
from kvpoll.sim.simulator.fault_targets import (
    FaultCluster,
    FaultRouter,
    RoutedCluster,
    SlowableCluster,
)
from kvpoll.spec.invariants.monitor import SCHEDULER_PAUSE
from kvpoll.spec.node_name import NodeName
from kvpoll.spec.trace import EVENTS, FaultBegan, FaultEnded, covers, engine_of
from kvpoll.statemachine.decisions import follows_wall_clock
from kvpoll.statemachine.ranks.host import Request
from kvpoll.statemachine.ranks.timers import Timers

if TYPE_CHECKING:
    from kvpoll.sim.simulator.cluster import Cluster
    from kvpoll.sim.simulator.transport import Transport, Write

Cluster_co = TypeVar("Cluster_co", bound=FaultCluster, covariant=True)

RECENT_ROOMS: Final = 64
"""A reused room is drawn from this many of the latest ones."""

DRAIN_CHECK_S: Final = 0.05
"""A draining engine is checked for completion at this interval."""


def _traced_kind(fault: Fault) -> str:
    """Return a fault's kind in the trace, where a paused scheduler has a single name."""
    return SCHEDULER_PAUSE if fault.pauses_scheduler else fault.kind.name


class Injector(Generic[Cluster_co]):
    """Carries out a fault schedule on a cluster.

    active: each active fault and its suspended handler, by fault id.
    acted: the ids of the faults that have had an effect.
    deferred: the calls that wait for the end of a pause, by fault id.
    healed: the phase with faults is over.
    """

    def __init__(self, cluster: Cluster_co, faults: list[Fault]) -> None:
        self.cluster = cluster
        self.world = cluster.world
        self.faults = faults
        self.active: dict[str, tuple[Fault, Iterator[None]]] = {}
        self.acted: set[str] = set()
        self.deferred: dict[str, list[Callable[[], None]]] = {}
        self.healed = False
        self.rng = self.world.random("faults")

    def schedule(self) -> None:
        """Arm every fault."""
        for fault in self.faults:
            if fault.trigger is None:
                self.world.after(fault.at_s, self.begin, fault)
            else:
                self._await(fault)

    def _await(self, fault: Fault) -> None:
        """Begin a fault at the first event that matches its trigger."""
        trigger = fault.trigger
        is_pending = True
        assert trigger is not None

        def watch(event: Any) -> None:
            nonlocal is_pending
            if not is_pending or not event.fits(trigger):
                return
            is_pending = False
            if fault.at_s or "abrupt" in fault.kind.traits:
                self.world.after(fault.at_s, self.begin, fault)
            else:
                # Begin at once, so that the event's own consequences are affected.
                self.begin(fault)

        stream = self.world.stream
        stream.subscribe(EVENTS[trigger["event"]], watch)
        stream.recording = True  # A trigger must see the same events with and without a recorder.

    def begin(self, fault: Fault) -> None:
        """Start a fault and schedule its end. Does nothing after ``heal``."""
        if self.healed:
            return
        hits_engine = "whole_engine" in fault.kind.traits or fault.pauses_scheduler
        affected = engine_of(fault.target) if hits_engine else fault.target
        severs = (affected,) if fault.kind.severs else ()
        world = self.world
        world.emit(
            FaultBegan(
                t=world.now,
                node=fault.target,
                fault=fault.id,
                kind=_traced_kind(fault),
                severs=severs,
                peer=fault.peer,
            )
        )
        handler = _consulted if fault.kind.effect == CONSULTED else EFFECTS[fault.kind.effect]
        effect = handler(self, fault)
        next(effect)
        self.active[fault.id] = (fault, effect)
        world.after(fault.for_s, self.end, fault)

    def end(self, fault: Fault) -> None:
        """End a fault if it is active."""
        if fault.id in self.active:
            _, effect = self.active.pop(fault.id)
            next(effect, None)
            self.world.emit(
                FaultEnded(
                    t=self.world.now, node=fault.target, fault=fault.id, kind=_traced_kind(fault)
                )
            )

    def heal(self) -> None:
        """End all active faults, which restarts crashed processes, and cancel the others."""
        self.healed = True
        for fault, _ in list(self.active.values()):
            self.end(fault)

    def fired(self, fault: Fault) -> None:
        """Record that the fault had an effect."""
        self.acted.add(fault.id)
        self.world.mark(fault.target, f"fault:{fault.kind.name}")

    def spent(self, fault: Fault) -> None:
        """End a fault that has used up its count, so that it excuses no later request."""
        self.world.after(0.0, self.end, fault)

    def defer(self, fault: Fault, call: Callable[[], None]) -> None:
        """Postpone a call until the pause ``fault`` ends."""
        if fault.id not in self.acted:
            self.fired(fault)
        self.deferred.setdefault(fault.id, []).append(call)

    @property
    def unfired(self) -> list[str]:
        """Return the ids of the faults that have had no effect."""
        return [fault.id for fault in self.faults if fault.id not in self.acted]

    def down_from_the_start(self) -> set[str]:
        """Return the processes that a fault keeps down from time 0. They start when it ends."""
        return {
            fault.target
            for fault in self.faults
            if fault.kind.effect == "process_down" and fault.trigger is None and fault.at_s == 0
        }


# ------------------------------------------------------------------------------------------ effects
# Each effect is a generator that yields once. The code after the yield runs when the fault ends.

Effect = Callable[[Injector[Any], Fault], Iterator[None]]


def _targeted_workers(cluster: Cluster, fault: Fault) -> list[Worker]:
    """Return the workers of the ranks that a fault targets."""
    workers = [worker for engine in cluster.engines() for worker in engine.workers.values()]
    return [worker for worker in workers if covers(fault.target, worker.node)]


def _consulted(injector: Injector[FaultCluster], fault: Fault) -> Iterator[None]:
    """No-op: an optional mechanism checks whether the fault is active."""
    yield


def _process_down(injector: Injector[FaultCluster], fault: Fault) -> Iterator[None]:
    """Kill a process tree. A prefill engine hosts its bootstrap server, so that dies too."""
    cluster = injector.cluster
    target = NodeName.parse(fault.target)
    name = target.engine
    engine = None if target.is_bootstrap else cluster.engine(name)
    servers = [] if target.is_decode else [cluster.servers[target.engine_number]]
    for server in servers:
        server.stop()
        cluster.disturb(server.name)
    if engine is not None:
        engine.crash()
    injector.fired(fault)
    yield
    if _is_held_down(injector, name):
        return
    for server in servers:
        has_host = engine is not None or cluster.prefill[target.engine_number].up
        if has_host and not _is_held_down(injector, server.name):
            server.start(amnesia=engine is not None or bool(fault.parameters["amnesia"]))
            cluster.disturb(server.name)
    if engine is not None:
        engine.start()
        cluster.disturb(name)


def _is_held_down(injector: Injector[FaultCluster], name: str) -> bool:
    """Return whether another active fault keeps this process down.

    The last one to end restarts it.
    """
    return any(
        engine_of(other.target) == name and other.kind.effect == "process_down"
        for other, _ in injector.active.values()
    )


def _pause(injector: Injector[FaultCluster], fault: Fault) -> Iterator[None]:
    """Pause a process, as SIGSTOP does, and resume it at the end."""
    resume = injector.cluster.pause(fault.target)
    injector.fired(fault)
    yield
    resume()


def _pause_activity(injector: Injector[Cluster], fault: Fault) -> Iterator[None]:
    """Pause one activity of a process, and catch up on its work at the end."""
    if fault.pauses_scheduler:
        yield from _pause_schedulers(injector, fault)
    else:
        # The listener and the transfer thread defer their own work
        # (``MechanismContext.defer_if_paused``).
        yield
    for call in injector.deferred.pop(fault.id, ()):
        call()


def _pause_schedulers(injector: Injector[Cluster], fault: Fault) -> Iterator[None]:
    """Pause all schedulers of an engine: one that hangs blocks the others' next collective."""
    engine = injector.cluster.engine(engine_of(fault.target))
    workers = engine.workers.values() if engine is not None and engine.up else ()
    schedulers = [worker for worker in workers if isinstance(worker, Scheduler)]
    for worker in schedulers:
        worker.pause()
    if schedulers:
        injector.fired(fault)
    yield
    for worker in schedulers:
        worker.resume()


def _server_slow(injector: Injector[FaultCluster], fault: Fault) -> Iterator[None]:
    server = injector.cluster.servers[NodeName.parse(fault.target).engine_number]
    server.slow_s += fault.parameters["slow_s"]
    injector.fired(fault)
    yield
    server.slow_s = max(0.0, server.slow_s - fault.parameters["slow_s"])


def _server_errors(injector: Injector[RoutedCluster], fault: Fault) -> Iterator[None]:
    server = injector.cluster.servers[NodeName.parse(fault.target).engine_number]
    server.error_share = fault.parameters["share"]
    injector.fired(fault)
    yield
    others = [
        other.parameters["share"]
        for other, _ in injector.active.values()
        if (other.kind.effect, other.target) == (fault.kind.effect, fault.target)
    ]
    server.error_share = others[-1] if others else 0.0  # An overlapping fault stays in effect.


def _sever(injector: Injector[FaultCluster], fault: Fault) -> Iterator[None]:
    network = injector.world.network
    link = (fault.target, fault.parameters["peer"])
    network.severed.append(link)
    injector.cluster.disturb(fault.target)
    injector.fired(fault)
    yield
    network.restore(*link)
    injector.cluster.disturb(fault.target)


def _refuse_connections(injector: Injector[Cluster], fault: Fault) -> Iterator[None]:
    refusing = injector.cluster.world.network.refusing
    link = (fault.target, fault.parameters["peer"])
    refusing.append(link)
    severing = _sever(injector, fault)
    next(severing)
    yield
    refusing.remove(link)
    next(severing, None)


def _lose_messages(injector: Injector[Cluster], fault: Fault) -> Iterator[None]:
    lost: list[str] = []

    def strikes(node: str, message: str) -> bool:
        matches = covers(fault.target, node) and message.startswith(fault.parameters["message"])
        if matches and len(lost) < fault.parameters["count"]:
            lost.append(message)
            injector.fired(fault)
            if len(lost) >= fault.parameters["count"]:
                injector.spent(fault)
            return True
        return False

    injector.cluster.world.network.losing.append(strikes)
    yield
    injector.cluster.world.network.losing.remove(strikes)


def _delay_messages(injector: Injector[FaultCluster], fault: Fault) -> Iterator[None]:
    delay = (fault.target, fault.parameters["delay_s"], fault.parameters.get("random", False))
    injector.world.network.delays.append(delay)
    injector.fired(fault)
    yield
    injector.world.network.delays.remove(delay)


def _duplicate_messages(injector: Injector[FaultCluster], fault: Fault) -> Iterator[None]:
    duplication = (fault.target, fault.parameters["share"])
    injector.world.network.duplicating.append(duplication)
    injector.fired(fault)
    yield
    injector.world.network.duplicating.remove(duplication)


def _slow_rank(injector: Injector[SlowableCluster], fault: Fault) -> Iterator[None]:
    slowdown = (fault.target, fault.parameters["factor"])
    for engine in injector.cluster.engines():
        engine.slowdowns.append(slowdown)
    injector.fired(fault)
    yield
    for engine in injector.cluster.engines():
        engine.slowdowns.remove(slowdown)


def _slow_link(injector: Injector[FaultCluster], fault: Fault) -> Iterator[None]:
    """Slow down writes until the fault ends."""
    transport = injector.cluster.transport
    slowdown = (fault.target, fault.parameters["factor"])
    transport.slow.append(slowdown)
    injector.fired(fault)
    yield
    transport.slow.remove(slowdown)
    transport.hurry()


@dataclass
class _Strike:
    """Lets the transport apply a write fault to a ``share`` of the writes of ``target``."""

    injector: Injector[FaultCluster]
    fault: Fault
    target: str
    share: float

    def fired(self) -> None:
        """Record that the fault has hit a write."""
        self.injector.fired(self.fault)

    def strike(self, transport: Transport, write: Write, duration_s: float) -> None:
        """Make a write that would take ``duration_s`` finish late, or land in part and fail."""
        self.fired()
        late_s = self.fault.parameters["late_s"]
        end = transport.finish if late_s else functools.partial(self._fail, transport)
        transport.end_struck(write, duration_s + late_s, end)

    def _fail(self, transport: Transport, write: Write) -> None:
        world = self.injector.world
        parameters = self.fault.parameters
        placed = int(len(write.pages) * parameters["places"])
        transport.fail(write, parameters["settle_s"], parameters.get("confirmed", True))
        if placed:
            world.after(parameters["settle_s"] * 0.5, transport.land, write, placed)


def _strike_writes(injector: Injector[FaultCluster], fault: Fault) -> Iterator[None]:
    strike = _Strike(
        injector=injector, fault=fault, target=fault.target, share=fault.parameters["share"]
    )
    injector.cluster.transport.faults.append(strike)
    yield
    injector.cluster.transport.faults.remove(strike)


def _fail_allocations(injector: Injector[Cluster], fault: Fault) -> Iterator[None]:
    workers = _targeted_workers(injector.cluster, fault)
    count = int(fault.parameters["count"])
    failures_left = count * len(workers)

    def fail() -> None:
        nonlocal failures_left
        injector.fired(fault)
        failures_left -= 1
        if not failures_left:
            injector.spent(fault)

    for worker in workers:
        worker.kv.fail_next += [fail] * count
    yield
    for worker in _targeted_workers(injector.cluster, fault):
        worker.kv.fail_next = [failure for failure in worker.kv.fail_next if failure is not fail]


def _each_dispatch(
    injector: Injector[FaultCluster], fault: Fault, give_up: Callable[[Request], None]
) -> Iterator[None]:
    """Call ``give_up`` for a share of the requests, some time after their dispatch."""
    parameters = fault.parameters
    rng = injector.rng

    def hook(request: Request) -> None:
        if rng.random() < parameters["share"]:
            spread = 2.0 * rng.random() if parameters.get("random") else 1.0
            injector.world.after(parameters["after_s"] * spread, give_up, request)

    hooks = injector.cluster.router.before_dispatch
    hooks.append(hook)
    yield
    hooks.remove(hook)


def _abort_requests(injector: Injector[FaultCluster], fault: Fault) -> Iterator[None]:
    router = injector.cluster.router
    side = fault.parameters["side"]

    def give_up(request: Request) -> None:
        if request.rid not in router.active:
            return
        injector.fired(fault)
        if side == "client":
            router.client_leaves(request.rid)
        else:
            router.cancel(request, None if side == "both" else side, f"{side}_abort")

    return _each_dispatch(injector, fault, give_up)


def _reject_legs(injector: Injector[RoutedCluster], fault: Fault) -> Iterator[None]:
    router = injector.cluster.router
    world = injector.world

    def hook(request: Request) -> None:
        if injector.rng.random() < fault.parameters["share"]:
            injector.fired(fault)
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


def _stage_abort(injector: Injector[RoutedCluster], fault: Fault) -> Iterator[None]:
    """Fail a request on one pipeline stage, as a worker error or a local check does."""

    def give_up(request: Request) -> None:
        engine = injector.cluster.prefill[request.prefill]
        target = NodeName.parse(fault.target)
        targets_other_engine = target.is_prefill and target.engine != engine.name
        if not engine.up or targets_other_engine:
            return
        for node in engine.groups[request.prefill_dp, int(fault.parameters["stage"])]:
            if engine.workers[node].give_up(request, "stage_abort"):
                injector.fired(fault)

    return _each_dispatch(injector, fault, give_up)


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


def _override_dp(injector: Injector[FaultCluster], fault: Fault) -> Iterator[None]:
    router = injector.cluster.router
    dp = injector.cluster.topology.prefill.sizes.dp

    def misroute(request: Request) -> int | None:
        if injector.rng.random() >= fault.parameters["share"]:
            return None
        chosen = (request.prefill_dp + int(fault.parameters["shift"])) % dp
        if chosen != request.prefill_dp:
            injector.fired(fault)
        return chosen

    return _override_choice(router, "override", misroute, lambda request: request.prefill_dp)


def _reuse_rooms(injector: Injector[FaultCluster], fault: Fault) -> Iterator[None]:
    rooms: list[int] = []

    def used() -> int | None:
        if not rooms or injector.rng.random() >= fault.parameters["share"]:
            return None
        injector.fired(fault)
        return injector.rng.choice(rooms[-RECENT_ROOMS:])

    def hook(request: Request) -> None:
        rooms.append(request.pair[0])

    hooks = injector.cluster.router.before_dispatch
    hooks.append(hook)
    yield from _override_choice(injector.cluster.router, "reuse_room", used, lambda: None)
    hooks.remove(hook)


def _jump_clock(injector: Injector[Cluster], fault: Fault) -> Iterator[None]:
    """Move the wall clock. The decision ``deadline_clock`` determines whether timers follow it."""
    injector.fired(fault)
    if follows_wall_clock(injector.cluster.world.profile):
        for worker in _targeted_workers(injector.cluster, fault):
            assert isinstance(worker.rank.timers, Timers)
            worker.rank.timers.jump(fault.parameters["offset_s"])
    yield


def _suspect_falsely(injector: Injector[Cluster], fault: Fault) -> Iterator[None]:
    """Drop the heartbeats of a live engine, while its messages and writes go on."""
    for engine in injector.cluster.engines():
        for detector in engine.detectors:
            if detector.target == engine_of(fault.target) and detector.suspect_falsely():
                injector.fired(fault)
    yield


def _replace_process(injector: Injector[Cluster], fault: Fault) -> Iterator[None]:
    """Pause a prefill engine and start its successor.

    At the end the old process finishes its writes and exits.
    """
    cluster = injector.cluster
    engine = cluster.prefill[NodeName.parse(fault.target).engine_number]
    is_struck = engine.up and engine.name not in cluster.world.survivors
    if is_struck:
        cluster.replace(engine)
        injector.fired(fault)
    yield
    if is_struck:
        for write in list(cluster.transport.orphans.values()):
            if covers(engine.name, write.source.node):
                cluster.transport.resume(write)
        cluster.end_predecessor(engine.name)


def _drain(injector: Injector[Cluster], fault: Fault) -> Iterator[None]:
    """Drain an engine.

    It exits when it is done and its messages have arrived, and starts again at the end.
    """
    cluster = injector.cluster
    world = injector.cluster.world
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
        if fault.id not in injector.active:
            cluster.restart(engine)

    if engine.up and engine.name not in cluster.router.draining:
        cluster.router.drain(engine.name)
        injector.fired(fault)
        world.after(DRAIN_CHECK_S, check)
    yield
    if not engine.up and not _is_held_down(injector, engine.name):
        cluster.restart(engine)


def _call_early(injector: Injector[Cluster], fault: Fault) -> Iterator[None]:
    """Make a direct engine abort, release or decline a request before that is due."""

    def call(request: Request) -> None:
        workers = [
            candidate
            for candidate in _targeted_workers(injector.cluster, fault)
            if isinstance(candidate, DirectWorker)
        ]
        calls = [
            (candidate, name)
            for candidate in workers
            for name in candidate.legal_calls()
            if name.endswith(f" {request.rid}")
        ]
        if calls:
            worker, name = injector.rng.choice(calls)
            injector.fired(fault)
            worker.call(name)

    return _each_dispatch(injector, fault, call)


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
