"""Declares what the fault injector needs from a cluster.

The simulator, the cluster of real processes and the pair of real engines all implement
``FaultCluster``. Some effects need more, and their signatures say so: a ``RoutedCluster``, a
``SlowableCluster``, or the simulator's own ``Cluster``. The ``tools`` of a fault in
``spec/faults.toml`` keep it away from a cluster that lacks what it needs.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Mapping, Sequence
from random import Random
from typing import Any, Protocol

from kvpoll.sim.schedulers.router import Router
from kvpoll.sim.simulator.transport import WriteFault
from kvpoll.spec.trace import FaultBegan, FaultEnded, Stream
from kvpoll.statemachine.ranks.engine import EngineShape
from kvpoll.statemachine.ranks.host import Request


class FaultNetwork(Protocol):
    """Holds the active faults of control messages.

    severed: the two ends of each link that is cut.
    delays: the sender, the delay in seconds, and whether a random part of it applies.
    duplicating: the sender, and the share of its messages that arrive twice.
    on_hit: the injector sets it to ``Injection.hit``. The cluster calls it, for any kind of effect.
    """

    severed: list[tuple[str, str]]
    delays: list[tuple[str, float, bool]]
    duplicating: list[tuple[str, float]]
    on_hit: Callable[..., None]

    def restore(self, left: str, right: str) -> None:
        """Restore a severed link."""


class FaultTransport(Protocol):
    """Holds the active faults of KV writes.

    slow: a node, and the factor by which its transfers take longer.
    faults: the faults that delay or fail a share of the writes.
    """

    slow: list[tuple[str, float]]
    faults: list[WriteFault]

    def hurry(self) -> None:
        """Reschedule the writes in flight, after a slow link has recovered."""


class FaultWorld(Protocol):
    """Provides the clock, trace and network of a run."""

    @property
    def now(self) -> float:
        """Return the seconds since the start of the run."""

    @property
    def stream(self) -> Stream:
        """Return the events that can trigger a fault."""

    @property
    def network(self) -> FaultNetwork:
        """Return the control plane."""

    def after(self, delay_s: float, function: Callable[..., None], /, *arguments: Any) -> object:
        """Call a function later."""

    def emit(self, event: FaultBegan | FaultEnded, /) -> None:
        """Trace an event."""

    def mark(self, node: str, mark: str) -> None:
        """Count a mark that a scenario may expect."""

    def random(self, purpose: str) -> Random:
        """Return a seeded generator for this purpose."""


class FaultRouter(Protocol):
    """Sends the requests, and lets faults change or cancel them.

    before_dispatch: functions that are called with each new request.
    """

    before_dispatch: list[Callable[[Request], None]]

    @property
    def active(self) -> Container[str]:
        """Return the ids of the unanswered requests."""

    @property
    def override(self) -> Callable[[Request], int | None] | None:
        """Return the function that chooses a request's prefill DP rank.

        A fault replaces this attribute.
        """

    @property
    def reuse_room(self) -> Callable[[], int | None] | None:
        """Return the function that chooses an earlier room for a new request.

        A fault replaces this attribute.
        """

    def client_leaves(self, rid: str) -> object:
        """Close the connection of a request's client."""

    def is_leg_open(self, request: Request, side: str) -> bool:
        """Return whether a side has been sent an active request, and has not answered it."""

    def cancel(self, request: Request, side: str | None, cause: str) -> None:
        """Abort a request on one side, or on both if ``side`` is None."""


class FaultServer(Protocol):
    """Lets faults stop a bootstrap server, or delay each of its responses by ``slow_s``."""

    name: str
    slow_s: float

    def start(self, amnesia: bool) -> None:
        """Start listening, with empty tables if ``amnesia`` is set."""

    def stop(self) -> None:
        """Stop listening."""


class FaultEngine(Protocol):
    """Lets faults crash and start all ranks of an engine together."""

    name: str
    up: bool

    def start(self) -> None:
        """Start a new process instance."""

    def crash(self) -> None:
        """Kill all of its processes."""


class FaultTopology(Protocol):
    """Gives the shape of a cluster."""

    @property
    def prefill(self) -> EngineShape:
        """Return the shape of each prefill engine."""


class FaultCluster(Protocol):
    """Exposes the parts of a cluster into which faults can be injected."""

    @property
    def world(self) -> FaultWorld:
        """Return its clock, trace and network."""

    @property
    def topology(self) -> FaultTopology:
        """Return its shape."""

    @property
    def transport(self) -> FaultTransport:
        """Return its data plane."""

    @property
    def router(self) -> FaultRouter:
        """Return the source of its requests."""

    @property
    def servers(self) -> Sequence[FaultServer]:
        """Return its bootstrap servers, by number."""

    @property
    def prefill(self) -> Sequence[FaultEngine]:
        """Return its prefill engines, by number."""

    def engine(self, name: str) -> FaultEngine | None:
        """Return the engine of that name, if there is one."""

    def pause(self, target: str) -> Callable[[], None]:
        """Pause a process, and return the function that resumes it."""

    def disturb(self, target: str) -> None:
        """Let the failure detectors notice a change to a node or its links."""


class FailingServer(FaultServer, Protocol):
    """Lets faults make a bootstrap server answer ``error_share`` of its requests with 500."""

    error_share: float


class AbortingWorker(Protocol):
    """Lets faults make a single rank fail a request."""

    def give_up(self, request: Request, cause: str) -> bool:
        """Abort a request on this rank. Return whether that is known to have failed it.

        A rank in another process reports that later, through ``on_hit``.
        """


class RankedEngine(FaultEngine, Protocol):
    """Exposes the ranks of an engine. ``groups`` names them by replica and stage."""

    groups: dict[tuple[int, int], tuple[str, ...]]

    @property
    def workers(self) -> Mapping[str, AbortingWorker]:
        """Return its ranks, by name."""


class RoutedCluster(FaultCluster, Protocol):
    """Exposes a cluster with kvpoll's own router and schedulers, simulated or in real processes."""

    @property
    def router(self) -> Router:
        """Return its router."""

    @property
    def servers(self) -> Sequence[FailingServer]:
        """Return its bootstrap servers, by number."""

    @property
    def prefill(self) -> Sequence[RankedEngine]:
        """Return its prefill engines, by number."""


class SlowableEngine(Protocol):
    """Lets faults slow an engine. Each of ``slowdowns`` is a node and its factor."""

    slowdowns: list[tuple[str, float]]


class SlowableCluster(FaultCluster, Protocol):
    """Exposes engines that can be slowed, whether simulated or real."""

    def engines(self) -> Sequence[SlowableEngine]:
        """Return all engines."""
