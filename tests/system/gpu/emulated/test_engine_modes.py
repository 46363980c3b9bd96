"""Transfers beside an engine that captures CUDA graphs, or that has turned on torch's deterministic
algorithms.
"""

import itertools
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext

import numpy as np
import pytest
import torch
from support.emulated_cuda import graphs
from support.emulated_cuda.memory import bus_address
from support.emulated_cuda.streams import GPUS, POOL_SIZE
from support.endpoint_stage import LIMIT_S, Stage, fill, same_bytes
from support.nixl_double import OPTIONS, Library
from system.gpu.emulated.gpu_stage import SMALL, deterministic, pool_on

from kvpoll.runtime import KVPoll, KVPool
from kvpoll.runtime.transports import make
from kvpoll.runtime.transports.interface import TransportError
from kvpoll.runtime.transports.reading import paths
from kvpoll.spec.vocabulary import Incarnation

PAGES = tuple(range(1, 15))
PATHS = {
    "tcp": {"transport": "tcp"},
    "shm": {"transport": "shm"},
    "cuda_ipc": {"transport": "cuda_ipc"},
    "nixl writes": {"transport": "nixl", "options": OPTIONS | {"reads": False}},
    "nixl reads": {"transport": "nixl", "options": OPTIONS | {"reads": True}},
}


@pytest.fixture(autouse=True)
def library(monkeypatch):
    """Like UCX, this stand-in for NIXL queries events in the thread that calls it."""
    return Library(monkeypatch, on_call=lambda: graphs.check("cuEventQuery"), reach=bus_address)


def interleaved_pool(index):
    """Return a pool whose keys and values alternate, so that no plane is contiguous."""
    shape = (SMALL.pages, 2, *SMALL.page_shape)
    dtype = getattr(torch, SMALL.dtype)
    tensors = [torch.zeros(shape, dtype=dtype, device=f"cuda:{index}") for _ in SMALL.layers]
    torch.cuda.synchronize(index)
    return KVPool.adopt(SMALL, tensors, axes="pages kv tokens heads dim")


def gpu_stage(path):
    pools = {"prefill": interleaved_pool(1), "decode": interleaved_pool(2)}
    sides = {side: {"pool": pool, "layout": pool.layout} for side, pool in pools.items()}
    return Stage(**PATHS[path], **sides)


def serve_during(mode, stage):
    """Serve one request inside the context manager ``mode``."""
    fill(stage.prefill, PAGES, seed=1)
    computed = torch.cuda.current_stream(1).record_event()
    with mode:
        sender, receiver = stage.ready(PAGES, after=False)
        sender.send(PAGES, last=True, after=computed)
        assert receiver.wait(timeout_s=LIMIT_S) is KVPoll.Success, receiver.failure
    assert same_bytes(stage, PAGES, PAGES)


def capture(mode="global"):
    return torch.cuda.graph(torch.cuda.CUDAGraph(), capture_error_mode=mode)


@pytest.mark.parametrize("mode", [capture, deterministic])
@pytest.mark.parametrize("path", PATHS)
def test_a_request_and_the_engine_do_not_disturb_each_other(path, mode):
    with gpu_stage(path) as stage:
        serve_during(mode(), stage)


def test_a_pool_on_the_host_may_wait_for_an_event_during_a_capture():
    with Stage(transport="tcp") as stage:
        serve_during(capture(), stage)
    GPUS[0].reset()  # such an endpoint has no GPU to select


@pytest.mark.parametrize(
    ("mode", "is_forbidden"), [("global", True), ("thread_local", False), ("relaxed", False)]
)
def test_the_emulator_restricts_other_threads_only_in_global_mode(mode, is_forbidden):
    stream = torch.cuda.Stream(1)
    outcome = pytest.raises(AssertionError, match="invalidated") if is_forbidden else nullcontext()
    with outcome, capture(mode), ThreadPoolExecutor(1) as other:
        other.submit(stream.synchronize)


def test_the_thread_of_the_engine_keeps_its_capture_mode():
    with gpu_stage("tcp") as stage:
        serve_during(nullcontext(), stage)
        with pytest.raises(AssertionError, match="MainThread has called"), capture():
            torch.cuda.Stream(1).synchronize()


@pytest.fixture
def written_to(library):
    """A decode transport whose fence of generation 0 has to wait for the whole device."""
    library.on_call = lambda: None
    transport = make("nixl", "D", 0, int, print, **OPTIONS)
    transport.register(pool_on(SMALL, 2)[0].regions())
    transport.invite("P", Incarnation(1, 0, 0))
    transport.open_generation(1)
    yield transport
    transport.close()


def test_a_fence_waits_for_the_device_only_after_a_capture(written_to, monkeypatch):
    monkeypatch.setattr(paths, "STOP_LIMIT_S", 0.01)
    copied = threading.Event()
    stream = torch.cuda.Stream(2)
    stream.launch(copied.set)
    with capture("relaxed"), pytest.raises(TransportError, match="capturing a CUDA graph"):
        written_to.close_generation(0)
    written_to.close_generation(0)
    assert copied.is_set()


def test_a_capture_begins_only_after_the_wait_of_a_fence(written_to):
    is_awaited = threading.Event()
    is_capturing = threading.Event()
    overlaps = []
    stream = torch.cuda.Stream(2)
    stream.launch(is_awaited.set)
    stream.launch(lambda: overlaps.append(is_capturing.wait(0.2)))
    with ThreadPoolExecutor(1) as fence:
        closed = fence.submit(written_to.close_generation, 0)
        assert is_awaited.wait(LIMIT_S)
        with capture():
            is_capturing.set()
        closed.result()
    assert overlaps == [False]


def test_a_deterministic_copy_from_the_host_changes_only_its_pages():
    pool = interleaved_pool(2)
    mirror = KVPool.on_host(SMALL)
    for page in range(SMALL.pages):
        mirror.put(0, "v", page, np.full(SMALL.page_bytes, page, np.uint8))
    with torch.cuda.device(2), deterministic():
        pool.copy(mirror, [15, 3])
    assert [page for page in range(SMALL.pages) if pool.get(0, "v", page).any()] == [3, 15]
    assert (pool.get(0, "v", 15) == 15).all()


@pytest.mark.parametrize("path", PATHS)
def test_a_transfer_waits_for_no_stream_of_torchs_pool(path):
    """The model may have any of them."""
    pools = {"prefill": {"pool": pool_on(SMALL, 1)[0]}, "decode": {"pool": pool_on(SMALL, 2)[0]}}
    with Stage(layout=SMALL, **pools, **PATHS[path]) as stage:
        fill(stage.prefill, PAGES, seed=1)
        computed = torch.cuda.current_stream(1).record_event()
        finished = []
        for gpu, _ in itertools.product((1, 2), range(POOL_SIZE)):
            torch.cuda.Stream(gpu).launch(lambda: finished.append(threading.current_thread().name))
        sender, receiver = stage.ready(PAGES)
        sender.send(PAGES, last=True, after=computed)
        assert receiver.wait(timeout_s=LIMIT_S) is KVPoll.Success
        assert not finished
