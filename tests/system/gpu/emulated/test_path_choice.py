"""The choice of the data path for GPU memory, with the double of NIXL. ``tests/system/cuda`` runs the real
libraries.
"""

from contextlib import ExitStack
from dataclasses import replace

import numpy as np
import pytest
from support.emulated_cuda.memory import bus_address
from support.emulated_cuda.streams import GPUS, model_running
from support.endpoint_stage import LIMIT_S, PROTOCOL, REFERENCE, SOON, Stage
from support.nixl_double import OPTIONS, Library
from system.gpu.emulated.gpu_stage import SMALL, hand_over, pool_on

from kvpoll.runtime import BootstrapServer, DecodeEndpoint, KVPoll, PrefillEndpoint, Settings, Sizes
from kvpoll.runtime.transports.agents import nics
from kvpoll.runtime.transports.agents.mappings import CLAIMS
from kvpoll.runtime.transports.nixl import gpudirect
from kvpoll.runtime.transports.nixl import transport as nixl
from kvpoll.runtime.transports.plans import parts
from kvpoll.runtime.transports.reading import paths

NIXL = {"transport": "nixl", "options": OPTIONS}
NUMBERS = SOON | {"heartbeat_max_silent": 100}


@pytest.fixture(autouse=True)
def link(monkeypatch):
    monkeypatch.delenv("UCX_TLS", raising=False)
    return Library(monkeypatch, reach=bus_address)


def stage_of(library):
    """Endpoints on two GPUs, and the bytes of their pages."""
    (ours, source), (theirs, target) = pool_on(SMALL, 1), pool_on(SMALL, 2)
    source[:] = 1
    return (
        Stage(
            layout=SMALL,
            numbers=NUMBERS,
            prefill={"pool": ours},
            decode={"pool": theirs},
            **library,
        ),
        source,
        target,
    )


@pytest.mark.parametrize(
    ("prefill", "has_fabric", "environment", "protection"),
    [
        ("here", False, {}, "reads"),
        ("here", False, {"UCX_TLS": "rc,cuda_copy"}, "generations"),
        ("elsewhere", False, {}, "generations"),
        ("elsewhere", True, {}, "reads"),
        ("elsewhere", True, {"UCX_CUDA_IPC_ENABLE_MNNVL": "n"}, "generations"),
    ],
)
def test_nixl_chooses_by_the_path_to_the_peer(
    link, monkeypatch, tmp_path, prefill, has_fabric, environment, protection
):
    monkeypatch.setattr(nics, "active", lambda names: {"mlx5_0"})
    monkeypatch.setattr(nixl, "IMEX", tmp_path if has_fabric else tmp_path / "absent")
    for name, value in environment.items():
        monkeypatch.setenv(name, value)
    if prefill != "here":
        features = (paths.MACHINE + prefill,)
        monkeypatch.setattr(paths.TwoPathTransport, "features", features)
    with stage_of(NIXL)[0] as stage:
        stage.served()
        [peer] = stage.decode.rank.peers.instances()
        assert stage.decode.host.data_path(peer.name, peer.epoch).protection == protection
    assert link.operations == {"READ" if protection == "reads" else "WRITE"}


@pytest.mark.parametrize(
    ("devices", "transports", "options", "operations"),
    [
        (set(), "tcp,cuda_copy", {}, set()),
        ({"mlx5_0"}, "rc,tcp,cuda_copy", {}, {"WRITE"}),
        (set(), "rc,cuda_copy", {}, {"WRITE"}),
        (set(), "tcp,cuda_copy", {"tcp_fallback": False}, {"WRITE"}),
        (set(), "tcp,cuda_copy", {"reads": False}, {"WRITE"}),
        (set(), "tcp,cuda_copy", {"fence": False}, {"WRITE"}),
    ],
)
def test_only_writes_over_tcp_give_way_to_the_fallback_and_only_if_it_is_allowed(
    link, monkeypatch, devices, transports, options, operations
):
    monkeypatch.setattr(nics, "active", lambda names: devices)
    monkeypatch.setenv("UCX_TLS", transports)
    hand_over(transport="nixl", options=OPTIONS | options)
    assert link.operations == operations


