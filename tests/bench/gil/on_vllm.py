"""Requests between two of vLLM's engine cores without a model, which step in turn in one process."""

import functools
import gc
import inspect
import itertools
import os
import threading
import time

import vllm_cache_sets
import vllm_models
import vllm_without_model

from gil import nic
from gil.meter import Meter
from kvpoll.runtime.transports.plans import parts
from kvpoll.staging.harness.worker import Worker
from kvpoll.staging.servers.server import prompt

PAGE_TOKENS, PAGE_BYTES, LAYERS = 32, 16 << 10, 80
STEP_S = 0.01
parts.SLICE_BYTES = 0  # on a GPU, so few pages are never staged
vllm_without_model.CACHE_BYTES = 600 * LAYERS * PAGE_BYTES
vllm_without_model.Engine._blocks = lambda *given: ()


def caches(config):
    config.scheduler_config.max_num_seqs = 32
    config.scheduler_config.max_num_batched_tokens = config.scheduler_config.max_num_scheduled_tokens = 16384
    for layer in range(LAYERS):
        vllm_cache_sets._attention(config, f"model.layers.{layer}.attn", 1)


class Engines:
    def __init__(self, report, model, is_kvpoll):
        os.environ.update(UCX_TLS="self,tcp", UCX_NET_DEVICES="lo")
        nic.under_nixl(nic.Nic(PAGE_BYTES))
        connector, options = ("kvpoll", {"transport": "nixl"}) if is_kvpoll else ("nixl", {})
        more = {"block_size": PAGE_TOKENS, "hf_overrides": {"num_hidden_layers": LAYERS, "num_key_value_heads": 1}}
        self._meter, self._numbers = Meter(), itertools.count()
        self._engines = [
            vllm_without_model.Engine(model, caches, connector, role, options, **more)
            for role in ("kv_producer", "kv_consumer")
        ]
        kind = type(self._engines[0].scheduler.connector)
        for name in dir(kind):
            if not name.startswith("_") and inspect.isfunction(method := inspect.getattr_static(kind, name)):
                setattr(kind, name, self._metered(method))
        gc.freeze()

    def _metered(self, method):
        @functools.wraps(method)
        def call(*given, **named):
            if threading.current_thread() is not threading.main_thread():
                return method(*given, **named)
            with self._meter:
                return method(*given, **named)

        return call

    def play(self, load):
        (prefill, decode), self._meter = self._engines, Meter()
        for _ in range(load.batches):
            prompts = {(rid := str(next(self._numbers))): prompt(load.tokens, rid) for _ in range(load.at_once)}
            for rid, tokens in prompts.items():
                prefill.add(rid, tokens, {"do_remote_decode": True})
            while not prompts.keys() <= prefill.ended.keys():
                self._step()
            for rid, tokens in prompts.items():
                decode.add(rid, tokens, prefill.ended[rid].kv_transfer_params)
            while not prompts.keys() <= decode.ended.keys() or prefill.held:
                self._step()
            assert all(decode.ended[rid].new_token_ids for rid in prompts), "a request has failed"
        return self._meter.per_request(load.batches * load.at_once)

    def _step(self):
        for engine in self._engines:
            engine.step()
        time.sleep(STEP_S)


def start(stack, folder, library, is_kvpoll):
    """Start a pair. The result measures one load."""
    if not (model := folder / "llama").exists():
        vllm_models.build(model, "llama")
    engines = Worker("vLLM", limit_s=180, step_s=1, fork=os.fork)
    stack.callback(engines.kill)
    engines.start(Engines, model, is_kvpoll)
    return functools.partial(engines.call, "play")
