"""A connector that breaks the rules of vLLM's interface, for the fuzzer to find."""

from vllm.distributed.kv_transfer.kv_connector.v1.nixl import NixlConnector


class BreaksRules(NixlConnector):
    """The room of a request selects the mistake."""

    again = frozenset()

    def get_num_new_matched_tokens(self, request, computed):
        right = super().get_num_new_matched_tokens(request, computed)
        return {"7005": (0, True), "7006": (9, False)}.get(
            request.request_id.partition("room")[2][:4], right
        )

    def request_finished_all_groups(self, request, blocks):
        return (
            (False, None)
            if "7004" in request.request_id
            else super().request_finished_all_groups(request, blocks)
        )

    def get_transfer_results(self, finished):
        results = super().get_transfer_results(finished)
        again, self.again = (
            self.again,
            {each for each in results.finished_sending if "7002" in each},
        )
        results.finished_sending |= again | {
            each for each in results.finished_recving if "7003" in each
        }
        results.finished_recving |= {each for each in finished if "7004" in each}
        return results
