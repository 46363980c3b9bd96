"""Runs a simulator scenario on real processes, with SIGKILL, real sockets and real memory.

The simulator's injector schedules the faults here too, and they act on processes. When a fault is
triggered by an event, no injector would be quick enough from outside. The rank in which the event
happens therefore reports it, and blocks until the launcher has injected the fault.
``kvpoll run --real`` runs a scenario, ``kvpoll up`` its own load.
"""

from __future__ import annotations

import signal
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from enum import StrEnum, auto
from pathlib import Path
from types import FrameType
from typing import Any, Final

from kvpoll.harness.cluster.config import Lengths, Plan
from kvpoll.harness.cluster.launcher import START_LIMIT_S, Launcher
from kvpoll.harness.real_limits import (
    KV_PAGES_MAX,
    caveats,
    default_transport,
    require_faults,
    require_topology,
)
from kvpoll.harness.signals import handling_signals
from kvpoll.judge.merged import merged
from kvpoll.runtime.pools.layout import Layout
from kvpoll.sim.campaigns.plan import Prepared
from kvpoll.sim.inputs.faults import Fault
from kvpoll.sim.inputs.scenario import Timing
from kvpoll.sim.inputs.topology import Topology
from kvpoll.sim.inputs.workload import Arrival, Turn
from kvpoll.sim.simulator.fault_targets import RoutedCluster
from kvpoll.sim.simulator.injector import Injector
from kvpoll.sim.simulator.run import (
    PROBE,
    PROBE_GAP_S,
    Outcome,
    Recorder,
    Run,
    count_unsent,
    expiry_s,
    quiet_time_s,
)
from kvpoll.sim.simulator.sessions import send_later_turns
from kvpoll.spec.invariants import INVARIANTS, Bounds, Watch
from kvpoll.spec.source import BadInput
from kvpoll.spec.trace import Healed, Marked, Resulted, Stream, Violated
from kvpoll.statemachine.ranks.engine import EngineShape

PAGE: Final = Layout((0, 1, 2, 3), 1, 16, 8, 16, "float16", weights="test cluster")
"""One page of a test cluster, before it is divided among ranks: 4 layers, 8 heads, 32 KiB in all.

A scenario is about the number and owners of its pages, so their size need not match.
"""

SPEED_MAX: Final = 200.0
"""Above this speed, a busy machine's scheduling delays exceed the invariants' bounds (L2: 2 s)."""

TICK_S: Final = 0.05
"""Wall-clock seconds between two calls of ``Phases.on_tick``."""
REST_SPEED: Final = 50.0
"""The lowest speed at which a run waits for tombstones to expire."""
PATIENCE_S: Final = 3.0
"""Wall-clock seconds that the quiet phase waits for open requests. Then deadlines end them."""

CORE_WAIT_S: Final = 0.5
"""Wall-clock seconds that a process may have to wait for a core."""


class Phase(StrEnum):
    """The phases of a run, in order."""

    STARTING = auto()
    LOAD = auto()
    HEAL = auto()
    PROBES = auto()
    QUIET = auto()
    OVER = auto()


