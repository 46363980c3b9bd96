"""One of SGLang's schedulers, whose event loop runs one iteration in each turn, and the hooks that
observe it.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, ClassVar, Final

from kvpoll.fuzzing.case import Node
from kvpoll.fuzzing.checks import polls, tables
from kvpoll.fuzzing.playing.cluster import Job
from kvpoll.fuzzing.sglang import (
    collectives,
    contract,
    events,
    front,
    heartbeats,
    hicache,
    host,
    launch,
    model,
)
from kvpoll.fuzzing.sglang.host_pools import HostPools
from kvpoll.fuzzing.sglang.pools import Pools
from kvpoll.fuzzing.virtual import private
from kvpoll.spec import trace
from kvpoll.testing.backend import BackendConformance
from kvpoll.testing.backend_cluster import NAMES

# isort: split
from sglang.srt.managers.scheduler import Scheduler
from sglang.srt.model_executor.model_runner import ModelRunner, ModelRunnerOutput

if TYPE_CHECKING:
    from kvpoll.fuzzing.sglang.driver import SchedulerCluster

QUEUES: Final = {
    "prefill_bootstrap": ("disagg_prefill_bootstrap_queue.queue",),
    "prefill_inflight": ("disagg_prefill_inflight_queue", "disagg_prefill_transfer_queue"),
    "decode_prealloc": (
        "disagg_decode_prealloc_queue.queue",
        "disagg_decode_prealloc_queue.pending_reqs",
    ),
    "decode_retracted": (
        "disagg_decode_prealloc_queue.retracted_queue",
        ("disagg_decode_prealloc_queue.held_rebootstrap_reqs"),
    ),
    "decode_transfer": ("disagg_decode_transfer_queue.queue",),
    "waiting": ("waiting_queue",),
}
"""The attributes of a scheduler that hold requests, in any release."""

SETTLING_STEPS: Final = 3
"""After a change, each pipeline stage adds so many steps in which the engine counts as busy."""


class Rank:
    """own: that of the calling process. timeouts: when those of its requests are due. quiet: steps
    without a change. empties_caches: a flush evicts all that it can instead.
    """

    own: ClassVar[Any] = None

    def __init__(self, cluster: SchedulerCluster, node: Node) -> None:
        self._cluster, self.node, topology = cluster, node, cluster.case.topology
        engine, first = topology.engine(node.side), topology.ranks(node.side, engine=node.engine)[0]
        self.world = collectives.Own.world = cluster.worlds.setdefault(
            first, collectives.World(cluster)
        )
        self.front = front.Front(cluster, node) if node == first else None
        self._scheduler, self.loop = launch.start_scheduler(cluster.case, node, cluster.backend)
        command = cluster.evidence.commands.setdefault(
            node.side, launch.command(cluster.case, node, cluster.backend)
        )
        queue = (
            "disagg_prefill_bootstrap_queue"
            if node.side == "prefill"
            else "disagg_decode_prealloc_queue"
        )
        self._manager = getattr(self._scheduler, queue).kv_manager
        self._polls = polls.Polls(cluster, node.name, cluster.jobs)
        self._contract = contract.Contract(cluster.calls)
        polls.watch_statuses(self._manager, self._stored)
        cluster.tables.owners.append(self._manager)
        heartbeats.watch(self._manager, cluster.calls)
        self._jobs: dict[Any, Job] = {}  # by SGLang's request
        self._places: dict[Any, str] = {}  # the queue of each that the scheduler still has
        # the number of each sender or receiver that is followed
        self._transfers: dict[Any, int] = {}
        self._arriving: Job | None = None
        self._model = model.Model(
            self._scheduler.tp_worker.model_runner, cluster.memory, node.tp, engine.tp
        )
        self._pools = Pools(self._scheduler, self._model, cluster.memory, self._jobs.items)
        self.host_pools = HostPools(self._scheduler)
        self.empties_caches = False
        self._model.lags = (
            "device_lag" in cluster.case.setup.options
            and "--disable-overlap-schedule" not in command
            # ``lag_decode`` follows only the event loop of a single stage.
            and (node.side == "prefill" or engine.pp == 1)
        )
        hicache.Kernels.lag = self._model.lags
        if self._model.lags and node.side == "decode":
            self._model.is_discarded = self._is_discarded
            events.lag_decode(self._scheduler)
        cluster.token_limit = min(cluster.token_limit, self._pools.token_limit())
        self._passes = collectives.Group(f"dp{node.dp}", range(engine.tp * engine.pp))
        self._batch: list[Any] = []
        self._settling, self._holds_memory = SETTLING_STEPS * engine.pp, False
        self.timeouts: dict[Any, float] = {}
        self.quiet, Rank.own = 0, self

    @property
    def is_idle(self) -> bool:
        """Whether it has had no request, and no page in use, for some steps."""
        return self.quiet > self._settling and not self._places and not self._holds_memory

    def held(self) -> dict[str, int]:
        """What the scheduler and the backend's manager hold now."""
        queues = {f"{queue}_queue": len(self._members(queue)) for queue in QUEUES}
        return self._used() | queues | tables.requests_in(self._manager, tables.is_room)

    def _used(self) -> dict[str, int]:
        return self._pools.used() | self.host_pools.used() | self.host_pools.unfinished()

    # -- the event loop

    def _receive(self, receive: Callable[..., Any], *arguments: Any, **more: Any) -> Any:
        """An iteration begins. The rank that reads the socket waits for its turn first, and the
        others afterwards.
        """
        cluster, is_reader = self._cluster, not (self.node.tp or self.node.pp)
        self._note_moves()
        self.quiet += 1
        cluster.is_active |= self.quiet <= self._settling - SETTLING_STEPS
        if is_reader:
            cluster.await_turn(functools.partial(cluster.has_work, self.node))
        received = receive(*arguments, **more)
        if not is_reader:
            cluster.await_turn()
        if cluster.backend != "kvpoll":  # which has its own hooks
            cluster.suite.begin_step(self._manager)
        elif self.node.side == "prefill":
            # it has no table of statuses, and SGLang does not poll its waiting queue
            for request in self._members("waiting"):
                request.disagg_kv_sender.poll()
        return received

    def _add(
        self, add: Callable[..., Any], scheduler: Any, request: Any, *rest: Any, **more: Any
    ) -> Any:
        job = self._cluster.job_of(request.rid)
        if request not in self._jobs and request.rid.startswith(self.node.side):
            self._arriving = job
        self._jobs[request] = job
        self._places.setdefault(request, "")
        self.timeouts[request] = self._cluster.kernel.clock.now + self._cluster.case.timeout_s
        result = add(scheduler, request, *rest, **more)
        if self._arriving is not None and request.finished():
            self._polls.rejected(job.number, "rejected")
        self._arriving = None
        return result

    def _run_batch(
        self, run: Callable[..., Any], scheduler: Any, batch: Any, *rest: Any, **more: Any
    ) -> Any:
        self._batch = list(batch.reqs)
        return run(scheduler, batch, *rest, **more)

    def _forward(self, _: Any, runner: Any, batch: Any, *rest: Any, **more: Any) -> Any:
        """SGLang replaces the prompt of a request that it has rejected, and may still
        compute it.
        """
        requests = [] if batch.forward_mode.is_idle() else self._batch
        jobs = [self._cluster.job_of(each.rid) for each in requests]
        if jobs:
            self._passes.enter("forward", [*(job.number for job in jobs), len(batch.input_ids)])
            self._cluster.stir(self.node)
        checked = [
            job if each.origin_input_ids[0] else None
            for each, job in zip(requests, jobs, strict=True)
        ]
        return ModelRunnerOutput(
            logits_output=self._model.forward(batch, checked), can_run_graph=False
        )

    def _flush(self, flush: Callable[..., bool], *arguments: Any, **more: Any) -> bool:
        """Flush, or evict. HiCache asserts that all ranks evict in one step, as they flush."""
        if not self.empties_caches:
            return flush(*arguments, **more)
        self.host_pools.evict()
        return True

    def _is_discarded(self, job: Job) -> bool:
        """With overlap scheduling, a request that has ended is still in one more pass."""
        return all(
            each.finished() or each.is_retracted for each, its in self._jobs.items() if its is job
        )

    def _note_moves(self) -> None:
        cluster, name = self._cluster, self.node.name
        places = (
            {request: queue for queue in QUEUES for request in self._members(queue)}
            if self._places
            else {}
        )
        for request, before in list(self._places.items()):
            job, after = self._jobs[request], places.get(request, "")
            if after != before:
                self._places[request], self.quiet = after, 0
                cluster.emit(trace.Queued, name, job.rid, before, after)
                if after == "decode_transfer":
                    self.timeouts[request] = cluster.kernel.clock.now + cluster.case.timeout_s
            if not after and not self._is_running(request):
                del self._places[request], self.timeouts[request]
                self.quiet, self._holds_memory, reason = 0, True, request.finished_reason
                cluster.emit(trace.Released, name, "kv", job.incarnation, (), 0)
                cause = front.cause_of(reason.to_json()) if reason else "aborted"
                if cause and job.number in self._transfers.values():
                    self._polls.dropped(job.number, cause)
        if self._holds_memory and not self._places:
            self._holds_memory = any(self._used().values())

    def _members(self, queue: str) -> list[Any]:
        found: list[Any] = []
        for path in QUEUES[queue]:
            holder = self._scheduler
            for name in path.split("."):
                holder = getattr(holder, name, None)
            found += holder or ()
        return [getattr(entry, "req", entry) for entry in found]

    def _is_running(self, request: Any) -> bool:
        own = self._scheduler
        batches = (
            own.running_batch,
            own.last_batch,
            *getattr(own, "mbs", ()),
            *getattr(own, "running_mbs", ()),
        )
        is_batched = any(request in batch.reqs for batch in batches if batch)
        return not request.finished() and (is_batched or request is own.chunked_req)

    # -- senders and receivers

    def _open(self, construct: Callable[..., None], transfer: Any, *rest: Any, **more: Any) -> None:
        """A retracted request gets another pair in the same room, whose polls are not followed."""
        job, self._arriving = self._arriving, None
        if job is None:
            self._cluster.reopened.add(more.get("bootstrap_room"))
        else:
            self._transfers[transfer] = job.number
            self._polls.opened(job.number)
        construct(transfer, *rest, **more)
        if self._cluster.backend != "kvpoll":
            self._cluster.suite.opened(
                transfer, b"prompt %d" % (job.retries or job).number if job else b""
            )

    def _poll(self, poll: Callable[..., Any], transfer: Any) -> Any:
        result = poll(transfer)
        if transfer in self._transfers and result in NAMES:
            self._polls.polled(self._transfers[transfer], int(result))
        return result

    def _fail(self, explain: Callable[..., None], transfer: Any) -> None:
        if transfer in self._transfers:
            self._polls.dropped(self._transfers[transfer], "another rank has failed")
        explain(transfer)

    def _abort(self, abort: Callable[..., None], transfer: Any, *rest: Any, **more: Any) -> None:
        if transfer in self._transfers:
            self._polls.aborted(self._transfers[transfer])
        abort(transfer, *rest, **more)

    def _clear(self, clear: Callable[..., None], transfer: Any) -> None:
        clear(transfer)
        if transfer in self._transfers:
            self._polls.cleared(self._transfers.pop(transfer))

    def _record(
        self, method: Callable[..., Any], transfer: Any, *rest: Any, called: str, **more: Any
    ) -> Any:
        job = self._cluster.jobs.get(self._transfers.get(transfer, -1))
        return self._contract.call(job, called, method, transfer, *rest, **more)

    def _stored(self, room: int, poll: int) -> None:
        self._contract.stored(
            next((job for job in reversed(self._cluster.jobs.values()) if job.room == room), None),
            poll,
        )
        if room not in self._cluster.reopened:
            self._polls.stored(room, poll)


