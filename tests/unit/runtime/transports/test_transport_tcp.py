"""tcp against peers that are hostile, silent or slow: what is refused changes nothing, and nobody
waits for ever.
"""

from __future__ import annotations

import contextlib
import errno
import select
import socket
import struct
import threading
from collections.abc import Iterator
from typing import Any

import msgspec
import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from support.own_process import listening
from support.raw_clients import RawClients, has_ended, trickle_until_ended
from support.waiting import LIMIT_S, until
from unit.runtime.transports.tcp_writes import NBYTES, ROOM, Owner, answer, one, transport

from kvpoll.runtime.pools.layout import Layout
from kvpoll.runtime.pools.published import Published
from kvpoll.runtime.system.port_limits import TCP
from kvpoll.runtime.transports.interface import DONE, Progress, Region, Tag, TransportError
from kvpoll.runtime.transports.plans import memcpy
from kvpoll.runtime.transports.shm.memory import allocate, as_array
from kvpoll.runtime.transports.tcp import TcpTransport, wire
from kvpoll.runtime.transports.tcp import owner as tcp_owner
from kvpoll.runtime.transports.tcp import transport as tcp
from kvpoll.runtime.transports.writing import descriptors
from kvpoll.spec.vocabulary import Incarnation
from kvpoll.statemachine.decode.reads import REVOKED


@pytest.fixture
def owner() -> Iterator[Owner]:
    made = Owner()
    yield made
    made.transport.close()


def test_a_peer_cannot_write_to_the_pages_of_another(owner: Owner) -> None:
    """With the one secret of the descriptor every peer could write into the pages of
    every request.
    """

    def secret(node: str, room: Incarnation) -> bytes:
        invited = owner.transport.invite(node, room)
        return descriptors.decode("tcp", invited, wire.Descriptor, "decode0", 1).cookie

    theirs = ROOM._replace(attempt=1)
    own = {"P0": secret("P0", ROOM), "P1": secret("P1", theirs)}
    impostor = owner.knock()
    impostor.sendall(wire.pack(descriptors.Hello("P0", 1, own["P1"])))
    assert "secret is wrong" in str(answer(impostor).refusal)
    for room, placed in ((ROOM, 0), (theirs, 16)):
        raw = owner.knock()
        raw.sendall(wire.pack(descriptors.Hello("P1", 1, own["P1"])))
        assert answer(raw) == wire.Answer(None)
        raw.sendall(frame((0, 16), number=1, room=room) + b"\1" * 16)
        assert answer(raw) == wire.Answer(None, 1) if placed else is_closed(raw)
        assert owner.changed == placed
        raw.close()


def frame(*rows: tuple[int, int], number: int = 7, room: Incarnation = ROOM) -> bytes:
    """A frame with these (target, nbytes)."""
    target, nbytes = (np.array(column, np.int64).tobytes() for column in zip(*rows, strict=True))
    return wire.pack(wire.Frame(number, room, target, nbytes))


def is_closed(raw: socket.socket) -> bool:
    try:
        return raw.recv(1) == b""
    except ConnectionResetError:
        return True


def serves(owner: Owner) -> bool:
    """Whether a good writer still gets its bytes through."""
    writer, source = transport("prefill9"), allocate(NBYTES)
    as_array(source)[:] = 5
    writer.register([source])
    handle = writer.post(
        writer.connect(owner.descriptor, "decode0", 1), one(0, 100), Tag(Incarnation(9, 0, 1), 1)
    )
    done = (
        until(lambda: writer.poll(handle).state != "pending")
        and writer.poll(handle).state == "done"
    )
    writer.close()
    return done and owner.changed == 100


# --- strangers ------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "hello",
    [b"GET / HTTP/1.1\r\nHost: x\r\n\r\n" * 8, b"\0" * 200, b"\0\0\0\5\x95" + b"\xff" * 200],
)
def test_a_stranger_is_turned_away(owner: Owner, hello: bytes) -> None:
    with owner.knock() as raw:
        raw.sendall(hello)
        assert answer(raw).refusal == descriptors.BAD_HELLO and is_closed(raw)
    assert owner.changed == 0 and serves(owner)


