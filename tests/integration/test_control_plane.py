"""What the control plane delivers and what it drops, over real ZeroMQ sockets in one process."""

from __future__ import annotations

import random
import socket
import time
from typing import Any

import msgspec
import pytest
from integration.control_stage import (
    PATIENCE_S,
    Clock,
    bodies,
    drops,
    making_planes,
    making_raw_senders,
    numbered,
    numbers,
    port_of,
    read,
)
from support.waiting import until

from kvpoll.runtime.control.messages import (
    MESSAGE_BYTES_MAX,
    VERSION,
    AbortAck,
    Envelope,
    Goodbye,
    Missed,
    Ping,
    Pong,
    Status,
    encode,
)
from kvpoll.runtime.control.plane import FRAME_MESSAGES
from kvpoll.spec.source import BadInput
from kvpoll.spec.vocabulary import Incarnation

ROOM = Incarnation(7, 1, 0)
planes = pytest.fixture(making_planes)
raw_senders = pytest.fixture(making_raw_senders)


# --- delivery -------------------------------------------------------------------------------------


def test_a_message_can_be_answered_from_its_envelope(planes: Any) -> None:
    prefill = planes("P0", 3)
    decode = planes("D0", 5)
    assert decode.send(prefill.endpoint, "P0", 3, AbortAck(ROOM, 1))
    ((envelope, message),) = read(prefill, 1)
    assert message == AbortAck(ROOM, 1)
    assert envelope == Envelope("D0", 5, decode.endpoint, 1, "P0", 3)

    answer = Status(ROOM, 0, "Failed", "why not")
    assert prefill.send(envelope.endpoint, envelope.node, envelope.epoch, answer)
    assert bodies(read(decode, 1)) == [answer]

    assert prefill.sent == 1
    assert prefill.received == 1
    assert drops(prefill) == {}
    assert prefill.serial_of(decode.endpoint) == 1
    assert decode.serial_of(prefill.endpoint) == 1


def test_a_plane_listens_on_loopback_and_reports_its_port(planes: Any) -> None:
    plane = planes()
    assert plane.endpoint.startswith("tcp://127.0.0.1:")
    assert not plane.endpoint.endswith(":0")


def test_a_plane_can_listen_on_ipv6(planes: Any) -> None:
    try:
        plane = planes("P0", host="::1")
    except BadInput:
        pytest.skip("this machine has no IPv6 loopback")
    other = planes("D0")
    assert other.send(plane.endpoint, "P0", 0, Ping(1))
    assert bodies(read(plane, 1)) == [Ping(1)]


def test_a_channel_keeps_its_order(planes: Any) -> None:
    prefill = planes("P0")
    senders = [planes(f"D{n}") for n in range(3)]
    for number in range(500):
        for sender in senders:
            assert sender.send(prefill.endpoint, "P0", 0, numbered(number, sender.node.encode()))
    inbox = read(prefill, 1500, limit=64)
    for sender in senders:
        own = [(envelope, message) for envelope, message in inbox if envelope.node == sender.node]
        assert numbers(own) == list(range(500))
    assert drops(prefill) == {}
    assert prefill.missed == 0


def test_a_batch_leaves_in_order_once_it_is_full_urgent_readdressed_or_flushed(planes: Any) -> None:
    prefill = planes("P0", 3)
    decode = planes("D0")

    def send(batch: range, epoch: int | None = 3, may_wait: bool = True) -> None:
        for number in batch:
            assert decode.send(prefill.endpoint, "P0", epoch, numbered(number), may_wait)

    # A full frame leaves at once, but three more messages wait.
    send(range(FRAME_MESSAGES))
    inbox = read(prefill, FRAME_MESSAGES)
    send(range(8, 11))
    assert decode.sent == FRAME_MESSAGES
    assert prefill.receive() == []

    # An urgent message takes them along. The next two leave when the target's epoch changes.
    send(range(11, 12), may_wait=False)
    send(range(12, 14))
    send(range(14, 16), epoch=None)
    inbox += read(prefill, 6)
    assert decode.sent == 14

    decode.flush()
    inbox += read(prefill, 2)
    assert numbers(inbox) == list(range(16))
    assert [envelope.serial for envelope, _ in inbox] == list(range(1, 17))
    assert [envelope.target_epoch for envelope, _ in inbox] == [3] * 14 + [None] * 2
    assert drops(prefill) == {}
    assert prefill.missed == 0
    assert prefill.received == 16


