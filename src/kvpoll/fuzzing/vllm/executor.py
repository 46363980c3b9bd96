"""Connects an engine core to its workers. What they exchange is pickled, as in vLLM."""

from __future__ import annotations

import pickle
from collections import deque
from collections.abc import Callable, Iterable
from concurrent.futures import Future
from typing import TYPE_CHECKING, NamedTuple, Protocol

from vllm.distributed import parallel_state
from vllm.v1.executor.abstract import Executor

from kvpoll.fuzzing.virtual.kernel import Signal, rest, running
from kvpoll.fuzzing.vllm import groups
from kvpoll.fuzzing.vllm.groups import Answers, Group
from kvpoll.fuzzing.vllm.platform import GROUPS
from kvpoll.fuzzing.vllm.worker import Worker

if TYPE_CHECKING:
    from vllm.v1.core.sched.output import SchedulerOutput
    from vllm.v1.engine.core import EngineCoreProc
    from vllm.v1.outputs import ModelRunnerOutput


class _Call(NamedTuple):
    """A call that each worker makes. They share ``answers``."""

    method: str
    pickled_args: bytes
    answers: Answers


class Workers:
    """The workers of one engine, in the order of their ranks. dcp: how many share a context."""

    def __init__(self, workers: list[Worker], dcp: int = 1) -> None:
        self.all = workers
        self._dcp = dcp
        self._calls: list[deque[_Call]] = [deque() for _ in workers]
        self._called = Signal()
        # The collectives of each process group, by its name and ranks.
        self._rounds: dict[tuple[str, tuple[int, ...]], dict[int, Answers]] = {}

    def call(self, method: str, *args: object) -> Answers:
        """Have each worker call a method, without waiting."""
        call = _Call(method, pickle.dumps(args), Answers(len(self.all)))
        for calls in self._calls:
            calls.append(call)
        self._called.notify()
        return call.answers

    def serve(self, rank: int) -> None:
        """Run the loop of a worker, which counts as a main thread."""
        assert running.task is not None, "this runs in a virtual thread"
        running.task.is_main = True
        self._join_groups(rank)
        calls = self._calls[rank]
        while rest(lambda: calls, self._called):
            call = calls.popleft()
            method = getattr(self.all[rank], call.method)
            call.answers.give(rank, method(*pickle.loads(call.pickled_args)))

    def _join_groups(self, rank: int) -> None:
        """Set this process's groups in ``parallel_state``. It is alone in those not named here."""
        nodes = [worker.node for worker in self.all]
        own = nodes[rank]
        first_of_context = rank - own.tp % self._dcp
        members = {
            "_TP": [other for other, node in enumerate(nodes) if node.pp == own.pp],
            "_PP": [other for other, node in enumerate(nodes) if node.tp == own.tp],
            "_WORLD": list(range(len(nodes))),
            "_DCP": list(range(first_of_context, first_of_context + self._dcp)),
        }
        for name in GROUPS:
            ranks = members.get(name, [rank])
            rounds = self._rounds.setdefault((name, tuple(ranks)), {})
            setattr(parallel_state, name, Group(ranks, rank, rounds))


class StepFuture(Future["ModelRunnerOutput"]):
    """The output of a step.

    * finish: waits for the output, and returns it.
    * has_input: returns whether a client's message is waiting.
    """

    def __init__(
        self, finish: Callable[[], ModelRunnerOutput], has_input: Callable[[], bool]
    ) -> None:
        super().__init__()
        self._finish = finish
        self._has_input = has_input

    def result(self, timeout: float | None = None) -> ModelRunnerOutput:
        if not self.done():
            self.set_result(self._finish())
        return super().result()

    def poll(self) -> bool:
        """Newer releases handle their input until this is true."""
        self.result()
        return not self._has_input()

    def wait_briefly(self, *_: object) -> None:
        """No-op: ``poll`` has waited."""


class StepObserver(Protocol):
    """What the executor needs from its engine, which checks and disturbs each step."""

    workers: Workers
    core: EngineCoreProc

    def note_preempted(self, rids: Iterable[str], /) -> None:
        """Record the requests that the scheduler has preempted for this step."""

    def during_step(self, has_pass: bool, /) -> None:
        """Let the step take its time."""

    def after_step(self, outputs: list[ModelRunnerOutput], /) -> None:
        """Let input arrive before the core has seen the workers' outputs."""


class VirtualExecutor(Executor):
    """vLLM's executor for ``Workers``. vLLM creates the instance, so a subclass sets ``engine``."""

    supports_pp = True
    engine: StepObserver

    @classmethod
    def supports_async_scheduling(cls) -> bool:
        return True

    def _init_executor(self) -> None:
        groups.install()
        self.collective_rpc("load_model", args=(self.vllm_config,))

    def collective_rpc(
        self,
        method: str,
        timeout: float | None = None,
        args: tuple[object, ...] = (),
        *_: object,
        **kwargs: object,
    ) -> list[object]:
        """Call the workers. The methods that ``Worker`` lacks concern only a real model."""
        if method == "compile_or_warm_up_model" or not hasattr(Worker, str(method)):
            return []
        return self.engine.workers.call(method, *args).take()

    def execute_model(
        self, scheduler_output: SchedulerOutput, non_block: bool = False
    ) -> ModelRunnerOutput | StepFuture:
        engine = self.engine
        has_pass = scheduler_output.total_num_scheduled_tokens > 0
        engine.note_preempted(scheduler_output.preempted_req_ids or ())
        launched = engine.workers.call("execute_model", scheduler_output)

        def finish() -> ModelRunnerOutput:
            engine.during_step(has_pass)
            answers = engine.workers.call("collect") if has_pass else launched
            outputs = answers.take()
            engine.after_step(outputs)
            return self.kv_output_aggregator.aggregate(outputs)

        self._latest = StepFuture(finish, has_input=lambda: not engine.core.input_queue.empty())
        return self.sample_tokens(None, non_block)

    def sample_tokens(
        self, grammar_output: object, non_block: bool = False
    ) -> ModelRunnerOutput | StepFuture:
        return self._latest if non_block else self._latest.result()

    def check_health(self) -> None:
        """No-op: a worker's exception ends the case."""
