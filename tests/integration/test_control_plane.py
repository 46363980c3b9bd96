"""The control plane over real ZeroMQ sockets, within one process: what arrives, and what is dropped
as what.
"""

from __future__ import annotations

import random
import socket
import time
from typing import Any

import msgspec
import pytest
from integration.control_stage import (
    PATIENCE_S,
    bodies,
    drops,
    making_planes,
    making_strangers,
    numbered,
    read,
)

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
strangers = pytest.fixture(making_strangers)


# --- there and back -------------------------------------------------------------------------------


def test_two_planes_talk(planes: Any) -> None:
    prefill, decode = planes("P0", 3), planes("D0", 5)
    assert decode.send(prefill.endpoint, "P0", 3, AbortAck(ROOM, 1))
    ((envelope, message),) = read(prefill, 1)
    assert message == AbortAck(ROOM, 1)
    assert envelope == Envelope("D0", 5, decode.endpoint, 1, "P0", 3)
    assert prefill.send(
        envelope.endpoint, envelope.node, envelope.epoch, Status(ROOM, 0, "Failed", "why not")
    )
    assert bodies(read(decode, 1)) == [Status(ROOM, 0, "Failed", "why not")]
    assert (prefill.sent, prefill.received, drops(prefill)) == (1, 1, {})
    assert prefill.serial_of(decode.endpoint) == decode.serial_of(prefill.endpoint) == 1


def test_it_listens_on_loopback_and_says_where(planes: Any) -> None:
    plane = planes()
    assert plane.endpoint.startswith("tcp://127.0.0.1:")
    assert not plane.endpoint.endswith(":0")


def test_it_can_listen_on_ipv6(planes: Any) -> None:
    try:
        plane = planes("P0", host="::1")
    except BadInput:
        pytest.skip("this machine has no IPv6 loopback")
    other = planes("D0")
    assert other.send(plane.endpoint, "P0", 0, Ping(1))
    assert bodies(read(plane, 1)) == [Ping(1)]


def test_a_channel_keeps_its_order(planes: Any) -> None:
    prefill, senders = planes("P0"), [planes(f"D{n}") for n in range(3)]
    for number in range(500):
        for sender in senders:
            assert sender.send(prefill.endpoint, "P0", 0, numbered(number, sender.node.encode()))
    inbox = read(prefill, 1500, limit=64)
    for sender in senders:
        assert [int(m.kind) for e, m in inbox if e.node == sender.node] == list(range(500))
    assert (drops(prefill), prefill.missed) == ({}, 0)


def test_what_may_wait_travels_together_and_in_order(planes: Any) -> None:
    """Until there are enough for a frame, one comes that may not wait, one is for another life, or
    ``flush``.
    """
    prefill, decode = planes("P0", 3), planes("D0")

    def send(first: int, last: int, epoch: int | None = 3, may_wait: bool = True) -> None:
        for number in range(first, last):
            assert decode.send(prefill.endpoint, "P0", epoch, numbered(number), may_wait)

    send(0, FRAME_MESSAGES)
    inbox = read(prefill, FRAME_MESSAGES)
    send(8, 11)
    assert decode.sent == FRAME_MESSAGES and prefill.receive() == []
    send(11, 12, may_wait=False)
    send(12, 14)
    send(14, 16, epoch=None)
    inbox += read(prefill, 6)
    assert decode.sent == 14
    decode.flush()
    inbox += read(prefill, 2)
    assert [int(message.kind) for _, message in inbox] == list(range(16))
    assert [envelope.serial for envelope, _ in inbox] == list(range(1, 17))
    assert [envelope.target_epoch for envelope, _ in inbox] == [3] * 14 + [None] * 2
    assert (drops(prefill), prefill.missed, prefill.received) == ({}, 0, 16)


@pytest.mark.parametrize("is_known", [False, True])
def test_a_channel_on_which_something_waits_is_not_taken_for_idle(
    planes: Any, is_known: bool
) -> None:
    """It does not make room for another."""
    clock = [1000.0]
    first, second, decode = (
        planes("P0"),
        planes("P1"),
        planes("D0", channels_max=1, clock=lambda: clock[0]),
    )
    if is_known:
        assert decode.send(first.endpoint, "P0", 0, Ping(1))
        clock[0] += 1000.0
    assert decode.send(first.endpoint, "P0", 0, Ping(2), may_wait=True)
    assert not decode.send(second.endpoint, "P1", 0, Ping(3), may_wait=True)
    decode.receive()
    decode.flush()
    assert bodies(read(first, 1 + is_known))[-1] == Ping(2)
    assert drops(decode) == {"too_many_peers": 1}


