"""Control messages: every one survives the wire, and nothing else is taken for one."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvpoll.runtime.control.messages import (
    CAUSE_CHARS_MAX,
    MESSAGE_BYTES_MAX,
    NAME_CHARS_MAX,
    REASONS,
    VERSION,
    Abort,
    AbortAck,
    AskingMetadata,
    Command,
    Envelope,
    Goodbye,
    MalformedMessage,
    Message,
    Metadata,
    Missed,
    NumberedAbort,
    NumberedMetadata,
    Ping,
    Pong,
    Reply,
    Status,
    StatusWithReceipt,
    decode,
    encode,
    pack_pages,
    shortened,
    unpack_pages,
)
from kvpoll.spec.vocabulary import Incarnation
from kvpoll.statemachine.mapping import Sizes

MESSAGES = Message.__args__
ROOM = Incarnation(7, 1, 2)
OWNER = Incarnation(7, 1, 5)
COUNT = st.integers(0, 2**63 - 1)
ENVELOPE = Envelope("D0/tp1", 5, "tcp://127.0.0.1:41000", 12, "P0/tp0", 2)


def incarnations() -> st.SearchStrategy[Incarnation]:
    return st.builds(Incarnation, COUNT, st.integers(0, 2**31), COUNT)


def texts(most: int, least: int = 0) -> st.SearchStrategy[str]:
    return st.text(min_size=least, max_size=most)


INDEX = st.integers(0, 65_535)
NAME = texts(NAME_CHARS_MAX, least=1)
RID = texts(60, least=1)
CAUSE = st.none() | texts(80)
BLOB = st.binary(max_size=200)
PAGES = st.lists(st.integers(0, 2**31 - 1), max_size=40).map(pack_pages)
ROOMS = incarnations()

ANY: dict[type[msgspec.Struct], st.SearchStrategy[Any]] = {
    Metadata: st.builds(
        Metadata, ROOMS, INDEX, INDEX, ROOMS, PAGES, st.integers(-1, 2**31 - 1), BLOB, BLOB
    ),
    AskingMetadata: st.builds(
        AskingMetadata, ROOMS, INDEX, INDEX, ROOMS, PAGES, st.just(-1), BLOB, BLOB
    ),
    NumberedMetadata: st.builds(
        NumberedMetadata,
        ROOMS,
        INDEX,
        INDEX,
        ROOMS,
        PAGES,
        st.just(-1),
        BLOB,
        BLOB,
        COUNT,
        COUNT,
        st.builds(Sizes, INDEX, INDEX, INDEX, INDEX),
    ),
    StatusWithReceipt: st.builds(
        StatusWithReceipt, ROOMS, INDEX, st.just("Success"), CAUSE, COUNT, BLOB
    ),
    Abort: st.builds(Abort, ROOMS, INDEX, ROOMS),
    NumberedAbort: st.builds(NumberedAbort, ROOMS, INDEX, ROOMS, CAUSE, COUNT),
    Status: st.builds(Status, ROOMS, INDEX, st.sampled_from(["Success", "Failed"]), CAUSE),
    AbortAck: st.builds(AbortAck, ROOMS, INDEX),
    Ping: st.builds(Ping, COUNT),
    Pong: st.builds(Pong, COUNT),
    Goodbye: st.builds(Goodbye, CAUSE),
    Command: st.builds(Command, NAME, BLOB),
    Reply: st.builds(Reply, RID, st.sampled_from(["prefill", "decode"]), CAUSE),
    Missed: st.builds(Missed, COUNT),
}
ENVELOPES = st.builds(
    Envelope,
    NAME,
    COUNT,
    st.sampled_from(["tcp://127.0.0.1:1", "tcp://[::1]:65535", "tcp://host-7.lan:80"]),
    COUNT,
    NAME,
    st.none() | COUNT,
)


def sealed(body: bytes) -> bytes:
    """A frame that is ours up to its body."""
    return b"KVP" + bytes([VERSION]) + body


def wire(message: Any, envelope: Any = ENVELOPE) -> bytes:
    """A frame as somebody might write it who checks nothing."""
    return sealed(msgspec.msgpack.encode((envelope, [message])))


def refusal(frame: bytes) -> str:
    """Why this frame is refused."""
    with pytest.raises(MalformedMessage) as caught:
        decode(frame)
    assert caught.value.reason in REASONS
    assert "\n" not in str(caught.value)
    return caught.value.reason


# --- there and back -------------------------------------------------------------------------------


def test_every_message_has_a_strategy_here_and_a_tag_of_its_own() -> None:
    assert set(ANY) == set(MESSAGES)
    tags = [kind.__struct_config__.tag for kind in MESSAGES]
    assert sorted(tags) == list(range(1, len(MESSAGES) + 1))


@given(ENVELOPES, st.tuples(*(ANY[kind] for kind in MESSAGES)))
def test_a_message_arrives_as_it_was_sent(envelope: Envelope, messages: tuple[Any, ...]) -> None:
    for kind, message in zip(MESSAGES, messages, strict=True):
        arrived = decode(encode(envelope, [message]))
        assert arrived == (envelope, (message,))
        assert type(arrived[1][0]) is kind


def test_an_incarnation_arrives_as_one() -> None:
    _, (abort,) = decode(encode(ENVELOPE, [Abort(ROOM, 3, OWNER)]))
    assert isinstance(abort, Abort)
    assert type(abort.incarnation) is type(abort.owner) is Incarnation
    assert abort.incarnation.pair == (7, 1)


@given(st.lists(st.integers(0, 2**31 - 1), max_size=100))
def test_page_numbers_come_back(numbers: list[int]) -> None:
    assert unpack_pages(pack_pages(numbers)) == tuple(numbers)
    assert len(pack_pages(numbers)) == 4 * len(numbers)


def test_a_request_in_small_pages_fits() -> None:
    """A prompt of a million tokens at SGLang's default of one token a page."""
    message = Metadata(ROOM, 0, 1, OWNER, pack_pages(range(1_000_000)), 0, b"", b"")
    assert decode(encode(ENVELOPE, [message]))[1] == (message,)


