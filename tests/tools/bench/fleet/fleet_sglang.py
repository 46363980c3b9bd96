"""The CPU time that SGLang's scheduler spends in a backend's classes: kvpoll's, or Mooncake's."""

from __future__ import annotations

import os
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from statistics import median
from types import SimpleNamespace
from typing import Final

from kvpoll.harness.servers import sglang_rank  # isort: skip  # It prepares the import of SGLang.

import numpy as np
import torch.distributed as dist
from numpy.typing import NDArray
from sglang.srt.disaggregation import utils
from sglang.srt.disaggregation.base.conn import BaseKVReceiver, BaseKVSender
from sglang.srt.disaggregation.pp_consensus_store import PPConsensusStore
from tools.bench.fleet.figures import SchedulerFigures
from tools.bench.fleet.remote import Remote, call_together, until

from kvpoll.engines.sglang import releases, stages
from kvpoll.fuzzing.backend.built_in import BUILT_IN
from kvpoll.harness.workers.ports import free_port
from kvpoll.runtime import KVPoll

PROMPT_TOKENS: Final = 131_072
LONG_REQUESTS: Final = 15

TP: Final = 8
PP: Final = 4
OPEN_REQUESTS: Final = 4000
TIMED_STEPS: Final = 7
FIRST_PORT: Final = 20_000
"""TP rank 0's bootstrap port. Fixed ports are free, since the network namespace is private."""

Transfer = BaseKVSender | BaseKVReceiver


def measure() -> dict[str, SchedulerFigures]:
    """Measure one round, and return the figures of each backend."""
    os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    figures = {}
    for backend in ("kvpoll", "mooncake"):
        BUILT_IN[backend]().classes()  # This imports them once, before the forks.
        prefill_ms, decode_ms = _long_request_ms(backend)
        figures[backend] = SchedulerFigures(prefill_ms, decode_ms, _step_ms(backend))
    return figures


def _long_request_ms(backend: str) -> tuple[float, float]:
    """Return prefill's and decode's median time for a long request."""
    port = free_port()
    prefill_times_ms = []
    decode_times_ms = []
    with (
        Remote(Scheduler, backend, "prefill", port) as prefill,
        Remote(Scheduler, backend, "decode", port) as decode,
    ):
        for room in range(1, LONG_REQUESTS + 1):
            prefill_ms, decode_ms = call_together([prefill, decode], "request_ms", room)
            prefill_times_ms.append(prefill_ms)
            decode_times_ms.append(decode_ms)
    return median(prefill_times_ms), median(decode_times_ms)


def _step_ms(backend: str) -> float:
    """Return the time of a step, as the median over the TP ranks of prefill's first stage."""
    with ExitStack() as stack:
        ranks = [
            stack.enter_context(Remote(Scheduler, backend, "prefill", FIRST_PORT + tp))
            for tp in range(TP)
        ]
        rendezvous = f"file://{tempfile.mkdtemp()}/group"
        return median(call_together(ranks, "step_ms", rendezvous))


def _cpu_ms(function: Callable[..., object], *arguments: object) -> float:
    """Return this thread's CPU time for a call. What a backend's other threads do is not in it."""
    began_s = time.thread_time()
    function(*arguments)
    return 1000 * (time.thread_time() - began_s)


