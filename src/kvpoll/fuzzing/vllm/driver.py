"""The cluster of vLLM engines. This module can be imported without vLLM."""

from __future__ import annotations

import os
import tempfile
from collections import Counter
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, ClassVar, Final, NamedTuple

from msgspec.structs import replace

from kvpoll.fuzzing import architecture
from kvpoll.fuzzing.case import (
    CALL_FAULTS,
    SIDES,
    THREAD_HOLD,
    Case,
    Node,
    Request,
    Setup,
    Topology,
)
from kvpoll.fuzzing.checks.hits import Promise
from kvpoll.fuzzing.generation.deployments import plain
from kvpoll.fuzzing.given import Given, merged, paths_in
from kvpoll.fuzzing.guidance.scope import Scope, scope_of
from kvpoll.fuzzing.limits import Conflict
from kvpoll.fuzzing.playing.cluster import Job
from kvpoll.fuzzing.playing.engine_cluster import EngineCluster
from kvpoll.fuzzing.virtual.kernel import Kernel
from kvpoll.fuzzing.vllm import leaks
from kvpoll.fuzzing.vllm.command import serve_command
from kvpoll.fuzzing.vllm.connectors import COMBINABLE, Connectors
from kvpoll.fuzzing.vllm.declaration import HOST, NAME, Config, Connector, Site
from kvpoll.fuzzing.vllm.promises import promises_of
from kvpoll.fuzzing.vllm.proxy import Legs
from kvpoll.fuzzing.vllm.queues import OVERDUE_S, Queues
from kvpoll.spec.invariants.catalogue import Observer, observed_by

if TYPE_CHECKING:
    from kvpoll.fuzzing.vllm.engine import Engine

ENVIRONMENT: Final = {
    "HF_HUB_OFFLINE": "1",
    "VLLM_NO_USAGE_STATS": "1",
    "OMP_NUM_THREADS": "1",
    "VLLM_USE_V2_MODEL_RUNNER": "1",
    "VLLM_HOST_IP": HOST,
    "VLLM_NIXL_SIDE_CHANNEL_HOST": HOST,
    "VLLM_SSM_CONV_STATE_LAYOUT": "DS",
    "no_proxy": "*",
}

FIELDS: Final[dict[str, Config]] = {
    "cache_salt": {},
    "stop_token": {},
    "prompt_logprobs": {"prompt_logprobs": 1},
}
IMPLIED: Final = {
    "--enable-prefix-caching": "prefix_cache",
    "--async-scheduling": "async_scheduling",
    "--speculative-config": "speculation",
    "-sc": "speculation",
    # With a connector, vLLM has context parallelism only for MLA.
    "--decode-context-parallel-size": "mla",
    "-dcp": "mla",
}
SCHEDULER_MODULES: Final = (
    "sched",
    "kv_cache_manager",
    "kv_cache_coordinator",
    "single_type_kv_cache_manager",
    "block_pool",
)
"""The modules of ``vllm.v1.core`` that guide a search."""


FEATURES_THAT_IMPORT: Final = frozenset({"mamba", "speculation", "prefix_cache"})
"""The options for which vLLM imports more modules. A warm-up case has them, so forks need not."""


class CoreId(NamedTuple):
    """Identifies an engine core: each DP rank has its own. engine: its number on that side."""

    side: str
    engine: int = 0
    dp_rank: int = 0


def vllm_over(
    config: Config, decode: Config | None = None, declared: Sequence[type[Connector]] = ()
) -> type[EngineCluster]:
    """Return the driver for a ``--kv-transfer-config``. Raises BadInput.

    decode: that side's configuration, if it differs.
    """
    paths = paths_in(config, decode, [declaration.paths for declaration in declared])
    attributes = {"connectors": Connectors(config, decode, declared), "paths": paths}
    return type("Driver", (VllmCluster,), attributes)


