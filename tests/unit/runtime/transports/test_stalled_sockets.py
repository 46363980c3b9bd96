"""Two agents in one process, whose connections to one peer have both stalled."""

import contextlib
import select
import socket

import pytest

from kvpoll.runtime.transports.nixl import stalled


def stalled_agent(stack, address):
    """Return the ``Connections`` of an agent that polls as UCX does, and its full socket."""
    pollers = []
    connections = stalled.Connections(lambda: pollers.append(stack.enter_context(select.epoll())))
    connection = stack.enter_context(socket.create_connection(address))
    pollers[0].register(connection)
    connection.setblocking(False)
    with contextlib.suppress(BlockingIOError):
        while True:
            connection.send(bytes(1 << 20))
    return connections, connection


def test_an_agent_ends_only_its_own_connection(monkeypatch):
    monkeypatch.setattr(stalled, "STALLED_S", 0)
    with contextlib.ExitStack() as stack:
        address = stack.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()
        connections, own = stalled_agent(stack, address)
        _, other = stalled_agent(stack, address)

        connections.end_stalled(metadata=b"\x02" + address[1].to_bytes(2, "big"))

        assert own.recv(1) == b""
        with pytest.raises(BlockingIOError):
            other.recv(1)
