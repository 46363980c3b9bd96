"""vLLM's prefill sends its blocks as the room number asks, and the engine's order is
written down.
"""

from typing import Any

from page_bytes import note, spoiled

from kvpoll.engines.vllm.connector import KvpollConnector


class SpoiledConnector(KvpollConnector):
    """Everything else is right."""

    def request_finished_all_groups(self, request: Any, block_ids: Any) -> Any:
        rid = request.request_id
        room = self.offers.offers[rid].room if rid in self.offers.offers else 0
        answer = super().request_finished_all_groups(request, block_ids)
        if rid in self.orders.send:
            (numbers,), prompt = self.orders.send[rid]
            note(self.extra["trace"], room, "order", numbers)
            self.orders.send[rid] = [[*spoiled(room, numbers)]], prompt
        return answer
