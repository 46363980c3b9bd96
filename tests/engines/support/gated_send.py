"""A fault for prefill in either engine: a transfer stops halfway through its last pages.

It stays stopped while the file ``gate`` exists. ``gate.ROOM`` does the same to one request, and
``held`` appears when a transfer has stopped. The first half is written as usual, and the endpoint's
thread goes on. The files are in the folder of the trace.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

from kvpoll.runtime.api.prefill_transfer import PrefillTransfer
from kvpoll.runtime.pools.page_list import page_list

send = PrefillTransfer.send


def send_gated(self: PrefillTransfer, pages: Any, last: bool = False, **more: Any) -> bool:
    gate = Path(self.endpoint.settings.trace).with_name("gate")
    pages = tuple(page_list(pages))
    room_gate = gate.with_name(f"gate.{self.room}")
    if room_gate.exists():
        gate = room_gate
    if not last or len(pages) < 2 or not gate.exists():
        return send(self, pages, last, **more)
    half = len(pages) // 2
    send(self, pages[:half], after=more.get("after"))
    gate.with_name("held").touch()
    more["after"] = lambda: not gate.exists()
    return send(self, pages[half:], True, **more)


PrefillTransfer.send = send_gated
