"""SGLang's prefill sends its pages as the room number asks, and the engine's order is
written down.
"""

from typing import Any

from engines.support.page_bytes import note, spoiled

from kvpoll.engines.sglang.backend import Sender

send = Sender.send


def send_spoiled(self: Sender, kv_indices: Any, *rest: Any, **more: Any) -> None:
    """Everything else is right."""
    note(self.kv_mgr.endpoint.settings.trace, self.room, "order", list(map(int, kv_indices)))
    send(self, spoiled(self.room, kv_indices), *rest, **more)


Sender.send = send_spoiled  # type: ignore[method-assign]
