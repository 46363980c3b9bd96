"""Decode dies unnoticed, and a successor takes its ports and addresses. No write may reach that."""

import ctypes
import mmap
import os
import time

import numpy as np
import pytest
from support.fleet import ONE_HOST, TRANSPORTS, Fleet, FleetEngine, Member
from support.host_engine import LAYOUT
from support.host_soak import until

from kvpoll.runtime import KVPool
from kvpoll.runtime.transports.agents import generations
from kvpoll.runtime.transports.interface import Region
from kvpoll.runtime.transports.tcp import transport as tcp

pytestmark = [pytest.mark.engines, pytest.mark.long]

PORT = 4000
POOL_ADDRESS = 0x6000_0000_0000
SCRATCH_ADDRESS = 0x6100_0000_0000
MAP_FIXED_NOREPLACE = 0x100000
AWAIT_FREE_PORTS = (
    f"timeout 30 sh -c 'while ss -Htan sport = {PORT} or sport = {PORT + 1} | grep -q .; "
    "do sleep 0.1; done'"
)
WRITE_S = 3.0
PATIENT = {"heartbeat_max_silent": 300, "heartbeat_max_failure": 300}


def region_at(address, nbytes):
    libc = ctypes.CDLL(None)
    libc.mmap.restype = ctypes.c_void_p
    flags = mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS | MAP_FIXED_NOREPLACE
    access = mmap.PROT_READ | mmap.PROT_WRITE
    mapped = libc.mmap(ctypes.c_void_p(address), ctypes.c_size_t(nbytes), access, flags, -1, 0)
    assert mapped == address
    memory = np.frombuffer((ctypes.c_uint8 * nbytes).from_address(address), np.uint8)
    return Region(address, nbytes, keep=memory)


class AlikeEngine(FleetEngine):
    """As decode, it always has the same ports. Its addresses repeat too, as on a GPU."""

    def __init__(self, report, side, transport, settings):
        if side == "decode":
            _fix_ports()
            if transport not in ONE_HOST:
                _fix_scratch()
                layout = LAYOUT.with_payload_room()
                self.layout = layout
                settings["pool"] = KVPool(layout, [region_at(POOL_ADDRESS, layout.total_bytes)])
            if transport == "libfabric":
                settings["options"] = {"fence": True}
        super().__init__(report, side, transport, settings)

    def data_ports(self):
        """Return the library's ports. Mooncake draws which of them answers handshakes."""
        agent = getattr(self.endpoint.transport, "agent", None)
        return {port for port in self.ports() if port < 7000}, getattr(agent, "_port", None)

    def changed_bytes(self):
        """Return how many pages, and bytes of the memory for connection tests, were written."""
        scratch = getattr(self.endpoint.transport, "scratch", None)
        in_scratch = 0 if scratch is None else np.count_nonzero(scratch.keep)
        return self.pages.written(list(self.pages.free)) + int(in_scratch)

    def mark_scratch(self):
        """Make prefill's connection tests write something that shows."""
        scratch = getattr(self.endpoint.transport, "scratch", None)
        if scratch is not None:
            scratch.keep[:] = 1


def _fix_ports():
    os.environ.update(
        UCX_TCP_PORT_RANGE=f"{PORT}-{PORT}",
        UCX_NET_DEVICES="eth0",
        MC_MIN_RPC_PORT=str(PORT),
        MC_MAX_RPC_PORT=str(PORT + 1),
        FI_TCP_PORT_LOW_RANGE=str(PORT),
        FI_TCP_PORT_HIGH_RANGE=str(PORT + 1),
    )
    # As in a new container, there is no record of the former ports.
    os.environ["XDG_STATE_HOME"] += f"-{os.getpid()}"
    receiver = tcp.Receiver
    tcp.Receiver = lambda space, lane, host, _, discards: receiver(
        space, lane, host, PORT, discards
    )


def _fix_scratch():
    initialize = generations.AgentTransport.__init__

    def with_fixed_scratch(transport, *arguments):
        initialize(transport, *arguments)
        transport.scratch = region_at(SCRATCH_ADDRESS, generations.SAMPLES_BYTES)
        transport.read_scratch = transport.scratch

    generations.AgentTransport.__init__ = with_fixed_scratch


class AlikeMember(Member):
    engine = AlikeEngine


class AlikeFleet(Fleet):
    host = AlikeMember

    def replace(self, decode):
        """Kill a decode rank, and start another in its place, on the same ports."""
        ports = decode.call("data_ports")
        for _ in range(20):
            decode.kill()
            decode.sh(AWAIT_FREE_PORTS)
            decode = decode.beside()
            self.members.append(decode)
            settings = {"numbers": self.numbers, "limits": {}, "skips_check": True}
            decode.start(
                "decode", self.transport, port=7900, bootstrap=decode.bootstrap, **settings
            )
            if decode.call("data_ports") == ports:
                return decode
        pytest.fail(f"no successor has got {ports}")


@pytest.mark.parametrize("connection", ["new", "used"])
@pytest.mark.parametrize("transport", TRANSPORTS)
def test_a_write_does_not_reach_a_successor(transport, connection):
    with AlikeFleet(transport, numbers=PATIENT) as fleet:
        prefill = fleet.add("prefill")
        decode = fleet.add("decode", prefill)
        # A real restart outlasts the dead process's sockets.
        decode.sh("cd /proc/sys/net/ipv4; echo 0 > tcp_max_tw_buckets; echo 1 > tcp_fin_timeout")
        if connection == "used":
            fleet.serve(prefill, decode)
        room = next(fleet.rooms)
        prefill.call("admit", {room: 3}, True)
        decode.call("admit", {room: 3})
        until(lambda: prefill.call("poll", room) == "WaitingForInput", "decode's pages")

        successor = fleet.replace(decode)
        prefill.call("mark_scratch")
        assert prefill.call("poll", room) == "WaitingForInput", "prefill has noticed nothing"
        prefill.call("send_held", room)
        time.sleep(WRITE_S)

        assert successor.call("changed_bytes") == 0
        # With shm, a write may succeed into the mapping of the dead process.
        if transport != "shm":
            assert prefill.call("collect").get(room) != "ok"
        fleet.serve(prefill, successor)
