"""Long prompts: compact plans, the check of published pages, and the limits of messages."""

import tracemalloc
from dataclasses import replace

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from support.endpoint_stage import LIMIT_S, Stage
from support.quick_and_slow import given_quick_and_slow
from support.waiting import until

from kvpoll.runtime import KVPoll, Layout
from kvpoll.runtime.pools.plan import Copier
from kvpoll.runtime.pools.pool import bytes_of
from kvpoll.runtime.pools.published import Published
from kvpoll.runtime.transports.plans import memcpy, parts
from kvpoll.runtime.transports.plans.compact import CompactCopies
from kvpoll.runtime.transports.plans.plan import planned
from kvpoll.runtime.transports.plans.ranges import BadRange, Space


@st.composite
def layouts(draw):
    """A layout whose planes lie end to end, or interleaved in blocks with or without gaps."""
    order, tp = draw(st.sampled_from(["NHD", "HND"])), draw(st.sampled_from([1, 2]))
    layout = Layout(
        (0, 1),
        pages=6,
        page_tokens=2,
        heads=2,
        head_dim=1,
        order=order,
        tp_size=tp,
        rows=2,
        row_bytes=4,
    )
    if draw(st.booleans()):
        return layout
    step = layout.page_bytes + draw(st.sampled_from([0, 2]))
    stride = 4 * step + draw(st.sampled_from([0, 2]))
    return replace(
        layout,
        offsets=tuple(draw(st.permutations(range(0, 4 * step, step)))),
        stride=stride,
        rows_at=6 * stride,
    )


def size(layout):
    return layout.row_offset(1) + layout.row_bytes


def byte_pairs(source, target, nbytes):
    return sorted(
        (s + n, t + n)
        for s, t, length in zip(source, target, nbytes, strict=True)
        for n in range(length)
    )


PAGES = st.permutations(range(6)) | st.just(list(range(6)))


def in_order(source, target, nbytes):
    ranges = zip(source, target, nbytes, strict=True)
    return [(s + n, t + n) for s, t, length in ranges for n in range(length)]


@given(layouts(), layouts(), PAGES, PAGES, st.integers(1, 6), st.integers(1, 9), st.integers(1, 70))
def test_the_windows_of_a_plan_have_its_bytes_in_its_order(
    source, target, ours, theirs, count, ranges_max, bytes_max
):
    copies = Copier(replace(source, order=target.order), target).plan(
        ours[:count], theirs[:count], (0, 1)
    )
    listed = copies.expanded()
    plan = planned(copies, Space([size(source)]), Space([size(target)]))
    windows = [window.listed() for window in plan.windows(bytes_max, ranges_max)]
    assert [pair for each in windows for pair in in_order(*each)] == in_order(*listed)
    assert all(each.total <= bytes_max and len(each.nbytes) <= ranges_max for each in windows)
    assert copies.total == listed.total == plan.total
    too_small = Space([int(listed.target[:-1].max()) + 1])
    with pytest.raises(BadRange, match="target"):
        planned(CompactCopies(copies.grids), Space([size(source)]), too_small)


def test_a_frame_with_a_grid_has_all_planes_of_some_pages():
    """Plane by plane, each frame would repeat the page list, and take a launch."""
    layout = Layout(tuple(range(40)), pages=100, page_tokens=1, heads=1, head_dim=4)
    space = Space([layout.total_bytes])
    plan = planned(Copier(layout, layout).plan(range(100), range(100)), space, space)
    windows = plan.windows(1 << 20, ranges_max=60, stays_grid=lambda grid: True)
    assert [window.grids[0].ranges for window in windows] == [80 * 60, 80 * 40]


def moved(part, is_read):
    """(own, theirs) of each byte that a part moves to or from the pool."""
    pairs = byte_pairs(
        part.own.addresses(), part.theirs.addresses(), np.tile(part.nbytes, len(part.own.rows))
    )
    if paged := part.paged:
        own, theirs = (each.pick(paged.planes).starts() for each in paged[:2])
        assert byte_pairs(own, theirs, [paged.nbytes] * len(own)) == pairs
    if part.staging is None:
        return pairs
    staging = part.staging.flipped() if is_read else part.staging
    pool, buffer, theirs = staging.source.starts(), staging.target.starts(), dict(pairs)
    found = [
        (own, theirs[at]) for own, at in byte_pairs(pool, buffer, [part.staging.nbytes] * len(pool))
    ]
    assert (
        max(theirs) < parts.STAGING_BYTES
        and len(theirs) == len(pairs)
        and (is_read or len(found) == len(pairs))
    )
    assert found == sorted(pair for each in part.unstaged for pair in moved(each, is_read))
    return found


