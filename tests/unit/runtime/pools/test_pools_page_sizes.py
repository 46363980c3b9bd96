"""Several of prefill's pages fill one of decode."""

import itertools
from dataclasses import replace

import numpy as np
import pytest
from support.endpoint_stage import LIMIT_S, Stage

from kvpoll.runtime import KVPoll, Layout
from kvpoll.runtime.pools import page_sizes
from kvpoll.runtime.pools.layout import BLOCK_SIZE
from kvpoll.runtime.pools.matching import mismatch
from kvpoll.runtime.pools.plan import Copier
from kvpoll.spec.source import BadInput

PLAIN = ((1, 8),)
TRANSPOSED_KEYS = ((2, 2), (1, 4))
SMALL = Layout(
    layers=(0,),
    pages=6,
    page_tokens=2,
    heads=2,
    head_dim=8,
    dtype="uint8",
    kind="kv",
    rows=2,
    token_strips=PLAIN,
    block_pages=1,
    traits=((BLOCK_SIZE, "2"),),
    weights="test",
)
LARGE = replace(SMALL, pages=2, page_tokens=6, traits=((BLOCK_SIZE, "6"),))
KV = np.arange(12 * 2 * 8).reshape(12, 2, 8)
"""A prompt as [tokens, heads, bytes], in which no two values are equal."""


def memory_of(layout):
    """Return a rank's memory with the prompt in it."""
    own = KV[:, layout.first_head : layout.first_head + layout.local_heads]
    if layout.order == "NHD":
        return own.ravel()
    pages = own.reshape(layout.pages, layout.page_tokens, -1, 8).swapaxes(1, 2)
    widths = [width for count, width in layout.token_strips for _ in range(count)]
    strips = np.split(pages, np.cumsum(widths)[:-1], axis=3)
    return np.concatenate([strip.reshape(*pages.shape[:2], -1) for strip in strips], 2).ravel()


@pytest.mark.parametrize(
    ("order", "strips"), [("NHD", PLAIN), ("HND", PLAIN), ("HND", TRANSPOSED_KEYS)]
)
@pytest.mark.parametrize(("prefill_tp", "decode_tp"), list(itertools.product((1, 2, 4), repeat=2)))
def test_every_byte_is_written_once_at_its_token(order, strips, prefill_tp, decode_tp):
    form = {"order": order, "token_strips": strips}
    target = replace(LARGE, **form, tp_size=decode_tp, tp_rank=decode_tp - 1)
    written = []
    for rank in range(prefill_tp):
        source = replace(SMALL, **form, tp_size=prefill_tp, tp_rank=rank)
        copies = Copier(source, target).copies(range(6), [0, 0, 0, 1, 1, 1])
        for begin, to, nbytes in zip(*copies, strict=True):
            written += enumerate(memory_of(source)[begin : begin + nbytes], to)
    assert sorted(written) == list(enumerate(memory_of(target)))


@pytest.mark.parametrize("transport", ["shm", "tcp"])
@pytest.mark.parametrize(("first_chunk", "outcome"), [(3, KVPoll.Success), (2, KVPoll.Failed)])
def test_each_send_must_fill_whole_pages(transport, first_chunk, outcome):
    layouts = {"prefill": {"layout": SMALL}, "decode": {"layout": LARGE}}
    with Stage(**layouts, transport=transport, monitored=True) as stage:
        for page, data in enumerate(memory_of(SMALL).astype(np.uint8).reshape(6, -1)):
            stage.prefill.pool.put(0, "kv", page, data)
        source, target = stage.ready([1, 0])
        assert (source.wanted, source.decode_block_pages) == (6, {"": 3})
        source.send(range(first_chunk))
        source.send(range(first_chunk, 6), last=True)
        assert target.wait(timeout_s=LIMIT_S) == outcome
        received = np.concatenate([stage.decode.pool.get(0, "kv", page) for page in (1, 0)])
        assert np.array_equal(received, memory_of(LARGE)) == (outcome == KVPoll.Success)
        source.release()
        target.release()


@pytest.mark.parametrize(
    ("prefill", "decode", "reason"),
    [
        (LARGE, SMALL, "or a multiple"),
        (SMALL, replace(LARGE, page_tokens=5), "or a multiple"),
        (SMALL, replace(LARGE, page_tokens=1 << 30), "of up to 512 times"),
        (SMALL, replace(LARGE, token_strips=()), "start both with the same"),
        (SMALL, replace(LARGE, block_pages=0), "--block-size) differs"),
        (replace(SMALL, block_pages=0), LARGE, "--block-size) differs"),
    ],
)
def test_sizes_that_do_not_fit_are_refused(prefill, decode, reason):
    assert reason in mismatch(prefill, decode)
    assert page_sizes.differences(prefill, decode.to_bytes()) == ({}, {})


def test_a_list_is_not_repeated_beyond_the_limit():
    sizes = page_sizes.differences(SMALL, LARGE.to_bytes())
    assert sizes.repeated((1, 0), pages_max=4) == (1, 1, 1, 0)
    assert sizes.repeated((), pages_max=4) == ()


@pytest.mark.parametrize(
    "fields", [{"token_strips": ((1, 7),)}, {"token_strips": TRANSPOSED_KEYS}, {"block_pages": 7}]
)
def test_contradictions_are_named(fields):
    with pytest.raises(BadInput, match=next(iter(fields))):
        replace(SMALL, **fields)
