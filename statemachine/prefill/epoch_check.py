"""Checks on prefill that the decode ranks of one request have the same epoch."""

from __future__ import annotations

from typing import Final

from kvpoll.spec.node_name import NodeName
from kvpoll.statemachine.prefill.decode_ranks import DecodeRanks
from kvpoll.statemachine.prefill.room_uses import replica_of
from kvpoll.statemachine.ranks.host import Listing
from kvpoll.statemachine.ranks.messages import Abort, Destination, Metadata
from kvpoll.statemachine.ranks.rank import Rank

EPOCH_CONFLICT: Final = "epoch_conflict"


def fail_on_epoch_conflict(decodes: DecodeRanks, message: Metadata) -> bool:
    """Fail a request whose decode ranks have different epochs. Returns whether it did.

    Each rank would be taken for another use of the room, and wait for its siblings for ever. They
    cannot be merged: after a restart, the older one is really gone.
    """
    rank = decodes.rank
    destination = message.destination
    room = rank.rooms.get(message.addressed.room)
    if room is None or room.local.cause not in (None, EPOCH_CONFLICT):
        return False
    own = room.incarnation
    known = decodes.destinations.get(rank.key(room.incarnation), {})
    askers = decodes.askers.get(rank.key(own), {}) if room.local.cause else {}
    aborted = [
        destination._replace(node=node, incarnation=theirs, bit=bit)
        for bit, (node, theirs) in askers.items()
    ]
    siblings = [
        other for other in (*known.values(), *aborted) if _is_live_sibling(rank, other, destination)
    ]
    conflicting = next((other for other in siblings if other.epoch != destination.epoch), None)
    joins_known_conflict = bool(siblings) and room.local.cause == EPOCH_CONFLICT
    if destination.bit in known or (conflicting is None and not joins_known_conflict):
        return False
    rank.peers.meet(destination.node, Listing(destination.epoch))
    is_announced = room.local.poll == "Announced" and room.local.cause is None
    if conflicting is not None:
        epochs = (
            f"{conflicting.node} has epoch {conflicting.epoch}, "
            f"{destination.node} epoch {destination.epoch}"
        )
        rank.host.explain(own, f"{epochs}; give all ranks of an engine the same epoch")
    # An admitted request notifies its known destinations by itself when it fails.
    recipients = (destination, *siblings) if is_announced else (destination,)
    for recipient in recipients:
        decodes.fail(recipient.node, recipient.incarnation, rank.host.why(own.pair, EPOCH_CONFLICT))
    if is_announced:
        # A recorded abort makes the request fail when it is admitted.
        first = siblings[0]
        abort = Abort(
            addressed=own,
            bit=first.bit,
            node=first.node,
            sender=first.incarnation,
            cause=EPOCH_CONFLICT,
        )
        rank.deliver("PeerAborted", own, detail=(abort.bit, abort.cause), trigger=abort)
    rank.deliver("AbortRequested", own, EPOCH_CONFLICT)
    return True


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
