"""Decode dies unnoticed, and a successor takes its ports and addresses. No write may reach that."""

import os
import socket
import time
from pathlib import Path

import pytest
from support import libfabric, processes
from support.fleet import TRANSPORTS, Fleet, Member
from support.host_soak import until
from support.successors import (
    AWAIT_FREE_PORTS,
    DEFAULT,
    END_SOCKETS_SOON,
    PATIENT,
    PORT,
    AlikeEngine,
)

from kvpoll.runtime.system import own_host
from kvpoll.runtime.transports.mooncake.agent import MooncakeAgent

pytestmark = [pytest.mark.engines, pytest.mark.long]

SPARE_PORTS = range(PORT + 2, PORT + 40)
WRITE_S = 3.0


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

    Only a decode with ``reads: false`` asks for such writes. The record is for it.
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
