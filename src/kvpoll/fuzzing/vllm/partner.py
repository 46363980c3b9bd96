"""The other member of the MultiConnector in the option ``saving_partner``."""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING, Final

from vllm.distributed.kv_transfer.kv_connector.v1.base import (
    KVConnectorBase_V1,
    KVConnectorMetadata,
    SupportsHMA,
)

if TYPE_CHECKING:
    from vllm.config import VllmConfig
    from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorRole
    from vllm.v1.core.sched.output import SchedulerOutput
    from vllm.v1.kv_cache_interface import KVCacheConfig
    from vllm.v1.request import Request

SAVE_STEPS: Final = 2


class EmptyMetadata(KVConnectorMetadata):
    """The workers need only the ids of the requests that have ended."""


class SavingPartner(KVConnectorBase_V1, SupportsHMA):
    """Keeps each request's blocks for a few steps after its end, as a cache that saves them would.

    While ``is_slow`` is set, it releases none.
    """

    is_slow = False

    def __init__(
        self, vllm_config: VllmConfig, role: KVConnectorRole, kv_cache_config: KVCacheConfig
    ) -> None:
        super().__init__(vllm_config, role, kv_cache_config)
        # For each of the next steps, the requests whose saves it reports.
        self._saving = deque(set[str]() for _ in range(SAVE_STEPS))

    def get_finished(self, finished_req_ids: set[str]) -> tuple[set[str], None]:
        if self.is_slow:
            self._saving[0].update(finished_req_ids)
            return set(), None
        self._saving.append(set(finished_req_ids))
        return self._saving.popleft(), None

    def request_finished(self, request: Request, block_ids: object) -> tuple[bool, None]:
        return True, None

    request_finished_all_groups = request_finished

    def get_num_new_matched_tokens(
        self, request: Request, num_computed_tokens: int
    ) -> tuple[int, bool]:
        return 0, False

    def build_connector_meta(self, scheduler_output: SchedulerOutput) -> EmptyMetadata:
        return EmptyMetadata()

    def _ignore(self, *args: object, **kwargs: object) -> None:
        """No-op: it loads nothing, and its saves copy nothing."""

    set_xfer_handshake_metadata_pp_aware = _ignore
    update_state_after_alloc = _ignore
    start_load_kv = _ignore
    wait_for_layer_load = _ignore
    save_kv_layer = _ignore
    wait_for_save = _ignore
