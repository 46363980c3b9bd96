"""The RDMA devices that the tests use, their counters, and the switch between them.

RDMA_DEVICES names two devices of this machine that reach each other: prefill's and decode's.
RDMA_SWITCH names a program with the commands of switch.sh. Tests that need to slow down or break
the link are skipped without one.
"""

import os
import subprocess
from pathlib import Path

import pytest

NICS = dict(zip(("prefill", "decode"), os.environ["RDMA_DEVICES"].split(","), strict=True))
SWITCH = os.environ.get("RDMA_SWITCH")
LOGS = Path(__file__).resolve().parents[3] / "out" / "rdma" / "logs"
PACKET_BYTES_MAX = 4096

TRANSPORTS = pytest.mark.parametrize("transport", ["nixl", "mooncake"])
NEEDS_SWITCH = pytest.mark.skipif(
    not SWITCH, reason="RDMA_SWITCH names no program that controls the link"
)


def packets() -> int:
    """How many RDMA packets decode's device has received, by its own counter."""
    port = Path("/sys/class/infiniband", NICS["decode"], "ports", "1")
    counters = port / "hw_counters" / "rcvd_pkts", port / "counters" / "port_rcv_packets"
    return int(next(filter(Path.exists, counters)).read_text())


def switch(*command: object) -> None:
    """Give the switch a command, if there is one."""
    if SWITCH:
        subprocess.run([SWITCH, *map(str, command)], check=True)
