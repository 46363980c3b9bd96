"""vLLM's connector with injected exceptions.

A function of ``TARGETS`` raises once if the file ``SIDE.NAME`` exists beside the server's log. It
removes the file, which shows that the fault has fired.
"""

from __future__ import annotations

import functools
import os
from pathlib import Path

from kvpoll.engines import identity
from kvpoll.engines.vllm import caches, loads, params
from kvpoll.engines.vllm import connector as vllm
from kvpoll.engines.vllm.connector import KvpollConnector
from kvpoll.harness.servers.server import DELAY
from kvpoll.runtime import DecodeEndpoint, DecodeTransfer, PrefillEndpoint, PrefillTransfer
from kvpoll.runtime.operations.metrics_export import Exporter

__all__ = ["KvpollConnector"]

TARGETS = [
    (params, "read"), (params, "for_decode"), (loads.Loads, "awaits_blocks"), (identity, "digest"),
    (caches.Caches, "pages"), (PrefillEndpoint, "admit"), (DecodeEndpoint, "admit"), (PrefillTransfer, "computed"),
    (PrefillTransfer, "send"), (PrefillTransfer, "release"), (DecodeTransfer, "publish"), (DecodeTransfer, "commit"),
    (DecodeEndpoint, "progressed"), (vllm, "snapshot"), (Exporter, "apply"),
]  # fmt: skip


def inject(owner, name):
    """Make a function of a module or class raise MemoryError when its file exists."""
    original = getattr(owner, name)

    @functools.wraps(original)
    def faulty(*arguments, **more):
        try:
            Path(os.environ[DELAY]).with_suffix(f".{name}").unlink()
        except FileNotFoundError:
            return original(*arguments, **more)
        raise MemoryError(f"injected into {name}")

    setattr(owner, name, faulty)


for target in TARGETS:
    inject(*target)