@pytest.mark.parametrize("is_compiled", [True, False])
@given(layouts(), layouts(), PAGES, PAGES, st.booleans(), st.integers(1, 30), st.integers(1, 200))
def test_parts_move_the_same_bytes_as_the_listed_ranges(
    is_compiled, source, target, ours, theirs, is_read, ranges_max, bytes_max
):
    copies = Copier(replace(source, order=target.order), target).plan(ours[:5], theirs[:5], (0, 1))
    spaces = Space([size(source)]), Space([size(target)])
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(memcpy, "compiled", memcpy.compiled if is_compiled else None)
        patch.setattr(parts, "STAGING_BYTES", bytes_max)
        own, peer = spaces[::-1] if is_read else spaces
        made = parts.Cutter(own, peer, is_read, True, ranges_max, bytes_max).parts(
            planned(copies, *spaces)
        )
        found = [pair[::-1] if is_read else pair for part in made for pair in moved(part, is_read)]
    assert sorted(found) == byte_pairs(*copies.expanded())
    [grid] = copies.grids
    covers = [
        Published(target, pages, 0).covers(grid.target, grid.nbytes)
        for pages in (theirs[:5], theirs[1:])
    ]
    assert covers == [True, False]


@given_quick_and_slow(layouts(), st.sets(st.integers(0, 5)), st.integers(0, 1), examples=100)
def test_exactly_the_published_bytes_may_be_written(layout, pages, row):
    allowed = {
        start + page * layout.page_stride + n
        for start in layout.starts
        for page in pages
        for n in range(layout.page_bytes)
    }
    allowed |= set(range(layout.row_offset(row), layout.row_offset(row) + layout.row_bytes))
    allows = Published(layout, tuple(pages), row)
    end = size(layout)
    for at in range(0, end + 2, 2):
        longest = next(n for n in range(end + 1) if at + n not in allowed)
        assert not allows(np.array([at]), np.array([longest + 1]))
        assert not longest or allows(np.array([at]), np.array([longest]))


@pytest.mark.parametrize(
    ("transport", "is_compiled"),
    [
        ("shm", True),
        ("tcp", False),
        pytest.param("tcp", True, marks=pytest.mark.slow),
        pytest.param("shm", False, marks=pytest.mark.slow),
    ],
)
def test_millions_of_ranges_arrive_in_little_memory(transport, is_compiled, monkeypatch):
    """One list of the ranges of this prompt would take 100 MiB."""
    tokens = 16_384 if is_compiled else 256
    monkeypatch.setattr(memcpy, "compiled", memcpy.compiled if is_compiled else None)
    layout = Layout(
        tuple(range(80)), pages=tokens, page_tokens=1, heads=1, head_dim=4, rows=1, weights="test"
    )
    draw = np.random.default_rng(0)
    sent, published = draw.permutation(tokens), draw.permutation(tokens)
    with Stage(transport=transport, layout=layout) as stage:
        source, target = (
            bytes_of(side.pool.regions()[0])[: layout.kv_bytes].view(np.int64).reshape(160, -1)
            for side in (stage.prefill, stage.decode)
        )
        source[:] = np.arange(source.size).reshape(source.shape)
        tracemalloc.start()
        writer, reader = stage.ready(published)
        writer.send(sent, last=True)
        end = reader.wait(timeout_s=LIMIT_S)
        peak = tracemalloc.get_traced_memory()[1]
        tracemalloc.stop()
        assert end is KVPoll.Success, reader.failure
        assert np.array_equal(target[:, published], source[:, sent]) and peak < 40 << 20


@pytest.mark.slow
def test_a_burst_of_long_prompts_may_be_published_before_prefill_has_admitted_any():
    pages, count = 1 << 19, 8
    layout = Layout(
        (0,),
        pages=pages * count,
        page_tokens=1,
        heads=1,
        head_dim=1,
        dtype="uint8",
        kind="mla",
        rows=count,
        weights="test",
    )
    with Stage(transport="tcp", layout=layout) as stage:
        readers = [stage.decode.admit(room, stage.address) for room in range(1, count + 1)]
        for place, reader in enumerate(readers):
            reader.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S)
            reader.publish(np.arange(place * pages, (place + 1) * pages))
        until(lambda: len(stage.prefill.rank.rooms) == count, "prefill keeping all of them")
        for reader in readers:
            writer = stage.prefill.admit(reader.pair[0])
            assert (
                writer.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S) is KVPoll.WaitingForInput
            ), reader.failure
            writer.send(np.arange(pages), last=True)
            assert reader.wait(timeout_s=LIMIT_S) is KVPoll.Success, reader.failure
