"""Transfers one request between two processes and compares the bytes:
``python byte_transfer.py tcp|shm``.

Needs only an installed kvpoll. Prints one JSON line with what was used.
"""

import fcntl
import json
import os
import subprocess
import sys
import threading

import numpy as np

from kvpoll.runtime import (
    BootstrapServer,
    DecodeEndpoint,
    KVPoll,
    Layout,
    PrefillEndpoint,
    Settings,
)
from kvpoll.spec.protocol import load

LAYOUT = Layout(
    layers=(0, 1), pages=64, page_tokens=16, heads=8, head_dim=128, rows=4, weights="test"
)
SOURCE, TARGET = range(40), range(63, 23, -1)
ROOM, LIMIT_S = 4711, 60.0
F_GET_SEALS = 1034


def page(plane: int, index: int) -> np.ndarray:
    return np.random.default_rng([plane, index]).integers(0, 256, LAYOUT.page_bytes, np.uint8)


def prefill(transport: str, address: str) -> None:
    with PrefillEndpoint(Settings(LAYOUT, bootstrap=address, transport=transport)) as endpoint:
        for number, plane in enumerate(LAYOUT.planes):
            for index, at in enumerate(SOURCE):
                endpoint.pool.put(*plane, at, page(number, index))
        endpoint.wait_registered(LIMIT_S)
        print("registered", flush=True)
        source = endpoint.admit(ROOM)
        assert source.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S) == KVPoll.WaitingForInput, (
            source.failure
        )
        source.send(list(SOURCE), last=True)
        assert source.wait(timeout_s=LIMIT_S) == KVPoll.Success, source.failure
        print(
            json.dumps([each.name for each in threading.enumerate() if "-to-" in each.name]),
            flush=True,
        )
        sys.stdin.read()


def decode(transport: str) -> dict[str, object]:
    with (
        BootstrapServer(load(), load().profile("reference"), port=0) as server,
        DecodeEndpoint(
            Settings(LAYOUT, name="D", transport=transport, skip_checks=["prompt"])
        ) as endpoint,
        subprocess.Popen(
            [sys.executable, "-P", sys.argv[0], transport, server.address],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
        ) as other,
    ):
        assert other.stdout is not None and other.stdout.readline() == b"registered\n"
        target = endpoint.admit(ROOM, server.address)
        assert target.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S) == KVPoll.WaitingForInput, (
            target.failure
        )
        target.publish(list(TARGET))
        assert target.wait(timeout_s=LIMIT_S) == KVPoll.Success, target.failure
        is_same = all(
            np.array_equal(endpoint.pool.get(*plane, at), page(number, index))
            for number, plane in enumerate(LAYOUT.planes)
            for index, at in enumerate(TARGET)
        )
        files = [region.file for region in endpoint.pool.regions() if region.file is not None]
        return {
            "same_bytes": is_same,
            "transport": endpoint.transport.name,
            "writer_threads": json.loads(other.stdout.readline()),
            "seals": [fcntl.fcntl(file, F_GET_SEALS) for file in files],
            "inherited": any(map(os.get_inheritable, files)),
            "defects": endpoint.health()["defects"],
        }


if __name__ == "__main__":
    if len(sys.argv) > 2:
        prefill(*sys.argv[1:])
    else:
        print(json.dumps(decode(sys.argv[1])))
