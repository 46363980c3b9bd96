"""A third party's connector with a planted bug."""

from __future__ import annotations

from typing import Any

from vllm.distributed.kv_transfer.kv_connector.v1.nixl import NixlConnector


class CarelessConnector(NixlConnector):
    """Reports a failed load as complete."""

    def get_transfer_results(self, finished_req_ids: set[str]) -> Any:
        results = super().get_transfer_results(finished_req_ids)
        results.failed_recving = set()
        return results

    def get_block_ids_with_load_errors(self) -> set[int]:
        return set()
