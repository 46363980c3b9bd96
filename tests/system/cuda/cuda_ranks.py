"""Ranks as processes, with KV on emulated GPUs and the real NIXL or Mooncake on the mock driver."""

import ctypes
import itertools
import logging
import os
import signal
import threading
import time
from collections import deque
from contextlib import ExitStack
from dataclasses import replace

import numpy as np
from support.emulated_cuda import driver
from support.endpoint_stage import PROTOCOL, REFERENCE
from support.waiting import until

from kvpoll.harness.cluster import child
from kvpoll.harness.workers.engine import FREE, Ended, Engine, Pages, Script
from kvpoll.harness.workers.worker import Place, Worker
from kvpoll.runtime import (
    BootstrapServer,
    DecodeEndpoint,
    KVPool,
    Layout,
    PrefillEndpoint,
    Settings,
    Sizes,
)

LAYOUT = Layout((0, 1), pages=128, page_tokens=16, heads=2, head_dim=128, dtype="uint8", rows=8)
NUMBERS = {"drain_timeout_s": 0.5, "heartbeat_interval_s": 0.2, "heartbeat_max_silent": 100}
FABRIC = {"rack": 1, "allocates_fabric": True}
NEIGHBOUR = {"rack": 1, "node": 9}


class GpuPages(Pages):
    """Pages with one allocation for each plane. A word names its request, plane, position
    and head.
    """

    def __init__(self, layout, planes):
        self.planes = [
            each.view(np.int64).reshape(layout.pages, layout.page_tokens, layout.local_heads, -1)
            for each in planes
        ]
        self.heads = (layout.tp_rank * layout.local_heads + np.arange(layout.local_heads))[:, None]
        self.free = deque()
        self.give_back(np.random.default_rng(layout.tp_size).permutation(layout.pages).tolist())

    def give_back(self, pages):
        for plane in self.planes:
            plane[pages] = FREE
        self.free += pages

    def _words(self, pair, plane, count):
        return pair[0] << 32 | plane << 24 | np.arange(count)[:, None, None, None] << 8 | self.heads

    def fill(self, pages, pair):
        for number, plane in enumerate(self.planes):
            plane[pages] = self._words(pair, number, len(pages))

    def intact(self, pages, pair):
        equal = [
            plane[pages] == self._words(pair, number, len(pages))
            for number, plane in enumerate(self.planes)
        ]
        return np.all(equal, axis=(0, 2, 3, 4)).tolist()

    def written(self, pages):
        return int(np.any([plane[pages] != FREE for plane in self.planes], axis=(0, 2, 3, 4)).sum())


class GpuEngine(Engine):
    """One rank. machine: settings of the driver. prepare: is called before the endpoint starts."""

    def __init__(self, report, machine, tp, prepare, settings):
        import torch
        from support.emulated_cuda.memory import backing

        from kvpoll.harness.workers import engine

        logging.basicConfig(level=logging.INFO)
        self.driver, self.ended, is_prefill = driver.install(**machine), {}, "bootstrap" in settings
        layout = replace(LAYOUT, tp_rank=tp[0], tp_size=tp[1])
        torch.cuda.set_device(1 if is_prefill else 2)
        tensors = [
            torch.empty((layout.pages, layout.page_bytes), dtype=torch.uint8, device="cuda")
            for _ in layout.planes
        ]
        self.driver.allocates_fabric = False  # as in the engines, only the cache is special
        pool = KVPool.adopt(layout, dict(zip(layout.planes, tensors, strict=True)))
        self.prepared = prepare()
        given = Settings(
            pool.layout, pool=pool, numbers=NUMBERS, sizes=Sizes(tp=tp[1]), tp=tp[0], **settings
        )
        engine.Pages = lambda *_: GpuPages(layout, [backing(each).numpy() for each in tensors])
        super().__init__((PrefillEndpoint if is_prefill else DecodeEndpoint)(given), self._note)

    def _note(self, event):
        if isinstance(event, Ended):
            self.ended[event.pair[0]] = event.failure or (
                "ok" if all(event.intact) else "wrong bytes"
            )

    def outcome(self, room):
        return self.ended.get(room)

    def send_held(self, room):
        self._begin((room, 0), self.requests[room, 0])

    def count(self, name):
        return getattr(self.driver, name)

    def set(self, name, value):
        setattr(self.driver, name, value)

    def stall_gpu(self):
        """Hold back all further copies. ``copies_left`` lets the short ones pass."""
        self._resumed = threading.Event()
        self._stall = ctypes.CFUNCTYPE(ctypes.c_bool)(self._resumed.wait)
        cuda = ctypes.CDLL("libcuda.so.1")
        stream = ctypes.c_void_p()
        cuda.cuStreamCreate(ctypes.byref(stream))
        assert cuda.cuStreamAddCallback(stream, self._stall, None) == 0

    def resume_gpu(self):
        self._resumed.set()

    def held(self):
        return LAYOUT.pages - len(self.pages.free)

    def overwritten(self):
        return self.wrong_pages + self.pages.written(list(self.pages.free))

    def health(self):
        return self.endpoint.health()

    def addresses(self):
        return [each.address for each in self.endpoint.pool.regions() if each.kind == "cuda"]

    def die_at_first_byte(self):
        def watch():
            while not self.pages.written(
                [
                    page
                    for each in list(self.requests.values())
                    if not each.has_ended
                    for page in each.pages[:1]
                ]
            ):
                time.sleep(0.0002)
            os.kill(os.getpid(), signal.SIGKILL)

        threading.Thread(target=watch).start()

    def library(self):
        return self.endpoint.transport.library.version

    def reading_threads(self):
        return sum("nixl-to-" in each.name for each in threading.enumerate())

    def generations(self):
        return list(self.endpoint.transport.agents)


