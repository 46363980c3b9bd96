"""Builds the cluster of a run that uses optional mechanisms."""

from __future__ import annotations

from kvpoll.sim.hooks import SchedulerHooks, TransportHooks
from kvpoll.sim.hooks.chain import Chains
from kvpoll.sim.inputs.faults import Fault
from kvpoll.sim.inputs.model import Model
from kvpoll.sim.schedulers.lockstep import LockstepGroup
from kvpoll.sim.schedulers.worker import Worker
from kvpoll.sim.simulator.cluster import Cluster, Fleet
from kvpoll.sim.simulator.engines import DecodeEngine, PrefillEngine
from kvpoll.sim.simulator.injector import Injector
from kvpoll.sim.simulator.mechanisms.network import FallibleNetwork
from kvpoll.sim.simulator.mechanisms.prefill import DetailedPrefill
from kvpoll.sim.simulator.mechanisms.pull_engines import HolderEngine, ReaderEngine
from kvpoll.sim.simulator.mechanisms.recompute import ComputingDecode
from kvpoll.sim.simulator.mechanisms.router import RetryingRouter
from kvpoll.sim.simulator.mechanisms.stage import MESSAGE_FIELD, MechanismContext
from kvpoll.sim.simulator.mechanisms.transport import DetailedTransport
from kvpoll.sim.simulator.world import World


class DetailedCluster(Cluster):
    """Gives a cluster's network, transport, router and schedulers the optional mechanisms."""

    transport: DetailedTransport
    router: RetryingRouter

    def __init__(self, world: World, model: Model, chains: Chains, faults: list[Fault]) -> None:
        """Build the cluster. Raises HookError for hooks that it cannot apply."""
        stage = MechanismContext(world, model)
        self.stage = stage
        self.pulls = stage.chooses("transfer", "pull")
        if self.pulls:
            chains.require_none(SchedulerHooks, "the schedulers of transfer=pull have no hooks")
        stage.chains = chains
        # The router and the transport do not exist yet, so these functions look them up later.
        chains.retry = lambda request, same_room: self.router.retry(request, same_room)
        self.network = FallibleNetwork(stage, lambda node: self.transport.hooks_of(node))
        world.network = self.network
        alters_messages = any(fault.kind.name == MESSAGE_FIELD for fault in faults)
        self.network.is_hooked = chains.has(TransportHooks) or alters_messages
        super().__init__(world)
        stage.injector = Injector(self, faults)

    def make_transport(self) -> DetailedTransport:
        return DetailedTransport(self.stage, self.worker, self.network.transmit)

    def make_prefill(self, number: int) -> PrefillEngine:
        return HolderEngine(self.stage, number) if self.pulls else _Prefill(self, number)

    def make_decode(self, number: int) -> DecodeEngine:
        if self.pulls:
            return ReaderEngine(self.stage, self.transport, number)
        return _Decode(self, number)

    def make_router(self) -> RetryingRouter:
        fleet = Fleet(self)
        fleet.prefill_first |= self.pulls
        return RetryingRouter(self.stage, fleet, self.make_health())


class _Prefill(PrefillEngine):
    def __init__(self, cluster: DetailedCluster, number: int) -> None:
        super().__init__(cluster.world, number)
        self.cluster = cluster
        # An optimistic prefill computes ahead of decode, whatever the router does
        self.prefill_first |= cluster.stage.model.optimistic_prefill

    def make_worker(self, group: LockstepGroup, node: str, cp: int, tp: int) -> Worker:
        return DetailedPrefill(self.cluster.stage, self, group, node, tp, cp)


class _Decode(DecodeEngine):
    def __init__(self, cluster: DetailedCluster, number: int) -> None:
        super().__init__(cluster.world, number)
        self.cluster = cluster

    def make_worker(self, group: LockstepGroup, node: str, cp: int, tp: int) -> Worker:
        cluster = self.cluster
        return ComputingDecode(cluster.stage, cluster.router, cluster.transport, self, group, node)
