"""A writer over tcp, whose receiver does not answer."""

from __future__ import annotations

import socket
import threading
from collections.abc import Iterator

import pytest
from support.waiting import until
from unit.runtime.transports.tcp_writes import NBYTES, ROOM, Owner, one, transport

from kvpoll.runtime.transports.interface import Progress, Tag
from kvpoll.runtime.transports.shm.memory import allocate
from kvpoll.runtime.transports.tcp import TcpTransport, wire
from kvpoll.runtime.transports.writing import descriptors

# --- silence --------------------------------------------------------------------------------------


class SilentOwner:
    """Welcomes writers and then says nothing; knows every connection that it got."""

    def __init__(self) -> None:
        self.listener = socket.create_server(("127.0.0.1", 0))
        self.connections: list[socket.socket] = []
        self.descriptor = descriptors.encode(
            "tcp",
            wire.Descriptor(
                "decode0", 1, "127.0.0.1", self.listener.getsockname()[1], b"A" * 32, [NBYTES]
            ),
        )
        self.welcomes = threading.Semaphore(0)
        self.greeted = 0
        threading.Thread(target=self._run, daemon=True).start()

    def _run(self) -> None:
        while True:
            try:
                connection, _ = self.listener.accept()
            except OSError:
                return
            self.connections.append(connection)
            self.welcomes.acquire()
            connection.sendall(wire.pack(wire.Answer(None)))
            self.greeted += 1

    def has_frame(self) -> bool:
        """Whether anything has arrived after the hello, so that a write is under way."""
        unread = self.connections[0].recv(NBYTES, socket.MSG_PEEK)
        return len(unread) > 4 + int.from_bytes(unread[:4], "little")

    def close(self) -> None:
        self.listener.shutdown(socket.SHUT_RDWR)
        self.listener.close()
        for connection in self.connections:
            connection.close()


@pytest.fixture
def silent() -> Iterator[SilentOwner]:
    made = SilentOwner()
    yield made
    made.close()


def writer_to(silent: SilentOwner) -> tuple[TcpTransport, int]:
    """A writer whose whole memory is posted, and taken up by its thread."""
    writer = transport("prefill0")
    writer.register([allocate(NBYTES)])
    handle = writer.post(
        writer.connect(silent.descriptor, "decode0", 1), one(0, NBYTES), Tag(ROOM, 1)
    )
    assert until(lambda: len(silent.connections) == 1)
    silent.welcomes.release()
    assert until(lambda: silent.greeted == 1)
    return writer, handle


@pytest.fixture
def short_waits(monkeypatch: pytest.MonkeyPatch) -> None:
    """The writer waits on its socket, so these limits are wall time."""
    for name, limit_s in (("_TICK_S", 0.02), ("_ABORT_LIMIT_S", 0.1), ("_LINGER_S", 0.1)):
        monkeypatch.setattr(f"kvpoll.runtime.transports.tcp.transport.{name}", limit_s)


def test_silence_ends_the_connection_and_who_is_let_go_has_no_thread(
    silent: SilentOwner, short_waits: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    writer, handle = writer_to(silent)
    monkeypatch.setattr(wire, "STALL_S", 0.3)
    assert until(lambda: writer.poll(handle).drained)
    assert "no progress" in str(writer.poll(handle).reason)
    writer.let_go("decode0")
    assert until(
        lambda: "kvpoll-tcp-to-decode0" not in {thread.name for thread in threading.enumerate()}
    )
    writer.close()


def test_an_owner_that_stands_still_keeps_an_aborted_write_for_a_moment_only(
    silent: SilentOwner, short_waits: None
) -> None:
    """Its source pages and aux row are wanted by others, who would wait for as long as a connection
    may stall.
    """
    writer, handle = writer_to(silent)
    assert until(silent.has_frame)
    writer.abort(handle)
    assert until(lambda: writer.poll(handle).drained)
    writer.close()


def test_an_abort_fails_at_once_and_waits_for_the_owner_s_word(silent: SilentOwner) -> None:
    writer, handle = writer_to(silent)
    assert until(silent.has_frame)
    writer.abort(handle)
    assert writer.poll(handle) == Progress("failed", False, "aborted by its user")
    # of a write that nobody waits for
    silent.connections[0].sendall(wire.pack(wire.Answer("stopped", handle + 1)))
    silent.connections[0].sendall(wire.pack(wire.Answer("stopped", handle)))
    assert until(lambda: writer.poll(handle).drained)
    assert writer.peers[0]._answers == {}, "an owner could fill the writer's memory with them"
    writer.close()


def test_the_end_of_the_connection_drains(silent: SilentOwner) -> None:
    writer, handle = writer_to(silent)
    assert until(silent.has_frame)
    silent.connections[0].close()
    assert until(lambda: writer.poll(handle).drained) and writer.poll(handle).state == "failed"
    writer.close()


def test_an_answer_that_is_none_ends_the_connection(silent: SilentOwner) -> None:
    writer, handle = writer_to(silent)
    assert until(silent.has_frame)
    silent.connections[0].sendall(b"HTTP/1.1 400 Bad Request")
    assert until(lambda: writer.poll(handle).drained) and "malformed response" in str(
        writer.poll(handle).reason
    )
    writer.close()


def test_close_does_not_wait_for_the_silent(silent: SilentOwner, short_waits: None) -> None:
    writer, handle = writer_to(silent)
    assert until(silent.has_frame)
    writer.close()
    progress = writer.poll(handle)
    assert progress.state == "failed" and progress.drained, "its thread has ended"
    assert not [
        thread for thread in threading.enumerate() if thread.name == "kvpoll-tcp-to-decode0"
    ]


def test_nobody_at_the_address_fails_the_write_with_nothing_sent() -> None:
    gone = Owner()
    gone.transport.close()
    writer = transport("prefill0")
    writer.register([allocate(NBYTES)])
    handle = writer.post(writer.connect(gone.descriptor, "decode0", 1), one(0, 8), Tag(ROOM, 1))
    assert until(lambda: writer.poll(handle).state == "failed")
    progress = writer.poll(handle)
    assert progress.drained and "decode0 epoch 1 at 127.0.0.1" in str(progress.reason)
    writer.close()


def test_a_full_queue_fails_the_write_and_blocks_nobody(
    silent: SilentOwner, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvpoll.runtime.transports.writing.writer_thread.QUEUE_MAX", 3)
    writer = transport("prefill0")
    writer.register([allocate(NBYTES)])
    # it is not welcomed, so nothing leaves the queue
    peer = writer.connect(silent.descriptor, "decode0", 1)
    # of which the thread may have one
    handles = [writer.post(peer, one(0, 8), Tag(ROOM, n)) for n in range(5)]
    assert [writer.poll(handle).state for handle in handles[:3]] == ["pending"] * 3
    assert writer.poll(handles[-1]).state == "failed"
    assert "queued" in str(writer.poll(handles[-1]).reason) and writer.poll(handles[-1]).drained
    writer.close()
