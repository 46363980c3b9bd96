"""The measurements of ``fleet.py`` in which SGLang's scheduler calls kvpoll's backend classes, or
Mooncake's.
"""

from __future__ import annotations

import os
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from statistics import median
from types import SimpleNamespace
from typing import Any

from kvpoll.testing import sglang_rank  # isort: skip  # first: it prepares the import of SGLang

import numpy as np
import torch.distributed as dist
from sglang.srt.disaggregation import utils
from sglang.srt.disaggregation.pp_consensus_store import PPConsensusStore
from tools.bench.fleet_ranks import Remote, together, until

from kvpoll.engines.sglang import releases, stages
from kvpoll.harness.workers.ports import free_port
from kvpoll.runtime import KVPoll
from kvpoll.testing.sglang_backends import BUILT_IN

TOKENS, OPEN, TP, PP = 131_072, 4000, 8, 4


def cpu_ms(function: Callable[..., Any], *arguments: Any) -> float:
    """The CPU time of a call in this thread."""
    began_s = time.thread_time()
    function(*arguments)
    return 1000 * (time.thread_time() - began_s)


class Scheduler:
    """One rank. On prefill it also runs the bootstrap server."""

    def __init__(self, backend: str, side: str, port: int) -> None:
        self.is_ours, self.is_prefill, suite = (
            backend == "kvpoll",
            side == "prefill",
            BUILT_IN[backend](),
        )
        make_manager = suite.make_manager

        def after_server(*given: Any) -> Any:
            self.server = self.is_prefill and suite.classes().bootstrap_server("127.0.0.1", port)
            time.sleep(0.5)
            return make_manager(*given)

        suite.make_manager, sglang_rank.PAGES = after_server, TOKENS
        self.rank = sglang_rank.Rank(suite, side, port, Path(tempfile.gettempdir()))
        self.transfers: list[Any] = []

    def open(self, room: int) -> None:
        """Create a sender or a receiver."""
        rank = self.rank
        self.transfers.append(
            (rank.classes.sender if self.is_prefill else rank.classes.receiver)(
                rank.manager, rank.address, room
            )
        )
        self.transfers[-1].prompt = bytes(32)
        if not self.is_prefill:
            self.transfers[-1].init(0)

    def request_ms(self, room: int) -> float:
        """The scheduler's time for one long request: its creation, its pages, the last poll and
        ``clear``.
        """
        until(
            lambda: (
                self.is_ours
                or self.is_prefill
                or self.rank.manager.try_ensure_parallel_info(self.rank.address)
            )
        )
        pages, spent_ms = np.arange(TOKENS, dtype=np.int32), cpu_ms(self.open, room)
        transfer, polls = self.transfers.pop(), []
        until(lambda: transfer.poll() == KVPoll.WaitingForInput, 0.005)
        if self.is_prefill:
            spent_ms += cpu_ms(
                lambda: (
                    transfer.pop_decode_prefix_len(),
                    transfer.init(TOKENS, 0),
                    transfer.send(pages),
                )
            )
        else:
            spent_ms += cpu_ms(transfer.send_metadata, pages, 0, None, 0)
        while polls[-1:] != [KVPoll.Success]:
            assert KVPoll.Failed not in polls, transfer.failure_exception()
            time.sleep(0.01)
            poll_ms = cpu_ms(lambda: polls.append(transfer.poll()))
        return spent_ms + poll_ms + cpu_ms(transfer.clear)

    def step_ms(self, file: str, ports: list[int]) -> float:
        """A step of stage 0 in which nothing changes. The stores of the later stages are in this
        process.
        """
        dist.destroy_process_group()
        dist.init_process_group(
            "gloo",
            f"file://{file}",
            rank=ports.index(int(self.rank.address.split(":")[1])),
            world_size=TP,
        )
        first: dict[int, Any] = {}
        column = SimpleNamespace(broadcast_object=lambda value, src: first.setdefault(src, value))
        stores = [PPConsensusStore(PP, stage, column) for stage in range(PP)]
        releases.stage_store = lambda parallel: stores[0]
        verdicts = stages.Stages(dist.group.WORLD)
        if not self.is_ours:
            self.rank.manager.request_status, self.rank.manager.pp_size = stores[0], PP
        for room in range(1, OPEN + 1):
            self.open(room)
            if self.is_ours:
                verdicts.watch(self.transfers[-1])
            for store in stores[1:]:
                store[room] = int(KVPoll.Bootstrapping) * (2 if self.is_ours else 1)
        until(lambda: None not in stores[0].collect(OPEN)[1:])

        def step() -> None:
            if self.is_ours:
                verdicts.step([])
            polls = utils._all_reduce_polls(
                utils._poll_with_failure_injection_pp(self.transfers), dist.group.WORLD
            )
            assert set(polls) == {KVPoll.Bootstrapping}

        return median([cpu_ms(step) for _ in range(7)])


def measure() -> dict[str, float]:
    """One round."""
    os.environ["GLOO_SOCKET_IFNAME"], found = "lo", {}
    for backend in ("kvpoll", "mooncake"):
        BUILT_IN[backend]().classes()  # imported once, before the forks
        with ExitStack() as stack:
            port = free_port()
            pair = [
                stack.enter_context(Remote(Scheduler, backend, side, port))
                for side in ("prefill", "decode")
            ]
            times = [together(pair, "request_ms", room) for room in range(1, 16)]
            found[f"{backend} prefill"], found[f"{backend} decode"] = map(
                median, zip(*times, strict=True)
            )
        with ExitStack() as stack:
            ports = list(range(20_000, 20_000 + TP))  # the namespace is this benchmark's own
            group = [
                stack.enter_context(Remote(Scheduler, backend, "prefill", port)) for port in ports
            ]
            found[f"{backend} step"] = median(
                together(group, "step_ms", f"{tempfile.mkdtemp()}/group", ports)
            )
    return found
