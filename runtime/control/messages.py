"""The control messages between ranks, and their wire format.

Messages travel in one ZeroMQ frame, so that they arrive whole or not at all:

    KVP | version, 1 byte | MessagePack of [envelope, [message, ...]]

The *envelope* names the sender, its epoch, its reply address and the receiver. A *message* is an
instance of one of the classes below, identified by the number of its tag. Both are arrays without
field names. Every field has a type, and ``decode`` takes nothing that does not fit: it raises
``MalformedMessage``, never anything else. Senders are authenticated by the sockets of ``plane``.

A tag number is never given to another class, and a class never changes under its number: a message
that needs more fields gets a new class and number, or all get the next ``VERSION``. The exception
is a *hint*: a message that a peer may ignore without harm. It travels inside a ``Command``, which
endpoints of every release skip if they do not know its kind, so that releases can be mixed during
an upgrade.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from typing import Annotated, Any, Final, Literal, get_args

import msgspec
import numpy as np
from msgspec import Meta

from kvpoll.runtime.pools.page_list import TUPLE_PAGES_MAX, PageList
from kvpoll.runtime.system.decoding import decodable
from kvpoll.runtime.transports.plans.ranges import as_bytes
from kvpoll.spec import RELEASE
from kvpoll.spec.node_name import OwnName
from kvpoll.spec.vocabulary import Incarnation
from kvpoll.statemachine.mapping import Sizes

VERSION: Final = 5
RUNS: Final = "release="
SWITCHES: Final = "switches"

FEATURES: Final = (RUNS + RELEASE, SWITCHES, "gives_receipts")
"""A prefill rank registers its release, and that it takes a ``Switch``. A decode of 0.10.0 requires
the last feature.
"""

TABLES: Final = "+tables."
"""A rank with a user's tables adds this and their hash to the release that it reports."""

_OURS: Final = b"KVP" + bytes([VERSION])

MESSAGE_BYTES_MAX: Final = 64 << 20
"""Longest frame that is sent or read: a prompt of 16 million pages, at 4 bytes a page."""

CAUSE_CHARS_MAX: Final = 1024
NAME_CHARS_MAX: Final = 128
REASONS: Final = ("malformed", "wrong_version")
"""Why ``decode`` refuses."""

Name = Annotated[str, Meta(min_length=1, max_length=NAME_CHARS_MAX)]
RankName = Annotated[OwnName, Meta(min_length=1, max_length=NAME_CHARS_MAX)]
Cause = str | None
Index = Annotated[int, Meta(ge=0, le=65_535)]
Count = Annotated[int, Meta(ge=0, le=2**63 - 1)]
Side = Literal["prefill", "decode"]

_PORT: Final = (
    "[1-9][0-9]{0,3}|[1-5][0-9]{4}|6[0-4][0-9]{3}|65[0-4][0-9]{2}|655[0-2][0-9]|6553[0-5]"
)
ENDPOINT: Final = rf"^tcp://(?:\[[0-9A-Fa-f:.%]+\]|[A-Za-z0-9_.-]+):(?:{_PORT})\Z"
"""A reply address. The receiver connects to it, so it must not name a file, a device or another
scheme.
"""
Endpoint = Annotated[str, Meta(max_length=270, pattern=ENDPOINT)]


class MalformedMessage(Exception):
    """A frame that holds no messages of ours. ``reason`` is one of ``REASONS``."""

    def __init__(self, reason: str, detail: str) -> None:
        super().__init__(f"{reason}: {detail}")
        self.reason = reason


class _Array(msgspec.Struct, array_like=True, frozen=True, gc=False, forbid_unknown_fields=True):
    """Written as an array of its fields in order; never part of a reference cycle, so not tracked
    for one.
    """


