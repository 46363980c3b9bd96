"""Requests through SGLang's backend classes, between two processes that stand for
its schedulers.
"""

import ctypes
import gc
import itertools
import json
import os
import sys
import time
from functools import partial
from statistics import median
from types import SimpleNamespace

import numpy as np
from tools.bench.gil import nic, steady
from tools.bench.gil.meter import Meter

from kvpoll.harness.workers.ports import free_port
from kvpoll.harness.workers.worker import Worker
from kvpoll.testing import sglang_rank
from kvpoll.testing.sglang_backends import BUILT_IN

PAGE_TOKENS, PAGE_BYTES, PAGES = 64, 16 << 10, 256
WAITING, SUCCESS = 2, 4
HAND_OVERS = 12
vars(sglang_rank).update(LAYERS=80, HEADS=1, HEAD_BYTES=PAGE_BYTES, PAGES=PAGES)
sglang_rank.MODEL.update(num_hidden_layers=80, num_attention_heads=1, num_key_value_heads=1)

_sleep_with_gil = ctypes.PyDLL(None).usleep
"""A scheduler that computes in Python, on a machine with a core for each thread."""


class Scheduler(sglang_rank.Rank):
    def __init__(self, report, suite, library, side, port, folder):
        os.environ.update(
            KVPOLL_OPTIONS=json.dumps({"transport": library, "numbers": steady.NUMBERS}),
            UCX_NET_DEVICES="lo",
        )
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
        self._tokens = [*range(PAGES * PAGE_TOKENS)]
        gc.freeze()
        report(None)

    def _kv_args(self):
        if self.side == "prefill":
            self._server = self.classes.bootstrap_server("127.0.0.1", self._port)
            time.sleep(1)
        arguments = super()._kv_args()
        arguments.page_size = PAGE_TOKENS
        return arguments

    def stream(self, load, begin_s):
        """Report the figures of a steady stream. As in SGLang, a step admits requests and then
        polls all of them.
        """
        sys.setswitchinterval(self._switch_s)
        stream, queued, waiting, moving = steady.Stream(load, self.side, begin_s), [], {}, {}
        free = [*enumerate(self._prompts(load))]
        device = SimpleNamespace(Event=partial(steady.Event, stream))
        scheduler = SimpleNamespace(enable_overlap=True, device_module=device, forward_stream=None)

        def call(function, *given):
            return stream.meter.call("calls_ms", function, *given)

        for arrived in stream.steps():
            if hasattr(self.manager, "streams"):
                scheduler.launch_event = device.Event()
                call(self.manager.streams.begin_step, scheduler)
                call(self.suite.begin_step, self.manager)
            queued += arrived
            while queued and free:
                stream.admit(number := queued.pop(0))
                waiting[call(self._create, self._tokens[: load.tokens])] = number, free.pop()
            for transfer in call(self._reached, moving, SUCCESS):
                number, slot = moving.pop(transfer)
                call(transfer.clear), free.append(slot), stream.end(number)
            for transfer in call(self._reached, waiting, WAITING):
                moving[transfer] = waiting.pop(transfer)
                call(self._give, transfer, *moving[transfer][1])
        self._report(stream.figures())

    def hand_over(self, load):
        """Report the costs of single requests under a scheduler that never sleeps, and when each
        began and ended.
        """
        sys.setswitchinterval(load.switch_s or self._switch_s)
        meter, times, pages = Meter(), [], self._prompts(load)[0]
        for _ in range(HAND_OVERS):
            self._await(transfer := self._create([]), WAITING)
            self._compute(0.005 * (self.side == "prefill"))
            began_s = time.monotonic()
            self._give(transfer, 0, pages)
            self._await(transfer, SUCCESS)
            times.append((began_s, time.monotonic()))
            transfer.clear()
            self._compute(0.002)
        self._report((meter.per_request(HAND_OVERS), times))

    def _prompts(self, load):
        order = (
            np.random.default_rng(len(self.side)).permutation(PAGES)
            if load.is_scattered
            else np.arange(PAGES)
        )
        return order.astype(np.int32).reshape(-1, load.tokens // PAGE_TOKENS)

    def _create(self, tokens):
        kind = self.classes.sender if self.side == "prefill" else self.classes.receiver
        transfer = kind(self.manager, self.address, next(self._rooms))
        self.suite.opened(transfer, tokens)
        if self.side == "decode":
            transfer.init(0)
        return transfer

    def _give(self, transfer, row, pages):
        if self.side == "prefill":
            transfer.pop_decode_prefix_len(), transfer.init(len(pages), row), transfer.send(pages)
        else:
            transfer.send_metadata(pages, row, None, 0)

    def _reached(self, transfers, wanted):
        return [each for each in transfers if (each.poll() or each.failure_exception()) >= wanted]

    def _await(self, transfer, wanted):
        while not self._reached([transfer], wanted):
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
        if load.per_s:
            return steady.play(ranks, load)
        for rank in ranks:
            rank.post("hand_over", load)
        (here, sent), (there, received) = (rank.receive() for rank in ranks)
        took_s = [
            max(ours[1], theirs[1]) - ours[0] for ours, theirs in zip(sent, received, strict=True)
        ]
        return [here, there | {"hand_over_ms": 1e3 * median(took_s)}]

    return measure
