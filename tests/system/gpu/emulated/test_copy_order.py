"""GPU memory over tcp, shm and nixl, and the order of its copies."""

import threading
from dataclasses import replace
from statistics import mode

import numpy as np
import pytest
from support.emulated_cuda.memory import allocation_at, bus_address
from support.emulated_cuda.streams import GPUS, current_gpu
from support.endpoint_stage import LIMIT_S, SOON, Stage
from support.nixl_double import OPTIONS, Library
from support.waiting import until
from system.gpu.emulated.gpu_stage import LAYOUT, hand_over, pool_on

from kvpoll.runtime import DecodeEndpoint, KVPoll, Settings
from kvpoll.runtime.pools.plan import Copier
from kvpoll.runtime.transports import make
from kvpoll.runtime.transports.agents import nics
from kvpoll.runtime.transports.gpu import bounce
from kvpoll.runtime.transports.interface import DONE, Region, Tag
from kvpoll.runtime.transports.mooncake import nics_of
from kvpoll.runtime.transports.nixl import bypasses
from kvpoll.runtime.transports.tcp import payload
from kvpoll.spec.vocabulary import Incarnation


@pytest.fixture
def library(monkeypatch):
    """A stand-in for NIXL that needs a context in each calling thread, and reaches GPU memory as a
    NIC does.
    """
    return Library(monkeypatch, lambda: current_gpu().use(), bus_address)


@pytest.mark.parametrize(
    ("transport", "decode_on_device"), [("tcp", True), ("shm", True), ("shm", False)]
)
def test_success_comes_after_the_copies_through_small_buffers(transport, decode_on_device):
    hand_over(transport, LAYOUT, 2 if decode_on_device else None)
    assert {gpu.index for gpu in GPUS if gpu.users} == {1, 1 + decode_on_device}
    for gpu in GPUS[1 : 2 + decode_on_device]:
        assert 0 < sum(gpu.pinned) <= 4 * bounce.BOUNCE_BYTES
        assert gpu.copiers and all(name.startswith("kvpoll-") for name in gpu.copiers), (
            "not in the protocol's thread"
        )


def test_owners_that_do_not_answer_hold_no_bounce_buffer(monkeypatch):
    monkeypatch.setattr(bounce, "BUFFERS_MAX", 1)
    with (
        Stage(transport="shm", layout=LAYOUT, prefill={"pool": pool_on(LAYOUT, 1)[0]}) as stage,
        DecodeEndpoint(Settings(LAYOUT, name="sick", skip_checks=["prompt"])) as sick,
        sick.transport._listener._admitting,
    ):
        source, target = stage.prefill.admit(99), sick.admit(99, stage.address)
        target.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S)
        target.publish([5])
        source.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S)
        source.send([5], last=True)
        until(lambda: sick.transport._listener._clients, "prefill waiting for the answer")
        writer, reader = stage.ready()
        writer.send((0, 1), last=True)
        assert (
            reader.wait(timeout_s=LIMIT_S) is KVPoll.Success
            and source.poll() is KVPoll.Transferring
        )


def test_pages_of_an_aborted_request_are_free_only_after_the_copy_into_them():
    (ours, source), (theirs, target) = pool_on(LAYOUT, 1), pool_on(LAYOUT, 2)
    source[:] = 1
    with Stage(
        transport="tcp", layout=LAYOUT, prefill={"pool": ours}, decode={"pool": theirs}
    ) as stage:
        seen = []
        writer, reader = stage.ready((0, 1), on_pages_reusable=lambda _: seen.append(target.copy()))
        GPUS[2].running.clear()
        writer.send((0, 1), last=True)
        until(lambda: GPUS[2].copiers, "a copy being queued on decode's device")
        reader.release()
        threading.Timer(0.5, GPUS[2].running.set).start()
        until(lambda: seen, "the pages being free")
        GPUS[2].synchronize()
        assert seen[0].any() and np.array_equal(seen[0], target)


def test_tcp_copies_the_next_window_from_the_gpu_while_it_sends_one(monkeypatch):
    steps, stream, start = [], payload.stream, bounce.Bounce.start_copy

    def noted(step, function):
        return lambda *given, **named: (
            steps.append((threading.get_ident(), step(*given))),
            function(*given, **named),
        )[1]

    def direction(connection, sends, addresses, nbytes, *rest):
        return "send" if sends and nbytes[0] > bounce.BOUNCE_BYTES // 2 else ""

    monkeypatch.setattr(payload, "stream", noted(direction, stream))
    monkeypatch.setattr(bounce.Bounce, "start_copy", noted(lambda *given: "copy", start))
    hand_over("tcp", LAYOUT)
    # the other connection gets one window
    sender = mode(thread for thread, step in steps if step == "send")
    assert [step for thread, step in steps if thread == sender and step][:3] == [
        "copy",
        "copy",
        "send",
    ]


