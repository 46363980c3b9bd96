"""The host's CPU time for 8,192 tokens between two ranks of Llama-70B, beside the built-in
connectors' own planning.

Both get the same scattered pages, and end where the library would post its descriptors: NIXL is
real up to ``transfer``, and Mooncake up to its Python call. kvpoll's figure also has its threads,
and for reads both ranks and the offer between them. A kernel costs torch's dispatch and moves
nothing. In an engine's environment, as a script: ``host_cost.py ENGINE ROUNDS``.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import threading
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, nullcontext
from pathlib import Path
from statistics import median
from types import SimpleNamespace

import numpy as np
from tools.bench import children
from tools.bench.measured import Rounds, Row, number

from kvpoll.runtime import KVPool, Layout
from kvpoll.runtime.pools.plan import Copier, is_finely_sliced
from kvpoll.runtime.pools.published import Published
from kvpoll.runtime.transports import make
from kvpoll.runtime.transports.gpu.cuda_device import Mapped, Staged
from kvpoll.runtime.transports.gpu.strided import StridedCopies
from kvpoll.runtime.transports.interface import DONE, Tag
from kvpoll.runtime.transports.nixl import agent as nixl
from kvpoll.runtime.transports.reading import proving_peer, samples
from kvpoll.spec.vocabulary import Incarnation

ROOT = Path(__file__).resolve().parents[3]
TOKENS, LAYERS, HEADS, HEAD_DIM = 8192, 80, 8, 128
NBYTES = TOKENS * LAYERS * 2 * HEAD_DIM * 2
SIZES = ((8, 8), (4, 8), (8, 4))
CASES = {
    "vllm": [("nixl", 16, sizes) for sizes in SIZES],
    "sglang": [
        (name, *case)
        for name in ("nixl", "mooncake")
        for case in (*((64, each) for each in SIZES), (1, (8, 8)))
    ],
}
"""(library, tokens of a page, TP sizes)."""

REPEATS = 3
counts = Counter()


def host_cost(rounds: Rounds) -> Iterator[Row]:
    """A row for each case and path. Its target is the built-in connector's time, with NIXL 1.7
    times that.
    """
    for engine, title in (("vllm", "vLLM"), ("sglang", "SGLang")):
        home = ROOT / f".venv-{engine}"
        if not (stamp := home / ("nixl/.unpacked" if engine == "vllm" else ".installed")).exists():
            yield Row(title, None, " ms", note=f"make {stamp.relative_to(ROOT)}")
            continue
        rounds.show_progress(f"{title}, a minute")
        command = children.command(home / "bin/python", "host_cost", engine, rounds.count)
        ran = subprocess.run(
            command,
            env=children.environment(home / "nixl") | {"PYTHONWARNINGS": "ignore"},
            stdout=subprocess.PIPE,
            check=True,
        )
        for (name, page, sizes), found in zip(
            CASES[engine], json.loads(ran.stdout.splitlines()[-1]), strict=True
        ):
            theirs = found.pop("built-in")
            for path, ours in found.items():
                note = f"{ours['descriptors']:,} descriptors, {ours.get('kernels', 0)} kernels; "
                note += f"built-in {number(theirs['ms'])} ms, {theirs['descriptors']:,} descriptors"
                what = f"{title}, {name}, page size {page}, TP{sizes[0]} to {sizes[1]}, {path}"
                yield Row(
                    what,
                    ours["ms"],
                    " ms",
                    note=note,
                    most=round(theirs["ms"] * (1.7 if name == "nixl" else 1), 2),
                )


# -- libraries and a GPU that only count


class CountingMooncake:
    def _submit(self, session, own, theirs, sizes):
        counts["descriptors"] += len(sizes) * (len(sizes) > 1)
        return 1

    def batch_transfer_sync(self, *batch):
        return self._submit(*batch) - 1

    batch_transfer_async_write = batch_transfer_async_read = _submit
    initialize = register_memory = unregister_memory = get_batch_transfer_status = send_probe = (
        lambda *given: 0
    )
    transfer_check_status = get_rpc_port = lambda *given: 1


def count_instead_of_moving():
    import torch
    from nixl_cu12._api import nixl_agent

    def counting(function, descriptors):
        def call(*given):
            # one is a test of the connection
            counts["descriptors"] += (count := descriptors(*given)) * (count > 1)
            return function(*given)

        return call

    def kernel(*given, **named):
        counts["kernels"] += 1
        select(one, 0, one, out=other)

    select, one, other = (
        torch.index_select,
        torch.zeros(1, dtype=torch.int64),
        torch.zeros(1, dtype=torch.int64),
    )
    torch.index_select = torch.Tensor.index_copy_ = kernel
    nixl_agent.initialize_xfer = counting(
        nixl_agent.initialize_xfer, lambda *given: given[2].descCount()
    )
    nixl_agent.make_prepped_xfer = counting(
        nixl_agent.make_prepped_xfer, lambda *given: len(given[3])
    )
    nixl_agent.transfer = nixl_agent.check_xfer_state = lambda *given: "DONE"
    samples.peek = proving_peer.peek = lambda *given: b""  # nothing is moved
    nixl.MEMORY["cuda"], nixl.PROGRESS_PAUSE_US = "DRAM", 1_000_000
    sys.modules["mooncake.engine"] = SimpleNamespace(TransferEngine=CountingMooncake)


def stage_as_on_a_gpu(transport):
    import torch

    device = transport.bounces.device = SimpleNamespace(
        torch=torch,
        device=torch.device("cpu"),
        queued=lambda: nullcontext(SimpleNamespace(query=lambda: True)),
        buffers=lambda nbytes, is_pinned: Staged(None, torch.empty(nbytes, dtype=torch.uint8)),
    )
    mapped = [
        Mapped(each.address, each.nbytes, None, each.keep.view(torch.uint8))
        for each in transport.regions
    ]
    transport.bounces.strided = StridedCopies(device, mapped)


def pool_of(engine, page, tp):
    """A tensor for each plane, of which the prompt takes half. Its memory is never touched."""
    import torch

    shape = (2 * HEAD_DIM, "bfloat16", "kv", "HND") if engine == "vllm" else (HEAD_DIM,)
    layout = Layout(range(LAYERS), 2 * TOKENS // page, page, HEADS, *shape, tp_size=tp)
    return KVPool.adopt(
        layout,
        {
            each: torch.empty(layout.plane_bytes // 2, dtype=torch.bfloat16)
            for each in layout.planes
        },
    )


# -- the subjects


def kvpoll_requests(stack, name, pools, pages):
    """The two transports, and a request on each path."""
    ended = threading.Event()
    # nothing of it listens
    options = {"module": "nixl_cu12"} if name == "nixl" else {"allow_all_interfaces": True}
    prefill, decode = sides = [
        make(name, node, 0, ended.set, print, reads=True, **options) for node in "PD"
    ]
    for transport, pool in zip(sides, pools, strict=True):
        stack.enter_context(closing(transport)).register(pool.regions())
        transport.links = ("rdma",)
        stage_as_on_a_gpu(transport)
    source, target = (each.layout for each in pools)
    copier, room = Copier(source, target), Incarnation(1, 0, 0)

    def request(is_read):
        ended.clear()
        peer = prefill.connect(
            (decode.invite_offers if is_read else decode.invite)("P", room), "D", 0
        )
        decode.accept(room, Published(target, pages[1], 0))
        handle = prefill.post(peer, plan := copier.plan(*pages, may_list=False), Tag(room, 0))
        assert ended.wait(60) and prefill.poll(handle) == DONE and plan.total == NBYTES, (
            prefill.poll(handle)
        )
        prefill.forget(handle), decode.revoke(room)

    return sides, {
        "NIC": lambda: request(is_finely_sliced(target, source.tp_size)),
        "NVLink": lambda: request(True),
    }


def builtin_nixl(engine, sides, pools, pages):
    """The engine's functions that number the descriptors, and NIXL's request from lists that were
    prepared before.
    """
    agent, layouts = sides[0].agent._agent, [each.layout for each in pools]
    agent.add_remote_agent(sides[1].agent._agent.get_agent_metadata())
    planes, slots = len(layouts[0].planes), layouts[0].pages
    slices = (
        layouts[0].page_tokens
        if engine == "sglang" and layouts[0].tp_size != layouts[1].tp_size
        else 1
    )
    nbytes, lists = min(each.page_bytes for each in layouts) // slices, []
    for name, pool in zip(("", sides[1].agent.name), pools, strict=True):
        rows = [
            (each.address, nbytes, 0, pool.layout.page_bytes // slices, slots * slices)
            for each in pool.regions()
        ]
        lists.append(agent.prep_xfer_dlist(name, np.array(rows, np.uint64), "DRAM"))
    if engine == "vllm":
        from vllm.distributed.kv_transfer.kv_connector.v1.nixl.worker import NixlConnectorWorker

        worker = SimpleNamespace(_has_mamba=False, _transfer_layer_group_ids=(), num_regions=planes)
        numbered = NixlConnectorWorker._compute_desc_ids
        given = [
            (worker, [each.tolist()], slots, None, 1, None, [0] * planes, False) for each in pages
        ]
    else:
        from sglang.srt.disaggregation.nixl import conn

        numbered = (
            conn.repeat_indices_over_layers if slices == 1 else conn.expand_page_indices_for_slice
        )
        given = [(each, planes, slots, *[slices] * (slices > 1)) for each in pages]
    return lambda: agent.release_xfer_handle(
        agent.make_prepped_xfer(
            "WRITE", lists[0], numbered(*given[0]), lists[1], numbered(*given[1])
        )
    )


def builtin_mooncake(stack, pools, pages):
    """SGLang's own methods, without its optional staging buffer."""
    from sglang.srt.disaggregation.mooncake.conn import MooncakeKVManager

    source, target = (each.layout for each in pools)
    own, theirs = ([region.address for region in each.regions()] for each in pools)
    manager, threads = object.__new__(MooncakeKVManager), stack.enter_context(ThreadPoolExecutor(1))
    sizes, flags = (
        [source.page_bytes] * len(own),
        ("is_mla_backend", "is_hybrid_mla_backend", "enable_custom_mem_pool"),
    )
    vars(manager).update(
        dict.fromkeys(flags, False), max_transfer_batch_indices=0, attn_tp_size=source.tp_size
    )
    manager.engine, manager.enable_deferred_decode_kv_release = CountingMooncake(), False
    manager.kv_args = SimpleNamespace(
        kv_data_ptrs=own, kv_item_lens=sizes, kv_layer_ids=[], prefill_start_layer=0
    )
    vars(manager.kv_args).update(
        page_size=source.page_tokens, total_kv_head_num=HEADS, engine_rank=0
    )
    if source.tp_size == target.tp_size:
        return lambda: manager._send_kvcache_generic("D", own, theirs, sizes, *pages, threads)
    return lambda: manager.send_kvcache_slice(
        "D", pages[0], theirs, pages[1], 0, target.tp_size, target.page_bytes, threads
    )


