"""Requests through SGLang's backend classes, between two processes that act as its schedulers."""

from __future__ import annotations

import ctypes
import gc
import itertools
import json
import os
import sys
import time
from collections.abc import Callable, Iterable
from contextlib import ExitStack
from pathlib import Path
from statistics import median
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
from numpy.typing import NDArray
from tools.bench.scheduler import nic
from tools.bench.scheduler.figures import Costs, Sides
from tools.bench.scheduler.loads import Load
from tools.bench.scheduler.meter import Meter, Work
from tools.bench.scheduler.passes import DecodePasses, PrefillPasses
from tools.bench.scheduler.stream import SHORT_TOMBSTONES, Stream, play
from tools.bench.scheduler.watched import WatchedCalls

from kvpoll.fuzzing.backend.built_in import BUILT_IN
from kvpoll.harness.servers import sglang_rank
from kvpoll.harness.workers.ports import free_port
from kvpoll.harness.workers.worker import Report, Worker

if TYPE_CHECKING:
    from sglang.srt.disaggregation.base.conn import BaseKVReceiver, BaseKVSender, KVArgs

    Transfer = BaseKVSender | BaseKVReceiver

LAYERS = 80
PAGES = 256
PAGE_TOKENS = 64
PAGE_BYTES = 16 << 10
PAGE_SEEDS = {"prefill": 7, "decode": 6}

SINGLE_REQUESTS = 12

# The values of SGLang's ``KVPoll``, which grow as a transfer advances.
FAILED = 0
WAITING_FOR_INPUT = 2
SUCCESS = 4

# ``sglang_rank`` takes the shape of its model from these globals.
vars(sglang_rank).update(LAYERS=LAYERS, HEADS=1, HEAD_BYTES=PAGE_BYTES, PAGES=PAGES)
sglang_rank.MODEL.update(num_hidden_layers=LAYERS, num_attention_heads=1, num_key_value_heads=1)

_usleep_with_gil = ctypes.PyDLL(None).usleep
"""Stands for computing in Python, on a machine with a core for each thread.

It keeps the GIL from the other threads, but leaves the few real cores to them.
"""


def start(
    stack: ExitStack, folder: Path, library: str, is_kvpoll: bool, **transport_options: object
) -> Callable[[Load], Sides]:
    """Start both sides, and return a function that measures a load on them."""
    suite = BUILT_IN["kvpoll" if is_kvpoll else library]()
    port = free_port()
    suite.classes()  # This imports them once, before the forks.

    def start_side(side: str) -> Worker:
        worker = Worker(side, limit_s=180, step_s=1, fork=os.fork)
        stack.callback(worker.kill)
        worker.start(Scheduler, suite, library, transport_options, side, port, folder)
        worker.receive()
        return worker

    prefill = start_side("prefill")
    decode = start_side("decode")

    def measure(load: Load) -> Sides:
        if load.is_stream:
            return play(prefill, decode, load)
        return _play_single_requests(prefill, decode, load)

    return measure


class SingleRequests(NamedTuple):
    """One side's costs, and the times at which it gave each request its pages and saw Success."""

    costs: Costs
    began_s: list[float]
    ended_s: list[float]


def _play_single_requests(prefill: Worker, decode: Worker, load: Load) -> Sides:
    prefill.post("single_requests", load)
    decode.post("single_requests", load)
    sent: SingleRequests = prefill.receive()
    received: SingleRequests = decode.receive()
    hand_overs_s = []
    for index, began_s in enumerate(sent.began_s):
        ended_s = max(sent.ended_s[index], received.ended_s[index])
        hand_overs_s.append(ended_s - began_s)
    return Sides(sent.costs, received.costs._replace(hand_over_ms=1e3 * median(hand_overs_s)))


class Slot(NamedTuple):
    """The memory of one request: its aux row and its pages."""

    row: int
    pages: NDArray[np.int32]


class OpenRequest(NamedTuple):
    number: int
    slot: Slot


