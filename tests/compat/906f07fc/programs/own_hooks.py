"""Hooks of a scheduler and of the transport, as docs/hooks.md describes them."""

from kvpoll import sim
from kvpoll.sim.hooks import DecodeHooks, TransportHooks


class KeepsLastPage(DecodeHooks):
    """decode never frees the last page of a request"""

    def free(self, pair, pages):
        super().free(pair, pages[:-1])


class FirstWriteFails(TransportHooks):
    """the first write of a run fails"""

    def post(self, write):
        self.fail(write) if self.shared.setdefault("first", write) is write else super().post(write)


assert "R1" in [each.invariant for each in sim.run("happy", hooks=[KeepsLastPage]).violations]
assert sim.run("happy", hooks=[FirstWriteFails]).outcome.causes == {"transfer_error": 1}
