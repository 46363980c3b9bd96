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
from support.packed_reads import Packing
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

LAYOUT = Layout(
    (0, 1), pages=128, page_tokens=16, heads=2, head_dim=128, dtype="uint8", rows=8, weights="test"
)
NUMBERS = {"drain_timeout_s": 0.5, "heartbeat_interval_s": 0.2, "heartbeat_max_silent": 100}
FABRIC = {"rack": 1, "allocates_fabric": True}
NEIGHBOUR = {"rack": 1, "node": 9}


class GpuPages(Pages):
    """Pages with one allocation for each plane. Each word names its room, plane, page and head."""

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
        """Return what a request's first ``count`` pages must hold in one plane."""
        room, _ = pair
        positions = np.arange(count)[:, None, None, None]
        return room << 32 | plane << 24 | positions << 8 | self.heads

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
        """Return how many of these pages have received some bytes."""
        differs = [plane[pages] != FREE for plane in self.planes]
        return int(np.any(differs, axis=(0, 2, 3, 4)).sum())


class GpuEngine(Packing, Engine):
    """One rank, whose methods a test runs through ``Worker.call``.

    machine: the settings of the mock driver.
    tp: its TP rank and the TP size.
    prepare: is called before the endpoint starts.
    """

    def __init__(self, report, machine, tp, prepare, settings):
        import torch
        from support.emulated_cuda.memory import backing

        from kvpoll.harness.workers import engine

        logging.basicConfig(level=logging.INFO)
        self.driver = driver.install(**machine)
        self.ended = {}
        is_prefill = "bootstrap" in settings
        tp_rank, tp_size = tp
        layout = replace(settings.pop("layout", LAYOUT), tp_rank=tp_rank, tp_size=tp_size)
        torch.cuda.set_device(1 if is_prefill else 2)
        tensors = [
            torch.empty((layout.pages, layout.page_bytes), dtype=torch.uint8, device="cuda")
            for _ in layout.planes
        ]
        self.driver.allocates_fabric = False  # as in the engines, only the cache is special
        pool = KVPool.adopt(layout, dict(zip(layout.planes, tensors, strict=True)))
        self.prepared = prepare()
        endpoint_settings = Settings(
            pool.layout,
            pool=pool,
            numbers=NUMBERS,
            sizes=Sizes(tp=tp_size),
            tp=tp_rank,
            skip_checks=["prompt"],
            **settings,
        )
        engine.Pages = lambda *_: GpuPages(layout, [backing(tensor).numpy() for tensor in tensors])
        endpoint_class = PrefillEndpoint if is_prefill else DecodeEndpoint
        super().__init__(endpoint_class(endpoint_settings), self._note)

    def _note(self, event):
        if not isinstance(event, Ended):
            return
        room, _ = event.pair
        if event.failure:
            self.ended[room] = event.failure
        else:
            self.ended[room] = "ok" if all(event.intact) else "wrong bytes"

    def outcome(self, room):
        return self.ended.get(room)

    def has_kv(self, room):
        """Return whether all bytes of a request are in its pages, even before it has ended."""
        if room in self.ended:
            return self.ended[room] == "ok"
        pages = self.requests[room, 0].pages
        return bool(pages) and all(self.pages.intact(pages, (room, 0)))

    def send_held(self, room):
        """Begin a request that was admitted as held."""
        self._begin((room, 0), self.requests[room, 0])

    def count(self, name):
        """Return a counter of the mock driver."""
        return getattr(self.driver, name)

    def set(self, name, value):
        """Change a setting of the mock driver."""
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

    def wait_registered(self):
        self.endpoint.wait_registered(timeout_s=30)

    def close_endpoint(self):
        self.endpoint.close()

    def held(self):
        """Return how many pages are not free."""
        return self.endpoint.pool.layout.pages - len(self.pages.free)

    def overwritten(self):
        """Return how many pages have held wrong bytes, or were written while free."""
        return self.wrong_pages + self.pages.written(list(self.pages.free))

    def health(self):
        return self.endpoint.health()

    def addresses(self):
        return [each.address for each in self.endpoint.pool.regions() if each.kind == "cuda"]

    def die_at_first_byte(self):
        """Kill this process as soon as bytes reach the first page of an open request."""

        def first_pages():
            pages = []
            for request in list(self.requests.values()):
                if not request.has_ended:
                    pages.extend(request.pages[:1])
            return pages

        def watch():
            while not self.pages.written(first_pages()):
                time.sleep(0.0002)
            os.kill(os.getpid(), signal.SIGKILL)

        threading.Thread(target=watch).start()

    def library(self):
        """Return the version of the transfer library."""
        return self.endpoint.transport.library.version

    def reading_threads(self):
        return sum("nixl-to-" in each.name for each in threading.enumerate())

    def generations(self):
        return list(self.endpoint.transport.agents)