class Phases:
    """Takes a cluster through the simulator's phases: load and faults, healing, probes and quiet.

    * on_tick: is called many times a second.
    * is_ending: set it to skip the rest of the load.
    """

    def __init__(
        self,
        launcher: Launcher,
        faults: Sequence[Fault],
        timing: Timing,
        on_tick: Callable[[], None] = lambda: None,
    ) -> None:
        self.launcher = launcher
        self.timing = timing
        self.on_tick = on_tick
        self.injector: Injector[RoutedCluster] = Injector(launcher, list(faults))
        self.phase = Phase.STARTING
        self.ended_s = 0.0
        self.is_ending = False
        self.interrupted = False

    def play(self, arrivals: Sequence[Arrival]) -> None:
        """Run all phases. Ctrl-C or an error of the harness ends them early.

        Raises BadInput if a process does not start.
        """
        # The default handler's KeyboardInterrupt would be lost in whichever callback it is raised.
        is_main_thread = threading.current_thread() is threading.main_thread()
        numbers = (signal.SIGINT, signal.SIGTERM) if is_main_thread else ()
        with handling_signals(self.interrupt, *numbers):
            try:
                self.launcher.start(self.injector.down_from_the_start())
                self._load(arrivals)
                self._heal()
                self._probe()
                self._serve_late_requests(arrivals)
                self._wait_for_expiry()
                self.launcher.survey()
            except KeyboardInterrupt:
                self.interrupted = True
        self.phase = Phase.OVER
        self.ended_s = self.launcher.now

    def interrupt(self, number: int, frame: FrameType | None) -> None:
        """Handle a signal by ending the run promptly."""
        self.launcher.loop.stopped = True

    def _load(self, arrivals: Sequence[Arrival]) -> None:
        router = self.launcher.router
        hostile_s = self.timing.hostile_s
        send_later_turns(self.launcher.stream, router, arrivals, hostile_s, self._submit)
        for number, arrival in enumerate(arrivals):
            if not isinstance(arrival, Turn):
                self._at(arrival.t, self._submit, f"r{number}", arrival)
            if arrival.leaves_at_s is not None:
                self._at(arrival.leaves_at_s, router.client_leaves, f"r{number}")
        self.injector.schedule(at=self._at)
        self._run_phase(Phase.LOAD, hostile_s, lambda: self.is_ending)

    def _heal(self) -> None:
        launcher = self.launcher
        self.injector.heal()
        self._run_phase(Phase.HEAL, launcher.now + self.timing.grace_s)

        # A restarted process may have to wait for a core for longer than that.
        up = [member for member in launcher.members.values() if member.pid is not None]
        until_t = launcher.now + START_LIMIT_S * launcher.loop.speed
        self._run_phase(Phase.HEAL, until_t, lambda: all(member.has_begun for member in up))
        launcher.emit(Healed(launcher.now, "R"))

    def _probe(self) -> None:
        for number in range(self.timing.probes):
            self.launcher.router.submit(f"probe{number}", *PROBE)
            self._run_phase(Phase.PROBES, self.launcher.now + PROBE_GAP_S)

    @property
    def _quiet_s(self) -> float:
        """The time from the last request to the check for leaks."""
        launcher = self.launcher
        quiet_s = quiet_time_s(self.timing, launcher.protocol, launcher.profile)
        if not launcher.plan.lengths.counts_attempts:
            quiet_s += expiry_s(launcher.profile)
        return quiet_s

    def _serve_late_requests(self, arrivals: Sequence[Arrival]) -> None:
        """Keep the run's speed until each request that would fall into the quiet time has come."""
        for due_t in sorted(arrival.t for arrival in arrivals if not isinstance(arrival, Turn)):
            if due_t < self.launcher.now + self._quiet_s:
                self._run_phase(Phase.QUIET, due_t, lambda: self.is_ending)

    def _wait_for_expiry(self) -> None:
        """Wait without traffic until every request has ended, and its tombstones have expired."""
        launcher = self.launcher
        until_t = launcher.now + self._quiet_s
        patience_t = launcher.now + PATIENCE_S * launcher.loop.speed
        self._run_phase(Phase.QUIET, min(until_t, patience_t), self._is_idle)

        # Only tombstones remain, so the delays of a faster clock do no harm.
        speed = max(REST_SPEED, launcher.loop.speed)
        launcher.lags.begin_rest(launcher.now, speed / launcher.loop.speed, CORE_WAIT_S * speed)
        launcher.change_speed(speed)
        self._run_phase(Phase.QUIET, until_t)

    def _at(self, t: float, function: Callable[..., Any], *arguments: Any) -> None:
        """Call a function at the cluster's time ``t``.

        With absolute times, requests and faults keep their order even if the launcher is late.
        """
        self.launcher.loop.after(t - self.launcher.now, function, *arguments)

    def _submit(self, rid: str, arrival: Arrival) -> None:
        """Submit a client's request, unless the load was ended early."""
        if not self.is_ending:
            self.launcher.router.submit(
                rid, arrival.input_tokens, arrival.output_tokens, arrival.room
            )

    def _is_idle(self) -> bool:
        """Return whether the router and every rank report that no request is open."""
        if self.launcher.router.active:
            return False
        for engine in self.launcher.engines():
            for rank in engine.ranks.values():
                polls = rank.stats.get("polls")
                if polls is None or polls.keys() - {"Retired"}:
                    return False
        return True

    def _run_phase(
        self, phase: Phase, until_t: float, is_done: Callable[[], bool] = lambda: False
    ) -> None:
        """Run the cluster until its clock reaches ``until_t``, or ``is_done()``."""
        launcher = self.launcher
        self.phase = phase
        while not launcher.loop.has_reached(until_t) and not is_done():
            launcher.run_until(min(until_t, launcher.now + TICK_S * launcher.loop.speed))
            self.on_tick()
            if launcher.loop.stopped or launcher.errors:
                raise KeyboardInterrupt