class Cluster(ExitStack):
    """Starts ranks with one transport and one set of variables, and ends them."""

    def __init__(self, folder, transport, variables):
        super().__init__()
        self.folder, self.transport, self.variables, self.numbers = (
            folder,
            transport,
            variables,
            itertools.count(1),
        )
        child.PRELOAD.append("torch")

    def bootstrap(self):
        return self.enter_context(BootstrapServer(PROTOCOL, REFERENCE, port=0)).address

    def decode(self, tp=(0, 1), prepare=int, settings=(), **machine):
        log = self.folder / f"{next(self.numbers)}.log"
        rank = Worker("rank", Place(environment=os.environ | self.variables, log=log))
        self.callback(lambda: (rank.kill(), print(log.read_text()[-3000:])))
        rank.start(GpuEngine, machine, tp, prepare, {"transport": self.transport, **dict(settings)})
        return rank

    def prefill(self, bootstrap=None, settings=(), **given):
        bootstrap = bootstrap or self.bootstrap()
        rank = self.decode(settings={"bootstrap": bootstrap, **dict(settings)}, **given)
        rank.bootstrap = bootstrap
        return rank

    def begin(self, *ranks, pages=12, chunks=2):
        """Admit a request on these ranks, of which the first is prefill's. Returns its room."""
        room = next(self.numbers)
        for rank in ranks:
            rank.call("admit_request", room, None, ranks[0].bootstrap, Script(pages, chunks))
        return room

    def serve(self, *ranks, **given):
        """The outcomes of a request on these ranks."""
        room = self.begin(*ranks, **given)
        return {outcome(rank, room) for rank in ranks}


def on_another_machine():
    from kvpoll.runtime.transports.reading import paths as data_paths

    data_paths.machine = lambda: data_paths.MACHINE + "another"


def with_a_nic():
    """UCX's emulation stands in for RDMA, which cannot reach the mock's memory."""
    from kvpoll.runtime.transports.agents import nics
    from kvpoll.runtime.transports.nixl import transport

    nics.active, transport.NO_EMULATION = lambda names: {"mlx5_0"}, {"PROTO_EMULATION_ENABLE": "y"}


def with_nvlink_between_nodes():
    """Mooncake's x86 wheel lacks it, and moves the bytes over TCP. So only kvpoll's choice is
    tested.
    """
    import mooncake.engine

    mooncake.engine.SUPPORT_MNNVL = True


def paths(decode):
    return sorted(each["way"] for each in decode.call("health")["paths"].values())


def outcome(rank, room):
    until(lambda: rank.call("outcome", room), "the end of the request")
    return rank.call("outcome", room)
