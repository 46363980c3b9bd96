"""Checks what heartbeats do not: connections that have closed, and bootstrap servers."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from kvpoll.statemachine.prefill.sender import Sender
from kvpoll.statemachine.ranks.host import PeerInstance
from kvpoll.statemachine.ranks.rank import Rank
from kvpoll.statemachine.states import Peer

NOT_LISTED: Final = 404


class QuickRetries:
    """Retries peers that have closed their connection, to detect a kill between heartbeats.

    is_refused: asks the host whether the peer refuses new connections.
    on_refused: reports that as a missed heartbeat. A peer that connects again is left to the
        heartbeats.
    """

    def __init__(
        self,
        rank: Rank,
        is_refused: Callable[[PeerInstance], bool],
        on_refused: Callable[[PeerInstance], None],
    ) -> None:
        self.rank = rank
        self._is_refused = is_refused
        self._on_refused = on_refused
        self._retried: list[PeerInstance] = []

    def closed(self, peer: PeerInstance) -> bool:
        """Start to retry a peer that has closed its connection. Returns whether retries start."""
        self.rank.peers.disconnected(peer)
        if peer in self._retried:
            return False
        return self._retry_later(peer, is_first=True)

    def _delay_s(self, peer: PeerInstance) -> float:
        """Return how soon to retry; 0 if there is nothing left to find out."""
        is_undecided = not peer.is_gone and not self.rank.stopped
        return self.rank.host.profile.number("heartbeat_retry_s") if is_undecided else 0.0

    def _retry_later(self, peer: PeerInstance, is_first: bool) -> bool:
        delay_s = self._delay_s(peer)
        if delay_s:
            self._retried.append(peer)
            self.rank.host.after(delay_s, self._retry, peer, is_first)
        return bool(delay_s)

    def _retry(self, peer: PeerInstance, is_first: bool) -> None:
        """Check whether a peer refuses connections, and keep checking while it does."""
        self._retried.remove(peer)
        if self._delay_s(peer):
            is_refused = self._is_refused(peer)
            if is_refused:
                self._on_refused(peer)
            # The first retry may see no refusal yet: the peer's last messages, if they are read
            # late, look like a sign of life.
            if is_refused or is_first:
                self._retry_later(peer, is_first=False)


class ServerWatch:
    """Evaluates a rank's health checks of the bootstrap server of a prefill engine.

    A prefill rank registers again when its server has restarted or does not list it. A decode rank
    watches a server only where it does not probe ranks, and then takes the server's end for the
    engine's.
    """

    def __init__(self, rank: Rank, engine: str, epoch: int | None = None) -> None:
        """Start with the server's epoch, if that is known."""
        self.rank = rank
        self.engine = engine
        self.state = Peer("Alive", epoch)

    @property
    def is_down(self) -> bool:
        """Return whether the server has missed enough checks to count as lost.

        Any thread may read this.
        """
        return self.state.state == "Lost"

    def answered(self, status: int | str, epoch: int | None) -> None:
        """Take the result of one check.

        status: an HTTP status, "refused" or "timeout".
        epoch: the server's, if its answer has one.
        """
        rank = self.rank
        host = self.rank.host
        was_down = self.is_down
        if status in (200, NOT_LISTED):
            self.state, actions = host.machines.peer.step(self.state, "ProbeAnswered", epoch or 0)
        else:
            self.state, actions = host.machines.peer.step(self.state, "ProbeMissed")
        for action, _ in actions:
            is_lost = action == "DeclareSuspected"
            host.mark(rank.node, "peer_suspected" if is_lost else "peer_died")
            if not isinstance(rank, Sender):
                rank.suspect(self.engine)
            elif not is_lost:
                rank.registrar.register("ServerRestarted")
        if not isinstance(rank, Sender):
            return
        if status == NOT_LISTED and rank.registrar.state == "Registered":
            rank.registrar.register("ServerRestarted")
        if self.is_down != was_down:
            rank.is_server_down = self.is_down
            rank.client.health_changed()