class Cluster(ExitStack):
    """Starts ranks with one transport and one set of variables, and ends them."""

    def __init__(self, folder, transport, variables):
        super().__init__()
        self.folder = folder
        self.transport = transport
        self.variables = variables
        self.numbers = itertools.count(1)
        child.PRELOAD.append("torch")

    def bootstrap(self):
        """Start a bootstrap server, and return its address."""
        return self.enter_context(BootstrapServer(PROTOCOL, REFERENCE, port=0)).address

    def decode(self, tp=(0, 1), prepare=int, settings=(), **machine):
        """Start a rank, and return its worker. The arguments are those of ``GpuEngine``."""
        log = self.folder / f"{next(self.numbers)}.log"
        rank = Worker("rank", Place(environment=os.environ | self.variables, log=log))
        self.callback(_kill_and_print_log, rank, log)
        settings = {"transport": self.transport, **dict(settings)}
        if (
            "MC_FORCE_TCP" in self.variables
        ):  # Mooncake's writes over TCP stand for those over RDMA.
            settings["options"] = {"reads": False} | settings.get("options", {})
        rank.start(GpuEngine, machine, tp, prepare, settings)
        return rank

    def prefill(self, bootstrap=None, settings=(), **options):
        """Start a prefill rank, by default with a new bootstrap server."""
        bootstrap = bootstrap or self.bootstrap()
        rank = self.decode(settings={"bootstrap": bootstrap, **dict(settings)}, **options)
        rank.bootstrap = bootstrap
        return rank

    def begin(self, *ranks, pages=12, chunks=2):
        """Admit a request on these ranks, of which the first is prefill's. Returns its room."""
        room = next(self.numbers)
        for rank in ranks:
            rank.call("admit_request", room, None, ranks[0].bootstrap, Script(pages, chunks))
        return room

    def serve(self, *ranks, **options):
        """Play a request on these ranks, and return the set of their outcomes."""
        room = self.begin(*ranks, **options)
        return {outcome(rank, room) for rank in ranks}


def _kill_and_print_log(rank, log):
    rank.kill()
    print(log.read_text()[-3000:])


def on_another_machine():
    """Make this rank report another machine than its peers do."""
    from kvpoll.runtime.transports.reading import paths as data_paths

    data_paths.machine = lambda: data_paths.MACHINE + "another"


def with_a_nic():
    """Report an RDMA NIC. UCX's emulation stands in, as RDMA cannot reach the mock's memory."""
    from kvpoll.runtime.transports.agents import nics
    from kvpoll.runtime.transports.nixl import protocols

    nics.active = lambda names: {"mlx5_0"}
    protocols.READS += ("get/am/bcopy",)
    protocols.NO_EMULATION = "PROTO_EMULATION_ENABLE=y"


def with_nvlink_between_nodes():
    """Make Mooncake report NVLink between nodes.

    Its x86 wheel lacks that, and moves the bytes over TCP. So only kvpoll's choice is tested.
    """
    import mooncake.engine

    mooncake.engine.SUPPORT_MNNVL = True


def paths(decode):
    """Return the way in which KV has arrived on each of a decode rank's paths."""
    return sorted(each["way"] for each in decode.call("health")["paths"].values())


def outcome(rank, room):
    """Wait until a request has ended on a rank, and return its outcome."""
    until(lambda: rank.call("outcome", room), "the end of the request")
    return rank.call("outcome", room)