def measure(engine, name, page, sizes, rounds):
    """The median time and the counts of each subject, after a first request that connects."""
    pools, draw = [pool_of(engine, page, tp) for tp in sizes], np.random.default_rng(0)
    pages = [
        draw.permutation(each.layout.pages)[: TOKENS // page].astype(np.int32) for each in pools
    ]
    with ExitStack() as stack:
        sides, subjects = kvpoll_requests(stack, name, pools, pages)
        subjects["built-in"] = (
            builtin_nixl(engine, sides, pools, pages)
            if name == "nixl"
            else builtin_mooncake(stack, pools, pages)
        )
        taken, found = {path: [] for path in subjects}, {}
        for path in [each for each in subjects for _ in range(REPEATS)] * rounds:
            counts.clear()
            began_s = time.process_time()
            subjects[path]()
            taken[path].append(time.process_time() - began_s)
            found[path] = dict(counts)
        subjects.clear()  # prepared lists must not outlast their agent
    return {
        path: found[path] | {"ms": round(median(times[1:]) * 1e3, 2)}
        for path, times in taken.items()
    }


if __name__ == "__main__":
    if sys.argv[1] == "sglang":
        import support.engine_on_cpu  # noqa: F401
    count_instead_of_moving()
    print(
        json.dumps([measure(sys.argv[1], *case, int(sys.argv[2])) for case in CASES[sys.argv[1]]]),
        flush=True,
    )
    os._exit(0)  # NIXL can crash at exit
