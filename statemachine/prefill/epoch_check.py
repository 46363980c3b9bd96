"""Checks on prefill that the decode ranks of one request have the same epoch."""

from __future__ import annotations

from typing import Final

from kvpoll.spec.node_name import NodeName
from kvpoll.statemachine.prefill.decode_ranks import DecodeRanks
from kvpoll.statemachine.prefill.room_uses import replica_of
from kvpoll.statemachine.ranks.messages import Destination, Metadata
from kvpoll.statemachine.ranks.rank import Rank

EPOCH_CONFLICT: Final = "epoch_conflict"


def epoch_conflict(decodes: DecodeRanks, message: Metadata) -> str | None:
    """Return why a decode rank is refused, if it seems to have a sibling with another epoch.

    Each rank would be taken for another use of the room, and wait for its siblings for ever. They
    cannot be merged: after a restart, the older one is really gone.

    Two replicas that have one room can look the same. So only the newcomer fails, and the request
    goes on. If the two are of one engine, that engine then aborts its other ranks.
    """
    rank = decodes.rank
    new = message.destination
    room = rank.rooms.get(message.addressed.room)
    if room is None or room.local.cause is not None:
        return None
    known = decodes.destinations.get(rank.key(room.incarnation), {})
    if new.bit in known:
        return None
    for other in known.values():
        if other.epoch != new.epoch and _is_live_sibling(rank, other, new):
            return (
                f"{EPOCH_CONFLICT}: {other.node} has epoch {other.epoch}, {new.node} epoch "
                f"{new.epoch}; give all ranks of an engine the same epoch, and each request a room "
                "of its own"
            )
    return None


def _is_live_sibling(rank: Rank, known: Destination, new: Destination) -> bool:
    """Return whether both belong to one attempt of one TP group, and ``known`` seems alive.

    The ranks of a group may give their engine different names. So they count as one group, unless
    either is known to have a sibling of its own in the other's place.
    """
    peer = rank.peers.find(known.node, known.epoch)
    if peer is None or peer.is_replaced or peer.state.misses:
        return False
    for one, other in ((known, new), (new, known)):
        name = NodeName.parse(one.node)
        if not name.has_tp:
            continue
        sibling = (name.sibling(other.bit), one.epoch)
        if sibling != (other.node, other.epoch) and rank.peers.find(*sibling) is not None:
            return False
    is_same_replica = replica_of(known.node) == replica_of(new.node)
    return is_same_replica and known.incarnation.attempt == new.incarnation.attempt
