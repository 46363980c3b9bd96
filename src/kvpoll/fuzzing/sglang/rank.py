"""Runs one of SGLang's schedulers, an iteration in each turn, and observes it through hooks."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import TYPE_CHECKING, ClassVar, Final, NamedTuple

from kvpoll.fuzzing.backend.declaration import Backend
from kvpoll.fuzzing.case import Node
from kvpoll.fuzzing.checks import tables
from kvpoll.fuzzing.playing.cluster import Job
from kvpoll.fuzzing.sglang import (
    collectives,
    events,
    front,
    heartbeats,
    hicache,
    host,
    launch,
    model,
    transfers,
)
from kvpoll.fuzzing.sglang.host_pools import HostPools
from kvpoll.fuzzing.sglang.pools import Pools
from kvpoll.fuzzing.system.rebinding import around
from kvpoll.fuzzing.virtual import private
from kvpoll.spec import trace

# isort: split
from sglang.srt.managers.scheduler import Scheduler
from sglang.srt.model_executor.model_runner import ModelRunner, ModelRunnerOutput

if TYPE_CHECKING:
    from sglang.srt.managers.schedule_batch import Req, ScheduleBatch
    from sglang.srt.model_executor.forward_batch_info import ForwardBatch

    from kvpoll.fuzzing.sglang.cluster import SGLangCluster

QUEUES: Final = {
    "prefill_bootstrap": ("disagg_prefill_bootstrap_queue.queue",),
    "prefill_inflight": ("disagg_prefill_inflight_queue", "disagg_prefill_transfer_queue"),
    "decode_prealloc": (
        "disagg_decode_prealloc_queue.queue",
        "disagg_decode_prealloc_queue.pending_reqs",
    ),
    "decode_retracted": (
        "disagg_decode_prealloc_queue.retracted_queue",
        "disagg_decode_prealloc_queue.held_rebootstrap_reqs",
    ),
    "decode_transfer": ("disagg_decode_transfer_queue.queue",),
    "waiting": ("waiting_queue",),
}
"""By a queue's name in a trace, the attributes of a scheduler that hold it, in any release."""

NO_QUEUE: Final = ""

SETTLING_STEPS: Final = 3
"""After a change, the engine counts as busy for this many steps for each pipeline stage."""


