"""The memory behind a layout: made, given, or adopted; the same offsets whichever way, and one
clear line when not.
"""

from __future__ import annotations

import ctypes
import gc
import mmap
import os
import sys
import weakref
from collections.abc import Iterator
from dataclasses import replace
from typing import Any

import numpy as np
import pytest

from kvpoll.runtime.pools.layout import ELEMENT_BYTES, Layout, Plane
from kvpoll.runtime.pools.plan import Copier
from kvpoll.runtime.pools.pool import ALIGNMENT, KVPool, bytes_of, to_host
from kvpoll.runtime.pools.published import Published
from kvpoll.runtime.system.linux import memfd_create
from kvpoll.runtime.transports.interface import Region
from kvpoll.runtime.transports.plans.plan import planned
from kvpoll.runtime.transports.plans.ranges import Space
from kvpoll.runtime.transports.shm.memory import allocate, as_tensor
from kvpoll.spec.source import BadInput

LAYOUT = Layout((2, 3), pages=5, page_tokens=4, heads=4, head_dim=8, tp_size=2, tp_rank=1, rows=3)


def offset_space(pool: KVPool) -> bytes:
    """All memory, region after region, as a transport sees it."""
    return b"".join(ctypes.string_at(region.address, region.nbytes) for region in pool.regions())


def write_everywhere(pool: KVPool) -> None:
    """A number of its own to every page of every plane and every row."""
    layout = pool.layout
    places = [(*plane, page) for plane in layout.planes for page in range(layout.pages)]
    for number, place in enumerate(places, start=1):
        pool.put(*place, np.full(layout.page_bytes, number, dtype=np.uint8))
    for row in range(layout.rows):
        pool.put_row(row, bytes([200 + row]) * layout.row_bytes)


def expected_bytes(layout: Layout) -> bytes:
    memory = bytearray(layout.total_bytes)
    number = 0
    for start in layout.starts:
        for page in range(layout.pages):
            number += 1
            at = start + page * layout.page_stride
            memory[at : at + layout.page_bytes] = bytes([number]) * layout.page_bytes
    for row in range(layout.rows):
        at = layout.row_offset(row)
        memory[at : at + layout.row_bytes] = bytes([200 + row]) * layout.row_bytes
    return bytes(memory)


def test_pages_and_rows_lie_where_the_layout_says() -> None:
    pool = KVPool.on_host(LAYOUT)
    assert offset_space(pool) == bytes(LAYOUT.total_bytes)
    assert pool.kind == "host" and pool.regions()[0].address % ALIGNMENT == 0
    write_everywhere(pool)
    assert offset_space(pool) == expected_bytes(LAYOUT)
    assert pool.get(3, "k", 4).tolist() == [15] * LAYOUT.page_bytes
    assert pool.get_row(2) == bytes([202]) * 64


def test_views_are_the_memory() -> None:
    pool = KVPool.on_host(LAYOUT)
    pool.get(2, "v", 1)[:] = 7
    assert pool.get(2, "v", 1).tolist() == [7] * LAYOUT.page_bytes


class Watched(np.ndarray):  # type: ignore[type-arg]
    """Memory whose end can be seen."""


def test_memory_lives_as_long_as_a_view_of_it() -> None:
    block = np.zeros(LAYOUT.total_bytes + ALIGNMENT, dtype=np.uint8).view(Watched)
    last = weakref.ref(block)
    pool = KVPool.on_host(
        LAYOUT,
        Region(
            block.ctypes.data + -block.ctypes.data % ALIGNMENT, LAYOUT.total_bytes, "host", block
        ),
    )
    page = pool.get(2, "v", 1)
    del pool, block
    gc.collect()
    assert last() is not None
    page[:] = 7
    del page
    gc.collect()
    assert last() is None


@pytest.fixture
def shared() -> Iterator[Region]:
    """Memory behind a file descriptor, larger than the layout, as the shm transport makes it."""
    file = memfd_create("kvpoll-test")
    os.ftruncate(file, 2 * LAYOUT.total_bytes)
    mapping = mmap.mmap(file, 2 * LAYOUT.total_bytes)
    address = ctypes.addressof(ctypes.c_char.from_buffer(mapping))
    yield Region(address, 2 * LAYOUT.total_bytes, "host", mapping, file)
    os.close(file)


