"""One rank of a backend: does what SGLang's launcher and scheduler do, without a model.

Importing this module imports SGLang, with stand-ins for the GPU packages that are not installed.
"""

from __future__ import annotations

import functools
import inspect
import json
import os
import tempfile
import time
from dataclasses import dataclass, field
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, Final, NamedTuple, Protocol

import kvpoll.harness.servers.cpu_stubs  # noqa: F401

# isort: split
import numpy as np
import torch
from sglang.srt.disaggregation.base.conn import KVArgs, KVPoll
from sglang.srt.disaggregation.utils import DisaggregationMode, MetadataBuffers
from sglang.srt.server_args import ServerArgs

if TYPE_CHECKING:
    from numpy.typing import NDArray
    from sglang.srt.disaggregation.base.conn import BaseKVManager, BaseKVReceiver, BaseKVSender

CONTEXT: Final[Any] = find_spec("sglang.srt.runtime_context") and import_module(
    "sglang.srt.runtime_context"
)
"""SGLang's module ``runtime_context``, or None in older releases.

It took over the server's arguments first, and in a later release the ranks' places.
"""

LAYERS = 2
PAGES = 256
HEADS = 4
HEAD_DIM = 32
ROWS = 64
HEAD_BYTES: Final = HEAD_DIM * 2
LOOKUPS: Final = 15
LOOKUP_GAP_S: Final = 1.0
"""How often, and how far apart, SGLang's decode scheduler asks for a prefill engine's sizes."""

MODEL: Final = {
    "architectures": ["LlamaForCausalLM"],
    "model_type": "llama",
    "hidden_size": HEADS * HEAD_DIM,
    "num_attention_heads": HEADS,
    "num_key_value_heads": HEADS,
    "num_hidden_layers": LAYERS,
    "intermediate_size": 64,
    "vocab_size": 256,
    "max_position_embeddings": 128,
    "torch_dtype": "float16",
}

EMPTY_LIST_ARGS: Final = (
    "kv_layer_ids",
    "state_types",
    "state_data_ptrs",
    "state_data_lens",
    "state_item_lens",
    "state_layer_ids",
    "state_dim_per_tensor",
    "state_slice_outer_counts",
    "state_conv_shard_groups",
    "state_sub_pools",
    "state_wire_keys",
    "state_window_tails",
)
ZERO_ARGS: Final = ("pp_rank", "gpu_id", "num_draft_entries")
NONE_ARGS: Final = ("rust_http_port", "kv_layout", "swa_kv_cache_layout", "mla_compression_ratios")
"""The fields of ``KVArgs``, in any release, for features that this rank does not use."""


class Suite(Protocol):
    """What a rank uses of the declaration of its backend."""

    def classes(self) -> Any:
        """Return the backend's ``BackendClasses``."""

    def make_manager(
        self, kv_args: KVArgs, mode: DisaggregationMode, server_args: ServerArgs
    ) -> BaseKVManager:
        """Create this rank's manager."""

    def opened(self, transfer: BaseKVSender | BaseKVReceiver, prompt: bytes) -> None:
        """Prepare a new sender or receiver."""

    def begin_step(self, manager: BaseKVManager) -> None:
        """Do what the backend needs at the start of a scheduler step."""


class Place(NamedTuple):
    """Where a rank is in its engine, which uses DP attention. ``tp_size`` is per DP rank."""

    tp: int = 0
    tp_size: int = 1
    dp: int = 0
    dp_size: int = 1
    balance: str = "follow_bootstrap_room"


ALONE: Final = Place()


def configure(side: str, port: int, folder: Path, place: Place = ALONE) -> ServerArgs:
    """Set up this process as one rank of a server on loopback. Returns the server arguments.

    Its process groups have the sizes of the engine, but a collective involves only this rank.
    """
    arguments = server_arguments(side, port, folder, place._replace(tp=0, dp=0))
    torch.distributed.init_process_group(
        "gloo", f"file://{tempfile.mkdtemp(dir=folder)}/store", rank=0, world_size=1
    )
    if CONTEXT and hasattr(CONTEXT.get_parallel(), "clear_stamp"):
        _set_context(arguments, place)
    else:
        _set_globals(arguments, place)
    return arguments


