"""How a decode rank that waits for its own memory learns that prefill has failed the request.

Prefill knows a decode rank by the pages that it publishes. One that has none yet introduces itself with a keep-alive,
and repeats that until prefill answers. Prefill then includes it when it reports a failure. This needs a clock.
"""

from __future__ import annotations

from heapq import heappop, heappush
from typing import Final

from kvpoll.spec.vocabulary import Incarnation
from kvpoll.statemachine.ranks.rank import Rank

CHECK_S: Final = 0.5
FIRST_S: Final = 0.25
"""How long a request waits for memory before prefill is told. Each repeat waits as long as the request has so far."""


class Introductions:
    """The requests of one decode rank that prefill may not know of. due: since when, and the next keep-alive."""

    def __init__(self, rank: Rank) -> None:
        self.rank = rank
        self.due: dict[Incarnation, tuple[float, float]] = {}
        self._queue: list[tuple[float, Incarnation]] = []  # a heap, which also has entries that are no longer due

    def add(self, own: Incarnation) -> None:
        """A request has found its prefill ranks, or messages to them were lost."""
        timers = self.rank.timers
        if timers.has_clock:
            now_s = timers.clock_s()
            self.due[own] = now_s, now_s + FIRST_S
            heappush(self._queue, (now_s + FIRST_S, own))
            timers.repeat(CHECK_S, self._check)

    def discard(self, own: Incarnation) -> None:
        """Prefill knows of a request, or it no longer waits for memory."""
        if self.due.pop(own, None) and not self.due:
            self._queue.clear()

    def _check(self) -> bool:
        now_s, ready = self.rank.timers.clock_s(), []
        while self._queue and self._queue[0][0] <= now_s:
            due_s, own = heappop(self._queue)
            if own in self.due and self.due[own][1] == due_s:
                ready.append(own)
        self.rank.timers.spread(self._introduce, ready)
        return bool(self.due)

    def _introduce(self, own: Incarnation) -> None:
        rank, entry = self.rank, self.rank.entries.get(own.pair)
        if rank.stopped or entry is None or entry.pages or rank.poll(entry) != "WaitingForInput":
            self.discard(own)
        elif own in self.due and self.due[own][1] <= (now_s := rank.timers.clock_s()):
            since_s = self.due[own][0]
            self.due[own] = since_s, 2 * now_s - since_s
            heappush(self._queue, (2 * now_s - since_s, own))
            rank.keep_alive(entry)
