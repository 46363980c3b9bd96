"""A connector for a MultiConnector that, like a cache store, keeps the blocks of every request that has ended."""

from __future__ import annotations

from typing import Any

from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorBase_V1, KVConnectorMetadata, SupportsHMA

CONFIG = {"kv_connector": "SavingConnector", "kv_connector_module_path": __name__, "kv_role": "kv_both"}


class NoOrders(KVConnectorMetadata):
    pass


class SavingConnector(KVConnectorBase_V1, SupportsHMA):
    """saving: the requests whose blocks a worker still reads. They are done in the first step without ``is_slow``."""

    def __init__(self, vllm_config: Any, role: Any, kv_cache_config: Any) -> None:
        super().__init__(vllm_config, role, kv_cache_config)
        self.saving: set[str] = set()
        self.is_slow = False

    def get_finished(self, finished_req_ids: set[str]) -> tuple[set[str], None]:
        self.saving |= finished_req_ids
        done = set() if self.is_slow else set(self.saving)
        self.saving -= done
        return done, None

    def request_finished_all_groups(self, request: Any, block_ids: Any) -> tuple[bool, None]:
        return True, None

    def get_num_new_matched_tokens(self, request: Any, num_computed_tokens: int) -> tuple[int, bool]:
        return 0, False

    def build_connector_meta(self, scheduler_output: Any) -> NoOrders:
        return NoOrders()

    def ignore(self, *arguments: Any, **more: Any) -> None:
        """It loads nothing, and its saves copy nothing."""

    start_load_kv = wait_for_layer_load = save_kv_layer = wait_for_save = update_state_after_alloc = ignore
