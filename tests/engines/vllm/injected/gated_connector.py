"""vLLM's connector with faults that a test turns on by creating files beside the trace.

``slow.prefill`` and ``slow.decode``: every forward pass of that server takes STEP_S longer.
``unfenced.tp<rank>``: that decode rank cannot refuse late writes, as with a one-sided transport.
Each worker writes the location of its kvpoll to ``source.<side>``.
"""

from __future__ import annotations

import os
import time
from pathlib import Path
from typing import Any

import kvpoll
from kvpoll.engines.vllm.connector import KvpollConnector

STEP_S = 0.5
os.environ["VLLM_SERVER_DEV_MODE"] = "1"  # for /pause


class GatedConnector(KvpollConnector):
    """Without the files it is the usual connector."""

    def register_kv_caches(self, kv_caches: dict[str, Any]) -> None:
        super().register_kv_caches(kv_caches)
        endpoint, folder = self.workers[0].endpoint, Path(self.extra["trace"]).parent
        self.slow = folder / f"slow.{endpoint.side}"
        (folder / f"source.{endpoint.side}").write_text(kvpoll.__file__)
        unfenced, refuse = folder / f"unfenced.tp{endpoint.settings.tp}", endpoint.host.refuse
        endpoint.host.refuse = lambda *room: not unfenced.exists() and refuse(*room)

    def start_load_kv(self, forward_context: Any, **kwargs: Any) -> None:
        if self._get_connector_metadata().has_forward and self.slow.exists():
            time.sleep(STEP_S)
        super().start_load_kv(forward_context, **kwargs)
