"""Requests between two of vLLM's engine cores without a model, each in a process of its own.

Scheduler and worker share one thread, so the connector's calls in both count as GIL time.
"""

import gc
import inspect
import itertools
import multiprocessing
import os
import pickle
import threading
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from importlib import import_module
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

import numpy as np
from engines.vllm.support import cache_sets, models, without_model
from tools.bench.scheduler import nic
from tools.bench.scheduler.figures import Sides
from tools.bench.scheduler.loads import Load
from tools.bench.scheduler.meter import Work
from tools.bench.scheduler.stream import SHORT_TOMBSTONES, DeviceEvent, Stream, play
from vllm.config import VllmConfig
from vllm.v1.engine import EngineCoreOutput
from vllm.v1.request import RequestStatus

from kvpoll.engines import watch
from kvpoll.harness.servers.vllm_on_cpu import keep_nixl_unpinned
from kvpoll.harness.workers.worker import Report, Worker
from kvpoll.runtime.transports.plans import parts

LAYERS = 80
PAGES = 800
PAGE_TOKENS = 32
PAGE_BYTES = 16 << 10
CONTEXT_TOKENS = 16384
VOCABULARY = 128256
ROLES = {"prefill": "kv_producer", "decode": "kv_consumer"}

parts.SLICE_BYTES = 0  # On a GPU, so few pages are never staged.
without_model.CACHE_BYTES = PAGES * LAYERS * PAGE_BYTES
without_model.Engine._blocks = lambda *arguments: ()  # A forward pass then writes and checks no KV.


def start(stack: ExitStack, folder: Path, library: str, is_kvpoll: bool) -> Callable[[Load], Sides]:
    """Start both sides, and return a function that measures a stream on them."""
    model = folder / "llama"
    if not model.exists():
        models.build(model, "llama")

    def start_side(side: str, router: Connection) -> Worker:
        worker = Worker(side, limit_s=180, step_s=1, fork=os.fork)
        stack.callback(worker.kill)
        worker.start(Side, model, library, is_kvpoll, side, router)
        worker.receive()
        return worker

    to_decode, from_prefill = multiprocessing.Pipe()
    prefill = start_side("prefill", to_decode)
    decode = start_side("decode", from_prefill)
    return partial(play, prefill, decode)


