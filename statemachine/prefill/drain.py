"""Decides when a draining prefill rank unregisters, and what it then reports to decode."""

from __future__ import annotations

from collections.abc import Iterable

from kvpoll.spec.vocabulary import Incarnation, Poll
from kvpoll.statemachine.prefill.decode_ranks import DecodeRanks
from kvpoll.statemachine.prefill.registration import Registrar
from kvpoll.statemachine.ranks.host import PeerInstance
from kvpoll.statemachine.ranks.messages import Goodbye, Leaving
from kvpoll.statemachine.ranks.rank import Rank


class Drain:
    """Takes one prefill rank through its drain.

    sought: the rooms of admitted requests for which decode may still have to look this rank up.
    """

    def __init__(self, rank: Rank, decodes: DecodeRanks, registrar: Registrar) -> None:
        self.rank = rank
        self.decodes = decodes
        self.registrar = registrar
        self.sought = {
            room for (room, _), entry in rank.entries.items() if rank.poll(entry) == "Bootstrapping"
        }

    def poll_changed(self, own: Incarnation, poll: Poll) -> None:
        """Go on with the drain, as far as the new state of a room allows."""
        if poll == "Bootstrapping":
            self.sought.add(own.room)
        else:
            self.sought.discard(own.room)
        room = self.rank.rooms.get(own.room)
        if room is not None:
            # The step that is running may have added a destination, which must get no Goodbye.
            self.rank.index(room)
        if self.registrar.state == "Left":
            watched = self.rank.peers.watched
            instances = self.decodes.instances(own)
            peers = [watched.get(node, {}).get(epoch) for node, epoch in instances]
            self.part([peer for peer in peers if peer is not None])
        else:
            self.withdraw()

    def withdraw(self) -> None:
        """Unregister, unless decode may still have to look this rank up for a request."""
        if not self.sought and not self.rank.parked:
            self.registrar.register("LeaveRequested")

    def part(self, peers: Iterable[PeerInstance]) -> None:
        """Send peers to the successor: with Leaving if they have a request here, else Goodbye."""
        for peer in peers:
            notice = Leaving if self.rank.concerns(peer.name, peer.epoch) else Goodbye
            if peer.last_notice not in (notice.__name__, "Goodbye"):
                self.rank.notify(peer, notice)
