"""The order in which a real Mooncake engine is taken down."""

import socket

import pytest

from kvpoll.runtime.transports.mooncake import MooncakeAgent, open_interfaces


@pytest.mark.engines
def test_no_handshake_can_arrive_once_the_engine_is_being_taken_down() -> None:
    """Over RDMA, one that arrives during the destructor crashes the process."""
    assert not open_interfaces(), "make engines runs this in a network namespace"
    agent, accepted = MooncakeAgent("127.0.0.1", "tcp", ""), []
    address = ("127.0.0.1", agent._engine.get_rpc_port())

    class Registered(list[int]):
        def __bool__(self) -> bool:  # asked just before the engine is destroyed
            with socket.socket() as writer:
                accepted.append(writer.connect_ex(address) == 0)
            return False

    agent._registered = Registered()
    agent.close()
    assert accepted == [False]
