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
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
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
from kvpoll.harness.signals import hearing
from kvpoll.judge.merged import merged
from kvpoll.runtime.pools.layout import Layout
from kvpoll.sim.campaigns.plan import Prepared
from kvpoll.sim.inputs.faults import Fault
from kvpoll.sim.inputs.scenario import Timing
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
from kvpoll.spec.trace import Healed, Marked, Resulted, Stream

PAGE: Final = Layout((0, 1, 2, 3), 1, 16, 8, 16, "float16")
"""One page of a staged cluster, before it is divided among ranks: 4 layers, 8 heads, 32 KiB in all.

A scenario is about the number and owners of its pages, so their size need not match.
"""

SPEED_MAX: Final = 200.0
"""Above this speed, the invariants' bounds (L2: 2 s) are shorter than the scheduling delays of a
busy machine.
"""

LOOK_S: Final = 0.05
REST_SPEED: Final = 50.0
PATIENCE_S: Final = 3.0
"""Wall-clock seconds that the quiet phase waits for open requests. After that only deadlines can
end them.
"""

CORE_WAIT_S: Final = 0.5
"""Wall-clock seconds that a process may have to wait for a core."""


class Stage:
    """The phases of a run, as in the simulator: load and faults, healing, probes, a quiet time and
    the survey.

    look: called many times a second. phase: "starting", "load", "heal", "probes", "quiet" or
    "over". is_ending: set it to skip the rest of the load.
    """

    def __init__(
        self,
        launcher: Launcher,
        faults: Sequence[Fault],
        timing: Timing,
        look: Callable[[], None] = lambda: None,
    ) -> None:
        self.launcher, self.timing, self.look = launcher, timing, look
        self.injector: Injector[RoutedCluster] = Injector(launcher, list(faults))
        self.phase = "starting"
        self.ended_s = 0.0
        self.is_ending = False
        self.interrupted = False

    def play(self, arrivals: Sequence[Arrival]) -> None:
        """Run all phases; Ctrl-C or an error of the harness ends them early.

        Raises BadInput if a process does not start.
        """
        # An exception would be lost in whatever callback it comes.
        numbers = (
            (signal.SIGINT, signal.SIGTERM)
            if threading.current_thread() is threading.main_thread()
            else ()
        )
        with hearing(self.interrupt, *numbers):
            try:
                self._play(arrivals)
            except KeyboardInterrupt:
                self.interrupted = True
        self.phase, self.ended_s = "over", self.launcher.now

    def interrupt(self, number: int, frame: Any) -> None:
        """Signal handler that ends the run promptly."""
        self.launcher.loop.stopped = True

    def _play(self, arrivals: Sequence[Arrival]) -> None:
        launcher, injector, timing = self.launcher, self.injector, self.timing
        launcher.start(injector.down_from_the_start())
        send_later_turns(launcher.stream, launcher.router, arrivals, timing.hostile_s, self._submit)
        for number, arrival in enumerate(arrivals):
            if not isinstance(arrival, Turn):
                self._at(arrival.t, self._submit, f"r{number}", arrival)
            if arrival.leaves_at_s is not None:
                self._at(arrival.leaves_at_s, launcher.router.client_leaves, f"r{number}")
        injector.schedule(at=self._at)
        self.until("load", timing.hostile_s, lambda: self.is_ending)

        injector.heal()
        self.until("heal", launcher.now + timing.grace_s)
        up = [member for member in launcher.members.values() if member.pid is not None]
        limit_s = START_LIMIT_S * launcher.loop.speed  # a process may have to wait for a core
        self.until("heal", launcher.now + limit_s, lambda: all(member.has_begun for member in up))

        launcher.emit(Healed(launcher.now, "R"))
        for number in range(timing.probes):
            launcher.router.submit(f"probe{number}", *PROBE)
            self.until("probes", launcher.now + PROBE_GAP_S)

        until_s = launcher.now + quiet_time_s(timing, launcher.protocol, launcher.profile)
        until_s += 0.0 if launcher.plan.lengths.counts_attempts else expiry_s(launcher.profile)
        self.until(
            "quiet", min(until_s, launcher.now + PATIENCE_S * launcher.loop.speed), self._is_idle
        )
        # only tombstones remain, so delays do no harm
        launcher.change_speed(max(REST_SPEED, launcher.loop.speed))
        launcher.lags.tolerance_s = CORE_WAIT_S * launcher.loop.speed
        self.until("quiet", until_s)
        launcher.survey()

    def _at(self, delay_s: float, function: Callable[..., Any], *arguments: Any) -> None:
        """Call a function this long after time 0, so that requests and faults keep their order in a
        late launcher.
        """
        self.launcher.loop.after(delay_s - self.launcher.now, function, *arguments)

    def _submit(self, rid: str, arrival: Arrival) -> None:
        """Submit a client's request, unless the load was ended early."""
        if not self.is_ending:
            self.launcher.router.submit(
                rid, arrival.input_tokens, arrival.output_tokens, arrival.room
            )

    def _is_idle(self) -> bool:
        """Whether the router and every rank report no open request."""
        ranks = [rank for engine in self.launcher.engines() for rank in engine.ranks.values()]
        return not self.launcher.router.active and all(
            set(rank.stats.get("polls", "?")) <= {"Retired"} for rank in ranks
        )

    def until(self, phase: str, t: float, enough: Callable[[], bool] = lambda: False) -> None:
        """Enter a phase, and run the cluster until its clock reaches ``t`` or ``enough()``
        is true.
        """
        launcher, self.phase = self.launcher, phase
        while not launcher.loop.has_reached(t) and not enough():
            launcher.run_until(min(t, launcher.now + LOOK_S * launcher.loop.speed))
            self.look()
            if launcher.loop.stopped or launcher.errors:
                raise KeyboardInterrupt


