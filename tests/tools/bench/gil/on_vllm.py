"""Requests between two of vLLM's engine cores without a model, each in a process of its own."""

import functools
import gc
import inspect
import itertools
import multiprocessing
import os
import pickle
import threading

import numpy as np
from engines.vllm.support import cache_sets as vllm_cache_sets
from engines.vllm.support import models as vllm_models
from engines.vllm.support import without_model as vllm_without_model
from tools.bench.gil import nic, steady
from vllm.v1.request import RequestStatus

from kvpoll.harness.servers.vllm_on_cpu import keep_nixl_unpinned
from kvpoll.harness.workers.worker import Worker
from kvpoll.runtime.transports.plans import parts

PAGE_TOKENS, PAGE_BYTES, LAYERS, CONTEXT, WORDS = 32, 16 << 10, 80, 16384, 128256
ROLES = {"prefill": "kv_producer", "decode": "kv_consumer"}
parts.SLICE_BYTES = 0  # on a GPU, so few pages are never staged
vllm_without_model.CACHE_BYTES = 800 * LAYERS * PAGE_BYTES
vllm_without_model.Engine._blocks = lambda *given: ()


def caches(config):
    config.scheduler_config.max_num_seqs = 32
    config.scheduler_config.max_num_batched_tokens = (
        config.scheduler_config.max_num_scheduled_tokens
    ) = CONTEXT
    for layer in range(LAYERS):
        vllm_cache_sets._attention(config, f"model.layers.{layer}.attn", 1)


def pickled(value):
    return pickle.loads(pickle.dumps(value, pickle.HIGHEST_PROTOCOL))


class Side:
    """router: the pipe that takes prefill's responses to decode."""

    def __init__(self, report, model, is_kvpoll, side, router):
        os.environ.update(UCX_TLS="self,tcp", UCX_NET_DEVICES="lo")
        nic.under_nixl(nic.Nic(PAGE_BYTES))
        connector, options = (
            ("kvpoll", {"transport": "nixl", "numbers": steady.NUMBERS})
            if is_kvpoll
            else ("nixl", {})
        )
        shape = {
            "num_hidden_layers": LAYERS,
            "num_key_value_heads": 1,
            "max_position_embeddings": CONTEXT,
        }
        more = {
            "block_size": PAGE_TOKENS,
            "hf_overrides": shape,
            "max_model_len": CONTEXT,
            "async_scheduling": False,
        }
        cores = os.sched_getaffinity(0)
        keep_nixl_unpinned()
        self._engine = vllm_without_model.Engine(
            model, caches, connector, ROLES[side], options, **more
        )
        assert os.sched_getaffinity(0) == cores, (
            f"the comparison is not fair: {connector} has pinned its engine"
        )
        self._report, self._side, self._router, self._numbers = (
            report,
            side,
            router,
            itertools.count(),
        )
        worker = self._engine.ranks[0].connector
        self._time_hooks(self._engine.scheduler.connector, "hooks_ms")
        self._time_hooks(worker, "worker_ms")
        self._pickle_results(self._engine.scheduler.connector, "build_connector_meta")
        self._pickle_results(self._engine.ranks[0].hooks, "post_forward")
        # a server does this in its input thread, where only a part of it holds the GIL
        if is_kvpoll:
            from kvpoll.engines.vllm import prompts

            digest = prompts.digest_early
            prompts.digest_early = lambda *given: self._stream.meter.call(
                "input_ms", digest, *given
            )
        if is_kvpoll and side == "prefill":
            worker.sender.event = lambda: steady.Event(self._stream, blocking=True)
        gc.freeze()
        report(None)

    def _time_hooks(self, connector, figure):
        def call(method, *given, **named):
            if threading.current_thread() is not threading.main_thread():
                return method(*given, **named)
            return self._stream.meter.call(figure, method, *given, **named)

        for name in dir(type(connector)):
            if not name.startswith("_") and inspect.isfunction(
                inspect.getattr_static(connector, name)
            ):
                setattr(connector, name, functools.partial(call, getattr(connector, name)))

    def _pickle_results(self, owner, name):
        """As between a scheduler and its workers, which are other processes with more than
        one GPU.
        """
        method = getattr(owner, name)
        setattr(
            owner,
            name,
            lambda *given: self._stream.meter.call("pickling_ms", pickled, method(*given)),
        )

    def stream(self, load, begin_s):
        self._stream = steady.Stream(load, self._side, begin_s)
        self._prefill() if self._side == "prefill" else self._decode()
        self._report(self._stream.figures())

    def _add(self, rid, params):
        self._stream.admit(rid)
        self._engine.add(
            rid,
            np.random.default_rng(int(rid)).integers(WORDS, size=self._stream.load.tokens).tolist(),
            params,
        )

    def _step(self):
        self._engine.step()
        ended, self._engine.ended = self._engine.ended, {}
        assert all(each.new_token_ids for each in ended.values()), "a request has failed"
        return ended

    def _prefill(self):
        held = set()
        for arrived in self._stream.steps():
            for _ in arrived:
                self._add(str(next(self._numbers)), {"do_remote_decode": True})
            for rid, response in self._step().items():
                self._router.send((rid, response.kv_transfer_params))
                held.add(rid)
            for rid in held - self._engine.scheduler.requests.keys():
                held.remove(rid)
                self._stream.end(rid)

    def _decode(self):
        self._engine.add(busy := f"busy{next(self._numbers)}", [1, 2], {}, max_tokens=CONTEXT - 2)
        for _ in self._stream.steps():
            while self._router.poll():
                self._add(*self._router.recv())
            for rid in self._step():
                self._stream.end(rid)
        self._engine.scheduler.finish_requests(busy, RequestStatus.FINISHED_ABORTED)


def start(stack, folder, library, is_kvpoll):
    """Start a pair. The result measures one load."""
    if not (model := folder / "llama").exists():
        vllm_models.build(model, "llama")
    sides = []
    for name, router in zip(ROLES, multiprocessing.Pipe(), strict=True):
        sides.append(side := Worker(name, limit_s=180, step_s=1, fork=os.fork))
        stack.callback(side.kill)
        side.start(Side, model, is_kvpoll, name, router)
        side.receive()
    return functools.partial(steady.play, sides)