def with_slack(bounds: Bounds, speed: float) -> Bounds:
    """Lengthen the short bounds by ``CORE_WAIT_S`` of wall time, at the run's highest speed.

    No protocol can help a process that is waiting for a core, and at speed 20 L2 would otherwise
    allow a tenth of a second. The bounds remain shorter than the deadlines that end a request whose
    failure was never reported.
    """
    slack_s = CORE_WAIT_S * max(speed, REST_SPEED)
    return bounds._replace(
        propagate_s=bounds.propagate_s + slack_s,
        step_s=bounds.step_s + slack_s,
        recover_s=bounds.recover_s + slack_s,
        stall_s=bounds.stall_s + slack_s,
        is_real=True,
    )


@dataclass
class _CheckedTraces:
    """What the merged traces of a run show. ``marks`` includes the launcher's own count."""

    watch: Watch
    marks: Counter[str]
    ttft_s: list[float] = field(default_factory=list)
    events: int = 0


@dataclass
class RealRun(Run):
    """A run on real processes.

    * speed: the run's seconds per wall-clock second.
    * make_phases: builds its ``Phases``.
    """

    speed: float = 20.0
    transport: str = "shm"
    make_phases: Callable[..., Phases] = Phases

    def __call__(self) -> Outcome:
        """Start the cluster, run the scenario, stop the cluster, and check all its traces.

        Raises BadInput if the scenario cannot run on real processes, or one of them does not start.
        """
        self.require_supported()
        began_s = time.perf_counter()
        scenario = self.scenario
        timing = scenario.timing
        total_s = timing.hostile_s + timing.grace_s + timing.probes * PROBE_GAP_S + timing.quiet_s
        with tempfile.TemporaryDirectory(prefix="kvpoll-real-") as folder:
            launcher = Launcher(self.protocol, self.profile, self._plan(Path(folder)))
            arrivals = self.arrivals
            if arrivals is None:
                arrivals = scenario.workload(launcher.random("workload"), timing.hostile_s)

            def report_progress() -> None:
                if self.progress is not None:
                    self.progress(launcher.now, total_s)

            phases = self.make_phases(launcher, self.schedule, timing, report_progress)
            try:
                phases.play(arrivals)
            finally:
                launcher.close()
            if errors := launcher.unexpected + launcher.errors:
                problem = "the cluster failed, so the run has no verdict on the protocol"
                raise BadInput(
                    f"{scenario.source.name}: {problem}; error in the harness: {errors[0]}"
                )
            return self._outcome(phases, arrivals, began_s)

    def _plan(self, folder: Path) -> Plan:
        """Plan the cluster of the scenario's topology."""
        topology = self.scenario.topology
        lengths = Lengths(
            page_tokens=topology.page_tokens,
            chunk_tokens=topology.chunk_tokens,
            follows_room=topology.follows_room,
            load_balance=topology.load_balance,
            dp_attention=topology.dp_attention,
            mla=topology.mla,
            prefill_first=topology.prefill_first,
            counts_attempts=topology.counts_attempts,
        )
        triggers = [fault.trigger for fault in self.schedule if fault.trigger is not None]
        # A real page has fewer tokens than the scenario's page that it stands for.
        page_s = topology.page_tokens * topology.kv_bytes_per_token / topology.link_bytes_per_s
        return Plan(
            prefill=_with_capped_pool(topology.prefill),
            decode=_with_capped_pool(topology.decode),
            folder=folder,
            seed=str(self.scenario.seed + int(self.seed)),
            lengths=lengths,
            layout=_model_layout(topology),
            speed=self.speed,
            transport=self.transport,
            adapter=topology.adapter,
            groups=topology.groups,
            awaits=tuple(map(dict, triggers)),
            s_per_token=page_s / PAGE.page_tokens,
        )

    def _check_traces(self, phases: Phases, arrivals: list[Arrival]) -> _CheckedTraces:
        """Check every invariant on the merged traces of a closed cluster, and record them."""
        stream = Stream()
        if self.collect is not None:
            stream.subscribe_all(self.collect.append)
        bounds = self.scenario.topology.bounds(self.protocol.bounds_of(self.profile))
        watch = Watch(stream, with_slack(bounds, self.speed))
        if self.trace is not None:
            more = {"real": True, "transport": self.transport, "speed": self.speed}
            Recorder(stream, self.header(arrivals) | more, self.trace)

        checked = _CheckedTraces(watch, Counter(phases.launcher.marks))
        for event in merged(phases.launcher.traces):
            checked.events += 1
            if isinstance(event, Marked):
                checked.marks[event.mark] += 1
            elif isinstance(event, Resulted) and event.ttft_s is not None:
                checked.ttft_s.append(event.ttft_s)
            watch.advance(event.t)
            stream.emit(event)
        watch.finish(phases.ended_s)
        return checked

    def _outcome(self, phases: Phases, arrivals: list[Arrival], began_s: float) -> Outcome:
        checked = self._check_traces(phases, arrivals)
        watch = checked.watch
        router = phases.launcher.router
        lags = phases.launcher.lags

        # Once the machine has fallen behind, a missed time bound says nothing about the protocol.
        timed = frozenset(
            name for name, invariant in INVARIANTS.items() if invariant.klass != "safety"
        )
        violations: dict[str, Violated] = {}
        inconclusive: dict[str, Violated] = {}
        for name, first in watch.first.items():
            if name in timed and lags.any_before(first.t):
                inconclusive[name] = first
            else:
                violations[name] = first
        lag_advice = lags.advice(self.speed, self.profile.number("heartbeat_interval_s"))
        if inconclusive and not lag_advice:
            lag_advice = lags.advice_at_rest(self.speed)

        return Outcome(
            scenario=self.scenario.name,
            profile=self.profile.name,
            seed=self.seed,
            line=self.line,
            violations=violations,
            counts={name: watch.counts[name] for name in violations},
            marks=dict(checked.marks),
            unfired=phases.injector.unfired,
            requests=router.admitted,
            succeeded=router.succeeded,
            causes=dict(router.causes),
            ttft_s=checked.ttft_s,
            events=checked.events,
            simulated_s=phases.ended_s,
            wall_s=time.perf_counter() - began_s,
            interrupted=phases.interrupted,
            faults=phases.injector.faults,
            coverage=watch.coverage,
            names=watch.names,
            cut_short=phases.injector.cut_short,
            unsent=count_unsent(arrivals, phases.ended_s),
            stayed=router.stayed,
            caveats=[*lag_advice, *caveats(self.scenario, self.schedule, self.transport)],
            has_fallen_behind=bool(lag_advice),
            inconclusive=inconclusive,
            with_slack=timed,
        )

    def require_supported(self) -> None:
        """Raise BadInput unless the scenario can run on real processes."""
        self.scenario.require_plain(self.profile, "a run on real processes")
        if self.speed > SPEED_MAX:
            raise BadInput(
                f"--speed {self.speed:g}: must be at most {SPEED_MAX:g}; above that, "
                "normal delays look like timeouts"
            )
        require_faults(self.scenario, self.schedule)
        require_topology(self.scenario)


