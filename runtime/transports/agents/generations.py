"""One-sided transports whose agent can be replaced, which is their fence
(docs/decisions/0017-fences.md).

An *agent* is one instance of NIXL or Mooncake with the memory registered. Destroying it ends every
write through it, whatever the writer does. The owner therefore numbers its agents: it opens the
next *generation* for new requests, and closes the old one when no healthy request uses it. The
decode rank decides when (``statemachine/ranks/fence.py``).
A writer replaces its own agent to get its source pages back (``renewal.py``).
"""

from __future__ import annotations

import contextlib
import threading
from abc import abstractmethod
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Final
from weakref import WeakKeyDictionary

import numpy as np

from kvpoll.runtime.system.open_files import open_files
from kvpoll.runtime.transports.agents import nics
from kvpoll.runtime.transports.agents.agent import Agent, AgentDescriptor
from kvpoll.runtime.transports.agents.agent_peer import AgentPeer, register_buffer
from kvpoll.runtime.transports.agents.engine import LibraryTransport
from kvpoll.runtime.transports.agents.libraries import Release
from kvpoll.runtime.transports.agents.owner_check import outlast_predecessors_answers
from kvpoll.runtime.transports.agents.ports import UsedPorts
from kvpoll.runtime.transports.agents.renewal import Renewal
from kvpoll.runtime.transports.capabilities import Capabilities, Liveness
from kvpoll.runtime.transports.gpu.bounce import Bounce, Bounces
from kvpoll.runtime.transports.gpu.cuda_device import index_of
from kvpoll.runtime.transports.interface import Death, Region, TransportError, Wake
from kvpoll.runtime.transports.plans import parts
from kvpoll.runtime.transports.plans.ranges import Space
from kvpoll.runtime.transports.writing.descriptors import Body, encode
from kvpoll.spec.vocabulary import Incarnation

SAMPLES_BYTES: Final = 1 << 20
"""Size of the scratch memory for connection tests and samples."""


