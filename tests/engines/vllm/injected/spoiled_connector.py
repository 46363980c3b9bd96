"""Makes vLLM's prefill send its blocks with the mistake that the room's number selects."""

from typing import Any

from engines.support.page_bytes import note, spoiled

from kvpoll.engines.vllm.connector import KvpollConnector


class SpoiledConnector(KvpollConnector):
    """Records the engine's order of the blocks, and then spoils it. Everything else is right."""

    def request_finished_all_groups(self, request: Any, block_ids: Any) -> Any:
        rid = request.request_id
        room = self.sends.sends[rid].room if rid in self.sends.sends else 0
        answer = super().request_finished_all_groups(request, block_ids)
        if rid in self.next_step.send:
            (blocks,), prompt = self.next_step.send[rid]
            note(self.extra["trace"], room, "order", blocks)
            self.next_step.send[rid] = [[*spoiled(room, blocks)]], prompt
        return answer
