"""Keeps vLLM's KV checksums (``enable_kv_checksum``) with the room whose KV they describe.

vLLM adds a sample's checksums to the ``kv_transfer_params`` that the connector has returned for it,
and a response has the parameters of the sample that ends last. Those name the rooms of all samples,
whose KV can differ in its rounding. So prefill gives the first room's checksums in vLLM's key, and
those of ``more_room_ids`` in a key of its own.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final

from kvpoll.engines.vllm.params import Json

KEY: Final = "kv_checksums"
"""The key that vLLM fills on prefill, and reads on decode."""

MORE_KEY: Final = "more_kv_checksums"
"""The key with the checksums of the further rooms, in their order. A room without any has ""."""


def describe_rooms(params: Json, rooms: Sequence[int], by_room: Mapping[int, object]) -> None:
    """On prefill, give a response's parameters the checksums of the rooms that they name."""
    first, *further = (by_room.get(room, "") for room in rooms)
    _set(params, first)
    if any(further):
        params[MORE_KEY] = further


def select_further_room(params: Json, index: int) -> None:
    """On decode, have vLLM compare a sample's KV with the checksums of a further room.

    A proxy may have dropped them. vLLM then compares with those that it has.
    """
    further = params.get(MORE_KEY)
    if isinstance(further, list) and index < len(further):
        _set(params, further[index])


def _set(params: Json, checksums: object) -> None:
    if checksums:
        params[KEY] = checksums
    else:
        params.pop(KEY, None)