def _with_capped_pool(shape: EngineShape) -> EngineShape:
    return replace(shape, kv_pages=min(shape.kv_pages, KV_PAGES_MAX))


def _model_layout(topology: Topology) -> Layout:
    """Return ``PAGE``, with a layer for every pipeline stage and a head for every TP rank."""
    layers = tuple(range(max(len(PAGE.layers), topology.prefill.sizes.pp)))
    if topology.mla:
        return replace(PAGE, layers=layers, heads=1, head_dim=64, kind="mla")
    heads = max(PAGE.heads, topology.prefill.sizes.tp, topology.decode.sizes.tp)
    return replace(PAGE, layers=layers, heads=heads)


def real_run(
    prepared: Prepared, seed: int, speed: float | None = None, transport: str | None = None
) -> RealRun:
    """Prepare the run of one seed. Raises BadInput if real processes cannot run it.

    transport: by default that of the scenario or its adapter, or else shm.
    """
    default = default_transport(prepared.scenario.topology)
    transport = transport or default
    if speed is None:
        speed = prepared.scenario.timing.real_speed
    flags = ["--real", "--speed", f"{speed:g}"]
    if transport != default:
        flags += ["--transport", transport]
    run = RealRun(**vars(prepared.run(seed)), speed=speed, transport=transport)
    run.line = prepared.plan.line(seed, *flags)
    run.require_supported()
    return run
