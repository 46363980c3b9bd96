"""A fault for SGLang's prefill: while a file exists, one TP rank blocks before it posts a write.

Only the endpoint's thread blocks. The scheduler and the other ranks continue, and the write lands
late. Decode cannot refuse it, as with a one-sided transport.
"""

from __future__ import annotations

import time
from pathlib import Path
from typing import Any

from kvpoll.engines.sglang.backend import Manager
from kvpoll.runtime.transports.interface import TransportError

start = Manager.__init__


def start_with_gate(self: Manager, *arguments: Any) -> None:
    """Start a manager whose writes obey files beside the trace.

    While ``hold.tp<rank>`` exists, the rank's writes block, and it creates ``held.tp<rank>``. While
    ``fail.tp<rank>`` exists, they fail.
    """
    start(self, *arguments)
    settings = self.endpoint.settings
    transport = self.endpoint.transport
    folder = Path(settings.trace).parent
    post = transport.post

    def post_late(*write: Any) -> Any:
        while (folder / f"hold.tp{settings.tp}").exists():
            (folder / f"held.tp{settings.tp}").touch()
            time.sleep(0.02)
        if (folder / f"fail.tp{settings.tp}").exists():
            raise TransportError("refused by the test")
        return post(*write)

    transport.post = post_late
    self.endpoint.host.refuse = lambda *room: False


Manager.__init__ = start_with_gate  # type: ignore[method-assign,assignment]
