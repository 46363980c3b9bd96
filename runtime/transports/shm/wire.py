"""What a writer and an owner exchange over shm's Unix socket (SOCK_SEQPACKET).

The writer sends one ``Hello``. The owner sends an ``Answer`` and, if it admits the writer, the file
descriptors of its shareable regions. After that, only the end of the connection matters.

The kernel closes a process's sockets after its last thread has stopped, so the end proves that this
instance writes no more; a paused writer's socket stays open. ``BYE`` before the end means that the
writer has unmapped the pool and is still running.
"""

from __future__ import annotations

from typing import Final

import msgspec

from kvpoll.runtime.system.decoding import decodable
from kvpoll.runtime.transports.writing.descriptors import Body, Secret, Sizes

BYE: Final = b"bye"
MESSAGE_MAX: Final = 1024
FILES_MAX: Final = 240
"""Most shared regions. A message carries at most 253 file descriptors (SCM_MAX_FD)."""

PATH_BYTES_MAX: Final = 107


@decodable
class Descriptor(Body):
    """How to reach an owner.

    * path: the address of its socket.
    * sizes: the bytes of each region.
    * shared: whether each region can be mapped.
    """

    path: str
    secret: Secret
    sizes: Sizes
    shared: list[bool]

    def __post_init__(self) -> None:
        """Raises ValueError for inconsistent fields, which msgspec turns into a ValidationError."""
        if len(self.shared) != len(self.sizes):
            raise ValueError("shared and sizes differ in length")
        if len(self.path.encode()) > PATH_BYTES_MAX:
            raise ValueError(f"the path has more than {PATH_BYTES_MAX} bytes")


@decodable
class Answer(msgspec.Struct, array_like=True, frozen=True):
    """The answer to a hello: why the writer is refused, or None; and how many files it carries."""

    refusal: str | None
    files: int
