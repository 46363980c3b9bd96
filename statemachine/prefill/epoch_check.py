"""Prefill's check that the decode ranks of one request have the same epoch."""

from __future__ import annotations

from typing import Final

from kvpoll.statemachine.prefill.decode_ranks import DecodeRanks
from kvpoll.statemachine.prefill.room_uses import replica_of
from kvpoll.statemachine.ranks.host import Listing
from kvpoll.statemachine.ranks.messages import Abort, Destination, Metadata
from kvpoll.statemachine.ranks.rank import Rank

EPOCH_CONFLICT: Final = "epoch_conflict"


def refuses_epochs(decodes: DecodeRanks, message: Metadata) -> bool:
    """Fail a request whose decode ranks have different epochs. Each would be taken for another use
    of the room, and wait for its siblings for ever. They cannot be merged: after a restart, the
    older one is really gone.
    """
    rank, destination = decodes.rank, message.destination
    room = rank.rooms.get(message.addressed.room)
    if room is None or room.local.cause not in (None, EPOCH_CONFLICT):
        return False
    own, known = room.incarnation, decodes.destinations.get(rank.key(room.incarnation), {})
    askers = decodes.askers.get(rank.key(own), {}) if room.local.cause else {}
    aborted = [
        destination._replace(node=node, incarnation=its, bit=bit)
        for bit, (node, its) in askers.items()
    ]
    siblings = [
        each for each in (*known.values(), *aborted) if _is_live_sibling(rank, each, destination)
    ]
    odd = next((each for each in siblings if each.epoch != destination.epoch), None)
    if destination.bit in known or not (odd or (siblings and room.local.cause)):
        return False
    rank.peers.meet(destination.node, Listing(destination.epoch))
    is_announced = room.local.poll == "Announced" and room.local.cause is None
    if odd is not None:
        epochs = f"{odd.node} has epoch {odd.epoch}, {destination.node} epoch {destination.epoch}"
        rank.host.explain(own, f"{epochs}; give all ranks of an engine the same epoch")
    for each in (destination, *siblings) if is_announced else (destination,):
        decodes.fail(each.node, each.incarnation, rank.host.why(own.pair, EPOCH_CONFLICT))
    if is_announced:  # the request then fails when it is admitted
        abort = Abort(
            own, siblings[0].bit, siblings[0].node, siblings[0].incarnation, EPOCH_CONFLICT
        )
        rank.deliver("PeerAborted", own, (abort.bit, abort.cause), abort)
    rank.deliver("AbortRequested", own, EPOCH_CONFLICT)
    return True


def _is_live_sibling(rank: Rank, known: Destination, new: Destination) -> bool:
    """Are both for the same attempt of one TP group, and is there no sign that ``known`` has
    restarted?

    The ranks of a group may give their engine different names. So they count as one group, unless
    either is known to have a sibling of its own in the other's place.
    """
    peer = rank.peers.find(known.node, known.epoch)
    if peer is None or peer.is_replaced or peer.state.misses:
        return False
    for one, other in ((known, new), (new, known)):
        sibling = f"{one.node.rpartition('/tp')[0]}/tp{other.bit}", one.epoch
        if sibling != (other.node, other.epoch) and rank.peers.find(*sibling) is not None:
            return False
    is_same_replica = replica_of(known.node) == replica_of(new.node)
    return is_same_replica and known.incarnation.attempt == new.incarnation.attempt
