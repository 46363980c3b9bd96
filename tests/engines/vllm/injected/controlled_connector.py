"""vLLM's connector in a process that records its pages, with controls that are files beside the
trace.

``unsent``: prefill leaves out the layer whose id it holds. ``hold``: prefill posts one more write
and blocks before the next, which creates ``held``. ``digest.<n>``: each decode rank writes a digest
of all its KV memory to ``<n>.tp<rank>``.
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
    post, passed = transport.post, []

    def post_late(*write: Any) -> Any:
        while passed and (FOLDER / "hold").exists():
            (FOLDER / "held").touch()
            time.sleep(0.02)
        passed[:] = [write] * (FOLDER / "hold").exists()
        return post(*write)

    transport.post = post_late


def write_digests(pool: Any) -> None:
    while True:
        for asked in FOLDER.glob("digest.*"):
            if not (answer := FOLDER / f"{asked.suffix[1:]}.tp{pool.layout.tp_rank}").exists():
                digests = [
                    hashlib.sha1(bytes_of(region)).hexdigest() for region in pool.regions()[:-1]
                ]
                (partial := FOLDER / f"partial.{os.getpid()}").write_text(str(digests))
                partial.rename(answer)
        time.sleep(0.1)
