"""Simulates one run: traffic with faults, recovery, probes, a quiet period, and a leak check.

The invariants are checked throughout. The phase with faults is called "hostile", and its end "the
heal".
"""

from __future__ import annotations

import functools
import hashlib
import json
import math
import random
import time
from collections.abc import Callable, Generator
from dataclasses import dataclass, field
from typing import IO, Any

import simpy

from kvpoll.sim.hooks.chain import Chains
from kvpoll.sim.inputs.faults import Fault
from kvpoll.sim.inputs.order import StartUp
from kvpoll.sim.inputs.order_text import parse_line
from kvpoll.sim.inputs.scenario import Scenario, Timing
from kvpoll.sim.inputs.workload import Arrival, Turn
from kvpoll.sim.schedulers.answers import RESUMED, Answers
from kvpoll.sim.schedulers.decode import DecodeScheduler
from kvpoll.sim.schedulers.router import Router
from kvpoll.sim.simulator.call_names import REPEATERS
from kvpoll.sim.simulator.cluster import Cluster
from kvpoll.sim.simulator.collector import collecting_rarely
from kvpoll.sim.simulator.defect_errors import blaming_rows, stop_endless_calls
from kvpoll.sim.simulator.fault_targets import FaultCluster
from kvpoll.sim.simulator.injector import Injector
from kvpoll.sim.simulator.mechanisms.cluster import DetailedCluster
from kvpoll.sim.simulator.mechanisms.pull import PullDecode
from kvpoll.sim.simulator.mechanisms.stage import MESSAGE_FIELD
from kvpoll.sim.simulator.ordered import Missing, Order, asks_of
from kvpoll.sim.simulator.ordered_world import ClockedWorld, OrderedWorld
from kvpoll.sim.simulator.sessions import send_later_turns
from kvpoll.sim.simulator.world import EFFECT_MAX_S, Enough, World
from kvpoll.spec.invariants import Coverage
from kvpoll.spec.own_rows import unfired_rows
from kvpoll.spec.protocol import Profile, Protocol
from kvpoll.spec.rows import Row
from kvpoll.spec.source import BadInput
from kvpoll.spec.trace import (
    WITH_ASSIGNED,
    WITH_END,
    WITH_PEERS,
    Ended,
    Healed,
    Pair,
    Stream,
    Violated,
    encode,
)
from kvpoll.statemachine.ranks.engine import remembered_s
from kvpoll.statemachine.ranks.rank import EXPIRY_CHECK_S

UP_S = 5.0
"""Every rank has registered by this time, if no fault interferes."""
PROBE_GAP_S = 0.25
ROUTER_POLL_S = 5.0
"""The probes begin at most this long after the router has all its engines back."""
RENEWED_LIMITS = 3
"""After so many of a request's overall limits, renewals no longer keep a run going."""
PROBE = (1024, 8)
"""A probe request has this many input and output tokens."""
GENERATING = (
    DecodeScheduler._first_token,
    DecodeScheduler._last_token,
    Answers.last_token,
    PullDecode._end,
)
"""These calls are pending while a simulated decode engine generates tokens."""
Progress = Callable[[float, float], None]


