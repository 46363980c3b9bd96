"""GPU memory over tcp and shm, on a device double whose copies finish late."""

import threading

import numpy as np
import pytest
from endpoint_stage import LIMIT_S, Stage, until

from kvpoll.runtime import KVPoll, Layout
from kvpoll.runtime.pools.pool import bytes_of
from kvpoll.runtime.transports import bounce, cuda_device
from kvpoll.runtime.transports.interface import Region
from kvpoll.runtime.transports.mooncake import nics_of
from kvpoll.runtime.transports.nixl import bypasses

pytest.importorskip("torch")
from late_device import LateDevice, device_pool

LAYOUT = Layout((0, 1, 2), pages=2048, page_tokens=16, heads=2, head_dim=64, rows=4)
"""48 MiB: more than all bounce buffers together."""


@pytest.fixture
def devices(monkeypatch, request):
    made = []

    def make(index, user):
        made.append(LateDevice(getattr(request, "param", True)))
        return made[-1]

    monkeypatch.setattr(cuda_device, "CudaDevice", make)
    yield made
    for device in made:
        device.close()


def hand_over(transport, decode_on_device):
    """The pages that were sent, what decode held at the moment of Success, and whether its other pages changed."""
    (ours, source), (theirs, target) = device_pool(LAYOUT), device_pool(LAYOUT)
    draw = np.random.default_rng(0)
    source[:] = draw.integers(1, 256, len(source), np.uint8)
    sent, published = (draw.permutation(LAYOUT.pages)[:700] for _ in range(2))
    with Stage(
        transport=transport, layout=LAYOUT, prefill={"pool": ours}, decode={"pool": theirs} if decode_on_device else {}
    ) as stage:
        if not decode_on_device:
            target = bytes_of(stage.decode.pool.regions()[0])[: LAYOUT.kv_bytes]
        seen = []
        writer, reader = stage.ready(
            published, on_poll=lambda _, poll: poll is KVPoll.Success and seen.append(target.copy())
        )
        writer.send(sent, last=True, first_token=7)
        assert reader.wait(timeout_s=LIMIT_S) is KVPoll.Success, reader.failure
        until(lambda: seen, "the callback")
        assert reader.aux().first_token == 7
    source, target = (each.reshape(6, LAYOUT.pages, -1) for each in (source, seen[0]))
    return source[:, sent], target[:, published], np.delete(target, published, axis=1).any()


@pytest.mark.parametrize(("transport", "decode_on_device"), [("tcp", True), ("shm", True), ("shm", False)])
def test_success_comes_after_the_copies_through_small_buffers(devices, transport, decode_on_device):
    sent, arrived, others_changed = hand_over(transport, decode_on_device)
    assert np.array_equal(sent, arrived) and not others_changed
    assert len(devices) == 1 + decode_on_device
    for device in devices:
        assert 0 < device.pinned_bytes <= 2 * bounce.BOUNCE_BYTES
        assert all(name.startswith("kvpoll-") for name in device.threads), "not in the protocol's thread"


@pytest.mark.parametrize("devices", [False], indirect=True)
def test_the_double_shows_wrong_bytes_if_events_are_not_awaited(devices):
    sent, arrived, _ = hand_over("shm", False)
    assert not np.array_equal(sent, arrived)


def test_pages_of_an_aborted_request_are_free_only_after_the_copy_into_them(devices):
    (ours, source), (theirs, target) = device_pool(LAYOUT), device_pool(LAYOUT)
    source[:] = 1
    with Stage(transport="tcp", layout=LAYOUT, prefill={"pool": ours}, decode={"pool": theirs}) as stage:
        seen = []
        writer, reader = stage.ready((0, 1), on_pages_free=lambda _: seen.append(target.copy()))
        devices[1].running.clear()
        writer.send((0, 1), last=True)
        until(lambda: devices[1].threads, "a copy being queued on decode's device")
        reader.abort()
        threading.Timer(0.5, devices[1].running.set).start()
        until(lambda: seen, "the pages being free")
        devices[1].close()
        assert seen[0].any() and np.array_equal(seen[0], target)


@pytest.mark.parametrize(
    ("selection", "kind", "found"),
    [
        ("all", "host", ["cma"]), ("^cma", "host", []), ("rc,sm", "host", ["cma"]), ("^sm", "cuda", ["cuda_ipc"]),
        ("rc,cuda", "cuda", ["cuda_ipc"]), ("rc,cuda_copy", "cuda", []), ("^sm,cuda_ipc", "cuda", []),
    ],
)  # fmt: skip
def test_nixl_has_no_fence_where_a_writer_can_map_the_memory(selection, kind, found):
    assert [name for name in bypasses(selection, [Region(1, 1, kind)]) if name in ("cma", "cuda_ipc")] == found


def test_each_gpu_gets_its_own_nics():
    assert [nics_of(given, 1) for given in ("mlx5_0", {"0": "mlx5_0", "1": "mlx5_3"})] == ["mlx5_0", "mlx5_3"]
