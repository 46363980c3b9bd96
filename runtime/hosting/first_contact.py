"""Tracks the prefill ranks that a bootstrap server has listed, and that have not answered yet.

A request can name any server, and that can list any address. Only an answer over the control plane
shows that a rank exists and has the secret. Until then:

* Few such ranks are contacted at a time, since each takes sockets and heartbeats.
* Over a one-sided transport, the addresses of decode's pages stay here. A rank that never got them
  cannot write, so a failed request's pages are free without its acknowledgement. The Metadata of a
  dummy has no address, and goes out at once: its request can succeed before it has answered.

To the protocol, this is a network that delays a message, and loses it if the request has failed.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Final

from kvpoll.spec.node_name import NodeName
from kvpoll.spec.trace import Pair
from kvpoll.spec.vocabulary import Incarnation
from kvpoll.statemachine.decode.receiver import Receiver
from kvpoll.statemachine.ranks.host import PeerInstance
from kvpoll.statemachine.ranks.messages import Abort, Goodbye, Message, Metadata, Switch

UNANSWERED_A_REPLICA: Final = 16
UNANSWERED_IN_ALL: Final = 128
"""Most unanswered ranks of one DP replica, and of all. Beyond the second, each replica gets one."""


class FirstContacts:
    """Holds the unanswered peers of a decode rank. Only the loop's thread may use it.

    send: sends a message that has waited.
    withholds_pages: the transport is one-sided, so pages wait for the first answer.
    """

    def __init__(
        self, send: Callable[[PeerInstance, Message], None], withholds_pages: bool
    ) -> None:
        self._withholds_pages = withholds_pages
        self._send = send
        self._waiting: dict[PeerInstance, deque[Message]] = {}
        self._by_replica: dict[tuple[str, int], set[PeerInstance]] = {}

    def __len__(self) -> int:
        return len(self._waiting)

    def __contains__(self, peer: PeerInstance) -> bool:
        return peer in self._waiting

    def add(self, peer: PeerInstance) -> None:
        """Record that a rank is contacted for the first time."""
        self._waiting[peer] = deque()
        self._by_replica.setdefault(_replica(peer.name), set()).add(peer)

    def answered(self, peer: PeerInstance, has_left: bool = False) -> None:
        """Record a peer's first message, and send it those that have waited, unless it has left."""
        waiting = self.remove(peer)
        if not has_left:
            for message in waiting:
                self._send(peer, message)

    def remove(self, peer: PeerInstance) -> deque[Message]:
        """Forget an unanswered peer, and return the messages that waited for it."""
        replica = _replica(peer.name)
        self._by_replica[replica].remove(peer)
        if not self._by_replica[replica]:
            del self._by_replica[replica]
        return self._waiting.pop(peer)

    def has_room_for(self, node: str) -> bool:
        """Return whether this rank may be looked up now, which can add an unanswered peer."""
        unanswered = self._by_replica.get(_replica(node), ())
        limit = UNANSWERED_A_REPLICA if len(self) < UNANSWERED_IN_ALL else 1
        # A rank that died before its first answer must not hide its successor.
        may_have_successor = sum(peer.name == node for peer in unanswered) == 1
        return len(unanswered) < limit or may_have_successor

    def send(self, peer: PeerInstance, message: Message) -> None:
        """Send a message to an unanswered peer, or keep it. The order of messages is kept."""
        if isinstance(message, Switch):  # It gives access to pages too, and the rank repeats it.
            return
        waiting = self._waiting[peer]
        if isinstance(message, Goodbye):
            # This process is about to end, and its aborts must leave with it.
            self._withdraw(peer, pair=None)
            self._send(peer, message)
        elif waiting or (self._withholds_pages and _has_pages(message)):
            waiting.append(message)
            if isinstance(message, Abort):
                # The generation that the pages were published with may close at any time now.
                self._withdraw(peer, message.sender.pair)
        else:
            self._send(peer, message)

    def withdraw_room(self, rank: Receiver, own: Incarnation) -> bool:
        """Drop a failed room's waiting Metadata. Returns whether no rank is left that may write."""
        room = rank.rooms.get(own.room)
        if not self._withholds_pages or room is None or room.incarnation != own:
            return False
        may_write = room.local.contacted & ~room.local.drained
        for route in rank.others(room):
            peer = rank.peers.find(route.node, route.epoch)
            if peer is not None and peer in self._waiting:
                self._withdraw(peer, own.pair)
                may_write &= ~(1 << route.bit)
        return not may_write

    def _withdraw(self, peer: PeerInstance, pair: Pair | None) -> None:
        """Drop a request's waiting Metadata, or with None all, and send what waited behind it."""
        waiting = deque(
            message
            for message in self._waiting[peer]
            if not (_has_pages(message) and pair in (None, message.addressed.pair))
        )
        self._waiting[peer] = waiting
        while waiting and not _has_pages(waiting[0]):
            self._send(peer, waiting.popleft())


def _has_pages(message: Message) -> bool:
    return isinstance(message, Metadata) and bool(message.destination.pages)


def _replica(node: str) -> tuple[str, int]:
    name = NodeName.parse(node)
    return name.engine, name.dp
