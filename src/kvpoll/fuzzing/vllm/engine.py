"""One engine: vLLM's core in the process of its first rank, and the part of the API server that
talks to it.
"""

from __future__ import annotations

import contextlib
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any, Final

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

LINGER: Final = 0.25
"""In a case with an interleaving, the chance that input can arrive at a place where vLLM spends
little time.
"""


class _Core(EngineCoreProc):
    """vLLM's core without the sockets to its front end. ``Engine`` uses its queues."""

    def _perform_handshakes(self, *_: Any) -> Any:
        return contextlib.nullcontext(EngineZmqAddresses([], []))

    def process_input_sockets(self, *arguments: Any) -> None:
        next(each for each in arguments if isinstance(each, threading.Event)).set()

    def process_output_sockets(self, *_: Any) -> None:
        pass


class Engine:
    """One engine until it is killed. lags: see ``Worker``.

    core: None until it has started. jobs: by request id. open: the parameters of the requests that
    a client waits for.
    """

    def __init__(
        self,
        cluster: EngineCluster,
        nodes: list[Node],
        site: Site,
        transfer: Config,
        proxy: Legs,
        lags: bool,
    ) -> None:
        self._cluster, self.nodes, self._transfer, self._proxy = cluster, nodes, transfer, proxy
        self._site, self._side, self._options = site, site.side, site.options
        Platform.options = self._options
        self.core: Any = None
        self.steps = self.passes = 0
        self.jobs: dict[str, Job] = {}
        self.open: dict[str, Any] = {}
        self._unreleased: list[str] = []
        self._inbox: deque[Callable[[], None]] = deque()
        self._has_waited, self._started = False, Signal()
        shared = self._options, cluster.memory, self._holders, self.jobs, lags
        dcp = configs.arguments(cluster.case, site).get("decode_context_parallel_size", 1)
        self.workers = Workers([Worker(node, *shared) for node in nodes], dcp)

    def start(self, node: Node) -> Callable[[], None] | None:
        """Start a rank, in its process."""
        threading.Thread(target=self.workers.serve, args=(self.nodes.index(node),)).start()
        if node != self.nodes[0]:
            wait(lambda: self.core, (self._started,))
            return None
        config = configs.engine_config(
            self._cluster.case, self._site, self._transfer, VirtualExecutor
        )
        self.core = _Core(
            config, True, "", type("Executor", (VirtualExecutor,), {"engine": self}), False
        )
        self.core.process_input_queue_block = False
        for holder in (self.core.scheduler, *self.workers.all):
            self._cluster.tables.owners += leaks.present_parts(holder.connector)
        self._contract = Contract(
            self._cluster.calls,
            self.core.scheduler,
            [each.connector for each in self.workers.all],
            self.jobs,
        )
        self._cluster.token_limit = min(
            self._cluster.token_limit, config.model_config.max_model_len
        )
        if self._cluster.is_cache:
            manager = self.core.scheduler.kv_cache_manager
            manager.allocate_slots = partial(self._allocate, manager.allocate_slots)
        self._started.notify()
        return self._loop

    def _allocate(self, allocate: Callable[..., Any], *arguments: Any, **more: Any) -> Any:
        """Note a hit in the connector's cache. A forward pass cannot tell it from one in the prefix
        cache.
        """
        blocks = allocate(*arguments, **more)
        self._cluster.has_loaded |= (
            blocks is not None and more.get("num_external_computed_tokens", 0) > 0
        )
        return blocks

    def _holders(self, number: int) -> list[Job] | None:
        manager = self.core.scheduler.kv_cache_manager
        block = manager.block_pool.blocks[number]
        if block.is_null or not block.ref_cnt:
            return [] if block.is_null else None
        tables = [
            each
            for group in manager.coordinator.single_type_managers
            for each in group.req_to_blocks.items()
        ]
        return [self.jobs[rid] for rid, blocks in tables if id(block) in map(id, blocks)]

    # -- the front end, outside the process

    def submit(self, job: Job, params: Any) -> None:
        """A request arrives."""
        rid = self._proxy.request_id(self._side, job)
        self.jobs[rid], self.open[rid] = job, params and dict(params)
        self._step(job, "RequestOpened", "Absent", "Bootstrapping")
        count = job.request.answer if self._side == "decode" else 1
        is_too_long = job.request.tokens + count > self.core.vllm_config.model_config.max_model_len
        if is_too_long or job.request.route == f"{self._side}_rejects":
            self._end(rid, "rejected")
        else:
            self._inbox.append(partial(self._add, rid, tags.prompt(job), count, params))

    def abort(self, job: Job) -> None:
        """The client of a request hangs up."""
        if (rid := self._proxy.request_id(self._side, job)) in self.open:
            self._inbox.append(partial(self.core.aborts_queue.put, [rid]))
            self._inbox.append(
                partial(self.core.input_queue.put, (EngineCoreRequestType.ABORT, [rid]))
            )
            self._end(rid, "aborted")

    def call(self, method: str, *arguments: Any) -> None:
        """An operator calls a method of the core. vLLM returns its exceptions to the caller."""
        message = EngineCoreRequestType.UTILITY, (0, 0, method, arguments)
        self._inbox.append(partial(self.core.input_queue.put, message))

    def _end(self, rid: str, cause: str | None) -> None:
        """If a call fails before its response begins, vLLM tells the connector by a request that it
        aborts at once.
        """
        params, job = self.open.pop(rid), self.jobs[rid]
        self._cluster.ended.append((self._side, job, cause))
        self._step(job, "Answered", "Bootstrapping", "Failed" if cause else "Success", cause)
        self._unreleased.append(rid)
        is_unanswered = cause == "rejected" or (cause and "no_streaming" in self._options)
        if is_unanswered and params and params.get("do_remote_prefill"):
            self.jobs[notice := f"notice-{rid}"] = job
            self._inbox.append(partial(self._add, notice, [0], 1, params, abort_immediately=True))

    def _step(self, job: Job, *change: Any) -> None:
        for node in self.nodes:
            self._cluster.step(node.name, job, *change)

    def wake(self) -> None:
        """Cause a step, by a request without a transfer whose client hangs up at once."""
        self.jobs[rid := f"wake-{len(self.jobs)}"] = Job(0, 0, 0, 0, 0)
        self._inbox.append(partial(self._add, rid, [0], 1, None, abort_immediately=True))

    # -- the core's thread

    def _add(self, rid: str, prompt: list[int], count: int, params: Any, **more: Any) -> None:
        body = merged(
            {} if more else self._cluster.body(self.jobs[rid]), {"kv_transfer_params": params or {}}
        )
        number = self.jobs[rid].number
        # no two calls arrive at the same time
        arrival_t = time.time() + 1e-6 * list(self.jobs).index(rid)
        more["priority"] = -(number % 3) * ("priorities" in self._options)
        request = fields.core_request(rid, prompt, count, arrival_t, body, **more)
        self.core.input_queue.put(
            (EngineCoreRequestType.ADD, self.core.preprocess_add_request(request))
        )

    def _loop(self) -> None:
        """As ``run_busy_loop``, with one step in each turn."""
        core = self.core
        while True:
            if not self._has_waited or self._lingers():
                self._cluster.await_turn(
                    lambda: self._inbox or core.input_queue.queue or core.has_work()
                )
            self._has_waited = False
            self._receive()
            core._process_input_queue()
            outputs, has_run = core.step_fn()
            core.post_step(has_run)
            self.steps, self.passes = self.steps + 1, self.passes + has_run
            self._cluster.is_active |= has_run
            batches = list((outputs or {}).values())
            while core.output_queue.queue:
                batches.append(core.output_queue.get()[1])
            for output in (each for batch in batches for each in batch.outputs):
                self._answer(output)
            for rid in [each for each in self._unreleased if each not in core.scheduler.requests]:
                self._unreleased.remove(rid)
                for node in self.nodes:
                    self._cluster.emit(
                        trace.Released, node.name, "kv", self.jobs[rid].incarnation, (), 0
                    )

    def _lingers(self) -> bool:
        kernel = self._cluster.kernel
        return kernel.order is not None and kernel.is_busy and kernel.order.random() < LINGER

    def _receive(self) -> None:
        while self._inbox:
            self._cluster.is_active = True
            self._inbox.popleft()()

    def note_preempted(self, rids: Iterable[str]) -> None:
        """The scheduler has preempted these requests."""
        self._cluster.evidence.preempted.update(self.jobs[rid].incarnation.room for rid in rids)

    def during_step(self, has_pass: bool) -> None:
        """The core begins to wait for its workers. A pass takes one turn."""
        self._cluster.is_active |= has_pass
        if has_pass or self._lingers():
            self._cluster.await_turn()
            self._has_waited = True

    def after_step(self, outputs: list[Any]) -> None:
        """The workers have answered, and the core has not seen that yet."""
        reports = filter(None, (each.kv_connector_output for each in outputs))
        self._cluster.is_active |= any(
            each.finished_sending or each.finished_recving for each in reports
        )
        self._receive()

    def _answer(self, output: Any) -> None:
        rid = output.request_id
        if rid not in self.open:
            return
        if self._side == "decode":
            self._cluster.memory.check_output(self.jobs[rid], output.new_token_ids)
            self._contract.count_output(output)
        if output.finished:
            reason = str(output.finish_reason)
            if is_ok := reason in ("length", "stop"):
                self._proxy.answered(self._side, self.jobs[rid], output.kv_transfer_params)
            self._end(rid, None if is_ok else reason)