@dataclass
class Outcome:
    """Holds the raw results of one run.

    scenario, profile: their names.
    line: the command that repeats the run.
    violations, counts: invariant id -> its first violation, and the number of its violations.
    marks: mark -> how often it occurred.
    faults, unfired: the fault schedule, and the ids of the faults that had no effect.
    requests, succeeded: how many requests were admitted and how many succeeded, including probes.
    causes: first failure cause -> number of requests.
    ttft_s: the times to first token, in simulated seconds.
    events: the number of scheduled simulator events.
    simulated_s, wall_s: the duration in simulated and in real seconds.
    digest: a hash of the trace, or None if none was recorded.
    interrupted: Ctrl-C ended the run early.
    uncalled: the steps of the user's hooks that never ran, "Class.step" each.
    coverage: invariant id -> how many requests it checked and exempted.
    names: the ids of the requests that ``violations`` mention.
    cut_short: fault id -> how many seconds it lasted, if the end of the faults came before its own.
    unsent: how many requests were due only after the end of the run.
    stayed: how many clients had their response before their ``leaves_at_s``.
    caveats: what real processes could not do as the scenario asks, one sentence each.
    has_fallen_behind: the machine could not keep up with the clock of real processes.
    inconclusive: invariant id -> its first missed time bound, if that came after such a lag.
    short_counts: fault id -> how often it struck, if that was less often than its ``count``.
    with_slack: the invariants whose time bounds were longer than in a simulation.
    unfired_rows: the "file:line" of each row of the user's defects that no machine took.
    fired_rows: the rows of defects that some machine took.
    unreached: the decisions of ``spec/engine.toml`` whose code the run never reached.
    """

    scenario: str
    profile: str
    seed: int | str
    line: str
    violations: dict[str, Violated]
    counts: dict[str, int]
    marks: dict[str, int]
    unfired: list[str]
    requests: int
    succeeded: int
    causes: dict[str, int]
    ttft_s: list[float]
    events: int
    simulated_s: float
    wall_s: float
    digest: str | None = None
    interrupted: bool = False
    faults: list[Fault] = field(default_factory=list)
    uncalled: list[str] = field(default_factory=list)
    coverage: dict[str, Coverage] = field(default_factory=dict)
    names: dict[Pair, str] = field(default_factory=dict)
    cut_short: dict[str, float] = field(default_factory=dict)
    unsent: int = 0
    stayed: int = 0
    caveats: list[str] = field(default_factory=list)
    has_fallen_behind: bool = False
    inconclusive: dict[str, Violated] = field(default_factory=dict)
    short_counts: dict[str, int] = field(default_factory=dict)
    with_slack: frozenset[str] = frozenset()
    unfired_rows: list[str] = field(default_factory=list)
    unreached: list[str] = field(default_factory=list)
    fired_rows: frozenset[Row] = field(default=frozenset(), repr=False)

    @property
    def holds(self) -> bool:
        """Return whether every invariant held."""
        return not self.violations and not self.inconclusive

    @property
    def verdict(self) -> str:
        """Return "holds", "breaks" or "inconclusive"."""
        if self.violations:
            return "breaks"
        return "inconclusive" if self.inconclusive else "holds"


class Recorder:
    """Writes a trace as JSON lines, and hashes it so that two runs can be compared."""

    def __init__(self, stream: Stream, header: dict[str, Any], file: IO[str] | None) -> None:
        self._file = file
        self._hash = hashlib.sha256()
        self._write(json.dumps(header, sort_keys=True))
        stream.subscribe_all(lambda event: self._write(encode(event)))

    def _write(self, line: str) -> None:
        self._hash.update(line.encode())
        self._hash.update(b"\n")
        if self._file is not None:
            self._file.write(line)
            self._file.write("\n")

    @property
    def digest(self) -> str:
        """Return the first 16 hex digits of the SHA-256 of all lines so far."""
        return self._hash.hexdigest()[:16]