class Envelope(_Array, frozen=True):
    """The sender and the receiver of a frame.

    * node, epoch, endpoint: the sender's name, its epoch, and the address of its PULL socket.
    * serial: that of the frame's first message. It rises by one with each message of a channel, so
      a gap is a loss.
    * target, target_epoch: the receiver, and its epoch as the sender knows it. None matches any
      epoch, as in a probe.
    """

    node: RankName
    epoch: Count
    endpoint: Endpoint
    serial: Count
    target: RankName
    target_epoch: Count | None = None


@decodable
class _OfRoom(_Array, frozen=True):
    """A message about one room. ``incarnation`` carries the epoch of its receiver, as
    ``spec.vocabulary`` says.
    """

    incarnation: Incarnation


class Metadata(_OfRoom, frozen=True, tag=1):
    """Decode to prefill: the destination of a room. The decode rank's node and endpoint are the
    envelope's.

    index: decode's bit. required: how many destinations the prefill rank must wait for. owner:
    decode's own incarnation of the room. pages: int32 little-endian page numbers in prompt order,
    see ``pack_pages``; empty for a dummy. row: aux row, -1 for none. descriptor: of the owner's
    memory, as its transport wrote it. layout: how that memory is laid out, as the pools wrote it.
    Page numbers are untrusted until they have been compared with the size of the pool that
    ``layout`` states. A repeated descriptor or layout is replaced by its digest
    (``hosting/repeats.py``).
    """

    index: Index
    required: Index
    owner: Incarnation
    pages: bytes
    row: int
    descriptor: bytes
    layout: bytes


class AskingMetadata(Metadata, frozen=True, tag=11):
    """``Metadata`` whose pages may be written only after a ``WriteGrant``."""


class NumberedMetadata(Metadata, frozen=True, tag=12):
    """``Metadata`` whose Success must be a ``StatusWithReceipt``.

    publication: the number of these pages. digest_bytes: how much of its payload the writer
    returns. writer_sizes: the parallel sizes that decode takes prefill to have. asks_first: as for
    ``AskingMetadata``.
    """

    publication: Count
    digest_bytes: Count
    writer_sizes: Sizes
    asks_first: bool


class Abort(_OfRoom, frozen=True, tag=2):
    """Decode to prefill: this room is given up. ``owner`` is the incarnation to acknowledge; index:
    decode's bit.
    """

    index: Index
    owner: Incarnation
    cause: Cause = None


class NumberedAbort(Abort, frozen=True, tag=14):
    """The ``Abort`` that follows ``NumberedMetadata``, with the number of those pages."""

    publication: Count = 0


class Status(_OfRoom, frozen=True, tag=3):
    """Prefill to decode: how this rank's part of the room ended. index: the prefill rank's unique
    rank.
    """

    index: Index
    outcome: Literal["Success", "Failed"]
    cause: Cause = None


class StatusWithReceipt(Status, frozen=True, tag=13):
    """The Success that answers ``NumberedMetadata``, with the fields of the rank's ``Receipt``."""

    publication: Count = 0
    digest: bytes = b""


class AbortAck(_OfRoom, frozen=True, tag=4):
    """Prefill to decode: no write of this room runs and none will start. index: the prefill rank's
    unique rank.
    """

    index: Index


class Ping(_Array, frozen=True, tag=5):
    """A heartbeat, which also asks for the receiver's epoch. ``serial`` numbers the probe."""

    serial: Count


class Pong(_Array, frozen=True, tag=6):
    """The answer to the Ping with this serial. The envelope has the epoch of the instance that
    answered.
    """

    serial: Count


class Goodbye(_Array, frozen=True, tag=7):
    """The sender shuts down as planned (scale-down): nothing that it sent is lost, and nothing more
    will come.
    """

    reason: Cause = None


class Command(_Array, frozen=True, tag=8):
    """The router to a rank: "open" a request, "abort" it, ...; payload as the driver encoded it."""

    kind: Name
    payload: bytes


class Reply(_Array, frozen=True, tag=9):
    """A rank to the router: one side of a request has its first token, or failed for this cause."""

    rid: str
    side: Side
    cause: Cause = None


