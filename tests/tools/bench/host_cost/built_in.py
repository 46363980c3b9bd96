"""The baselines: the engines' own functions that turn a request's pages into descriptors.

Each public function sets up what a server would have set up at its start, and returns a function
that plans one request. An engine is imported only where it is used, since just one is installed.
"""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from types import SimpleNamespace

import numpy as np
from numpy.typing import NDArray
from tools.bench.host_cost.cases import HEADS
from tools.bench.host_cost.kvpoll_paths import Rank, TransportPair
from tools.bench.host_cost.stand_ins import CountingMooncake

Request = Callable[[], object]

Indexer = Callable[[], NDArray[np.integer]]
"""Computes the positions of a request's descriptors in one rank's prepared list."""


def over_nixl(engine: str, pair: TransportPair, prefill: Rank, decode: Rank) -> Request:
    """The engine computes indices into two prepared lists, and NIXL makes a request from them.

    pair: lends its NIXL agents, which have registered the pools already.
    """
    agent = pair.prefill.agent._agent
    agent.add_remote_agent(pair.decode.agent._agent.get_agent_metadata())

    # Between unequal TP sizes, SGLang has a descriptor for each token of a page.
    is_sliced = engine == "sglang" and prefill.layout.tp_size != decode.layout.tp_size
    slices = prefill.layout.page_tokens if is_sliced else 1
    slice_bytes = min(prefill.layout.page_bytes, decode.layout.page_bytes) // slices

    def prepare(agent_name: str, rank: Rank) -> object:
        stride = rank.layout.page_bytes // slices
        count = rank.layout.pages * slices
        # A row is a strided run of descriptors: address, length, device, stride and count.
        runs = [(region.address, slice_bytes, 0, stride, count) for region in rank.pool.regions()]
        return agent.prep_xfer_dlist(agent_name, np.array(runs, np.uint64), "DRAM")

    local = prepare("", prefill)
    remote = prepare(pair.decode.agent.name, decode)
    indexer = _vllm_indexer if engine == "vllm" else partial(_sglang_indexer, slices=slices)
    local_indices = indexer(prefill)
    remote_indices = indexer(decode)

    def request() -> None:
        handle = agent.make_prepped_xfer("WRITE", local, local_indices(), remote, remote_indices())
        agent.release_xfer_handle(handle)

    return request


def _vllm_indexer(rank: Rank) -> Indexer:
    from vllm.distributed.kv_transfer.kv_connector.v1.nixl.worker import NixlConnectorWorker

    planes = len(rank.layout.planes)
    worker = SimpleNamespace(_has_mamba=False, _transfer_layer_group_ids=(), num_regions=planes)
    return partial(
        NixlConnectorWorker._compute_desc_ids,
        worker,
        block_ids=[rank.pages.tolist()],
        dst_num_blocks=rank.layout.pages,
        block_size_ratio=None,
        physical_blocks_per_logical=1,
        region_num_blocks=None,
        region_group_ids=[0] * planes,
        uses_region_group_mapping=False,
    )


def _sglang_indexer(rank: Rank, slices: int) -> Indexer:
    from sglang.srt.disaggregation.nixl import conn

    planes = len(rank.layout.planes)
    if slices == 1:
        return partial(conn.repeat_indices_over_layers, rank.pages, planes, rank.layout.pages)
    return partial(
        conn.expand_page_indices_for_slice, rank.pages, planes, rank.layout.pages, slices
    )


def over_mooncake(stack: ExitStack, prefill: Rank, decode: Rank) -> Request:
    """SGLang's manager lists the ranges of a request. Its optional staging buffer is off."""
    sources = [region.address for region in prefill.pool.regions()]
    targets = [region.address for region in decode.pool.regions()]
    item_lens = [prefill.layout.page_bytes] * len(sources)
    manager = _mooncake_manager(prefill, sources, item_lens)
    executor = stack.enter_context(ThreadPoolExecutor(1))
    if prefill.layout.tp_size == decode.layout.tp_size:
        return partial(
            manager._send_kvcache_generic,
            mooncake_session_id="D",
            src_data_ptrs=sources,
            dst_data_ptrs=targets,
            item_lens=item_lens,
            prefill_data_indices=prefill.pages,
            dst_data_indices=decode.pages,
            executor=executor,
        )
    return partial(
        manager.send_kvcache_slice,
        mooncake_session_id="D",
        prefill_kv_indices=prefill.pages,
        dst_kv_ptrs=targets,
        dst_kv_indices=decode.pages,
        dst_tp_rank=0,
        dst_attn_tp_size=decode.layout.tp_size,
        dst_kv_item_len=decode.layout.page_bytes,
        executor=executor,
    )


def _mooncake_manager(prefill: Rank, addresses: list[int], item_lens: list[int]):
    """Return a manager with only what its two methods read. Its constructor would start threads."""
    from sglang.srt.disaggregation.mooncake.conn import MooncakeKVManager

    manager = object.__new__(MooncakeKVManager)
    vars(manager).update(
        engine=CountingMooncake(),
        attn_tp_size=prefill.layout.tp_size,
        is_mla_backend=False,
        is_hybrid_mla_backend=False,
        enable_custom_mem_pool=False,
        enable_deferred_decode_kv_release=False,
        max_transfer_batch_indices=0,
    )
    manager.kv_args = SimpleNamespace(
        kv_data_ptrs=addresses,
        kv_item_lens=item_lens,
        kv_layer_ids=[],
        prefill_start_layer=0,
        page_size=prefill.layout.page_tokens,
        total_kv_head_num=HEADS,
        engine_rank=0,
    )
    return manager
