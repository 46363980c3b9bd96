"""The driver that runs SGLang's schedulers over a backend.

Their event loops, queues, allocators and prefix caches are the real ones. The modules that import
SGLang are imported inside the methods, so that a driver can be chosen without the engine.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from kvpoll.fuzzing import architecture, limits
from kvpoll.fuzzing.adapter_options import TRANSPORTS, kvpoll_paths
from kvpoll.fuzzing.backend.built_in import BUILT_IN, LAUNCHED, title_of
from kvpoll.fuzzing.backend.declaration import Backend
from kvpoll.fuzzing.case import (
    SIDES,
    THREAD_HOLD,
    Case,
    Engine,
    Node,
    Part,
    Request,
    Setup,
    Topology,
)
from kvpoll.fuzzing.checks.hits import Promise
from kvpoll.fuzzing.given import Given
from kvpoll.fuzzing.guidance.scope import Scope, scope_of
from kvpoll.fuzzing.playing.cluster import Job
from kvpoll.fuzzing.playing.engine_cluster import EngineCluster, RunUntil
from kvpoll.fuzzing.sglang import options
from kvpoll.fuzzing.sglang.cluster import SGLangCluster
from kvpoll.fuzzing.sglang.promises import promises_of
from kvpoll.fuzzing.virtual.kernel import Kernel
from kvpoll.spec import trace
from kvpoll.spec.invariants.catalogue import Observer, observed_by

if TYPE_CHECKING:
    from kvpoll.fuzzing.sglang.front import Front
    from kvpoll.fuzzing.sglang.rank import Rank

JUST_AFTER_S: Final = 1e-4
TIMEOUT_TURNS: Final = 6
"""The clock stops just after a rank's timeout for a request, for this many iterations.

Each rank of an engine has its own timeout, so the ranks disagree about the request meanwhile.
"""

QUIET_S: Final = 12.0
"""After this long without an event, the schedulers only wait for timeouts."""

EVICTIONS: Final = 3
"""How often an idle HiCache evicts all that it can.

An eviction can start a backup, whose slots only the next eviction frees.
"""

EVICTION_S: Final = 5.0
"""The longest wait after each eviction."""

SCHEDULER_MODULES: Final = (
    "disaggregation.prefill",
    "disaggregation.decode",
    "disaggregation.utils",
    "managers.scheduler",
    "managers.scheduler_pp_mixin",
    "managers.schedule_policy",
)
"""The modules of ``sglang.srt`` whose branches guide a search."""


def sglang_over(suite: Backend) -> type[EngineCluster]:
    """Return the driver for SGLang's schedulers over the backend of a suite."""
    built_in = (name for name, suite_class in BUILT_IN.items() if isinstance(suite, suite_class))
    # Any valid name will do for a user's backend, because ``launch`` substitutes its classes.
    backend = next(built_in, "mooncake")
    attributes = {"suite": suite, "backend": backend, "libraries": suite.libraries}
    return type("Driver", (SchedulerCluster,), attributes)


def _without(lacking: set[str]) -> tuple[tuple[str, ...], ...]:
    """Return the groups of options, without the choices that need a lacking feature."""
    groups = []
    for group in options.GROUPS:
        choices = [choice for choice in group if lacking.isdisjoint((choice, *choice.split("+")))]
        if choices:
            groups.append(tuple(choices))
    return tuple(groups)


