"""Makes SGLang's prefill send its pages with the mistake that the room's number selects."""

from typing import Any

from engines.support.page_bytes import note, spoiled

from kvpoll.engines.sglang.backend import Sender

send = Sender.send


def send_spoiled(self: Sender, kv_indices: Any, *rest: Any, **more: Any) -> None:
    """Record the engine's order of the pages, and then spoil it. Everything else is right."""
    note(self.kv_mgr.endpoint.settings.trace, self.room, "order", list(map(int, kv_indices)))
    send(self, spoiled(self.room, kv_indices), *rest, **more)


Sender.send = send_spoiled  # type: ignore[method-assign]
