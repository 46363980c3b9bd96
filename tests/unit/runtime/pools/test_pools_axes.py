"""``KVPool.adopt`` reads an engine's tensors as NumPy does, or refuses them with the call that
would.
"""

from __future__ import annotations

import ast
import ctypes
import functools
import math
import re
from dataclasses import replace

import numpy as np
import pytest
from hypothesis import strategies as st
from support.endpoint_stage import LIMIT_S, Stage
from support.quick_and_slow import given_quick_and_slow

from kvpoll.runtime import BadInput, KVPoll, KVPool, Layout
from kvpoll.runtime.pools.plan import Copier

torch = pytest.importorskip("torch")

CANONICAL = ("layers", "kv", "pages", "tokens", "heads", "dim")
P, T, H, D = 6, 16, 4, 8
BASE = Layout((0,), P, T, H, D, "float32", weights="test")


parse_layout = functools.lru_cache(maxsize=16)(Layout.from_bytes)


def copy(source: KVPool, target: KVPool, ours: list[int], theirs: list[int]) -> None:
    """Carry out prefill's plan, with decode's layout as it arrives over the wire."""

    def address(pool: KVPool, offset: int) -> int:
        for region in pool.regions():
            if offset < region.nbytes:
                return region.address + offset
            offset -= region.nbytes
        raise AssertionError("outside the pool")

    plan = Copier(source.layout, parse_layout(target.layout.to_bytes())).copies(ours, theirs)
    for begin, end, nbytes in zip(*(column.tolist() for column in plan), strict=True):
        ctypes.memmove(address(target, end), address(source, begin), nbytes)