class AgentTransport(LibraryTransport):
    """A transport that moves bytes through agents, and can replace them.

    * agents: the agent of each open generation.
    * renewal: replaces the agent on prefill, which has no generations.
    * on_link_restored: called repeatedly, from the link watch's thread, while a link works that
      the newest agent has seen down. It has the agent replaced, and so also serves a full one.
    * liveness: shows that an owner still runs. Without it, a write could reach a successor.
    * scratch: host memory from and to which connection tests write.
    * read_scratch: where decode reads tests and samples to. It is on the GPU if the pages are.
    * bounces: the staging buffers, which are on the GPU if the pages are.
    * pinned: the host buffers, for bytes that go in tcp's frames.
    """

    peer = AgentPeer

    library: Release
    """The release of the library that this process has imported."""
    can_fence = False
    """Decode may replace its agent."""
    is_written_to = True
    """This rank is decode. Prefill clears it before ``register``."""
    keeps_connections = False
    """An agent cannot close a connection, even to an owner that is gone."""
    reaches_host = True
    """The library can move host memory. Otherwise none is registered with it."""
    needs_progress = False
    """The library has no thread that serves a peer's reads."""
    read_advice = ""
    """What to check if a read fails, as the end of the error message."""
    reconnects = True
    """The library may replace a connection without reporting it."""
    growth_max = 1
    """The largest factor by which a fast link may raise the limits of a part."""
    mixes_memory = False
    """One call can move both host and GPU memory."""

    def __init__(
        self, node: str, epoch: int, wake: Wake, on_death: Death, copy_kernel: bool | int = False
    ) -> None:
        super().__init__(node, epoch, wake, on_death, copy_kernel)
        memory = np.zeros(SAMPLES_BYTES, np.uint8)
        self.scratch = Region(memory.ctypes.data, SAMPLES_BYTES, kind="host", keep=memory)
        self.read_scratch = self.scratch
        self.renewal: Renewal[Agent] | None = None
        self.on_link_restored: Callable[[], None] = lambda: None
        self._newest: Agent
        self._nics: set[str] | None = None  # The RDMA devices that the first agent has opened.
        self._watch: nics.LinkWatch | None = None
        self.bounces: Bounces | None = None
        self.pinned: Bounces | None = None
        self.agents: dict[int, Agent] = {}
        self.descriptor_of: WeakKeyDictionary[Agent, bytes] = WeakKeyDictionary()
        self._ports = UsedPorts(self.name)
        self.liveness: Liveness | None = None
        # A fence and ``close`` run in threads of their own, and both change the agents.
        self._changing = threading.Lock()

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
        """Return ``agent``, and keep it from being destroyed until ``give_back``."""
        return self._newest if self.renewal is None else self.renewal.take()

    def give_back(self, agent: Agent) -> None:
        """Undo ``take_agent``."""
        if self.renewal is not None:
            self.renewal.give_back(agent)

    def obstacle(self) -> str | None:
        """Report that all RDMA links are down, in which case no agent reaches anybody."""
        if self._nics and self._watch is not None and not self._watch.working:
            return f"no link of {', '.join(sorted(self._nics))} is up"
        return None

    # -- for subclasses

    @abstractmethod
    def _make_agent(self) -> Agent:
        """Return a new agent without memory. Raises TransportError."""

    @abstractmethod
    def _link(self) -> str:
        """Return the library's backend or protocol, which both sides must have in common."""

    # -- the peer's library

    def _library_in_use(self) -> str:
        version = self.library.version or "of an unknown release"
        return f"{self.library.library.title} {version} over {self._link()}"

    def mismatch(self, body: AgentDescriptor) -> str:
        """Return how a peer's library differs from ours, as the end of an error message; or "".

        Most releases work together, so a difference is named only after a failure.
        """
        own = self._library_in_use()
        if body.library == own:
            return ""
        return f"; {body.node} has {body.library} and {self.node} has {own}: give both the same"

    # -- agents

    def start_agent(self) -> None:
        """Make the agent of the next generation. Raises TransportError."""
        self._newest = self._new_agent()

    def _new_agent(self, make: Callable[[], Agent] | None = None) -> Agent:
        """Start an agent on ports that no recent one had."""
        return self._ports.start_agent(make or self._agent_with_nics, self.reconnects)

    def _agent_with_nics(self) -> Agent:
        """Start an agent that has RDMA if the first one had. Raises TransportError.

        Without a link, Mooncake would start on TCP and stay there.
        """
        down = (
            f"{self.name}: no link of {', '.join(sorted(self._nics or ()))} is up; "
            "it is tried again"
        )
        if self._nics and not nics.active(self._nics):
            raise TransportError(down)
        before = open_files()
        agent = self._make_agent()
        # Neither library reports its NICs, but the device files that it has opened show them.
        opened = [name for _, name in open_files() - before]
        working = nics.active(nics.behind(opened))
        if self._nics is None:
            self._nics = working
            if working:
                # The callback is assigned later, so it has to be looked up at each call.
                self._watch = nics.LinkWatch(working, lambda: self.on_link_restored())
        elif self._watch is not None:
            if not working:
                agent.close()
                raise TransportError(down)
            self._watch.agent_started(nics.active(self._nics))
        return agent

    # -- the owner

    def _export(self, regions: Sequence[Region], generation: int = 0) -> Body:
        """Register the memory with the newest agent. Generation 0 is the call of ``register``."""
        if generation == 0:
            self._make_buffers(regions)
            if self.is_written_to and self.reconnects:
                outlast_predecessors_answers()
        body = self._register_with(self.agent, regions, generation)
        self.agents[generation] = self.agent
        if not self.is_written_to:
            self._prepare_transfers(self.agent)
        return body

    def _prepare_transfers(self, agent: Agent) -> None:
        """Register all else that an agent needs to write or read, so that no request waits for it.

        What fails here is tried again by the first request that needs it, and reported then.
        """
        if self.bounces is not None:
            with contextlib.suppress(TransportError, RuntimeError, MemoryError):
                for bounce in self.bounces.allocate_all():
                    register_buffer(agent, bounce)

    def _make_buffers(self, regions: Sequence[Region]) -> None:
        self.space = Space.of(regions)
        if self.space.has_device and index_of(regions) is None:
            # The regions are bare GPU addresses, and torch can copy only between tensors.
            return
        self.bounces = self._make_bounces(regions, is_pinned=False, nbytes=parts.STAGING_BYTES)
        self.pinned = self._make_bounces(regions)
        if self.bounces.device is not None and self.is_written_to:
            self.read_scratch = Bounce(self.bounces, SAMPLES_BYTES).region

    def _register_with(self, agent: Agent, regions: Sequence[Region], generation: int = 0) -> Body:
        memory = [*regions, self.scratch]
        if self.read_scratch is not self.scratch:
            memory.append(self.read_scratch)
        if not self.reaches_host:
            memory = [region for region in memory if region.kind != "host"]
        agent.register(memory)
        scratch = self.scratch.address if self.reaches_host else 0
        body = agent.describe(
            self._described(agent, regions),
            node=self.node,
            epoch=self.epoch,
            generation=generation,
            scratch=scratch,
            library=self._library_in_use(),
        )
        self.descriptor_of[agent] = encode(self.name, body)
        return body

    def _described(self, agent: Agent, regions: Sequence[Region]) -> Sequence[Region]:
        """Return the regions of an agent's descriptor, after registering any further ones."""
        return regions

    def invite(self, node: str, incarnation: Incarnation, generation: int = 0) -> bytes:
        """Return the descriptor of a generation that is open."""
        return self.descriptor_of[self.agents[generation]]

    def disconnect(self, node: str, epoch: int) -> None:
        super().disconnect(node, epoch)
        if self.is_written_to and self.agents and self.agent.is_full():
            self.on_link_restored()

    def open_generation(self, generation: int) -> None:
        """Register the memory with a new agent. Blocks, up to seconds. Raises TransportError."""
        with self._changing:
            if self._closed:
                raise TransportError(f"{self.name}: the transport is closed")
            former = self.agent
            try:
                self.start_agent()
                self._export(self.regions, generation)
            except BaseException:
                if self.agent is not former:
                    self.agents[generation] = self.agent
                    self._newest = former
                    self._close_agents(generation)
                raise

    def close_generation(self, generation: int) -> None:
        """Destroy a generation's agent. Blocks until nothing can be written through it."""
        with self._changing:
            self._close_agents(generation)

    def _close_agents(self, generation: int) -> None:
        if generation in self.agents:
            self.agents[generation].close()
            del self.agents[generation]

    # -- the writer

    def write_only(self, delay_s: float) -> None:
        """Let prefill replace its agent once a write has been broken for ``delay_s``."""
        self.renewal = Renewal(self.node, self.agents.pop(0), self._next_writer, delay_s)
        self.on_link_restored = self.renewal.replace_now

    def _next_writer(self) -> Agent:
        agent = self._new_agent()
        try:
            self._register_with(agent, self.regions)
            self._prepare_transfers(agent)
        except BaseException:
            agent.close()
            raise
        self._newest = agent
        return agent

    def generations_closed(self, node: str, epoch: int, below: int) -> None:
        """Settle all writes through an owner's generations under ``below``, which it has closed."""
        known = self._instances.get((node, epoch), {})
        for descriptor in [each for each, peer in known.items() if peer.generation < below]:
            self._ended.append(known.pop(descriptor))
        for peer in self._ended:
            if (peer.body.node, peer.body.epoch) == (node, epoch) and peer.generation < below:
                peer.settle_fenced(f"{node} has fenced the write")
        self._ended = [peer for peer in self._ended if not peer.join(0)]

    def _close(self) -> None:
        if self._watch is not None:
            self._watch.close()
        if self.renewal is not None:
            self.renewal.stop()
        super()._close()

    def _shut_down(self) -> None:
        """Destroy all agents, after a fence or a renewal that is under way."""
        if self.renewal is not None:
            self.agents = dict(enumerate(self.renewal.last_agents()))
        with self._changing:
            for generation in list(self.agents):
                self._close_agents(generation)
