"""One agent of NIXL's backend LIBFABRIC, which serves AWS's EFA.

That backend's limits (NIXL 1.4 to 1.6), and how they are handled:

- A first contact waits a minute for the peer's handshake. Any post is retried without a limit
  while the provider cannot take it. So peers do not use an agent together (``agent_pool.py``), and
  a call that lasts is ended from another thread (``FabricAgent.interrupt``).
- With the progress thread, those retries would happen there, where nothing ends them. Without it,
  an error goes to whichever transfer is polled next. So only an agent that is written to has that
  thread, and an agent that has seen an error starts no more transfers.
- Without that thread, a poll takes only 16 completions. So one call makes many (``_drive``).
- A peer answers the handshake of an agent only once. So a remote agent is never removed.
- An agent takes 255 peers in its whole life, including those that contact it. So each contact is
  announced, and both sides replace an agent before it is full.
- A completion writes to its transfer's handle, even to a released one. So the handle of an
  unfinished transfer is never released.
- Over the provider tcp, a write is complete before it has arrived. So a read follows each write.

All of this has run over the provider tcp, and none of it on EFA.
"""

from __future__ import annotations

import contextlib
import math
import threading
import time
from typing import Any, Final

import numpy as np

from kvpoll.runtime.system import clock
from kvpoll.runtime.transports.interface import Region
from kvpoll.runtime.transports.nixl.agent import Descriptor, NixlAgent
from kvpoll.runtime.transports.plans.parts import Part

BACKEND: Final = "LIBFABRIC"

PEERS_MAX: Final = 224
"""Contacts after which an agent counts as full. The rest is for those during its replacement."""

BLOCKED_S: Final = 10.0
"""Duration after which a call is interrupted."""

INTERRUPT_S: Final = 0.2
"""How long the read that interrupts a call may take to fail."""

COMPLETIONS_PER_POLL: Final = 16
POLLS_MIN: Final = 16
POLLS_MAX: Final = 512
"""The limits of the polls in one call. Each call has to get the GIL back from the engine."""

CONTACT: Final = b"kvpoll"
"""The notification that announces a contact."""


class FabricAgent(NixlAgent):
    """A ``NixlAgent`` whose calls can be interrupted, and that counts its contacts.

    contacted_by: how many agents have announced themselves, up to the last ``progress``.
    """

    def __init__(self, **settings: Any) -> None:
        super().__init__(**settings)
        self.contacted_by = 0
        self.was_interrupted = False
        self._unfinished: dict[Any, int] = {}  # The number of ranges, by handle.
        self._interrupting = threading.Lock()

    @property
    def is_in_call(self) -> bool:
        """Whether a thread is calling the agent."""
        return self._lock.taken_s < math.inf

    @property
    def is_blocked(self) -> bool:
        """Whether the call under way is due to be interrupted."""
        return clock.wall_s() > self._lock.taken_s + BLOCKED_S

    def _add_remote(self, body: Descriptor) -> None:
        super()._add_remote(body)
        # This also waits for the handshake, so a silent peer fails before any page is involved.
        self._agent.send_notif(body.agent, CONTACT)

    def _make_handle(self, operation: str, body: Descriptor, part: Part) -> object:
        handle = super()._make_handle(operation, body, part)
        self._unfinished[handle] = len(part.own.rows) * len(part.nbytes)
        return handle

    def landed(self, ticket: Any) -> bool:
        has_landed = super().landed(ticket)
        if has_landed:
            del self._unfinished[ticket.handle]
        return has_landed

    def _poll(self, handle: object) -> str:
        self._drive()
        return super()._poll(handle)

    def _drive(self) -> None:
        """Poll often enough for all unfinished ranges: NIXL does so for each backend in a list."""
        needed = sum(self._unfinished.values()) // COMPLETIONS_PER_POLL
        polls = min(POLLS_MIN + needed, POLLS_MAX)
        self.contacted_by += len(self._agent.get_new_notifs([BACKEND] * polls))

    def progress(self) -> None:
        """Serve the peers, unless another thread does. It may be waiting for one of them."""
        if not self._lock.acquire(blocking=False):
            return
        try:
            # The error of one peer's connection concerns only that peer, which sees it too.
            with contextlib.suppress(Exception):
                self._drive()
        finally:
            self._lock.release()

    def interrupt(self, helper: FabricAgent) -> None:
        """Try to make the blocked call fail. helper: a new agent with a progress thread.

        The backend's loops end at the first failed completion of any transfer. So this reads memory
        that the helper has deregistered. It bypasses our lock: the blocked call is inside the
        backend, which has its own locks.
        """
        memory = small_region()
        helper.register([memory])
        metadata = helper._agent.get_agent_metadata()
        helper._agent.deregister_memory(helper._registered.pop())
        # Any call here may get a failed completion too. The caller tries again.
        with self._interrupting, contextlib.suppress(Exception):
            if not self.is_blocked:
                return
            self.was_interrupted = True
            agent = self._agent
            agent.add_remote_agent(metadata)
            own = agent.get_xfer_descs([(SINK.address, SINK.nbytes, 0)], "DRAM")
            theirs = agent.get_xfer_descs([(memory.address, memory.nbytes, 0)], "DRAM")
            handle = agent.initialize_xfer("READ", own, theirs, helper.name)
            self._unfinished[handle] = 1
            agent.transfer(handle)
            time.sleep(INTERRUPT_S)

    def close(self) -> None:
        """Destroy the agent, after the call under way."""
        # Holding the other lock during this wait would keep that call from being interrupted.
        with self._lock:
            pass
        with self._interrupting:
            while self._unfinished:
                _abandon(self._unfinished.popitem()[0])
            super().close()


def _abandon(handle: Any) -> None:
    """Keep a handle from releasing itself, and from keeping its agent alive."""
    handle._released = True
    handle._agent = None


def small_region() -> Region:
    """Return a few bytes of new host memory."""
    memory = np.zeros(64, np.uint8)
    return Region(memory.ctypes.data, memory.nbytes, kind="host", keep=memory)


SINK: Final = small_region()
"""The target of the reads whose bytes nobody needs. Each agent must register it."""
