"""Fault for prefill in either engine: while the file ``gate`` exists, a transfer stops halfway
through its last pages.

``gate.ROOM`` does the same to one request, and ``held`` appears when a transfer has stopped. The
first half is written as usual, and the endpoint's thread goes on. The files are in the folder of
the trace.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

from kvpoll.runtime.api.prefill_transfer import PrefillTransfer
from kvpoll.runtime.pools.page_list import page_list

send = PrefillTransfer.send


def send_gated(self: PrefillTransfer, pages: Any, last: bool = False, **more: Any) -> bool:
    gate, pages = Path(self.endpoint.settings.trace).with_name("gate"), tuple(page_list(pages))
    if (own := gate.with_name(f"gate.{self.room}")).exists():
        gate = own
    if not last or len(pages) < 2 or not gate.exists():
        return send(self, pages, last, **more)
    send(self, pages[: len(pages) // 2], after=more.get("after"))
    gate.with_name("held").touch()
    return send(self, pages[len(pages) // 2 :], True, **more | {"after": lambda: not gate.exists()})


PrefillTransfer.send = send_gated
