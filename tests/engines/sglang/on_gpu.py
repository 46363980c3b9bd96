"""SGLang's own pools on emulated GPUs, under the backend's managers, senders and receivers. There
is no scheduler.

``test_gpu.py`` runs this file in a process of its own. Prefill has GPU 1 and decode GPU 2.
"""

from contextlib import ExitStack
from functools import partial

import numpy as np
import pytest
import torch
from engines.sglang.pools.pools import HookedRank, describe, hybrid, linear_states, select_kvpoll
from sglang.srt.mem_cache.memory_pool import MHATokenToKVPool, MLATokenToKVPool
from support.emulated_cuda.memory import backing
from support.emulated_cuda.mutants import mutated
from support.emulated_cuda.streams import gpu_0_unused, model_running
from support.emulated_cuda.torch_api import install
from support.endpoint_stage import PROTOCOL, REFERENCE
from support.waiting import until

from kvpoll.engines.sglang import backend, caches, hooks
from kvpoll.harness.servers.sglang_rank import CONTEXT, HEAD_DIM, HEADS, LAYERS, Place
from kvpoll.runtime import BootstrapServer, KVPoll
from kvpoll.testing.sglang_backends import Kvpoll

Kvpoll().classes()
install()

PAGES, PAGE_TOKENS = 8, 16
SENT, PUBLISHED = [3, 1, 2], [6, 2, 4]
SLOTS, SENT_SLOT, PUBLISHED_SLOT = 4, 1, 3


def views(addresses, item_bytes, count, *shape):
    for address, nbytes in zip(addresses, item_bytes, strict=True):
        yield backing(caches.memory(address, count * nbytes)).view(count, *shape, -1)


class OnGpu(Kvpoll):
    """Gives one rank a pool. pages: the bytes of each of its buffers, as [pages, tokens, heads,
    content].
    """

    states = ()

    def __init__(self, kind, index, tp_size):
        self.kind, self.index, self.heads = kind, index, 1 if kind == "mla" else HEADS // tp_size

    def make_manager(self, args, mode, server_args):
        CONTEXT.get_device()._set("device", "cuda")
        CONTEXT.get_device()._set("gpu_id", self.index)
        kind, width = (
            (MLATokenToKVPool, 64) if self.kind == "mla" else (MHATokenToKVPool, self.heads)
        )
        tokens, device = (PAGES - 1) * PAGE_TOKENS, f"cuda:{self.index}"
        pool = kind(tokens, PAGE_TOKENS, torch.float16, width, HEAD_DIM, LAYERS, device, False)
        torch.cuda.synchronize(device)
        buffers = pool.kv_buffer if self.kind == "mla" else [*pool.k_buffer, *pool.v_buffer]
        self.pages = [
            backing(each).view(torch.uint8).view(PAGES, PAGE_TOKENS, self.heads, -1)
            for each in buffers
        ]
        if self.kind == "hybrid":
            tp_size = HEADS // self.heads
            pool = hybrid(linear_states(tp_size, device=device), [1, 3], tp_size)
        select_kvpoll()
        describe(args, pool)
        args.kv_data_mem_kinds = ["VRAM"] * len(args.kv_data_ptrs)
        if self.kind == "hybrid":
            self.pages = [
                *views(args.kv_data_ptrs, args.kv_item_lens, PAGES, PAGE_TOKENS, self.heads)
            ]
            self.states = [*views(args.state_data_ptrs[0], args.state_item_lens[0], SLOTS)]
            torch.cuda.synchronize(device)
        return backend.Manager(args, mode, server_args, self.kind == "mla")

    def opened(self, transfer, prompt):
        """No-op: see ``HookedRank``."""


@pytest.fixture
def start(tmp_path, monkeypatch):
    """Starts the ranks of prefill and of decode, all in this process."""
    monkeypatch.setattr(hooks, "install", lambda hooks: None)

    def engine(side, kind, index, size):
        first = {}
        monkeypatch.setattr(
            backend, "_of_first_rank", lambda given: first.setdefault("", of_first_rank(given))
        )
        for tp in range(size):
            if torch.distributed.is_initialized():
                torch.distributed.destroy_process_group()
            with torch.cuda.device(index):
                rank = HookedRank(
                    OnGpu(kind, index, size), side, server.port, tmp_path, Place(tp, size)
                )
            stack.callback(rank.manager.endpoint.close)
            yield rank

    def both(kind, sizes):
        return [*engine("prefill", kind, 1, sizes[0])], [*engine("decode", kind, 2, sizes[1])]

    of_first_rank = backend._of_first_rank
    with gpu_0_unused(), torch.inference_mode(), ExitStack() as stack:
        server = stack.enter_context(BootstrapServer(PROTOCOL, REFERENCE, port=0))
        yield both


