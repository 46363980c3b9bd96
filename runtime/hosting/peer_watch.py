"""Watches a rank's peers through heartbeats and closed connections.

It only reports what it sees. The rank's peer table decides what a missed heartbeat means.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Final

from kvpoll.runtime.control import messages as wire
from kvpoll.runtime.control.heartbeat import Heartbeats
from kvpoll.runtime.control.messages import Envelope
from kvpoll.runtime.hosting.loop import Loop
from kvpoll.runtime.hosting.releases import Releases
from kvpoll.runtime.system.addresses import is_loopback
from kvpoll.spec.node_name import OwnName
from kvpoll.spec.protocol import Profile
from kvpoll.spec.trace import engine_of
from kvpoll.statemachine.hosting.probes import QuickRetries
from kvpoll.statemachine.ranks.host import PeerInstance, Problem
from kvpoll.statemachine.ranks.rank import Rank

LINGER_S: Final = 2.0
"""A channel stays open this long if it was opened for one message to a process that has ended."""

_log = logging.getLogger("kvpoll.runtime")


class PeerWatch:
    """Sends and checks the heartbeats of one rank.

    Only the loop's thread may use it. Any thread may copy ``watched`` and ``releases``.

    watched: the address under which each peer is indexed.
    releases: the kvpoll release of each watched peer by its name, or None if it has reported none.
    unsent: the peers to which a message was dropped. Without a channel, no gap in the serial
        numbers reveals that.
    on_lost: is called with the own name and the epoch of a process that is lost, or no longer
        watched, under all its names.
    """

    def __init__(
        self,
        rank: Rank,
        profile: Profile,
        loop: Loop,
        releases: Releases,
        is_decode: bool,
        on_lost: Callable[[OwnName, int], None],
    ) -> None:
        self._rank = rank
        self._profile = profile
        self._loop = loop
        self._plane = loop.plane
        self._is_decode = is_decode
        self._releases = releases
        self._peers_at: dict[str, list[PeerInstance]] = {}
        self._unwatched_pings: dict[str, bool] = {}  # By address: has one come since the check?
        self.watched: dict[PeerInstance, str] = {}
        self.releases: dict[str, str | None] = {}
        self.unsent: set[PeerInstance] = set()
        self._on_lost = on_lost
        self.heartbeats = Heartbeats(
            profile.number("heartbeat_interval_s"), loop.now, self._ping, self._missed
        )
        self._retries = QuickRetries(
            rank, lambda peer: self._plane.is_refused(peer.address), self._missed
        )

    def note_release(self, envelope: Envelope, release: str) -> None:
        """Remember the kvpoll release that a process has reported in its Hello."""
        self._releases.note(envelope.node, envelope.epoch, release)
        for name in self._rank.peers.names_of_instance(envelope.node, envelope.epoch):
            self._update_release(name)

    def _update_release(self, name: str) -> None:
        if instances := self._rank.peers.watched.get(name):
            latest = next(reversed(instances.values()))
            self.releases[name] = self._releases.reported(latest.own_name, latest.epoch)
        else:
            self.releases.pop(name, None)

    def watch(self, peer: PeerInstance) -> None:
        """Start to send heartbeats to a peer, and report this rank's release to it."""
        self.heartbeats.watch(peer)
        self._index(peer, peer.address)
        if peer.problem is None:
            self._plane.send(
                peer.address, peer.own_name, None, wire.hello(self._profile.own_tables)
            )
            if self._is_decode:
                # The request waits for a first answer, so this does not wait for the next tick.
                self._plane.send(peer.address, peer.own_name, None, wire.Ping(0))

    def heard(self, peer: PeerInstance) -> None:
        """Note that a message has arrived from a peer, which may have corrected its address."""
        self.heartbeats.heard(peer)
        if self.watched.get(peer, peer.address) != peer.address:
            self._index(peer, peer.address)

    def _index(self, peer: PeerInstance, address: str | None) -> None:
        """File a peer under this address, or with None under none."""
        former = self.watched.pop(peer, None)
        if former is not None:
            self._peers_at[former].remove(peer)
            if not self._peers_at[former]:
                del self._peers_at[former]
        if address is not None:
            self.watched[peer] = address
            self._peers_at.setdefault(address, []).append(peer)
        self._update_release(peer.name)

    def unwatch(self, peer: PeerInstance) -> None:
        """Stop the heartbeats to a peer, and close its channel unless another peer uses that."""
        self.heartbeats.unwatch(peer)
        self._releases.forget(peer)
        self.unsent.discard(peer)
        self._index(peer, None)
        self.hang_up(peer.address)
        self._let_go(peer)

    def hang_up_later(self, address: str) -> None:
        """Close the channel to an address after ``LINGER_S``, unless a peer uses it by then."""
        self._loop.after(LINGER_S, self.hang_up, address)

    def pinged(self, address: str) -> None:
        """Note a heartbeat. Its answer opens a channel even to a process that is not watched."""
        if address in self._unwatched_pings:
            self._unwatched_pings[address] = True
        elif address not in self._peers_at:
            self._await_ping(address)

    def _await_ping(self, address: str) -> None:
        self._unwatched_pings[address] = False
        pause_s = LINGER_S + 2 * self._profile.number("heartbeat_interval_s")
        self._loop.after(pause_s, self._hang_up_if_silent, address)

    def _hang_up_if_silent(self, address: str) -> None:
        has_pinged = self._unwatched_pings.pop(address)
        if has_pinged:
            self.pinged(address)
        else:
            self.hang_up(address)

    def hang_up(self, address: str) -> None:
        """Close the channel to an address, unless a peer uses it."""
        if address not in self._peers_at:
            self._plane.retire(address)

    def probe(self, peer: PeerInstance) -> None:
        """Send one heartbeat to the address of a peer that has ended."""
        self._plane.send(peer.address, peer.own_name, None, wire.Ping(0))
        self.hang_up_later(peer.address)

    def _ping(self, peer: PeerInstance, serial: int) -> None:
        """Send a heartbeat."""
        # It names no epoch, so that a successor at the same address answers with its own.
        is_sent = self._plane.send(peer.address, peer.own_name, None, wire.Ping(serial))
        if is_sent and peer in self.unsent:
            # The channel works again, so both sides repeat what may have been lost.
            self.unsent.remove(peer)
            self._plane.send(peer.address, peer.own_name, None, wire.Missed(1))
            self._rank.peers.restored(peer.name)

    def connection_closed(self, address: str) -> None:
        """Probe the peers at an address whose connection has closed.

        If one is alive, its answer reveals which messages were lost.
        """
        for peer in tuple(self._peers_at.get(address, ())):
            self._ping(peer, 0)
            has_started_retries = self._retries.closed(peer)
            if has_started_retries:
                # The first call starts to observe the channel, which the retries rely on.
                self._plane.is_refused(address)
                # The loop chose how long to sleep before their timer existed.
                self._plane.wake()

    def _missed(self, peer: PeerInstance) -> None:
        """Report a missed heartbeat."""
        is_refused = self._plane.is_refused(peer.address)
        is_unanswered = self._is_decode and not self.heartbeats.has_answered(peer)
        if is_unanswered and self._plane.is_rejected(peer.address):
            text = f"{peer.name} rejects this rank's secret; give both sides the same one"
            self._rank.refuse_peer(peer, Problem(reason=text, cause="wrong_secret"))
        was_lost = peer.state.state == "Lost"
        self._rank.missed(peer, is_refused)
        if peer.state.state == "Lost" and not was_lost:
            if is_unanswered and peer.problem is None:
                self._explain_silence(peer)
            self._let_go(peer)

    def _let_go(self, peer: PeerInstance) -> None:
        """Report a process as lost, unless it still answers under another name.

        A name under which it has never answered does not count. Requests can bring those up again
        and again, as long as a bootstrap server lists the dead process.
        """
        peers = self._rank.peers
        for name in peers.names_of_instance(peer.own_name, peer.epoch):
            other = peers.find(name, peer.epoch)
            if other is None or other not in self.watched:
                continue
            if other.state.state != "Lost" and self.heartbeats.has_answered(other):
                return
        self._on_lost(peer.own_name, peer.epoch)

    def _explain_silence(self, peer: PeerInstance) -> None:
        """Warn of a prefill rank that has never answered, which suggests a wrong address."""
        server = engine_of(peer.name)
        text = "%s: %s has never answered; %s; run `kvpoll doctor --peer %s` on this host"
        advice = _address_advice(self._plane.endpoint, peer.address, server)
        _log.warning(text, self._plane.node, peer.name, advice, server)


def _address_advice(own: str, theirs: str, server: str) -> str:
    """Name the advertised addresses of a silent prefill and of this rank, or the wrong one.

    server: the address of prefill's bootstrap server, which has answered.
    """
    is_local = _is_local(server)
    if _is_local(theirs) and not is_local:
        return f"it advertises {theirs}, which only its own host reaches: set its host or advertise"
    if _is_local(own) and not is_local:
        return f"this rank advertises {own}, which only this host reaches: set host or advertise"
    return f"it advertises {theirs} and this rank {own}, and each must reach the other"


def _is_local(address: str) -> bool:
    return is_loopback(address.removeprefix("tcp://").rpartition(":")[0])
