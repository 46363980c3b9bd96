"""The messages and socket options of tcp, which cuda_ipc and the read path also use.

A writer has up to two connections, opens each with a ``Hello`` and gets an ``Answer``. Then it
sends one ``Frame`` after the other, each followed by its bytes. The owner answers each frame once,
when it has placed or discarded the last byte. A message is msgpack, behind four bytes of length.
"""

from __future__ import annotations

import socket
from collections.abc import Iterator
from typing import Annotated, Final

import msgspec

from kvpoll.runtime.system import linux
from kvpoll.runtime.system.decoding import decodable
from kvpoll.runtime.transports.gpu.bounce import BOUNCE_BYTES
from kvpoll.runtime.transports.plans.compact import Grid, PackedGrid
from kvpoll.runtime.transports.writing.descriptors import Body, Hello, Secret, Sizes, try_decode
from kvpoll.spec.vocabulary import Incarnation

MESSAGE_BYTES_MAX: Final = 1 << 20
RANGES_MAX: Final = 1 << 15
"""Most listed ranges of a frame, or pages of its grid."""

STALL_S: Final = 30.0
"""Time without progress after which a connection is closed."""


@decodable
class Descriptor(Body):
    """How to reach an owner.

    * host, port: where it listens.
    * cookie: the secret that admits a writer.
    * sizes: the bytes of each region.
    * on_device: the regions for which a frame may have a grid.
    """

    host: str
    port: Annotated[int, msgspec.Meta(gt=0, lt=1 << 16)]
    cookie: Secret
    sizes: Sizes
    on_device: tuple[int, ...] = ()

    def __str__(self) -> str:
        return f"{self.node} epoch {self.epoch} at {self.host}:{self.port}"


@decodable
class Frame(msgspec.Struct, array_like=True, frozen=True):
    """Writer to owner: ranges to fill for an incarnation, whose bytes follow.

    * target, nbytes: int64[n], little-endian.
    * source: where the bytes are in the writer's memory, if the owner fetches them. Then none
      follow.
    * grid: page lists in place of all three. If its bytes follow, they are its source.
    """

    number: int
    room: Incarnation
    target: bytes
    nbytes: bytes
    source: bytes = b""
    grid: PackedGrid | None = None

    def __post_init__(self) -> None:
        """Raises ValueError unless the columns are int64 arrays of equal length."""
        if len(self.target) != len(self.nbytes) or len(self.target) % 8:
            raise ValueError("target and nbytes differ in length")


@decodable
class Answer(msgspec.Struct, array_like=True, frozen=True):
    """Owner to writer: why a hello or frame ``number`` was refused, or None if it succeeded."""

    refusal: str | None
    number: int = 0


def fits_frame(grid: Grid) -> bool:
    """Return whether a frame may have this grid: it is strided, and a page fits into a buffer."""
    is_short = len(grid.source.planes) + len(grid.source.slices) < RANGES_MAX // 2
    return is_short and grid.is_even and grid.page_bytes <= BOUNCE_BYTES


def pack(message: Hello | Frame | Answer) -> bytes:
    """Encode a message, with its length in front."""
    body = msgspec.msgpack.encode(message)
    return len(body).to_bytes(4, "little") + body


def answers(buffer: bytearray) -> Iterator[Answer]:
    """Remove and yield the complete answers at the start of a buffer. Raises ValueError."""
    while len(buffer) >= 4:
        end = 4 + int.from_bytes(buffer[:4], "little")
        is_complete = end <= len(buffer)
        if not is_complete and end <= MESSAGE_BYTES_MAX:
            return
        answer = try_decode(bytes(buffer[4:end]), Answer) if is_complete else None
        if answer is None:
            raise ValueError("not an answer")
        del buffer[:end]
        yield answer


def tune(connection: socket.socket) -> None:
    """Set the options of both ends: non-blocking, no delay of small frames, and keep-alives."""
    connection.setblocking(False)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    connection.setsockopt(socket.IPPROTO_TCP, linux.TCP_USER_TIMEOUT, int(STALL_S * 1000))
    keep_alive(connection)


def keep_alive(connection: socket.socket) -> None:
    """Have the kernel end a connection to a host that has vanished. Accepted connections inherit it
    from a listener.
    """
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, int(STALL_S))
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, int(STALL_S / 4))
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT, 4)
