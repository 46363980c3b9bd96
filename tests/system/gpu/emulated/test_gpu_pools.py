"""Pools and endpoints on a GPU, beside a model that keeps the default stream busy."""

from dataclasses import replace

import numpy as np
import pytest
import torch
from support.emulated_cuda.memory import backing
from support.emulated_cuda.streams import GPUS
from system.gpu import every_transport
from system.gpu.emulated.gpu_stage import SMALL, hand_over

from kvpoll.runtime import KVPool, Layout
from kvpoll.runtime.transports.interface import Region
from kvpoll.runtime.transports.shm import ShmTransport


@pytest.mark.parametrize("is_inference", [False, True], ids=["plain", "inference_mode"])
@pytest.mark.parametrize("transport", ["tcp", "shm", "cuda_ipc", ShmTransport])
def test_a_request_arrives_without_a_wait_for_the_model(transport, is_inference):
    """cuda_ipc has its aux rows on the GPU, and a user's class gets a mirror on the host. In one
    process, cuda_ipc between two GPUs would share a default stream with prefill's model.
    """
    with torch.inference_mode(is_inference):
        hand_over(transport, decode=1 if transport == "cuda_ipc" else 2)
    assert GPUS[1].copiers


def test_a_pool_made_in_inference_mode_can_be_written_outside_it():
    with torch.inference_mode():
        pool = KVPool.on_cuda(SMALL, 1)
    pool.put(0, "k", 3, np.full(SMALL.page_bytes, 5, np.uint8))
    assert (pool.get(0, "k", 3) == 5).all()


def test_a_new_pool_has_every_group():
    state = Layout((7,), 3, 1, 1, 5, "float32", "kv", name="state")
    pool = KVPool.on_cuda(replace(SMALL, name="attention", more=(state,)), 1)
    tensors = pool.tensors()
    assert [*tensors] == [*SMALL.planes, *state.planes] and tensors[7, "kv"].shape == (3, 1, 1, 5)
    tensors[7, "kv"].fill_(1.0)
    assert [plane for plane, each in tensors.items() if each.cpu().any()] == [(7, "kv")]


def test_a_region_may_begin_inside_its_tensor():
    memory = torch.zeros(64 + SMALL.total_bytes, dtype=torch.uint8, device="cuda:1")
    pool = KVPool(SMALL, [Region(memory.data_ptr() + 64, SMALL.total_bytes, "cuda", memory)])
    pool.put(0, "k", 0, np.ones(SMALL.page_bytes, np.uint8))
    assert np.flatnonzero(memory.cpu().numpy()).tolist() == [*range(64, 64 + SMALL.page_bytes)]


def test_zeroing_is_over_before_a_transport_can_write():
    pool = KVPool.on_cuda(SMALL, 1)
    assert not backing(pool.tensors()[0, "k"]).any()
    assert not backing(pool.all_on_device().regions()[-1].keep).any()
    pool.put(0, "k", 3, np.ones(SMALL.page_bytes, np.uint8))
    pool.clear_page(3)
    assert not backing(pool.tensors()[0, "k"]).any()


@pytest.mark.parametrize(
    ("transport", "tp"),
    [("tcp", "2:1"), ("shm", "1:1"), ("cuda_ipc", "1:2"), ("cuda_ipc --copy-kernel", "2:1")],
)
def test_the_check_for_real_gpus_passes(capsys, transport, tp):
    words = f"{transport} --devices cuda:1 cuda:2 --mib 4 --tp {tp} --start-method forkserver --only-bytes"
    with torch.cuda.device(1):
        assert every_transport.main(words.split()) == 0
    assert capsys.readouterr().out.count("every byte right") == 1
