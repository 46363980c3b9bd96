"""Copy plans: what is refused, what is joined, and that windows copy the same bytes as the whole.

The reference is a loop over bytes of ordinary arrays.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from itertools import product
from unittest.mock import patch

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from support.copied_memory import SIZES, WHOLE, Memory, copies_of, disjoint_copies, expected

from kvpoll.runtime.transports.interface import Copies
from kvpoll.runtime.transports.plans import memcpy
from kvpoll.runtime.transports.plans.plan import planned
from kvpoll.runtime.transports.plans.ranges import BadRange, Space


@given(disjoint_copies(), st.integers(1, 5), st.integers(7, 700))
def test_windows_of_any_size_copy_the_same_bytes(
    copies: Copies, ranges_max: int, bytes_max: int
) -> None:
    source, target = Memory(seed=1), Memory(seed=None)
    plan = planned(copies, source.space, target.space)
    assert plan.total == copies.total
    for window in plan.windows(bytes_max, ranges_max):
        assert 1 <= len(window.listed().nbytes) <= ranges_max and window.total <= bytes_max
        window.copy(is_long=False)
    assert (target.bytes == expected(source.bytes, copies)).all()


@given(disjoint_copies(), st.sets(st.integers(0, 2)), st.sets(st.integers(0, 2)))
def test_a_window_has_one_kind_of_memory_on_each_side(copies: Copies, ours, theirs) -> None:
    spaces = [Space(SIZES, on_device=each) for each in (ours, theirs)]
    windows = list(planned(copies, *spaces).windows(WHOLE))
    assert sum(window.total for window in windows) == copies.total
    for window in windows:
        for space, offsets, kind in zip(spaces, window.listed(), window.kinds(), strict=False):
            assert {space.place_of(offset)[1] for offset in offsets.tolist()} == {kind}


WAYS = ["short", "long", "without a compiler"]


def copy_in_way(way: str, copies: Copies, source: Space, target: Space) -> None:
    with patch.object(memcpy, "compiled", None if way == "without a compiler" else memcpy.compiled):
        planned(copies, source, target).copy(is_long=way == "long")


@pytest.fixture(params=WAYS)
def copy(request: pytest.FixtureRequest) -> Callable[..., None]:
    """Each way in which ranges are copied in one call."""
    if request.param != "without a compiler" and memcpy.compiled is None:
        pytest.skip("install gcc and python3-dev, then kvpoll again")
    return partial(copy_in_way, request.param)


@given(disjoint_copies(), st.sampled_from([np.int64, np.int32]))
def test_one_call_copies_the_same_bytes(copies: Copies, dtype: type) -> None:
    source = Memory(seed=1)
    for way in WAYS:
        target = Memory(seed=None)
        copy_in_way(
            way, Copies(*(column.astype(dtype) for column in copies)), source.space, target.space
        )
        assert (target.bytes == expected(source.bytes, copies)).all(), way


def test_a_long_range_arrives_whole_and_alone_however_it_is_aligned(
    copy: Callable[..., None],
) -> None:
    source = np.random.default_rng(0).integers(1, 256, 1 << 16, np.uint8)
    for at, nbytes in product(range(65), (16_383, 16_384, 16_385, 16_447, 49_152, 50_001)):
        target, copies = np.zeros_like(source), copies_of([(3, at, nbytes)])
        copy(copies, *(Space([each.size], [each.ctypes.data]) for each in (source, target)))
        assert (target[at : at + nbytes] == source[3 : 3 + nbytes]).all() and np.count_nonzero(
            target
        ) == nbytes


def lengths(ranges: list[tuple[int, int, int]], space: Space) -> list[int]:
    return planned(copies_of(ranges), space, space).listed().nbytes.tolist()


def test_neighbours_become_one_range_unless_a_border_lies_between() -> None:
    whole = Space([1000])
    assert lengths([(0, 500, 100), (100, 600, 50), (150, 650, 10)], whole) == [160]
    assert lengths([(0, 500, 100), (100, 601, 50)], whole) == [100, 50]
    # Two regions may be neighbours in memory too; a joined range would belong to neither.
    assert lengths([(50, 50, 50), (100, 100, 50)], Space([100, 100])) == [50, 50]


def test_an_empty_plan_is_a_plan() -> None:
    space = Memory(seed=None).space
    nothing = planned(copies_of([]), space, space)
    assert nothing.total == 0
    assert list(nothing.windows(1, 1)) == []


def test_a_plan_does_not_follow_later_changes_of_the_posted_arrays() -> None:
    source, target, copies = Memory(seed=1), Memory(seed=None), copies_of([(0, 8, 8), (16, 24, 8)])
    plan, wanted = planned(copies, source.space, target.space), expected(source.bytes, copies)
    copies.target[:] = 1 << 40
    for window in plan.windows(8):
        window.copy(is_long=False)
    assert (target.bytes == wanted).all()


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
    copy: Callable[..., None], ranges: list[tuple[int, int, int]], complaint: str
) -> None:
    source, target = Memory(seed=1), Memory(seed=None)
    with pytest.raises(BadRange) as caught:
        copy(copies_of(ranges), source.space, target.space)
    assert complaint in str(caught.value) and not target.bytes.any()


def test_arrays_of_another_form_are_refused(copy: Callable[..., None]) -> None:
    space = Memory(seed=None).space
    one, two = np.zeros(1, np.int64), np.zeros(2, np.int64)
    with pytest.raises(BadRange, match="differ in length: 1, 2, 1"):
        copy(Copies(one, two, one), space, space)
    with pytest.raises(BadRange, match="integer arrays"):
        copy(Copies(one, one, one.astype(np.float64)), space, space)
    with pytest.raises(BadRange, match="the target has registered no memory"):
        copy(Copies(one, one, one + 1), space, Space([]))


def test_without_addresses_offsets_stand_for_them() -> None:
    """Where an owner's memory lies is not known before a connection is made."""
    offsets = np.array([50, 0])
    assert Space([40, 40]).locate(offsets).addresses.tolist() == [50, 0]
    located = Space([40, 40], [500, 900]).locate(offsets)
    assert (located.addresses.tolist(), located.regions.tolist()) == ([910, 500], [1, 0])


def test_a_range_longer_than_a_window_is_divided() -> None:
    made = planned(copies_of([(0, 0, 1000)]), Space([1000]), Space([1000]))
    assert [window.total for window in made.windows(128)] == [128] * 7 + [104]
