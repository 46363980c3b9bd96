"""The fallback tcp takes the interface that UCX_NET_DEVICES names.

Loopback stands for the control network.
"""

import ctypes
import re
import subprocess

import pytest
from support.emulated_cuda import driver
from system.cuda.cuda_ranks import LAYOUT, Cluster, paths

pytestmark = [
    pytest.mark.engines,
    pytest.mark.skipif(not driver.FOLDER, reason="make test-cuda installs the libraries"),
]

ADDRESS = "10.9.0.1"
CLONE_NEWNS = 0x20000


def run(command):
    return subprocess.check_output(command.split(), text=True)


@pytest.fixture
def data_interface():
    assert not run("ip route show default"), "only in a network namespace of its own"
    run("ip link add data type veth peer name other")
    run(f"ip address add {ADDRESS}/24 dev data")
    run("ip link set data up")
    run("ip link set other up")
    yield "data"
    run("ip link delete data")


def with_own_sysfs():
    """UCX looks for interfaces in /sys, which shows the namespace in which it was mounted."""
    assert ctypes.CDLL(None).unshare(CLONE_NEWNS) == 0
    run("mount --make-rprivate /")
    run("mount -t sysfs sysfs /sys")


@pytest.mark.parametrize("is_usable", [True, False])
def test_kv_takes_the_named_interface_or_decode_warns(tmp_path, data_interface, is_usable):
    devices = data_interface if is_usable else "^lo"
    variables = {"UCX_TLS": "tcp,cuda_copy", "UCX_NET_DEVICES": devices}
    with Cluster(tmp_path, "nixl", variables) as cluster:
        prefill = cluster.prefill(prepare=with_own_sysfs)
        decode = cluster.decode(prepare=with_own_sysfs, node=9)
        decode.call("health")
        has_warned = "WARNING:kvpoll.runtime:event=fallback_network" in decode.place.log.read_text()
        assert has_warned != is_usable
        assert cluster.serve(prefill, decode, pages=120) == {"ok"}
        assert paths(decode) == ["tcp"]
        counts = re.findall(r"bytes_received:(\d+)", run(f"ss -tinH src {ADDRESS}"))
        has_carried_kv = sum(map(int, counts)) >= 120 * len(LAYOUT.planes) * LAYOUT.page_bytes
        assert has_carried_kv == is_usable
