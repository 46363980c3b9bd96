"""The cluster of vLLM engines. This module can be imported without vLLM."""

from __future__ import annotations

import os
import tempfile
from collections import Counter
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, ClassVar, Final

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
from kvpoll.fuzzing.vllm import leaks
from kvpoll.fuzzing.vllm.command import serve_command
from kvpoll.fuzzing.vllm.connectors import COMBINABLE, Connectors
from kvpoll.fuzzing.vllm.declaration import HOST, NAME, Config, Connector, Site
from kvpoll.fuzzing.vllm.promises import promises_of
from kvpoll.fuzzing.vllm.proxy import Legs
from kvpoll.fuzzing.vllm.queues import OVERDUE_S, Queues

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
SCHEDULER: Final = (
    "sched",
    "kv_cache_manager",
    "kv_cache_coordinator",
    "single_type_kv_cache_manager",
    "block_pool",
)
"""The modules of ``vllm.v1.core`` that guide a search."""


def vllm_over(
    config: Config, decode: Config | None = None, declared: Sequence[type[Connector]] = ()
) -> type[EngineCluster]:
    """The driver for a ``--kv-transfer-config``. decode: that side's, if it differs. Raises
    BadInput.
    """
    paths = paths_in(config, decode, [each.paths for each in declared])
    return type(
        "Driver",
        (VllmCluster,),
        {"connectors": Connectors(config, decode, declared), "paths": paths},
    )


