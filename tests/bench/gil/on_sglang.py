"""Requests through SGLang's backend classes, between two processes that stand for its schedulers."""

import ctypes
import gc
import itertools
import json
import os
import sys
import time
from statistics import median

import numpy as np

from gil import nic
from gil.meter import Meter
from kvpoll.staging.cluster.launcher import free_port
from kvpoll.staging.harness.worker import Worker
from kvpoll.testing import sglang_rank
from kvpoll.testing.sglang_backends import BUILT_IN

PAGE_TOKENS, PAGE_BYTES, PAGES = 64, 16 << 10, 256
WAITING, SUCCESS = 2, 4
vars(sglang_rank).update(LAYERS=80, HEADS=1, HEAD_BYTES=PAGE_BYTES, PAGES=PAGES)
sglang_rank.MODEL.update(num_hidden_layers=80, num_attention_heads=1, num_key_value_heads=1)

_sleep_with_gil = ctypes.PyDLL(None).usleep
"""A scheduler that computes in Python, on a machine with a core for each thread."""


class Scheduler(sglang_rank.Rank):
    def __init__(self, report, suite, library, side, port, folder):
        os.environ.update(KVPOLL_OPTIONS=json.dumps({"transport": library}), UCX_NET_DEVICES="lo")
        classes = suite.classes()
        suite.classes, self._port, self._rooms = lambda: classes, port, itertools.count(1)
        os.environ["UCX_TLS"] = "self,tcp"
        getattr(nic, f"under_{library}")(nic.Nic(PAGE_BYTES))
        super().__init__(suite, side, port, folder)
        while (
            side == "decode"
            and not hasattr(self.manager, "endpoint")
            and not self.manager.try_ensure_parallel_info(self.address)
        ):
            time.sleep(0.2)
        self._report, self._switch_s = report, sys.getswitchinterval()
        gc.freeze()
        report(None)

    def _kv_args(self):
        if self.side == "prefill":
            self._server = self.classes.bootstrap_server("127.0.0.1", self._port)
            time.sleep(1)
        arguments = super()._kv_args()
        arguments.page_size = PAGE_TOKENS
        return arguments

    def play(self, load):
        """Report the costs of a request, and when each batch was handed over and had succeeded."""
        sys.setswitchinterval(load.switch_s or self._switch_s)
        order = np.random.default_rng(len(self.side)).permutation(PAGES) if load.is_scattered else np.arange(PAGES)
        prompts = order.astype(np.int32).reshape(-1, load.tokens // PAGE_TOKENS)[: load.at_once]
        self._meter = Meter()
        times = [self._batch(prompts) for _ in range(load.batches)]
        self._report((self._meter.per_request(load.batches * load.at_once), times))

    def _batch(self, prompts):
        is_prefill = self.side == "prefill"
        kind = self.classes.sender if is_prefill else self.classes.receiver
        with self._meter:
            transfers = [kind(self.manager, self.address, next(self._rooms)) for _ in prompts]
            for transfer in transfers:
                transfer.prompt = bytes(32)
                if not is_prefill:
                    transfer.init(0)
        self._await(transfers, WAITING)
        self._compute(0.005 * is_prefill)
        began_s = time.monotonic()
        with self._meter:
            for row, (transfer, pages) in enumerate(zip(transfers, prompts, strict=True)):
                if is_prefill:
                    transfer.pop_decode_prefix_len(), transfer.init(len(pages), row), transfer.send(pages)
                else:
                    transfer.send_metadata(pages, row, None, 0)
        self._await(transfers, SUCCESS)
        ended_s = time.monotonic()
        with self._meter:
            for transfer in transfers:
                transfer.clear()
        self._compute(0.002)
        return began_s, ended_s

    def _await(self, transfers, wanted):
        """Only the poll that sees the change counts, since a real scheduler polls far less often."""
        for transfer in transfers:
            counted_ns = self._meter.own_ns
            while True:
                with self._meter:
                    poll = transfer.poll()
                if poll >= wanted:
                    break
                assert poll, transfer.failure_exception()
                self._meter.own_ns = counted_ns
                _sleep_with_gil(30)

    def _compute(self, length_s):
        until_s = time.monotonic() + length_s
        while time.monotonic() < until_s:
            _sleep_with_gil(30)


def start(stack, folder, library, is_kvpoll):
    """Start a pair. The result measures one load."""
    suite, port, ranks = BUILT_IN["kvpoll" if is_kvpoll else library](), free_port(), []
    suite.classes()
    for side in ("prefill", "decode"):
        ranks.append(rank := Worker(side, limit_s=180, step_s=1, fork=os.fork))
        stack.callback(rank.kill)
        rank.start(Scheduler, suite, library, side, port, folder)
        rank.receive()

    def measure(load):
        for rank in ranks:
            rank.post("play", load)
        (here, sent), (there, received) = (rank.receive() for rank in ranks)
        took_s = [max(ours[1], theirs[1]) - ours[0] for ours, theirs in zip(sent, received, strict=True)]
        return {name: here[name] + there[name] for name in here} | {"hand_over_ms": 1e3 * median(took_s)}

    return measure