class Scheduler(sglang_rank.Rank):
    """One side, in a ``Worker``. It reports once when it is ready, and once for each load."""

    def __init__(
        self,
        report: Report,
        suite: sglang_rank.Suite,
        library: str,
        transport_options: dict[str, object],
        side: str,
        port: int,
        folder: Path,
    ) -> None:
        self._report = report
        self._port = port
        self._is_prefill = side == "prefill"
        self._rooms = itertools.count(1)
        self._tokens = list(range(PAGES * PAGE_TOKENS))

        # ``classes`` sets UCX's variables too. So it is called first, and only once.
        classes = suite.classes()
        suite.classes = lambda: classes
        options = {
            "transport": library,
            "options": transport_options,
            "numbers": SHORT_TOMBSTONES,
        }
        os.environ.update(
            KVPOLL_OPTIONS=json.dumps(options), UCX_TLS="self,tcp", UCX_NET_DEVICES="lo"
        )
        nic.install(library, PAGE_BYTES)
        self._calls = WatchedCalls(library, side)
        super().__init__(suite, side, port, folder)

        is_built_in = not hasattr(self.manager, "endpoint")
        if is_built_in and not self._is_prefill:
            while not self.manager.try_ensure_parallel_info(self.address):
                time.sleep(0.2)
        self._own_switch_s = sys.getswitchinterval()  # kvpoll's backend has shortened it.
        gc.freeze()
        report(None)

    def _kv_args(self) -> KVArgs:
        """``Rank`` calls this just before it makes the manager, which needs the server."""
        if self._is_prefill:
            self._server = self.classes.bootstrap_server("127.0.0.1", self._port)
            time.sleep(1)
        kv_args = super()._kv_args()
        kv_args.page_size = PAGE_TOKENS
        return kv_args

    def stream(self, load: Load, begin_s: float) -> None:
        """Play a stream. As in SGLang, a step admits the new requests and then polls all."""
        sys.setswitchinterval(self._own_switch_s)
        stream = Stream(load, self.side, begin_s)
        free_slots = self._slots(load)
        queued: list[int] = []
        bootstrapping: dict[Transfer, OpenRequest] = {}
        transferring: dict[Transfer, OpenRequest] = {}
        deferred: dict[Transfer, OpenRequest] = {}
        passes = PrefillPasses(stream) if self._is_prefill else DecodePasses(stream, PAGE_TOKENS)

        def timed(function: Callable[..., Any], *arguments: object) -> Any:
            return stream.meter.call(Work.BACKEND, function, *arguments)

        for arrived in stream.steps():
            if hasattr(self.manager, "streams"):  # Only kvpoll's manager has that hook.
                timed(self.manager.streams.begin_step, passes.scheduler)
                timed(self.suite.begin_step, self.manager)
            queued += arrived
            while queued and free_slots:
                request = OpenRequest(queued.pop(0), free_slots.pop())
                stream.admit(request.number)
                transfer = timed(self._create, self._tokens[: load.tokens])
                timed(*self._calls.creation_of(transfer))
                bootstrapping[transfer] = request
            while deferred:
                transfer, request = deferred.popitem()
                timed(self._give_pages, transfer, request.slot)
            for transfer in timed(_that_have_reached, transferring, SUCCESS):
                request = transferring.pop(transfer)
                timed(transfer.clear)
                timed(*self._calls.release_of(transfer))
                free_slots.append(request.slot)
                passes.transferred(request.number)
                stream.end(request.number)
            for transfer in timed(_that_have_reached, bootstrapping, WAITING_FOR_INPUT):
                request = bootstrapping.pop(transfer)
                transferring[transfer] = request
                passes.allocate(request.number)
                if load.defers_publish and not self._is_prefill:
                    deferred[transfer] = request
                else:
                    timed(self._give_pages, transfer, request.slot)
            passes.launch()
        self._report(stream.costs())

    def single_requests(self, load: Load) -> None:
        """Play one request after the other, and never release the GIL voluntarily."""
        sys.setswitchinterval(load.switch_s or self._own_switch_s)
        meter = Meter()
        slot = self._slots(load)[0]
        began_s = []
        ended_s = []
        for _ in range(SINGLE_REQUESTS):
            transfer = self._create([])
            _compute_until(transfer, WAITING_FOR_INPUT)
            if self._is_prefill:
                _compute_for(0.005)  # The forward pass.
            began_s.append(time.monotonic())
            self._give_pages(transfer, slot)
            _compute_until(transfer, SUCCESS)
            ended_s.append(time.monotonic())
            transfer.clear()
            _compute_for(0.002)
        self._report(SingleRequests(meter.per_request(SINGLE_REQUESTS), began_s, ended_s))

    def _slots(self, load: Load) -> list[Slot]:
        """Divide the pool among as many prompts as fit."""
        pages = np.arange(PAGES)
        if load.is_scattered:
            pages = np.random.default_rng(PAGE_SEEDS[self.side]).permutation(PAGES)
        prompts = pages.astype(np.int32).reshape(-1, load.tokens // PAGE_TOKENS)
        return [Slot(row, prompt) for row, prompt in enumerate(prompts)]

    def _create(self, tokens: list[int]) -> Transfer:
        transfer_class = self.classes.sender if self._is_prefill else self.classes.receiver
        transfer = transfer_class(self.manager, self.address, next(self._rooms))
        self.suite.opened(transfer, tokens)
        if not self._is_prefill:
            transfer.init(0)
        return transfer

    def _give_pages(self, transfer: Transfer, slot: Slot) -> None:
        if self._is_prefill:
            transfer.pop_decode_prefix_len()
            transfer.init(len(slot.pages), slot.row)
            transfer.send(slot.pages)
        else:
            transfer.send_metadata(slot.pages, slot.row, state_indices=None, decode_prefix_len=0)


def _that_have_reached(transfers: Iterable[Transfer], wanted: int) -> list[Transfer]:
    """Poll each transfer once. A failed one raises its backend's exception."""
    reached = []
    for transfer in transfers:
        poll = transfer.poll()
        if poll >= wanted:
            reached.append(transfer)
        elif poll == FAILED:
            transfer.failure_exception()
    return reached


def _compute_until(transfer: Transfer, wanted: int) -> None:
    while not _that_have_reached([transfer], wanted):
        _usleep_with_gil(30)


def _compute_for(length_s: float) -> None:
    until_s = time.monotonic() + length_s
    while time.monotonic() < until_s:
        _usleep_with_gil(30)