def install(suite: BackendConformance) -> None:
    """Adapt SGLang, and hook its classes and those of the backend."""
    host.install(model.Shell)
    launch.install(suite, classes := suite.classes())  # once, because it may define them
    private.variable(Rank, "own")
    receiver = (
        host.find("managers.scheduler_components.request_receiver:SchedulerRequestReceiver")
        or Scheduler
    )
    hooks: list[tuple[Any, str, Any]] = [
        (receiver, "recv_requests", Rank._receive),
        (Scheduler, "_add_request_to_queue", Rank._add),
        (Scheduler, "run_batch", Rank._run_batch),
        (Scheduler, "flush_cache", Rank._flush),
        (ModelRunner, "forward", Rank._forward),
    ]
    for kind in classes[1:3]:
        recorded = [name for name in contract.METHODS if hasattr(kind, name)]
        hooks += [(kind, name, functools.partial(Rank._record, called=name)) for name in recorded]
        methods = {
            "__init__": Rank._open,
            "failure_exception": Rank._fail,
            "abort": Rank._abort,
            "clear": Rank._clear,
        }
        hooks += [(kind, name, hook) for name, hook in methods.items() if hasattr(kind, name)]
        hooks += [
            (kind, name, Rank._poll) for name in dir(kind) if getattr(kind, name, None) is kind.poll
        ]
    for owner, name, hook in hooks:
        host.around(
            owner, name, lambda *arguments, hook=hook, **more: hook(Rank.own, *arguments, **more)
        )
