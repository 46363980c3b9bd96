"""Plain TCP clients of a port on loopback, for the tests of its limits."""

import select
import socket
from contextlib import ExitStack, suppress

from support.waiting import LIMIT_S, until


class RawClients(ExitStack):
    """Opens connections to one port, and closes them at the end of its ``with`` block."""

    def __init__(self, port):
        super().__init__()
        self._port = port

    def connect(self, sent=b""):
        """Return a new connection that has sent these bytes."""
        connection = self.enter_context(
            socket.create_connection(("127.0.0.1", self._port), LIMIT_S)
        )
        connection.sendall(sent)
        return connection


def has_ended(connection):
    """Return whether the server has hung up. Whatever it sent before is read and dropped."""
    poll = select.poll()
    poll.register(connection, select.POLLIN)
    try:
        while poll.poll(0):
            if not connection.recv(1 << 16):
                return True
    except ConnectionError:
        return True
    return False


def trickle_until_ended(connection):
    """Send single bytes until the server hangs up. Raises TimeoutError if it does not."""

    def send_and_check():
        with suppress(ConnectionError):
            connection.sendall(b"a")
        return has_ended(connection)

    until(send_and_check, "the server ends a slow request")


def read_to_end(connection):
    """Return all that the server sends until it hangs up."""
    received = b""
    with suppress(ConnectionError):
        while part := connection.recv(1 << 16):
            received += part
    return received
