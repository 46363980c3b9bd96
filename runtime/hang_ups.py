"""Quick retries of a peer that has closed its connection, so that a killed process is found between two heartbeats."""

from __future__ import annotations

from collections.abc import Callable

from kvpoll.runtime.loop import Loop
from kvpoll.statemachine.ranks.host import PeerInstance
from kvpoll.statemachine.ranks.peers import PeerTable


class HangUps:
    """The retries of one rank. Each one that finds the connection refused is reported to ``on_missed``.

    The peer table says when to retry (``PeerTable.retry_s``). A peer that connects again is left to the heartbeats.
    """

    def __init__(self, loop: Loop, peers: PeerTable, on_missed: Callable[[PeerInstance], None]) -> None:
        self._loop, self._peers, self._on_missed = loop, peers, on_missed

    def noticed(self, address: str) -> None:
        """The process that listens at this address has closed its connection to this rank."""
        for peer in self._peers.instances():
            if peer.address == address and self._retry_later(peer, is_first=True):
                self._loop.plane.is_refused(address)  # starts to observe the channel
                self._loop.plane.wake()  # the loop chose how long to sleep before this timer existed

    def _retry_later(self, peer: PeerInstance, is_first: bool) -> bool:
        delay_s = self._peers.retry_s(peer)
        if delay_s is not None:
            self._loop.after(delay_s, self._retry, peer, is_first)
        return delay_s is not None

    def _retry(self, peer: PeerInstance, is_first: bool) -> None:
        """The first retry may see no refusal: the peer's last messages, if read late, restart the observation."""
        if self._peers.retry_s(peer) is None:
            return
        is_refused = self._loop.plane.is_refused(peer.address)
        if is_refused:
            self._on_missed(peer)
        if is_refused or is_first:
            self._retry_later(peer, is_first=False)
