"""SGLang's forward passes, as far as kvpoll looks at them to decide whether a transfer must wait."""

from __future__ import annotations

from collections.abc import Hashable
from functools import partial
from types import SimpleNamespace
from typing import Final

import numpy as np
import torch
from tools.bench.scheduler.stream import DeviceEvent, Stream

import kvpoll.harness.servers.cpu_stubs  # noqa: F401  # SGLang cannot be imported without these.

# isort: split
from sglang.srt.disaggregation.utils import DisaggregationMode
from sglang.srt.mem_cache.allocator import PagedTokenToKVPoolAllocator

RUNNING: Final = 64
"""How many requests decode's batch has at the start."""

POOL_REQUESTS: Final = 80
"""How many fit into decode's pool, which is thus about 80% full."""

ROWS: Final = 128


class PrefillPasses:
    """Stands for prefill's scheduler."""

    def __init__(self, stream: Stream) -> None:
        self._has_pipeline = stream.load.has_pipeline
        self.scheduler = _scheduler(stream, DisaggregationMode.PREFILL, not self._has_pipeline)

    def allocate(self, request: Hashable) -> None:
        """No-op: prefill's waits do not depend on its memory."""

    def transferred(self, request: Hashable) -> None:
        """No-op: the request leaves."""

    def launch(self) -> None:
        """Only a pipeline sends a chunk while a pass may still write it."""
        if self._has_pipeline:
            self.scheduler.launch_event = self.scheduler.device_module.Event()


class DecodePasses:
    """Stands for decode's scheduler with overlap scheduling, and has SGLang's real allocator.

    As many requests end as arrive, at random moments, and each while a pass still uses its pages.
    """

    def __init__(self, stream: Stream, page_tokens: int) -> None:
        self._load = load = stream.load
        self._random = np.random.default_rng(0)
        self._allocator = PagedTokenToKVPoolAllocator(
            POOL_REQUESTS * load.tokens, page_tokens, torch.int8, "cpu", None, need_sort=True
        )
        self._free_rows = list(range(ROWS))
        # A release that defers the publish gets no wait from kvpoll, as one without overlap.
        self.scheduler = _scheduler(stream, DisaggregationMode.DECODE, not load.defers_publish)
        self.scheduler.token_to_kv_pool_allocator = self._allocator
        self.scheduler.req_to_token_pool = SimpleNamespace(free_slots=self._free_rows)
        self.scheduler.result_queue = []
        self._running = [self._new_request() for _ in range(RUNNING)]
        self._receiving: dict[Hashable, SimpleNamespace] = {}

    def allocate(self, request: Hashable) -> None:
        """Give a request its pages and its row. In a full pool, it takes those of one that ends."""
        if self._allocator.available_size() < self._load.tokens:
            self._end_one()
        self._receiving[request] = self._new_request()

    def transferred(self, request: Hashable) -> None:
        """Add a request to the batch."""
        self._running.append(self._receiving.pop(request))

    def launch(self) -> None:
        """Launch a pass, and then end the requests that the previous pass has finished."""
        rows = torch.tensor([request.kv.req_pool_idx for request in self._running])
        batch = SimpleNamespace(reqs=list(self._running), req_pool_indices_cpu=rows)
        self.scheduler.result_queue = [(batch, None)]
        ending = self._random.poisson(self._load.per_s * self._load.step_s)
        for _ in range(min(ending, len(self._running))):
            self._end_one()

    def _new_request(self) -> SimpleNamespace:
        slots = self._allocator.alloc(self._load.tokens)
        return SimpleNamespace(slots=slots, kv=SimpleNamespace(req_pool_idx=self._free_rows.pop(0)))

    def _end_one(self) -> None:
        request = self._running.pop(self._random.integers(len(self._running)))
        self._allocator.free(request.slots)
        self._free_rows.append(request.kv.req_pool_idx)
        request.kv.req_pool_idx = None


def _scheduler(stream: Stream, mode: DisaggregationMode, has_overlap: bool) -> SimpleNamespace:
    return SimpleNamespace(
        disaggregation_mode=mode,
        enable_overlap=has_overlap,
        device_module=SimpleNamespace(Event=partial(DeviceEvent, stream)),
        forward_stream=None,
    )