class Rank:
    """A scheduler, with what observes it. The constructor starts it, in its own process.

    * loop: its event loop.
    * front: the engine's, if this is its first rank.
    * timeouts: when the timeout of each live request is due.
    * quiet_steps: how many iterations have passed without a change.
    * evicts_on_flush: a flush evicts all that it can instead.
    """

    here: ClassVar[Rank | None] = None
    """The rank of the calling process."""

    def __init__(self, cluster: SGLangCluster, node: Node) -> None:
        self._cluster = cluster
        self.node = node
        engine = cluster.case.topology.engine(node.side)
        first_rank = cluster.case.topology.ranks(node.side, engine=node.engine)[0]
        self.world = cluster.worlds.setdefault(first_rank, collectives.World(cluster))
        collectives.ThisProcess.world = self.world
        self.front = front.Front(cluster, node) if node == first_rank else None
        self._scheduler, self.loop = launch.start_scheduler(cluster.case, node, cluster.backend)
        command = launch.command(cluster.case, node, cluster.backend)
        cluster.evidence.commands.setdefault(node.side, command)

        if node.side == "prefill":
            self._manager = self._scheduler.disagg_prefill_bootstrap_queue.kv_manager
        else:
            self._manager = self._scheduler.disagg_decode_prealloc_queue.kv_manager
        self.transfers = transfers.Transfers(cluster, node.name, self._manager)
        cluster.tables.owners.append(self._manager)
        heartbeats.watch(self._manager, cluster.calls)

        self._jobs: dict[Req, Job] = {}  # Of every request that the scheduler has had.
        self._queue_of: dict[Req, str] = {}  # Of those that it still has.
        self.timeouts: dict[Req, float] = {}
        self._batch: list[Req] = []

        runner = self._scheduler.tp_worker.model_runner
        self._model = model.Model(runner, cluster.memory, node.tp, engine.tp)
        self._pools = Pools(self._scheduler, self._model, cluster.memory, self._jobs)
        self.host_pools = HostPools(self._scheduler)
        self.evicts_on_flush = False
        self._set_up_lag(stages=engine.pp)
        cluster.token_limit = min(cluster.token_limit, self._pools.token_limit())

        # A real model's collectives need all of these ranks to compute the same batches.
        self._forward_group = collectives.Group(f"dp{node.dp}", range(engine.tp * engine.pp))
        self._settling_steps = SETTLING_STEPS * engine.pp
        self._holds_memory = False
        self.quiet_steps = 0
        Rank.here = self

    def _set_up_lag(self, stages: int) -> None:
        """With the option "device_lag", let the device run as late as the scheduler allows."""
        side = self.node.side
        has_overlap = "--disable-overlap-schedule" not in self._cluster.evidence.commands[side]
        # ``lag_decode`` follows only the event loop of a single stage.
        can_lag = has_overlap and (side == "prefill" or stages == 1)
        lags = can_lag and "device_lag" in self._cluster.case.setup.options
        self._model.lags = lags
        hicache.Kernels.lags = lags
        if lags and side == "decode":
            self._model.is_discarded = self._is_discarded
            events.lag_decode(self._scheduler)

    @property
    def is_idle(self) -> bool:
        """Whether it has had no request, and no page in use, for some steps."""
        has_settled = self.quiet_steps > self._settling_steps
        return has_settled and not self._queue_of and not self._holds_memory

    def held(self) -> dict[str, int]:
        """Return what the scheduler and the backend's manager hold now."""
        queues = {f"{queue}_queue": len(self._members(queue)) for queue in QUEUES}
        return self._used() | queues | tables.requests_in(self._manager, tables.is_room)

    def _used(self) -> dict[str, int]:
        return self._pools.used() | self.host_pools.used() | self.host_pools.unfinished()

    # -- hooks: each gets SGLang's method, and then that method's arguments

    def _receive(self, original: host.Hook, *args: object, **kwargs: object) -> object:
        """Begin an iteration when this rank gets its turn.

        The rank that reads the socket waits before it does so. The others get the requests in a
        collective with it, so they wait afterwards.
        """
        cluster = self._cluster
        self._trace_queue_moves()
        self.quiet_steps += 1
        if self.quiet_steps <= self._settling_steps - SETTLING_STEPS:
            # A change may still be on its way through the other stages.
            cluster.is_active = True
        reads_socket = self.node.tp == 0 and self.node.pp == 0
        if reads_socket:
            cluster.await_turn(functools.partial(cluster.has_work, self.node))
        received = original(*args, **kwargs)
        if not reads_socket:
            cluster.await_turn()
        if cluster.backend != "kvpoll":  # kvpoll begins a step in its own hooks.
            cluster.suite.begin_step(self._manager)
        elif self.node.side == "prefill":
            # kvpoll has no table of statuses to watch, and SGLang does not poll its waiting queue.
            for request in self._members("waiting"):
                request.disagg_kv_sender.poll()
        return received

    def _add(
        self,
        original: host.Hook,
        scheduler: Scheduler,
        request: Req,
        *args: object,
        **kwargs: object,
    ) -> object:
        job = self._cluster.job_of(request.rid)
        # Prefill computes a retracted request again under decode's id, which is no new arrival.
        if request not in self._jobs and request.rid.startswith(self.node.side):
            self.transfers.arriving = job
        self._jobs[request] = job
        self._queue_of.setdefault(request, NO_QUEUE)
        self._restart_timeout(request)
        result = original(scheduler, request, *args, **kwargs)
        if self.transfers.arriving is not None and request.finished():
            self.transfers.rejected(job)
        self.transfers.arriving = None
        return result

    def _run_batch(
        self,
        original: host.Hook,
        scheduler: Scheduler,
        batch: ScheduleBatch,
        *args: object,
        **kwargs: object,
    ) -> object:
        """Remember the batch's requests, which the model runner is not given."""
        self._batch = list(batch.reqs)
        return original(scheduler, batch, *args, **kwargs)

    def _forward(
        self,
        original: host.Hook,
        runner: ModelRunner,
        batch: ForwardBatch,
        *args: object,
        **kwargs: object,
    ) -> ModelRunnerOutput:
        """Run our model instead of SGLang's."""
        requests = [] if batch.forward_mode.is_idle() else self._batch
        jobs = [self._cluster.job_of(request.rid) for request in requests]
        if jobs:
            shape = [*(job.number for job in jobs), len(batch.input_ids)]
            self._forward_group.enter("forward", shape)
            self._cluster.mark_active(self.node)
        # SGLang replaces the prompt of a rejected request by token 0, and may still compute it.
        checked = [
            job if request.origin_input_ids[0] else None
            for request, job in zip(requests, jobs, strict=True)
        ]
        output = self._model.forward(batch, checked)
        return ModelRunnerOutput(logits_output=output, can_run_graph=False)

    def _flush(self, original: Callable[..., bool], *args: object, **kwargs: object) -> bool:
        """Flush, or evict. HiCache asserts that all ranks evict in one step, as they flush."""
        if not self.evicts_on_flush:
            return original(*args, **kwargs)
        self.host_pools.evict()
        return True

    # -- following the requests

    def _restart_timeout(self, request: Req) -> None:
        self.timeouts[request] = self._cluster.kernel.clock.now + self._cluster.case.timeout_s

    def _is_discarded(self, job: Job) -> bool:
        """With overlap scheduling, a request that has ended is still in one more pass."""
        requests = [request for request, owner in self._jobs.items() if owner is job]
        return all(request.finished() or request.is_retracted for request in requests)

    def _trace_queue_moves(self) -> None:
        """Emit an event for each request that has changed its queue or left the scheduler."""
        if self._queue_of:
            queue_now = {request: queue for queue in QUEUES for request in self._members(queue)}
            for request in list(self._queue_of):
                self._trace_move(request, queue_now.get(request, NO_QUEUE))
        if self._holds_memory and not self._queue_of:
            self._holds_memory = any(self._used().values())

    def _trace_move(self, request: Req, after: str) -> None:
        before = self._queue_of[request]
        if after != before:
            self._queue_of[request] = after
            self.quiet_steps = 0
            self._cluster.emit(trace.Queued, self.node.name, self._jobs[request].rid, before, after)
            if after == "decode_transfer":
                self._restart_timeout(request)
        if after == NO_QUEUE and not self._is_running(request):
            self._trace_release(request)

    def _trace_release(self, request: Req) -> None:
        job = self._jobs[request]
        del self._queue_of[request]
        del self.timeouts[request]
        self.quiet_steps = 0
        self._holds_memory = True  # Until the pools show otherwise.
        self._cluster.emit(trace.Released, self.node.name, "kv", job.incarnation, (), 0)
        reason = request.finished_reason
        cause = front.cause_of(reason.to_json()) if reason else "aborted"
        if cause:
            self.transfers.dropped(job, cause)

    def _members(self, queue: str) -> list[Req]:
        entries: list[object] = []
        for path in QUEUES[queue]:
            holder = self._scheduler
            for name in path.split("."):
                holder = getattr(holder, name, None)
            entries += holder or ()
        # Decode's queues wrap each request.
        return [getattr(entry, "req", entry) for entry in entries]

    def _is_running(self, request: Req) -> bool:
        scheduler = self._scheduler
        micro_batches = (*getattr(scheduler, "mbs", ()), *getattr(scheduler, "running_mbs", ()))
        batches = (scheduler.running_batch, scheduler.last_batch, *micro_batches)
        is_batched = any(request in batch.reqs for batch in batches if batch)
        return not request.finished() and (is_batched or request is scheduler.chunked_req)


