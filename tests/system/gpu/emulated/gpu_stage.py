"""Pools on emulated GPUs, and one request between them."""

from contextlib import contextmanager

import numpy as np
import torch
from support.emulated_cuda.memory import backing
from support.emulated_cuda.streams import model_running
from support.endpoint_stage import LIMIT_S, Stage
from support.waiting import until

from kvpoll.runtime import KVPoll, KVPool, Layout
from kvpoll.runtime.pools.pool import bytes_of, zeros
from kvpoll.runtime.transports.interface import Region

LAYOUT = Layout((0, 1, 2), pages=2048, page_tokens=16, heads=2, head_dim=64, rows=4, weights="test")
"""48 MiB: more than all bounce buffers together."""

SMALL = Layout((0, 1, 2), pages=16, page_tokens=16, heads=2, head_dim=64, rows=4, weights="test")


@contextmanager
def deterministic():
    """Turn on torch's deterministic algorithms meanwhile."""
    # the public function spends seconds on importing the compiler
    torch._C._set_deterministic_algorithms(True)
    try:
        yield
    finally:
        torch._C._set_deterministic_algorithms(False)


def pool_on(layout, index):
    """A pool whose pages are on a GPU and whose aux rows are on the host, and a view of the pages'
    bytes.
    """
    memory = torch.zeros(layout.kv_bytes, dtype=torch.uint8, device=f"cuda:{index}")
    torch.cuda.synchronize(index)
    regions = [Region(memory.data_ptr(), layout.kv_bytes, "cuda", memory), zeros(layout.aux_bytes)]
    return KVPool(layout, regions), backing(memory).numpy()


def hand_over(transport, layout=SMALL, decode=2, **settings):
    """Send pages that GPU 1 is still computing. At Success, decode must hold them and no other
    bytes.

    decode: its GPU; None for host memory.
    """
    (ours, source), (theirs, target) = (
        pool_on(layout, 1),
        pool_on(layout, decode) if decode else (None, None),
    )
    draw, seen, model = np.random.default_rng(0), [], torch.cuda.current_stream(1)
    computed = draw.integers(1, 256, len(source), np.uint8)
    sent, published = (draw.permutation(layout.pages)[: layout.pages * 11 // 32] for _ in range(2))
    with Stage(
        transport=transport,
        layout=layout,
        prefill={"pool": ours},
        decode={"pool": theirs},
        **settings,
    ) as stage:
        if not decode:
            target = bytes_of(stage.decode.pool.regions()[0])[: layout.kv_bytes]
        with model_running():
            writer, reader = stage.ready(
                published,
                on_poll=lambda _, poll: poll is KVPoll.Success and seen.append(target.copy()),
            )
            model.launch(lambda: np.copyto(source, computed))
            writer.send(sent, last=True, first_token=7, after=model.record_event())
            assert reader.wait(timeout_s=LIMIT_S) is KVPoll.Success, reader.failure
            until(lambda: seen, "the callback")
            assert reader.aux().first_token == 7
    wanted, arrived = (each.reshape(6, layout.pages, -1) for each in (computed, seen[0]))
    assert np.array_equal(wanted[:, sent], arrived[:, published]), "wrong bytes"
    assert not np.delete(arrived, published, axis=1).any(), "other pages have changed"