@pytest.mark.parametrize(
    ("is_old", "delivered"), [(False, [Ping(2)]), (True, [Ping(1), Ping(2)])], ids=["new", "old"]
)
def test_a_channel_with_an_unsent_batch_is_not_evicted(
    planes: Any, is_old: bool, delivered: list[Ping]
) -> None:
    clock = Clock()
    first = planes("P0")
    second = planes("P1")
    decode = planes("D0", channels_max=1, clock=clock)
    if is_old:
        assert decode.send(first.endpoint, "P0", 0, Ping(1))
        clock.now += 1000.0
    assert decode.send(first.endpoint, "P0", 0, Ping(2), may_wait=True)
    assert not decode.send(second.endpoint, "P1", 0, Ping(3), may_wait=True)
    decode.receive()
    decode.flush()
    assert bodies(read(first, len(delivered))) == delivered
    assert drops(decode) == {"too_many_peers": 1}


def test_one_call_reads_no_more_than_it_was_allowed(planes: Any) -> None:
    prefill = planes("P0")
    decode = planes("D0")
    for number in range(30):
        decode.send(prefill.endpoint, "P0", 0, numbered(number))
    inbox: list[Any] = []
    end = time.monotonic() + PATIENCE_S
    while len(inbox) < 30 and time.monotonic() < end:
        some = prefill.receive(limit=7)
        assert len(some) <= 7
        inbox += some
    assert numbers(inbox) == list(range(30))