def transferred(
    adopt, sizes: dict[str, int], tps: tuple[int, int], ours: list[int], theirs: list[int]
):
    """Decode's values and NumPy's, as arrays of CANONICAL. adopt(side, values, rank, tp): a pool
    and a view of it.
    """
    whole = np.arange(1, 1 + math.prod(sizes.values()), dtype=np.float32).reshape(
        [sizes[each] for each in CANONICAL]
    )
    expected = np.zeros_like(whole)
    expected[:, :, theirs] = whole[:, :, ours]

    def share(values, rank, tp):
        first = rank * sizes["heads"] // tp
        return values[..., first : first + max(1, sizes["heads"] // tp), :]

    sources = [adopt(0, share(whole, rank, tps[0]), rank, tps[0])[0] for rank in range(tps[0])]
    found = []
    for rank in range(tps[1]):
        target, view = adopt(1, share(np.zeros_like(whole), rank, tps[1]), rank, tps[1])
        for source in sources:
            copy(source, target, ours, theirs)
        found.append(view)
    return np.array(found), np.array([share(expected, rank, tps[1]) for rank in range(tps[1])])


def stored(values: np.ndarray, order: list[str], padding: int = 0) -> np.ndarray:
    """The values in new memory that has its axes in this order, as a view with the
    CANONICAL ones.
    """
    moved = values.transpose([CANONICAL.index(name) for name in order])
    shape = [
        size + padding * (name == "pages") for name, size in zip(order, moved.shape, strict=True)
    ]
    memory = np.zeros(shape, np.float32)[tuple(map(slice, moved.shape))]
    memory[...] = moved
    return memory.transpose([order.index(name) for name in CANONICAL])


def suggested(error: Exception) -> dict[str, object]:
    changes = str(error).partition("the Layout ")[2]
    return {name: ast.literal_eval(value) for name, value in re.findall(r"(\w+)=([^,]+)", changes)}


@st.composite
def cases(draw):
    sizes = {"layers": draw(st.integers(1, 2)), "kv": 2, "pages": draw(st.integers(2, 5))}
    sizes |= {name: draw(st.sampled_from([1, 2, 4])) for name in ("tokens", "heads")} | {
        "dim": draw(st.integers(1, 3))
    }
    count = draw(st.integers(1, sizes["pages"]))
    ours, theirs = (draw(st.permutations(range(sizes["pages"])))[:count] for _ in range(2))
    return sizes, (draw(st.sampled_from([1, 2, 4])), draw(st.sampled_from([1, 2, 4]))), ours, theirs


def layout_of(sizes: dict[str, int], rank: int, tp: int, **more) -> Layout:
    fields = sizes["pages"], sizes["tokens"], sizes["heads"], sizes["dim"]
    given = dict(zip(("pages", "page_tokens", "heads", "head_dim"), fields, strict=True))
    return Layout(range(sizes["layers"]), dtype="float32", tp_rank=rank, tp_size=tp, **given | more)


@given_quick_and_slow(cases(), st.permutations(["tokens", "heads"]), st.data(), examples=150)
def test_named_axes_in_any_order_give_numpys_values(case, inner, data) -> None:
    orders = [[*data.draw(st.permutations(CANONICAL[:3])), *inner, "dim"] for _ in range(2)]
    shown, padding = data.draw(st.permutations(CANONICAL)), data.draw(st.integers(0, 1))

    def adopt(side, values, rank, tp):
        view = stored(values, orders[side], padding)
        tensor = torch.from_numpy(view).permute([CANONICAL.index(name) for name in shown])
        # Where an axis has the size 1, both orders describe the memory.
        order = "NHD" if inner[0] == "tokens" else "HND"
        return KVPool.adopt(layout_of(case[0], rank, tp, order=order), tensor, axes=shown), view

    assert np.array_equal(*transferred(adopt, *case))


@given_quick_and_slow(
    cases(),
    st.permutations(CANONICAL),
    st.sampled_from(["mha", "kv"]),
    st.integers(1, 3),
    examples=150,
)
def test_any_memory_order_is_read_right_or_refused_and_a_suggestion_is_accepted(
    case, order, kind, dim
) -> None:
    def adopt(side, values, rank, tp):
        view, layout = stored(values, order), layout_of(case[0], rank, tp, kind=kind, head_dim=dim)
        try:
            return KVPool.adopt(layout, torch.from_numpy(view), axes=CANONICAL), view
        except BadInput as error:
            changes = suggested(error)
            # The names are right here, so the remedy that renames the axes does not apply.
            changes.pop("axes", None)
            if not changes:
                raise
            return KVPool.adopt(
                replace(layout, **changes), torch.from_numpy(view), axes=CANONICAL
            ), view

    try:
        found = transferred(adopt, *case)
    except BadInput as error:
        assert re.search("not contiguous|differs", str(error))
    else:
        np.testing.assert_array_equal(*found)


@given_quick_and_slow(
    # [tokens, pages, ...] has the shape of [batch, tokens, ...], so only names tell them apart.
    st.permutations(["kv", "pages", "tokens", "heads"]).filter(
        lambda each: each.index("pages") < each.index("tokens")
    ),
    st.sampled_from(["NHD", "HND"]),
    st.sampled_from([(1, 1), (2, 2), (1, 2), (2, 1)]),
    st.booleans(),
    st.booleans(),
    examples=150,
)
def test_without_names_exactly_the_transfers_that_would_be_wrong_fail(
    outer, order, tps, is_joint, is_all
) -> None:
    """All sizes differ. The reference is the same memory adopted as flat bytes, which is how 0.3.0
    read it.
    """
    sizes = {"layers": 1, "kv": 2, "pages": 5, "tokens": 7, "heads": 6, "dim": 11}
    inner = [name for name in outer if is_joint or name != "kv"]
    memory_order = ["layers", *["kv"] * (not is_joint), *inner, "dim"]
    pages = ([0, 1, 2, 3, 4],) * 2 if is_all else ([0, 3], [1, 2])

    def run(is_flat):
        def adopt(side, values, rank, tp):
            view = stored(values, memory_order)
            more = {"kind": "kv", "head_dim": 2 * sizes["dim"]} if is_joint else {}
            layout = layout_of(sizes, rank, tp, order=order, **more)
            memory = torch.from_numpy(view).permute(
                [CANONICAL.index(each) for each in memory_order]
            )
            planes = [memory[0]] if is_joint else memory[0]
            tensors = {
                plane: each.view(-1) if is_flat else each
                for plane, each in zip(layout.planes, planes, strict=True)
            }
            return KVPool.adopt(layout, tensors), view

        return np.array_equal(*transferred(adopt, sizes, tps, *pages))

    if run(is_flat=True):
        assert run(is_flat=False)
    else:
        with pytest.raises(BadInput, match="axes="):
            run(is_flat=False)


ENGINES = {  # axes, shape of one rank, layout fields, whether keys and values are separate tensors
    "FlashAttention, paged": ("pages tokens heads dim", lambda h: (P, T, h, D), {}, True),
    "FlashAttention, unpaged": ("batch tokens heads dim", lambda h: (2, 3 * T, h, D), {}, True),
    "FlashAttention, stacked": ("kv pages tokens heads dim", lambda h: (2, P, T, h, D), {}, False),
    "FlashInfer NHD": ("pages kv tokens heads dim", lambda h: (P, 2, T, h, D), {}, False),
    "FlashInfer HND": ("pages kv heads tokens dim", lambda h: (P, 2, h, T, D), {}, False),
    "FlashInfer HND, a pair": ("pages heads tokens dim", lambda h: (P, h, T, D), {}, True),
    "a row for each token": ("tokens heads dim", lambda h: (P * T + 1, h, D), {}, True),
    "transformers' StaticCache": (
        "batch heads tokens dim",
        lambda h: (P, h, 40, D),
        {"page_tokens": 40},
        True,
    ),
}


@pytest.mark.parametrize("tps", [(1, 1), (1, 4), (2, 1)])
@pytest.mark.parametrize("engine", ENGINES)
def test_the_caches_of_known_engines_work_at_equal_and_unequal_tp(
    engine: str, tps: tuple[int, int]
) -> None:
    axes, shape, fields, is_pair = ENGINES[engine]
    at, whole = axes.split().index("heads"), [torch.rand(shape(H)) + 1 for _ in range(1 + is_pair)]
    sides = [
        [
            [each.chunk(tp, at)[rank].contiguous() * (side == 0) for each in whole]
            for rank in range(tp)
        ]
        for side, tp in enumerate(tps)
    ]
    sources, targets = (
        [
            KVPool.adopt(
                replace(BASE, tp_rank=rank, tp_size=len(side), **fields),
                [own if is_pair else own[0]],
                axes=axes,
            )
            for rank, own in enumerate(side)
        ]
        for side in sides
    )
    for source in sources:
        for target in targets:
            copy(source, target, [0, 4], [0, 4])
    for place, full in enumerate(whole):
        found = torch.cat([own[place] for own in sides[1]], at)
        assert torch.equal(found, full * (found != 0))
        assert found.count_nonzero() == 2 * fields.get("page_tokens", T) * H * D * (2 - is_pair)


def test_each_group_has_its_own_axes() -> None:
    """FlashInfer keeps MLA's latent vectors and their RoPE part in two tensors."""
    rope = Layout((1,), P, T, 1, 2, "float32", "mla", name="rope")
    layout = Layout((0,), P, T, 1, D, "float32", "mla", name="latent", more=(rope,))
    tensors = {0: torch.rand(P, T, D), 1: torch.rand(P * T, 2)}
    pool = KVPool.adopt(layout, tensors, axes={"latent": "pages tokens dim", "rope": "tokens dim"})
    assert pool.get(1, "latent", 2).tobytes() == tensors[1][2 * T : 3 * T].numpy().tobytes()


def pair(*shape: int, **more):
    return [[torch.zeros(shape, **more) for _ in "kv"]]


@pytest.mark.parametrize(
    ("tensors", "axes", "says"),
    [
        (
            pair(1, H, P * T, D),
            "batch heads tokens dim",
            "give the Layout page_tokens=96, pages=1$",
        ),
        (
            pair(P, H, T, D),
            "pages tokens heads dim",
            'give the Layout heads=16, page_tokens=4, or pass axes="pages heads tokens dim"$',
        ),
        (pair(P - 1, T, H, D), "pages tokens heads dim", "give the Layout pages=5$"),
        (
            pair(P, T, H, D, dtype=torch.half),
            "pages tokens heads dim",
            "give the Layout dtype='float16'",
        ),
        (pair(P, T, D, H), "pages tokens dim heads", "not contiguous; allocate it with"),
        (
            [[torch.zeros(T, H, D).expand(P, T, H, D) for _ in "kv"]],
            "pages tokens heads dim",
            "pages overlap",
        ),
        (
            [[torch.zeros(P, T, H, D)] * 2],
            "pages tokens heads dim",
            "two planes are the same memory",
        ),
        (
            [[torch.zeros(P, T, H, D), torch.zeros(P, H, T, D).transpose(1, 2)]],
            "pages tokens heads dim",
            "one order",
        ),
        (pair(P, T, H, D), "pages tokens dim", "axes has 3 names"),
        (pair(P, T, H, D), "page tokens heads dim", "did you mean 'pages'"),
        (pair(P, T, H, D), "pages heads heads dim", "two axes are named 'heads'"),
        (pair(P, T, H, D), {"full": "pages tokens heads dim"}, "no group 'full'"),
        (pair(P, T, H, D) * 2, "pages tokens heads dim", "tensors for 2 layers"),
        ([torch.zeros(P, 3, T, H, D)], "pages kv tokens heads dim", "'kv' has the size 2"),
        ([torch.zeros(P, T, H, D)], "pages tokens heads dim", "give a pair"),
        ([torch.zeros(P, 2, T, H, D)], None, "name the axes of a whole layer"),
        (torch.zeros(P, 2, T, H, D), "pages kv tokens heads dim", "an axis named 'layers'"),
        ([[np.zeros((P, T, H, D))] * 2], "pages tokens heads dim", "torch.from_numpy"),
        ([[torch.zeros(T, H, D).expand(P, T, H, D)] * 2], None, "all pages are the same memory"),
    ],
)
def test_a_refusal_names_the_remedy(tensors, axes, says: str) -> None:
    with pytest.raises(BadInput, match=says):
        KVPool.adopt(BASE, tensors, axes=axes)


def unnamed(*shape: int, **fields) -> KVPool:
    return KVPool.adopt(replace(BASE, **fields), pair(*shape))


def test_tensors_without_names_that_order_a_page_differently_do_not_fit() -> None:
    with pytest.raises(
        BadInput, match=r'prefill.s tensor is \[6, 4, 16, 8\].*axes="pages heads tokens dim"$'
    ):
        copy(unnamed(P, H, T, D), unnamed(P * T, H, D), [0], [0])
    copy(unnamed(P, H, T, D), unnamed(P, H * T * D), [0], [0])


def test_only_a_tensor_whose_pages_are_scattered_gives_a_warning(
    caplog: pytest.LogCaptureFixture,
) -> None:
    for shape in (
        (P, H, T, D),
        (1, P * T, H, D),
        (P * T, H * D),
        (2 * P, T // 2, H, D),
        (P * T * H, D),
        (3, 1024),
    ):
        unnamed(*shape)
    assert not caplog.records
    unnamed(1, H, P * T, D)
    assert 'axes="batch heads tokens dim", and the Layout page_tokens=96, pages=1' in caplog.text


def test_a_misread_tensor_fails_the_transfer_on_both_sides() -> None:
    source, target = unnamed(P, H, T, D), unnamed(P, T, H, D)
    both = [{"layout": pool.layout, "pool": pool} for pool in (source, target)]
    with Stage(transport="tcp", prefill=both[0], decode=both[1]) as stage:
        ends = stage.admit()
        ends[1].wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S)
        ends[1].publish([0])
        for end in ends:
            with end:
                assert end.wait(timeout_s=LIMIT_S) == KVPoll.Failed
                assert re.fullmatch('layout_mismatch: .*axes="pages heads tokens dim"', end.failure)


@pytest.mark.parametrize(
    "axes",
    [
        "pages layers kv heads tokens dim",
        "layers pages kv tokens heads dim",
        "pages layers tokens kv heads dim",
    ],
)
def test_the_proposed_axes_are_accepted(axes):
    cache = torch.zeros(7, 5, 2, 16, 3, 8)
    layout = Layout(
        tuple(range(5)), pages=7, page_tokens=16, heads=3, head_dim=8, dtype="float32", rows=2
    )
    with pytest.raises(BadInput) as refused:
        KVPool.adopt(layout, cache, axes=axes)
    proposed = re.search('axes="(.+)"', str(refused.value))[1]
    assert proposed == "pages layers kv tokens heads dim"
    assert KVPool.adopt(layout, cache, axes=proposed).layout.order == "NHD"


def test_no_axes_are_proposed_for_a_view_that_none_fit():
    layout = Layout((0,), pages=7, page_tokens=16, heads=3, head_dim=8, dtype="float32", rows=2)
    views = [torch.zeros(7, 16, 3, 16)[..., ::2] for _ in "kv"]
    with pytest.raises(BadInput, match="not contiguous; allocate it"):
        KVPool.adopt(layout, [views])