class SchedulerCluster(SGLangCluster):
    """Starts and drives the engines of one case."""

    invariants = observed_by(Observer.FUZZED_ENGINES, Observer.FUZZED_SGLANG)
    faults = (*EngineCluster.faults, THREAD_HOLD)
    routes = ("prefill_lost", "decode_lost", "prefill_rejects", "decode_rejects")
    pipelines = True
    has_limits = True
    fields = options.FIELDS
    implied = options.IMPLIED
    combinable = options.COMBINABLE
    warm_up = (
        *EngineCluster.warm_up,
        Case(
            Topology(Engine(tp=2, dp=2)),
            (Request(),),
            setup=Setup(options=("mamba", "async_scheduling")),
        ),
        Case(Topology(Engine(pp=2)), (Request(),), setup=Setup(options=("mla",))),
        Case(steps=(Request(),), setup=Setup(options=("window", "prefix_cache"))),
    )

    @classmethod
    def prepare(cls) -> None:
        if cls.title:
            return
        from kvpoll.fuzzing.sglang import rank

        rank.install(cls.suite)
        cls.options = _without(cls._lacking_features())
        if cls.backend == "kvpoll":
            from kvpoll.fuzzing.sglang import host

            host.adapt_kvpoll()
            cls.options += ((TRANSPORTS[0], *kvpoll_paths({})),)
        cls.title = title_of(cls.suite)

    @classmethod
    def _lacking_features(cls) -> set[str]:
        from kvpoll.fuzzing.sglang import launch

        lacking = {name for name, feature in options.FEATURES.items() if not launch.has(feature)}
        if cls.backend != "mooncake":
            lacking.add("aux_over_tcp")
        return lacking

    @classmethod
    def prepare_deployment(cls, case: Case) -> None:
        if options.has_storage(case):
            from kvpoll.fuzzing.sglang import hicache

            hicache.load_native_hash()

    @classmethod
    def traced_files(cls) -> Scope:
        classes = [part for part in cls.suite.classes() if isinstance(part, type)]
        return scope_of(classes, scheduler=(f"sglang.srt.{name}" for name in SCHEDULER_MODULES))

    @classmethod
    def conflicts(cls, topology: Topology, setup: Setup) -> dict[str, limits.Conflict]:
        present = limits.features(topology, setup.options) | {f"the backend {cls.backend}"}
        return limits.conflicts_in((limits.SGLANG, cls.backend), present)

    @classmethod
    def accepts_setup(cls, topology: Topology, setup: Setup) -> bool:
        is_described = architecture.agrees(cls.given, setup.options, cls.options)
        return is_described and cls.suite.accepts(topology, frozenset(setup.options))

    @classmethod
    def check(cls, given: Given) -> None:
        options.check(given)
        from kvpoll.fuzzing.sglang import fields, launch

        fields.check(given.body())
        for side in SIDES:
            launch.check(given.words(side))

    @classmethod
    def parts(cls, setup: Setup) -> tuple[Part, ...]:
        states: tuple[Part, ...] = ("window", "mamba")
        return "aux", *(part for part in states if part in setup.options)

    @classmethod
    def evicting_pages(cls, case: Case) -> int:
        pools = [case.setup.pages(side) for side in SIDES if options.has_hicache(case, side)]
        return max(pools, default=0)

    def __init__(self, case: Case, processes: Kernel) -> None:
        super().__init__(case, processes)
        self.jobs = {}
        self.worlds = {}
        self.reopened = set()
        self._ranks: dict[str, Rank] = {}
        # Nothing else refers to a bootstrap server, which must not be collected.
        self._servers: list[object] = []

    def start(self, node: Node) -> Callable[[], None] | None:
        from kvpoll.fuzzing.sglang import launch, rank

        os.environ.update(options.environment(self.case))
        os.environ[LAUNCHED] = str(time.time_ns() // 1000)
        os.environ["SGLANG_HICACHE_FILE_BACKEND_STORAGE_DIR"] = f"{self.folder}/hicache"
        if node.side == "bootstrap":
            self._servers.append(launch.start_server(self.case, node, self.backend))
            return None
        self._ranks[node.name] = rank.Rank(self, node)
        return self._ranks[node.name].loop

    def forget(self, side: str) -> None:
        super().forget(side)
        alive = self.kernel
        self._ranks = {name: rank for name, rank in self._ranks.items() if name in alive}
        self.worlds = {node: world for node, world in self.worlds.items() if node.name in alive}

    def submit(self, side: str, job: Job) -> None:
        self.jobs[job.number] = job
        self._enter_front(side, job.engine(side)).submit(job)

    def abort(self, side: str, job: Job) -> None:
        self._enter_front(side, job.engine(side)).abort(job)

    def command(self, side: str, kind: str, begins: bool) -> None:
        self._enter_front(side, 0).command(kind, begins)

    def promises(self) -> list[Promise]:
        return promises_of(self.case, self.token_limit)

    def held(self) -> dict[str, dict[str, int]]:
        return {name: self._enter(name).held() for name in self.kernel if name in self._ranks}

    def survey_caches(self, run: RunUntil) -> None:
        ranks = [rank for rank in self._ranks.values() if rank.host_pools.is_cache]
        if not ranks:
            return
        run(lambda: not self.holds_anything(), EVICTION_S)
        if self.holds_anything():
            return  # The survey has reported that, and its request may have host slots too.
        for rank in ranks:
            rank.evicts_on_flush = True

        def slots_left() -> dict[str, dict[str, int]]:
            used = {rank.node.name: rank.host_pools.used(with_cache=True) for rank in ranks}
            return {name: slots for name, slots in used.items() if any(slots.values())}

        for _ in range(EVICTIONS):
            for rank in ranks:
                if rank.front:
                    front = self._enter_front(rank.node.side, rank.node.engine)
                    front.command("flush", begins=True)
            run(lambda: not slots_left(), EVICTION_S)
        if not self.is_broken:
            for name, slots in slots_left().items():
                self.surveyed(name, slots)

    def name_message(self, frames: tuple[bytes, ...]) -> str | None:
        """SGLang's backends name only some of their messages, so the rest go by their shape."""
        # The messages of the NIXL backend begin with a guard.
        payload = [frame for frame in frames if not frame.endswith(b"MsgGuard")]
        if not payload:
            return None
        first, *others = payload
        if first.isdigit():  # A room.
            return "Status" if others and others[0].isdigit() else "Destination"
        if first == b"None":
            return "Register"
        if first.isascii() and first.isupper():
            return first.decode()
        return None

    def _enter(self, name: str) -> Rank:
        """Switch to a rank's process, so that SGLang's globals are that rank's."""
        self.kernel.enter(self.kernel[name])
        return self._ranks[name]

    def _enter_front(self, side: str, engine: int) -> Front:
        first_rank = self.case.topology.ranks(side, engine=engine)[0]
        front = self._enter(first_rank.name).front
        assert front is not None, "the first rank of an engine has its front"
        return front

    # -- turns

    def mark_active(self, node: Node) -> None:
        self.is_active = True
        if node.name in self._ranks:
            self._ranks[node.name].quiet_steps = 0

    def has_work(self, node: Node) -> bool:
        world = self._ranks[node.name].world
        return not all(rank.is_idle for rank in self._ranks.values() if rank.world is world)

    def turn_order(self) -> list[str]:
        """Prefill steps between decode's TP ranks, so that they see different things."""
        return sorted(self._ranks, key=lambda name: (self._ranks[name].node.tp, name))

    def turn(self) -> None:
        clock = self.kernel.clock
        if any(stop_t <= clock.now for stop_t in self.stops):
            self._step_without_time()
        began_t = clock.now
        super().turn()
        self.stops = self._stops_after(began_t)
        is_quiet = began_t > self.events[-1].t + QUIET_S
        self.is_only_polling = is_quiet or all(rank.is_idle for rank in self._ranks.values())

    def _step_without_time(self) -> None:
        """Let the ranks act on one rank's timeout before the next one's expires."""
        names = list(self._ranks)
        for _ in range(TIMEOUT_TURNS):
            for name in names:
                if self._can_step(name):
                    self._give_turn(name)

    def _stops_after(self, t: float) -> list[float]:
        stops = []
        for name, rank in self._ranks.items():
            has_siblings = name != trace.engine_of(name)
            if has_siblings:
                due = [due_t for due_t in rank.timeouts.values() if due_t > t]
                stops += [round(due_t + JUST_AFTER_S, 6) for due_t in due]
        return stops