def test_a_pool_in_given_memory_writes_through_to_the_file(shared: Region) -> None:
    pool = KVPool.on_host(LAYOUT, shared)
    write_everywhere(pool)
    assert shared.file is not None
    assert os.pread(shared.file, LAYOUT.total_bytes, 0) == expected_bytes(LAYOUT)
    assert pool.regions() == (shared,)


@pytest.mark.parametrize(
    "change, problem",
    [
        (
            {"nbytes": 100},
            "KV pool: 100 bytes are too few for the layout, which takes 2752; give more memory, or fewer than 5 pages",
        ),
        ({"address": 4097}, "KV pool: address 0x1001 is not aligned to 64 bytes"),
        ({"kind": "cuda"}, "KV pool: a cuda region cannot be a pool in host memory; use adopt"),
    ],
)
def test_memory_that_cannot_hold_the_layout_is_refused(
    change: dict[str, object], problem: str
) -> None:
    with pytest.raises(BadInput) as error:
        KVPool.on_host(LAYOUT, Region(4096, LAYOUT.total_bytes)._replace(**change))
    assert str(error.value) == problem


def test_more_than_the_machine_has_is_refused() -> None:
    with pytest.raises(BadInput, match=r"no room for \d+ bytes; give fewer pages"):
        KVPool.on_host(replace(LAYOUT, pages=2**31 - 1, page_tokens=2**20))


def test_places_and_rows_that_do_not_exist_are_refused() -> None:
    pool = KVPool.on_host(LAYOUT)
    with pytest.raises(BadInput, match="page 5 is outside"):
        pool.get(2, "k", 5)
    with pytest.raises(BadInput, match="no plane 'k' of layer 0"):
        pool.get(0, "k", 0)
    with pytest.raises(BadInput, match="aux row 3"):
        pool.get_row(3)
    with pytest.raises(BadInput, match="65 bytes do not fit into an aux row of 64"):
        pool.put_row(0, bytes(65))


