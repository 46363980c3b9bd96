"""How a writer gets its memory back from writes that NIXL or Mooncake has broken off
(docs/decisions/0017-fences.md).

After an error the library may go on reading the source pages, and a dead owner never reports a
fence. So the writer starts a new agent for further writes, waits until the old one has no part in
flight, and destroys it. The broken writes are then *dropped*: nothing reads their pages. That is
less than drained, because what was sent may still arrive.
A stuck part of a write that has failed anyway is not waited for; it counts as broken too
(``is_held_up``).

The same frees the sockets and the memory that an agent keeps for owners that are gone, its
*leftovers*.
"""

from __future__ import annotations

import logging
import threading
from collections import Counter
from collections.abc import Callable
from typing import Final, Generic, Protocol, TypeVar

from kvpoll.runtime.system import clock, threads
from kvpoll.runtime.transports.interface import TransportError
from kvpoll.runtime.transports.writing.posting import Write, one_line
from kvpoll.runtime.transports.writing.writer_thread import Peer

_log = logging.getLogger("kvpoll.runtime")
_IDLE_PAUSE_S: Final = 0.05

LEFTOVER_PAUSES: Final = 6
"""Leftovers wait until their agent is this many times ``delay_s`` old, since a new one registers
all memory.
"""


class Closable(Protocol):
    """An agent, as far as it matters here."""

    def close(self) -> None:
        """Destroy it."""


A = TypeVar("A", bound=Closable)


class Renewal(Generic[A]):
    """The agents of a process that only writes. Safe to use from any thread.

    current: the agent for new parts. start: makes the next one, or raises TransportError. delay_s:
    how long a broken write may wait for the owner's fence before the agent is replaced, and the
    pause after a failed attempt.
    """

    def __init__(self, node: str, current: A, start: Callable[[], A], delay_s: float) -> None:
        self._node, self.current, self._start, self._delay_s = node, current, start, delay_s
        self.former: list[A] = []
        self._in_flight: Counter[A] = Counter()
        self._broken: list[tuple[A, Peer, Write]] = []
        self._is_stale = self._has_leftovers = False
        self._started_s = clock.now_s()
        self._lock = threading.Lock()
        self._asked, self._closed = threading.Event(), threading.Event()
        self._thread = threads.Thread(
            "kvpoll-renewal", lambda: threads.repeat(self._step, self._is_open)
        )
        self._thread.start()

    def take(self) -> A:
        """The agent for one part. It is not destroyed before ``give_back``."""
        with self._lock:
            self._in_flight[self.current] += 1
            return self.current

    def give_back(self, agent: A) -> None:
        """The part is over, or nobody asks about it any more."""
        with self._lock:
            self._in_flight[agent] -= 1

    def broke(self, agent: A, peer: Peer, write: Write) -> None:
        """An agent has broken off a part of this write. Call it before ``give_back``."""
        with self._lock:
            self._broken.append((agent, peer, write))

    def is_held_up(self, agent: A, silent_s: float) -> bool:
        """Does a part that has been silent for so long keep a replaced agent, and the pages of its
        broken writes?
        """
        if agent is self.current or silent_s < self._delay_s:
            return False
        with self._lock:
            return any(
                its is agent and not write.progress.drained for its, _, write in self._broken
            )

    def has_leftovers(self, agent: A) -> None:
        """An agent keeps something for an owner that is gone."""
        with self._lock:
            self._has_leftovers |= agent is self.current

    def replace_now(self) -> None:
        """The current agent does not use all links that work."""
        self._is_stale = True
        self._asked.set()

    def close(self, limit_s: float) -> bool:
        """End the thread. False if it is still starting or destroying an agent."""
        self._closed.set()
        self._asked.set()
        self._thread.join(limit_s)
        return not self._thread.is_alive()

    def _is_open(self) -> bool:
        return not self._closed.is_set()

    def _step(self) -> None:
        """A write is given up if it was broken at the start of a pause, and is still held at its
        end.
        """
        waiting = self._held()
        self._asked.wait(self._delay_s)
        self._asked.clear()
        is_old = clock.now_s() > self._started_s + LEFTOVER_PAUSES * self._delay_s
        is_due = (
            self._is_stale
            or not waiting.isdisjoint(self._held())
            or (is_old and self._has_leftovers)
        )
        try:
            if is_due and self._is_open():
                fresh = self._start()
                with self._lock:
                    self.former.append(self.current)
                    self.current, self._started_s = fresh, clock.now_s()
                    self._is_stale = self._has_leftovers = False
            for agent in list(self.former):
                self._end_if_idle(agent)
        except TransportError as error:
            _log.error(
                "%s: the agent cannot be replaced, so pages stay held: %s",
                self._node,
                one_line(error),
            )
            self._closed.wait(self._delay_s)

    def _held(self) -> set[Write]:
        """The writes that the current agent has broken off, and that nothing else has settled."""
        with self._lock:
            self._broken = [each for each in self._broken if not each[2].progress.drained]
            own = {write for agent, _, write in self._broken if agent is self.current}
            self._has_leftovers |= any(write.forgotten for write in own)
            return {write for write in own if not write.forgotten}

    def _end_if_idle(self, agent: A) -> None:
        """A part to a paused owner may be in flight for a minute. Then the next step
        tries again.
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
            dropped = [each for each in self._broken if each[0] is agent]
            self._broken = [each for each in self._broken if each[0] is not agent]
        _log.info(
            "%s: replaced its agent, which had broken off %d writes", self._node, len(dropped)
        )
        for _, peer, write in dropped:
            peer.drop(write)
