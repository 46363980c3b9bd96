"""One-sided transports whose agent can be replaced, which is their fence
(docs/decisions/0017-fences.md).

An *agent* is one instance of NIXL or Mooncake with the memory registered. Destroying it ends every
write through it, whatever the writer does. The owner therefore numbers its agents: it opens the
next *generation* for new requests, and closes the old one when no healthy request uses it. The
decode rank decides when (``statemachine/ranks/fence.py``).
A writer replaces its own agent to get its source pages back (``renewal.py``).
"""

from __future__ import annotations

from abc import abstractmethod
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Final
from weakref import WeakKeyDictionary

import numpy as np

from kvpoll.runtime.system.open_files import listeners, open_files
from kvpoll.runtime.transports.agents import nics
from kvpoll.runtime.transports.agents.agent_peer import Agent, AgentPeer
from kvpoll.runtime.transports.agents.engine import CLOSING_S, EngineTransport
from kvpoll.runtime.transports.agents.renewal import Renewal
from kvpoll.runtime.transports.capabilities import Capabilities
from kvpoll.runtime.transports.gpu.bounce import Bounce, Bounces
from kvpoll.runtime.transports.gpu.cuda_device import index_of
from kvpoll.runtime.transports.interface import Death, Region, TransportError, Wake
from kvpoll.runtime.transports.plans import parts
from kvpoll.runtime.transports.writing.posting import Body, encode
from kvpoll.spec.vocabulary import Incarnation

PORTS_REMEMBERED: Final = 256
OPEN_ATTEMPTS: Final = 50

SAMPLES_BYTES: Final = 1 << 20
"""The scratch memory into which decode reads tests and samples."""


