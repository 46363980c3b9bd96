"""Ranks with one KV head: their pages have no order, and other ranks may hold copies of
the head.
"""

from dataclasses import replace

import numpy as np
import pytest

from kvpoll.runtime.pools.layout import DISTINCT_HEADS, Layout
from kvpoll.runtime.pools.matching import mismatch
from kvpoll.runtime.pools.plan import Copier

WHOLE = Layout((0,), pages=1, page_tokens=4, heads=2, head_dim=1, dtype="uint8", kind="kv")
KV = np.arange(1, 9, dtype=np.uint8).reshape(4, 2)
COPIES = replace(WHOLE, heads=4, tp_size=4, traits=((DISTINCT_HEADS, "2"),))


def page(layout):
    if layout.tp_size > 1:
        return KV[:, layout.tp_rank * 2 // layout.tp_size]
    return (KV if layout.order == "NHD" else KV.T).ravel()


def ranks(layout):
    return [replace(layout, tp_rank=rank) for rank in range(layout.tp_size)]


@pytest.mark.parametrize("orders", [("NHD", "HND"), ("HND", "NHD")])
@pytest.mark.parametrize(
    "single",
    [replace(WHOLE, tp_size=2), replace(WHOLE, tp_size=4), COPIES, replace(COPIES, heads=1)],
)
def test_each_head_arrives_in_both_directions(single, orders):
    sides = replace(WHOLE, order=orders[0]), replace(single, order=orders[1])
    for prefill, decode in (sides, sides[::-1]):
        for target in ranks(decode):
            arrived = np.zeros(target.page_bytes, np.uint8)
            for source in ranks(prefill):
                for start, end, nbytes in zip(
                    *Copier(source, target).copies([0], [0]), strict=True
                ):
                    arrived[end : end + nbytes] += page(source)[start : start + nbytes]
            assert arrived.tolist() == page(target).tolist()


def test_opaque_pages_must_still_have_the_same_order():
    packed = replace(WHOLE, tp_size=2, page_tokens=1)
    assert "page order differs" in mismatch(packed, replace(packed, order="HND"))


@pytest.mark.parametrize("tp_size", [4, 8])
def test_a_peer_that_does_not_count_distinct_heads_still_fits(tp_size):
    older = replace(COPIES, traits=(), tp_size=tp_size)
    assert mismatch(older, COPIES) is mismatch(COPIES, older) is None


@pytest.mark.parametrize("count", ["0", "3", "8", "-2", "two", ""])
def test_an_impossible_count_is_ignored(count):
    assert "number of KV heads differs" in mismatch(
        WHOLE, replace(COPIES, traits=((DISTINCT_HEADS, count),))
    )
