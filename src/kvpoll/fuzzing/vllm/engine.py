"""One engine: vLLM's core, and the part of the API server that talks to it.

The core runs in the process of the engine's first rank.
"""

from __future__ import annotations

import contextlib
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable
from functools import partial
from typing import TYPE_CHECKING, Final

from vllm.v1.engine import EngineCoreRequestType
from vllm.v1.engine.core import EngineCoreProc
from vllm.v1.engine.utils import EngineZmqAddresses

from kvpoll.fuzzing.case import Node
from kvpoll.fuzzing.checks import tags
from kvpoll.fuzzing.given import merged
from kvpoll.fuzzing.playing.cluster import Job
from kvpoll.fuzzing.playing.engine_cluster import EngineCluster
from kvpoll.fuzzing.virtual.kernel import Signal, wait
from kvpoll.fuzzing.vllm import configs, fields, leaks
from kvpoll.fuzzing.vllm.contract import Contract
from kvpoll.fuzzing.vllm.declaration import Config, Site
from kvpoll.fuzzing.vllm.executor import VirtualExecutor, Workers
from kvpoll.fuzzing.vllm.platform import Platform
from kvpoll.fuzzing.vllm.proxy import Legs
from kvpoll.fuzzing.vllm.worker import Worker
from kvpoll.spec import trace

if TYPE_CHECKING:
    from vllm.v1.core.sched.scheduler import Scheduler
    from vllm.v1.engine import EngineCoreOutput
    from vllm.v1.outputs import ModelRunnerOutput

LINGER_CHANCE: Final = 0.25
"""In a case with an interleaving, how often the core waits where vLLM spends little time.

Input can then arrive at that place.
"""

REJECTED: Final = "rejected"
SUCCESSFUL_FINISHES: Final = ("length", "stop")


class _Core(EngineCoreProc):
    """vLLM's core without the sockets to its front end. ``Engine`` uses its queues."""

    def _perform_handshakes(
        self, *_: object
    ) -> contextlib.AbstractContextManager[EngineZmqAddresses]:
        return contextlib.nullcontext(EngineZmqAddresses([], []))

    def process_input_sockets(self, *args: object) -> None:
        """Set the event for which the constructor waits. Its position differs between releases."""
        ready = next(arg for arg in args if isinstance(arg, threading.Event))
        ready.set()

    def process_output_sockets(self, *_: object) -> None:
        pass