class AgentTransport(EngineTransport):
    """A transport over agents. ``can_fence``: a decode rank may replace its agent.

    renewal: replaces the agent of a process that only writes. on_link_restored: called from any
    thread, repeatedly, while a link works that the newest agent has seen down. is_written_to:
    cleared before ``register`` on prefill.
    keeps_connections: its agents cannot close a connection, so one to an owner that is gone lasts
    as long as they do.
    reaches_host: they can move host memory; otherwise none is registered. needs_progress: they have
    no thread that serves a peer's reads. scratch, read_scratch: the targets of the tests of
    connections. read_advice: what to check if a read fails. growth_max: by how much a fast link may
    raise the limits of a part. mixes_memory: one call can move host and GPU memory.
    """

    peer = AgentPeer
    can_fence = False
    is_written_to = True
    keeps_connections = False
    reaches_host = True
    needs_progress = False
    read_advice = ""
    growth_max = 1
    mixes_memory = False

    def __init__(self, node: str, epoch: int, wake: Wake, on_death: Death) -> None:
        super().__init__(node, epoch, wake, on_death)
        memory = np.zeros(SAMPLES_BYTES, np.uint8)
        self.scratch = self.read_scratch = Region(memory.ctypes.data, SAMPLES_BYTES, "host", memory)
        self.renewal: Renewal[Agent] | None = None
        self.on_link_restored: Callable[[], None] = lambda: None
        self._newest: Agent
        self._nics: set[str] | None = None  # those that the first agent has opened
        self._watch: nics.LinkWatch | None = None
        self.bounces: Bounces | None = None  # for staging
        self.pinned: Bounces | None = None  # for bytes that go in tcp's frames
        self.agents: dict[int, Agent] = {}
        self.descriptor_of: WeakKeyDictionary[Agent, bytes] = WeakKeyDictionary()
        self._ports: deque[int] = deque(maxlen=PORTS_REMEMBERED)

    def capabilities(self) -> Capabilities:
        return replace(
            super().capabilities(),
            plans="grids",
            fence=self if self.can_fence else None,
            agents=self,
        )

    def is_dropped(self, handle: int) -> bool:
        return self.writes.is_dropped(handle)

    @property
    def agent(self) -> Agent:
        """The agent that this process writes through."""
        return self._newest if self.renewal is None else self.renewal.current

    def take_agent(self) -> Agent:
        """``agent``, which is not destroyed before ``give_back``."""
        return self._newest if self.renewal is None else self.renewal.take()

    def give_back(self, agent: Agent) -> None:
        """The part for which an agent was taken is over."""
        if self.renewal is not None:
            self.renewal.give_back(agent)

    def obstacle(self) -> str | None:
        """Without RDMA no new agent is accepted, and the old one reaches nobody."""
        if self._nics and self._watch is not None and not self._watch.working:
            return f"no link of {', '.join(sorted(self._nics))} is up"
        return None

    # -- what an adapter provides

    @abstractmethod
    def _make_agent(self) -> Agent:
        """A new agent without memory. Raises TransportError."""

    # -- agents

    def start_agent(self) -> None:
        """Make the agent of the next generation. Raises TransportError."""
        self._newest = self._new_agent()

    def _new_agent(self, make: Callable[[], Agent] | None = None) -> Agent:
        """An agent on ports that no recent one had, since their writers may still dial them."""
        for _ in range(OPEN_ATTEMPTS):
            before = listeners()
            agent = (make or self._agent_with_nics)()
            ports = listeners().keys() - before.keys()
            if ports.isdisjoint(self._ports):
                self._ports.extend(ports)
                return agent
            agent.close()
        raise TransportError(
            f"{self.name}: every new agent listens on the port of a former one; "
            "widen its port range"
        )

    def _agent_with_nics(self) -> Agent:
        """An agent that has RDMA if the first one had. Without a link, Mooncake would start on TCP
        and stay there.
        """
        down = (
            f"{self.name}: no link of {', '.join(sorted(self._nics or ()))} is up; "
            "it is tried again"
        )
        if self._nics and not nics.active(self._nics):
            raise TransportError(down)
        before = open_files()
        agent = self._make_agent()
        working = nics.active(nics.behind(name for _, name in open_files() - before))
        if self._nics is None:
            self._nics = working
            self._watch = (
                nics.LinkWatch(working, lambda: self.on_link_restored()) if working else None
            )
        elif self._watch is not None:
            if not working:
                agent.close()
                raise TransportError(down)
            self._watch.agent_started(nics.active(self._nics))
        return agent

    # -- the owner

    def _export(self, regions: Sequence[Region], generation: int = 0) -> Body:
        if not generation:
            self.on_device = np.array([region.kind == "cuda" for region in regions])
            # staging on a GPU needs the tensors
            if not self.on_device.any() or index_of(regions) is not None:
                self.bounces = Bounces(regions, is_pinned=False, nbytes=parts.STAGING_BYTES)
                self.pinned = Bounces(regions)
                if self.bounces.device is not None and self.is_written_to:
                    self.read_scratch = Bounce(self.bounces, SAMPLES_BYTES).region
        body = self._register_with(self.agent, regions, generation)
        self.agents[generation] = self.agent
        return body

    def _register_with(self, agent: Agent, regions: Sequence[Region], generation: int = 0) -> Body:
        own = (
            [self.scratch]
            if self.read_scratch is self.scratch
            else [self.scratch, self.read_scratch]
        )
        agent.register(
            [each for each in (*regions, *own) if self.reaches_host or each.kind != "host"]
        )
        scratch = self.scratch.address if self.reaches_host else 0
        body = agent.describe(
            regions, node=self.node, epoch=self.epoch, generation=generation, scratch=scratch
        )
        self.descriptor_of[agent] = encode(self.name, body)
        return body

    def invite(self, node: str, incarnation: Incarnation, generation: int = 0) -> bytes:
        """The descriptor of a generation that is open."""
        return self.descriptor_of[self.agents[generation]]

    def open_generation(self, generation: int) -> None:
        """Register the memory with a new agent. Blocks, up to seconds. Raises TransportError."""
        former = self.agent
        try:
            self.start_agent()
            self._export(self.regions, generation)
        except BaseException:
            if self.agent is not former:
                self.agent.close()
                self._newest = former
            raise

    def close_generation(self, generation: int) -> None:
        """Destroy the agent of a generation. Blocks until nothing can be written through it any
        more.
        """
        if generation in self.agents:
            self.agents[generation].close()
            del self.agents[generation]

    # -- the writer

    def write_only(self, delay_s: float) -> None:
        """Declare that this process only writes, so it may replace its agent once a write is broken
        for ``delay_s``.
        """
        self.renewal = Renewal(self.node, self.agents.pop(0), self._next_writer, delay_s)
        self.on_link_restored = self.renewal.replace_now

    def _next_writer(self) -> Agent:
        agent = self._new_agent()
        try:
            self._register_with(agent, self.regions)
        except BaseException:
            agent.close()
            raise
        self._newest = agent
        return agent

    def generations_closed(self, node: str, epoch: int, below: int) -> None:
        """An owner has closed its generations below this one. All writes through them
        have drained.
        """
        known = self._instances.get((node, epoch), {})
        for descriptor in [each for each, peer in known.items() if peer.generation < below]:
            self._ended.append(known.pop(descriptor))
        for peer in self._ended:
            if (peer.body.node, peer.body.epoch) == (node, epoch) and peer.generation < below:
                peer.write_off(f"{node} has fenced the write")
        self._ended = [peer for peer in self._ended if not peer.join(0)]

    def _close(self) -> None:
        if self._watch is not None:
            self._watch.close()
        if self.renewal is not None and self.renewal.close(CLOSING_S):
            self.agents = dict(enumerate([*self.renewal.former, self.renewal.current]))
        super()._close()

    def _shut(self) -> None:
        for agent in self.agents.values():
            agent.close()