def test_without_torch_the_host_pool_works_and_tensors_name_what_is_missing(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setitem(sys.modules, "torch", None)
    pool = KVPool.on_host(LAYOUT)
    write_everywhere(pool)
    with pytest.raises(
        BadInput, match=r"tensors need torch, which cannot be imported .*; pip install torch"
    ):
        pool.tensors()


# --- torch ----------------------------------------------------------------------------------------


@pytest.mark.parametrize("dtype", ELEMENT_BYTES)
@pytest.mark.parametrize("order", ["NHD", "HND"])
def test_tensors_share_the_memory_with_the_right_dtype_and_shape(dtype: str, order: str) -> None:
    torch = pytest.importorskip("torch", reason="torch is not installed")
    layout = replace(LAYOUT, dtype=dtype, order=order)  # type: ignore[arg-type]
    pool = KVPool.on_host(layout)
    tensors = pool.tensors()
    assert list(tensors) == [Plane(2, "k"), Plane(2, "v"), Plane(3, "k"), Plane(3, "v")]
    tensor = tensors[Plane(3, "k")]
    assert tensor.dtype == getattr(torch, dtype)
    assert tuple(tensor.shape) == (5, *((2, 4, 8) if order == "HND" else (4, 2, 8)))
    tensor[4].fill_(1)
    one = torch.ones(1).to(tensor.dtype).view(torch.uint8).tolist()
    assert pool.get(3, "k", 4).tolist() == one * (layout.page_bytes // len(one))
    assert not pool.get(3, "k", 3).any()


def engine_tensors(layout: Layout, **options: object) -> dict[tuple[int, str], object]:
    """KV buffers as SGLang allocates them: [tokens, heads, head_dim] a layer and part."""
    torch = pytest.importorskip("torch", reason="torch is not installed")
    shape = (layout.pages * layout.page_tokens, layout.local_heads, layout.head_dim)
    return {
        plane: torch.zeros(shape, dtype=getattr(torch, layout.dtype), **options)
        for plane in layout.planes
    }


def test_an_engines_own_tensors_are_adopted_where_they_are() -> None:
    tensors = engine_tensors(LAYOUT)
    pool = KVPool.adopt(LAYOUT, tensors)  # type: ignore[arg-type]
    write_everywhere(pool)
    assert len(pool.regions()) == 5
    assert [region.nbytes for region in pool.regions()] == [LAYOUT.plane_bytes] * 4 + [
        pool.layout.aux_bytes
    ]
    assert [region.address for region in pool.regions()[:4]] == [
        each.data_ptr() for each in tensors.values()
    ]  # type: ignore[attr-defined]
    assert offset_space(pool) == expected_bytes(LAYOUT.with_payload_room())
    import torch

    assert tensors[3, "k"].view(torch.uint8)[4 * 4 : 5 * 4].unique().tolist() == [15]  # type: ignore[attr-defined]


def test_tensors_that_do_not_fit_are_named() -> None:
    torch = pytest.importorskip("torch")

    good = engine_tensors(LAYOUT)
    here = (3, "v")
    bad = {
        "the tensor of layer 3, part 'v' is missing": {
            key: each for key, each in good.items() if key != here
        },
        r"layer 3, part 'v': the tensor is torch.float32, the layout says torch.bfloat16": {
            **good,
            here: torch.zeros(20, 2, 4),
        },
        r"layer 3, part 'v': the tensor has 32 bytes in .16,., the layout says 5 pages of 128": {
            **good,
            here: torch.zeros(16, dtype=torch.bfloat16),
        },
        r"layer 3, part 'v': a page is not contiguous": {
            **good,
            here: torch.zeros(5, 8, 4, 2, dtype=torch.bfloat16).transpose(1, 3),
        },
        r"the layout has no plane \(9, 'k'\)": {**good, (9, "k"): good[here]},
        r"tensors on cpu and meta; all must be on one device": {
            **good,
            here: torch.zeros(20, 2, 8, dtype=torch.bfloat16, device="meta"),
        },
    }
    for problem, tensors in bad.items():
        with pytest.raises(BadInput, match=problem):
            KVPool.adopt(LAYOUT, tensors)  # type: ignore[arg-type]
    with pytest.raises(BadInput, match="tensors on meta; a pool is on cpu or cuda"):
        KVPool.adopt(LAYOUT, engine_tensors(LAYOUT, device="meta"))  # type: ignore[arg-type]
    with pytest.raises(BadInput, match="not equally far apart"):
        KVPool.adopt(LAYOUT, {**good, here: torch.zeros(5, 2, 4, 2, 8, dtype=torch.bfloat16)[:, 0]})  # type: ignore[arg-type]
    with pytest.raises(BadInput, match="in none of the regions"):
        KVPool.adopt(LAYOUT, good, [allocate(64)])  # type: ignore[arg-type]


KV = Layout((0, 1, 2), pages=6, page_tokens=4, heads=4, head_dim=16, kind="kv", order="HND", rows=2)
STATES = Layout((3,), pages=4, page_tokens=1, heads=4, head_dim=32, dtype="float32")


def lies(layout: Layout, how: str) -> tuple[dict[tuple[int, str], Any], list[Region]]:
    """Tensors of an engine: layers end to end, blocks outermost, or a tensor a layer; in memory
    that has a file or not.
    """
    torch = pytest.importorskip("torch")

    dtype, count = getattr(torch, layout.dtype), len(layout.planes)
    region = allocate(layout.pages * layout.page_bytes * count)
    whole = as_tensor(region).view(dtype)
    if how == "blocks outermost":
        table = whole.view(layout.pages, count, *layout.page_shape)
        return {plane: table[:, place] for place, plane in enumerate(layout.planes)}, [region]
    if how == "layers outermost":
        return dict(
            zip(layout.planes, whole.view(count, layout.pages, *layout.page_shape), strict=True)
        ), [region]
    shape = (layout.pages + 1, *layout.page_shape)  # SGLang has one page more than it uses
    return {plane: torch.zeros(shape, dtype=dtype) for plane in layout.planes}, []


@pytest.mark.parametrize("how", ["blocks outermost", "layers outermost", "a tensor a layer"])
@pytest.mark.parametrize("tp", [1, 2])
def test_memory_that_lies_in_any_way_is_copied_and_guarded(how: str, tp: int) -> None:
    """Keys and values side by side, and a second group of caches; from ranks of another TP size,
    whose pool is ours.
    """
    target_tensors, regions = lies(KV, how)
    states, more = lies(STATES, how)
    target = KVPool.adopt(
        replace(KV, more=(STATES,)), {**target_tensors, **states}, [*regions, *more]
    )
    if regions:
        assert all(region.file is not None for region in target.regions()), (
            "another process can map all of it"
        )
    memory = np.frombuffer(bytearray(offset_space(target)), np.uint8)
    for rank in range(tp):
        part = [replace(each, tp_size=tp, tp_rank=rank) for each in (KV, STATES)]
        source = KVPool.on_host(replace(part[0], more=(part[1],)))
        for number, tensor in enumerate(source.tensors().values()):
            for page in range(len(tensor)):
                tensor[page] = 1 + number * 8 + page
        plan = Copier(source.layout, replace(target.layout)).copies(
            [1, 2, 4, KV.pages + 3], [5, 0, 3, KV.pages + 1], (0, 1)
        )
        assert Published(target.layout, [5, 0, 3, KV.pages + 1], 1)(plan.target, plan.nbytes)
        for less in ([5, 0, KV.pages + 1], [5, 0, 3]):
            assert not Published(target.layout, less, 1)(plan.target, plan.nbytes)
        assert not Published(target.layout, [5, 0, 3, KV.pages + 1], 0)(plan.target, plan.nbytes)
        sent = np.frombuffer(offset_space(source), np.uint8)
        for begin, end, nbytes in zip(*(column.tolist() for column in plan), strict=True):
            memory[end : end + nbytes] = sent[begin : begin + nbytes]
    at = 0
    for region in target.regions():
        ctypes.memmove(region.address, memory[at : at + region.nbytes].tobytes(), region.nbytes)
        at += region.nbytes
    for number, tensor in enumerate(target_tensors.values()):
        found = [sorted(set(page.flatten().tolist())) for page in tensor[: KV.pages]]
        assert found == [[8 * number + 3], [0], [0], [8 * number + 5], [0], [8 * number + 2]]
    assert [sorted(set(page.flatten().tolist())) for page in states[3, "k"][:4]] == [
        [0],
        [28],
        [0],
        [0],
    ]


@pytest.mark.parametrize("rows", [0, 1])
def test_a_request_that_fills_the_pool_is_let_in(rows: int) -> None:
    """The last page of a plane lies beside the first one of the next, the last of all beside the
    aux row, and a write makes one range of what lies side by side. Such a request failed over tcp.
    """
    layout = replace(KV, rows=rows, more=(STATES,))
    count = KV.pages + STATES.pages
    copies = Copier(layout, layout).copies(range(count), range(count), (0, 0) if rows else None)
    space = Space([layout.total_bytes])
    plan = planned(copies, space, space).listed()
    assert len(plan.nbytes) == 1
    assert Published(layout, range(count), 0)(plan.target, plan.nbytes)
    for page in range(count):
        assert not Published(layout, [each for each in range(count) if each != page], 0)(
            plan.target, plan.nbytes
        )


def test_a_pool_without_aux_rows_has_planes_only() -> None:
    bare = replace(LAYOUT, rows=0)
    for pool in (KVPool.on_host(bare), KVPool.adopt(bare, engine_tensors(bare))):  # type: ignore[arg-type]
        assert sum(region.nbytes for region in pool.regions()) == bare.kv_bytes == bare.total_bytes
        with pytest.raises(BadInput, match="aux row 0 is outside the pool of 0 rows"):
            pool.get_row(0)


def test_a_cuda_pool_holds_the_same_bytes() -> None:
    torch = pytest.importorskip("torch", reason="torch is not installed")
    if not torch.cuda.is_available():
        pytest.skip("there is no GPU")
    pool = KVPool.adopt(LAYOUT, engine_tensors(LAYOUT, device="cuda"))  # type: ignore[arg-type]
    write_everywhere(pool)
    assert [region.kind for region in pool.regions()] == ["cuda"] * 4 + ["host"]
    assert b"".join(
        bytes(to_host(bytes_of(region))) for region in pool.regions()
    ) == expected_bytes(pool.layout)
    assert pool.get(3, "k", 4).tolist() == [15] * LAYOUT.page_bytes
    assert pool.tensors()[Plane(3, "k")].device.type == "cuda"


def test_a_page_beyond_2_gib_is_published_whichever_type_numpy_appends_in(monkeypatch):
    """NumPy 2.6 announces that a Python integer will no longer widen the result
    of ``np.append``.
    """
    append = np.append
    monkeypatch.setattr(
        np, "append", lambda head, tail: append(head, tail).astype(np.result_type(head, tail))
    )
    layout = Layout((0,), pages=1 << 18, page_tokens=16, heads=4, head_dim=128, rows=1)
    last = layout.pages - 1
    allows = Published(layout, pages=[last], row=0)
    nbytes = np.array([layout.page_bytes])
    assert allows(np.array([last * layout.page_stride]), nbytes)
    assert not allows(np.array([(last - 1) * layout.page_stride]), nbytes)
