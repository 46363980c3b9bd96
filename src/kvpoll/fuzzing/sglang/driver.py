"""The driver for SGLang's schedulers over a backend: their real event loops, queues, allocators and
prefix caches.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from importlib import import_module
from typing import Any, ClassVar, Final

from kvpoll.fuzzing import architecture, limits
from kvpoll.fuzzing.adapter_options import TRANSPORTS, kvpoll_paths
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
from kvpoll.fuzzing.playing.engine_cluster import EngineCluster
from kvpoll.fuzzing.sglang import options
from kvpoll.fuzzing.sglang.promises import promises_of
from kvpoll.testing.backend import BackendConformance
from kvpoll.testing.sglang_backends import BUILT_IN, LAUNCHED, title_of

TIMEOUT_TURNS: Final = 6
"""Each rank has its own timeout for a request. The clock stops just after each for so many
iterations.
"""

QUIET_S: Final = 12.0
"""After so long without an event, the schedulers only wait for timeouts."""

EVICTIONS: Final = 3
EVICTION_S: Final = 5.0
"""How often an idle HiCache evicts all that it can, and the wait each time. An eviction can start a
backup, whose slots only the next one frees.
"""

JUST_AFTER_S: Final = 1e-4

SCHEDULER: Final = (
    "disaggregation.prefill", "disaggregation.decode", "disaggregation.utils", "managers.scheduler",
    "managers.scheduler_pp_mixin", "managers.schedule_policy",
)  # fmt: skip
"""The modules of ``sglang.srt`` that guide a search."""


def sglang_over(suite: BackendConformance) -> type[EngineCluster]:
    """The driver for SGLang's schedulers over the backend of a suite."""
    backend = next((name for name, kind in BUILT_IN.items() if isinstance(suite, kind)), "mooncake")
    return type(
        "Driver",
        (SchedulerCluster,),
        {"suite": suite, "backend": backend, "libraries": suite.libraries},
    )


def _part(name: str) -> Any:
    """A module of this package that imports SGLang."""
    return import_module(f"{__package__}.{name}")


