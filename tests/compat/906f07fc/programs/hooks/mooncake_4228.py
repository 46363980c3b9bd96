"""kvcache-ai/Mooncake#4228: the synchronous wrapper submits a failed batch again, and reports the
second result.
"""

from kvpoll.sim.hooks import Outcome, TransportHooks, Write


class ResubmitsFailedWrite(TransportHooks):
    """a failed write is submitted again while the first submission may still be running"""

    def ended(self, write: Write, outcome: Outcome) -> None:
        if write.tries > 1 or outcome == "completed":
            super().ended(write, outcome)
        elif outcome == "failed":
            self.mark("resubmitted")
            self.submit(write)