def test_one_call_reads_no_more_than_it_was_allowed(planes: Any) -> None:
    prefill, decode = planes("P0"), planes("D0")
    for number in range(30):
        decode.send(prefill.endpoint, "P0", 0, numbered(number))
    inbox: list[Any] = []
    end = time.monotonic() + PATIENCE_S
    while len(inbox) < 30 and time.monotonic() < end:
        some = prefill.receive(limit=7)
        assert len(some) <= 7
        inbox += some
    assert [int(message.kind) for message in bodies(inbox)] == list(range(30))


def test_one_call_reads_one_long_message(planes: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """What the others had said waited until 32 of 4 MiB were read, all of one peer."""
    prefill = planes("P0")
    frames = [
        encode(
            Envelope("D0", 0, "tcp://127.0.0.1:9", serial, "P0", 0),
            [numbered(serial, bytes(4 << 20))],
        )
        for serial in (1, 2, 3)
    ]
    monkeypatch.setattr(prefill, "_read", lambda: (frames.pop(0), None))
    assert [[body.kind for body in bodies(prefill.receive())] for _ in range(3)] == [
        ["1"],
        ["2"],
        ["3"],
    ]


def test_a_ping_is_answered_by_whoever_receives(planes: Any) -> None:
    prefill, decode = planes("P0", epoch=4), planes("D0")
    decode.send(prefill.endpoint, "P0", None, Ping(77))
    assert bodies(read(prefill, 1)) == [Ping(77)]
    ((envelope, message),) = read(decode, 1)
    assert (message, envelope.node, envelope.epoch) == (Pong(77), "P0", 4)


def test_a_goodbye_may_linger(planes: Any) -> None:
    prefill, decode = planes("P0"), planes("D0")
    decode.send(prefill.endpoint, "P0", 0, Goodbye("scale-down"))
    decode.close(linger_s=1.0)
    assert bodies(read(prefill, 1)) == [Goodbye("scale-down")]


def test_with_a_secret_strangers_are_not_heard(planes: Any) -> None:
    ours, friend = planes("P0", secret=b"k" * 32), planes("D0", secret=b"k" * 32)
    for number, stranger in enumerate((planes("D1"), planes("D2", secret=b"j" * 32))):
        stranger.send(ours.endpoint, "P0", 0, Ping(1))
        friend.send(stranger.endpoint, stranger.node, 0, Goodbye("not for them"))
        end_s = time.monotonic() + PATIENCE_S
        while ours.dropped["stranger"] <= number and time.monotonic() < end_s:
            assert ours.receive() == []
            ours.wait(0.05)
        assert ours.dropped["stranger"] > number
        assert stranger.receive() == [], "nor do they hear what is said"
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
    planes: Any, strangers: Any, reason: str
) -> None:
    """One of these once ended the only listener of a rank, and hours of requests with it."""
    plane = planes("P0", epoch=7)
    stranger = strangers(plane)
    for frame in BAD_FRAMES[reason]:
        stranger.send(frame)
    stranger.letter(AbortAck(ROOM, 0), serial=1, node="D9", target_epoch=7)
    inbox = read(plane, len(BAD_FRAMES[reason]) + 1)
    assert bodies(inbox) == [AbortAck(ROOM, 0)]
    assert drops(plane) == {reason: len(BAD_FRAMES[reason])}


def test_an_endless_frame_costs_its_sender_the_connection_and_nobody_else(
    planes: Any, strangers: Any
) -> None:
    plane = planes("P0")
    stranger, friend = strangers(plane), planes("D1")
    stranger.send(bytes(3 * MESSAGE_BYTES_MAX))
    stranger.letter(numbered(2), serial=1)  # after the reconnect
    friend.send(plane.endpoint, "P0", 0, numbered(1))
    assert sorted(int(message.kind) for message in bodies(read(plane, 2))) == [1, 2]
    assert drops(plane) == {}


def test_a_message_of_many_frames_does_not_keep_the_loop(planes: Any, strangers: Any) -> None:
    plane = planes("P0")
    stranger = strangers(plane)
    stranger.send(*[b"x"] * 5000)
    stranger.letter(numbered(1), serial=1)
    plane.wait(PATIENCE_S)
    assert plane.receive(limit=100) == [] and 0 < plane.dropped["malformed"] <= 100
    assert bodies(read(plane, 5001 - plane.dropped["malformed"])) == [numbered(1)]


