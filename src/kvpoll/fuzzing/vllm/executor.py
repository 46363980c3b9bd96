"""Connects an engine core to its workers. What they exchange is pickled, as in vLLM."""

from __future__ import annotations

import pickle
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future
from typing import Any

from vllm.distributed import parallel_state
from vllm.v1.executor.abstract import Executor

from kvpoll.fuzzing.virtual.kernel import Signal, rest, running
from kvpoll.fuzzing.vllm import groups
from kvpoll.fuzzing.vllm.groups import Answers, Group
from kvpoll.fuzzing.vllm.platform import GROUPS
from kvpoll.fuzzing.vllm.worker import Worker


class Workers:
    """The workers of one engine, in the order of their ranks. dcp: how many share a context."""

    def __init__(self, workers: list[Worker], dcp: int = 1) -> None:
        self._dcp = dcp
        self.all, self._called = workers, Signal()
        self._calls = [deque[tuple[Any, bytes, Answers]]() for _ in workers]
        self._rounds: dict[Any, dict[int, Answers]] = {}

    def call(self, method: Any, *arguments: Any) -> Answers:
        """Have each worker call a method, without waiting."""
        call = method, pickle.dumps(arguments), Answers(len(self.all))
        for calls in self._calls:
            calls.append(call)
        self._called.notify()
        return call[2]

    def serve(self, rank: int) -> None:
        """The loop of a worker, which counts as a main thread."""
        worker, calls, nodes = self.all[rank], self._calls[rank], [each.node for each in self.all]
        vars(running.task)["is_main"] = True
        members = {
            "_TP": [at for at, each in enumerate(nodes) if each.pp == worker.node.pp],
            "_PP": [at for at, each in enumerate(nodes) if each.tp == worker.node.tp],
            "_WORLD": list(range(len(nodes))),
        }
        first = rank - worker.node.tp % self._dcp
        members["_DCP"] = list(range(first, first + self._dcp))
        for name in GROUPS:
            ranks = members.get(name, [rank])
            setattr(
                parallel_state,
                name,
                Group(ranks, rank, self._rounds.setdefault((name, *ranks), {})),
            )
        while rest(lambda: calls, self._called):
            method, arguments, answers = calls.popleft()
            answers.give(rank, getattr(worker, method)(*pickle.loads(arguments)))


class Output(Future[Any]):
    """The output of a step. finish: waits for it. has_input: whether a client's message waits."""

    def __init__(self, finish: Callable[[], Any], has_input: Callable[[], bool]) -> None:
        super().__init__()
        self._finish, self._has_input = finish, has_input

    def result(self, timeout: float | None = None) -> Any:
        if not self.done():
            self.set_result(self._finish())
        return super().result()

    def poll(self) -> bool:
        """Newer releases handle their input until this is true."""
        self.result()
        return not self._has_input()

    def wait_briefly(self, *_: Any) -> None:
        """``poll`` has waited."""


class VirtualExecutor(Executor):
    """engine: the ``engine.Engine`` that it works for, set by a subclass."""

    supports_pp = True
    engine: Any

    @classmethod
    def supports_async_scheduling(cls) -> bool:
        return True

    def _init_executor(self) -> None:
        groups.install()
        self.collective_rpc("load_model", args=(self.vllm_config,))

    def collective_rpc(
        self, method: Any, timeout: Any = None, args: Any = (), *_: Any, **more: Any
    ) -> Any:
        """The methods that ``Worker`` lacks concern only the model."""
        if method == "compile_or_warm_up_model" or not hasattr(Worker, str(method)):
            return []
        return self.engine.workers.call(method, *args).take()

    def execute_model(self, scheduler_output: Any, non_block: bool = False) -> Any:
        engine, has_pass = self.engine, scheduler_output.total_num_scheduled_tokens > 0
        engine.note_preempted(scheduler_output.preempted_req_ids or ())
        answers = engine.workers.call("execute_model", scheduler_output)

        def finish() -> Any:
            engine.during_step(has_pass)
            outputs = (engine.workers.call("collect") if has_pass else answers).take()
            engine.after_step(outputs)
            return self.kv_output_aggregator.aggregate(outputs)

        self._latest = Output(finish, lambda: not engine.core.input_queue.empty())
        return self.sample_tokens(None, non_block)

    def sample_tokens(self, grammar_output: Any, non_block: bool = False) -> Any:
        return self._latest if non_block else self._latest.result()

    def check_health(self) -> None:
        """A worker's exception ends the case."""
