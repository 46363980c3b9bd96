"""The two ranks of a case, and a request between kvpoll's transports on them."""

from __future__ import annotations

import threading
from contextlib import ExitStack, closing
from typing import Final, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from tools.bench.host_cost.cases import HEAD_DIM, HEADS, LAYERS, MOVED_BYTES, TOKENS, Case
from tools.bench.host_cost.stand_ins import stage_as_on_a_gpu

from kvpoll.runtime import KVPool, Layout, transports
from kvpoll.runtime.pools.plan import Copier, has_short_pages, is_finely_sliced
from kvpoll.runtime.pools.published import Published
from kvpoll.runtime.transports.interface import DONE, Tag, Transport
from kvpoll.spec.vocabulary import Incarnation

ROOM: Final = Incarnation(1, 0, 0)
LIMIT_S: Final = 60

TRANSPORT_OPTIONS: Final = {
    "nixl": {"module": "nixl_cu12"},
    # Its stand-in does not listen at all.
    "mooncake": {"allow_all_interfaces": True},
}


class Rank(NamedTuple):
    """A rank's pool, and the prompt's pages in it. They are a random half of the pool."""

    pool: KVPool
    pages: NDArray[np.int32]

    @property
    def layout(self) -> Layout:
        return self.pool.layout


def ranks_of(engine: str, case: Case) -> tuple[Rank, Rank]:
    """Return the prefill and the decode rank, which all subjects of a case share."""
    rng = np.random.default_rng(0)

    def rank(tp_size: int) -> Rank:
        layout = _layout(engine, case.page_tokens, tp_size)
        # The tensors are never touched, so they take no memory.
        elements = layout.plane_bytes // 2
        tensors = {plane: torch.empty(elements, dtype=torch.bfloat16) for plane in layout.planes}
        pages = rng.permutation(layout.pages)[: TOKENS // case.page_tokens]
        return Rank(KVPool.adopt(layout, tensors), pages.astype(np.int32))

    return rank(case.prefill_tp), rank(case.decode_tp)


def _layout(engine: str, page_tokens: int, tp_size: int) -> Layout:
    """vLLM keeps keys and values in one plane, head by head. SGLang's layout is the default."""
    shape = {"head_dim": HEAD_DIM}
    if engine == "vllm":
        shape = {"head_dim": 2 * HEAD_DIM, "kind": "kv", "order": "HND"}
    pages = 2 * TOKENS // page_tokens
    return Layout(range(LAYERS), pages, page_tokens, HEADS, tp_size=tp_size, **shape)


class TransportPair:
    """kvpoll's transports on both ranks, in this process. Each ``over_`` method is one request."""

    def __init__(self, stack: ExitStack, library: str, prefill: Rank, decode: Rank) -> None:
        self._prefill_rank = prefill
        self._decode_rank = decode
        self._has_ended = threading.Event()
        self.prefill = self._start(stack, library, "P", prefill)
        self.decode = self._start(stack, library, "D", decode)
        self._copier = Copier(prefill.layout, decode.layout)

    def over_nic(self) -> None:
        """Prefill writes, except over Mooncake, or where its pieces would be short."""
        layout = self._decode_rank.layout
        is_sliced = is_finely_sliced(layout, self._prefill_rank.layout.tp_size)
        self._request(
            is_read=is_sliced or has_short_pages(layout) or self.decode.name == "mooncake"
        )

    def over_nvlink(self) -> None:
        """Decode always reads."""
        self._request(is_read=True)

    def _request(self, is_read: bool) -> None:
        source = self._prefill_rank
        target = self._decode_rank
        self._has_ended.clear()
        invite = self.decode.invite_offers if is_read else self.decode.invite
        peer = self.prefill.connect(invite("P", ROOM), "D", 0)
        self.decode.accept(ROOM, Published(target.layout, target.pages, row=0))
        plan = self._copier.plan(source.pages, target.pages)
        handle = self.prefill.post(peer, plan, Tag(ROOM, 0))
        has_ended = self._has_ended.wait(LIMIT_S)
        progress = self.prefill.poll(handle)
        assert has_ended, progress
        assert progress == DONE, progress
        assert plan.total == MOVED_BYTES
        self.prefill.forget(handle)
        self.decode.revoke(ROOM)

    def _start(self, stack: ExitStack, library: str, node: str, rank: Rank) -> Transport:
        transport = transports.make(
            library,
            node,
            epoch=0,
            wake=self._has_ended.set,
            on_death=print,
            reads=True,
            **TRANSPORT_OPTIONS[library],
        )
        stack.enter_context(closing(transport))
        transport.is_written_to = node == "D"
        transport.register(rank.pool.regions())
        transport.links = ("rdma",)  # As if both ranks had a NIC.
        stage_as_on_a_gpu(transport)
        return transport