def test_connections_that_say_nothing_keep_no_writer_out(owner: Owner) -> None:
    """256 of them, without any credential, took all places that an owner had for its
    prefill ranks.
    """
    silent = [owner.knock() for _ in range(TCP.connections + 8)]
    until(lambda: sum(map(has_ended, silent)) == 8, "those beyond the limit make room")
    assert serves(owner)
    for raw in silent:
        raw.close()


def test_writers_that_connect_at_once_do_not_evict_each_other(owner: Owner) -> None:
    with RawClients(owner.body.port) as clients:
        writers = [clients.connect() for _ in range(2 * TCP.connections)]
        for number, raw in enumerate(writers):
            longest_name = f"{number:0{descriptors.NODE_BYTES_MAX}}"
            raw.sendall(wire.pack(descriptors.Hello(longest_name, 1, owner.cookie)))
        assert {answer(raw) for raw in writers} == {wire.Answer(None)}


def test_a_long_or_deeply_nested_hello_is_refused(owner: Owner) -> None:
    too_long = (TCP.request_bytes + 1).to_bytes(4, "little")
    fields = wire.pack(descriptors.Hello("prefill0", 1, b""))[5:]
    nested = b"\x98" + fields + b"\x91" * 4000 + b"\0"
    with RawClients(owner.body.port) as clients:
        for hello in (too_long, len(nested).to_bytes(4, "little") + nested):
            assert answer(clients.connect(hello)).refusal is not None


def test_a_trickle_does_not_extend_the_time_for_a_hello(
    owner: Owner, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tcp_owner, "TCP", TCP._replace(request_s=0.1))
    with owner.greeted() as writer, RawClients(owner.body.port) as clients:
        trickle_until_ended(clients.connect(TCP.request_bytes.to_bytes(4, "little")))
        assert not has_ended(writer)


def test_a_wrong_cookie_is_refused(owner: Owner) -> None:
    """As whoever has that of another life shows it."""
    with owner.knock() as raw:
        raw.sendall(wire.pack(descriptors.Hello("prefill0", 1, bytes(descriptors.SECRET_BYTES))))
        assert "secret is wrong" in str(answer(raw).refusal) and is_closed(raw)
    assert serves(owner)


def test_epochs_of_a_writer_do_not_exclude_each_other(owner: Owner) -> None:
    """A draining predecessor lost its connection, and a successor with an earlier clock was
    refused.
    """
    with (
        owner.greeted(epoch=2) as first,
        owner.greeted(epoch=3) as second,
        owner.greeted(epoch=1) as third,
    ):
        assert select.select([first, second, third], [], [], 0)[0] == [], "none is closed"


@pytest.mark.parametrize(
    "bad",
    [
        frame((NBYTES, 8)),
        frame((NBYTES - 4, 8)),
        frame((-8, 8)),
        frame((0, 8), (NBYTES, 8)),
        frame((0, 0)),
        frame((0, 1 << 40)),
        frame((0, (1 << 62)), (8, (1 << 62)), (16, (1 << 62)), (24, (1 << 62))),
        wire.pack(descriptors.Hello("prefill0", 1, b"")),
        frame((0, 8)).replace(b"\xc4\x08", b"\xc4\x07", 1),
        b"\xff" * 200,
        b"\0" * 200,
    ],
    ids=[
        "behind",
        "across",
        "before",
        "second",
        "empty",
        "huge",
        "overflow",
        "hello",
        "length",
        "ones",
        "zeros",
    ],
)
def test_a_malformed_frame_closes_its_connection_and_changes_nothing(
    owner: Owner, bad: bytes
) -> None:
    raw = owner.greeted()
    raw.sendall(bad + b"\xee" * 64)
    assert is_closed(raw)
    assert owner.changed == 0 and serves(owner)


def test_a_writer_that_vanishes_in_the_middle_of_a_frame_leaves_only_what_it_sent(
    owner: Owner,
) -> None:
    raw = owner.greeted()
    raw.sendall(frame((0, 100)) + b"\xee" * 60)
    assert until(lambda: owner.changed == 60)
    raw.shutdown(socket.SHUT_WR)
    assert is_closed(raw)
    raw.close()
    assert owner.changed == 60