@functools.cache
def server_arguments(side: str, port: int, folder: Path, place: Place) -> ServerArgs:
    """The arguments of an engine.

    They are slow to make, so a caller that forks many ranks makes them first.
    """
    os.environ |= {"SGLANG_HOST_IP": "127.0.0.1", "HF_HUB_OFFLINE": "1"}
    model = Path(tempfile.mkdtemp(prefix="model-", dir=folder))
    (model / "config.json").write_text(json.dumps(MODEL), encoding="utf-8")
    # A backend may compare the two sides' files.
    (model / "weights.pt").write_bytes(b"never loaded")
    options = {
        "host": "127.0.0.1",
        "model_path": str(model),
        "device": "cpu",
        "disaggregation_mode": side,
        "disaggregation_bootstrap_port": port,
        "load_balance_method": place.balance,
        "tp_size": place.tp_size * place.dp_size,
    }
    if "attn_dp_size" in getattr(ServerArgs, "__struct_fields__", ()):
        options |= {"attn_dp_size": place.dp_size}
    else:
        options |= {"dp_size": place.dp_size, "enable_dp_attention": place.dp_size > 1}
    if hasattr(CONTEXT, "publish"):
        return CONTEXT.get_context().override_server_args(**options).install()
    arguments = ServerArgs(model_path="dummy")
    vars(arguments).update(options)
    return arguments


def _group(rank: int = 0, size: int = 1) -> SimpleNamespace:
    """Return a stand-in for SGLang's ``GroupCoordinator``, whose collectives involve one rank."""
    return SimpleNamespace(
        world_size=size,
        rank_in_group=rank,
        cpu_group=torch.distributed.group.WORLD,
        broadcast_object=lambda value, src=0: value,
    )


def _set_context(arguments: ServerArgs, place: Place) -> None:
    """Give this rank its place in a release that keeps it in ``CONTEXT``."""
    rank = place.dp * place.tp_size + place.tp
    CONTEXT.get_context().set_server_args(arguments)
    CONTEXT.get_parallel().clear_stamp()
    CONTEXT.get_parallel().override_permanently(
        tp_rank=rank,
        attn_tp_rank=place.tp,
        dp_rank=place.dp,
        attn_dp_rank=place.dp,
        pp_rank=0,
        attn_cp_rank=0,
        attn_dcp_rank=0,
        pp_group=_group(),
        attn_tp_group=_group(place.tp, place.tp_size),
        world_group=_group(rank, place.dp_size * place.tp_size),
    )
    CONTEXT.get_device()._set("gpu_id", 0)


def _set_globals(arguments: ServerArgs, place: Place) -> None:
    """Give this rank its place in a release that keeps it in module globals."""
    if hasattr(CONTEXT, "publish"):
        CONTEXT.get_context().set_server_args(arguments)
    else:
        import_module("sglang.srt.server_args").set_global_server_args_for_scheduler(arguments)
    vars(import_module("sglang.srt.distributed.parallel_state")).update(
        _ATTN_TP=_group(place.tp, place.tp_size), _ATTN_CP=_group(), _PP=_group(), _WORLD=_group()
    )
    vars(import_module("sglang.srt.layers.dp_attention")).update(
        _ATTN_DP_RANK=place.dp, _ATTN_DP_SIZE=place.dp_size
    )


@dataclass
class Request:
    """One request on this rank.

    * polls: each new value that ``poll`` has returned.
    * lookups: how many have failed.
    """

    transfer: BaseKVSender | BaseKVReceiver
    room: int
    row: int
    polls: list[int] = field(default_factory=list)
    is_set_up: bool = False
    lookups: int = 0
    next_lookup_s: float = 0.0


