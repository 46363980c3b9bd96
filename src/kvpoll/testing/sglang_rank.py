"""One rank of the backend conformance suite: what SGLang's launcher and scheduler would do, without a model or a GPU.

Importing this module imports SGLang, with stand-ins for the GPU packages that are not installed.
"""

from __future__ import annotations

import json
import os
import time
from dataclasses import dataclass, field
from pathlib import Path
from types import SimpleNamespace
from typing import Any, Final

import kvpoll.staging.servers.cpu_stubs  # noqa: F401

# isort: split
import numpy as np
import torch
from sglang.srt.disaggregation.base.conn import KVArgs, KVPoll
from sglang.srt.disaggregation.utils import DisaggregationMode, MetadataBuffers
from sglang.srt.runtime_context import get_context, get_device, get_parallel

LAYERS, PAGES, HEADS, HEAD_DIM, ROWS = 2, 64, 2, 32, 16
PAGE_BYTES: Final = HEADS * HEAD_DIM * 2
LOOKUPS, LOOKUP_GAP_S = 15, 1.0
"""How often, and how far apart, SGLang's decode scheduler asks for a prefill engine's sizes."""

MODEL: Final = {
    "architectures": ["LlamaForCausalLM"], "model_type": "llama", "hidden_size": HEADS * HEAD_DIM,
    "num_attention_heads": HEADS, "num_key_value_heads": HEADS, "num_hidden_layers": LAYERS, "intermediate_size": 64,
    "vocab_size": 256, "max_position_embeddings": 128, "torch_dtype": "float16",
}  # fmt: skip


def configure(side: str, port: int, folder: Path) -> Any:
    """Set up this process as the only rank of a server on loopback. Returns the server arguments."""
    os.environ |= {"SGLANG_HOST_IP": "127.0.0.1", "HF_HUB_OFFLINE": "1"}
    model = folder / f"model-{os.getpid()}"
    model.mkdir()
    (model / "config.json").write_text(json.dumps(MODEL), encoding="utf-8")
    options = {
        "disaggregation_mode": side,
        "disaggregation_bootstrap_port": port,
        "load_balance_method": "follow_bootstrap_room",
    }
    arguments = (
        get_context().override_server_args(host="127.0.0.1", model_path=str(model), device="cpu", **options).install()
    )
    torch.distributed.init_process_group("gloo", f"file://{model}/store", rank=0, world_size=1)
    group = SimpleNamespace(world_size=1, rank_in_group=0, cpu_group=torch.distributed.group.WORLD)
    group.broadcast_object = lambda value, src=0: value
    ranks = ("tp_rank", "pp_rank", "dp_rank", "attn_tp_rank", "attn_dp_rank", "attn_cp_rank", "attn_dcp_rank")
    get_parallel().clear_stamp()
    groups = dict.fromkeys(("pp_group", "attn_tp_group", "world_group"), group)
    get_parallel().override_permanently(**dict.fromkeys(ranks, 0), **groups)
    get_device()._set("gpu_id", 0)
    return arguments


@dataclass
class Request:
    """One request on this rank. polls: each new value that ``poll`` has returned. lookups: how many have failed."""

    transfer: Any
    room: int
    row: int
    polls: list[int] = field(default_factory=list)
    is_set_up: bool = False
    lookups: int = 0
    next_lookup_s: float = 0.0