@pytest.mark.parametrize("sizes", [(1, 2), (2, 1)])
def test_with_unequal_tp_nixl_reads_only_registered_gpu_memory(library, sizes):
    small = replace(LAYOUT, pages=64)
    layouts = [replace(small, tp_size=size, tp_rank=size - 1) for size in sizes]
    (ours, source), (theirs, target) = pool_on(layouts[0], 1), pool_on(layouts[1], 2)
    source[:] = np.random.default_rng(0).integers(1, 256, len(source), np.uint8)
    writer, owner = (make("nixl", node, 0, int, print, **OPTIONS) for node in ("P", "D"))
    writer.register(ours.regions())
    peer, pages = writer.connect(owner.register(theirs.regions()), "D", 0), np.arange(0, 64, 2)
    handle = writer.post(
        peer, Copier(*layouts).plan(pages, pages + 1), Tag(Incarnation(1, 0, 0), 1)
    )
    until(lambda: writer.poll(handle).state != "pending", "the end of the write")
    assert writer.poll(handle) == DONE
    writer.close(), owner.close()
    source, target = (each.reshape(6, 64, 16, -1, 128) for each in (source, target))
    assert np.array_equal(source[:, pages, :, -1], target[:, pages + 1, :, -1])
    _test, *ranges = library.written
    assert all(kind == "VRAM" and allocation_at(address).index == 1 for kind, address in ranges)
    assert not GPUS[1].pinned and len(ranges) == 6 * len(pages) * (1 if sizes == (1, 2) else 16)


def test_agents_are_replaced_on_their_own_gpu(library):
    small = replace(LAYOUT, pages=4)
    pools = {
        side: {"pool": pool_on(small, number)[0]}
        for number, side in enumerate(("prefill", "decode"), 1)
    }
    with Stage(
        transport="nixl", options=OPTIONS | {"fence": True}, layout=small, numbers=SOON, **pools
    ) as stage:
        first, library.outcome = set(library.agents), "ERR"
        stage.ready()[0].send((0, 1), last=True)
        stage.prefill.transport.renewal.replace_now()
        until(lambda: first.isdisjoint(list(library.agents)), "both agents being replaced")
    assert "kvpoll-renewal" in GPUS[1].users and "kvpoll-fence" in GPUS[2].users


@pytest.mark.parametrize(("option", "on_prefill"), [({}, False), ({"progress_thread": True}, True)])
def test_prefill_on_a_gpu_starts_no_nixl_thread_that_lacks_a_cuda_context(
    library, option, on_prefill
):
    small = replace(LAYOUT, pages=4)
    pools = {
        side: {"pool": pool_on(small, number)[0]}
        for number, side in enumerate(("prefill", "decode"), 1)
    }
    with Stage(transport="nixl", options=OPTIONS | option, layout=small, **pools) as stage:
        agents = [
            library.agents[side.transport.agent.name] for side in (stage.prefill, stage.decode)
        ]
        assert [each.has_progress_thread for each in agents] == [on_prefill, True]
        del agents


@pytest.mark.parametrize("devices", [[], ["mlx5_0"]])
def test_gpu_memory_over_tcp_warns_if_the_machine_has_rdma(monkeypatch, caplog, devices):
    monkeypatch.setattr(nics, "present", lambda: devices)
    small = replace(LAYOUT, pages=4)
    with Stage(transport="tcp", layout=small, prefill={"pool": pool_on(small, 1)[0]}):
        assert caplog.text.count(
            'RDMA (mlx5_0); to use it, set the option "transport": "nixl"'
        ) == len(devices)


@pytest.mark.parametrize(
    ("selection", "kind", "found"),
    [
        ("all", "host", ["cma"]), ("^cma", "host", []), ("rc,sm", "host", ["cma"]), ("^sm", "cuda", ["cuda_ipc"]),
        ("rc,cuda", "cuda", ["cuda_ipc"]), ("rc,cuda_copy", "cuda", []), ("^sm,cuda_ipc", "cuda", []),
    ],
)  # fmt: skip
def test_nixl_has_no_fence_where_a_writer_can_map_the_memory(selection, kind, found):
    assert [
        name for name in bypasses(selection, [Region(1, 1, kind)]) if name in ("cma", "cuda_ipc")
    ] == found


def test_each_gpu_gets_its_own_nics():
    assert [nics_of(given, 1) for given in ("mlx5_0", {"0": "mlx5_0", "1": "mlx5_3"})] == [
        "mlx5_0",
        "mlx5_3",
    ]