class _Hook(NamedTuple):
    """A method to wrap, and the unbound method of ``Rank`` or ``Transfers`` that wraps it."""

    owner: type
    name: str
    method: host.Hook


def install(suite: Backend) -> None:
    """Adapt SGLang, and hook its classes and those of the backend."""
    host.install(model.Shell)
    classes = suite.classes()  # Called once, because each call may define new classes.
    launch.install(suite, classes)
    private.variable(Rank, "here")
    # Older schedulers receive their requests themselves.
    receiver = host.find("managers.scheduler_components.request_receiver:SchedulerRequestReceiver")
    scheduler_hooks = [
        _Hook(receiver or Scheduler, "recv_requests", Rank._receive),
        _Hook(Scheduler, "_add_request_to_queue", Rank._add),
        _Hook(Scheduler, "run_batch", Rank._run_batch),
        _Hook(Scheduler, "flush_cache", Rank._flush),
        _Hook(ModelRunner, "forward", Rank._forward),
    ]
    # List all hooks before wrapping anything, because wrapping hides the aliases of a method.
    transfer_hooks = [
        _Hook(transfer_class, name, method)
        for transfer_class in (classes.sender, classes.receiver)
        for name, method in transfers.hooks_for(transfer_class)
    ]
    for owner, name, method in scheduler_hooks:
        around(owner, name, functools.partial(_call_on_rank, method))
    for owner, name, method in transfer_hooks:
        around(owner, name, functools.partial(_call_on_transfers, method))


def _call_on_rank(method: host.Hook, /, *args: object, **kwargs: object) -> object:
    return method(Rank.here, *args, **kwargs)


def _call_on_transfers(method: host.Hook, /, *args: object, **kwargs: object) -> object:
    assert Rank.here is not None, "only a started scheduler makes senders and receivers"
    return method(Rank.here.transfers, *args, **kwargs)
