"""How a writer gets its memory back from writes that NIXL or Mooncake has broken off
(docs/decisions/0017-fences.md).

After an error the library may go on reading the source pages, and a dead owner never reports a
fence. So the writer starts a new agent for further writes, waits until the old one has no part in
flight, and destroys it. The broken writes are then *dropped*: nothing reads their pages. That is
less than settled, because what was sent may still arrive.
A stuck part of a write that has failed anyway is not waited for; it counts as broken too
(``is_held_up``).

The same frees the sockets and the memory that an agent keeps for owners that are gone, its
*leftovers*. It also makes room in an agent that has a limit of peers.
"""

from __future__ import annotations

import logging
import threading
from collections import Counter
from collections.abc import Callable
from typing import Any, Final, Generic, NamedTuple, Protocol, TypeVar

from kvpoll.runtime.system import clock, threads
from kvpoll.runtime.transports.interface import TransportError, one_line
from kvpoll.runtime.transports.writing.posting import Write
from kvpoll.runtime.transports.writing.writer_thread import Peer

_log = logging.getLogger("kvpoll.runtime")
_IDLE_PAUSE_S: Final = 0.05

LEFTOVER_PAUSES: Final = 6
"""Age, in units of ``delay_s``, from which an agent is replaced merely for its leftovers.

A new agent registers all memory again, which is too slow to do for every peer that leaves.
"""


class Closable(Protocol):
    """An agent, as far as it matters here."""

    def is_full(self) -> bool:
        """Return whether it can take only a few more peers."""

    def close(self) -> None:
        """Destroy it."""


A = TypeVar("A", bound=Closable)


class _BrokenPart(NamedTuple):
    """A part that an agent has failed, and whose source it may still read."""

    agent: Closable
    peer: Peer[Any, Any]
    write: Write


class Renewal(Generic[A]):
    """The agents of a process that only writes. Safe to use from any thread.

    * current: the agent for new parts.
    * former: replaced agents that are not destroyed yet.
    * start: makes the next agent, or raises TransportError.
    * delay_s: how long a broken write may wait for the owner's fence before the agent is replaced.
      It is also the pause after a failed attempt.
    """

    def __init__(self, node: str, current: A, start: Callable[[], A], delay_s: float) -> None:
        self._node = node
        self.current = current
        self._start = start
        self._delay_s = delay_s
        self.former: list[A] = []
        self._in_flight: Counter[A] = Counter()
        self._broken: list[_BrokenPart] = []
        self._is_stale = False
        self._has_leftovers = False
        self._started_s = clock.now_s()
        self._lock = threading.Lock()
        self._wakeup = threading.Event()
        self._closed = threading.Event()
        self._thread = threads.Thread(
            "kvpoll-renewal", lambda: threads.repeat(self._step, self._is_open)
        )
        self._thread.start()

    def take(self) -> A:
        """Return the agent for one part. It is not destroyed before ``give_back``."""
        with self._lock:
            self._in_flight[self.current] += 1
            return self.current

    def give_back(self, agent: A) -> None:
        """Undo ``take``, when the part has ended or is no longer polled."""
        with self._lock:
            self._in_flight[agent] -= 1

    def note_broken(self, agent: A, peer: Peer[Any, Any], write: Write) -> None:
        """Record a broken part. Call it before ``give_back``, or it might never be dropped."""
        with self._lock:
            self._broken.append(_BrokenPart(agent, peer, write))

    def is_held_up(self, agent: A, silent_s: float) -> bool:
        """Return whether a part that has been silent so long keeps the pages of broken writes.

        It does if its agent has been replaced, and cannot be destroyed because of it.
        """
        if agent is self.current or silent_s < self._delay_s:
            return False
        with self._lock:
            return any(
                part.agent is agent and not part.write.progress.drained for part in self._broken
            )

    def note_leftovers(self, agent: A) -> None:
        """Record that an agent keeps something for an owner that is gone."""
        with self._lock:
            if agent is self.current:
                self._has_leftovers = True

    def replace_now(self) -> None:
        """Ask for a new agent, because the current one does not use all links that work."""
        self._is_stale = True
        self._wakeup.set()

    def stop(self) -> None:
        """Replace no more agents."""
        self._closed.set()
        self._wakeup.set()

    def last_agents(self) -> list[A]:
        """Return the agents that are left after ``stop``. Waits for one that is being replaced."""
        self._thread.join()
        return [*self.former, self.current]

    def _is_open(self) -> bool:
        return not self._closed.is_set()

    def _step(self) -> None:
        """Pause, replace the current agent if that is due, and destroy the former ones."""
        broken_before = self._review_broken()
        self._wakeup.wait(self._delay_s)
        self._wakeup.clear()
        is_due = self._is_replacement_due(broken_before)
        try:
            if is_due and self._is_open():
                self._replace_current()
            for agent in list(self.former):
                self._destroy_if_idle(agent)
        except TransportError as error:
            _log.error(
                "%s: the agent cannot be replaced, so pages stay held: %s",
                self._node,
                one_line(error),
            )
            self._closed.wait(self._delay_s)

    def _is_replacement_due(self, broken_before: set[Write]) -> bool:
        if self._is_stale:
            return True
        if broken_before & self._review_broken():
            # A write has waited a whole pause for the owner's fence.
            return True
        is_old = clock.now_s() > self._started_s + LEFTOVER_PAUSES * self._delay_s
        return is_old and (self._has_leftovers or self.current.is_full())

    def _replace_current(self) -> None:
        fresh = self._start()
        with self._lock:
            self.former.append(self.current)
            self.current = fresh
            self._started_s = clock.now_s()
            self._is_stale = False
            self._has_leftovers = False

    def _review_broken(self) -> set[Write]:
        """Forget settled writes, and return the current agent's broken ones that hold pages."""
        with self._lock:
            self._broken = [part for part in self._broken if not part.write.progress.drained]
            writes = {part.write for part in self._broken if part.agent is self.current}
            # Nobody waits for a forgotten write, but the agent still has its state.
            if any(write.forgotten for write in writes):
                self._has_leftovers = True
            return {write for write in writes if not write.forgotten}

    def _destroy_if_idle(self, agent: A) -> None:
        """Destroy a former agent and drop its broken writes, if its parts end within ``delay_s``.

        A part to a paused owner may be in flight for a minute. Then the next step tries again.
        """
        for _ in range(round(self._delay_s / _IDLE_PAUSE_S)):
            if not self._in_flight[agent] or self._closed.wait(_IDLE_PAUSE_S):
                break
        if self._in_flight[agent]:
            return
        agent.close()
        with self._lock:
            self.former.remove(agent)
            self._in_flight.pop(agent, None)
            dropped = [part for part in self._broken if part.agent is agent]
            self._broken = [part for part in self._broken if part.agent is not agent]
        _log.info(
            "%s: replaced its agent, which had broken off %d writes", self._node, len(dropped)
        )
        for part in dropped:
            part.peer.drop(part.write)
