"""Simulates heartbeats.

A probe of a healthy peer changes nothing, so probes are sent only after a disturbance.
"""

from __future__ import annotations

from kvpoll.sim.schedulers.simulated import Simulated
from kvpoll.spec.node_name import NodeName
from kvpoll.statemachine.hosting.probes import QuickRetries, ServerWatch
from kvpoll.statemachine.ranks.host import PeerInstance
from kvpoll.statemachine.ranks.rank import Rank


class Detector:
    """Sends the heartbeats of one rank to the ranks of one engine, ``target``.

    The rank's peer table evaluates the results.

    ``disturb`` starts the probes at the next interval boundary; they stop when every rank answers
    again. A target that has closed its connections is also retried in between (``QuickRetries``).
    """

    def __init__(self, host: Simulated, rank: Rank, target: str, phase: float) -> None:
        """Create a detector that probes at ``phase``, from 0 to 1, of each interval."""
        self.host = host
        self.rank = rank
        self.target = target
        self._interval_s = host.profile.number("heartbeat_interval_s")
        self._phase_s = phase * self._interval_s
        self._probing = False
        self._retries = QuickRetries(rank, self._is_refused, self._refused)

    def disturb(self) -> None:
        """Start probing, because the target or the link to it has changed."""
        if not self._probing:
            self._probing = True
            now = self.host.now
            periods = int((now - self._phase_s) // self._interval_s) + 1
            self.host.after(self._phase_s + periods * self._interval_s - now, self._probe)
        for peer in self.rank.peers.instances(self.target):
            if self._is_refused(peer):
                self._retries.closed(peer)

    def _is_refused(self, peer: PeerInstance) -> bool:
        return self.host.is_refused(self.rank.node, peer.name)

    def _refused(self, peer: PeerInstance) -> None:
        self.rank.missed(peer, is_refused=True)

    def _probe(self) -> None:
        if self.rank.stopped:
            return
        if self.observe():
            self._probing = False
        else:
            self.host.after(self._interval_s, self._probe)

    def observe(self) -> bool:
        """Report one round of heartbeats to the rank. Returns whether all were answered."""
        host = self.host
        peers = self.rank.peers
        node = self.rank.node
        is_up = host.alive.get(self.target, False)
        epoch = host.epochs[self.target]
        all_answer = is_up and not host.is_silent(node, self.target)
        for peer in peers.instances(self.target):
            is_silent = host.is_silent(node, peer.name)
            is_reachable = is_up and not is_silent
            is_current = peer.epoch == epoch
            # A successor at the same address answers the probe, but with its own epoch.
            if is_reachable and (is_current or host.keeps_address(self.target)):
                peers.heard(peer.name, epoch)
            else:
                all_answer = False
            has_answered = is_reachable and is_current
            if not has_answered and not peer.has_ended:
                self.rank.missed(peer, is_refused=not is_silent or self._is_refused(peer))
                # An instance that was met after its successor is given up only by more misses.
                all_answer = all_answer and peer.is_replaced
        return all_answer

    def suspect_falsely(self) -> bool:
        """Lose heartbeats until the rank gives up on the live target.

        Returns False if it watches none of the target's ranks.
        """
        host = self.host
        peers = self.rank.peers
        live = [
            instance
            for instance in peers.instances(self.target)
            if instance.epoch == host.epochs[self.target]
        ]
        if not live or self.rank.stopped or not host.alive[self.target]:
            return False
        max_silent = host.profile.number("heartbeat_max_silent")
        max_failures = host.profile.number("heartbeat_max_failure")
        for peer in live:
            for _ in range(int(max(max_silent, max_failures))):
                self.rank.missed(peer, is_refused=False)
        self.disturb()
        return True


class ServerDetector(Detector):
    """Sends one rank's health checks to a bootstrap server, for ``ServerWatch`` to evaluate."""

    def __init__(self, host: Simulated, rank: Rank, engine: str, phase: float) -> None:
        super().__init__(host, rank, NodeName.parse(engine).bootstrap_server, phase)
        # A late server's first start is no restart. Until then, the explorer gives it the epoch -1.
        epoch = max(host.epochs.get(self.target, 0), 0)
        self.watch = ServerWatch(rank, engine, epoch)

    def observe(self) -> bool:
        host = self.host
        is_up = host.alive.get(self.target, False)
        answers = is_up and not host.is_silent(self.rank.node, self.target)
        self.watch.answered(200 if answers else "refused", host.epochs.get(self.target))
        return answers