class Missed(_Array, frozen=True, tag=10):
    """This many messages between the two were lost. The receiver resends what still matters
    (LinkRestored).
    """

    count: Count


class KeepAlive(_OfRoom, frozen=True):
    """Hint, decode to prefill: this request is still wanted. ``owner`` is the incarnation to
    answer.
    """

    owner: Incarnation


class PublishedKeepAlive(KeepAlive, frozen=True):
    """Hint: a ``KeepAlive`` of a rank that has sent its pages."""


class KeepAliveAck(_OfRoom, frozen=True):
    """Hint, prefill to decode: this request is still queued, computing or being sent."""


class DeclaredKeepAlive(KeepAlive, frozen=True):
    """Hint: a message to prefill that a defect declares. Only a rank with that defect gets one."""

    has_published: bool
    name: Name


class DeclaredKeepAliveAck(KeepAliveAck, frozen=True):
    """Hint: the same to decode."""

    name: Name


class DeclaredAbortAck(AbortAck, frozen=True):
    """Hint: the same, if it promises what ``AbortAck`` does."""

    name: Name


DECLARED: Final[dict[type, type]] = {
    DeclaredKeepAlive: KeepAlive,
    DeclaredKeepAliveAck: KeepAliveAck,
    DeclaredAbortAck: AbortAck,
}
"""The built-in message as which each of these is handled."""


class Leaving(_OfRoom, frozen=True):
    """Hint, prefill to decode: this rank has unregistered, so look it up again for new requests.
    The room is 0.
    """


class WriteRequest(_OfRoom, frozen=True):
    """Hint, prefill to decode: may this rank start to write? ``owner`` is the incarnation to
    answer.
    """

    owner: Incarnation


class WriteGrant(_OfRoom, frozen=True):
    """Hint, decode to prefill: the answer to a ``WriteRequest``. ``owner`` is the incarnation that
    was asked for.
    """

    owner: Incarnation


class Switch(_OfRoom, frozen=True):
    """Hint, decode to prefill: write the rest through this generation, which ``descriptor``
    reaches. The other fields are as in ``Metadata``.
    """

    owner: Incarnation
    generation: Count
    descriptor: bytes
    layout: bytes


class SwitchAck(_OfRoom, frozen=True):
    """Hint, prefill to decode: the answer to a ``Switch``."""

    generation: Count


class Closed(_Array, frozen=True):
    """Hint, decode to prefill: the generations of the sender's transport below this one
    are closed.
    """

    below: Count


class Probe(_Array, frozen=True):
    """Hint, ``kvpoll doctor`` to prefill: write a test pattern here.

    Without a descriptor, any rank answers with its ``Hello`` and the name of its transport.
    """

    descriptor: bytes = b""


class ProbeResult(_Array, frozen=True):
    """Hint, the answer to a ``Probe``: the rank's transport, and why the write has failed, if it
    has.
    """

    transport: Name
    problem: Cause = None


class FitQuery(_Array, frozen=True):
    """Hint, decode to prefill: could you write to this layout, over this transport?"""

    layout: bytes
    transport: Name


class FitAnswer(_Array, frozen=True):
    """Hint, the answer to a ``FitQuery``: why every request would fail, if it would."""

    problem: Cause = None


class Hello(_Array, frozen=True):
    """Hint, to a new peer and to ``kvpoll doctor``: the sender's kvpoll release."""

    release: Name


Hint = (
    KeepAlive
    | PublishedKeepAlive
    | KeepAliveAck
    | DeclaredKeepAlive
    | DeclaredKeepAliveAck
    | DeclaredAbortAck
    | Leaving
    | WriteRequest
    | WriteGrant
    | Switch
    | SwitchAck
    | Closed
    | Probe
    | ProbeResult
    | FitQuery
    | FitAnswer
    | Hello
)
Message = (
    Metadata
    | AskingMetadata
    | NumberedMetadata
    | Abort
    | NumberedAbort
    | Status
    | StatusWithReceipt
    | AbortAck
    | Ping
    | Pong
    | Goodbye
    | Command
    | Reply
    | Missed
)

