"""Faults for a stock SGLang server. Files beside its log set them off.

* truncate: each write of Mooncake moves only half of its bytes.
* fail: each write fails.
* hold: each write waits.
* late: the bootstrap server does not start until this file is removed.
"""

import os
import tempfile
import threading
import time
from importlib import import_module
from pathlib import Path

from prometheus_client import values
from sglang.srt.disaggregation.common.conn import CommonKVBootstrapServer
from sglang.srt.distributed.device_communicators.mooncake_transfer_engine import (
    MooncakeTransferEngine,
)

from kvpoll.harness.servers.server import DELAY

import_module("tools.confirm.nixl_on_cpu")

FOLDER = Path(os.environ[DELAY]).parent
AUX_BYTES_MAX = 4096

# The fork server has imported the library without this, so the schedulers' metrics would be lost.
os.environ["PROMETHEUS_MULTIPROC_DIR"] = tempfile.mkdtemp(dir=FOLDER)
values.ValueClass = values.MultiProcessValue()

transfer = MooncakeTransferEngine.batch_transfer_sync
run = CommonKVBootstrapServer.run


def faulty_transfer(engine, session, sources, targets, lengths, *more, **options):
    while (FOLDER / "hold").exists():
        time.sleep(0.2)
    if (FOLDER / "fail").exists():
        return -1
    if (FOLDER / "truncate").exists():
        lengths = [length // 2 if length > AUX_BYTES_MAX else length for length in lengths]
    return transfer(engine, session, sources, targets, lengths, *more, **options)


def run_late(server):
    def wait_and_run():
        while (FOLDER / "late").exists():
            time.sleep(0.2)
        run(server)

    if (FOLDER / "late").exists():
        threading.Thread(target=wait_and_run, daemon=True).start()
    else:
        run(server)


MooncakeTransferEngine.batch_transfer_sync = faulty_transfer
CommonKVBootstrapServer.run = run_late
