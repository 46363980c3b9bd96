"""Both ways to copy on a GPU, run on CPU tensors: the kernel in Triton's interpreter."""

import json
from contextlib import nullcontext
from dataclasses import replace
from types import SimpleNamespace

import numpy as np
import pytest
from hypothesis import assume
from hypothesis import strategies as st
from support import processes
from support.copied_memory import Memory, disjoint_copies, expected
from support.emulated_cuda.mutants import mutated
from support.quick_and_slow import given_quick_and_slow

torch = pytest.importorskip("torch", reason="torch is not installed")
pytest.importorskip("triton", reason="triton is not installed")

from triton.runtime.interpreter import InterpretedFunction  # noqa: E402

from kvpoll.runtime import Layout  # noqa: E402
from kvpoll.runtime.pools.plan import Copier  # noqa: E402
from kvpoll.runtime.transports.gpu import kernel, kernel_source  # noqa: E402
from kvpoll.runtime.transports.gpu.cuda_device import Mapped  # noqa: E402
from kvpoll.runtime.transports.gpu.strided import StridedCopies  # noqa: E402
from kvpoll.runtime.transports.interface import TransportError  # noqa: E402
from kvpoll.runtime.transports.plans.compact import Grid  # noqa: E402
from kvpoll.runtime.transports.plans.plan import planned  # noqa: E402
from kvpoll.runtime.transports.plans.ranges import BadRange, Space  # noqa: E402
from kvpoll.spec.source import BadInput  # noqa: E402

PAGES = 6
CPU = SimpleNamespace(torch=torch, device=torch.device("cpu"), until_done=nullcontext)


@pytest.fixture(scope="module", autouse=True)
def interpreted():
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(kernel_source, "move_grid", InterpretedFunction(kernel_source.move_grid.fn))
        patch.setattr(torch.cuda, "is_current_stream_capturing", lambda: False)
        yield


def mapped(arrays):
    return [Mapped(each.ctypes.data, each.size, each, torch.from_numpy(each)) for each in arrays]


def copies_of(way, arrays, blocks=2):
    """Return either way for this memory. The kernel's check has tests of its own."""
    if way == "strided":
        return StridedCopies(CPU, mapped(arrays))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(kernel, "WORD_BYTES", ())
        return kernel.KernelCopies(CPU, mapped(arrays), blocks)


def move(way, copies, sources, targets, window_bytes):
    """Gather and scatter window by window, or with "direct" copy from page to page."""
    gathers, scatters = copies_of(way, sources), copies_of(way, targets)
    buffer = torch.empty(window_bytes, dtype=torch.uint8)
    for window in planned(copies, gathers.space, scatters.space).windows(window_bytes):
        at = 0
        for grid in window.grids:
            if way == "direct":
                scatters.copy(grid, gathers.space, scatters.space)
                continue
            gathers.launch(grid.gathered(at), buffer, scatters=False)
            scatters.launch(grid.scattered(at), buffer, scatters=True)
            at += grid.total