class Rank:
    """A manager with its memory and requests. The suite calls these methods from another process."""

    def __init__(self, suite: Any, side: str, port: int, folder: Path) -> None:
        server_args = configure(side, port, folder)
        self.side, self.address = side, f"127.0.0.1:{port}"
        self.kv = np.zeros((2 * LAYERS, PAGES, PAGE_BYTES), np.uint8)
        self.metadata = MetadataBuffers(ROWS, 16, torch.float32, 16)
        self.requests: dict[int, Request] = {}
        self.classes = suite.classes()
        self.manager = suite.make_manager(self._kv_args(), DisaggregationMode(side), server_args)

    def _kv_args(self) -> Any:
        args = KVArgs()
        lists = "kv_layer_ids state_types state_data_ptrs state_data_lens state_item_lens state_layer_ids"
        lists += " state_dim_per_tensor state_slice_outer_counts state_conv_shard_groups"
        vars(args).update(
            {name: [] for name in lists.split()},
            **dict.fromkeys(("engine_rank", "pp_rank", "system_dp_rank", "gpu_id", "num_draft_entries"), 0),
            **dict.fromkeys(("rust_http_port", "kv_layout", "swa_kv_cache_layout", "mla_compression_ratios")),
            kv_data_ptrs=[plane.ctypes.data for plane in self.kv], kv_data_lens=[plane.nbytes for plane in self.kv],
            kv_item_lens=[PAGE_BYTES] * len(self.kv), kv_data_mem_kinds=["DRAM"] * len(self.kv), page_size=1,
            kv_cache_dtype_str="auto", kv_head_num=HEADS, total_kv_head_num=HEADS, ib_device="",
            is_hybrid_mla_backend=False, prefill_start_layer=0, prefill_end_layer=LAYERS,
        )  # fmt: skip
        args.aux_data_ptrs, args.aux_data_lens, args.aux_item_lens = self.metadata.get_buf_infos()
        return args

    def step(self) -> None:
        """One turn of the scheduler: set up the receivers that can be, and poll every request."""
        for request in self.requests.values():
            if not request.is_set_up:
                self._set_up(request)
            poll = int(request.transfer.poll())
            if request.polls[-1:] != [poll]:
                request.polls.append(poll)

    def _set_up(self, request: Request) -> None:
        if time.monotonic() < request.next_lookup_s:
            return
        manager = self.manager
        if manager.prefill_info_table.get(self.address) is not None or manager.try_ensure_parallel_info(self.address):
            request.is_set_up = True
            request.transfer.init(0)
            return
        request.lookups, request.next_lookup_s = request.lookups + 1, time.monotonic() + LOOKUP_GAP_S
        if request.lookups >= LOOKUPS:
            request.is_set_up = True
            request.transfer.abort()

    def open(self, number: int, room: int, is_held: bool = False) -> None:
        """Create a request's sender or receiver. A receiver that ``is_held`` is not set up yet."""
        is_sender = self.side == "prefill"
        transfer = (self.classes.sender if is_sender else self.classes.receiver)(self.manager, self.address, room)
        self.requests[number] = Request(transfer, room, number % ROWS, is_set_up=is_sender or is_held)

    def polls(self, number: int) -> list[int]:
        """The values that a request's ``poll`` has returned, up to now."""
        self.step()
        return self.requests[number].polls

    def publish(self, number: int, pages: list[int]) -> None:
        """Decode has memory for the request."""
        request = self.requests[number]
        request.transfer.send_metadata(np.array(pages, np.int32), request.row, None, 0)

    def send(self, number: int, pages: list[int], first: int, total: int) -> None:
        """Prefill has computed pages ``first`` and following, of ``total``. Their content names request and page."""
        request = self.requests[number]
        if first == 0:
            request.transfer.pop_decode_prefix_len()
            request.transfer.init(total, request.row)
        self.kv[:, pages] = _content(number, first, len(pages))
        if first + len(pages) == total:
            self.metadata.bootstrap_room[request.row, 0] = request.room
            self.metadata.output_ids[request.row][0] = 1000 + number
        request.transfer.send(np.array(pages, np.int32))

    def has_arrived(self, number: int, pages: list[int], with_token: bool) -> bool:
        """Whether decode's pages hold what prefill computed for this request, and its row the first token."""
        has_token = int(self.metadata.output_ids[self.requests[number].row][0]) == 1000 + number
        return np.array_equal(self.kv[:, pages], _content(number, 0, len(pages))) and (has_token or not with_token)

    def abort(self, number: int) -> None:
        """The client has left, and only this side is told."""
        self.requests[number].is_set_up = True
        self.requests[number].transfer.abort()

    def clear(self, number: int) -> None:
        """The scheduler is done with a request. After a failure it asks for the cause first."""
        self.cause(number)
        self.requests.pop(number).transfer.clear()

    def cause(self, number: int) -> str:
        """Why a request has failed, as ``failure_exception`` reports it; "" if it has not."""
        transfer = self.requests[number].transfer
        if transfer.poll() == KVPoll.Failed:
            try:
                transfer.failure_exception()
            except Exception as error:
                return str(error)
        return ""


def _content(number: int, first: int, count: int) -> Any:
    pages = [np.random.default_rng([number, first + page]).bytes(2 * LAYERS * PAGE_BYTES) for page in range(count)]
    return np.stack([np.frombuffer(page, np.uint8).reshape(2 * LAYERS, PAGE_BYTES) for page in pages], axis=1)


class Server:
    """The process of the bootstrap server."""

    def __init__(self, suite: Any, side: str, port: int, folder: Path) -> None:
        configure("prefill", port, folder)
        self.server = suite.classes().bootstrap_server("127.0.0.1", port)

    def step(self) -> None:
        """Nothing to do: the server has a thread of its own."""
