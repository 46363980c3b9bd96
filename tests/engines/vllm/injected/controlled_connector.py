"""vLLM's connector in a process that records its pages, controlled by files beside the trace.

* ``unsent``: prefill leaves out the layer whose id the file holds.
* ``hold``: prefill posts one more write, and blocks before the next. It then creates ``held``.
* ``digest.<n>``: each decode rank writes a digest of all its KV memory to ``<n>.tp<rank>``.
"""

from __future__ import annotations

import hashlib
import os
import threading
import time
from pathlib import Path
from typing import Any

from engines.support import page_probe
from engines.vllm.injected.unsent_layers import leaving_out

from kvpoll.engines.vllm import connector as vllm
from kvpoll.harness.servers.server import DELAY
from kvpoll.runtime.pools.plan import Copier
from kvpoll.runtime.pools.pool import bytes_of

FOLDER = Path(os.environ[DELAY]).parent

os.environ["VLLM_SERVER_DEV_MODE"] = "1"  # for /sleep
page_probe.install()
Copier.plan = leaving_out(lambda: [int(each.read_text()) for each in FOLDER.glob("unsent")])


class KvpollConnector(vllm.KvpollConnector):
    """Without the files it is the usual connector. Its scheduler logs its class."""

    def __init__(self, vllm_config: Any, role: Any, kv_cache_config: Any) -> None:
        super().__init__(vllm_config, role, kv_cache_config)
        if self.scheduler.wrapped is not None:
            print(f"scheduled by {type(self.scheduler.wrapped).__name__}", flush=True)

    def register_kv_caches(self, kv_caches: dict[str, Any]) -> None:
        super().register_kv_caches(kv_caches)
        if self.sender is not None:
            hold_second_write(self.sender.endpoint.transport)
        if self.receiver is not None:
            threading.Thread(
                target=write_digests, args=(self.receiver.endpoint.pool,), daemon=True
            ).start()


def hold_second_write(transport: Any) -> None:
    """While the file ``hold`` exists, let one write pass and block the next."""
    post = transport.post
    hold = FOLDER / "hold"
    has_one_passed = False

    def post_late(*write: Any) -> Any:
        nonlocal has_one_passed
        while has_one_passed and hold.exists():
            (FOLDER / "held").touch()
            time.sleep(0.02)
        has_one_passed = hold.exists()
        return post(*write)

    transport.post = post_late


def write_digests(pool: Any) -> None:
    """Answer each file ``digest.<n>`` once, for as long as the process lives."""
    while True:
        for request in FOLDER.glob("digest.*"):
            number = request.suffix.removeprefix(".")
            answer = FOLDER / f"{number}.tp{pool.layout.tp_rank}"
            if answer.exists():
                continue
            *kv_regions, _aux_rows = pool.regions()
            digests = [hashlib.sha1(bytes_of(region)).hexdigest() for region in kv_regions]
            # The rename keeps the test from reading half an answer.
            partial = FOLDER / f"partial.{os.getpid()}"
            partial.write_text(str(digests))
            partial.rename(answer)
        time.sleep(0.1)
