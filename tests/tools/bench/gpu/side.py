"""All ranks of one side in one process, which takes calls as lines of JSON.

PYTHONPATH=tests python -m tools.bench.gpu.side prefill|decode cuda|hollow|host
"""

from __future__ import annotations

import gc
import json
import logging
import sys
import threading
import time
from collections import Counter
from contextlib import ExitStack
from importlib import import_module
from statistics import median
from typing import Any, Final

import numpy as np
import torch
from tools.bench import children
from tools.bench.gpu.bare_nixl import BareNixl
from tools.bench.gpu.cases import Shape, Way
from tools.bench.scheduler.meter import Meter, Work

from kvpoll.runtime import (
    BootstrapServer,
    DecodeEndpoint,
    KVPoll,
    KVPool,
    Layout,
    PrefillEndpoint,
    Settings,
    Sizes,
)
from kvpoll.runtime.pools.plan import Copier
from kvpoll.runtime.transports.interface import Copies
from kvpoll.runtime.transports.plans.plan import planned
from kvpoll.runtime.transports.plans.ranges import Space

LIMIT_S: Final = 120.0
CHECKED_PAGES: Final = 64


def pages_of(shape: Shape, tokens: int, seed: list[int] | None) -> np.ndarray:
    """Return a prompt's pages: adjacent ones without a seed."""
    count = tokens // shape.page_tokens
    if seed is None:
        return np.arange(count)
    return np.random.default_rng(seed).permutation(shape.pool_tokens // shape.page_tokens)[:count]


class Side:
    """Its public methods are the calls. memory: "cuda", "hollow" or "host"."""

    def __init__(self, is_prefill: bool, memory: str) -> None:
        self._is_prefill = is_prefill
        self._memory = memory
        self._counts: Counter[str] = Counter()
        if memory == "hollow":
            hollow = import_module("tools.bench.gpu.hollow")
            hollow.install()
            self._counts = hollow.counts
        self._stack = ExitStack()
        self._endpoints: list[Any] = []
        self._planes: list[list[torch.Tensor]] = []

    def open(self, shape: list[Any], way: list[Any], address: str | None) -> str:
        """Start this side's ranks in place of the last ones. Returns the bootstrap address."""
        self._shape = Shape(*shape)
        if self._is_prefill:
            address = self._stack.enter_context(BootstrapServer(port=0)).address
        assert address is not None
        self._address = address
        layouts = self._shape.layouts(self._is_prefill)
        self._endpoints = [self._start(layout, Way(*way)) for layout in layouts]
        for endpoint in self._endpoints if self._is_prefill else ():
            endpoint.wait_registered(LIMIT_S)
        return address

    def close(self) -> None:
        self._stack.close()
        self._endpoints, self._planes, self._transfers, self._bare = [], [], [], None
        gc.collect()

    def _start(self, layout: Layout, way: Way) -> Any:
        options: dict[str, Any] = {"copy_kernel": way.has_kernel}
        pool = None
        if self._memory != "host":
            size = (layout.pages, layout.page_bytes // 2)
            planes = [
                torch.empty(size, dtype=torch.bfloat16, device="cuda:0") for _ in layout.planes
            ]
            for plane in planes if self._memory == "cuda" else ():
                plane.view(torch.int16).random_(1, 1 << 14)
            torch.cuda.synchronize(0)
            self._planes.append(planes)
            pool = KVPool.adopt(layout, dict(zip(layout.planes, planes, strict=True)))
            layout = pool.layout
        if self._memory == "hollow" and way.transport == "nixl":
            options["module"] = "nixl_double"
        named = {"bootstrap": self._address} if self._is_prefill else {"name": "decode"}
        settings = Settings(
            layout,
            pool=pool,
            transport=way.transport,
            options=options,
            sizes=Sizes(tp=layout.tp_size),
            tp=layout.tp_rank,
            epoch=int(self._address.rpartition(":")[2]),
            skip_checks=["prompt"],
            **named,
        )
        kind = PrefillEndpoint if self._is_prefill else DecodeEndpoint
        endpoint = self._stack.enter_context(kind(settings))
        assert (endpoint.health()["gpu_copies"] == "kernel") == way.has_kernel, "see the warning"
        return endpoint

    # -- a request

    def admit(self, room: int, tokens: int, is_scattered: bool) -> None:
        """Admit a request, and on decode publish its pages."""
        seed = [room, self._is_prefill] if is_scattered else None
        self._pages = pages_of(self._shape, tokens, seed)
        address = () if self._is_prefill else (self._address,)
        self._transfers = [each.admit(room, *address) for each in self._endpoints]
        for transfer in () if self._is_prefill else self._transfers:
            self._await(transfer, KVPoll.WaitingForInput)
            transfer.publish(self._pages, after=False)

    def get_ready(self) -> None:
        """Wait until prefill may send, and begin to count."""
        for transfer in self._transfers:
            self._await(transfer, KVPoll.WaitingForInput)
        self._counts.clear()
        self._meter = Meter()
        self._began_cpu_s = time.process_time()

    def transfer(self) -> list[float]:
        """Return the time of prefill's ``send`` or of decode's Success, and this side's costs."""
        began_s = time.monotonic()
        for transfer in self._transfers if self._is_prefill else ():
            self._meter.call(Work.BACKEND, transfer.send, self._pages, last=True, after=False)
        for transfer in self._transfers:
            self._await(transfer, KVPoll.Success)
        at_s = began_s if self._is_prefill else time.monotonic()
        cpu_ms = 1e3 * (time.process_time() - self._began_cpu_s)
        gil_ms = self._meter.per_request(1).gil_ms
        for transfer in self._transfers:
            transfer.release()
        return [at_s, cpu_ms, gil_ms, self._counts["launches"], self._counts["descriptors"]]

    def checksums(self) -> list[int]:
        """Return a sum for each of some pages of the last request, over all planes and ranks."""
        index = torch.from_numpy(self._pages[:: len(self._pages) // CHECKED_PAGES + 1].copy())
        index = index.to("cuda:0")
        sums = (
            (number + 1) * plane.view(torch.int16).index_select(0, index).cpu().sum(1)
            for planes in self._planes
            for number, plane in enumerate(planes)
        )
        return sum(sums).tolist()

    def _await(self, transfer: Any, poll: KVPoll) -> None:
        assert transfer.wait(poll, timeout_s=LIMIT_S) is poll, transfer.failure

    # -- the baselines, and a busy decode

    def start_bare_nixl(self, theirs: list[Any] | None) -> list[Any]:
        self._bare = BareNixl(f"bare-{self._is_prefill}-{self._address}", self._endpoints[0].pool)
        if theirs is not None:
            self._bare.connect(*theirs)
        return self._bare.describe()

    def bare_nixl_ms(self, room: int, tokens: int) -> float:
        assert self._bare is not None
        return self._bare.read_ms(self._runs(room, tokens))

    def _runs(self, room: int, tokens: int) -> Copies:
        layout = self._endpoints[0].pool.layout
        pages = (pages_of(self._shape, tokens, [room, is_prefill]) for is_prefill in (True, False))
        space = Space.of(self._endpoints[0].pool.regions())
        return planned(Copier(layout, layout).plan(*pages), space, space).listed()

    def contiguous_ms(self, nbytes: int) -> float:
        """Return the time of one copy of so many bytes within the GPU."""
        source, target = torch.empty((2, nbytes), dtype=torch.uint8, device="cuda:0")
        times_s = []
        for _ in range(5):
            began_s = time.perf_counter()
            target.copy_(source)
            torch.cuda.synchronize(0)
            times_s.append(time.perf_counter() - began_s)
        return 1e3 * median(times_s)

    def start_steps(self, layers: int, width: int) -> None:
        """Keep the GPU busy with steps that, like decode's, read all their weights for a batch."""
        weights = torch.zeros((layers, width, width), dtype=torch.bfloat16, device="cuda:0")
        batch, result = torch.zeros((2, 64, width), dtype=torch.bfloat16, device="cuda:0")
        self._steps_s: list[float] = []
        self._stops = threading.Event()

        def step_on() -> None:
            while not self._stops.is_set():
                began_s = time.perf_counter()
                for layer in weights:
                    torch.mm(batch, layer, out=result)
                torch.cuda.current_stream(0).synchronize()
                self._steps_s.append(time.perf_counter() - began_s)

        self._stepper = threading.Thread(target=step_on)
        self._stepper.start()

    def step_ms(self) -> float:
        """Return the mean step since the last call."""
        steps_s, self._steps_s = self._steps_s, []
        return 1e3 * sum(steps_s) / max(1, len(steps_s))

    def stop_steps(self) -> None:
        self._stops.set()
        self._stepper.join()


def main(role: str, memory: str) -> None:
    to_parent = children.reserve_stdout()
    if memory == "hollow":
        logging.getLogger("kvpoll").setLevel(logging.ERROR)
    side = Side(role == "prefill", memory)
    for line in sys.stdin:
        method, *arguments = json.loads(line)
        children.print_json(getattr(side, method)(*arguments), to_parent)
    children.exit_at_once()


if __name__ == "__main__":
    main(*sys.argv[1:])
