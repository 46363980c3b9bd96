"""The ranks of one side as SGLang's unmodified Mooncake classes, over the real Mooncake."""

from __future__ import annotations

import os
from functools import partial

from support import engine_on_cpu as sglang
from support.engine_on_cpu import KVArgs, KVPoll, MooncakeKVReceiver, MooncakeKVSender
from tools.bench.long_prompts.case import LIMIT_S, PREFILL_HEADS, Case, Memory, Pages
from tools.bench.transfers.subjects import MOONCAKE_BATCH

from kvpoll.runtime.transports.mooncake import SETTINGS

Transfer = MooncakeKVSender | MooncakeKVReceiver


class SGLangSide:
    """See ``side.Subject``."""

    stall_s = 0.0

    def __init__(self, side: str, case: Case, memories: list[Memory], address: str) -> None:
        os.environ.update(SETTINGS)  # Mooncake is set up as kvpoll's own transport would do it.
        sglang.Copier = MooncakeEngine
        self.address = address or f"127.0.0.1:{sglang.free_port()}"
        self._is_prefill = side == "prefill"
        port = int(self.address.rpartition(":")[2])
        server_args = sglang.configure(port, load_balance_method="follow_bootstrap_room")
        if self._is_prefill:
            self._server = sglang.start_bootstrap(port)

        # A manager has only the addresses of its aux rows, so they are kept alive here.
        self._aux_rows = [sglang.Memory() for _ in memories]
        self._managers = []
        for rank, memory in enumerate(memories):
            kv_args = _kv_args(case, memory, self._aux_rows[rank], rank)
            manager = sglang.CopyingManager(kv_args, sglang.DisaggregationMode(side), server_args)
            self._managers.append(manager)
            if not self._is_prefill:
                manager.attn_tp_size = len(memories)
                manager.attn_tp_rank = rank
                sglang.until(
                    partial(manager.try_ensure_parallel_info, self.address), "the topology"
                )

    def hand_over(self, room: int, pages: Pages) -> None:
        transfer_class = MooncakeKVSender if self._is_prefill else MooncakeKVReceiver
        transfers = [transfer_class(manager, self.address, room) for manager in self._managers]
        for transfer in transfers:
            if self._is_prefill:
                _send(transfer, pages)
            else:
                transfer.init(0)
                transfer.send_metadata(pages, aux_index=0, state_indices=None, decode_prefix_len=0)
        for transfer in transfers:
            _wait_for_success(transfer)
            transfer.clear()


def _send(sender: MooncakeKVSender, pages: Pages) -> None:
    sglang.until(lambda: sender.poll() != KVPoll.Bootstrapping, "decode's pages", LIMIT_S)
    sender.pop_decode_prefix_len()
    sender.init(len(pages), aux_index=0)
    sender.send(pages)


def _wait_for_success(transfer: Transfer) -> None:
    sglang.until(lambda: transfer.poll() in (KVPoll.Success, KVPoll.Failed), "the end", LIMIT_S)
    assert transfer.poll() == KVPoll.Success


def _kv_args(case: Case, memory: Memory, aux_rows: sglang.Memory, rank: int) -> KVArgs:
    """Describe a rank: the aux rows of ``engine_on_cpu``, with this case's KV."""
    args = aux_rows.described()
    args.kv_data_ptrs = [memory.ctypes.data + offset for offset in case.plane_offsets(memory)]
    args.kv_data_lens = [memory[0].nbytes] * case.plane_count
    args.kv_item_lens = [memory[0, 0].nbytes] * case.plane_count
    args.engine_rank = rank
    args.page_size = case.page_tokens
    args.prefill_end_layer = case.layers
    args.kv_head_num = memory.shape[3]
    args.total_kv_head_num = PREFILL_HEADS
    return args


class MooncakeEngine:
    """The calls that SGLang's manager makes of Mooncake. A negative status is a failure.

    It cuts the manager's batches, which would overflow Mooncake's queue.
    """

    def __init__(self) -> None:
        from mooncake.engine import TransferEngine  # Only now are its variables set.

        self._engine = TransferEngine()
        status = self._engine.initialize("127.0.0.1", "P2PHANDSHAKE", "tcp", "")
        assert status == 0

    def get_session_id(self) -> str:
        return f"127.0.0.1:{self._engine.get_rpc_port()}"

    def batch_register(self, addresses: list[int], lengths: list[int]) -> int:
        regions = set(zip(addresses, lengths, strict=True))  # Many planes share one region.
        return min(self._engine.register_memory(address, length) for address, length in regions)

    def batch_transfer_sync(
        self, session: str, sources: list[int], targets: list[int], lengths: list[int]
    ) -> int:
        statuses = []
        for first in range(0, len(sources), MOONCAKE_BATCH):
            batch = slice(first, first + MOONCAKE_BATCH)
            status = self._engine.batch_transfer_sync_write(
                session, sources[batch], targets[batch], lengths[batch]
            )
            statuses.append(status)
        return min(statuses, default=0)