@pytest.mark.parametrize(
    ("without_dma_buf", "has_module", "variable", "reason"),
    [
        ((), False, "", None),
        ((1, 2), True, "", None),
        ((1, 2), False, "", "the GPU's driver has no dma-buf"),
        ((), True, "UCX_IB_GPU_DIRECT_RDMA", "UCX_IB_GPU_DIRECT_RDMA is off"),
        ((), False, "UCX_CUDA_COPY_DMABUF", "UCX_CUDA_COPY_DMABUF is off"),
    ],
)
def test_a_nic_takes_writes_only_if_it_reaches_the_gpu(
    link, monkeypatch, caplog, without_dma_buf, has_module, variable, reason
):
    monkeypatch.setattr(nics, "active", lambda names: {"mlx5_0"})
    monkeypatch.setattr(gpudirect, "has_peer_memory_module", lambda: has_module)
    monkeypatch.setenv("UCX_TLS", "rc,tcp,cuda_copy")
    if variable:
        monkeypatch.setenv(variable, "n")
    for index in without_dma_buf:
        GPUS[index].has_dma_buf = False
    hand_over(**NIXL)
    assert link.operations == (set() if reason else {"WRITE"})
    assert reason in caplog.text if reason else not caplog.text


def test_a_prefill_whose_nic_cannot_reach_its_gpu_does_not_write(link, monkeypatch):
    monkeypatch.setattr(nics, "active", lambda names: {"mlx5_0"})
    monkeypatch.setenv("UCX_TLS", "rc,tcp,cuda_copy")
    GPUS[1].has_dma_buf = False
    hand_over(**NIXL)
    assert "WRITE" not in link.operations


def test_nothing_is_read_if_ucx_would_ignore_the_allow_list(link, monkeypatch, caplog):
    monkeypatch.setenv("UCX_PROTO_ENABLE", "n")
    hand_over(**NIXL)
    assert not link.operations
    assert "might emulate" in caplog.text


@pytest.mark.parametrize(
    ("backend", "transports", "is_read"),
    [("UCX", "all", False), ("UCX", "rc,sm,cuda_copy", True), ("LIBFABRIC", "all", True)],
)
def test_a_prefill_that_looks_like_another_is_read_where_nothing_is_mapped(
    link, monkeypatch, backend, transports, is_read
):
    monkeypatch.setenv("UCX_TLS", transports)
    monkeypatch.setattr(nixl.NixlTransport, "_find_links", lambda *given: ("rdma",))
    monkeypatch.setattr(CLAIMS, "take", lambda claim: claim)
    hand_over(transport="nixl", options=OPTIONS | {"backend": backend})
    assert link.operations == ({"READ"} if is_read else set())


@pytest.mark.parametrize(("sizes", "operation"), [((1, 2), "WRITE"), ((2, 1), "READ")])
def test_at_unequal_tp_whole_pages_move_and_not_slices_of_tokens(
    link, monkeypatch, sizes, operation
):
    monkeypatch.setenv("UCX_TLS", "rc,cuda_copy")
    monkeypatch.setattr(nixl.NixlTransport, "_find_links", lambda *given: ("rdma",))
    monkeypatch.setattr(parts, "STAGING_BYTES", 48 << 10)
    prompt = np.random.default_rng(0).integers(1, 256, (6, 5, 16, 2, 128), np.uint8)
    pages, transfers, checked = ([9, 3, 4, 15, 0], [2, 15, 7, 8, 5]), [], []
    with ExitStack() as stack:
        address = stack.enter_context(BootstrapServer(PROTOCOL, REFERENCE, port=0)).address
        for side, tp in [(each, rank) for each in (0, 1) for rank in range(sizes[each])]:
            pool, memory = pool_on(replace(SMALL, tp_rank=tp, tp_size=sizes[side]), 1 + side)
            wanted = np.zeros_like(memory)
            wanted.reshape(6, 16, 16, -1, 128)[:, pages[side]] = np.split(
                prompt, sizes[side], axis=3
            )[tp]
            memory[:] = 0 if side else wanted
            checked.append((memory, wanted))
            given = (
                NIXL
                | ({"name": "D"} if side else {"bootstrap": address})
                | {"numbers": NUMBERS, "epoch": 1}
            )
            settings = Settings(
                pool.layout,
                pool=pool,
                sizes=Sizes(tp=sizes[side]),
                tp=tp,
                skip_checks=["prompt"],
                **given,
            )
            endpoint = stack.enter_context((PrefillEndpoint, DecodeEndpoint)[side](settings))
            transfers.append((side, endpoint.admit(1, address) if side else endpoint.admit(1)))
        with model_running():
            for side, transfer in reversed(transfers):
                transfer.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S)
                transfer.publish(pages[1]) if side else transfer.send(pages[0], last=True)
            assert all(
                transfer.wait(timeout_s=LIMIT_S) is KVPoll.Success for _, transfer in transfers
            )
            assert all(np.array_equal(*each) for each in checked)
    assert link.operations == {operation} and link.long_ranges <= 2 * 6 * 5
