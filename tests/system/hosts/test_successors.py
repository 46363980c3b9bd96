"""Decode dies unnoticed, and a successor takes its ports and addresses. No write may reach that."""

import ctypes
import mmap
import os
import signal
import socket
import time
from pathlib import Path

import numpy as np
import pytest
from support import libfabric, processes
from support.fleet import ONE_HOST, TRANSPORTS, Fleet, FleetEngine, Member
from support.host_engine import LAYOUT
from support.host_soak import until

from kvpoll.runtime import KVPool
from kvpoll.runtime.system import own_host
from kvpoll.runtime.transports.agents import generations
from kvpoll.runtime.transports.interface import Region
from kvpoll.runtime.transports.mooncake.agent import MooncakeAgent
from kvpoll.runtime.transports.reading.paths import TwoPathTransport
from kvpoll.runtime.transports.tcp import transport as tcp

pytestmark = [pytest.mark.engines, pytest.mark.long]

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
SPARE_PORTS = range(PORT + 2, PORT + 40)
WRITE_S = 3.0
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


class AlikeMember(Member):
    engine = AlikeEngine


class AlikeFleet(Fleet):
    host = AlikeMember

    def restart(self, decode):
        """Kill a decode rank, and start another in its place."""
        decode.kill()
        decode.sh(AWAIT_FREE_PORTS)
        successor = decode.beside()
        self.members.append(successor)
        successor.start(
            "decode",
            self.transport,
            port=7900,
            bootstrap=decode.bootstrap,
            numbers=self.numbers,
            limits={},
            options=self.options,
            skips_check=True,
        )
        return successor

    def replace(self, decode):
        """Restart a decode rank until it has the same ports."""
        ports = decode.call("data_ports")
        for _ in range(20):
            decode = self.restart(decode)
            if decode.call("data_ports") == ports:
                return decode
        pytest.fail(f"no successor has got {ports}")


class PodEngine(AlikeEngine):
    """As decode, it keeps its shared memory, and only its first agent gets the usual ports."""

    def fix_ports(self):
        shared_memory = Path(os.environ["XDG_STATE_HOME"])
        shared_memory.mkdir(exist_ok=True)
        super().fix_ports()
        own_host.SHARED_MEMORY = shared_memory
        os.environ["MC_MAX_RPC_PORT"] = str(SPARE_PORTS[-1])
        occupied = [socket.create_server(("", port)) for port in SPARE_PORTS]
        close = MooncakeAgent.close

        def close_and_free_spare_ports(agent):
            close(agent)
            for listener in occupied:
                listener.close()

        MooncakeAgent.close = close_and_free_spare_ports


class PodMember(Member):
    engine = PodEngine


class PodFleet(AlikeFleet):
    host = PodMember


class AnyPortEngine(AlikeEngine):
    """A decode that reads needs more ports than the two fixed ones."""

    def fix_ports(self):
        pass


class AnyPortMember(Member):
    engine = AnyPortEngine


class AnyPortFleet(AlikeFleet):
    host = AnyPortMember


def hold_a_request(fleet, prefill, decode):
    """Admit a request whose KV prefill sends only on ``send_held``. Returns its room."""
    room = next(fleet.rooms)
    prefill.call("admit", {room: 3}, True)
    decode.call("admit", {room: 3})
    until(lambda: prefill.call("poll", room) == "WaitingForInput", "decode's pages")
    return room


@pytest.mark.parametrize("connection", ["new", "used"])
@pytest.mark.parametrize("transport", TRANSPORTS)
def test_a_write_does_not_reach_a_successor(transport, connection):
    with AlikeFleet(transport, numbers=PATIENT) as fleet:
        prefill = fleet.add("prefill")
        decode = fleet.add("decode", prefill)
        decode.sh(END_SOCKETS_SOON)
        if connection == "used":
            fleet.serve(prefill, decode)
        room = hold_a_request(fleet, prefill, decode)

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


def pause_a_write_for_a_restart(fleet, restart):
    """Pause prefill inside a write, restart decode, and resume prefill. Returns the successor."""
    prefill = fleet.add("prefill")
    decode = fleet.add("decode", prefill)
    decode.sh(END_SOCKETS_SOON)
    fleet.serve(prefill, decode)
    room = hold_a_request(fleet, prefill, decode)
    prefill.call("pause_inside_next_write")
    prefill.call("pause_inside_next_frame")
    prefill.call("send_held", room)
    until(lambda: processes.is_paused(prefill.worker.pid), "prefill's pause")

    successor = restart(decode)
    prefill.resume()
    until(lambda: room in prefill.call("collect"), "the end of the write")
    time.sleep(WRITE_S)  # Mooncake goes on writing after its error.
    return successor


@pytest.mark.parametrize("transport", ["nixl", *libfabric.IF_INSTALLED])
def test_a_write_that_was_paused_does_not_reach_a_successor_on_the_same_ports(transport):
    with AlikeFleet(transport, numbers=PATIENT) as fleet:
        successor = pause_a_write_for_a_restart(fleet, fleet.replace)
        assert successor.call("changed_bytes") == 0


@pytest.mark.parametrize(("options", "way"), [({}, "sends"), ({"tcp_fallback": False}, "reads")])
def test_by_default_no_kv_reaches_a_successor_over_mooncakes_tcp(options, way):
    with AlikeFleet("mooncake", numbers=PATIENT, options=DEFAULT | options) as fleet:
        successor = pause_a_write_for_a_restart(fleet, fleet.replace)
        assert successor.call("changed_bytes") == 0
        fleet.serve(fleet.members[0], successor)
        assert successor.call("ways") == {way}


def test_a_paused_mooncake_write_reaches_a_successor_that_has_no_record_of_its_ports():
    """Mooncake sends the rest of a batch over new connections.

    Only ``reads: false`` and a decode of 0.9.0 ask for such writes. The record is for them.
    """
    with AlikeFleet("mooncake", numbers=PATIENT) as fleet:
        successor = pause_a_write_for_a_restart(fleet, fleet.replace)
        assert successor.call("changed_bytes") > 0


def test_with_reads_mooncake_has_no_write_that_could_reach_a_successor():
    """Prefill would stop itself at its first write through the library, and serve nothing."""
    with AnyPortFleet("mooncake", options={"reads": True}) as fleet:
        prefill = fleet.add("prefill")
        prefill.call("pause_inside_next_write")
        decode = fleet.add("decode", prefill)
        fleet.serve(prefill, decode)

        successor = fleet.restart(decode)
        fleet.serve(prefill, successor)

        assert not processes.is_paused(prefill.worker.pid)


def test_a_paused_mooncake_write_misses_a_container_that_has_restarted_in_its_pod():
    with PodFleet("mooncake", numbers=PATIENT) as fleet:
        successor = pause_a_write_for_a_restart(fleet, fleet.restart)
        ports, _ = successor.call("data_ports")
        assert ports.isdisjoint({PORT, PORT + 1})
        assert successor.call("changed_bytes") == 0
