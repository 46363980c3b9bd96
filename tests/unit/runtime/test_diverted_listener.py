"""``diverted`` takes a port from a library's thread, however that waits for connections."""

import select
import socket
import threading
import time

import pytest

from kvpoll.runtime.system.open_files import diverted


def answer_one(listener, polls):
    """Answer the first client that sends something. Mooncake polls first from 0.3.15 on."""
    poller = select.poll()
    poller.register(listener, select.POLLIN)
    while True:
        if polls:
            poller.poll()
        try:
            client, _ = listener.accept()
        except BlockingIOError:
            continue
        with client:
            if client.recv(1):
                client.sendall(b"!")
                return


@pytest.mark.parametrize("polls", [False, True])
def test_a_waiting_thread_answers_at_the_new_port_and_the_old_one_closes(polls):
    with socket.create_server(("127.0.0.1", 0)) as listener:
        old = listener.getsockname()
        thread = threading.Thread(target=answer_one, args=(listener, polls), daemon=True)
        thread.start()
        time.sleep(0.2)  # The thread must be asleep on the old socket.
        with (
            diverted(old[1], "127.0.0.1") as port,
            socket.create_connection(("127.0.0.1", port), timeout=20) as probe,
        ):
            probe.sendall(b"?")
            assert probe.recv(1) == b"!"
        thread.join()
        with pytest.raises(ConnectionRefusedError):
            socket.create_connection(old)
