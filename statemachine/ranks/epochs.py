"""Prefill's check that the decode ranks of one request have the same epoch."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from kvpoll.spec.vocabulary import Incarnation
from kvpoll.statemachine.ranks.host import Destination, Listing, unique_index
from kvpoll.statemachine.ranks.rank import Rank
from kvpoll.statemachine.ranks.uses import use_of

EPOCH_CONFLICT: Final = "epoch_conflict"


def refuses_epochs(
    rank: Rank,
    number: int,
    destination: Destination,
    destinations: Mapping[tuple[int, ...], Mapping[int, Destination]],
    all_askers: Mapping[tuple[int, ...], Mapping[int, tuple[str, Incarnation]]],
) -> bool:
    """Fail a request whose decode ranks have different epochs. Each would be taken for another use of the room,
    and wait for its siblings for ever. They cannot be merged: after a restart, the older one is really gone.

    destinations, all_askers: the sender's tables.
    """
    room = rank.rooms.get(number)
    if room is None or room.local.cause not in (None, EPOCH_CONFLICT):
        return False
    own, known = room.incarnation, destinations.get(rank.key(room.incarnation), {})
    askers = all_askers.get(rank.key(own), {}) if room.local.cause else {}
    aborted = [destination._replace(node=node, incarnation=its, bit=bit) for bit, (node, its) in askers.items()]
    siblings = [each for each in (*known.values(), *aborted) if _is_live_sibling(rank, each, destination)]
    odd = next((each for each in siblings if each.epoch != destination.epoch), None)
    if destination.bit in known or not (odd or (siblings and room.local.cause)):
        return False
    rank.peers.meet(destination.node, Listing(destination.epoch))
    index = unique_index(rank.config.sizes, rank.config.pp, rank.config.tp, rank.config.cp)
    is_announced = room.local.poll == "Announced" and room.local.cause is None
    if odd is not None:
        epochs = f"{odd.node} has epoch {odd.epoch}, {destination.node} epoch {destination.epoch}"
        rank.host.explain(own, f"{epochs}; give all ranks of an engine the same epoch")
    for each in (destination, *siblings) if is_announced else (destination,):
        status = (index, "Failed", rank.host.why(own.pair, EPOCH_CONFLICT))
        rank.host.send(rank.node, each.node, "Status Failed", each.incarnation, *status)
    if is_announced:  # the request then fails when it is admitted
        rank.deliver("PeerAborted", own, (siblings[0].bit, EPOCH_CONFLICT), siblings[0][:2])
    rank.deliver("AbortRequested", own, EPOCH_CONFLICT)
    return True


def _is_live_sibling(rank: Rank, known: Destination, new: Destination) -> bool:
    """Are both for the same attempt of one TP group, and is there no sign that ``known`` has restarted?

    The ranks of a group may give their engine different names. So they count as one group, unless either is known
    to have a sibling of its own in the other's place.
    """
    peer = rank.peers.find(known.node, known.epoch)
    if peer is None or peer.is_replaced or peer.state.misses:
        return False
    for one, other in ((known, new), (new, known)):
        sibling = f"{one.node.rpartition('/tp')[0]}/tp{other.bit}", one.epoch
        if sibling != (other.node, other.epoch) and rank.peers.find(*sibling) is not None:
            return False
    is_same_replica = use_of(*known[:2])[0] == use_of(*new[:2])[0]
    return is_same_replica and known.incarnation.attempt == new.incarnation.attempt