class Rank:
    """A manager with its memory and requests.

    The suite calls these methods from another process.
    """

    def __init__(
        self, suite: Suite, side: str, port: int, folder: Path, place: Place = ALONE
    ) -> None:
        server_args = configure(side, port, folder, place)
        self.side = side
        self.address = f"127.0.0.1:{port}"
        self.place = place
        self.heads = HEADS // place.tp_size
        self.kv = np.zeros((2 * LAYERS, PAGES, self.heads * HEAD_BYTES), np.uint8)
        self.metadata = MetadataBuffers(ROWS, 16, torch.float32, 16)
        self.requests: dict[int, Request] = {}
        self.suite = suite
        self.classes = suite.classes()
        self.manager = suite.make_manager(self._kv_args(), DisaggregationMode(side), server_args)

    def _kv_args(self) -> KVArgs:
        args = KVArgs()
        vars(args).update(
            {name: [] for name in EMPTY_LIST_ARGS},
            **dict.fromkeys(ZERO_ARGS, 0),
            **dict.fromkeys(NONE_ARGS),
            kv_data_ptrs=[plane.ctypes.data for plane in self.kv],
            kv_data_lens=[plane.nbytes for plane in self.kv],
            kv_item_lens=[self.kv.shape[2]] * len(self.kv),
            kv_data_mem_kinds=["DRAM"] * len(self.kv),
            page_size=1,
            kv_cache_dtype_str="auto",
            kv_head_num=self.heads,
            total_kv_head_num=HEADS,
            ib_device="",
            is_hybrid_mla_backend=False,
            prefill_start_layer=0,
            prefill_end_layer=LAYERS,
            state_type="none",
            engine_rank=self.place.tp,
            system_dp_rank=self.place.dp,
        )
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
        is_known = self.manager.prefill_info_table.get(self.address) is not None
        if is_known or self.manager.try_ensure_parallel_info(self.address):
            prefill_dp = self._prefill_dp(request.room)
            if prefill_dp is not None:
                request.is_set_up = True
                request.transfer.init(prefill_dp)
            return
        request.lookups += 1
        request.next_lookup_s = time.monotonic() + LOOKUP_GAP_S
        if request.lookups >= LOOKUPS:
            request.is_set_up = True
            request.transfer.abort()

    def _prefill_dp(self, room: int) -> int | None:
        """The prefill DP rank of a request; None if the bootstrap server does not know it yet."""
        info = self.manager.prefill_info_table.get(self.address)
        if info is None:
            return None
        if info.dp_size == 1 or info.follow_bootstrap_room:
            return int(room % info.dp_size)
        common = import_module("sglang.srt.disaggregation.common.conn").CommonKVReceiver
        found = common.query_prefill_dp_ranks(self.address, [room]).get(str(room))
        return None if found is None else int(found)

    def open(self, number: int, room: int, is_held: bool = False) -> None:
        """Create a request's sender or receiver. A receiver that ``is_held`` is not set up yet."""
        is_sender = self.side == "prefill"
        kind = self.classes.sender if is_sender else self.classes.receiver
        if "dest_tp_ranks" in inspect.signature(kind).parameters:  # The sender of older releases.
            transfer = kind(self.manager, self.address, room, [self.place.tp], 0)
        else:
            transfer = kind(self.manager, self.address, room)
        self.suite.opened(transfer, b"prompt %d" % number)
        self.requests[number] = Request(
            transfer, room, number % ROWS, is_set_up=is_sender or is_held
        )

    def polls(self, number: int) -> list[int]:
        """The values that a request's ``poll`` has returned, up to now."""
        self.step()
        return self.requests[number].polls

    def publish(self, number: int, pages: list[int]) -> None:
        """Publish decode's pages for a request."""
        request = self.requests[number]
        send_metadata = request.transfer.send_metadata
        arguments = [np.array(pages, np.int32), request.row, None]
        if "decode_prefix_len" in inspect.signature(send_metadata).parameters:
            arguments.append(0)
        send_metadata(*arguments)

    def send(self, number: int, pages: list[int], first: int, total: int) -> None:
        """Fill and send a request's pages from position ``first``, of ``total``.

        Their content names request and position.
        """
        request = self.requests[number]
        if first == 0:
            if hasattr(request.transfer, "pop_decode_prefix_len"):  # Since 0.5.11.
                request.transfer.pop_decode_prefix_len()
            request.transfer.init(total, request.row)
        self.kv[:, pages] = self._content(number, first, len(pages))
        if first + len(pages) == total:
            self.metadata.bootstrap_room[request.row, 0] = request.room
            self.metadata.output_ids[request.row][0] = 1000 + number
        request.transfer.send(np.array(pages, np.int32))

    def has_arrived(self, number: int, pages: list[int], with_token: bool) -> bool:
        """Return whether decode's pages hold this request's KV, and its row the first token."""
        first_token = int(self.metadata.output_ids[self.requests[number].row][0])
        if with_token and first_token != 1000 + number:
            return False
        return bool(np.array_equal(self.kv[:, pages], self._content(number, 0, len(pages))))

    def abort(self, number: int) -> None:
        """Abort a request on this side only, as when its client has left."""
        self.requests[number].is_set_up = True
        self.requests[number].transfer.abort()

    def clear(self, number: int) -> None:
        """Clear a request as the scheduler does, which after a failure asks for the cause first."""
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

    def _content(self, number: int, first: int, count: int) -> NDArray[np.uint8]:
        """This rank's heads of these pages of a request."""
        shape = (2 * LAYERS, HEADS * HEAD_BYTES)
        width = self.kv.shape[2]
        pages = [
            np.random.default_rng([number, first + page]).integers(0, 256, shape, np.uint8)
            for page in range(count)
        ]
        return np.stack(pages, axis=1)[:, :, self.place.tp * width : (self.place.tp + 1) * width]


class Server:
    """The process of the bootstrap server."""

    def __init__(
        self, suite: Suite, side: str, port: int, folder: Path, place: Place = ALONE
    ) -> None:
        configure("prefill", port, folder, place)
        self.server = suite.classes().bootstrap_server("127.0.0.1", port)

    def step(self) -> None:
        """No-op: the server has its own thread."""
