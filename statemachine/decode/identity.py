"""Decides whether a message from prefill is about a request of this decode rank."""

from __future__ import annotations

from collections.abc import Iterable

from kvpoll.spec.vocabulary import Incarnation
from kvpoll.statemachine.decode import receipts
from kvpoll.statemachine.decode.finder import PeerRank
from kvpoll.statemachine.ranks.client import Entry
from kvpoll.statemachine.ranks.declared import is_declared
from kvpoll.statemachine.ranks.messages import AbortAck, Answer, KeepAliveAck, Status
from kvpoll.statemachine.ranks.rank import Rank


def identify(rank: Rank, routes: Iterable[PeerRank], message: Answer) -> Incarnation | None:
    """Return the incarnation that a message may change, or None if it is stale or foreign.

    routes: the prefill ranks of the room that the message names.
    """
    own = message.addressed
    name = getattr(message, "name", "")
    if name and not is_declared(rank, message):
        return None
    if not rank.tracks_attempts:
        return own
    room = rank.rooms.get(own.room)
    if room is None or room.incarnation != own:
        if not name:
            _step_stale(rank, message)
        return None
    for route in routes:
        if route.node == message.node:
            return own if _may_send(route, rank.entries.get(own.pair), message) else None
    return None


def _may_send(route: PeerRank, entry: Entry | None, message: Answer) -> bool:
    """Return whether this prefill rank of the room can have sent the message for this request."""
    if isinstance(message, AbortAck):
        return message.bit == route.bit
    if not isinstance(message, Status) or message.outcome != "Success":
        return True
    if message.bit != route.bit or route.dummy:
        return False
    if entry is None:  # The request is over, and the message only shows that prefill knows.
        return True
    if entry.publication is None:
        return False
    return receipts.is_for(entry.publication, message.receipt)


def _step_stale(rank: Rank, message: Answer) -> None:
    """Give a message without a room to the table, which ignores it unless it has a defect."""
    own = message.addressed
    if isinstance(message, Status):
        rank.deliver("StatusReceived", own, (message.bit, message.outcome, message.cause))
    elif isinstance(message, AbortAck):
        rank.deliver("AbortAcknowledged", own, message.bit)
    elif isinstance(message, KeepAliveAck):
        rank.deliver("KeepAliveReceived", own)