@dataclass
class Run:
    """Holds the parameters of one run.

    Call it to simulate; ``kvpoll.sim.run`` is the simpler interface.

    line: the command that repeats the run, for the trace's header and the outcome.
    arrivals, faults: replace the scenario's requests and faults.
    trace: an open text file that receives the trace as JSON lines.
    record: compute the trace's digest even without a file.
    collect: a list that receives the events.
    progress: called with the simulated seconds so far and in total.
    check: False skips the invariants, to measure their cost.
    listen: called with the event stream after the invariants have subscribed. A subscriber may
        raise ``Enough`` to end the run.
    """

    protocol: Protocol
    scenario: Scenario
    profile: Profile
    seed: int | str = 0
    line: str = ""
    arrivals: list[Arrival] | None = None
    faults: tuple[Fault, ...] | None = None
    trace: IO[str] | None = None
    record: bool = False
    collect: list[Any] | None = None
    progress: Progress | None = None
    check: bool = True
    listen: Callable[[Stream], None] | None = None

    def __post_init__(self) -> None:
        self.profile = self.scenario.tuned(self.profile)

    @collecting_rarely()
    def __call__(self) -> Outcome:
        """Simulate the run. Raises BadInput if the scenario cannot be run.

        Ctrl-C ends the run early, with ``interrupted`` set; the trace so far stays readable.
        """
        began = time.perf_counter()
        stream = Stream()
        world = self._make_world(stream)
        stop_endless_calls(world, self.profile)
        arrivals = self.all_arrivals
        recorder = None
        if self.trace is not None or self.record:
            header = self.header(arrivals) | {"kvpoll_trace": WITH_END}
            recorder = Recorder(stream, header, self.trace)
        if self.collect is not None:
            stream.subscribe_all(self.collect.append)
        if self.listen is not None:
            self.listen(stream)
        chains = Chains(world, self.scenario.model)
        with blaming_rows(self.profile), chains.blaming():
            cluster, injector = self._cluster(world, chains)
            interrupted = self._play_to_end(world, cluster, injector, arrivals)
        return Outcome(
            scenario=self.scenario.name,
            profile=self.profile.name,
            seed=self.seed,
            line=self.line,
            violations=dict(world.watch.first),
            counts={name: count for name, count in world.watch.counts.items() if count},
            marks=dict(world.marks),
            unfired=injector.unfired,
            requests=cluster.router.admitted,
            succeeded=cluster.router.succeeded,
            causes=dict(cluster.router.causes),
            ttft_s=cluster.router.ttft_s,
            events=world.env.scheduled_count(),
            simulated_s=world.now,
            wall_s=time.perf_counter() - began,
            digest=recorder.digest if recorder is not None else None,
            interrupted=interrupted,
            faults=injector.faults,
            uncalled=sorted(chains.uncalled),
            coverage=world.watch.coverage,
            names=world.watch.names,
            cut_short=injector.cut_short,
            short_counts=injector.short_counts,
            unsent=0 if self.scenario.order else count_unsent(arrivals, world.now),
            stayed=cluster.router.stayed,
            unfired_rows=unfired_rows(self.profile, world.machines.fired),
            unreached=chains.unreached,
            fired_rows=frozenset(world.machines.fired),
        )

    def _make_world(self, stream: Stream) -> World:
        scenario = self.scenario
        world_class: type[World] = World
        if scenario.order:
            world_class = ClockedWorld if scenario.timing.tick_s else OrderedWorld
        return world_class(
            self.protocol, self.profile, scenario.topology, self._whole_seed, stream, self.check
        )

    @property
    def _whole_seed(self) -> int | str:
        return self.scenario.seed + int(self.seed) if self.scenario.seed else self.seed

    @property
    def all_arrivals(self) -> list[Arrival]:
        """Return the requests of this run, without the probes."""
        if self.arrivals is not None:
            return self.arrivals
        rng = random.Random(f"{self._whole_seed}/workload")
        return self.scenario.workload(rng, self.scenario.timing.hostile_s)

    def _play_to_end(
        self,
        world: World,
        cluster: Cluster,
        injector: Injector[FaultCluster],
        arrivals: list[Arrival],
    ) -> bool:
        """Execute the run. Returns whether Ctrl-C ended it."""
        try:
            if isinstance(world, OrderedWorld):
                self._play_in_order(world, cluster, arrivals)
            else:
                self._play(world, cluster, injector, arrivals)
            world.emit(Ended(world.now, "R"))
        except Enough:
            pass
        except KeyboardInterrupt:
            return True
        except Exception as error:
            self._blame_altered_field(error, injector)
            raise
        return False

    def _blame_altered_field(self, error: Exception, injector: Injector[FaultCluster]) -> None:
        """Raise BadInput if a fault has put a value into a message that may explain an error."""
        if self.profile.hooks or isinstance(error, BadInput):
            return
        for index, fault in enumerate(injector.faults):
            if fault.kind.name == MESSAGE_FIELD and fault.id in injector.acted:
                problem = (
                    f"the simulator cannot go on with this value of `{fault.parameters['field']}`"
                )
                raise self.scenario.source.error(
                    ("fault", index), f"{problem} ({error!r}); choose another"
                ) from error

    def _cluster(self, world: World, chains: Chains) -> tuple[Cluster, Injector[FaultCluster]]:
        """Build the cluster, with optional mechanisms only if the run uses them.

        Raises BadInput if the scenario cannot have them.
        """
        scenario = self.scenario
        if not scenario.mechanisms(self.profile, self.schedule):
            cluster = Cluster(world)
            return cluster, Injector(cluster, self.schedule)
        if scenario.order:
            scenario.require_plain(self.profile, "an `order`", has_pull=True)
        scenario.check_topology(self.profile, self.schedule)
        detailed = DetailedCluster(world, scenario.model, chains, self.schedule)
        return detailed, detailed.stage.injector

    @property
    def schedule(self) -> list[Fault]:
        """Return the faults of this run."""
        return list(self.scenario.faults if self.faults is None else self.faults)

    def header(self, arrivals: list[Arrival]) -> dict[str, Any]:
        """Return the header of this run's trace."""
        arrivals_text = repr([tuple(arrival) for arrival in arrivals])
        workload = hashlib.sha256(arrivals_text.encode()).hexdigest()[:12]
        topology = self.scenario.topology
        usual = self.protocol.bounds
        bounds = topology.bounds(usual)
        optional: dict[str, Any] = {
            "adapter": topology.adapter,
            "stall_s": None if bounds.stall_s == usual.stall_s else bounds.stall_s,
            "router_s": None if bounds.router_s == usual.router_s else bounds.router_s,
            "hook_defects": [
                defect.name for defect in self.profile.defects if defect.has_only_hooks
            ],
        }
        # A trace of real processes declares the oldest format that can express it.
        if any(fault.peer != "*" for fault in self.schedule):
            version = WITH_PEERS
        elif not topology.counts_attempts:
            version = WITH_ASSIGNED
        else:
            version = 1
        return {key: value for key, value in optional.items() if value} | {
            "kvpoll_trace": version,
            "spec": self.profile.digest,
            "scenario": self.scenario.name,
            "scenario_digest": self.scenario.digest,
            "title": self.scenario.title,
            "profile": self.profile.name,
            "seed": self.seed,
            "repeat": self.line,
            "workload": workload,
        }

    def _play(
        self,
        world: World,
        cluster: Cluster,
        injector: Injector[FaultCluster],
        arrivals: list[Arrival],
    ) -> None:
        timing = self.scenario.timing
        injector.schedule()
        cluster.start(injector.down_from_the_start())
        # Only the pull protocol has a reaper. The timers of ranks fire when they are due.
        if world.bounds.pulls:
            cluster.look_for_overdue()
        world.env.process(_arrive(world, cluster, arrivals))
        send_later_turns(
            world.stream,
            cluster.router,
            arrivals,
            timing.hostile_s,
            functools.partial(_submit, cluster),
        )
        for number, arrival in enumerate(arrivals):
            if arrival.leaves_at_s is not None:
                world.after(arrival.leaves_at_s, cluster.router.client_leaves, f"r{number}")
        self._advance(world, timing.hostile_s)
        run_healed_phase(world, cluster, injector, timing, functools.partial(self._advance, world))

    def _play_in_order(
        self, world: OrderedWorld, cluster: Cluster, arrivals: list[Arrival]
    ) -> None:
        """Execute the scenario's order line by line, and then run freely until the cluster is idle.

        If a bootstrap server may start late, or if its first step says so, the order begins at
        start-up. Otherwise the cluster is up before it.
        """
        scenario = self.scenario
        late_servers = []
        starts_cluster = isinstance(parse_line(scenario.order[0]), StartUp)
        if "bootstrap_late" in scenario.budget and not starts_cluster:
            late_servers = [server.name for server in cluster.servers]
        elif not starts_cluster:
            cluster.start()
            self._advance(world, UP_S)
        world.as_explored = scenario.timing.as_explored
        if isinstance(world, ClockedWorld):
            world.tick_s = scenario.timing.tick_s
        world.hold()
        order = Order(world, cluster, asks_of(arrivals, scenario.timing.probes))
        if late_servers:
            order.begin_without(late_servers)
        for index, line in enumerate(scenario.order):
            # ``Scenario.order`` is public, and holds text that may not have come from a file.
            step = parse_line(line)
            try:
                if step is None:
                    raise Missing(f"the order names {line!r}, and nothing of that form can happen")
                order.play(step)
            except Missing as error:
                raise Missing(
                    f"{scenario.source.where(('order', index))}: {line!r}: {error}"
                ) from None
        world.release()
        _wait_until_quiet(world, scenario.timing, functools.partial(self._advance, world))
        # An order may end while an engine is dead, and nothing restarts it.
        world.left_down = frozenset(engine.name for engine in cluster.engines() if not engine.up)
        if world.left_down:
            _wait_until_quiet(world, scenario.timing, functools.partial(self._advance, world))
        cluster.survey(only_running=True)
        world.watch.finish(world.now)

    def _advance(self, world: World, until_s: float) -> None:
        """Run to a time; with progress, in slices of ten simulated seconds."""
        if self.progress is None:
            # SimPy refuses to run until a time that is not in the future.
            world.env.run(until=max(until_s, world.now + 1e-9))
            return
        timing = self.scenario.timing
        total_s = timing.hostile_s + timing.grace_s + timing.probes * PROBE_GAP_S + timing.quiet_s
        while world.now < until_s:
            world.env.run(until=min(until_s, world.now + 10.0))
            self.progress(world.now, total_s)


