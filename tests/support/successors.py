"""A decode engine whose restarts have the same ports and addresses."""

import ctypes
import mmap
import os
import signal
import time
from pathlib import Path

import numpy as np

from kvpoll.runtime import KVPool
from kvpoll.runtime.system import own_host
from kvpoll.runtime.transports.agents import generations
from kvpoll.runtime.transports.interface import Region
from kvpoll.runtime.transports.reading.paths import TwoPathTransport
from kvpoll.runtime.transports.tcp import transport as tcp
from support.fleet import ONE_HOST, FleetEngine
from support.host_engine import LAYOUT

PORT = 4000
OFFER_PORT = 3999
POOL_ADDRESS = 0x6000_0000_0000
SCRATCH_ADDRESS = 0x6100_0000_0000
MAP_FIXED_NOREPLACE = 0x100000
AWAIT_FREE_PORTS = (
    f"timeout 30 sh -c 'while ss -Htan sport ge {OFFER_PORT} and sport le {PORT + 1} | grep -q .; "
    "do sleep 0.1; done'"
)
END_SOCKETS_SOON = "cd /proc/sys/net/ipv4; echo 0 > tcp_max_tw_buckets; echo 1 > tcp_fin_timeout"
"""A real restart outlasts the dead process's sockets."""
ANSWER_S = 0.3
"""Time for a process to answer the test before it stops itself."""
DEFAULT = {"reads": None}
"""Undoes the option with which ``HostEngine`` has Mooncake write."""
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
            self.fix_ports()
            if transport not in ONE_HOST:
                _fix_scratch()
                layout = LAYOUT.with_payload_room()
                self.layout = layout
                settings["pool"] = KVPool(layout, [region_at(POOL_ADDRESS, layout.total_bytes)])
            if transport == "libfabric":
                settings["options"] = {"fence": True}
        super().__init__(report, side, transport, settings)

    def fix_ports(self):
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
        own_host.SHARED_MEMORY = Path(os.environ["XDG_STATE_HOME"])
        TwoPathTransport._offer_ports = lambda self: [OFFER_PORT]
        receiver = tcp.Receiver
        tcp.Receiver = lambda space, lane, host, _, discards: receiver(
            space, lane, host, PORT, discards
        )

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

    def pause_inside_next_write(self):
        """Have this process stop itself after its check of the owner, before the library's call."""
        agent = self.endpoint.transport.agent
        start = agent.start

        def paused_first(body, part, is_read, is_test=False):
            if not is_read:
                agent.start = start
                time.sleep(ANSWER_S)
                signal.raise_signal(signal.SIGSTOP)
            return start(body, part, is_read, is_test)

        agent.start = paused_first

    def pause_inside_next_frame(self):
        """Have this process stop itself just before it sends a frame of kvpoll's tcp."""
        begin = tcp.TcpPeer.begin

        def paused_first(*arguments):
            tcp.TcpPeer.begin = begin
            time.sleep(ANSWER_S)
            signal.raise_signal(signal.SIGSTOP)
            return begin(*arguments)

        tcp.TcpPeer.begin = paused_first


def _fix_scratch():
    initialize = generations.AgentTransport.__init__

    def with_fixed_scratch(transport, *arguments):
        initialize(transport, *arguments)
        transport.scratch = region_at(SCRATCH_ADDRESS, generations.SAMPLES_BYTES)
        transport.read_scratch = transport.scratch

    generations.AgentTransport.__init__ = with_fixed_scratch
