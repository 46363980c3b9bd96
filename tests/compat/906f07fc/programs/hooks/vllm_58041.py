"""vllm-project/vllm#58041: prefill holds finished KV for a decode engine whose scheduler
is paused.
"""

from kvpoll.sim.hooks import Message, TransportHooks

INTERVAL_S = 5.0


class RenewsWhilePaused(TransportHooks):
    """a background thread renews a request whether or not the scheduler runs"""

    def __init__(self) -> None:
        self.renewing: set[int] = set()

    def send(self, message: Message) -> None:
        super().send(message)
        if message.name == "KeepAlive" and message.room not in self.renewing:
            self.renewing.add(message.room)
            self.after(INTERVAL_S, self._renew, message)
        elif message.name in ("Metadata", "Abort"):
            self.renewing.discard(message.room)

    def _renew(self, message: Message) -> None:
        if message.room in self.renewing:
            super().send(message)
            self.after(INTERVAL_S, self._renew, message)