@given(st.binary(max_size=200))
def test_no_bytes_make_the_reader_of_answers_raise_anything_but_a_value_error(data: bytes) -> None:
    for start in (b"", b"\5\0\0\0", b"\3\0\0\0\x92\xc0"):
        with contextlib.suppress(ValueError):
            assert all(
                isinstance(each, wire.Answer) for each in wire.answers(bytearray(start + data))
            )


@pytest.mark.parametrize(
    ("missing", "error"),
    [
        ("os.eventfd", OSError(errno.EMFILE, "Too many open files")),
        ("socket.socket", OSError(errno.EMFILE, "Too many open files")),
        ("threading.Thread.start", RuntimeError("can't start new thread")),
    ],
)
def test_without_a_file_or_a_thread_a_write_fails_and_drains_and_the_next_one_is_done(
    owner: Owner, monkeypatch: pytest.MonkeyPatch, missing: str, error: Exception
) -> None:
    """It stayed queued, though nobody knew of it, and was done later; or it never drained, or all
    that came after it waited for a thread that had not begun.
    """

    def refuse(*given: object, **named: object) -> None:
        raise error

    writer = transport("prefill0")
    writer.register([allocate(NBYTES)])
    peer = writer.connect(owner.descriptor, "decode0", 1)
    with monkeypatch.context() as context:
        context.setattr(missing, refuse)
        handle = writer.post(peer, one(0, 100), Tag(ROOM, 1))
        assert until(lambda: writer.poll(handle).drained)
    assert writer.poll(handle).state == "failed" and str(error) in str(writer.poll(handle).reason)
    handle = writer.post(peer, one(0, 100), Tag(ROOM, 2))
    assert until(lambda: writer.poll(handle) == DONE)
    writer.close()


def test_a_write_to_an_owner_that_advertises_no_host_name_drains(owner: Owner) -> None:
    """Prefill's pages never came back, and decode waited for its word."""
    writer, body = transport("prefill0"), msgspec.structs.replace(owner.body, host="\u00e9" * 70)
    writer.register([allocate(NBYTES)])
    handle = writer.post(
        writer.connect(descriptors.encode("tcp", body), "decode0", 1), one(0, 8), Tag(ROOM, 1)
    )
    assert until(lambda: writer.poll(handle).drained) and writer.poll(handle).state == "failed"
    writer.close()