class Engine:
    """One engine until it is killed.

    * lags: see ``Worker``.
    * core: None until it has started.
    * steps, passes: how many steps it has taken, and how many of them had a forward pass.
    * jobs: by request id.
    * open: by request id, the ``kv_transfer_params`` of the requests that a client waits for.
    """

    def __init__(
        self,
        cluster: EngineCluster,
        nodes: list[Node],
        site: Site,
        transfer: Config,
        legs: Legs,
        lags: bool,
    ) -> None:
        self._cluster = cluster
        self.nodes = nodes
        self._site = site
        self._transfer = transfer
        self._legs = legs
        Platform.options = site.options

        self.core: EngineCoreProc = None
        self._started = Signal()
        self.steps = 0
        self.passes = 0
        self._has_waited_in_step = False

        self.jobs: dict[str, Job] = {}
        self.open: dict[str, Config | None] = {}
        self._unreleased: list[str] = []  # Ended for the client, but perhaps not for the scheduler.
        self._inbox: deque[Callable[[], None]] = deque()  # What the core's input thread would do.

        dcp = configs.arguments(cluster.case, site).get("decode_context_parallel_size", 1)
        workers = [
            Worker(node, site.options, cluster.memory, self._holders, self.jobs, lags)
            for node in nodes
        ]
        self.workers = Workers(workers, dcp)

    @property
    def name(self) -> str:
        """The name of its first rank, which has the scheduler."""
        return self.nodes[0].name

    @property
    def side(self) -> str:
        return self._site.side

    @property
    def scheduler(self) -> Scheduler:
        return self.core.scheduler

    def start(self, node: Node) -> Callable[[], None] | None:
        """Start a rank, in its process. Return the core's loop if it is the first rank."""
        threading.Thread(target=self.workers.serve, args=(self.nodes.index(node),)).start()
        if node != self.nodes[0]:
            wait(lambda: self.core, (self._started,))
            return None
        cluster = self._cluster
        config = configs.engine_config(cluster.case, self._site, self._transfer, VirtualExecutor)
        executor_class = type("Executor", (VirtualExecutor,), {"engine": self})
        self.core = _Core(config, True, "", executor_class, False)
        self.core.process_input_queue_block = False

        worker_connectors = [worker.connector for worker in self.workers.all]
        for connector in (self.scheduler.connector, *worker_connectors):
            cluster.tables.owners += leaks.present_parts(connector)
        self._contract = Contract(cluster.calls, self.scheduler, worker_connectors, self.jobs)
        cluster.token_limit = min(cluster.token_limit, config.model_config.max_model_len)
        if cluster.is_cache:
            manager = self.scheduler.kv_cache_manager
            manager.allocate_slots = partial(self._allocate, manager.allocate_slots)
        self._started.notify()
        return self._loop

    def _allocate(self, original: Callable[..., object], *args: object, **kwargs: int) -> object:
        """Note a hit in the connector's cache. To a pass, it looks like one in the prefix cache."""
        blocks = original(*args, **kwargs)
        if blocks is not None and kwargs.get("num_external_computed_tokens", 0) > 0:
            self._cluster.has_loaded = True
        return blocks

    def _holders(self, number: int) -> list[Job] | None:
        """Implement ``Holders`` for ``Memory``: the requests that have a block, or None if free."""
        manager = self.scheduler.kv_cache_manager
        block = manager.block_pool.blocks[number]
        if block.is_null:
            return []
        if not block.ref_cnt:
            return None
        holders = []
        for group in manager.coordinator.single_type_managers:
            for rid, blocks in group.req_to_blocks.items():
                # By identity: blocks are dataclasses, whose comparison follows the free list.
                if id(block) in map(id, blocks):
                    holders.append(self.jobs[rid])
        return holders

    # -- the front end, outside the process

    def submit(self, job: Job, params: Config | None) -> None:
        """Take a request with its ``kv_transfer_params``."""
        rid = self._legs.request_id(self.side, job)
        self.jobs[rid] = job
        self.open[rid] = params and dict(params)  # The connector may change the original.
        self._trace_step(job, "RequestOpened", "Absent", "Bootstrapping")
        new_tokens = job.request.answer if self.side == "decode" else 1
        tokens_max = self.core.vllm_config.model_config.max_model_len
        is_too_long = job.request.tokens + new_tokens > tokens_max
        if is_too_long or job.request.route == f"{self.side}_rejects":
            self._end(rid, REJECTED)
        else:
            self._inbox.append(partial(self._add, rid, tags.prompt(job), new_tokens, params))

    def abort(self, job: Job) -> None:
        """Abort a request whose client has disconnected."""
        rid = self._legs.request_id(self.side, job)
        if rid not in self.open:
            return
        # vLLM puts an abort into both queues, so that it is also seen right after a pass.
        self._inbox.append(partial(self.core.aborts_queue.put, [rid]))
        self._inbox.append(partial(self.core.input_queue.put, (EngineCoreRequestType.ABORT, [rid])))
        self._end(rid, "aborted")

    def call(self, method: str, *arguments: object) -> None:
        """Call a method of the core, as an operator. vLLM returns its exceptions to the caller."""
        message = EngineCoreRequestType.UTILITY, (0, 0, method, arguments)
        self._inbox.append(partial(self.core.input_queue.put, message))

    def wake(self) -> None:
        """Cause a step, by a request without a transfer whose client disconnects at once."""
        nobody = Job(number=0, room=0, attempt=0, prefill_dp=0, decode_dp=0)
        self._submit_aborted(f"wake-{len(self.jobs)}", nobody, params=None)

    def _end(self, rid: str, cause: str | None) -> None:
        """End a request for its client. cause: of its failure, or None."""
        params = self.open.pop(rid)
        job = self.jobs[rid]
        self._cluster.ended.append((self.side, job, cause))
        self._trace_step(job, "Answered", "Bootstrapping", "Failed" if cause else "Success", cause)
        self._unreleased.append(rid)
        # If a call fails before its response begins, vLLM notifies the connector by a request that
        # it aborts at once.
        is_unanswered = cause == REJECTED or (cause and "no_streaming" in self._site.options)
        if is_unanswered and params and params.get("do_remote_prefill"):
            self._submit_aborted(f"notice-{rid}", job, params)

    def _submit_aborted(self, rid: str, job: Job, params: Config | None) -> None:
        self.jobs[rid] = job
        self._inbox.append(partial(self._add, rid, [0], 1, params, is_aborted=True))

    def _trace_step(
        self, job: Job, fact: str, before: str, after: str, cause: str | None = None
    ) -> None:
        for node in self.nodes:
            self._cluster.step(node.name, job, fact, before, after, cause)

    # -- the core's thread

    def _add(
        self,
        rid: str,
        prompt: list[int],
        new_tokens: int,
        params: Config | None,
        is_aborted: bool = False,
    ) -> None:
        job = self.jobs[rid]
        client_fields = {} if is_aborted else self._cluster.body(job)
        body = merged(client_fields, {"kv_transfer_params": params or {}})
        # The virtual clock may not have moved, but no two real calls arrive at the same time.
        arrival_t = time.time() + 1e-6 * list(self.jobs).index(rid)
        core_fields = {"priority": -(job.number % 3) if "priorities" in self._site.options else 0}
        if is_aborted:
            core_fields["abort_immediately"] = True
        request = fields.core_request(rid, prompt, new_tokens, arrival_t, body, **core_fields)
        preprocessed = self.core.preprocess_add_request(request)
        self.core.input_queue.put((EngineCoreRequestType.ADD, preprocessed))

    def _loop(self) -> None:
        """Act as vLLM's ``run_busy_loop``, with one step in each turn."""
        core = self.core
        while True:
            if not self._has_waited_in_step or self._should_linger():
                self._cluster.await_turn(self._has_work)
            self._has_waited_in_step = False
            self._receive()
            core._process_input_queue()
            outputs, has_pass = core.step_fn()
            core.post_step(has_pass)
            self.steps += 1
            if has_pass:
                self.passes += 1
                self._cluster.is_active = True
            batches = list((outputs or {}).values())
            while core.output_queue.queue:
                _, batch = core.output_queue.get()
                batches.append(batch)
            for batch in batches:
                for output in batch.outputs:
                    self._take_output(output)
            self._trace_releases()

    def _has_work(self) -> bool:
        return bool(self._inbox or self.core.input_queue.queue or self.core.has_work())

    def _should_linger(self) -> bool:
        kernel = self._cluster.kernel
        if kernel.order is None or not kernel.is_busy:
            return False
        return kernel.order.random() < LINGER_CHANCE

    def _receive(self) -> None:
        while self._inbox:
            self._cluster.is_active = True
            deliver = self._inbox.popleft()
            deliver()

    def _take_output(self, output: EngineCoreOutput) -> None:
        rid = output.request_id
        if rid not in self.open:
            return
        if self.side == "decode":
            self._cluster.memory.check_output(self.jobs[rid], output.new_token_ids)
            self._contract.count_output(output)
        if not output.finished:
            return
        reason = str(output.finish_reason)
        if reason in SUCCESSFUL_FINISHES:
            self._legs.answered(self.side, self.jobs[rid], output.kv_transfer_params)
            self._end(rid, cause=None)
        else:
            self._end(rid, cause=reason)

    def _trace_releases(self) -> None:
        released = [rid for rid in self._unreleased if rid not in self.scheduler.requests]
        for rid in released:
            self._unreleased.remove(rid)
            incarnation = self.jobs[rid].incarnation
            for node in self.nodes:
                self._cluster.emit(trace.Released, node.name, "kv", incarnation, (), 0)

    # -- called by the executor

    def note_preempted(self, rids: Iterable[str]) -> None:
        """Record that the scheduler has preempted these requests."""
        self._cluster.evidence.preempted.update(self.jobs[rid].room for rid in rids)

    def during_step(self, has_pass: bool) -> None:
        """Wait as the core does for its workers. A pass takes one turn."""
        self._cluster.is_active |= has_pass
        if has_pass or self._should_linger():
            self._cluster.await_turn()
            self._has_waited_in_step = True

    def after_step(self, outputs: list[ModelRunnerOutput]) -> None:
        """Let input arrive after the workers have answered, before the core has seen that."""
        for output in outputs:
            report = output.kv_connector_output
            if report and (report.finished_sending or report.finished_recving):
                self._cluster.is_active = True
        self._receive()
