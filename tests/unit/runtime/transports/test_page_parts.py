"""Parts have the addresses and kinds of their regions, and fit the speed of the link."""

from dataclasses import replace

from hypothesis import given
from hypothesis import strategies as st
from support.endpoint_stage import Stage
from support.nixl_double import OPTIONS, Agent, Library

from kvpoll.runtime import Layout
from kvpoll.runtime.pools.plan import Copier
from kvpoll.runtime.transports.agents import agent_peer
from kvpoll.runtime.transports.plans import memcpy
from kvpoll.runtime.transports.plans.parts import Cutter
from kvpoll.runtime.transports.plans.plan import planned
from kvpoll.runtime.transports.plans.ranges import Space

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


@given(
    PAGES,
    PAGES,
    st.integers(3, 12),
    st.sampled_from([(1, 1), (1, 2), (2, 1)]),
    st.integers(12, 300),
)
def test_parts_have_every_word_at_its_address(sent, published, count, sizes, ranges_max):
    layouts = [replace(LAYOUT, tp_size=size, tp_rank=size - 1) for size in sizes]
    regions = [[each.plane_bytes] * 24 + [each.aux_bytes] for each in layouts]
    spaces = [
        Space(each, [(99 - at) << shift for at in range(25)], on_device=range(24))
        for each, shift in zip(regions, (20, 33), strict=True)
    ]
    copies = Copier(*layouts).plan(sent[:count], published[:count], (0, 1))
    parts = list(Cutter(*spaces, False, False, ranges_max, 4096).parts(planned(copies, *spaces)))
    places = [
        (spaces[0].place_of(source + at), spaces[1].place_of(target + at))
        for source, target, nbytes in zip(
            *(each.tolist() for each in copies.expanded()), strict=True
        )
        for at in range(0, nbytes, 8)
    ]
    assert words(parts) == sorted((own[0], theirs[0], own[1], theirs[1]) for own, theirs in places)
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
        for part_s, longest in ((1e9, 24), (0, 4)):
            monkeypatch.setattr(agent_peer, "PART_S", part_s)
            stage.served()
            calls.clear()
            stage.served()
            assert max(calls) == longest