def test_an_owner_that_has_no_thread_for_a_writer_has_one_for_the_next(
    owner: Owner, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The thread that accepts them ended, and no writer reached the owner any more."""

    def refuse(thread: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    with monkeypatch.context() as context:
        context.setattr("threading.Thread.start", refuse)
        with owner.knock() as raw:
            assert is_closed(raw)
    assert serves(owner)


# --- what was published ---------------------------------------------------------------------------


def test_a_writer_reaches_the_pages_that_were_published_to_it_and_no_others(owner: Owner) -> None:
    """Whoever knew the cookie of a pool could write to all of it, for any request."""
    layout = Layout((0, 1), pages=8, page_tokens=1, heads=2, head_dim=16, rows=4)
    owner.transport.accept(ROOM, Published(layout, (5, 2, 3), row=1))
    plane, page = layout.plane_bytes, layout.page_bytes
    good = [
        (2 * page, page),
        (plane + 2 * page, 2 * page),
        (3 * plane + 5 * page + 8, 8),
        (layout.row_offset(1), 64),
    ]
    raw = owner.greeted()
    raw.sendall(frame(*good) + b"\xee" * sum(nbytes for _, nbytes in good))
    assert answer(raw) == wire.Answer(None, 7)
    raw.sendall(frame((0, 8), number=8, room=Incarnation(4711, 0, 1)) + b"\xdd" * 8)
    assert answer(raw) == wire.Answer(REVOKED, 8), "nothing was published for this request"
    for bad in (
        (page, 8),
        (2 * page - 1, 8),
        (3 * page, 2 * page),
        (5 * page, 2 * page),
        (7 * page, 2 * page),
        (layout.row_offset(1) - 1, 8),
        (layout.row_offset(1) + 60, 8),
        (layout.row_offset(3), 8),
    ):
        with owner.greeted() as raw:
            raw.sendall(frame((2 * page, 8), bad) + b"\xdd" * (8 + bad[1]))
            assert is_closed(raw), bad
    assert not (as_array(owner.pool) == 0xDD).any()


# --- the fence ------------------------------------------------------------------------------------


def test_revoke_fences_a_frame_that_is_half_received(owner: Owner) -> None:
    """The bytes that are still on their way go into the bin, the connection and its other writes go
    on.
    """
    raw = owner.greeted()
    raw.sendall(frame((0, 1000)) + b"\xee" * 400)
    assert until(lambda: owner.changed == 400)
    assert owner.transport.revoke(ROOM)
    as_array(owner.pool)[:] = 0
    raw.sendall(b"\xee" * 600)
    assert answer(raw) == wire.Answer(REVOKED, 7)
    assert owner.changed == 0
    raw.sendall(frame((0, 8), number=8) + b"\xee" * 8)
    assert answer(raw) == wire.Answer(REVOKED, 8) and owner.changed == 0
    raw.sendall(frame((0, 8), number=9, room=ROOM._replace(attempt=1)) + b"\xee" * 8)
    assert answer(raw) == wire.Answer(None, 9) and owner.changed == 8
    raw.close()


def test_what_a_proxy_still_holds_when_it_ends_the_connection_never_enters_revoked_pages(
    owner: Owner,
) -> None:
    """A service mesh resets the writer's connection and delivers a moment later what it had taken
    from it.
    """
    listener = socket.create_server(("127.0.0.1", 0))
    body = msgspec.structs.replace(owner.body, port=listener.getsockname()[1])
    writer, source = transport("prefill0"), allocate(NBYTES)
    as_array(source)[:] = 0xEE
    writer.register([source])
    peer = writer.connect(descriptors.encode("tcp", body), "decode0", 1)
    handle = writer.post(peer, one(0, NBYTES), Tag(ROOM, 1))
    there, _ = listener.accept()
    with there, owner.knock() as here:
        here.sendall(there.recv(1 << 12))
        there.sendall(here.recv(1 << 12))
        held = there.recv(4, socket.MSG_WAITALL)
        held += there.recv(int.from_bytes(held, "little") + NBYTES, socket.MSG_WAITALL)
        there.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        there.close()
        listener.close()
        assert until(lambda: writer.poll(handle).drained), "this process sends nothing more"
        assert owner.transport.revoke(ROOM)
        here.sendall(held)
        assert answer(here) == wire.Answer(REVOKED, handle)
    assert owner.changed == 0
    writer.close()


def test_a_newer_connection_of_a_writer_is_welcomed_only_after_the_older_one_has_ended(
    owner: Owner,
) -> None:
    """Else two threads would place for one writer, in no order."""
    older = owner.greeted()
    older.sendall(frame((0, 1000)) + b"\xee" * 400)
    assert until(lambda: owner.changed == 400)
    newer = owner.greeted()
    as_array(owner.pool)[:] = 0
    with contextlib.suppress(OSError):
        older.sendall(b"\xee" * 600)
    newer.sendall(frame((0, 8), number=8) + b"\xee" * 8)
    assert answer(newer) == wire.Answer(None, 8) and owner.changed == 8
    newer.close()


def test_two_writers_of_one_name_and_epoch_do_not_end_each_other_s_connections(
    owner: Owner,
) -> None:
    """Each was taken for the other one that had come again, so that neither finished a
    long write.
    """
    writers = [transport("prefill0") for _ in range(2)]

    def write(writer: TcpTransport) -> Progress:
        handle = writer.post(
            writer.connect(owner.descriptor, "decode0", 1), one(0, 8), Tag(ROOM, 1)
        )
        assert until(lambda: writer.poll(handle).drained)
        return writer.poll(handle)

    for writer in writers:
        writer.register([allocate(NBYTES)])
    assert write(writers[0]) == DONE
    assert "another engine of this name and epoch is writing" in str(write(writers[1]).reason)
    assert write(writers[0]) == DONE
    writers[0].close()
    assert until(lambda: write(writers[1]) == DONE), "it has the name for itself"
    writers[1].close()


@pytest.mark.parametrize("is_cut", [False, True])
def test_a_long_write_ends_when_both_of_its_connections_are_through(
    owner: Owner, monkeypatch: pytest.MonkeyPatch, is_cut: bool
) -> None:
    """The second connection is held with one frame of sixteen, while the first carries the others
    or is cut.
    """
    monkeypatch.setattr(memcpy, "compiled", None)  # native code cannot be held between two frames
    monkeypatch.setattr(tcp, "FRAME_BYTES", NBYTES // 16)
    monkeypatch.setattr(tcp, "LONG_FRAME_BYTES", NBYTES // 16)
    has_frame, may_send, frame_of = threading.Event(), threading.Event(), tcp.TcpPeer.frame

    def held(peer: tcp.TcpPeer, *given: Any) -> list[Any]:
        if peer._hello.connection:
            has_frame.set()
        assert (may_send if peer._hello.connection else has_frame).wait(LIMIT_S)
        if is_cut and not peer._hello.connection:
            peer._connection.shutdown(socket.SHUT_RDWR)
        return frame_of(peer, *given)

    monkeypatch.setattr(tcp.TcpPeer, "frame", held)
    writer, source = transport("prefill0"), allocate(NBYTES)
    as_array(source)[:] = np.random.default_rng(0).integers(1, 256, NBYTES, np.uint8)
    writer.register([source])
    peer = writer.connect(owner.descriptor, "decode0", 1)
    handle = writer.post(peer, one(0, NBYTES), Tag(ROOM, 1))
    assert until(lambda: writer.poll(handle).reason or owner.changed == NBYTES // 16 * 15)
    assert until(lambda: not peer.holds and peer._current is None)
    assert writer.poll(handle)[:2] == ("failed" if is_cut else "pending", False)
    may_send.set()
    assert until(lambda: writer.poll(handle).drained)
    assert (
        (writer.poll(handle) == DONE)
        == np.array_equal(as_array(source), as_array(owner.pool))
        == (not is_cut)
    )
    writer.close()
    assert not [
        thread
        for thread in threading.enumerate()
        if thread.name.startswith("kvpoll-tcp-to-decode0")
    ]


# --- options and lives ----------------------------------------------------------------------------


def test_it_listens_on_loopback_only_unless_told_otherwise(owner: Owner) -> None:
    assert [host for host, port in listening() if port == owner.body.port] == ["127.0.0.1"]
    with pytest.raises(TransportError, match="advertise="):
        transport("decode0", host="0.0.0.0")


def test_a_taken_port_and_a_strange_address_are_one_line(owner: Owner) -> None:
    for options, words in (
        ({"port": owner.body.port}, "in use"),
        ({"host": "192.0.2.1"}, "cannot listen"),
    ):
        late = transport("decode1", **options)
        with pytest.raises(TransportError, match=words) as error:
            late.register([allocate(8)])
        assert "\n" not in str(error.value)
        late.close()


def test_memory_that_it_cannot_send_is_refused() -> None:
    made = transport("decode0")
    with pytest.raises(TransportError, match="non-empty region with a valid address"):
        made.register([Region(0, 8, "cuda")])
    with pytest.raises(TransportError, match="at least one"):
        made.register([])
    made.close()


def test_one_descriptor_is_one_peer_until_its_instance_is_disconnected(owner: Owner) -> None:
    writer = transport("prefill0")
    writer.register([allocate(NBYTES)])
    newer = descriptors.encode("tcp", msgspec.structs.replace(owner.body, epoch=2))
    peer = writer.connect(owner.descriptor, "decode0", 1)
    successor = writer.connect(newer, "decode0", 2)
    assert writer.connect(owner.descriptor, "decode0", 1) is peer
    writer.disconnect("decode0", 1)
    progress = writer.poll(writer.post(peer, one(0, 8), Tag(ROOM, 1)))
    assert (
        progress.state == "failed"
        and progress.drained
        and "was disconnected" in str(progress.reason)
    )
    assert writer.peers == [successor]
    writer.close()
