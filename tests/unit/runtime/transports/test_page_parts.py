"""The short way of cutting whole pages gives the bytes of the general one, and parts fit the speed
of the link.
"""

from dataclasses import replace

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from support.endpoint_stage import Stage
from support.nixl_double import OPTIONS, Agent, Library

from kvpoll.runtime import Layout
from kvpoll.runtime.pools.plan import Copier
from kvpoll.runtime.transports.agents import agent_peer
from kvpoll.runtime.transports.plans import memcpy
from kvpoll.runtime.transports.plans.page_parts import Memory, page_parts
from kvpoll.runtime.transports.plans.parts import Cutter
from kvpoll.runtime.transports.plans.ranges import Space
from kvpoll.runtime.transports.plans.whole import planned

LAYOUT = Layout(
    tuple(range(12)),
    pages=12,
    page_tokens=4,
    heads=2,
    head_dim=4,
    rows=2,
    order="HND",
    weights="test",
)
PAGES = st.permutations(range(12)) | st.just(list(range(12)))


def words(parts):
    """(source, target, kinds of memory) of every 8 bytes."""
    found = []
    for part in parts:
        sides = [
            memcpy.sums(each.rows, each.columns, as_list=True) for each in (part.own, part.theirs)
        ]
        assert sides == [part.own.addresses().tolist(), part.theirs.addresses().tolist()]
        ranges = zip(*sides, part.nbytes.tolist() * len(part.own.rows), strict=True)
        own = sorted(
            (here + at, there + at) for here, there, size in ranges for at in range(0, size, 8)
        )
        if paged := part.paged:
            starts = zip(
                *(each.pick(paged.planes).starts().tolist() for each in paged[:2]), strict=True
            )
            assert own == sorted(
                (here + at, there + at)
                for here, there in starts
                for at in range(0, paged.nbytes, 8)
            )
        found += [(*each, part.own.on_device, part.theirs.on_device) for each in own]
    return sorted(found)


@pytest.mark.skipif(memcpy.compiled is None, reason="needs the C extension")
@given(
    PAGES,
    PAGES,
    st.integers(3, 12),
    st.sampled_from([(1, 1), (1, 2), (2, 1)]),
    st.integers(12, 300),
)
def test_both_ways_move_the_same_bytes(sent, published, count, sizes, ranges_max):
    layouts = [replace(LAYOUT, tp_size=size, tp_rank=size - 1) for size in sizes]
    regions = [[each.plane_bytes] * 24 + [each.aux_bytes] for each in layouts]
    spaces = [
        Space(each, [(99 - at) << shift for at in range(25)])
        for each, shift in zip(regions, (20, 33), strict=True)
    ]
    kinds = np.arange(25) < 24
    plan = planned(
        Copier(*layouts).plan(sent[:count], published[:count], (0, 1), may_list=False), *spaces
    )
    parts = page_parts(plan, *(Memory(each, kinds) for each in spaces), ranges_max, 4096)
    assert words(parts) == words(Cutter(kinds, kinds, False, False, ranges_max, 4096).parts(plan))
    assert all(
        len(each.own.addresses()) <= ranges_max and each.nbytes.sum() * len(each.own.rows) <= 4096
        for each in parts
    )


def test_parts_grow_on_a_fast_link_and_shrink_on_a_slow_one(monkeypatch):
    Library(monkeypatch)
    calls = []
    monkeypatch.setattr(
        Agent, "transfer", lambda agent, handle: calls.append(len(handle.ranges)) or "PROC"
    )
    with Stage(transport="nixl", options=OPTIONS, layout=LAYOUT) as stage:
        stage.prefill.transport.part_ranges = 4
        for part_s, longest in ((1e9, 25), (0, 4)):
            monkeypatch.setattr(agent_peer, "PART_S", part_s)
            stage.served()
            calls.clear()
            stage.served()
            assert max(calls) == longest