def computed(rank):
    """A rank's heads of the same KV on every engine, for each buffer."""
    own = rank.suite
    shape = len(own.pages), PAGES, PAGE_TOKENS, HEADS, own.pages[0].shape[-1]
    whole = torch.from_numpy(np.random.default_rng(0).integers(1, 256, shape, np.uint8))
    return whole.split(own.heads, dim=3)[0 if own.kind == "mla" else rank.place.tp]


def reached(rank, poll):
    transfer = rank.requests[0].transfer
    until(lambda: transfer.poll() in (poll, KVPoll.Failed), poll.name)
    assert transfer.poll() == poll, transfer.cause or transfer.transfer.failure
    return transfer


def send_early(rank):
    """As the scheduler does: neither the page numbers nor the KV are there yet, and each has an
    event.
    """
    sender, stream = reached(rank, KVPoll.WaitingForInput), torch.cuda.current_stream(1)
    numbers = torch.zeros(len(SENT), dtype=torch.int32)
    stream.launch(partial(numbers.copy_, torch.tensor(SENT)))
    copied = stream.record_event()
    for pages, content in zip(rank.suite.pages, computed(rank), strict=True):
        stream.launch(partial(pages.copy_, content))
    for number, state in enumerate(rank.suite.states, 1):
        stream.launch(partial(state[SENT_SLOT].fill_, number))
    setattr(sender, hooks.WAIT_EVENTS[0], stream.record_event())
    rank.metadata.output_ids[0][0].fill_(7)
    sender.init(len(SENT), 0)
    sender.send(
        numbers, [[np.array(SENT_SLOT)]] if rank.suite.states else None, indices_event=copied
    )


def hand_over(prefill, decode):
    """Returns whether decode holds the KV that was sent, and no other bytes."""
    with model_running(may_wait=("kvpoll page numbers",)):
        for rank in (*prefill, *decode):
            # The ranks share this process, and with it the setting from which the hook takes a GPU.
            CONTEXT.get_device()._set("gpu_id", rank.suite.index)
            rank.open(0, 5)
        for rank in decode:
            states = [[np.array(PUBLISHED_SLOT)]] if rank.suite.states else None
            reached(rank, KVPoll.WaitingForInput).send_metadata(
                np.array(PUBLISHED, np.int32), 0, states, 0
            )
        for rank in prefill:
            send_early(rank)
        for rank in (*decode, *prefill):
            reached(rank, KVPoll.Success)
    is_right = all(map(has_arrived, decode))
    assert all(rank.metadata.output_ids[0][0].item() == 7 for rank in decode), "wrong metadata"
    return is_right


def has_arrived(rank):
    wanted = torch.zeros_like(computed(rank))
    wanted[:, PUBLISHED] = computed(rank)[:, SENT]
    for number, state in enumerate(rank.suite.states, 1):
        assert (state[PUBLISHED_SLOT] == number).all() and not state[:PUBLISHED_SLOT].any()
    return torch.equal(torch.stack(rank.suite.pages), wanted)


@pytest.mark.parametrize(
    ("kind", "sizes"),
    [
        ("mha", (1, 1)),
        ("mha", (1, 4)),
        ("mha", (2, 1)),
        ("mla", (1, 2)),
        ("hybrid", (1, 2)),
        ("hybrid", (2, 1)),
    ],
)
def test_kv_arrives_without_a_wait_for_the_model(start, kind, sizes):
    assert hand_over(*start(kind, sizes))


@pytest.mark.parametrize(
    "change",
    [
        (backend.Sender._queue_chunk, "row, after)", "row, None)"),
        (backend.Sender._send_when_copied, "copied.synchronize()", "pass"),
    ],
    ids=["kv", "page numbers"],
)
def test_a_missing_wait_gives_wrong_bytes(start, change):
    with mutated(*change):
        assert not hand_over(*start("mha", (1, 1)))


def test_metadata_rows_on_the_gpu_do_not_make_the_scheduler_wait(start, monkeypatch):
    monkeypatch.setenv("SGLANG_MOONCAKE_CUSTOM_MEM_POOL", "INTRA_NODE_NVLINK")
    prefill, decode = start("mha", (1, 1))
    assert decode[0].metadata.output_ids.is_cuda and hand_over(prefill, decode)
