"""A fault for SGLang's servers: while a file exists, a function of the adapter raises on a rank.

The file is ``raise.SIDE.RANK.NAME`` beside the logs, where RANK counts TP ranks and stages.
``raised.NAME`` appears when it has happened. The endpoint's own thread is never affected.

A rank removes the file ``export.SIDE.RANK.metrics`` once /metrics has all that it had counted when
the file appeared.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from engines.sglang.injected import multiprocess_metrics  # noqa: F401
from sglang.srt.runtime_context import get_disagg, get_parallel

from kvpoll.engines.sglang import backend as sglang
from kvpoll.engines.sglang import caches, quarantine, recompute, releases, reporting, stages
from kvpoll.harness.servers.server import DELAY
from kvpoll.runtime import DecodeEndpoint, PrefillEndpoint
from kvpoll.runtime.api.decode_transfer import DecodeTransfer
from kvpoll.runtime.api.endpoint import Endpoint
from kvpoll.runtime.api.prefill_transfer import PrefillTransfer
from kvpoll.runtime.api.transfer import Transfer

THREADS = ("MainThread", "kvpoll metrics", "kvpoll recompute")


def own_file(verb: str, name: str) -> Path:
    """Return this rank's control file ``VERB.SIDE.RANK.NAME``."""
    parallel = get_parallel()
    rank = parallel.pp_rank * parallel.tp_size + parallel.tp_rank
    side = get_disagg().disaggregation_mode
    return Path(os.environ[DELAY]).with_name(f"{verb}.{side}.{rank}.{name}")


def confirmed_snapshot(*arguments: Any, take: Any = reporting.snapshot) -> Iterator[Any]:
    """A generator, so that its end runs after the exporter has applied the last sample."""
    file = own_file("export", "metrics")
    was_asked = file.exists()
    yield from take(*arguments)
    if was_asked:
        file.unlink()


def raising(name: str, function: Any) -> Any:
    """Wrap a function, so that it raises in ``THREADS`` while this name's file exists."""

    def call(*arguments: Any, **more: Any) -> Any:
        if threading.current_thread().name.startswith(THREADS):
            file = own_file("raise", name)
            if file.exists():
                # only once: while a stage can report nothing, only a timeout ends the request
                if name == "report":
                    file.unlink()
                file.with_name(f"raised.{name}").touch()
                raise RuntimeError(f"injected into {name}")
        return function(*arguments, **more)

    return call


def raising_store(parallel: Any, make: Any = releases.stage_store) -> Any:
    """Return the pipeline stages' store, with the faults "report" and "collect"."""
    store = make(parallel)
    store.get = raising("report", store.get)
    store.collect = raising("collect", store.collect)
    return store


reporting.snapshot = confirmed_snapshot
for owner, names in (
    (Transfer, "poll abort release"),
    (PrefillTransfer, "send"),
    (DecodeTransfer, "publish commit"),
    (PrefillEndpoint, "admit"),
    (DecodeEndpoint, "admit"),
    (Endpoint, "progressed"),
    (caches.Rows, "start_reading write"),
    (sglang, "prompt_digest"),
    (reporting, "snapshot"),
    (sglang.Sender, "_total_bytes"),
    (quarantine.Quarantine, "watch"),
    (quarantine, "free_in_group"),
    (recompute, "_post"),
    (stages.Verdicts, "merge"),
):
    for each in names.split():
        setattr(owner, each, raising(each, getattr(owner, each)))
Transfer.has_returned_pages = property(raising("pages_free", Transfer.has_returned_pages.fget))
quarantine.copy = SimpleNamespace(copy=raising("copy", quarantine.copy.copy))
releases.stage_store = raising_store