@st.composite
def writes(draw):
    """Two layouts that differ in TP size, stage, page size, groups or segments, and their copies."""
    kind = draw(st.sampled_from(["mha", "kv", "mla"]))
    common = Layout(
        (0, 1, 2),
        pages=PAGES,
        page_tokens=draw(st.sampled_from([1, 2, 8])),
        heads=1 if kind == "mla" else 4,
        head_dim=draw(st.sampled_from([1, 3, 4, 6, 16])),
        kind=kind,
        order=draw(st.sampled_from(["NHD", "HND"])),
        dtype=draw(st.sampled_from(["uint8", "bfloat16"])),
        rows=2,
    )
    sizes = [draw(st.sampled_from([1, 2, 4])) for _ in range(2)]
    source, target = (
        replace(common, tp_size=size, tp_rank=draw(st.integers(0, size - 1))) for size in sizes
    )
    count = draw(st.integers(1, 3))
    sent, published = (draw(st.permutations(range(PAGES)))[:count] for _ in range(2))
    match draw(st.sampled_from(["plain", "stage", "page sizes", "groups", "segments"])):
        case "stage":
            source = replace(source, layers=(1,))
        case "page sizes":
            strips = ((1, common.head_bytes),)
            source = replace(source, token_strips=strips)
            target = replace(target, token_strips=strips, page_tokens=2 * common.page_tokens)
            sent = draw(st.permutations(range(PAGES)))[: 2 * count]
            published = np.repeat(published, 2).tolist()
        case "groups":
            source, target = (
                replace(each, more=(replace(each, layers=(7,), head_dim=5, rows=0),))
                for each in (source, target)
            )
            sent, published = [*sent, PAGES + 4], [*published, PAGES + 1]
        case "segments":
            state = {"kind": "kv", "page_tokens": 1, "head_dim": 160, "dtype": "uint8"}
            source, target = (
                replace(
                    each,
                    heads=each.tp_size,
                    segments=tuple(part // each.tp_size for part in (16, 32, 16, 48, 16)),
                    **state,
                )
                for each in (source, target)
            )
    try:
        return source, target, Copier(source, target).plan(sent, published, (0, 1))
    except BadInput:
        assume(False)


WAYS = ("strided", "kernel", "direct")


@given_quick_and_slow(writes(), st.sampled_from([1, 2, 5]), examples=100)
def test_any_layouts_arrive_whole_and_alone(write, windows):
    ours, theirs, copies = write
    source = np.random.default_rng(0).integers(1, 256, ours.total_bytes, np.uint8)
    wanted = np.zeros(theirs.total_bytes, np.uint8)
    for start, end, nbytes in zip(*copies.expanded(), strict=True):
        wanted[end : end + nbytes] = source[start : start + nbytes]
    for way in WAYS:
        target = np.zeros_like(wanted)
        move(way, copies, [source], [target], copies.total // windows)
        assert np.array_equal(target, wanted), way


@given_quick_and_slow(disjoint_copies(), st.sampled_from([700, 8192]), examples=25)
def test_listed_ranges_in_several_regions_arrive(copies, window_bytes):
    for way in WAYS:
        source, target = Memory(seed=1), Memory(seed=None)
        move(way, copies, source.regions, target.regions, window_bytes)
        assert np.array_equal(target.bytes, expected(source.bytes, copies)), way


@pytest.mark.parametrize("target", [[0, 4090], [-16, 0], [0, 1 << 40]])
def test_no_launch_has_an_address_outside_the_regions(monkeypatch, target):
    copies = copies_of("kernel", Memory(seed=None).regions)
    monkeypatch.setattr(copies, "_kernel", None)
    grid = Grid.listing(np.array([0, 16]), np.array(target), 16)
    with pytest.raises(BadRange, match="target"):
        copies.launch(grid, torch.zeros(32, dtype=torch.uint8), scatters=True)


def test_no_launch_has_a_host_address(monkeypatch):
    copies = copies_of("kernel", Memory(seed=None).regions)
    monkeypatch.setattr(copies, "_kernel", None)
    with pytest.raises(BadRange, match="host memory"):
        copies.copy(Grid.listing(np.array([0]), np.array([0]), 16), Space([16]), copies.space)


def test_the_check_at_startup_uses_every_word_size(monkeypatch):
    table, sizes = kernel._table, []
    monkeypatch.setattr(
        kernel, "_table", lambda *given: (found := table(*given), sizes.append(found[1]))[0]
    )
    assert kernel.gpu_copies(CPU, [], blocks=1).name == "kernel"
    assert sizes == [1, 2, 4, 8, 16]


@pytest.mark.parametrize(
    ("old", "new"),
    [("table[3] //= word_bytes", "table[3] = 1"), ("theirs.slices,", "ours.slices,")],
)
def test_a_kernel_that_copies_wrongly_gives_way_to_strided_copies(caplog, old, new):
    with mutated(kernel._table, old, new):
        assert kernel.gpu_copies(CPU, [], blocks=1).name == "strided"
    assert "has copied wrong bytes" in caplog.text


@pytest.mark.parametrize(("option", "blocks"), [(False, 0), (True, kernel.BLOCKS), (1, 1), (8, 8)])
def test_the_option_is_a_switch_or_a_number_of_blocks(option, blocks):
    assert kernel.kernel_blocks(option) == blocks


@pytest.mark.parametrize("option", [0, -1, 1025, 2.5, "true", None])
def test_any_other_option_is_refused(option):
    with pytest.raises(TransportError, match="give true, false, or the most blocks"):
        kernel.kernel_blocks(option)


COMPILE = """
import json, re
import triton
from triton.backends.compiler import GPUTarget
from kvpoll.runtime.transports.gpu import kernel
from kvpoll.runtime.transports.gpu.kernel_source import move_grid

assert [each.is_constexpr for each in move_grid.params] == [False, True, True]
source = triton.compiler.ASTSource(
    move_grid,
    {"table": "*i64", "WORD": "constexpr", "BLOCK": "constexpr"},
    {"WORD": 16, "BLOCK": kernel.BLOCK_WORDS},
)
found = {}
for target in (GPUTarget("cuda", 90, 32), GPUTarget("cuda", 100, 32), GPUTarget("hip", "gfx942", 64)):
    texts = triton.compile(source, target, {"num_warps": kernel.WARPS}).asm
    text = texts.get("ptx") or texts["amdgcn"]
    found[target.arch] = sorted({*re.findall(r"(?:ld|st)\\.global[\\w.]*|global_(?:load|store)\\w*", text)})
print(json.dumps(found))
"""


@pytest.mark.slow
def test_it_compiles_to_loads_and_stores_of_16_bytes(tmp_path):
    """The loads of 8 and 4 bytes are those of the table."""
    done = processes.run(
        processes.python("-c", COMPILE), variables={"TRITON_CACHE_DIR": str(tmp_path)}
    )
    found = json.loads(done.stdout)
    for cuda in ("90", "100"):
        assert found[cuda] == ["ld.global.b64", "ld.global.v4.b32", "st.global.v4.b32"]
    assert found["gfx942"] == ["global_load_dwordx2", "global_load_dwordx4", "global_store_dwordx4"]
