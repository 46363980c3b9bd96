"""Simulated heartbeats. A probe of a healthy peer changes nothing, so probes are sent only after a disturbance."""

from __future__ import annotations

from collections.abc import Callable

from kvpoll.sim.simulated import Simulated
from kvpoll.statemachine.ranks.host import PeerInstance
from kvpoll.statemachine.ranks.rank import Rank
from kvpoll.statemachine.roles import Peer


class Detector:
    """The heartbeats of one rank to the ranks of one engine, ``target``. The rank's peer table judges the results.

    ``disturb`` starts the probes at the next interval boundary; they stop when everyone answers again. A target that
    has closed its connections is also retried in between (``PeerTable.retry_s``).
    """

    def __init__(self, host: Simulated, rank: Rank, target: str, phase: float) -> None:
        """phase: where in the interval this rank probes, from 0 to 1."""
        self.host = host
        self.rank = rank
        self.target = target
        self._interval_s = host.profile.number("heartbeat_interval_s")
        self._phase_s = phase * self._interval_s
        self._probing = False
        self._retried: list[PeerInstance] = []

    def disturb(self) -> None:
        """Something has happened to the target, or to the link."""
        if not self._probing:
            self._probing = True
            now = self.host.now
            periods = int((now - self._phase_s) // self._interval_s) + 1
            self.host.after(self._phase_s + periods * self._interval_s - now, self._probe)
        for peer in self.rank.peers.instances(self.target):
            if peer not in self._retried:
                self._retry_later(peer)

    def _retry_later(self, peer: PeerInstance) -> None:
        delay_s = self._retry_s(peer)
        if delay_s is not None:
            self._retried.append(peer)
            self.host.after(delay_s, self._retry, peer)

    def _retry(self, peer: PeerInstance) -> None:
        self._retried.remove(peer)
        if self._retry_s(peer) is not None:
            self.rank.peers.missed(peer, is_refused=True)
            self._retry_later(peer)

    def _retry_s(self, peer: PeerInstance) -> float | None:
        host = self.host
        is_refused = not host.alive.get(self.target, False) and not host.is_silent(self.rank.node, peer.name)
        return self.rank.peers.retry_s(peer) if is_refused and not self.rank.stopped else None

    def _probe(self) -> None:
        if self.rank.stopped:
            return
        if self.observe():
            self._probing = False
        else:
            self.host.after(self._interval_s, self._probe)

    def observe(self) -> bool:
        """Report one round of heartbeats to the rank. Returns whether all were answered."""
        host, peers, node = self.host, self.rank.peers, self.rank.node
        is_up, epoch = host.alive.get(self.target, False), host.epochs[self.target]
        all_answer = is_up and not host.is_silent(node, self.target)
        for peer in peers.instances(self.target):
            is_silent = host.is_silent(node, peer.name)
            if is_up and not is_silent:
                peers.heard(peer.name, epoch)  # a successor listens at the same address
            else:
                all_answer = False
            if (is_silent or not is_up or peer.epoch != epoch) and not peer.has_ended:
                peers.missed(peer, is_refused=not is_silent)
        return all_answer

    def suspect_falsely(self) -> bool:
        """Lose heartbeats until the rank gives up on the live target. Returns False if it watches none of its ranks."""
        host, peers = self.host, self.rank.peers
        live = [each for each in peers.instances(self.target) if each.epoch == host.epochs[self.target]]
        if not live or self.rank.stopped or not host.alive[self.target]:
            return False
        for peer in live:
            for _ in range(int(max(map(host.profile.number, ("heartbeat_max_silent", "heartbeat_max_failure"))))):
                peers.missed(peer, is_refused=False)
        self.disturb()
        return True


class ServerDetector(Detector):
    """The heartbeats of one rank to a bootstrap server. on_lost: it does not answer. on_restart: it has a new epoch."""

    def __init__(
        self, host: Simulated, rank: Rank, target: str, phase: float, on_lost: Callable[[], None] | None = None,
        on_restart: Callable[[], None] | None = None,
    ) -> None:  # fmt: skip
        super().__init__(host, rank, target, phase)
        self.state = Peer("Alive", host.epochs.get(target, 0))
        self._on_lost, self._on_restart = on_lost, on_restart

    def observe(self) -> bool:
        host, node = self.host, self.rank.node
        answers = host.alive.get(self.target, False) and not host.is_silent(node, self.target)
        fact, detail = ("ProbeAnswered", host.epochs[self.target]) if answers else ("ProbeMissed", None)
        self.state, orders = host.machines.peer.step(self.state, fact, detail)
        for order, _ in orders:
            is_lost = order == "DeclareSuspected"
            host.mark(node, "peer_suspected" if is_lost else "peer_died")
            if (then := self._on_lost if is_lost else self._on_restart) is not None:
                then()
        return answers