def test_random_frames_end_nothing(planes: Any, strangers: Any) -> None:
    plane = planes("P0")
    stranger, rng = strangers(plane), random.Random(4)
    good = encode(GOOD, [Status(ROOM, 1, "Failed", "cause")])
    for _ in range(2000):
        frame = rng.randbytes(rng.randrange(60))
        if rng.random() < 0.5:
            place = rng.randrange(len(good))
            frame = good[:place] + rng.randbytes(1) + good[place + 1 :]
        stranger.send(frame)
    stranger.letter(numbered(1), serial=1, node="D7")
    inbox = read(plane, 2001)
    assert inbox[-1][1] == numbered(1)
    assert drops(plane)["malformed"] > 500


def test_bytes_that_are_not_zeromq_end_nothing(planes: Any) -> None:
    plane, friend = planes("P0"), planes("D0")
    address = ("127.0.0.1", int(plane.endpoint.rpartition(":")[2]))
    for noise in (b"GET / HTTP/1.0\r\n\r\n", b"\xff" * 5000, b""):
        with socket.create_connection(address, timeout=PATIENCE_S) as connection:
            connection.sendall(noise)
    friend.send(plane.endpoint, "P0", 0, Ping(3))
    inbox: list[Any] = []
    while not inbox:
        inbox += read(plane, 1)
    assert bodies(inbox) == [Ping(3)]
    assert set(drops(plane)) <= {"stranger"}


# --- lives, duplicates, gaps ----------------------------------------------------------------------


def test_a_duplicate_is_dropped(planes: Any, strangers: Any) -> None:
    plane = planes()
    stranger = strangers(plane)
    for serial in (1, 2, 2, 1, 3, 3):
        stranger.letter(numbered(serial), serial)
    assert [int(message.kind) for message in bodies(read(plane, 6))] == [1, 2, 3]
    assert drops(plane) == {"duplicate": 3}


def test_a_former_life_is_not_heard_any_more(planes: Any, strangers: Any) -> None:
    plane = planes()
    stranger = strangers(plane)
    stranger.letter(numbered(1), serial=1, epoch=4)
    stranger.letter(numbered(2), serial=1, epoch=5)  # its new life counts from the beginning
    stranger.letter(numbered(3), serial=2, epoch=4)
    stranger.letter(numbered(4), serial=2, epoch=5)
    assert [int(message.kind) for message in bodies(read(plane, 4))] == [1, 2, 4]
    assert drops(plane) == {"stale_sender": 1}
    assert plane.missed == 0


def test_the_epoch_of_a_room_is_left_to_the_machine(planes: Any, strangers: Any) -> None:
    """Mail for a room of a former life is answered by the machine (R1), so it must get there."""
    plane = planes(epoch=3)
    strangers(plane).letter(AbortAck(Incarnation(7, 0, 1), 0), serial=1, target_epoch=3)
    assert bodies(read(plane, 1)) == [AbortAck(Incarnation(7, 0, 1), 0)]


def test_both_ends_learn_of_a_gap(planes: Any, strangers: Any) -> None:
    """What a disconnect lost is said again only if somebody knows that it was lost."""
    plane, sender = planes("P0"), planes("D0")
    stranger = strangers(plane)
    for serial in (2, 3, 6, 10):
        stranger.letter(numbered(serial), serial, endpoint=sender.endpoint)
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
    assert inbox[0][0].node == "D0"
    assert bodies(read(sender, 3)) == [Missed(1), Missed(2), Missed(3)], (
        "of two gaps in one turn only the later was told"
    )
    assert plane.missed == 6
    sender.send(plane.endpoint, "P0", 0, Ping(1))  # the notice is not itself answered by another
    assert not [m for m in bodies(read(plane, 1)) if isinstance(m, Missed)]


def test_a_message_that_could_not_be_read_is_a_gap(planes: Any, strangers: Any) -> None:
    plane = planes()
    stranger = strangers(plane)
    stranger.letter(numbered(1), serial=1)
    stranger.send(tampered([99, 0]))
    stranger.letter(numbered(3), serial=3)
    assert bodies(read(plane, 3)) == [numbered(1), Missed(1), numbered(3)]
    assert (drops(plane), plane.missed) == ({"malformed": 1}, 1)
