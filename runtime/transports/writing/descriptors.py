"""How a writer finds an owner and authenticates: the owner's descriptor and the writer's hello.

A descriptor tells peers how to reach a process's memory. It is one line of text,
``kvpoll-transport/3 tcp {json}``, so it is readable, and that of another transport is recognized.
It contains the secret that admits a writer, so it is as confidential as the memory itself.
"""

from __future__ import annotations

import hmac
from collections.abc import Iterable
from typing import Annotated, Final, Literal, TypeVar

import msgspec

from kvpoll.runtime.system.decoding import decodable
from kvpoll.runtime.transports.interface import TransportError

VERSION: Final = 3
"""The version of descriptors and of the handshake between transports."""
_BYTES_MAX: Final = 1 << 20


# -- descriptors

Size = Annotated[int, msgspec.Meta(gt=0, lt=1 << 62)]
"""Bytes of one region."""

Sizes = Annotated[list[Size], msgspec.Meta(min_length=1)]
"""Bytes of each region, in the order in which they were registered."""

Places = list[tuple[Annotated[int, msgspec.Meta(ge=0, lt=1 << 62)], Size]]
"""(address, bytes) of each region, as the transfer library addresses it."""


@decodable
class Body(msgspec.Struct):
    """The fields of every descriptor: whose memory it is. Fields of bytes travel as base64."""

    node: str
    epoch: int


Form = TypeVar("Form", bound=Body)


def encode(transport: str, body: Body) -> bytes:
    """Return the descriptor that has this body."""
    return _mark(transport) + msgspec.json.encode(body)


def decode(transport: str, descriptor: bytes, form: type[Form], node: str, epoch: int) -> Form:
    """Parse a descriptor, which must be of this transport and of this instance of ``node``.

    Raises TransportError otherwise, naming what was found and what was expected.
    """
    mark = _mark(transport)
    if len(descriptor) > _BYTES_MAX or not descriptor.startswith(mark):
        raise TransportError(
            f"{transport}: the peer's descriptor begins {descriptor[:32]!r}, not {mark!r}: "
            f"use the same transport and run the same kvpoll on both sides"
        )
    try:
        body = msgspec.json.decode(descriptor[len(mark) :], type=form)
    except (msgspec.MsgspecError, RecursionError) as error:
        raise TransportError(
            f"{transport}: the descriptor is damaged ({error}): fetch it from the peer again"
        ) from None
    if (body.node, body.epoch) != (node, epoch):
        raise TransportError(
            f"{transport}: the descriptor is of {body.node} epoch {body.epoch}, "
            f"not of {node} epoch {epoch}: fetch the peer's current descriptor"
        )
    return body


def is_descriptor_of(transport: str, descriptor: bytes) -> bool:
    """Return whether this is a descriptor of that transport, in this version."""
    return descriptor.startswith(_mark(transport))


def _mark(transport: str) -> bytes:
    return f"kvpoll-transport/{VERSION} {transport} ".encode()


# -- the handshake from a writer to the owner of the memory

SECRET_BYTES: Final = 32
NODE_BYTES_MAX: Final = 255

Secret = Annotated[bytes, msgspec.Meta(min_length=SECRET_BYTES, max_length=SECRET_BYTES)]
"""The secret that authenticates a writer. Each process instance of an owner has a new one."""


@decodable
class Hello(msgspec.Struct, array_like=True, frozen=True):
    """A writer's first message to an owner.

    * node, epoch: the writer.
    * secret: from the owner's descriptor.
    * memory: how to reach the writer's memory, if the owner fetches the bytes.
    * writer: a random id, which distinguishes two writers that claim the same node and epoch.
    * connection: which of the writer's two connections this is.
    """

    node: Annotated[str, msgspec.Meta(min_length=1, max_length=NODE_BYTES_MAX)]
    epoch: int
    secret: bytes
    version: Literal[3] = VERSION
    memory: bytes = b""
    writer: bytes = b""
    connection: Literal[0, 1] = 0


BAD_HELLO: Final = "the hello was not understood: run the same kvpoll on both sides"


def refusal_of(hello: Hello, secrets: Iterable[bytes]) -> str | None:
    """Return why an owner rejects this writer, or None.

    Epochs are not compared, because a restarted rank's predecessor may still be finishing requests.
    """
    if not any(hmac.compare_digest(hello.secret, known) for known in secrets):
        return "the secret is wrong: fetch the owner's descriptor again"
    return None


M = TypeVar("M", bound=msgspec.Struct)


def try_decode(message: bytes, kind: type[M]) -> M | None:
    """Decode a message of this type. Returns None for anything else."""
    try:
        return msgspec.msgpack.decode(message, type=kind)
    except (msgspec.MsgspecError, ValueError, RecursionError):
        return None