def run_healed_phase(
    world: World,
    cluster: Cluster,
    injector: Injector[FaultCluster],
    timing: Timing,
    advance: Callable[[float], None],
) -> None:
    """End the faults, send probe requests, wait until the cluster is idle, and check for leaks."""
    injector.heal()
    if injector.held_until_s > world.now:
        _await_effect(world, injector.held_until_s, advance)
    give_up_at = world.now + world.bounds.limit_s + world.bounds.end_s
    # A drain that has begun runs to its end.
    while cluster.router.draining and world.now < give_up_at:
        advance(world.now + 1.0)
    advance(world.now + timing.grace_s)
    recovered_s = world.now
    _await_router(cluster.router, recovered_s, advance)
    world.emit(Healed(world.now, "R"))
    for number in range(timing.probes):
        # The late failure of an earlier request may open a circuit again.
        _await_router(cluster.router, recovered_s, advance)
        cluster.router.submit(f"probe{number}", *PROBE)
        advance(world.now + PROBE_GAP_S)
    while True:
        admitted = cluster.router.admitted
        _wait_until_quiet(world, timing, advance)
        # A renewal may have moved L1's deadline past this time.
        if cluster.router.active and not world.watch.violations:
            advance(world.now + world.bounds.end_s)
        # A request that has arrived meanwhile needs a quiet time of its own.
        if cluster.router.admitted == admitted:
            break
    cluster.survey()
    world.watch.finish(world.now)


