"""Prefill is paused inside a write while decode restarts with the same ports and addresses."""

import ctypes
import os
import time
from importlib import import_module

from support import processes
from support.host_soak import until
from support.successors import (
    AWAIT_FREE_PORTS,
    DEFAULT,
    END_SOCKETS_SOON,
    PATIENT,
    AlikeEngine,
)
from system.rdma.fabric import packets
from system.rdma.rdma_hosts import NUMBERS, Engine, RdmaHost, RdmaNetwork

RESTARTS_MAX = 20
LATE_WRITES_S = 10.0


def reload_mooncakes_variables():
    """Mooncake has read them when the fork server imported it."""
    library = ctypes.CDLL(import_module("mooncake.engine").__file__)
    config = library["_ZN8mooncake12globalConfigEv"]
    config.restype = ctypes.c_void_p
    library["_ZN8mooncake16loadGlobalConfigERNS_12GlobalConfigE"](ctypes.c_void_p(config()))


class AlikeRdmaEngine(AlikeEngine, Engine):
    def fix_ports(self):
        super().fix_ports()
        del os.environ["UCX_NET_DEVICES"], os.environ["UCX_TCP_PORT_RANGE"]
        reload_mooncakes_variables()

    def handshake_port(self):
        _, port = self.data_ports()
        return port


class AlikeHost(RdmaHost):
    engine = AlikeRdmaEngine


class AlikeNetwork(RdmaNetwork):
    host = AlikeHost


def start(host, side, transport, options):
    host.start(side, transport, numbers=NUMBERS | PATIENT, limits={}, options=options)


def serve(prefill, decode, room):
    before = packets()
    for host in (prefill, decode):
        host.call("admit", {room: 3})
    assert until(lambda: decode.call("collect").get(room), "the request's end") == "ok"
    assert packets() > before


def pause_a_write_for_a_restart(network, transport, way, options=DEFAULT):
    """Return the hosts of prefill and of the successor, after the write has ended."""
    prefill, decode = network.add_host(), network.add_host()
    decode.sh(END_SOCKETS_SOON)
    start(prefill, "prefill", transport, options)
    start(decode, "decode", transport, options)
    serve(prefill, decode, room=1)
    assert decode.call("ways") == {way}
    port = decode.call("handshake_port")

    prefill.call("admit", {2: 3}, True)
    decode.call("admit", {2: 3})
    until(lambda: prefill.call("poll", 2) == "WaitingForInput", "decode's pages")
    prefill.call("pause_inside_next_write" if way == "writes" else "pause_inside_next_frame")
    prefill.call("send_held", 2)
    until(lambda: processes.is_paused(prefill.worker.pid), "prefill's pause")

    for _ in range(RESTARTS_MAX):
        decode.kill()
        decode.sh(AWAIT_FREE_PORTS)
        decode.start(
            "decode", transport, numbers=NUMBERS, limits={}, options=options, skips_check=True
        )
        if decode.call("handshake_port") == port:
            break
    assert decode.call("handshake_port") == port

    prefill.resume()
    until(lambda: 2 in prefill.call("collect"), "the end of the write")
    time.sleep(LATE_WRITES_S)
    return prefill, decode


def test_a_paused_nixl_write_does_not_reach_a_successor():
    with AlikeNetwork() as network:
        prefill, successor = pause_a_write_for_a_restart(network, "nixl", "writes")
        assert successor.call("changed_bytes") == 0
        serve(prefill, successor, room=3)


def test_under_the_defaults_no_mooncake_transfer_reaches_a_successor():
    with AlikeNetwork() as network:
        prefill, successor = pause_a_write_for_a_restart(network, "mooncake", "reads")
        assert successor.call("changed_bytes") == 0
        serve(prefill, successor, room=3)


def test_a_paused_mooncake_write_reaches_a_successor_that_has_no_record_of_its_ports():
    """Mooncake retries the write with the keys of whoever listens on that port now."""
    with AlikeNetwork() as network:
        _, successor = pause_a_write_for_a_restart(network, "mooncake", "writes", {"reads": False})
        assert successor.call("changed_bytes") > 0
