"""The order in which a real Mooncake engine is taken down."""

import socket

import pytest

from kvpoll.runtime.system.open_files import hang_up
from kvpoll.runtime.transports.mooncake import (
    MooncakeAgent,
    open_interfaces,
)
from kvpoll.runtime.transports.mooncake import agent as mooncake_agent


@pytest.mark.engines
def test_no_handshake_can_arrive_once_the_engine_is_being_taken_down() -> None:
    """Over RDMA, one that arrives during the destructor crashes the process."""
    assert not open_interfaces(), "make engines runs this in a network namespace"
    agent = MooncakeAgent("127.0.0.1", "tcp", "")
    accepted = []
    address = ("127.0.0.1", agent._engine.get_rpc_port())

    class Registered(list[int]):
        def __bool__(self) -> bool:  # asked just before the engine is destroyed
            with socket.socket() as writer:
                accepted.append(writer.connect_ex(address) == 0)
            return False

    agent._registered = Registered()
    agent.close()
    assert accepted == [False]


@pytest.mark.engines
def test_a_handshake_with_a_paused_peer_does_not_hold_up_the_destructor(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A plain socket stands in for an RDMA worker's, since only those begin a handshake unasked.

    tests/system/rdma has the real ones.
    """
    monkeypatch.setattr(mooncake_agent, "HANDSHAKE_LIMIT_S", 0.1)
    assert not open_interfaces(), "make engines runs this in a network namespace"
    agent = MooncakeAgent("127.0.0.1", "tcp", "")
    received = []
    with (
        socket.create_server(("127.0.0.1", 0)) as paused,
        socket.create_connection(paused.getsockname(), 30) as worker,
    ):
        agent._has_answered = {f"127.0.0.1:{paused.getsockname()[1]}": False}
        free = agent._free

        def wait_for_worker_then_free(address: int) -> None:
            received.append(worker.recv(1))
            free(address)

        agent._free = wait_for_worker_then_free
        agent.close()
    assert received == [b""], "the worker sees the end of its connection"


def test_only_an_idle_connection_to_a_listed_peer_is_ended() -> None:
    with (
        socket.create_server(("127.0.0.1", 0)) as peer,
        socket.create_connection(peer.getsockname()) as own,
    ):
        host, port = peer.getsockname()
        hang_up({(host, port)}, silent_s=600, among=[own.fileno()])
        hang_up({("127.0.0.2", port)}, silent_s=0, among=[own.fileno()])
        hang_up({(host, port)}, silent_s=0, among=[peer.fileno()])
        with pytest.raises(BlockingIOError):
            own.recv(1, socket.MSG_DONTWAIT)

        hang_up({(host, port)}, silent_s=0, among=[own.fileno()])
        assert own.recv(1, socket.MSG_DONTWAIT) == b""