class Side:
    """One engine, in a ``Worker``. It reports once when it is ready, and once for each stream.

    router: the pipe that takes the ``kv_transfer_params`` of prefill's responses to decode.
    """

    def __init__(
        self,
        report: Report,
        model: Path,
        library: str,
        is_kvpoll: bool,
        side: str,
        router: Connection,
    ) -> None:
        self._report = report
        self._side = side
        self._router = router
        self._request_numbers = itertools.count()
        os.environ.update(UCX_TLS="self,tcp", UCX_NET_DEVICES="lo")
        nic.install(library, PAGE_BYTES)
        if os.environ.get(watch.VARIABLE):
            import_module("kvpoll.engines.watch.recorder.vllm").install()
        self._engine = _start_engine(model, library, is_kvpoll, side)

        in_scheduler = self._engine.scheduler.connector
        rank = self._engine.ranks[0]
        self._time_public_methods(in_scheduler, Work.HOOKS)
        self._time_public_methods(rank.connector, Work.WORKER)
        self._pickle_results(in_scheduler, "build_connector_meta")
        self._pickle_results(rank.hooks, "post_forward")
        if is_kvpoll:
            self._time_digests()
        if is_kvpoll and side == "prefill":
            rank.connector.sender.event = lambda: DeviceEvent(self._stream, blocking=True)
        gc.freeze()
        report(None)

    # -- what is timed

    def _time_public_methods(self, connector: object, work: Work) -> None:
        def timed(method: Callable[..., Any], *args: object, **kwargs: object) -> Any:
            # The meter counts the time of the other threads through the GIL.
            if threading.current_thread() is not threading.main_thread():
                return method(*args, **kwargs)
            return self._stream.meter.call(work, method, *args, **kwargs)

        for name in dir(type(connector)):
            if name.startswith("_"):
                continue
            if inspect.isfunction(inspect.getattr_static(connector, name)):
                setattr(connector, name, partial(timed, getattr(connector, name)))

    def _pickle_results(self, owner: object, name: str) -> None:
        """Pickle a method's results. With more than one GPU, they pass between two processes."""
        method = getattr(owner, name)

        def call_and_pickle(*arguments: object) -> object:
            result = method(*arguments)
            return self._stream.meter.call(Work.PICKLING, _through_pickle, result)

        setattr(owner, name, call_and_pickle)

    def _time_digests(self) -> None:
        """A server computes them in its input thread, where only a part of that holds the GIL."""
        # The built-in connector's process must not import kvpoll's adapter, which patches vLLM.
        from kvpoll.engines.vllm import prompts

        digest_early = prompts.digest_early

        def timed(*arguments: object) -> object:
            return self._stream.meter.call(Work.INPUT, digest_early, *arguments)

        prompts.digest_early = timed

    # -- playing a stream

    def stream(self, load: Load, begin_s: float) -> None:
        self._stream = Stream(load, self._side, begin_s)
        if self._side == "prefill":
            self._play_prefill()
        else:
            self._play_decode()
        self._report(self._stream.costs())

    def _play_prefill(self) -> None:
        """A request is answered after one step, and ends when the connector lets its blocks go."""
        answered: set[str] = set()
        for arrived in self._stream.steps():
            for _ in arrived:
                self._add(str(next(self._request_numbers)), {"do_remote_decode": True})
            for rid, output in self._step().items():
                self._router.send((rid, output.kv_transfer_params))
                answered.add(rid)
            for rid in answered - self._engine.scheduler.requests.keys():
                answered.remove(rid)
                self._stream.end(rid)

    def _play_decode(self) -> None:
        """Requests come from the router. A local one runs all the time, so decode is never idle."""
        local_rid = f"busy{next(self._request_numbers)}"
        self._engine.add(local_rid, [1, 2], {}, max_tokens=CONTEXT_TOKENS - 2)
        for _ in self._stream.steps():
            while self._router.poll():
                rid, params = self._router.recv()
                self._add(rid, params)
            for rid in self._step():
                self._stream.end(rid)
        self._engine.scheduler.finish_requests(local_rid, RequestStatus.FINISHED_ABORTED)

    def _add(self, rid: str, params: dict[str, Any]) -> None:
        """Add a request. Its id is the seed of its prompt, so both sides draw the same one."""
        self._stream.admit(rid)
        prompt = np.random.default_rng(int(rid)).integers(VOCABULARY, size=self._stream.load.tokens)
        self._engine.add(rid, prompt.tolist(), params)

    def _step(self) -> dict[str, EngineCoreOutput]:
        """Run one step, and return the outputs of the requests that it has finished."""
        self._engine.step()
        finished = self._engine.ended
        self._engine.ended = {}
        assert all(output.new_token_ids for output in finished.values()), "a request has failed"
        return finished


def _start_engine(model: Path, library: str, is_kvpoll: bool, side: str) -> without_model.Engine:
    connector = "kvpoll" if is_kvpoll else library
    options = {"transport": library, "numbers": SHORT_TOMBSTONES} if is_kvpoll else {}
    cores = os.sched_getaffinity(0)
    keep_nixl_unpinned()
    engine = without_model.Engine(
        model,
        _add_layers,
        connector,
        ROLES[side],
        options,
        block_size=PAGE_TOKENS,
        hf_overrides={
            "num_hidden_layers": LAYERS,
            "num_key_value_heads": 1,
            "max_position_embeddings": CONTEXT_TOKENS,
        },
        max_model_len=CONTEXT_TOKENS,
        async_scheduling=False,
    )
    is_pinned = os.sched_getaffinity(0) != cores
    assert not is_pinned, f"the comparison is not fair: {connector} has pinned its engine"
    return engine


def _add_layers(config: VllmConfig) -> None:
    """Give the engine its attention layers, and limits under which no prompt is chunked."""
    config.scheduler_config.max_num_seqs = 32
    config.scheduler_config.max_num_batched_tokens = CONTEXT_TOKENS
    config.scheduler_config.max_num_scheduled_tokens = CONTEXT_TOKENS
    for layer in range(LAYERS):
        cache_sets._attention(config, f"model.layers.{layer}.attn", heads=1)


def _through_pickle(value: object) -> object:
    return pickle.loads(pickle.dumps(value, pickle.HIGHEST_PROTOCOL))
