"""vLLM's prefill sends its blocks as the room number asks, and the engine's order is
written down.
"""

from typing import Any

from engines.support.page_bytes import note, spoiled

from kvpoll.engines.vllm.connector import KvpollConnector


class SpoiledConnector(KvpollConnector):
    """Everything else is right."""

    def request_finished_all_groups(self, request: Any, block_ids: Any) -> Any:
        rid = request.request_id
        room = self.sends.sends[rid].room if rid in self.sends.sends else 0
        answer = super().request_finished_all_groups(request, block_ids)
        if rid in self.next_step.send:
            (numbers,), prompt = self.next_step.send[rid]
            note(self.extra["trace"], room, "order", numbers)
            self.next_step.send[rid] = [[*spoiled(room, numbers)]], prompt
        return answer