def test_one_call_reads_one_long_message(planes: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """The messages of other peers waited until 32 frames of 4 MiB from one peer were read."""
    prefill = planes("P0")
    frames = [
        encode(
            Envelope("D0", 0, "tcp://127.0.0.1:9", serial, "P0", 0),
            [numbered(serial, bytes(4 << 20))],
        )
        for serial in (1, 2, 3)
    ]
    monkeypatch.setattr(prefill, "_read", lambda: (frames.pop(0), None))
    assert numbers(prefill.receive()) == [1]
    assert numbers(prefill.receive()) == [2]
    assert numbers(prefill.receive()) == [3]


def test_receive_answers_a_ping(planes: Any) -> None:
    prefill = planes("P0", epoch=4)
    decode = planes("D0")
    decode.send(prefill.endpoint, "P0", None, Ping(77))
    assert bodies(read(prefill, 1)) == [Ping(77)]
    ((envelope, message),) = read(decode, 1)
    assert message == Pong(77)
    assert envelope.node == "P0"
    assert envelope.epoch == 4


def test_a_goodbye_may_linger(planes: Any) -> None:
    prefill = planes("P0")
    decode = planes("D0")
    decode.send(prefill.endpoint, "P0", 0, Goodbye("scale-down"))
    decode.close(linger_s=1.0)
    assert bodies(read(prefill, 1)) == [Goodbye("scale-down")]


@pytest.mark.parametrize("secret", [None, b"j" * 32], ids=["no secret", "another secret"])
def test_a_plane_without_the_secret_can_neither_send_nor_receive(
    planes: Any, secret: bytes | None
) -> None:
    ours = planes("P0", secret=b"k" * 32)
    friend = planes("D0", secret=b"k" * 32)
    outsider = planes("D1", secret=secret)
    outsider.send(ours.endpoint, "P0", 0, Ping(1))
    friend.send(outsider.endpoint, "D1", 0, Goodbye("not for them"))

    def receive_nothing(wait_s: float) -> None:
        assert ours.receive() == []
        ours.wait(wait_s)

    until(lambda: ours.dropped["stranger"], "the handshake is refused", pause=receive_nothing)
    assert outsider.receive() == []

    friend.send(ours.endpoint, "P0", 0, Ping(2))
    assert bodies(read(ours, 1)) == [Ping(2)]


# --- what is dropped, each with its reason --------------------------------------------------------

GOOD = Envelope("D0", 0, "tcp://127.0.0.1:9", 1, "P0")


def tampered(body: Any) -> bytes:
    return b"KVP" + bytes([VERSION]) + msgspec.msgpack.encode((GOOD, [body]))


BAD_FRAMES = {
    "malformed": [b"", b"KVP", b"GET /", b"ABORT", tampered([5]), tampered(["x"]), tampered([99, 1])],
    "wrong_version": [b"KVP" + bytes([VERSION + 1]) + tampered([5, 1])[4:]],
    "wrong_target": [
        encode(msgspec.structs.replace(GOOD, target="P1"), [Ping(1)]),
        encode(msgspec.structs.replace(GOOD, target_epoch=6), [Ping(1)]),
        encode(msgspec.structs.replace(GOOD, target_epoch=8), [Ping(1)]),
    ],
}  # fmt: skip


@pytest.mark.parametrize("reason", BAD_FRAMES)
def test_a_bad_message_is_counted_and_the_next_one_arrives(
    planes: Any, raw_senders: Any, reason: str
) -> None:
    """One of these once ended the only listener of a rank, and hours of requests with it."""
    plane = planes("P0", epoch=7)
    sender = raw_senders(plane)
    for frame in BAD_FRAMES[reason]:
        sender.send(frame)
    sender.send_message(AbortAck(ROOM, 0), serial=1, node="D9", target_epoch=7)
    inbox = read(plane, len(BAD_FRAMES[reason]) + 1)
    assert bodies(inbox) == [AbortAck(ROOM, 0)]
    assert drops(plane) == {reason: len(BAD_FRAMES[reason])}


def test_an_oversized_frame_costs_only_its_sender_the_connection(
    planes: Any, raw_senders: Any
) -> None:
    plane = planes("P0")
    sender = raw_senders(plane)
    friend = planes("D1")
    sender.send(bytes(3 * MESSAGE_BYTES_MAX))
    sender.send_message(numbered(2), serial=1)  # after the reconnect
    friend.send(plane.endpoint, "P0", 0, numbered(1))
    assert sorted(numbers(read(plane, 2))) == [1, 2]
    assert drops(plane) == {}


def test_a_message_of_many_frames_does_not_block_the_loop(planes: Any, raw_senders: Any) -> None:
    plane = planes("P0")
    sender = raw_senders(plane)
    sender.send(*[b"x"] * 5000)
    sender.send_message(numbered(1), serial=1)
    plane.wait(PATIENCE_S)
    assert plane.receive(limit=100) == []
    first_turn = plane.dropped["malformed"]
    assert 0 < first_turn <= 100
    assert bodies(read(plane, 5001 - first_turn)) == [numbered(1)]


def test_the_plane_survives_random_frames(planes: Any, raw_senders: Any) -> None:
    plane = planes("P0")
    sender = raw_senders(plane)
    rng = random.Random(4)
    good = encode(GOOD, [Status(ROOM, 1, "Failed", "cause")])
    for _ in range(2000):
        frame = rng.randbytes(rng.randrange(60))
        if rng.random() < 0.5:
            place = rng.randrange(len(good))
            frame = good[:place] + rng.randbytes(1) + good[place + 1 :]
        sender.send(frame)
    sender.send_message(numbered(1), serial=1, node="D7")
    inbox = read(plane, 2001)
    assert bodies(inbox)[-1] == numbered(1)
    assert drops(plane)["malformed"] > 500


def test_the_plane_survives_bytes_that_are_not_zeromq(planes: Any) -> None:
    plane = planes("P0")
    friend = planes("D0")
    address = ("127.0.0.1", port_of(plane.endpoint))
    for noise in (b"GET / HTTP/1.0\r\n\r\n", b"\xff" * 5000, b""):
        with socket.create_connection(address, timeout=PATIENCE_S) as connection:
            connection.sendall(noise)
    friend.send(plane.endpoint, "P0", 0, Ping(3))
    inbox: list[Any] = []
    while not inbox:
        inbox += read(plane, 1)
    assert bodies(inbox) == [Ping(3)]
    assert set(drops(plane)) <= {"stranger"}


# --- duplicates, restarts and gaps ----------------------------------------------------------------


def test_a_duplicate_is_dropped(planes: Any, raw_senders: Any) -> None:
    plane = planes()
    sender = raw_senders(plane)
    for serial in (1, 2, 2, 1, 3, 3):
        sender.send_message(numbered(serial), serial)
    assert numbers(read(plane, 6)) == [1, 2, 3]
    assert drops(plane) == {"duplicate": 3}


def test_a_message_from_before_its_senders_restart_is_dropped(
    planes: Any, raw_senders: Any
) -> None:
    plane = planes()
    sender = raw_senders(plane)
    sender.send_message(numbered(1), serial=1, epoch=4)
    sender.send_message(numbered(2), serial=1, epoch=5)  # A restarted process counts from 1.
    sender.send_message(numbered(3), serial=2, epoch=4)
    sender.send_message(numbered(4), serial=2, epoch=5)
    assert numbers(read(plane, 4)) == [1, 2, 4]
    assert drops(plane) == {"stale_sender": 1}
    assert plane.missed == 0


def test_the_epoch_of_a_room_is_left_to_the_machine(planes: Any, raw_senders: Any) -> None:
    """The machine answers a message for a room of an earlier epoch (R1), so it must arrive."""
    plane = planes(epoch=3)
    raw_senders(plane).send_message(AbortAck(Incarnation(7, 0, 1), 0), serial=1, target_epoch=3)
    assert bodies(read(plane, 1)) == [AbortAck(Incarnation(7, 0, 1), 0)]


def test_both_ends_learn_of_a_gap(planes: Any, raw_senders: Any) -> None:
    """What a disconnect has lost can be sent again only if the loss is known."""
    plane = planes("P0")
    peer = planes("D0")
    sender = raw_senders(plane)
    for serial in (2, 3, 6, 10):
        sender.send_message(numbered(serial), serial, endpoint=peer.endpoint)
    inbox = read(plane, 4)
    assert bodies(inbox) == [
        Missed(1),
        numbered(2),
        numbered(3),
        Missed(2),
        numbered(6),
        Missed(3),
        numbered(10),
    ]
    first_envelope, _ = inbox[0]
    assert first_envelope.node == "D0"
    assert plane.missed == 6

    # Of two gaps in one turn, only the later one used to be reported.
    assert bodies(read(peer, 3)) == [Missed(1), Missed(2), Missed(3)]

    # The peer does not answer a notice with another.
    peer.send(plane.endpoint, "P0", 0, Ping(1))
    assert not any(isinstance(message, Missed) for message in bodies(read(plane, 1)))


def test_a_message_that_could_not_be_read_is_a_gap(planes: Any, raw_senders: Any) -> None:
    plane = planes()
    sender = raw_senders(plane)
    sender.send_message(numbered(1), serial=1)
    sender.send(tampered([99, 0]))
    sender.send_message(numbered(3), serial=3)
    assert bodies(read(plane, 3)) == [numbered(1), Missed(1), numbered(3)]
    assert drops(plane) == {"malformed": 1}
    assert plane.missed == 1