def patient(bounds: Bounds, speed: float) -> Bounds:
    """The spec's bounds, with CORE_WAIT_S of wall time, at the run's highest speed, added to the
    short ones.

    No protocol can help a process that is waiting for a core, and at speed 20 L2 would otherwise
    allow a tenth of a second. The bounds remain shorter than the deadlines that end a request whose
    failure was never reported.
    """
    wait_s = CORE_WAIT_S * max(speed, REST_SPEED)
    soon = {
        name: getattr(bounds, name) + wait_s
        for name in ("propagate_s", "step_s", "recover_s", "stall_s")
    }
    return bounds._replace(**soon, is_real=True)


@dataclass
class Staging(Run):
    """A run on real processes. speed: its seconds per wall-clock second. stage: the ``Stage`` that
    runs its phases.
    """

    speed: float = 20.0
    transport: str = "shm"
    stage: Callable[..., Stage] = Stage

    def __call__(self) -> Outcome:
        """Start the cluster, run the scenario, stop the cluster, and check the traces of all
        processes.

        Raises BadInput if the scenario cannot run on real processes, or one of them does not start.
        """
        self.require_stageable()
        began, scenario, timing = time.perf_counter(), self.scenario, self.scenario.timing
        whole = timing.hostile_s + timing.grace_s + timing.probes * PROBE_GAP_S + timing.quiet_s
        with tempfile.TemporaryDirectory(prefix="kvpoll-real-") as folder:
            launcher = Launcher(self.protocol, self.profile, self._plan(Path(folder)))
            arrivals = self.arrivals
            if arrivals is None:
                arrivals = scenario.workload(launcher.random("workload"), timing.hostile_s)

            def look() -> None:
                if self.progress is not None:
                    self.progress(launcher.now, whole)

            stage = self.stage(launcher, self.schedule, timing, look)
            try:
                stage.play(arrivals)
            finally:
                launcher.close()
            if errors := launcher.unexpected + launcher.errors:
                problem = "the cluster failed, so the run has no verdict on the protocol"
                raise BadInput(
                    f"{scenario.source.name}: {problem}; error in the harness: {errors[0]}"
                )
            return self._judged(stage, arrivals, began)

    def _plan(self, folder: Path) -> Plan:
        """The cluster of the scenario's topology."""
        topology = self.scenario.topology
        prefill, decode = (
            replace(each, kv_pages=min(each.kv_pages, KV_PAGES_MAX))
            for each in (topology.prefill, topology.decode)
        )
        heads = max(PAGE.heads, prefill.sizes.tp, decode.sizes.tp)
        layout = (
            replace(PAGE, heads=1, head_dim=64, kind="mla")
            if topology.mla
            else replace(PAGE, heads=heads)
        )
        # A real page has fewer tokens than the scenario's page that it stands for.
        page_s = topology.page_tokens * topology.kv_bytes_per_token / topology.link_bytes_per_s
        return Plan(
            prefill=prefill,
            decode=decode,
            folder=folder,
            seed=str(self.scenario.seed + int(self.seed)),
            lengths=Lengths(
                topology.page_tokens,
                topology.chunk_tokens,
                topology.follows_room,
                topology.load_balance,
                topology.dp_attention,
                topology.mla,
                topology.prefill_first,
                topology.counts_attempts,
            ),
            layout=replace(layout, layers=tuple(range(max(len(PAGE.layers), prefill.sizes.pp)))),
            speed=self.speed,
            transport=self.transport,
            adapter=topology.adapter,
            groups=topology.groups,
            awaits=tuple(dict(each.trigger) for each in self.schedule if each.trigger is not None),
            s_per_token=page_s / PAGE.page_tokens,
        )

    def _judged(self, stage: Stage, arrivals: list[Arrival], began: float) -> Outcome:
        """Check every invariant on the merged traces of a closed cluster."""
        launcher, stream, ttft_s, events = stage.launcher, Stream(), list[float](), 0
        marks = dict(launcher.marks)
        if self.collect is not None:
            stream.subscribe_all(self.collect.append)
        bounds = self.scenario.topology.bounds(self.protocol.bounds_of(self.profile))
        watch = Watch(stream, patient(bounds, self.speed))
        if self.trace is not None:
            more = {"real": True, "transport": self.transport, "speed": self.speed}
            Recorder(stream, self.header(arrivals) | more, self.trace)
        for event in merged(launcher.traces):
            events += 1
            if isinstance(event, Marked):
                marks[event.mark] = marks.get(event.mark, 0) + 1
            elif isinstance(event, Resulted) and event.ttft_s is not None:
                ttft_s.append(event.ttft_s)
            watch.advance(event.t)
            stream.emit(event)
        watch.finish(stage.ended_s)
        router = launcher.router
        timed = frozenset(name for name, each in INVARIANTS.items() if each.klass != "safety")
        inconclusive = {
            name: first
            for name, first in watch.first.items()
            if name in timed and launcher.lags.any_before(first.t)
        }
        violations = {
            name: first for name, first in watch.first.items() if name not in inconclusive
        }
        lag_advice = launcher.lags.advice(self.speed, self.profile.number("heartbeat_interval_s"))
        return Outcome(
            scenario=self.scenario.name,
            profile=self.profile.name,
            seed=self.seed,
            line=self.line,
            violations=violations,
            counts={name: watch.counts[name] for name in violations},
            marks=marks,
            unfired=stage.injector.unfired,
            requests=router.admitted,
            succeeded=router.succeeded,
            causes=dict(router.causes),
            ttft_s=ttft_s,
            events=events,
            simulated_s=stage.ended_s,
            wall_s=time.perf_counter() - began,
            interrupted=stage.interrupted,
            faults=stage.injector.faults,
            coverage=watch.coverage,
            names=watch.names,
            cut_short=stage.injector.cut_short,
            unsent=count_unsent(arrivals, stage.ended_s),
            stayed=router.stayed,
            caveats=[*lag_advice, *caveats(self.scenario, self.schedule, self.transport)],
            has_fallen_behind=bool(lag_advice),
            inconclusive=inconclusive,
            with_slack=timed,
        )

    def require_stageable(self) -> None:
        """Raise BadInput unless the scenario can run on real processes."""
        self.scenario.require_plain(self.profile, "a run on real processes")
        if self.speed > SPEED_MAX:
            raise BadInput(
                f"--speed {self.speed:g}: must be at most {SPEED_MAX:g}; above that, "
                "normal delays look like timeouts"
            )
        require_faults(self.scenario, self.schedule)
        require_topology(self.scenario)


def real_run(
    prepared: Prepared, seed: int, speed: float | None = None, transport: str | None = None
) -> Staging:
    """The run of one seed on real processes. Raises BadInput, before anything starts, if they
    cannot run it.

    transport: by default that of the scenario or its adapter, or else shm.
    """
    default = default_transport(prepared.scenario.topology)
    transport = transport or default
    speed = prepared.scenario.timing.real_speed if speed is None else speed
    more = ["--real", "--speed", f"{speed:g}"] + (
        ["--transport", transport] if transport != default else []
    )
    staging = Staging(**vars(prepared.run(seed)), speed=speed, transport=transport)
    staging.line = prepared.plan.line(seed, *more)
    staging.require_stageable()
    return staging
