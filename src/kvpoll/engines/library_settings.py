"""Variables that NIXL or Mooncake reads once for the whole process, and that depend on what the engine does."""

from __future__ import annotations

import os
from collections.abc import Mapping
from typing import Any

from kvpoll.runtime.transports.nixl import ipc_cache


def before_model_loads(options: Mapping[str, Any]) -> None:
    """Loading a model can start UCX, as with vLLM's ``--enable-eplb``. options: the server's, completed."""
    if options["transport"] == "nixl":
        ipc_cache.choose_early(options.get("options", {}))


def for_extensible_cache(transport: str) -> None:
    """Like vLLM's MooncakeConnector, register its extensible cache by dma-buf, since nvidia_peermem may refuse it."""
    if transport == "mooncake":
        os.environ.setdefault("WITH_NVIDIA_PEERMEM", "0")