class SchedulerCluster(EngineCluster):
    """The engines of one case. backend: their ``--disaggregation-transfer-backend``.

    worlds: the process groups of each engine, by its first rank. reopened: the rooms of retracted
    requests.
    """

    invariants = (*EngineCluster.invariants, "S3", "S4", "S6", "S7", "S12", "L2", "L6")
    faults = (*EngineCluster.faults, THREAD_HOLD)
    routes = ("prefill_lost", "decode_lost", "prefill_rejects", "decode_rejects")
    pipelines = True
    has_limits = True
    fields, implied = options.FIELDS, options.IMPLIED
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
    suite: ClassVar[BackendConformance]
    backend: ClassVar[str]

    @classmethod
    def prepare(cls) -> None:
        if cls.title:
            return
        _part("rank").install(cls.suite)
        lacking = {
            name for name, feature in options.FEATURES.items() if not _part("launch").has(feature)
        }
        lacking |= set() if cls.backend == "mooncake" else {"aux_over_tcp"}
        groups = (
            tuple(each for each in group if lacking.isdisjoint((each, *each.split("+"))))
            for group in options.GROUPS
        )
        cls.options = tuple(filter(None, groups))
        if cls.backend == "kvpoll":
            _part("host").adapt_kvpoll()
            cls.options += ((TRANSPORTS[0], *kvpoll_paths({})),)
        cls.title = title_of(cls.suite)

    @classmethod
    def prepare_deployment(cls, case: Case) -> None:
        if options.has_storage(case):
            _part("hicache").load_native_hash()

    @classmethod
    def traced_files(cls) -> Scope:
        classes = [each for each in cls.suite.classes() if isinstance(each, type)]
        return scope_of(classes, scheduler=(f"sglang.srt.{each}" for each in SCHEDULER))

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
        _part("fields").check(given.body())
        for side in SIDES:
            _part("launch").check(given.words(side))

    @classmethod
    def parts(cls, setup: Setup) -> tuple[Part, ...]:
        states: tuple[Part, ...] = ("window", "mamba")
        return "aux", *(part for part in states if part in setup.options)

    @classmethod
    def evicting_pages(cls, case: Case) -> int:
        return max(case.setup.pages(side) * options.has_hicache(case, side) for side in SIDES)

    def __init__(self, case: Case, processes: Any) -> None:
        super().__init__(case, processes)
        self.jobs: dict[int, Job] = {}
        self.worlds: dict[Node, Any] = {}
        self.reopened: set[int | None] = set()
        self._ranks: dict[str, Any] = {}
        self._servers: list[Any] = []

    def start(self, node: Node) -> Any:
        os.environ.update(options.environment(self.case), **{LAUNCHED: str(time.time_ns() // 1000)})
        os.environ["SGLANG_HICACHE_FILE_BACKEND_STORAGE_DIR"] = f"{self.folder}/hicache"
        if node.side == "bootstrap":
            self._servers.append(_part("launch").start_server(self.case, node, self.backend))
            return None
        self._ranks[node.name] = _part("rank").Rank(self, node)
        return self._ranks[node.name].loop

    def forget(self, side: str) -> None:
        super().forget(side)
        self._ranks = {name: each for name, each in self._ranks.items() if name in self.kernel}
        self.worlds = {node: each for node, each in self.worlds.items() if node.name in self.kernel}

    def submit(self, side: str, job: Job) -> None:
        self.jobs[job.number] = job
        self._front(side, job.engine(side)).submit(job)

    def abort(self, side: str, job: Job) -> None:
        self._front(side, job.engine(side)).abort(job)

    def command(self, side: str, kind: str, begins: bool) -> None:
        self._front(side, 0).command(kind, begins)

    def promises(self) -> list[Promise]:
        return promises_of(self.case, self.token_limit)

    def held(self) -> dict[str, dict[str, int]]:
        return {name: self._entered(name).held() for name in self.kernel if name in self._ranks}

    def survey_caches(self, run: Callable[[Callable[[], bool], float], None]) -> None:
        ranks = [rank for rank in self._ranks.values() if rank.host_pools.is_cache]
        if not ranks:
            return
        run(lambda: not self.holds_anything(), EVICTION_S)
        if self.holds_anything():
            return  # The survey has reported that, and its request may have host slots too.
        for rank in ranks:
            rank.empties_caches = True

        def left() -> dict[str, dict[str, int]]:
            used = {rank.node.name: rank.host_pools.used(with_cache=True) for rank in ranks}
            return {name: slots for name, slots in used.items() if any(slots.values())}

        for _ in range(EVICTIONS):
            for rank in ranks:
                if rank.front:
                    self._front(rank.node.side, rank.node.engine).command("flush", True)
            run(lambda: not left(), EVICTION_S)
        if not self.is_broken:
            for name, slots in left().items():
                self.surveyed(name, slots)

    def name_message(self, frames: tuple[bytes, ...]) -> str | None:
        """SGLang's backends name only some of their messages. NIXL's begin with a guard."""
        first, *rest = [each for each in frames if not each.endswith(b"MsgGuard")] or [b""]
        if first.isdigit():
            return "Status" if rest and rest[0].isdigit() else "Destination"
        return (
            "Register"
            if first == b"None"
            else first.decode()
            if first.isascii() and first.isupper()
            else None
        )

    def job_of(self, rid: str) -> Job:
        """The job with this request id of SGLang."""
        return self.jobs[int(rid.rpartition("-")[2])]

    def _entered(self, name: str) -> Any:
        self.kernel.enter(self.kernel[name])
        return self._ranks[name]

    def _front(self, side: str, engine: int) -> Any:
        return self._entered(self.case.topology.ranks(side, engine=engine)[0].name).front

    # -- turns

    def stir(self, node: Node) -> None:
        """A rank has got input or has computed, so its engine is not idle."""
        self.is_active = True
        if node.name in self._ranks:
            self._ranks[node.name].quiet = 0

    def has_work(self, node: Node) -> bool:
        """Whether any rank of a node's engine is not idle."""
        world = self._ranks[node.name].world
        return not all(each.is_idle for each in self._ranks.values() if each.world is world)

    def turn_order(self) -> list[str]:
        """Prefill steps between decode's TP ranks, so that they see different things."""
        return sorted(self._ranks, key=lambda name: (self._ranks[name].node.tp, name))

    def turn(self) -> None:
        kernel = self.kernel
        for name in (
            list(self._ranks) * TIMEOUT_TURNS * any(t <= kernel.clock.now for t in self.stops)
        ):
            if self._can_step(name):
                self._give_turn(name)
        now = kernel.clock.now
        super().turn()
        due = (
            t for name, each in self._ranks.items() if "/" in name for t in each.timeouts.values()
        )
        self.stops = [round(t + JUST_AFTER_S, 6) for t in due if t > now]
        self.is_only_polling = now > self.events[-1].t + QUIET_S or all(
            each.is_idle for each in self._ranks.values()
        )
