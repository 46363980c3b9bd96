"""The other member of the MultiConnector in the option ``saving_partner``."""

from __future__ import annotations

from collections import deque
from typing import Any, Final

from vllm.distributed.kv_transfer.kv_connector.v1.base import (
    KVConnectorBase_V1,
    KVConnectorMetadata,
    SupportsHMA,
)

SAVE_STEPS: Final = 2


class NoOrders(KVConnectorMetadata):
    """The workers need only the ids of the requests that have ended."""


class SavingPartner(KVConnectorBase_V1, SupportsHMA):
    """Like a cache store, it keeps the blocks of each request for a few steps after its end, and
    while ``is_slow``.
    """

    is_slow = False

    def __init__(self, vllm_config: Any, role: Any, kv_cache_config: Any) -> None:
        super().__init__(vllm_config, role, kv_cache_config)
        self._saving = deque(set[str]() for _ in range(SAVE_STEPS))

    def get_finished(self, finished_req_ids: set[str]) -> tuple[set[str], None]:
        self._saving.append(set(finished_req_ids))
        if self.is_slow:
            self._saving[0].update(self._saving.pop())
            return set(), None
        return self._saving.popleft(), None

    def request_finished(self, request: Any, block_ids: Any) -> tuple[bool, None]:
        return True, None

    def get_num_new_matched_tokens(
        self, request: Any, num_computed_tokens: int
    ) -> tuple[int, bool]:
        return 0, False

    def build_connector_meta(self, scheduler_output: Any) -> NoOrders:
        return NoOrders()

    def _ignore(self, *arguments: Any, **more: Any) -> None:
        """It loads nothing, and its saves copy nothing."""

    request_finished_all_groups, set_xfer_handshake_metadata_pp_aware = request_finished, _ignore
    start_load_kv = wait_for_layer_load = save_kv_layer = wait_for_save = (
        update_state_after_alloc
    ) = _ignore