class VllmCluster(EngineCluster):
    """Each worker is a process, and the first of an engine also runs its core."""

    connectors: ClassVar[Connectors]
    invariants = observed_by(Observer.FUZZED_ENGINES, Observer.FUZZED_VLLM)
    targets = SIDES
    # No engine contacts a peer while it starts, so a late start would test nothing.
    faults = tuple(kind for kind in (*EngineCluster.faults, THREAD_HOLD) if kind != "late_start")
    has_rooms = False
    has_limits = True
    implied = IMPLIED
    combinable = COMBINABLE
    lookup_s = 20.0

    def __init__(self, case: Case, processes: Kernel) -> None:
        super().__init__(case, processes)
        self._engines: dict[CoreId, Engine] = {}
        self._restarts = Counter[tuple[str, int]]()  # By side and number of the engine.
        self._legs = Legs(self.connectors.proxy(), self._site)
        self._next_wake_t = 0.0
        self._queues = Queues(self, self._legs.discarded)

    @classmethod
    def prepare(cls) -> None:
        # vLLM reads some of these while it is imported.
        os.environ.update(ENVIRONMENT, VLLM_CACHE_ROOT=tempfile.mkdtemp())
        os.environ.setdefault("VLLM_LOGGING_LEVEL", "WARNING")
        import vllm
        from vllm.distributed.kv_transfer.kv_connector.v1.base import SupportsHMA

        cls._load_connectors()
        cls.title = f"vLLM {vllm.__version__}, {cls.connectors.title}"
        classes = cls.connectors.classes.values()
        has_groups = all(issubclass(connector, SupportsHMA) for connector in classes)
        cls.options = cls.connectors.options(has_groups)
        cls._declare_transfers(cls.connectors)
        cls._declare_caches(cls.connectors)

        plain_case = replace(plain(cls), steps=(Request(tokens=40),), given=Given())
        offered = {choice for group in cls.options for choice in group}
        importing = Setup(10, 10, 4, options=tuple(sorted(FEATURES_THAT_IMPORT & offered)))
        cls.warm_up = (plain_case, replace(plain_case, setup=importing))

    @classmethod
    def _load_connectors(cls) -> None:
        """Import the connectors, and give each virtual process its own copy of their globals."""
        from vllm.plugins import load_general_plugins

        # ``engine`` and ``partner`` are imported here so that all forks share them.
        from kvpoll.fuzzing.vllm import configs, engine, partner, platform  # noqa: F401

        platform.install()
        load_general_plugins()
        connectors = cls.connectors
        connectors.load(configs.connector_class)
        for connector_class in connectors.classes.values():
            platform.adopt(connector_class)
        connectors.adopt_packages()
        for declared in connectors.all:
            if declared.needs_cuda:
                package = connectors.classes[declared.given[NAME]].__module__.partition(".")[0]
                platform.show_cuda((package, *declared.private_packages))

    @classmethod
    def _declare_transfers(cls, connectors: Connectors) -> None:
        """Set the attributes from which the generator learns what the declarations allow."""
        cls.is_prefill_first = not connectors.proxy.is_concurrent
        cls.pipelines = all(declared.pipelines for declared in connectors.all)
        cls.routes = ("decode_lost", "decode_rejects", "local")
        if connectors.proxy.is_concurrent:
            cls.routes += ("prefill_lost", "prefill_rejects")
        cls.fields = merged(FIELDS, *(declared.fields for declared in connectors.all))

    @classmethod
    def _declare_caches(cls, connectors: Connectors) -> None:
        caches = connectors.caches
        cls.is_cache = connectors.has_only_caches
        cls.is_cache_shared = any(cache.is_shared for cache in caches)
        cls.cache_faults = ("transfer_slow",) if caches else ()
        if any(cache.can_fail for cache in caches):
            cls.cache_faults += ("transfer_fail", "transfer_partial")
        if any(cache.can_fail and cache.libraries for cache in caches):
            cls.cache_faults += CALL_FAULTS
        if cls.is_cache:
            # The engines do not know each other, so no failure has to reach the other (L2).
            cls.invariants = tuple(code for code in cls.invariants if code != "L2")

    @classmethod
    def traced_files(cls) -> Scope:
        packages = [name for declared in cls.connectors.all for name in declared.private_packages]
        scheduler = [f"vllm.v1.core.{name}" for name in SCHEDULER_MODULES]
        return scope_of(cls.connectors.classes.values(), packages, scheduler)

    @classmethod
    def check(cls, given: Given) -> None:
        from kvpoll.fuzzing.vllm import fields, flags

        architecture.overridden(given)
        fields.check(given.body())
        for side in SIDES:
            flags.parse(given.words(side))

    @classmethod
    def accepts(cls, topology: Topology) -> bool:
        has_dp = topology.prefill.dp > 1 or topology.decode.dp > 1
        has_decode_stages = topology.decode.pp > 1 and not topology.alone
        for declared in cls.connectors.all:
            if has_dp and not declared.data_parallel:
                return False
            if has_decode_stages and not declared.decode_pipelines:
                return False
        return super().accepts(topology)

    @classmethod
    def conflicts(cls, topology: Topology, setup: Setup) -> dict[str, Conflict]:
        return cls.connectors.conflicts(topology, setup.options)

    @classmethod
    def accepts_setup(cls, topology: Topology, setup: Setup) -> bool:
        is_described = architecture.agrees(cls.given, setup.options, cls.options)
        return is_described and cls.connectors.accepts(topology, setup.options)

    def start(self, node: Node) -> Callable[[], None] | None:
        core_id = CoreId(node.side, node.engine, node.dp)
        site = self._site(*core_id)
        os.environ.update(self.connectors.environment(site))
        if core_id not in self._engines:
            self._engines[core_id] = self._new_engine(core_id, site)
        return self._engines[core_id].start(node)

    def _new_engine(self, core_id: CoreId, site: Site) -> Engine:
        from kvpoll.fuzzing.vllm.configs import arguments
        from kvpoll.fuzzing.vllm.engine import Engine

        topology = self.case.topology
        nodes = topology.ranks(core_id.side, dp=core_id.dp_rank, engine=core_id.engine)
        transfer = self.connectors.complete(site, topology.alone)
        shown = dict(transfer)
        if topology.alone:
            del shown["engine_id"]  # No peer needs it.
        command = serve_command(arguments(self.case, site), shown, self.connectors.variables(site))
        self.evidence.commands.setdefault(core_id.side, command)
        return Engine(self, nodes, site, transfer, self._legs, self.connectors.may_lag)

    def _site(self, side: str, engine: int, dp_rank: int = 0) -> Site:
        restarts = self._restarts[side, engine]
        return self.connectors.site(self.case, side, engine, dp_rank, restarts, self.folder)

    def leg_timeout_s(self, side: str) -> float:
        return self.connectors.leg_timeout_s(self._site(side, 0))

    def submit(self, side: str, job: Job) -> None:
        self._engines[_core_of(side, job)].submit(job, self._legs.params(side, job))

    def abort(self, side: str, job: Job) -> None:
        if engine := self._engines.get(_core_of(side, job)):
            engine.abort(job)

    def command(self, side: str, kind: str, begins: bool) -> None:
        """Act as ``/reset_prefix_cache``; "retract" adds ``/pause?mode=keep`` and ``/resume``."""
        retracts = kind == "retract"
        for engine in self._first_engine(side):
            if begins:
                engine.call("reset_prefix_cache", retracts)
                if retracts:
                    engine.call("pause_scheduler", "keep", False)
            elif retracts:
                engine.call("resume_scheduler")

    def reset(self, side: str, preempts: bool) -> None:
        """Act as ``/reset_prefix_cache?reset_external=true``."""
        for engine in self._first_engine(side):
            engine.call("reset_prefix_cache", preempts, True)

    def _first_engine(self, side: str) -> list[Engine]:
        """Return all DP ranks of a side's first engine."""
        return [
            engine
            for core_id, engine in self._engines.items()
            if core_id.side == side and core_id.engine == 0
        ]

    def promises(self) -> list[Promise]:
        promises: list[Promise] = []
        for side in SIDES:
            engine = self._engines.get(CoreId(side))
            # With DP, the next request goes to another rank, which has a cache of its own.
            if engine and engine.core and self.case.topology.engine(side).dp == 1:
                site = self._site(side, 0)
                promises += promises_of(self, self.connectors, side, site, engine.scheduler)
        return promises

    def forget(self, side: str) -> None:
        super().forget(side)
        for dp_rank in range(self.case.topology.engine(side).dp):
            self._engines.pop(CoreId(side, dp_rank=dp_rank), None)
        self._restarts[side, 0] += 1

    def turn(self) -> None:
        super().turn()
        timers_end_t = self.events[-1].t + self.case.timeout_s + 2 * OVERDUE_S
        self.is_only_polling = self.kernel.clock.now > timers_end_t
        if not self.kernel.is_busy:
            self._queues.check(self._engines.values())

    def holds_anything(self) -> bool:
        """A connector can clear its tables only in a step, so this also wakes idle engines."""
        if not super().holds_anything():
            return False
        now = self.kernel.clock.now
        if now >= self._next_wake_t:
            self._next_wake_t = now + self.case.timeout_s + OVERDUE_S
            for engine in self._engines.values():
                if engine.core and not engine.core.has_work():
                    engine.wake()
        return True

    def held(self) -> dict[str, dict[str, int]]:
        started = [engine for engine in self._engines.values() if engine.core]
        held = {engine.name: leaks.of_scheduler(engine.scheduler) for engine in started}
        if any(held.values()):
            # A request that a scheduler still has explains the entries in the connectors' tables.
            return held
        for engine in started:
            for worker in engine.workers.all:
                held[worker.node.name] = leaks.tables(leaks.parts(worker.connector))
            scheduler_parts = leaks.parts(engine.scheduler.connector)
            held[engine.name].update(leaks.tables(scheduler_parts))
            held[engine.name].update(leaks.of_host_pools(scheduler_parts))
        return held


def _core_of(side: str, job: Job) -> CoreId:
    return CoreId(side, job.engine(side), job.dp(side))
