"""Copy plans: what is refused, what is merged, and that parts copy the same bytes as the whole.

The reference is a loop over bytes of ordinary arrays; whatever a plan says is carried out by
memmove and compared.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from itertools import product
from typing import Any
from unittest.mock import patch

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from support.copied_memory import (
    WHOLE,
    Memory,
    copies_of,
    copy_by_memmove,
    disjoint_copies,
    expected,
)

from kvpoll.runtime.transports.interface import Copies
from kvpoll.runtime.transports.plans import memcpy
from kvpoll.runtime.transports.plans.ranges import BadRange, Space, cut, merge, plan_of, split


@given(disjoint_copies(), st.booleans(), st.integers(1, 5), st.integers(7, 700))
def test_a_plan_merged_and_cut_in_any_way_copies_the_same_bytes(
    copies: Copies, merged: bool, ranges_max: int, bytes_max: int
) -> None:
    source, target = Memory(seed=1), Memory(seed=None)
    ranges = plan_of(copies, source.space, target.space, merged)
    assert ranges.total == copies.total
    parts = list(cut(ranges, ranges_max, bytes_max))
    for part in parts:
        assert 1 <= len(part.nbytes) <= ranges_max and part.total <= bytes_max
        copy_by_memmove(part)
    assert (target.bytes == expected(source.bytes, copies)).all()


WAYS = ["short", "long", "without a compiler"]


def copy_in_way(way: str, *arguments: Any) -> bool:
    with patch.object(memcpy, "compiled", None if way == "without a compiler" else memcpy.compiled):
        return memcpy.copy(*arguments, is_long=way == "long")


@pytest.fixture(params=WAYS)
def copy(request: pytest.FixtureRequest) -> Callable[..., bool]:
    """Each way in which ranges are copied in one call."""
    if request.param != "without a compiler" and memcpy.compiled is None:
        pytest.skip("install gcc and python3-dev, then kvpoll again")
    return partial(copy_in_way, request.param)


@given(disjoint_copies(), st.sampled_from([np.int64, np.int32]))
def test_one_call_copies_the_same_bytes(copies: Copies, dtype: type) -> None:
    source = Memory(seed=1)
    for way in WAYS:
        target = Memory(seed=None)
        assert copy_in_way(
            way, Copies(*(column.astype(dtype) for column in copies)), source.space, target.space
        )
        assert (target.bytes == expected(source.bytes, copies)).all(), way


def test_a_long_range_arrives_whole_and_alone_however_it_is_aligned(
    copy: Callable[..., bool],
) -> None:
    source = np.random.default_rng(0).integers(1, 256, 1 << 16, np.uint8)
    for at, nbytes in product(range(65), (16_383, 16_384, 16_385, 16_447, 49_152, 50_001)):
        target, copies = np.zeros_like(source), copies_of([(3, at, nbytes)])
        assert copy(copies, *(Space([each.size], [each.ctypes.data]) for each in (source, target)))
        assert (target[at : at + nbytes] == source[3 : 3 + nbytes]).all() and np.count_nonzero(
            target
        ) == nbytes


def test_neighbours_become_one_range_unless_a_border_lies_between() -> None:
    source, target = Memory(seed=1), Memory(seed=None)
    neighbours = copies_of([(100, 600, 50), (0, 500, 100), (150, 650, 10)])
    assert plan_of(neighbours, source.space, target.space).nbytes.tolist() == [160]
    assert plan_of(neighbours, source.space, target.space, merged=False).nbytes.tolist() == [
        50,
        100,
        10,
    ]
    apart_in_target = copies_of([(0, 500, 100), (100, 601, 50)])
    assert plan_of(apart_in_target, source.space, target.space).nbytes.tolist() == [100, 50]

    # Two regions may be neighbours in memory too; a merged range would belong to neither.
    memory = np.zeros(200, np.uint8)
    halves = Space([100, 100], [memory.ctypes.data, memory.ctypes.data + 100])
    across = plan_of(copies_of([(50, 50, 50), (100, 100, 50)]), halves, halves)
    assert across.nbytes.tolist() == [50, 50]


def test_an_empty_plan_is_a_plan() -> None:
    space = Memory(seed=None).space
    nothing = plan_of(copies_of([]), space, space)
    assert nothing.total == 0
    assert list(cut(nothing, 1, 1)) == []
    assert len(merge(nothing).nbytes) == len(split(nothing, 5).nbytes) == 0


@pytest.mark.parametrize(
    ("ranges", "complaint"),
    [
        (
            [(0, 0, 10), (WHOLE, 0, 1)],
            "range 1 of the source (1 bytes at offset 8120) is in no registered region",
        ),
        ([(0, WHOLE - 9, 10)], "range 0 of the target (10 bytes at offset 8111)"),
        ([(-1, 0, 10)], "range 0 of the source (10 bytes at offset -1)"),
        ([(4090, 0, 10)], "range 0 of the source (10 bytes at offset 4090)"),  # crosses a border
        ([(0, 0, 1 << 62)], "(3 regions, 8120 bytes)"),
        ([(1 << 62, 0, 1 << 62)], "range 0 of the source"),  # a sum would overflow
        ([(0, 0, 10), (0, 0, 0)], "range 1 has 0 bytes"),
        ([(0, 0, -5)], "range 0 has -5 bytes"),
    ],
)
def test_a_bad_range_is_named_and_nothing_is_copied(
    copy: Callable[..., bool], ranges: list[tuple[int, int, int]], complaint: str
) -> None:
    source, target = Memory(seed=1), Memory(seed=None)
    with pytest.raises(BadRange) as caught:
        plan_of(copies_of(ranges), source.space, target.space)
    assert complaint in str(caught.value)
    assert not copy(copies_of(ranges), source.space, target.space) and not target.bytes.any()


def test_arrays_of_another_form_are_refused(copy: Callable[..., bool]) -> None:
    space = Memory(seed=None).space
    one, two = np.zeros(1, np.int64), np.zeros(2, np.int64)
    with pytest.raises(BadRange, match="differ in length: 1, 2, 1"):
        plan_of(Copies(one, two, one), space, space)
    with pytest.raises(BadRange, match="integer arrays"):
        plan_of(Copies(one, one, one.astype(np.float64)), space, space)
    with pytest.raises(BadRange, match="the target has registered no memory"):
        plan_of(Copies(one, one, one + 1), space, Space([]))
    assert not copy(Copies(one, two, one + 1), space, space) and not copy(
        Copies(one, one, one + 1), space, Space([])
    )


def test_without_addresses_offsets_stand_for_them_and_the_order_posted_is_kept() -> None:
    """Where an owner's memory lies is not known before a connection is made; ranges that do not
    join stay in order.
    """
    target = Space([40, 40])
    made = plan_of(copies_of([(30, 50, 10), (0, 0, 10)]), Space([100], [1000]), target)
    assert made.source.tolist() == [1030, 1000]
    assert made.target.tolist() == [50, 0] and made.target_region.tolist() == [1, 0]
    assert Space([40, 40], [500, 900]).addresses_of(made.target, made.target_region).tolist() == [
        910,
        500,
    ]


def test_a_range_longer_than_a_part_is_divided() -> None:
    made = plan_of(copies_of([(0, 0, 1000)]), Space([1000]), Space([1000]))
    assert [part.total for part in cut(made, 4096, 128)] == [128] * 7 + [104]
