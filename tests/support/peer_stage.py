"""A peer table with heartbeats, and a stand-in for its rank and host."""

from __future__ import annotations

from kvpoll.runtime.control.heartbeat import Heartbeats
from kvpoll.spec.protocol import load
from kvpoll.statemachine.ranks.peers import PeerTable
from kvpoll.statemachine.roles import Machines


class Observer:
    """Plays the rank and the host of a peer table. ``said`` lists the table's conclusions in order.

    ping(peer, serial): sends a probe.
    is_refused(peer): returns whether a missed heartbeat was a refused connection.
    """

    node = "D0"

    def __init__(self, now, ping, is_refused, profile="reference", **numbers):
        profile = load().profile(profile).with_values(numbers)
        self.host = self
        self.machines = Machines(load(), profile)
        self.said = []
        self.peers = PeerTable(self)
        self.beats = Heartbeats(
            profile.number("heartbeat_interval_s"),
            now,
            ping,
            lambda peer: self.peers.missed(peer, is_refused(peer)),
        )

    def heard(self, name, epoch, address=None):
        """Report that a message from this process instance has arrived."""
        peer = self.peers.heard(name, epoch, address)
        if peer is not None:
            self.beats.heard(peer)

    def state(self, name="P0"):
        """Return the state of a peer's newest instance."""
        return self.peers.instances(name)[-1].state.state

    # -- as the rank

    def suspect(self, name, epoch=None):
        self.said.append(("suspected", name, epoch))

    def declare_dead(self, name, epoch):
        self.said.append(("replaced", name, epoch))

    def restored(self, name):
        self.said.append(("restored", name))

    def concerns(self, name, epoch):
        return True

    def rerouted(self, name): ...

    # -- as the host

    def watch_peer(self, node, peer):
        self.beats.watch(peer)

    def unwatch_peer(self, node, peer):
        self.beats.unwatch(peer)

    def confirm_exit(self, peer, fence):
        return False

    def probe_peer(self, node, peer): ...
    def mark(self, node, mark): ...
    def log(self, event, **fields): ...
