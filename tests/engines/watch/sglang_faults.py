"""Faults for a stock SGLang server. Files in the parent of its KVPOLL_WATCH set them off.

* hold: the next write of Mooncake renames it to "held", and waits until that is removed.
* fail: the next write of Mooncake removes it, and fails.
* stall: each write of Mooncake waits until this is removed.
* slow: each of them takes 0.3 s more.
* lose: decode drops each status that prefill sends.
* crash: the bootstrap server stops.
* late: the bootstrap server starts only when this is removed.
"""

import contextlib
import os
import threading
import time
from importlib import import_module
from pathlib import Path

from sglang.srt.disaggregation.common.conn import CommonKVBootstrapServer, CommonKVManager
from sglang.srt.distributed.device_communicators.mooncake_transfer_engine import (
    MooncakeTransferEngine,
)

import_module("tools.confirm.nixl_on_cpu")

FOLDER = Path(os.environ["KVPOLL_WATCH"]).parent
transfer = MooncakeTransferEngine.batch_transfer_sync
run = CommonKVBootstrapServer.run
apply_status = CommonKVManager.apply_prefill_status


def transfer_when_released(*arguments, **options):
    while (FOLDER / "stall").exists():
        time.sleep(0.1)
    if (FOLDER / "slow").exists():
        time.sleep(0.3)
    with contextlib.suppress(FileNotFoundError):
        (FOLDER / "fail").unlink()
        return -1
    try:
        (FOLDER / "hold").rename(FOLDER / "held")
    except FileNotFoundError:
        return transfer(*arguments, **options)
    while (FOLDER / "held").exists():
        time.sleep(0.02)
    return transfer(*arguments, **options)


def apply_unless_lost(*arguments, **options):
    if not (FOLDER / "lose").exists():
        apply_status(*arguments, **options)


def run_until_crash(server):
    def crash():
        while not (FOLDER / "crash").exists():
            time.sleep(0.2)
        server.close()

    def run_late():
        while (FOLDER / "late").exists():
            time.sleep(0.2)
        run(server)

    if (FOLDER / "late").exists():
        threading.Thread(target=run_late, daemon=True).start()
    else:
        run(server)
    threading.Thread(target=crash, daemon=True).start()


MooncakeTransferEngine.batch_transfer_sync = transfer_when_released
CommonKVBootstrapServer.run = run_until_crash
CommonKVManager.apply_prefill_status = apply_unless_lost