def count_unsent(arrivals: list[Arrival], end_s: float) -> int:
    """Count the requests that were due after the end of a run."""
    return sum(arrival.t >= end_s for arrival in arrivals if not isinstance(arrival, Turn))


def quiet_time_s(timing: Timing, protocol: Protocol, profile: Profile) -> float:
    """Return the scenario's quiet time, and more where the profile has raised its timeouts.

    It always outlasts a tombstone, which the check for leaks would otherwise report.
    """
    raised_s = protocol.bounds_of(profile).end_s - protocol.bounds.end_s
    least_s = profile.number("tombstone_timeout_s") + protocol.bounds.stall_s
    return max(timing.quiet_s + raised_s, least_s)


def expiry_s(profile: Profile) -> float:
    """Return how long decode may keep a finished room's attempt count."""
    return remembered_s(profile) + EXPIRY_CHECK_S


def _wait_until_quiet(world: World, timing: Timing, advance: Callable[[float], None]) -> None:
    """Let a quiet time pass in which no timeout is renewed, and in whose second half nothing is
    generated. What a fault has put off must have happened, and its rooms must have expired.
    """
    quiet_s = quiet_time_s(timing, world.protocol, world.profile)
    aftermath_s = min(quiet_s, remembered_s(world.profile) + world.bounds.stall_s)
    # Declared timers can renew each other for ever, and the check for leaks has to see that.
    patience_s = (
        RENEWED_LIMITS * world.bounds.limit_s if world.profile.declared_timers else math.inf
    )
    give_up_s = world.now + patience_s
    while True:
        renewals = _renewals(world)
        generates_until_s = world.env.last_due_s(GENERATING)
        advance(world.now + quiet_s)
        is_busy = max(generates_until_s, world.env.last_due_s(GENERATING)) > world.now - quiet_s / 2
        if world.last_effect_s > world.now - aftermath_s:
            _await_effect(world, world.last_effect_s, advance)
        elif (_renewals(world) == renewals or world.now > give_up_s) and not is_busy:
            break
    has_periodic_call = world.env.last_due_s(REPEATERS) > world.now
    if has_periodic_call and not world.topology.counts_attempts:
        advance(world.now + expiry_s(world.profile))


def _renewals(world: World) -> int:
    """Count how often a request has been given more time."""
    return world.marks.get("deadline_renewed", 0) + world.marks.get(RESUMED, 0)


def _await_router(router: Router, recovered_s: float, advance: Callable[[float], None]) -> None:
    """Run until the router uses every engine again, or until it must know that they work."""
    health = router.health
    if health is None:
        return
    while (left_s := health.knows_recovery_s(recovered_s) - router.host.now) > 0:
        advance(router.host.now + min(left_s, ROUTER_POLL_S) + 1e-6)


def _await_effect(world: World, due_s: float, advance: Callable[[float], None]) -> None:
    """Run until what a fault has put off has happened. Raises BadInput if that is too far away."""
    if due_s > world.now + EFFECT_MAX_S:
        raise BadInput(
            f"a fault puts a write or a message off until {due_s:g} s, and the check for leaks "
            f"would have to wait for it; give it a delay of at most {EFFECT_MAX_S:g} s"
        )
    if due_s > world.now:
        advance(due_s)


def _arrive(
    world: World, cluster: Cluster, arrivals: list[Arrival]
) -> Generator[simpy.Event, None, None]:
    """Submit each request at its time. ``send_later_turns`` submits a session's later ones."""
    for number, arrival in enumerate(arrivals):
        if isinstance(arrival, Turn):
            continue
        if arrival.t > world.now:
            yield world.env.timeout(arrival.t - world.now)
        _submit(cluster, f"r{number}", arrival)


def _submit(cluster: Cluster, rid: str, arrival: Arrival) -> None:
    cluster.router.submit(rid, arrival.input_tokens, arrival.output_tokens, arrival.room)
