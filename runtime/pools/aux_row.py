"""The aux row of a request: what decode must know besides the KV itself.

    offset  bytes  field
    0       4      "KVAX"
    4       2      version, 4
    6       2      the prefill rank that wrote the row (its unique rank)
    8       8      room
    16      8      attempt
    24      8      first token id; -1: none
    32      8      prompt tokens
    40      8      of them, tokens whose KV decode had already (its cached prefix)
    48      8      pages that prefill wrote
    56      4      length of the payload
    60      4      CRC-32 of the 60 bytes before it and of the payload
    64             payload: bytes of the engine's own
    then    4 + 4  only between layouts with ``stamped``: the length and the CRC-32 of the stamp,
                   which follows

All little-endian. 64 bytes is the smallest efficient RDMA write, according to SGLang's
MetadataBuffers.

The row names its request, so decode can tell its own row from one that an older request left or
overwrote (SGLang stores its room number in the metadata for the same reason), and the checksum
tells a torn row from a whole one.
"""

from __future__ import annotations

import struct
import zlib
from collections.abc import Iterable
from typing import TYPE_CHECKING, Final, NamedTuple

from kvpoll.runtime.pools.layout import ROW_BYTES
from kvpoll.spec.source import BadInput

if TYPE_CHECKING:
    from kvpoll.runtime.pools.pool import KVPool
    from kvpoll.spec.trace import Pair
    from kvpoll.statemachine.decode.finder import PeerRank

STAMP_BYTES: Final = 192
"""What a layout with ``stamped`` adds to its ``row_bytes``."""

_STAMP: Final = struct.Struct("<II")
_MAGIC: Final = b"KVAX"
_VERSION: Final = 4
_NO_TOKEN: Final = -1
_FIELDS: Final = struct.Struct("<4sHHQQqQQQI")
_CHECKSUM: Final = struct.Struct("<I")


class AuxRow(NamedTuple):
    """The data that prefill sends beside the KV of one request.

    * room, attempt: the request that the row belongs to.
    * first_token: the id of the token that prefill sampled, or None.
    * prompt_tokens, cached_tokens: the prompt's length and its cached prefix, in tokens.
    * pages: how many pages prefill wrote.
    * writer: the unique rank of the prefill rank that filled the row, which is in the last pipeline
      stage.
    * payload: the engine's own data.
    """

    room: int
    attempt: int
    first_token: int | None
    prompt_tokens: int
    cached_tokens: int
    pages: int
    writer: int = 0
    payload: bytes = b""

    @property
    def pair(self) -> tuple[int, int]:
        """The (room, attempt) that the row belongs to."""
        return self.room, self.attempt


STAMP_DATA_BYTES: Final = STAMP_BYTES - _STAMP.size


class Stamp(NamedTuple):
    """The engine's description of the weights that have computed a request's KV.

    * data: 1 to 184 bytes, in a format of the engine's choice.
    * is_required: fail the transfer if decode's layout has no ``stamped``, since that decode would
      not check the stamp.
    """

    data: bytes
    is_required: bool = False

    def packed(self) -> bytes:
        """Return the stamp as it is stored after the payload. Raises BadInput for a wrong size."""
        if not 0 < len(self.data) <= STAMP_DATA_BYTES:
            raise BadInput(f"a stamp has 1 to {STAMP_DATA_BYTES} bytes, not {len(self.data)}")
        return _STAMP.pack(len(self.data), zlib.crc32(self.data)) + self.data


class Offer(NamedTuple):
    """What prefill would like to put into an aux row, before it knows the size of decode's.

    It is unrelated to the offers of the read path.

    optional: bytes that follow the payload only if there is room for all of them.
    """

    row: AuxRow
    optional: bytes
    stamp: Stamp | None = None

    def trailer(self, reads_stamps: bool) -> bytes:
        """Return the bytes behind the payload.

        Raises BadInput if the stamp is required and decode cannot read stamps.
        """
        if self.stamp is None:
            return b""
        if reads_stamps:
            return self.stamp.packed()
        if self.stamp.is_required:
            raise BadInput(UNSTAMPED_DECODE)
        return b""

    def fitted(self, row_bytes: int) -> AuxRow:
        """Return the row, with the optional bytes if they fit into this size."""
        whole = self.row.payload + self.optional
        return self.row._replace(payload=whole) if ROW_BYTES + len(whole) <= row_bytes else self.row


def pack(row: AuxRow, row_bytes: int = ROW_BYTES) -> bytes:
    """Encode a row. Raises BadInput if a number or the payload does not fit."""
    room, attempt, token, *counts, writer, payload = row
    if token is not None and token < 0:
        raise BadInput(f"aux row: first token {token} is negative; give None where there is none")
    token = _NO_TOKEN if token is None else token
    if len(payload) > row_bytes - ROW_BYTES:
        raise BadInput(
            f"a payload of {len(payload)} bytes does not fit into an aux row; "
            f"give the layout row_bytes = {ROW_BYTES + len(payload)} or more, on both sides"
        )
    try:
        fields = _FIELDS.pack(_MAGIC, _VERSION, writer, room, attempt, token, *counts, len(payload))
    except struct.error:
        raise BadInput(f"aux row: a field is negative or above 64 bits in {row}") from None
    checksum = zlib.crc32(payload, zlib.crc32(fields))
    return fields + _CHECKSUM.pack(checksum) + payload


def unpack(data: bytes | bytearray | memoryview) -> AuxRow | None:
    """Decode a row. Returns None for one that is unwritten, torn, or of another version."""
    if len(data) < ROW_BYTES:
        return None
    magic, version, writer, room, attempt, token, *counts, length = _FIELDS.unpack_from(data)
    payload = bytes(data[ROW_BYTES : ROW_BYTES + length])
    (checksum,) = _CHECKSUM.unpack_from(data, _FIELDS.size)
    is_ours = magic == _MAGIC and version == _VERSION and len(payload) == length
    if not is_ours or checksum != zlib.crc32(payload, zlib.crc32(data[: _FIELDS.size])):
        return None
    first_token = None if token == _NO_TOKEN else token
    return AuxRow._make((room, attempt, first_token, *counts, writer, payload))


def unpack_stamp(data: bytes | bytearray | memoryview, row: AuxRow) -> bytes | None:
    """Return the stamp behind a row of ``data``; None if there is none, and b"" if it is torn."""
    rest = bytes(data[ROW_BYTES + len(row.payload) :])
    length, checksum = _STAMP.unpack_from(rest.ljust(_STAMP.size, b"\0"))
    if length == 0:
        return None
    stamp = rest[_STAMP.size : _STAMP.size + length]
    return stamp if zlib.crc32(stamp) == checksum else b""


UNSTAMPED_PREFILL: Final = (
    "the layout of decode has stamped, and that of prefill has not, so the weights cannot be "
    "compared; set it on both sides"
)

UNSTAMPED_DECODE: Final = (
    "the layout of decode has no stamped, so the weights cannot be compared; "
    'set it there, or set the option skip_checks to ["weights"]'
)


def read_row(
    memory: KVPool, row: int, routes: Iterable[PeerRank]
) -> tuple[Pair | None, str | None]:
    """Return the request that an aux row names and the rank that filled it, as far as known."""
    found = unpack(memory.get_row(row))
    if found is None:
        return None, None
    return found.pair, next((each.node for each in routes if each.bit == found.writer), None)
