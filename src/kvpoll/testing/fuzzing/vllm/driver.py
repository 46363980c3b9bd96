"""The cluster of vLLM engines. This module can be imported without vLLM."""

from __future__ import annotations

import os
import tempfile
from collections import Counter
from collections.abc import Callable
from importlib import import_module
from typing import TYPE_CHECKING, Any, ClassVar, Final

from kvpoll.testing.fuzzing.case import SIDES, Case, Node, Request, Setup, Topology
from kvpoll.testing.fuzzing.playing.cluster import Job
from kvpoll.testing.fuzzing.playing.engine_cluster import EngineCluster
from kvpoll.testing.fuzzing.vllm import leaks
from kvpoll.testing.fuzzing.vllm.connectors import HOST, NAME, Config, Connectors, environment
from kvpoll.testing.fuzzing.vllm.proxy import CONCURRENT, Proxy
from kvpoll.testing.fuzzing.vllm.queues import OVERDUE_S, Queues

if TYPE_CHECKING:
    from kvpoll.testing.fuzzing.vllm.engine import Engine

ENVIRONMENT: Final = {
    "HF_HUB_OFFLINE": "1", "VLLM_NO_USAGE_STATS": "1", "OMP_NUM_THREADS": "1", "VLLM_USE_V2_MODEL_RUNNER": "1",
    "VLLM_HOST_IP": HOST, "VLLM_NIXL_SIDE_CHANNEL_HOST": HOST, "VLLM_SSM_CONV_STATE_LAYOUT": "DS", "no_proxy": "*",
}  # fmt: skip


def vllm_over(config: Config, decode: Config | None = None) -> type[EngineCluster]:
    """The driver for a ``--kv-transfer-config``. decode: that side's, if it differs. Raises BadInput."""
    return type("Driver", (VllmCluster,), {"connectors": Connectors(config, decode)})


class VllmCluster(EngineCluster):
    """Each worker is a process, and the first of an engine also runs its core."""

    connectors: ClassVar[Connectors]
    invariants = (*EngineCluster.invariants, "L2", "L6")
    targets = SIDES
    faults = tuple(kind for kind in EngineCluster.faults if kind != "late_start")  # no engine starts with a peer
    has_rooms = False
    batch, lookup_s = 16, 20.0

    def __init__(self, case: Case, processes: Any) -> None:
        super().__init__(case, processes)
        self._engines: dict[tuple[str, int], Engine] = {}
        self._restarts = Counter[tuple[str, int]]()
        self._proxy = Proxy(self.connectors.family, case.topology.prefill, case.timeout_s / 2)
        self._wake_t = 0.0
        self._queues = Queues(self)

    @classmethod
    def prepare(cls) -> None:
        os.environ.update(ENVIRONMENT, VLLM_CACHE_ROOT=tempfile.mkdtemp())
        os.environ.setdefault("VLLM_LOGGING_LEVEL", "WARNING")
        import vllm
        from vllm.distributed.kv_transfer.kv_connector.v1.base import SupportsHMA
        from vllm.plugins import load_general_plugins

        from kvpoll.testing.fuzzing.vllm import configs, engine, partner, platform  # noqa: F401

        platform.install()
        load_general_plugins()
        connectors = cls.connectors
        connectors.classes = {each[NAME]: configs.connector_class(each) for each in connectors.all}
        for each in connectors.classes.values():
            platform.adopt(each)
        if "OffloadingConnector" in connectors.classes:
            import_module("kvpoll.testing.fuzzing.vllm.offloading").install()
        cls.title = f"vLLM {vllm.__version__}, {connectors.title}"
        cls.is_prefill_first, cls.pipelines = connectors.family not in CONCURRENT, bool(connectors.family)
        cls.routes = (
            "decode_lost",
            "decode_rejects",
            "local",
            *["prefill_lost", "prefill_rejects"] * (not cls.is_prefill_first),
        )
        cls.options = connectors.options(all(issubclass(each, SupportsHMA) for each in connectors.classes.values()))
        if connectors.family:  # another connector may refuse these
            importing = {"mamba", "speculation", "prefix_cache"} & {each for group in cls.options for each in group}
            setups = Setup(10, 10, 4, ("async_scheduling",)), Setup(10, 10, 4, tuple(importing))
            cls.warm_up = tuple(Case(steps=(Request(tokens=40),), setup=each) for each in setups)

    @classmethod
    def accepts(cls, topology: Topology) -> bool:
        return super().accepts(topology) and topology.prefill.dp == topology.decode.dp == topology.decode.pp == 1

    @classmethod
    def accepts_setup(cls, topology: Topology, setup: Setup) -> bool:
        return cls.connectors.accepts(topology, setup.options)

    def start(self, node: Node) -> Callable[[], Any] | None:
        from kvpoll.testing.fuzzing.vllm.engine import Engine

        case, key = self.case, (node.side, node.engine)
        os.environ.update(environment(case, node))
        if key not in self._engines:
            nodes = case.topology.ranks(node.side, engine=node.engine)
            transfer = self.connectors.complete(case, node, self._restarts[key])
            self._engines[key] = Engine(self, nodes, transfer, self._proxy, self.connectors.may_lag(case.setup.options))
        return self._engines[key].start(node)

    def submit(self, side: str, job: Job) -> None:
        prefill = "prefill", job.engine("prefill")
        params = self._proxy.params(side, job, self.connectors.engine_id(*prefill, self._restarts[prefill]))
        self._engines[side, job.engine(side)].submit(job, params)

    def abort(self, side: str, job: Job) -> None:
        if engine := self._engines.get((side, job.engine(side))):
            engine.abort(job)

    def command(self, side: str, kind: str, begins: bool) -> None:
        """As ``/reset_prefix_cache``, and for "retract" also ``/pause?mode=keep`` and ``/resume``."""
        engine = self._engines[side, 0]
        if begins:
            engine.call("reset_prefix_cache", kind == "retract")
        if kind == "retract":
            engine.call("pause_scheduler", "keep", False) if begins else engine.call("resume_scheduler")

    def forget(self, side: str) -> None:
        super().forget(side)
        self._engines.pop((side, 0), None)
        self._restarts[side, 0] += 1

    def turn(self) -> None:
        super().turn()
        self.is_only_polling = self.kernel.clock.now > self.events[-1].t + self.case.timeout_s + 2 * OVERDUE_S
        if not self.kernel.is_busy:
            self._queues.look(self._engines.values())

    def holds_anything(self) -> bool:
        """A connector can clear its tables only in a step, so idle engines take one now and then."""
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
            found[engine.nodes[0].name].update(leaks.tables(leaks.parts(engine.core.scheduler.connector)))
        return found