@pytest.mark.parametrize(
    "message", [Ping(2**64), Command("\udc80", b""), Command("x", object()), Command("x", bytes(MESSAGE_BYTES_MAX))]  # type: ignore[arg-type]
)  # fmt: skip
def test_what_cannot_be_written_is_refused_at_its_author(message: Any) -> None:
    with pytest.raises(ValueError):
        encode(ENVELOPE, [message])


@pytest.mark.parametrize("cause", ["x" * 5000, "no\udc80 Unicode", "\udc80" * 2000])
def test_a_cause_is_cut_rather_than_its_notice_lost(cause: str) -> None:
    """A traceback as the cause of a failure must not keep the peer from hearing that there
    was one.
    """
    kept = cause.replace("\udc80", "?")[:CAUSE_CHARS_MAX]
    message = Status(ROOM, 0, "Failed", shortened(cause))
    assert message.cause == kept and decode(encode(ENVELOPE, [message]))[1] == (message,)


# --- what is refused ------------------------------------------------------------------------------

PING = [5, 1]
MALFORMED = {
    "an empty frame": b"",
    "a short frame": b"KVP",
    "another protocol": b"GET / HTTP/1.1\r\n",
    "a frame of SGLang": b"ABORT",
    "a version and nothing else": sealed(bytes(16)),
    "a body that is no MessagePack": sealed(b"\xc1\xc1"),
    "a body that is too short": wire(PING)[:-4],
    "a body with something behind it": wire(PING) + b"\0",
    "an envelope without fields": wire(PING, []),
    "an envelope with one field more": wire(PING, ["D0", 0, "tcp://h:1", 1, "P0", None, 1]),
    "an envelope without a sender": wire(PING, ["", 0, "tcp://h:1", 1, "P0", None]),
    "an epoch below zero": wire(PING, ["D0", -1, "tcp://h:1", 1, "P0", None]),
    "a serial with a fraction": wire(PING, ["D0", 0, "tcp://h:1", 1.5, "P0", None]),
    "an endpoint on the disk": wire(PING, ["D0", 0, "ipc:///run/secret", 1, "P0", None]),
    "an endpoint everywhere": wire(PING, ["D0", 0, "tcp://*:1", 1, "P0", None]),
    "an endpoint through another one": wire(PING, ["D0", 0, "tcp://eth0:0;h:1", 1, "P0", None]),
    "an endpoint with a line more": wire(PING, ["D0", 0, "tcp://h:1\n", 1, "P0", None]),
    "a name without end": wire(PING, ["D" * 1000, 0, "tcp://h:1", 1, "P0", None]),
    "arrays without bottom": sealed(b"\x91" * 200_000),
    "a list that claims 4 billion payloads": wire(
        msgspec.Raw(b"\x94\x0c\xa1g\x00\xdd\xff\xff\xff\xff")
    ),
    "an array that claims 4 billion elements": sealed(b"\x92\xdd\xff\xff\xff\xff"),
}
MALFORMED_BODY = {
    "no array": 7,
    "an empty array": [],
    "a tag that is no number": ["Ping", 1],
    "a field too few": [5],
    "a field too many": [5, 1, 2],
    "a text for a number": [5, "1"],
    "a number for an incarnation": [4, 7, 0],
    "a short incarnation": [4, [7, 1], 0],
    "a tag of a later version": [len(MESSAGES) + 1, 1],
    "a text for bytes": [9, 0, "payload"],
    "a text that is no UTF-8": msgspec.Raw(b"\x93\x0d\xa1\xff\x00"),
}


