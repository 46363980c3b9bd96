"""A small vLLM connector over `fastlink`, a library that exists only as the stand-in in
declared.py.

Prefill keeps a prompt's blocks for LEASE_S and returns a ticket, with which decode reads them.
Decode does not check whether the lease has ended, and blocks its step while it reads. The fuzzer
finds both.
"""

import time
from dataclasses import dataclass, field
from typing import Any

import fastlink
from vllm.distributed.kv_transfer.kv_connector.v1.base import (
    KVConnectorBase_V1,
    KVConnectorMetadata,
)

LEASE_S = 5.0


@dataclass
class Orders(KVConnectorMetadata):
    reads: dict[str, tuple[Any, list[int]]] = field(default_factory=dict)
    leases: list[str] = field(default_factory=list)


class TicketConnector(KVConnectorBase_V1):
    def __init__(self, vllm_config: Any, role: Any, kv_cache_config: Any) -> None:
        super().__init__(vllm_config, role, kv_cache_config)
        self.name, self.orders = vllm_config.kv_transfer_config.engine_id, Orders()
        self.leases, self.read, self.failed = dict[str, float](), set[str](), set[int]()

    # -- in the scheduler

    def get_num_new_matched_tokens(
        self, request: Any, num_computed_tokens: int
    ) -> tuple[int, bool]:
        has_ticket = "ticket" in (request.kv_transfer_params or {})
        return request.num_prompt_tokens * has_ticket, has_ticket

    def update_state_after_alloc(self, request: Any, blocks: Any, num_external_tokens: int) -> None:
        if num_external_tokens:
            self.orders.reads[request.request_id] = (
                request.kv_transfer_params.pop("ticket"),
                blocks.get_block_ids()[0],
            )

    def request_finished(self, request: Any, block_ids: list[int]) -> tuple[bool, Any]:
        if "keep" not in (request.kv_transfer_params or {}) or not request.num_output_tokens:
            return False, None
        self.orders.leases.append(request.request_id)
        return True, {"blocks": block_ids}

    def build_connector_meta(self, scheduler_output: Any) -> Orders:
        orders, self.orders = self.orders, Orders()
        return orders

    # -- in the worker

    def register_kv_caches(self, kv_caches: dict[str, Any]) -> None:
        self.link = fastlink.Link(
            self.name, [(each.data_ptr(), each[0].nbytes) for each in kv_caches.values()]
        )

    def start_load_kv(self, forward_context: Any, **more: Any) -> None:
        orders = self._get_connector_metadata()
        self.leases |= dict.fromkeys(orders.leases, time.monotonic() + LEASE_S)
        for rid, (ticket, blocks) in orders.reads.items():
            self.read.add(rid)
            if not self.link.read(
                ticket["engine"], list(zip(blocks, ticket["blocks"], strict=False))
            ):
                self.failed.update(blocks)

    def get_finished(self, finished_req_ids: set[str]) -> tuple[set[str], set[str]]:
        expired = {rid for rid, end_t in self.leases.items() if end_t < time.monotonic()}
        self.leases = {rid: end_t for rid, end_t in self.leases.items() if rid not in expired}
        read, self.read = self.read, set()
        return expired, read

    def get_block_ids_with_load_errors(self) -> set[int]:
        failed, self.failed = self.failed, set()
        return failed

    def wait_for_save(self, *arguments: Any, **more: Any) -> None:
        """Nothing is done layer by layer."""

    wait_for_layer_load = save_kv_layer = wait_for_save