class Scheduler:
    """One rank, in a process of its own. On prefill, it also runs a bootstrap server."""

    def __init__(self, backend: str, side: str, port: int) -> None:
        self._is_kvpoll = backend == "kvpoll"
        self._is_prefill = side == "prefill"
        self._port = port
        self._transfers: list[Transfer] = []
        suite = BUILT_IN[backend]()
        make_manager = suite.make_manager

        # The server needs the process to be configured, and the manager needs the server. ``Rank``
        # configures and then makes the manager, so the server is started in between.
        def start_server_and_manager(*arguments: object) -> object:
            if self._is_prefill:
                self._server = suite.classes().bootstrap_server("127.0.0.1", port)
            time.sleep(0.5)
            return make_manager(*arguments)

        suite.make_manager = start_server_and_manager
        sglang_rank.PAGES = PROMPT_TOKENS
        self._rank = sglang_rank.Rank(suite, side, port, Path(tempfile.gettempdir()))

    def _open(self, room: int) -> None:
        """Add a sender or a receiver to ``_transfers``."""
        rank = self._rank
        transfer_class = rank.classes.sender if self._is_prefill else rank.classes.receiver
        transfer = transfer_class(rank.manager, rank.address, room)
        transfer.prompt = bytes(32)  # In a server, kvpoll's hooks set the prompt's digest.
        if not self._is_prefill:
            transfer.init(0)
        self._transfers.append(transfer)

    # -- one long request

    def request_ms(self, room: int) -> float:
        """Return the time to create a transfer, give it pages, poll its success and clear it.

        Earlier polls do not count, because their number depends on the transport's speed.
        """
        if not self._is_kvpoll and not self._is_prefill:
            until(lambda: self._rank.manager.try_ensure_parallel_info(self._rank.address))
        pages = np.arange(PROMPT_TOKENS, dtype=np.int32)
        spent_ms = _cpu_ms(self._open, room)
        transfer = self._transfers.pop()
        until(lambda: transfer.poll() == KVPoll.WaitingForInput, pause_s=0.005)
        if self._is_prefill:
            spent_ms += _cpu_ms(_send, transfer, pages)
        else:
            spent_ms += _cpu_ms(_publish, transfer, pages)
        spent_ms += _successful_poll_ms(transfer)
        return spent_ms + _cpu_ms(transfer.clear)

    # -- one step with a deep queue

    def step_ms(self, rendezvous: str) -> float:
        """Return the time to poll all requests and agree on the results, when none has changed.

        This rank is in stage 0. The stores of the later stages are in this process too.
        """
        dist.destroy_process_group()  # The one that ``Rank`` has made has a single member.
        dist.init_process_group("gloo", rendezvous, rank=self._port - FIRST_PORT, world_size=TP)
        own_store, *later_stores = _consensus_stores()
        releases.stage_store = lambda parallel: own_store
        agreement = stages.Stages(dist.group.WORLD)
        later_report = int(KVPoll.Bootstrapping)
        if self._is_kvpoll:
            later_report *= 2  # The lowest bit of kvpoll's reports is a flag; see ``stages``.
        else:
            self._rank.manager.request_status = own_store
            self._rank.manager.pp_size = PP

        for room in range(1, OPEN_REQUESTS + 1):
            self._open(room)
            if self._is_kvpoll:
                agreement.watch(self._transfers[-1])
            for store in later_stores:
                store[room] = later_report
        last_room = OPEN_REQUESTS
        until(lambda: None not in own_store.collect(last_room)[1:])

        def step() -> None:
            if self._is_kvpoll:
                agreement.step([])
            own_polls = utils._poll_with_failure_injection_pp(self._transfers)
            polls = utils._all_reduce_polls(own_polls, dist.group.WORLD)
            assert set(polls) == {KVPoll.Bootstrapping}

        return median([_cpu_ms(step) for _ in range(TIMED_STEPS)])


def _send(sender: BaseKVSender, pages: NDArray[np.int32]) -> None:
    sender.pop_decode_prefix_len()
    sender.init(len(pages), aux_index=0)
    sender.send(pages)


def _publish(receiver: BaseKVReceiver, pages: NDArray[np.int32]) -> None:
    receiver.send_metadata(pages, aux_index=0, state_indices=None, decode_prefix_len=0)


def _successful_poll_ms(transfer: Transfer) -> float:
    """Poll until the transfer has succeeded, and return the CPU time of that last poll."""
    while True:
        time.sleep(0.01)
        began_s = time.thread_time()
        poll = transfer.poll()
        poll_ms = 1000 * (time.thread_time() - began_s)
        if poll == KVPoll.Success:
            return poll_ms
        assert poll != KVPoll.Failed, transfer.failure_exception()


def _consensus_stores() -> list[PPConsensusStore]:
    """Return the store of each PP stage, connected to each other within this process."""
    broadcasts: dict[int, object] = {}

    def broadcast_object(value: object, src: int) -> object:
        """The stages are created in order, so the first value is that of the source."""
        return broadcasts.setdefault(src, value)

    pp_group = SimpleNamespace(broadcast_object=broadcast_object)
    return [PPConsensusStore(PP, stage, pp_group) for stage in range(PP)]
