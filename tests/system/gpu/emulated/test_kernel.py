"""The copy kernel in every transport, and what a transfer launches with and without it."""

from contextlib import closing
from dataclasses import replace

import numpy as np
import pytest
import torch
from support.emulated_cuda.memory import backing, bus_address
from support.emulated_cuda.mutants import mutated
from support.emulated_cuda.streams import GPUS, current_gpu, gpu_0_unused
from support.endpoint_stage import Stage
from support.nixl_double import OPTIONS, Library
from support.waiting import until
from system.gpu.emulated.gpu_stage import SMALL, deterministic, hand_over, pool_on

from kvpoll.runtime import Layout
from kvpoll.runtime.pools.plan import Copier
from kvpoll.runtime.transports import make
from kvpoll.runtime.transports.gpu import kernel
from kvpoll.runtime.transports.gpu.cuda_device import CudaDevice
from kvpoll.runtime.transports.interface import DONE, Region, Tag
from kvpoll.runtime.transports.nixl.transport import NixlTransport
from kvpoll.spec.vocabulary import Incarnation

KERNEL = {"copy_kernel": True}
ROOM = Incarnation(1, 0, 0)
SHORT_PAGES = replace(SMALL, pages=2048, page_tokens=1, head_dim=16)


@pytest.mark.parametrize(("transport", "decode"), [("tcp", 2), ("shm", 2), ("shm", None)])
def test_the_kernel_moves_a_request(transport, decode):
    with deterministic():
        hand_over(transport, decode=decode, options=KERNEL)
    checks = len(kernel.WORD_BYTES)
    assert [len(gpu.launches) - checks for gpu in GPUS[1 : 2 + bool(decode)]] == [1] * (
        1 + bool(decode)
    )


@pytest.mark.parametrize("options", [{}, KERNEL], ids=["strided", "kernel"])
def test_short_pages_are_packed_on_one_gpu_and_scattered_on_the_other(monkeypatch, options):
    monkeypatch.setattr(NixlTransport, "_find_links", lambda *given: ("rdma",))
    library = Library(monkeypatch, lambda: current_gpu().use(), bus_address)
    hand_over("nixl", SHORT_PAGES, options=OPTIONS | options)
    assert library.long_ranges == len(SHORT_PAGES.planes)


@pytest.mark.parametrize("function", [CudaDevice.start_download, CudaDevice.start_upload])
def test_a_missing_wait_for_the_kernel_is_noticed(function):
    with (
        mutated(function, "event.synchronize", "int"),
        pytest.raises(AssertionError, match="wrong bytes"),
        gpu_0_unused(),
    ):
        hand_over("tcp", options=KERNEL)


@pytest.mark.parametrize(("options", "name"), [({}, "strided"), (KERNEL, "kernel")])
def test_health_names_the_mechanism(options, name):
    pool = {"pool": pool_on(SMALL, 1)[0]}
    with Stage(transport="tcp", layout=SMALL, prefill=pool, options=options) as stage:
        assert stage.prefill.health()["gpu_copies"] == name
        assert stage.decode.health()["gpu_copies"] is None


def test_where_triton_cannot_run_strided_copies_serve(monkeypatch, caplog):
    def fail(*arguments, **named):
        raise RuntimeError("Failed to find C compiler")

    monkeypatch.setattr("triton.JITFunction.run", fail)
    hand_over("tcp", options=KERNEL)
    assert caplog.text.count("strided copies take its place: RuntimeError: Failed to find C") == 2


def write(name, layout, tokens, inside=0, **options):
    """Write scattered pages, and return how much each GPU has queued for that.

    inside: the writer's memory is a tensor made from a pointer, so far into an allocation.
    """
    whole = torch.zeros(inside + layout.kv_bytes, dtype=torch.uint8, device="cuda:1")
    torch.cuda.synchronize(1)
    pointer = {"data": (whole.data_ptr() + inside, False), "shape": (layout.kv_bytes,)}
    holder = type("Pointer", (), {"__cuda_array_interface__": pointer | {"typestr": "|u1"}})
    memory = torch.as_tensor(holder(), device="cuda:1")
    source, (theirs, target) = backing(memory).numpy(), pool_on(layout, 2)
    draw = np.random.default_rng(0)
    source[:] = draw.integers(1, 256, len(source), np.uint8)
    sent, published = (draw.permutation(layout.pages)[: tokens // layout.page_tokens] for _ in "PD")
    devices = [{"device": index} if name == "cuda_ipc" else {} for index in (1, 2)]
    writer, owner = (
        make(name, node, 0, int, print, **options, **device)
        for node, device in zip("PD", devices, strict=True)
    )
    with closing(writer), closing(owner):
        writer.register([Region(memory.data_ptr(), layout.kv_bytes, "cuda", memory)])
        peer = writer.connect(owner.register(theirs.regions()[:1]), "D", 0)
        owner.accept(ROOM, lambda target, nbytes: True)
        before = queued()
        for gpu in GPUS:
            gpu.launches.clear()
        handle = writer.post(peer, Copier(layout, layout).plan(sent, published), Tag(ROOM, 1))
        until(lambda: writer.poll(handle).drained, "the end of the write")
        assert writer.poll(handle) == DONE
        counts = queued() - before
    source, target = (
        each.reshape(len(layout.planes), layout.pages, -1) for each in (source, target)
    )
    assert np.array_equal(source[:, sent], target[:, published])
    return counts[1:].tolist()


def queued():
    streams = ([reference() for reference in gpu.streams] for gpu in GPUS)
    return np.array([sum(each.launched for each in ones if each) for ones in streams])


def deep(layers):
    return Layout(tuple(range(layers)), pages=64, page_tokens=16, heads=1, head_dim=8)


@pytest.mark.parametrize("name", ["tcp", "cuda_ipc"])
def test_a_short_prompt_launches_no_more_than_a_longer_one(name):
    counts = [sum(write(name, deep(32), tokens)) for tokens in (16, 128, 512, 528)]
    assert counts == sorted(counts)


@pytest.mark.parametrize("name", ["tcp", "cuda_ipc"])
def test_the_kernels_launches_do_not_grow_with_layers_or_pages(name):
    assert write(name, deep(2), 16, **KERNEL) == write(name, deep(40), 1024, **KERNEL)
    assert len(GPUS[2].launches) == 1


def test_with_peer_access_cuda_ipc_launches_nothing_on_prefills_gpu():
    table_and_kernel = 2
    assert write("cuda_ipc", deep(8), 512, **KERNEL) == [0, table_and_kernel]


def test_without_peer_access_it_gathers_there():
    GPUS[2].reaches_peers = False
    on_prefill, _ = write("cuda_ipc", deep(8), 512, **KERNEL)
    assert on_prefill >= 16 and len(GPUS[2].launches) == 1


def test_the_option_caps_the_blocks_and_with_them_the_bytes_of_a_launch(monkeypatch):
    monkeypatch.setattr(kernel, "BYTES_PER_BLOCK", 32 << 10)
    write("cuda_ipc", deep(8), 1024, copy_kernel=2)
    assert GPUS[2].launches == [2] * 4


@pytest.mark.parametrize("options", [{}, KERNEL], ids=["strided", "kernel"])
def test_cuda_ipc_shares_a_plane_that_starts_inside_an_allocation(options):
    _, on_decode = write("cuda_ipc", deep(2), 128, inside=4096 + 16, **options)
    assert on_decode
