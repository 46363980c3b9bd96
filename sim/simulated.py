"""What the simulator's host and the explorer's host have in common: what a simulated transport lets a rank observe."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable
from random import Random
from typing import Any

from kvpoll.sim.schedulers.worker import EngineHost
from kvpoll.sim.topology import Topology
from kvpoll.spec.protocol import Profile
from kvpoll.spec.trace import engine_of
from kvpoll.spec.vocabulary import Incarnation
from kvpoll.statemachine.ranks.host import Destination, PeerInstance, Plan
from kvpoll.statemachine.roles import Machines


class Simulated(EngineHost, ABC):
    """A host of simulated ranks. It knows which processes live, and tells a rank only what its transport could prove.

    alive, epochs: by engine or server. survivors: engine -> the epoch of an instance that was replaced while paused.
    """

    profile: Profile
    machines: Machines
    topology: Topology = Topology()
    now: float = 0.0
    alive: dict[str, bool]
    epochs: dict[str, int]
    survivors: dict[str, int]

    @abstractmethod
    def random(self, purpose: str) -> Random:
        """A random generator for one purpose."""

    @abstractmethod
    def random_of(self, node: str, epoch: int) -> Random:
        """The random generator of a rank that starts. ``jitter`` draws from it too."""

    @abstractmethod
    def is_silent(self, node: str, other: str) -> bool:
        """Would a heartbeat from one to the other get no answer, and no refusal either?"""

    @abstractmethod
    def crashed(self, engine: str) -> None:
        """An engine has died."""

    @abstractmethod
    def forget_after(self, delay_s: float, function: Callable[..., None], *arguments: Any) -> None:
        """Call a function that expires a table entry, after every timeout that is running."""

    def has_exited(self, peer: PeerInstance, fence: bool) -> bool:
        """True if the transport can prove it, and the process really is gone. It is first seen with a successor."""
        engine = engine_of(peer.name)
        is_gone = peer.epoch < self.epochs[engine] and self.survivors.get(engine) != peer.epoch
        return self.topology.proves_exit and is_gone

    def plan(self, engine: str) -> Plan:
        return self.topology.plan

    def true_epoch(self, engine: str) -> int:
        return self.epochs[engine]

    def problem(self, destination: Destination) -> str | None:
        """None: every simulated rank can write to every other."""
        return None

    def abandon(self, own: Incarnation) -> None:
        """No-op: simulated writes cannot be cancelled."""

    def explain(self, own: Incarnation, reason: str) -> None:
        """No-op: the simulator does not keep failure details."""

    def log(self, event: str, **fields: Any) -> None:
        """No-op: the trace is the simulator's log."""

    def dropped(self, reason: str, detail: str) -> None:
        """No-op: the simulator has no metrics."""

    def unwatch_peer(self, node: str, peer: PeerInstance) -> None:
        """No-op: a simulated connection costs nothing."""

    def probe_peer(self, node: str, peer: PeerInstance) -> None:
        """No-op: simulated engines never reuse an epoch."""