_encode: Final = msgspec.msgpack.Encoder().encode
_Messages = Annotated[tuple[Message, ...], Meta(min_length=1)]
_decode: Final = msgspec.msgpack.Decoder(tuple[Envelope, _Messages]).decode


def encode(envelope: Envelope, messages: Sequence[Message]) -> bytes:
    """Build the frame of these messages. Raises ValueError if it is too long, or MessagePack cannot
    encode a field.
    """
    try:
        frame = _OURS + _encode((envelope, messages))
    except (TypeError, OverflowError) as error:
        raise ValueError(str(error)) from None
    if len(frame) > MESSAGE_BYTES_MAX:
        raise ValueError(f"{len(frame)} bytes, over {MESSAGE_BYTES_MAX}")
    return frame


def decode(frame: bytes) -> tuple[Envelope, tuple[Message, ...]]:
    """The messages in this frame. Raises MalformedMessage, and nothing else, for whatever
    it holds.
    """
    if frame[:4] != _OURS:
        if frame[:3] == _OURS[:3] and len(frame) > len(_OURS):
            raise MalformedMessage(
                "wrong_version", f"version {frame[3]}, this is version {VERSION}"
            )
        raise MalformedMessage(
            "malformed", f"{len(frame)} bytes that do not begin like a message of kvpoll"
        )
    try:
        return _decode(memoryview(frame)[4:])
    except (ValueError, RecursionError) as error:
        # msgspec.DecodeError and UnicodeDecodeError are ValueErrors
        raise MalformedMessage("malformed", str(error)) from None


_HINTS: Final = {kind.__name__: msgspec.msgpack.Decoder(kind).decode for kind in get_args(Hint)}


def as_command(hint: Hint) -> Command:
    """Wrap a hint for sending."""
    return Command(type(hint).__name__, _encode(hint))


HELLO: Final = as_command(Hello(RELEASE))


def release(tables: str) -> str:
    """The release that a rank reports. tables: ``Profile.own_tables``."""
    return RELEASE + TABLES + tables if tables else RELEASE


def hello(tables: str) -> Command:
    """The ``Hello`` of a rank with these tables."""
    return as_command(Hello(release(tables))) if tables else HELLO


def features(tables: str) -> tuple[str, ...]:
    """The features that a prefill rank with these tables registers."""
    return (RUNS + release(tables), *FEATURES[1:]) if tables else FEATURES


def hint_in(command: Command) -> Any:
    """The hint that a command carries; None for any other command, and for a damaged hint."""
    try:
        return _HINTS[command.kind](command.payload)
    except (KeyError, ValueError):
        return None


def version_problem(rank: str, version: int | None) -> str | None:
    """Why this process cannot talk to a rank that has registered this wire version, or None."""
    if version in (None, VERSION):
        return None
    return (
        f"{rank} has wire version {version}, this process version {VERSION}; "
        "run the same kvpoll on both sides"
    )


def shortened(cause: str) -> str:
    """Truncate a failure cause so that it can always be sent. Losing the end of a text beats losing
    the notice.
    """
    return cause[:CAUSE_CHARS_MAX].encode("utf-8", "replace").decode()


def pack_pages(numbers: Sequence[int]) -> bytes:
    """Page numbers as int32 little-endian bytes, for ``Metadata.pages``."""
    if type(numbers) is PageList:
        return as_bytes(numbers.array.astype("<i4", copy=False))
    return struct.pack(f"<{len(numbers)}i", *numbers)


def unpack_pages(pages: bytes) -> Sequence[int]:
    """The page numbers in ``Metadata.pages``, as a tuple or an array. A peer's numbers may be
    negative.
    """
    if len(pages) > 4 * TUPLE_PAGES_MAX and len(pages) % 4 == 0:
        return PageList(np.frombuffer(pages, "<i4"))
    return struct.unpack(f"<{len(pages) // 4}i", pages)