@pytest.mark.parametrize("frame", MALFORMED.values(), ids=MALFORMED)
def test_what_is_no_frame_of_ours_is_malformed(frame: bytes) -> None:
    assert refusal(frame) == "malformed"


@pytest.mark.parametrize("body", MALFORMED_BODY.values(), ids=MALFORMED_BODY)
def test_one_bad_message_condemns_its_frame(body: Any) -> None:
    """The gap that it leaves is noticed by both ends."""
    assert refusal(wire(body)) == "malformed"
    assert refusal(sealed(msgspec.msgpack.encode((ENVELOPE, [Ping(1), body])))) == "malformed"


def test_several_messages_travel_in_one_frame() -> None:
    told = (Ping(1), Status(ROOM, 0, "Success"), Pong(2))
    assert decode(encode(ENVELOPE, told)) == (ENVELOPE, told)
    assert refusal(sealed(msgspec.msgpack.encode((ENVELOPE, [])))) == "malformed"


@pytest.mark.parametrize("version", [0, VERSION - 1, VERSION + 1, 255])
def test_another_version_is_named(version: int) -> None:
    with pytest.raises(
        MalformedMessage, match=f"version {version}, this is version {VERSION}"
    ) as caught:
        decode(b"KVP" + bytes([version]) + encode(ENVELOPE, [Ping(1)])[4:])
    assert caught.value.reason == "wrong_version"


@given(st.binary(max_size=80))
def test_random_bodies_are_refused_with_a_reason(body: bytes) -> None:
    assert refusal(body) == refusal(sealed(body)) == "malformed"


@given(st.sampled_from(MESSAGES).flatmap(lambda kind: ANY[kind]), st.data())
def test_a_message_with_one_byte_changed_is_refused_or_still_one(
    message: Any, data: st.DataObject
) -> None:
    """Nothing but a message or MalformedMessage comes out, whatever a broken sender did to one."""
    frame = encode(ENVELOPE, [message])
    place = data.draw(st.integers(0, len(frame) - 1))
    changed = frame[:place] + bytes([data.draw(st.integers(0, 255))]) + frame[place + 1 :]
    try:
        envelope, arrived = decode(changed)
    except MalformedMessage as error:
        assert error.reason in REASONS
    else:
        assert decode(encode(envelope, arrived)) == (envelope, arrived)