class VllmCluster(EngineCluster):
    """Each worker is a process, and the first of an engine also runs its core."""

    connectors: ClassVar[Connectors]
    invariants = (*EngineCluster.invariants, "L2", "L6")
    targets = SIDES
    # no engine starts with a peer
    faults = tuple(kind for kind in (*EngineCluster.faults, THREAD_HOLD) if kind != "late_start")
    has_rooms, has_limits, implied = False, True, IMPLIED
    combinable = COMBINABLE
    lookup_s = 20.0

    def __init__(self, case: Case, processes: Any) -> None:
        super().__init__(case, processes)
        # By side, number and DP rank.
        self._engines: dict[tuple[str, int, int], Engine] = {}
        self._restarts = Counter[tuple[str, int]]()
        self._proxy = Legs(self.connectors.proxy(), self._site)
        self._wake_t = 0.0
        self._queues = Queues(self, self._proxy.discarded)

    @classmethod
    def prepare(cls) -> None:
        os.environ.update(ENVIRONMENT, VLLM_CACHE_ROOT=tempfile.mkdtemp())
        os.environ.setdefault("VLLM_LOGGING_LEVEL", "WARNING")
        import vllm
        from vllm.distributed.kv_transfer.kv_connector.v1.base import SupportsHMA
        from vllm.plugins import load_general_plugins

        from kvpoll.fuzzing.vllm import configs, engine, partner, platform  # noqa: F401

        platform.install()
        load_general_plugins()
        connectors = cls.connectors
        connectors.load(configs.connector_class)
        for each in connectors.classes.values():
            platform.adopt(each)
        connectors.adopt_packages()
        for declared in (each for each in connectors.all if each.needs_cuda):
            own = connectors.classes[declared.given[NAME]].__module__.partition(".")[0]
            platform.show_cuda((own, *declared.private_packages))
        cls.title = f"vLLM {vllm.__version__}, {connectors.title}"
        cls.options = connectors.options(
            all(issubclass(each, SupportsHMA) for each in connectors.classes.values())
        )
        cls._declare(connectors)
        first = replace(plain(cls), steps=(Request(tokens=40),), given=Given())
        importing = {"mamba", "speculation", "prefix_cache"} & {
            each for group in cls.options for each in group
        }
        cls.warm_up = first, replace(first, setup=Setup(10, 10, 4, tuple(sorted(importing))))

    @classmethod
    def _declare(cls, connectors: Connectors) -> None:
        """Tell the generator what the declarations allow."""
        caches, is_concurrent = connectors.caches, connectors.proxy.is_concurrent
        cls.is_prefill_first, cls.pipelines = (
            not is_concurrent,
            all(each.pipelines for each in connectors.all),
        )
        cls.routes = ("decode_lost", "decode_rejects", "local")
        if is_concurrent:
            cls.routes += ("prefill_lost", "prefill_rejects")
        cls.fields = merged(FIELDS, *(each.fields for each in connectors.all))
        cls.is_cache, cls.is_cache_shared = (
            caches == connectors.all,
            any(each.is_shared for each in caches),
        )
        failures = ("transfer_fail", "transfer_partial") * any(each.can_fail for each in caches)
        cls.cache_faults = ("transfer_slow", *failures) * bool(caches)
        if any(cache.can_fail and cache.libraries for cache in caches):
            cls.cache_faults += CALL_FAULTS
        if cls.is_cache:  # the engines do not know each other, so no failure has to reach the other
            cls.invariants = tuple(each for each in cls.invariants if each != "L2")

    @classmethod
    def traced_files(cls) -> Scope:
        packages = [name for each in cls.connectors.all for name in each.private_packages]
        return scope_of(
            cls.connectors.classes.values(),
            packages,
            (f"vllm.v1.core.{each}" for each in SCHEDULER),
        )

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

    def start(self, node: Node) -> Callable[[], Any] | None:
        from kvpoll.fuzzing.vllm.configs import arguments
        from kvpoll.fuzzing.vllm.engine import Engine

        case, key = self.case, (node.side, node.engine, node.dp)
        os.environ.update(self.connectors.environment(site := self._site(*key)))
        if key not in self._engines:
            nodes = case.topology.ranks(node.side, dp=node.dp, engine=node.engine)
            transfer, lags = (
                self.connectors.complete(site, case.topology.alone),
                self.connectors.may_lag,
            )
            shown = {
                key: value
                for key, value in transfer.items()
                if key != "engine_id" or not case.topology.alone
            }
            command = serve_command(arguments(case, site), shown, self.connectors.variables(site))
            self.evidence.commands.setdefault(node.side, command)
            self._engines[key] = Engine(self, nodes, site, transfer, self._proxy, lags)
        return self._engines[key].start(node)

    def _site(self, side: str, engine: int, dp_rank: int = 0) -> Site:
        return self.connectors.site(
            self.case, side, engine, dp_rank, self._restarts[side, engine], self.folder
        )

    def leg_timeout_s(self, side: str) -> float:
        return self.connectors.leg_timeout_s(self._site(side, 0))

    def submit(self, side: str, job: Job) -> None:
        self._engines[side, job.engine(side), job.dp(side)].submit(
            job, self._proxy.params(side, job)
        )

    def abort(self, side: str, job: Job) -> None:
        if engine := self._engines.get((side, job.engine(side), job.dp(side))):
            engine.abort(job)

    def command(self, side: str, kind: str, begins: bool) -> None:
        """As ``/reset_prefix_cache``, and for "retract" also ``/pause?mode=keep``
        and ``/resume``.
        """
        for engine in self._dp_ranks(side):
            if begins:
                engine.call("reset_prefix_cache", kind == "retract")
            if kind == "retract" and begins:
                engine.call("pause_scheduler", "keep", False)
            elif kind == "retract":
                engine.call("resume_scheduler")

    def _dp_ranks(self, side: str) -> list[Engine]:
        """Return the cores of a side's first engine."""
        return [engine for key, engine in self._engines.items() if key[:2] == (side, 0)]

    def reset(self, side: str, preempts: bool) -> None:
        """As ``/reset_prefix_cache?reset_external=true``."""
        for engine in self._dp_ranks(side):
            engine.call("reset_prefix_cache", preempts, True)

    def promises(self) -> list[Promise]:
        found: list[Promise] = []
        for side in SIDES:
            engine = self._engines.get((side, 0, 0))
            # With DP, the next request goes to another rank, which has a cache of its own.
            if engine and engine.core and self.case.topology.engine(side).dp == 1:
                found += promises_of(
                    self, self.connectors, side, self._site(side, 0), engine.core.scheduler
                )
        return found

    def forget(self, side: str) -> None:
        super().forget(side)
        for dp_rank in range(self.case.topology.engine(side).dp):
            self._engines.pop((side, 0, dp_rank), None)
        self._restarts[side, 0] += 1

    def turn(self) -> None:
        super().turn()
        self.is_only_polling = (
            self.kernel.clock.now > self.events[-1].t + self.case.timeout_s + 2 * OVERDUE_S
        )
        if not self.kernel.is_busy:
            self._queues.look(self._engines.values())

    def holds_anything(self) -> bool:
        """A connector can clear its tables only in a step, so idle engines take one now
        and then.
        """
        if (holds := super().holds_anything()) and self.kernel.clock.now >= self._wake_t:
            self._wake_t = self.kernel.clock.now + self.case.timeout_s + OVERDUE_S
            for engine in self._engines.values():
                if engine.core and not engine.core.has_work():
                    engine.wake()
        return holds

    def held(self) -> dict[str, dict[str, int]]:
        """A request that a scheduler still has explains the entries in the connectors' tables."""
        engines = [each for each in self._engines.values() if each.core]
        found = {each.nodes[0].name: leaks.of_scheduler(each.core.scheduler) for each in engines}
        for engine in () if any(found.values()) else engines:
            for worker in engine.workers.all:
                found[worker.node.name] = leaks.tables(leaks.parts(worker.connector))
            parts = leaks.parts(engine.core.scheduler.connector)
            found[engine.nodes[0].name].update(leaks.tables(parts))
            found[engine.nodes[0].name].update(leaks.of_host_pools(parts))
        return found
